"""A replay that differs is noticed in a simulated cluster, although no fingerprint shows its cause."""

import msgspec
import pytest
from twisted.internet.defer import Deferred

from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import priced, reordered
from txraft.deploy.replay.checksums import MAX_CHECKPOINTS, decode
from txraft.deploy.replay.verifier import OWN, RECEIVED
from txraft.deploy.rules import recovery
from txraft.errors import SnapshotRefused

pytestmark = pytest.mark.gate

RAISES, OTHER_RESULT = {"limit": "10"}, {"price": "2"}


def shop(size=3, **settings):
    """Only a rollout causes checks, so no digest covers the last sales."""
    return World(size=size, code=priced, **{"check_percent": 0} | settings).with_other_hosts()


def crash(world, names, code=None, environment=None):
    world.kill(*names)
    for name in names:
        world.environment[name] = environment or {}
        world.start(name, code)


def midway(environment=None, **settings):
    world = shop(**settings)
    world.sell(1)
    for name in ("s1", "s2"):
        world.environment[name] = environment or {}
        world.deploy(name, reordered)
    return world


def order_of_receipts(world):
    return {tuple(world.cluster.servers[name].machine.machine.receipts) for name in world.up()}


# -- a crash


@pytest.mark.parametrize(
    ("environment", "words"), [(RAISES, "different calls raise"), (OTHER_RESULT, "different results")]
)
@pytest.mark.parametrize("before", ["nothing", "snapshot", "digest"])
def test_unchanged_code_notices_if_the_last_call_replays_differently(environment, words, before):
    world = shop(1, check_percent=5 * (before == "digest"))
    world.sell(0)
    if before == "snapshot":
        world.node("s1").take_snapshot()
    world.run(3)
    world.sell(20)
    crash(world, ["s1"], environment=environment)
    world.wait(lambda: world.alarms() or world.refusal("s1"))
    assert words in (world.refusal("s1") if environment is RAISES else world.alarms()[0])


@pytest.mark.parametrize("size", [1, 3])
def test_crashes_under_load_raise_no_alarm(size):
    world = shop(size, check_percent=5)
    world.keep_selling([1, 20], pause_s=0.2)
    for _ in range(4):
        world.node(world.rng.choice(world.ids)).take_snapshot().addErrback(lambda _: None)
        world.run(world.rng.uniform(0, 2.5))
        crash(world, world.ids)
        world.goes_on()
        assert not world.alarms()
    world.check(priced)


def test_a_server_whose_replay_differs_takes_the_others_state_without_an_alarm():
    world = shop()
    world.sell(20)
    world.run(0.5)
    crash(world, ["s1"], environment=RAISES)
    world.check(priced)
    assert not world.alarms()


def test_a_server_without_checksums_says_from_its_start_that_it_has_a_digest_to_reach():
    # Until then, it takes no snapshot, and its peers don't count it as a witness.
    world = shop(check_percent=5)
    world.sell(20)
    world.run(3)
    world.kill(*world.ids)
    world.notes.clear()
    for name in world.ids:
        world.start(name)
        assert world.node(name)._state.verification.is_verifying
    world.check(priced)
    assert not any(world.node(name)._state.verification.is_verifying for name in world.ids)


def test_followers_that_never_saw_the_last_outcome_do_not_silence_the_alarm():
    world = shop()
    world.sell(1)
    world.run(0.5)
    leader = world.cluster.elect().raft.server_id
    behind = {name: {**world.notes[name].slots} for name in world.ids if name != leader}
    world.sell(20, leader)
    for name, slots in behind.items():
        world.notes[name].slots = slots
    crash(world, world.ids, environment=RAISES)
    world.wait(world.all_refuse, 10)


@pytest.mark.parametrize(("earlier", "wait_s"), [(0, 0.2), (0, 4), (1, 0.2), (1, 4)])
def test_servers_that_have_computed_something_else_all_along_do_not_silence_the_alarm(earlier, wait_s):
    world = shop(check_percent=5)
    world.sell(earlier)
    world.run(3)
    for name in ("s1", "s2"):
        world.environment[name] = OTHER_RESULT
        world.deploy(name, priced)
    world.sell(20)
    world.run(wait_s)
    crash(world, ["s3"], environment=OTHER_RESULT)
    if (earlier, wait_s) == (1, 0.2):
        # The last digest proves this replay wrong, and both peers have restarted since its entries.
        world.wait(lambda: "could then outvote" in world.refusal("s3"), 10)
        setting = world.override("s3")
        world.kill("s3")
        world.start("s3", **setting)
    world.wait(world.alarms, 10)


def test_a_server_without_its_note_warns_if_the_others_have_the_state_of_its_wrong_replay():
    world = shop(check_percent=5)
    world.sell(0)
    world.run(3)
    for name in ("s1", "s2"):
        world.environment[name] = OTHER_RESULT
        world.deploy(name, priced)
    world.sell(20)
    world.run(4)
    # A power failure loses the note. Only this server's digest in the log shows what it had computed.
    world.notes["s3"].slots = {}
    crash(world, ["s3"], environment=OTHER_RESULT)
    world.wait(world.alarms, 10)


def test_a_server_that_has_missed_the_last_digest_does_not_silence_the_alarm():
    world = shop(check_percent=5)
    leader = world.cluster.elect()
    absent = next(name for name in world.ids if name != leader.raft.server_id)
    world.kill(absent)
    world.sell(20)
    world.run(4)
    checked = leader.sessions.comparisons.last.current
    world.sell(1)
    world.wait(lambda: leader.sessions.comparisons.last.current is not checked)
    crash(world, world.up(), environment=RAISES)
    world.environment[absent] = RAISES
    world.start(absent)
    world.wait(world.all_refuse, 10)


def test_a_stop_that_is_cut_short_excuses_no_difference():
    world = shop(1)
    world.sell(20)
    Deferred.fromCoroutine(world.node("s1")._protection.stopping.record_served())
    world.sell(0)
    crash(world, ["s1"], environment=RAISES)
    world.wait(world.all_refuse, 5)


def test_a_replay_of_many_checks_leaves_a_small_note():
    world = shop(1, check_percent=5)
    for _ in range(4):
        world.sell(1)
        world.run(2.3)
    crash(world, ["s1"])
    world.sell(1)
    assert len(decode(world.notes["s1"].read(OWN)).sums_at) <= 3


def test_changed_code_refuses_if_other_calls_raise_and_the_evidence_outlives_that():
    world = shop(1)
    world.sell(20)
    for _ in range(2):
        crash(world, ["s1"], reordered, RAISES)
        world.wait(lambda: world.node("s1").failure, 5)
        assert "different calls raise" in str(world.node("s1").failure)
    crash(world, ["s1"], reordered)
    assert world.sell(0) == 20 and not world.alarms()


def test_changed_code_warns_if_only_results_differ():
    world = shop(1)
    world.sell(20)
    crash(world, ["s1"], reordered, OTHER_RESULT)
    assert world.sell(0) == 40 and "different results" in world.alarms()[0]


def test_a_server_keeps_its_note_and_takes_no_snapshot_until_it_has_compared():
    world = shop()
    world.sell(20)
    world.run(0.5)
    world.kill(*world.ids)
    note = world.notes["s1"].read(OWN)
    world.start("s1")
    world.run(1)
    with pytest.raises(SnapshotRefused, match="has yet to compare"):
        world.node("s1").snapshots.require_savable()
    assert world.notes["s1"].read(OWN) == note


@pytest.mark.parametrize("change", [{"cluster_id": "other"}, {"term": 99}, {"index": 9999}, None])
def test_a_note_about_another_log_is_no_evidence(change):
    world = shop(1)
    world.sell(20)
    note = decode(world.notes["s1"].read(OWN))
    note.sums_at[note.index] = 1, 1
    wrong = msgspec.msgpack.encode(msgspec.structs.replace(note, **change)) if change else b"\x95\x01"
    world.notes["s1"].write(OWN, wrong)
    crash(world, ["s1"])
    assert world.sell(0) == 20 and not world.alarms()


def test_a_note_stays_small_without_digests():
    world = shop(1)
    for _ in range(MAX_CHECKPOINTS + 4):
        world.node("s1").take_snapshot()
        world.run(0.2)
        world.sell(20)
    assert len(decode(world.notes["s1"].read(OWN)).sums_at) == MAX_CHECKPOINTS + 1
    crash(world, ["s1"], environment=RAISES)
    world.wait(world.all_refuse, 5)


# -- a rollout


@pytest.mark.full
@pytest.mark.parametrize("environment", [RAISES, OTHER_RESULT])
def test_standbys_whose_copy_replays_differently_wait_for_the_paused_old_server(environment):
    world = midway(environment)
    assert world.sell(20) == 21
    world.cluster.pause("s3")
    assert not world.cluster.run_until(lambda: world.serves("s1") or world.serves("s2"), 8)
    world.cluster.resume("s3")
    world.deploy("s3", reordered)
    assert world.sell(0) == 21 and not world.alarms()


def test_a_standby_keeps_the_old_servers_note_through_its_own_restart():
    world = midway(RAISES)
    for _ in range(3):
        world.sell(20)
        world.run(0.1)
        assert decode(world.notes["s1"].read(RECEIVED)).index >= world.node("s3")._state.changed_index
    world.kill("s3")
    crash(world, ["s1", "s2"], environment=RAISES)
    world.wait(lambda: "past_unconfirmed" in world.reasons("s1"), 5)


def test_a_standby_that_has_missed_the_last_note_does_not_silence_the_alarm():
    world = midway(RAISES)
    world.node("s2").evidence.receive = lambda sender, payload: False
    world.sell(20)
    world.run(0.1)
    world.kill("s3")
    world.wait(lambda: "continued without verifying" in world.refusal("s1"), 10)


def test_an_election_does_not_end_the_hand_over_of_the_last_old_server():
    world = midway(has_copies=False)
    world.sell(20)
    raft = world.node("s3").raft
    world.cluster.clock.callLater(0, raft.leader().step_down)
    world.stop("s3")
    world.wait(lambda: world.all_serve(reordered), 5)
    assert order_of_receipts(world) == {(0, 1)}


def test_other_results_cost_only_a_short_wait(monkeypatch):
    monkeypatch.setattr(recovery, "RESULTS_WAIT_S", 2)
    world = midway(OTHER_RESULT)
    world.sell(20)
    world.run(0.1)
    world.kill("s3")
    assert world.sell(0) == 41 and world.alarms()


def test_a_child_compares_with_the_digest_of_another_server():
    world = midway(OTHER_RESULT, check_percent=5)
    world.sell(20)
    world.run(4)
    world.kill("s3")
    world.wait(lambda: "past_unconfirmed" in world.reasons("s1"), 5)
    assert "a different state" in world.reasons("s1")["past_unconfirmed"].sentence


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_the_order_of_a_dict_survives_the_switch(end):
    world = midway(check_percent=5)
    world.sell(1)
    world.run(4)
    assert world.is_ready("s1") and world.node("s3").replicas.status().result == "equal"
    getattr(world, end)("s3")
    world.wait(lambda: world.all_serve(reordered))
    assert order_of_receipts(world) == {(0, 1)}


@pytest.mark.parametrize(("has_copies", "order"), [(True, (0, 1)), (False, (1, 0))])
def test_an_equal_state_counts_only_if_nobody_can_make_the_exact_one(has_copies, order):
    world = shop(1, has_copies=has_copies, check_percent=5)
    world.sell(1)
    world.sell(1)
    world.run(3)
    crash(world, ["s1"], reordered)
    world.wait(lambda: world.all_serve(reordered))
    assert order_of_receipts(world) == {order} and not world.alarms()


@pytest.mark.parametrize("environment", [{}, OTHER_RESULT])
def test_new_code_replaces_a_copy_that_lacks_its_library_only_if_the_evidence_agrees(environment):
    world = shop(1)
    world.sell(20)
    world.libraries["s1"], world.kept["s1"].lacks_library = {}, priced
    crash(world, ["s1"], reordered, environment)
    if environment:
        world.wait(lambda: world.node("s1").failure, 5)
        assert "No module named 'rates'" in str(world.node("s1").failure)
    else:
        assert world.sell(0) == 20 and "results were the same" in world.alarms()[0]
