"""The rows of `recovery.AFTER_REPLAY` in a simulated cluster: a replay that is known to be wrong overwrites nothing."""

import pytest
from twisted.internet.task import deferLater

from tests.support.seeds import seeds
from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import extended, priced, reordered, stamped
from txraft.deploy import texts
from txraft.deploy.rules import recovery
from txraft.errors import ChildFailed, SnapshotRefused
from txraft.user_code.fingerprint import OVERWRITTEN

pytestmark = pytest.mark.gate

RAISES, DEARER, STAMPS = {"limit": "10"}, {"price": "2"}, {"stamps": "on"}


def shop(size=3, code=priced, **settings):
    return World(size=size, code=code, **settings).with_other_hosts()


def restart(world, environment, names=None, code=None, **settings):
    world.kill(*(name for name in names or world.ids if name in world.up()))
    for name in names or world.ids:
        world.environment[name] = environment
        world.start(name, code, **settings)


def digest(world):
    world.wait(lambda: not world.cluster.elect().sessions.comparisons.is_stale)
    world.run(0.5)


def tip(world):
    answers = []
    client = world.network.client(60, stamped.Till, servers=",".join(f"{name}:1" for name in world.up()))
    client.call(stamped.Till.tip, (), {}, answers.append)
    world.wait(lambda: answers)


def sell_unseen_by_followers(world):
    """Kill all servers when only the leader has the checksums of a sale. Return the leader and the followers."""
    world.sell(1)
    world.run(0.5)
    leader = world.cluster.elect().raft.server_id
    behind = {name: {**world.notes[name].slots} for name in world.ids if name != leader}
    world.sell(20, leader)
    world.run(0.1)
    world.kill(*world.ids)
    for name, slots in behind.items():
        world.notes[name].slots = slots
    return leader, [*behind]


# -- when a replay evaluates the rules


def test_a_server_refuses_clients_from_the_very_entry_at_which_its_replay_differs():
    world, seen = shop(1), []
    world.sell(20)
    restart(world, RAISES)
    node = world.node("s1")
    answer = node._proposals.answer

    def look(run, results):
        """A plugin's callback may read the machine here, in the middle of a slice."""
        seen.append((node._state.verification.is_trusted, node._server.refuses_clients))
        answer(run, results)

    node._proposals.answer = look
    world.wait(world.all_refuse, 10)
    assert {*seen} == {(True, False), (False, True)}


def test_a_server_serves_after_the_slice_that_completes_a_switch_without_waiting_for_a_tick():
    world = World(size=1)
    world.sell(20)
    world.stop("s1")
    world.start("s1", extended)
    world.wait(lambda: world.cluster.servers["s1"].machine.version_in_force == 2)
    assert not world.node("s1")._server.refuses_clients


# -- unchanged code


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(("environment", "words"), [(RAISES, "different calls raise"), (DEARER, "in receipts, total")])
def test_a_wrong_start_refuses_and_the_next_one_has_each_write(size, environment, words):
    world = shop(size)
    world.sell(20)
    if environment is DEARER:
        digest(world)
    restart(world, environment)
    world.wait(world.all_refuse, 10)
    assert words in world.refusal("s1")
    world.stop(*world.ids)
    assert not world.snapshots
    restart(world, {})
    assert (world.sell(0), world.alarms()) == (20, [])


@pytest.mark.parametrize("size", [1, 3])
def test_the_override_names_an_entry_and_excuses_no_later_crash(size):
    world = shop(size)
    world.sell(20)
    digest(world)
    restart(world, DEARER, accept_changed_code=world.active("s1"))
    world.wait(world.all_refuse, 10)
    assert "doesn't cover these entries" in world.refusal("s1")
    setting = world.override("s1")
    restart(world, DEARER, ["s1"], **setting)
    world.wait(lambda: world.all_serve(priced), 10)
    assert world.sell(20) == 80 and world.alarms()
    restart(world, RAISES, **setting)
    world.wait(world.all_refuse, 10)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("change", [{}, DEARER, RAISES])
def test_a_random_part_only_warns_but_excuses_no_other_difference(size, change):
    world = shop(size, stamped)
    restart(world, STAMPS)
    world.sell(1)
    digest(world)
    world.sell(20)
    restart(world, STAMPS | change)
    if change:
        world.wait(world.all_refuse, 10)
    else:
        assert world.sell(0) == 21 and "in stamp" in world.alarms()[0]


def test_after_a_warning_of_other_results_a_proper_start_can_bring_them_back():
    world = shop(1)
    world.sell(20)
    restart(world, DEARER)
    assert world.sell(0) == 40 and world.alarms()
    digest(world)
    restart(world, {})
    world.wait(world.all_refuse, 10)
    restart(world, {}, **world.override("s1"))
    assert world.sell(0) == 20


@pytest.mark.parametrize("environment", [RAISES, DEARER])
def test_a_library_that_changes_the_replay_is_refused(environment):
    world = shop(1)
    world.sell(20)
    if environment is DEARER:
        digest(world)
    world.libraries["s1"] = {"rates": "2.0"}
    restart(world, environment)
    world.wait(lambda: "rates 2.0 instead of 1.0" in world.refusal("s1"), 10)
    restart(world, environment, **world.override("s1"))
    assert world.sell(0) == (40 if environment is DEARER else 0)


@pytest.mark.parametrize("size", [1, 3])
def test_an_update_after_a_crash_causes_no_warning_if_a_digest_covers_all_commands(size):
    world = shop(size)
    world.sell(20)
    digest(world)
    world.libraries = {name: {"rates": "2.0"} for name in world.ids}
    restart(world, {})
    assert (world.sell(0), world.alarms()) == (20, [])


# -- peers without evidence


@pytest.mark.parametrize("wrong", ["leader", "followers"])
def test_the_right_replay_wins_although_only_the_leader_has_evidence(wrong):
    world = shop(has_copies=False)
    leader, followers = sell_unseen_by_followers(world)
    restart(world, RAISES if wrong == "followers" else {}, followers)
    restart(world, RAISES if wrong == "leader" else {}, [leader])
    wrong_ids = followers if wrong == "followers" else [leader]
    assert world.sell(0) == 21
    world.wait(lambda: all("could then outvote" in world.refusal(name) for name in wrong_ids), 10)
    restart(world, {}, wrong_ids)
    world.check(priced)


def test_a_leader_takes_no_command_until_it_has_heard_a_slow_peer():
    world = shop()
    leader, followers = sell_unseen_by_followers(world)
    restart(world, RAISES)
    slow = world.node(leader)
    slow.deployments.tick, slow._server.must_not_lead = lambda raft: None, True
    number = world.begin_sale(world.client(followers), 1)
    world.run(3)
    assert number not in world.told and world.cluster.elect().raft.server_id in followers
    for name in followers:
        with pytest.raises(SnapshotRefused, match="has yet to compare"):
            world.node(name).snapshots.require_savable()
    del slow.deployments.tick
    world.wait(world.all_refuse, 10)
    restart(world, {})
    world.check(priced)


def test_a_late_server_with_the_only_evidence_keeps_its_log_until_the_operator_gives_it_up():
    world = shop()
    leader, followers = sell_unseen_by_followers(world)
    restart(world, RAISES, followers)
    world.sell(1)
    digest(world)
    restart(world, RAISES, [leader])
    world.wait(lambda: world.refusal(leader), 10)
    world.sell(1)
    digest(world)
    assert world.refusal(leader) and not world.node(leader).snapshots.newest_index
    restart(world, RAISES, [leader], **world.override(leader))
    world.wait(lambda: world.all_serve(priced) and world.alarms(), 10)


def test_the_advice_of_a_late_server_brings_the_lost_sale_back():
    world = shop()
    leader, followers = sell_unseen_by_followers(world)
    restart(world, RAISES, followers)
    assert world.sell(1) == 2
    digest(world)
    restart(world, RAISES, [leader])
    world.wait(lambda: "kill -9" in world.refusal(leader), 10)
    restart(world, {})
    world.wait(world.all_refuse, 10)
    restart(world, {}, [leader], **world.override(leader))
    assert world.sell(0) == 22


@pytest.mark.parametrize("is_wrong", [False, True])
def test_a_server_that_was_down_compares_with_the_last_digest_of_its_peers(is_wrong):
    world = shop(code=stamped)
    absent = next(name for name in world.ids if name != world.cluster.elect().raft.server_id)
    world.kill(absent)
    tip(world)
    digest(world)
    restart(world, DEARER, world.up())
    restart(world, DEARER if is_wrong else {}, [absent])
    if is_wrong:
        world.wait(world.all_refuse, 10)
        restart(world, {})
    assert world.sell(0) == 1


def fail_next_digest(world, name, after_s):
    digester, clock = world.node(name).replicas.digester, world.cluster.servers[name].clock

    def die():
        raise ChildFailed("it was killed")

    def digest_once(*arguments):
        del digester.digest
        return deferLater(clock, after_s, die)

    digester.digest = digest_once


@pytest.mark.parametrize("after_s", [0, 1])
@pytest.mark.parametrize("failing", [["s1"], ["s2"], ["s3"], ["s1", "s2"]], ids="+".join)
@pytest.mark.parametrize("is_wrong", [False, True])
def test_a_replay_whose_digest_fails_verifies_no_peers_replay(is_wrong, failing, after_s):
    world = shop()
    world.sell(20)
    digest(world)
    restart(world, DEARER if is_wrong else {})
    for name in failing:
        fail_next_digest(world, name, after_s)
    if is_wrong:
        world.wait(world.all_refuse, 10)
        world.stop(*world.ids)
        restart(world, {})
    assert (world.sell(0), world.alarms()) == (20, [])
    world.check(priced)


def test_equal_results_do_not_stand_in_for_a_digest_that_has_failed():
    world = shop(code=stamped)
    # The random part keeps the servers from agreeing on a digest, so they keep all their result checksums.
    restart(world, STAMPS)
    world.sell(0)
    tip(world)
    digest(world)
    restart(world, STAMPS | DEARER)
    fail_next_digest(world, "s1", 0)
    world.wait(world.all_refuse, 10)


def test_a_server_that_cannot_compare_with_a_peers_checksums_refuses_with_it():
    world = shop()
    world.sell(1)
    world.run(0.5)
    for node in world.cluster.running():
        if node is not world.cluster.elect():
            node.take_snapshot()
    _, followers = sell_unseen_by_followers(world)
    for name in followers:
        # Only these lost checksums have related the followers' snapshots to the leader's checkpoints.
        world.notes[name].slots = {}
    for _ in range(2):
        restart(world, RAISES)
        world.wait(world.all_refuse, 10)
    restart(world, {})
    world.check(priced)


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(4, 40))
def test_no_series_of_wrong_starts_changes_an_acknowledged_result(seed):
    world = shop(seed=seed)
    rng, absent = world.rng, world.rng.choice(world.ids)
    for _ in range(rng.randint(1, 4)):
        world.run(rng.choice([0, 0.1, 2.05, 2.2, 3]))
        if rng.random() < 0.3 and absent in world.up():
            world.kill(absent)
        if rng.random() < 0.3:
            world.node(rng.choice(world.up())).take_snapshot().addErrback(lambda _: None)
        world.sell(rng.choice([1, 20]))
    world.run(rng.choice([0, 0, rng.uniform(1.9, 2.4), 3]))
    world.kill(*world.up())
    code = rng.choice([priced, priced, reordered])
    for _ in range(rng.randint(1, 2)):
        for name in world.ids:
            restart(world, RAISES if rng.random() < 0.8 else {}, [name], code)
        world.run(rng.choice([0.5, 4]))
        rng.choice([world.stop, world.kill])(*world.ids)
    restart(world, {}, code=code)
    world.check(code)


# -- an archive that lacks a file's old content


@pytest.mark.parametrize("has_other_results", [False, True])
def test_a_replay_with_an_overwritten_file_warns_and_must_repeat_the_results(has_other_results):
    world = shop(1, files={"s1": {"prices": OVERWRITTEN + "old"}})
    world.sell(20)
    world.files["s1"] = {"prices": "new"}
    restart(world, DEARER if has_other_results else {}, code=reordered)
    if has_other_results:
        world.wait(world.all_refuse, 10)
        assert not world.snapshots
    else:
        assert world.sell(0) == 20 and texts.OTHER_FILES in world.alarms()[0]


# -- changed code without a copy


@pytest.mark.parametrize("last", ["digest", "result", "None", "no checksum"])
def test_without_a_copy_the_installed_code_serves_only_if_each_call_is_proven(last):
    world = shop(1, stamped, has_copies=False)
    tip(world)
    digest(world)
    if last == "None":
        tip(world)
    if last != "digest":
        world.sell(0)
    if last == "no checksum":
        slots = {**world.notes["s1"].slots}
        world.sell(0)
        world.notes["s1"].slots = slots
    world.files["s1"] = {"harmless": "yes"}
    restart(world, {})
    if last in ("digest", "result"):
        assert (world.sell(0), len(world.alarms())) == (1, last == "result")
    else:
        world.wait(world.all_refuse, 10)


def test_new_hosts_with_a_harmless_release_go_on_when_the_last_old_one_dies(monkeypatch):
    monkeypatch.setattr(recovery, "RESULTS_WAIT_S", 3)
    world = shop(has_copies=False)
    world.sell(1)
    for name in ("s1", "s2"):
        world.deploy(name, reordered)
    world.sell(20)
    world.run(0.05)
    world.kill("s3")
    assert not world.cluster.run_until(lambda: world.serves("s1") or world.refusal("s1"), 3)
    assert "start s3 with its code and environment unchanged" in world.reasons("s1")["confirming"].sentence
    assert world.sell(0) == 21 and "results were the same" in world.alarms()[0]
