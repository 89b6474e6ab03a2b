"""A protected plugin without digests takes snapshots soon after its commands, and compares them."""

import pickle

import attrs
import pytest
from msgspec import UNSET
from msgspec.structs import replace
from twisted.logger import formatEvent

from tests.support.machine_kinds import PLUGIN, keyed
from tests.support.old_worlds import old_world
from tests.support.seeds import seeds
from tests.support.simulated_deployments import show_code
from tests.support.tills import plain, plain_capped, plain_failing, plain_reworded
from tests.support.timed_worlds import CALM, ForkedSnapshots, is_saved, sell_and_save, timed_world
from txraft.admin import tables
from txraft.core.change import Change
from txraft.core.levels import Level
from txraft.deploy.replicas import timed_checks
from txraft.deploy.replicas.status import alarm_of
from txraft.errors import CheckRefused
from txraft.interfaces import SnapshotWay
from txraft.monitoring.health import Health
from txraft.monitoring.monitor import History, Monitor
from txraft.node.snapshots import taking
from txraft.sessions.active_code import Activate
from txraft.sessions.comparisons import Check, encode
from txraft.testing.checks.machine_truth import Witness
from txraft.testing.world import server as simulated

pytestmark = pytest.mark.gate

DELAY_S = 1.0
"""Replaces the real delay, since each simulated second costs time."""
QUIET_S = 3 * DELAY_S


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    show_code(monkeypatch)
    monkeypatch.setattr(simulated, "DEATHS", 0)
    monkeypatch.setattr(timed_checks, "DELAY_S", DELAY_S)


def restart(world, *names):
    """Kill these servers' processes, and start them again. Their hosts keep all writes."""
    for name in names:
        world.cluster.crash(name, keep="all")
    for name in names:
        world.start(name)
    world.wait(lambda: all(map(world.serves, names)))


def leader_of(world):
    world.wait(lambda: any(node.raft.leader_id == node.raft.server_id for node in world.cluster.running()))
    return next(name for name in world.up() if world.node(name).raft.leader_id == name)


def snapshots_of(world, name):
    return [each.meta.last_index for each in world.node(name)._store.snapshots.kept()]


def differences(world):
    """Return what any server's health says about differing states."""
    return sorted({each for node in world.cluster.running() for each in alarm_of(node.status().comparison)})


def ask(world, request):
    """Return the outcome of an operator's request, such as `lambda replicas: replicas.check()`."""
    found = []
    request(world.node(leader_of(world)).replicas).addBoth(found.append)
    world.wait(lambda: found)
    return found[0]


def last_index(world):
    return world.node(leader_of(world)).raft.log.last_index


def why(world, name="s1"):
    return " ".join(reason.sentence for reason in world.node(name).reasons())


# -- keeping the past


@pytest.mark.parametrize("size", [1, 3])
def test_a_crash_into_another_environment_keeps_the_results(size):
    world = timed_world(size=size)
    world.sell(20)
    assert sell_and_save(world, 5000) == 5020
    world.limits = dict.fromkeys(world.ids, 1000)
    restart(world, *world.ids)
    assert (world.sell(1), world.totals()) == (5021, [5021] * size)


def test_each_server_calls_snapshot_once_and_then_the_cluster_is_idle():
    world = timed_world()
    world.run(QUIET_S)
    assert not world.forks.calls
    sell_and_save(world, 20)
    index = last_index(world)
    world.run(QUIET_S)
    assert (sorted(world.forks.calls), last_index(world)) == ([*world.ids], index)
    assert world.node("s1").status().comparison.result == "equal"


@pytest.mark.parametrize("options", [{"check_percent": 0}, {"protected": False}])
def test_they_can_be_turned_off(options):
    world = timed_world(**options)
    world.sell(20)
    world.run(QUIET_S)
    assert not world.forks.calls


def test_they_wait_for_the_log_to_say_that_all_members_have_them(monkeypatch):
    monkeypatch.setattr(Activate, "level", Level.V0_7)
    world = timed_world(size=1)
    world.sell(20)
    world.run(QUIET_S)
    assert not world.forks.calls


def test_they_begin_in_a_cluster_whose_log_is_from_0_7():
    world = old_world("level_7_plugin", kind=PLUGIN, forks=ForkedSnapshots(), **CALM).with_other_hosts()
    world.start_all(keyed(plain, limit="9"))
    assert world.sell(20) == 18
    world.wait(lambda: (found := world.node("s1").replicas.findings) and found.current.check.attempt, QUIET_S)


def test_a_new_leader_makes_the_check_that_the_old_one_has_missed():
    world = timed_world()
    world.sell(20)
    world.totals()
    world.kill(leader_of(world))
    world.wait(lambda: is_saved(world), QUIET_S)


def test_an_operators_check_does_not_replace_the_snapshot():
    world = timed_world()
    world.sell(20)
    assert ask(world, lambda replicas: replicas.check()).result == "equal"
    world.wait(lambda: is_saved(world), QUIET_S)


def test_a_start_in_the_wrong_environment_can_be_taken_back_for_a_while(monkeypatch):
    monkeypatch.setattr(timed_checks, "RESTART_DELAY_S", 2 * QUIET_S)
    world = timed_world(size=1)
    world.sell(5000)
    for limit in (1000, 9000):
        world.limits["s1"] = limit
        restart(world, "s1")
        world.run(QUIET_S)
    assert (world.totals(), world.forks.calls) == ([5000], [])
    world.wait(lambda: is_saved(world))


def test_replayed_commands_get_into_a_snapshot_also_after_an_operators_check(monkeypatch):
    monkeypatch.setattr(timed_checks, "RESTART_DELAY_S", QUIET_S)
    world = timed_world(size=2)
    world.sell(5000)
    restart(world, *world.ids)
    ask(world, lambda replicas: replicas.check())
    assert not is_saved(world)
    world.wait(lambda: is_saved(world), 2 * QUIET_S)


def test_a_replayed_check_takes_no_snapshot():
    world = timed_world(size=1)
    world.cluster.servers["s1"].snapshot_seconds = lambda: 0.3
    world.sell(5000)
    world.wait(lambda: world.forks.calls)
    restart(world, "s1")
    world.run(QUIET_S)
    assert (world.forks.calls, snapshots_of(world, "s1")) == (["s1"], [])


def test_a_large_state_is_written_less_often(monkeypatch):
    monkeypatch.setattr(timed_checks, "DISK_BYTES_PER_S", 100_000)
    world = timed_world(size=1, extra=lambda name, now_s: bytes(10_000))
    sell_and_save(world, 20)
    began = world.cluster.clock.seconds()
    sell_and_save(world, 20)
    assert 5 <= world.cluster.clock.seconds() - began <= 6


def sell_beside_a_standby(world, amount):
    """Wait until all servers but s1 have the sale in a snapshot."""
    world.sell(amount)
    index = last_index(world)
    world.wait(lambda: all(world.node(name).snapshots.newest_index >= index for name in world.ids[1:]), QUIET_S)
    world.run(0.5)


@pytest.mark.parametrize("code", [plain_capped, plain_failing])
def test_beside_a_standby_the_others_take_them_and_compare_them_only_afterwards(code):
    world = timed_world()
    world.deploy("s1", code)
    for _ in range(3):
        sell_beside_a_standby(world, 5000)
    index = last_index(world)
    world.run(QUIET_S)
    assert (sorted(world.forks.calls), last_index(world)) == (["s2"] * 3 + ["s3"] * 3, index)
    found = world.node("s2").status().comparison
    assert (found.result, found.equal, found.why_unchecked) == ("not checked", (), timed_checks.BESIDE_STANDBY)
    assert not [note for note in notes(world, "s2") if "compared" in note]
    world.deploy("s1", plain)
    world.wait(lambda: world.node("s2").status().comparison.result == "equal", QUIET_S)
    assert world.totals() == [15000] * 3


def test_comparisons_resume_after_the_switch_without_another_command():
    world = timed_world()
    world.deploy("s1", plain_capped)
    sell_beside_a_standby(world, 5000)
    for name in ("s2", "s3"):
        world.deploy(name, plain_capped)
    world.wait(lambda: world.all_serve(plain_capped))
    world.wait(lambda: world.node("s2").status().comparison.result == "equal", QUIET_S)
    assert (world.totals(), world.alarms()) == ([5000] * 3, [])


def test_the_owed_comparison_gives_replayed_commands_their_time():
    world = timed_world()
    world.deploy("s1", plain_capped)
    sell_beside_a_standby(world, 20)
    world.sell(5000)
    world.totals()
    world.codes["s1"] = plain
    restart(world, *world.ids)
    world.forks.calls.clear()
    world.run(QUIET_S)
    assert not {"s2", "s3"} & {*world.forks.calls}


@pytest.mark.full
def test_beside_a_standby_no_server_is_rebuilt_for_its_snapshots():
    world = timed_world(size=5, limits={"s5": 1000})
    world.deploy("s1", plain_reworded)
    sell_beside_a_standby(world, 5000)
    world.run(QUIET_S)
    assert (world.forks.calls.count("s5"), world.totals()[-1], differences(world)) == (1, 1000, [])
    world.deploy("s1", plain)
    world.wait(lambda: differences(world), 2 * QUIET_S)


@pytest.mark.full
@pytest.mark.parametrize("code", [plain, plain_capped])
def test_a_standby_stays_sound_while_the_others_compact_their_logs(code):
    world = timed_world(snapshot_log_bytes=2000)
    world.deploy("s1", plain_capped)
    for _ in range(8):
        sell_beside_a_standby(world, 5000)
    assert all(world.node(name).raft.log.base_index for name in world.ids)
    assert world.node("s1").snapshots.status().taking.taken == 0
    world.kill("s1")
    for _ in range(4):
        sell_beside_a_standby(world, 5000)
    world.start("s1")
    world.wait(lambda: world.is_ready("s1"))
    for name in world.ids:
        world.deploy(name, code)
    world.check(code)
    assert (world.totals(), world.alarms()) == ([60001] * 3, [])


def begin_a_slow_one(world, name, monkeypatch):
    """Let a timed snapshot take 100 s, and sell more meanwhile."""
    monkeypatch.setattr(simulated, "HANG_S", 1000)
    durations = iter([100])
    world.cluster.servers[name].snapshot_seconds = lambda: next(durations, 0.1)
    world.sell(5000)
    world.wait(lambda: name in world.forks.calls)
    world.sell(5000)
    assert world.node(name).snapshots.status().taking.way == "fork"


def test_the_last_server_with_the_active_code_aborts_one_and_hands_over_at_once(monkeypatch, logged):
    world = timed_world()
    for name in ("s1", "s2"):
        world.deploy(name, plain_capped)
    begin_a_slow_one(world, "s3", monkeypatch)
    began = world.cluster.clock.seconds()
    world.stop("s3")
    assert world.cluster.clock.seconds() - began < 5
    world.check(plain_capped)
    assert (world.totals(), world.alarms()) == ([10001] * 2, [])
    assert not [line for line in map(formatEvent, logged) if "failed" in line]


def test_a_stop_without_a_hand_over_aborts_one_and_saves_the_last_command(monkeypatch):
    world, stopped = timed_world(size=1), []
    begin_a_slow_one(world, "s1", monkeypatch)
    node = world.node("s1")
    node.stopService().addCallback(stopped.append)
    world.wait(lambda: stopped, 5)
    assert node.snapshots.newest_index >= node._state.changed_index


def test_a_server_that_is_busy_with_a_snapshot_takes_another_afterwards():
    world = timed_world(size=1)
    server = world.cluster.servers["s1"]
    world.sell(20)
    server.snapshot_seconds, usual = (lambda: 0.45), server.snapshot_seconds
    world.run(DELAY_S - 0.15)
    world.node("s1").snapshots.take()
    server.snapshot_seconds = usual
    world.sell(20)
    world.wait(lambda: is_saved(world), QUIET_S)
    assert "busy" in world.node("s1").sessions.comparisons.last.current.reports["s1"].problem


# -- what they must not cost


@pytest.mark.parametrize("way", SnapshotWay)
def test_an_empty_one_replaces_no_other_and_is_no_failure(way, monkeypatch, logged):
    world = timed_world(size=1)
    sell_and_save(world, 20)
    before = snapshots_of(world, "s1")
    with monkeypatch.context() as patch:
        patch.setattr(Witness, "_state", lambda witness: [b""])
        world.cluster.servers["s1"].witness.snapshot_way = way
        world.sell(20)
        world.run(QUIET_S)
    assert snapshots_of(world, "s1") == before
    assert not [line for line in map(formatEvent, logged) if "failed" in line]
    sell_and_save(world, 20)
    assert len(snapshots_of(world, "s1")) == 1


def restart_without_restore(world, is_restorable=lambda chunks: False):
    """Crash s1, and start it with a `restore` that raises."""
    world.cluster.crash("s1", keep="all")
    world.start("s1")
    witness = world.cluster.servers["s1"].witness

    def restore(chunks):
        if not is_restorable(chunks):
            raise NotImplementedError
        Witness.restore(witness, chunks)

    witness.restore, witness.snapshot_way = restore, SnapshotWay.INCREMENTAL
    world.node("s1").timed_start.allow_skipping()


@pytest.mark.parametrize("size", [1, 3])
def test_the_log_stands_in_for_one_that_cannot_be_restored(size):
    world = timed_world(size=size)
    sell_and_save(world, 20)
    restart_without_restore(world)
    assert (world.sell(1), world.totals()) == (21, [21] * size)
    world.run(QUIET_S)
    assert (snapshots_of(world, "s1"), world.node("s1").raft.log.base_index) == ([], 0)


def restart_with_pass(world):
    """Crash s1, and start it with a `restore` that does nothing."""
    restart_without_restore(world)
    world.cluster.servers["s1"].witness.restore = lambda chunks: None


@pytest.mark.parametrize("size", [1, 3])
def test_the_log_stands_in_for_one_that_restore_ignores(size, logged):
    world = timed_world(size=size)
    sell_and_save(world, 20)
    restart_with_pass(world)
    assert (world.sell(1), world.totals()) == (21, [21] * size)
    [line] = [line for line in map(formatEvent, logged) if "has read no chunk" in line]
    assert "replays the log from entry 1" in line


def test_a_server_starts_with_a_warning_if_the_log_cannot_stand_in_for_an_ignored_one(logged):
    world = timed_world(size=1)
    world.sell(20)
    ask(world, lambda replicas: world.node("s1").purger.purge())
    sell_and_save(world, 20)
    before = snapshots_of(world, "s1")
    # The simulation would report the loss that the warning is about.
    world.cluster.record.require = lambda *facts: None
    restart_with_pass(world)
    world.wait(lambda: world.serves("s1"))
    assert (snapshots_of(world, "s1"), world.node("s1")._state.origin) == (before, before[0])
    [line] = [line for line in map(formatEvent, logged) if "has read no chunk" in line]
    assert "may be missing all commands" in line


def test_the_log_stands_in_however_few_entries_a_start_would_keep():
    world = timed_world(size=1, log_keep_entries=0)
    for _ in range(3):
        sell_and_save(world, 20)
    restart_without_restore(world)
    assert world.sell(1) == 61


def test_the_replay_gets_into_no_snapshot_before_it_has_reached_the_skipped_one():
    world, outcomes = timed_world(size=1), []
    for _ in range(3):
        sell_and_save(world, 20)
    world.cluster.servers["s1"].apply_seconds = 0.1
    restart_without_restore(world)
    world.wait(lambda: 0 < world.cluster.servers["s1"].machine.total < 60)
    world.node("s1").take_snapshot().addBoth(outcomes.append)
    assert "still replaying" in outcomes[0].getErrorMessage()


def test_a_server_stops_and_keeps_its_snapshots_if_the_log_cannot_stand_in():
    world = timed_world(size=1)
    world.sell(20)
    ask(world, lambda replicas: world.node("s1").purger.purge())
    sell_and_save(world, 20)
    before = world.cluster.servers["s1"].disk.file_names("/data/snapshots")
    restart_without_restore(world)
    world.wait(lambda: world.node("s1").failure)
    assert "cannot be restored from the snapshot" in str(world.node("s1").failure)
    assert world.cluster.servers["s1"].disk.file_names("/data/snapshots") == before


def test_the_log_is_compacted_only_once_a_snapshot_is_restored():
    world = timed_world(size=1)
    sell_and_save(world, 20)
    restart(world, "s1")
    sell_and_save(world, 20)
    assert len(snapshots_of(world, "s1")) == 2
    restart_without_restore(world)
    assert world.sell(1) == 41


def test_a_timed_snapshot_replaces_the_last_one_and_compacts_nothing():
    world = timed_world()
    world.sell(1)
    regular = ask(world, lambda replicas: world.node("s1").snapshots.take()).meta.last_index
    world.kill("s3")
    for _ in range(3):
        sell_and_save(world, 20)
    assert snapshots_of(world, "s1")[1:] == [regular]
    restart(world, "s1", "s2")
    assert [world.node(name).raft.log.base_index <= regular for name in ("s1", "s2")] == [True, True]
    world.start("s3")
    assert (world.totals(), world.node("s3").snapshots.status().received) == ([61] * 3, 0)


def test_the_size_of_the_log_still_causes_a_compaction():
    world = timed_world(size=1, snapshot_log_bytes=2000)
    for _ in range(8):
        sell_and_save(world, 20)
        log = world.node("s1").raft.log
        assert log.bytes_between(log.first_index, log.last_index + 1) < 2000
    assert log.base_index


def test_an_operators_snapshot_has_all_commands_and_compacts():
    world = timed_world(size=1)
    world.cluster.servers["s1"].snapshot_seconds = lambda: 0.3
    world.sell(20)
    world.wait(lambda: world.forks.calls)
    world.sell(20)
    index = world.node("s1").raft.applied_index
    assert ask(world, lambda replicas: world.node("s1").snapshots.take()).meta.last_index >= index
    world.wait(lambda: world.node("s1").raft.log.base_index >= index)


def test_a_child_that_dies_ends_them_with_one_line_and_without_a_fallback(monkeypatch, logged):
    world = timed_world(size=1)
    monkeypatch.setattr(simulated, "DEATHS", 1)
    world.sell(20)
    world.run(QUIET_S + simulated.HANG_S)
    monkeypatch.setattr(simulated, "DEATHS", 0)
    world.sell(20)
    world.run(QUIET_S)
    assert (world.forks.calls, why(world)) == ([], "")
    restart(world, "s1")
    sell_and_save(world, 20)
    [line] = [line for line in map(formatEvent, logged) if "snapshot" in line and "log to" not in line]
    assert line.startswith("a timed snapshot has failed")


def test_a_stop_during_a_snapshot_is_no_failure(logged):
    world = timed_world(size=1)
    sell_and_save(world, 20)
    world.cluster.servers["s1"].snapshot_seconds = lambda: 0.4
    check = Check(world.node("s1").identity.cluster_id, (("s1",),), {"s1": 0}, attempt=1)
    world.node("s1").propose_check_entry(encode(check), forward=False)
    world.wait(lambda: len(world.forks.calls) == 2)
    world.stop("s1")
    assert not [line for line in map(formatEvent, logged) if "failed" in line]


def test_they_do_not_push_out_the_other_events():
    world, history = timed_world(size=1), History()
    clock = world.cluster.servers["s1"].clock
    Monitor(Health(world.node("s1"), clock.seconds), history, clock).startService()
    sell_and_save(world, 20)
    world.run(2)
    assert "snapshot" not in [event.kind for event in history.events]


def test_a_server_that_cannot_fork_takes_them_only_while_its_state_is_small(monkeypatch):
    monkeypatch.setattr(taking, "SMALL_BYTES", 5000)
    world = timed_world(size=1, extra=lambda name, now_s: bytes(len(world.told) * 3000))
    world.node("s1").snapshots.taker._forker = None
    sell_and_save(world, 20)
    sell_and_save(world, 20)
    world.sell(20)
    world.run(QUIET_S)
    assert len(world.forks.calls) == 2


# -- differences


def diverged(name="s3", **options):
    world = timed_world(limits={name: 1000}, **options)
    world.sell(20)
    world.sell(5000)
    world.wait(lambda: differences(world), QUIET_S)
    return world


def test_a_host_with_another_variable_is_reported_after_three_checks_and_serves_on():
    world = diverged()
    world.run(QUIET_S)
    [sentence] = differences(world)
    assert sentence.startswith("The state of s3 probably differs") and "`raftctl rebuild s3`" in sentence
    assert world.forks.calls.count("s3") == 3 and world.serves("s3")
    restart(world, *world.ids)
    world.wait(lambda: all(sentence in why(world, name) for name in world.ids))


def test_an_operators_check_answers_as_ever_and_starts_no_alarm():
    world = diverged()
    found = ask(world, lambda replicas: replicas.check())
    assert (found.result, found.equal) == ("not checked", ("s1", "s2"))
    assert found.why_unchecked.startswith("the snapshots differ") and differences(world)
    world = timed_world()
    sell_and_save(world, 20)
    world.cluster.servers["s3"].machine.total += 1
    for _ in range(4):
        ask(world, lambda replicas: replicas.check())
    assert not differences(world)


def test_an_operators_check_between_the_repetitions_does_not_end_them():
    world = timed_world(limits={"s3": 1000})
    world.sell(5000)
    world.wait(lambda: len(world.forks.calls) > 3)
    ask(world, lambda replicas: replicas.check())
    world.wait(lambda: differences(world), QUIET_S)


@pytest.mark.full
@pytest.mark.parametrize("size", [3, 5])
def test_a_rebuild_takes_the_majoritys_state_even_if_a_server_that_differs_leads(size):
    world = timed_world(size=size)
    leader = leader_of(world)
    other = next(name for name in world.ids if name != leader)
    minority = [other, leader] if size == 5 else [leader]
    for name in minority:
        world.cluster.servers[name].machine.most = 1000
    world.sell(5000)
    world.wait(lambda: len(differences(world)) == len(minority))
    for name in minority:
        assert isinstance(ask(world, lambda replicas, name=name: replicas.rebuild(name)), int)
        world.wait(lambda name=name: world.cluster.servers[name].machine.total == 5000)
        world.wait(lambda: all(map(world.serves, world.ids)))
        world.run(1)
    assert (world.totals(), differences(world)) == ([5000] * size, [])


def test_only_a_server_that_differs_is_rebuilt_without_a_choice():
    world = diverged()
    assert ask(world, lambda replicas: replicas.rebuild("s1")).check(CheckRefused)
    ask(world, lambda replicas: replicas.rebuild("s3", keep=True))
    world.wait(lambda: world.totals() == [1020] * 3 and not differences(world))


def test_an_equal_check_ends_the_alarm():
    world = diverged()
    machines = {name: server.machine for name, server in world.cluster.servers.items()}
    machines["s3"].total, machines["s3"].receipts = machines["s1"].total, {**machines["s1"].receipts}
    sell_and_save(world, 1)
    assert not differences(world)


def test_removing_the_server_ends_the_alarm():
    world = diverged()
    ask(world, lambda replicas: world.node(leader_of(world)).change_membership(Change(removed=("s3",))))
    world.kill("s3")
    world.wait(lambda: not differences(world), QUIET_S)


def test_a_finding_does_not_hold_up_a_rollout():
    world = diverged(has_copies=False)
    for name in world.ids:
        world.deploy(name, plain_capped)
        world.sell(1)
    world.wait(lambda: world.all_serve(plain_capped) and not differences(world))
    assert not world.alarms()


@pytest.mark.parametrize("limits", [{"s2": 1000}, {"s2": 1000, "s3": 100}])
def test_without_a_majority_only_why_says_so(limits):
    world = timed_world(size=len(limits) + 1, limits=limits)
    sell_and_save(world, 5000)
    world.run(QUIET_S)
    assert (differences(world), world.forks.calls.count("s1")) == ([], 1)
    assert "no majority agrees" in why(world) and "`digest`" in why(world)


def test_a_single_voter_is_no_majority_against_its_learner():
    world = timed_world(size=1, passive=1, extra=lambda name, now_s: name.encode())
    world.start("s2", plain)
    ask(world, lambda replicas: world.node("s1").change_membership(Change(learners=("s2",))))
    sell_and_save(world, 20)
    world.run(QUIET_S)
    assert not differences(world)


def test_a_difference_in_two_checks_is_forgotten():
    world = timed_world(extra=lambda name, now_s: b"odd" * (name == "s3" and world.forks.calls.count(name) % 3 != 0))
    for _ in range(2):
        world.sell(20)
        assert not world.cluster.run_until(lambda: differences(world), QUIET_S)
    assert world.forks.calls.count("s3") == 6


@pytest.mark.full
@pytest.mark.parametrize("skew_s", [-3, 1.5, 40])
def test_a_time_stamp_from_a_wrong_clock_raises_no_alarm(skew_s):
    world = timed_world(extra=lambda name, now_s: b"#" * int(100 + now_s + skew_s * (name == "s3")))
    for _ in range(2):
        world.sell(20)
        assert not world.cluster.run_until(lambda: differences(world), 2 * DELAY_S)
    assert world.forks.calls.count("s3") > 2


def notes(world, name="s1"):
    return world.node(name).inspector.notes(is_public=False)


def test_the_same_bytes_in_another_order_are_not_called_equal_and_raise_no_alarm():
    world = timed_world(extra=lambda name, now_s: b"[a][b]" if name == "s3" else b"[b][a]")
    sell_and_save(world, 20)
    world.run(QUIET_S)
    for name in world.ids:
        status = world.node(name).status()
        found = status.comparison
        assert (found.result, found.equal, found.unchecked) == ("not checked", ("s1", "s2"), ("s3",))
        assert (found.differing, status.waiting_for, notes(world, name)) == ((), (), [f"{found.why_unchecked}."])
        assert all(each in found.why_unchecked for each in ("can't tell", "different orders", "`digest`"))
    assert world.forks.calls.count("s3") == 1
    world.forks.extra = lambda name, now_s: b""
    sell_and_save(world, 20)
    assert (world.node("s1").status().comparison.result, notes(world)) == ("equal", [])


@pytest.mark.parametrize(("old", "equal"), [(("s3",), ("s1", "s2")), (("s1", "s2", "s3"), ())])
def test_a_report_without_an_ordinary_hash_shows_no_equality(old, equal):
    world = timed_world()
    for name in old:
        own = world.node(name).replicas.own
        own.new_report = lambda *args, new=own.new_report, **fields: replace(new(*args, **fields), exact=UNSET)
    sell_and_save(world, 20)
    found = world.node("s1").status().comparison
    assert (found.result, found.equal) == ("not checked", equal)
    [note] = notes(world)
    assert "can't tell" in note and f": {', '.join(old)} ran txraft 0.8" in note
    assert (ask(world, lambda replicas: replicas.check()).result, notes(world)) == ("equal", [])


def test_an_alarm_does_not_say_that_the_states_were_equal_before():
    world = timed_world(limits={"s3": 1000})
    sell_and_save(world, 20)
    index = world.node("s1").status().comparison.index
    world.sell(5000)
    world.wait(lambda: differences(world), QUIET_S)
    line = tables.comparison(attrs.asdict(world.node("s1").status().comparison))
    assert line == f"DIFFERENT on s3 in the snapshots; no difference was found at entry {index}"
    assert f"No difference was found at entry {index}." in differences(world)[0]


def test_pickles_are_never_compared_and_why_says_so():
    world = timed_world(extra=lambda name, now_s: pickle.dumps(name == "s3"))
    sell_and_save(world, 20)
    world.run(QUIET_S)
    assert (differences(world), world.forks.calls.count("s1")) == ([], 1)
    [note] = world.node("s1").inspector.notes(is_public=False)
    assert "pickled or compressed" in note and "`digest`" in note
    assert [world.node(name).status().waiting_for for name in world.ids] == [()] * 3


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(2, 8))
def test_restarts_catch_ups_and_rollouts_raise_no_alarm_and_lose_nothing(seed):
    def extra(name, now_s):
        return b"#" * int(now_s + 5 * (name == "s3")) if seed % 2 else bytes(world.rng.sample(b"a set", 5))

    world = timed_world(seed, extra=extra, snapshot_log_bytes=[3000, 1 << 20][seed // 2 % 2])
    rng, amounts, code = world.rng, [1, 5000], plain
    world.keep_selling(amounts, pause_s=0.3)
    for _ in range(6):
        if rng.random() < 0.25:
            code = plain_capped if code is plain else plain
            for name in world.ids:
                world.deploy(name, code)
        else:
            some = rng.sample(world.ids, rng.choice([1, 1, 3]))
            rng.choice([world.stop, world.kill])(*some)
            world.run(rng.choice([0, 2.5]))
            for name in some:
                world.start(name)
        assert not world.cluster.run_until(lambda: differences(world), rng.uniform(0.5, 3))
    amounts.clear()
    world.check(code)
    assert not world.alarms()


@pytest.mark.full
@pytest.mark.parametrize("order", [("s1", "s2", "s3"), ("s3", "s1", "s2")])
@pytest.mark.parametrize("is_hurried", [False, True])
def test_a_deployment_never_spreads_the_state_of_the_server_that_differs(order, is_hurried):
    world = diverged()
    world.limits = {}
    if is_hurried:
        world.stop(*order[:2])
        for name in order[:2]:
            world.start(name, plain_reworded)
        world.wait(lambda: world.node("s3").raft.leader_id)
        world.run(2)
        world.sell(1)
    for name in order[2 * is_hurried :]:
        world.deploy(name, plain_reworded)
        world.sell(1)
    world.wait(lambda: world.all_serve(plain_reworded))
    assert world.totals() == [5022 if is_hurried else 5023] * 3


def test_a_rebuild_that_has_not_helped_is_followed_by_another_warning():
    world = diverged()
    machine = world.cluster.servers["s3"].machine
    restore = machine.restore
    machine.restore = lambda chunks: (restore(chunks), setattr(machine, "total", 7))
    ask(world, lambda replicas: replicas.rebuild("s3"))
    world.wait(lambda: machine.total == 7 and world.serves("s3") and not differences(world))
    world.wait(lambda: differences(world), 30)


RESTART_FIRST = "Restart s3 first"


def rebuilt_by_a_deployment(keeps_old_data):
    """Return a world in which s3 has differed by an old receipt, and the deployment to s1 has caused its rebuild."""
    world = timed_world()
    machine = world.cluster.servers["s3"].machine
    machine.receipts["deleted"] = 0
    if keeps_old_data:
        restore = machine.restore
        machine.restore = lambda chunks: (restore(chunks), machine.receipts.update(deleted=0))
    world.sell(20)
    world.wait(lambda: differences(world))
    world.deploy("s1", plain_reworded)
    world.wait(lambda: world.node("s3")._state.origin and world.serves("s3") and not differences(world))
    return world


@pytest.mark.parametrize("code", [plain, plain_reworded])
def test_a_rebuilt_server_warns_until_a_restart_has_repaired_it(code):
    world = rebuilt_by_a_deployment(keeps_old_data=True)
    world.sell(1)
    index = last_index(world)
    world.wait(lambda: world.node("s2").snapshots.newest_index >= index)
    ask(world, lambda replicas: replicas.check())
    assert RESTART_FIRST in " ".join(world.node("s3").status().waiting_for)
    world.deploy("s3", code)
    assert RESTART_FIRST not in why(world, "s3")
    for name in ("s2", "s3"):
        world.deploy(name, plain_reworded)
    world.wait(lambda: world.all_serve(plain_reworded))
    assert [server.machine.receipts for server in world.cluster.servers.values()] == [world.told] * 3


def test_a_check_that_agrees_ends_the_warning_of_a_rebuilt_server():
    world = rebuilt_by_a_deployment(keeps_old_data=False)
    assert RESTART_FIRST in why(world, "s3")
    ask(world, lambda replicas: replicas.check())
    world.wait(lambda: RESTART_FIRST not in why(world, "s3"), QUIET_S)


def test_an_agreement_from_before_the_rebuild_does_not_end_its_warning():
    world = timed_world(limits={"s3": 1000})
    sell_and_save(world, 20)
    world.sell(5000)
    world.wait(lambda: differences(world))
    ask(world, lambda replicas: replicas.rebuild("s3"))
    world.wait(lambda: RESTART_FIRST in why(world, "s3"), QUIET_S)
    world.wait(lambda: not why(world, "s3"), 2 * QUIET_S)


def test_a_server_that_gets_the_new_code_first_needs_no_second_restart():
    world = diverged()
    world.deploy("s3", plain_reworded)
    world.wait(lambda: world.totals() == [5020] * 3 and not differences(world))
    assert RESTART_FIRST not in why(world, "s3")


def test_a_rebuild_leaves_no_warning_that_no_timed_check_could_end():
    world = timed_world(extra=lambda name, now_s: pickle.dumps(name))
    sell_and_save(world, 20)
    ask(world, lambda replicas: replicas.rebuild("s1", keep=True))
    world.wait(lambda: world.node("s3")._state.origin and world.serves("s3"))
    assert RESTART_FIRST not in why(world, "s3")
