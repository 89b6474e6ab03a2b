"""`max_replay_time` in a simulated cluster: when a snapshot is due, when it counts, and what the log keeps."""

import re

import pytest

from tests.support.machine_kinds import HASHED, PLUGIN, TYPED, UNPROTECTED
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.tills import capped, first, priced
from tests.support.timed_worlds import ForkedSnapshots, sell_and_save
from tests.support.working_worlds import (
    COMMAND_S,
    extra_of,
    files_of,
    roles,
    wait_for_service,
    with_extras,
    work,
    working_world,
)
from txraft.core.change import Change
from txraft.deploy.replicas import checks
from txraft.interfaces import SnapshotWay
from txraft.monitoring.health import Health
from txraft.monitoring.monitor import History, Monitor
from txraft.node.snapshots import keeper, replay_limit, taking
from txraft.testing.world import server as simulated

pytestmark = pytest.mark.gate


def replay_s(world):
    return max(node.status().snapshots.replay_s for node in world.cluster.running())


def sentences(world, name, code):
    return [each.sentence for each in world.node(name).reasons() if each.code == code]


def has_temporary_snapshot(world, name):
    return any(each.endswith(".tmp") for each in files_of(world, name, "/snapshots/"))


def until_one_waits(world, name):
    """Work until this server has written a snapshot that no check has followed yet."""
    work(world, 2.8)
    world.run(3)
    work(world, 0.4)
    world.wait(lambda: has_temporary_snapshot(world, name), 1)
    world.run(0.2)


# -- when one is due


@pytest.mark.full
@pytest.mark.parametrize(("kind", "size"), [(TYPED, 1), (TYPED, 3), (HASHED, 3), (UNPROTECTED, 3)])
def test_the_restart_is_short_however_long_the_cluster_has_worked(kind, size):
    world = working_world(kind, size=size)
    for _ in range(16):
        work(world, 1)
        # The limit is 3 s. The snapshot then waits up to 2 s for a check, and up to 1 s for its reports and the disk.
        assert replay_s(world) < 6
    assert 3 <= world.node("s1").status().snapshots.taking.taken <= 5
    world.start_again(*world.ids)
    wait_for_service(world, 9)
    assert (world.sell(0), world.alarms()) == (80, [])


def test_the_status_says_how_long_the_replay_would_take():
    world = working_world(size=1)
    work(world, 2.6)
    world.run(10)
    assert replay_s(world) == pytest.approx(2.6) and not with_extras(world)
    world.node("s1").take_snapshot()
    world.run(1)
    assert replay_s(world) == 0


@pytest.mark.parametrize("cost", ["duration", "size"])
def test_a_costly_snapshot_must_save_ten_times_its_cost(cost, monkeypatch):
    world = working_world(size=1)
    server = world.cluster.servers["s1"]
    server.witness.snapshot_way = SnapshotWay.FORK
    if cost == "duration":
        monkeypatch.setattr(simulated, "HANG_S", 10)
        server.snapshot_seconds = lambda: 1.0
    work(world, 2.8)
    server.apply_seconds = 0.3
    world.sell(1)
    server.apply_seconds = COMMAND_S
    world.wait(lambda: with_extras(world))
    if cost == "size":
        monkeypatch.setattr(taking, "DISK_BYTES_PER_S", server.node.snapshots.newest_size)
    before = extra_of(world, "s1")
    work(world, 9)
    world.run(5)
    assert extra_of(world, "s1") == before
    work(world, 2)
    world.wait(lambda: extra_of(world, "s1") != before, 9)


def test_the_time_of_slow_commands_is_no_cost_of_the_snapshot():
    world = working_world(HASHED, size=1)
    world.cluster.servers["s1"].witness.snapshot_way = SnapshotWay.FORK
    node = world.node("s1")

    def sell(total):
        node.propose(b"[%d, 1]" % total).addCallback(sell)

    world.cluster.servers["s1"].snapshot_seconds = lambda: 0.02
    sell(0)
    world.wait(lambda: node.status().snapshots.taking.taken)
    assert node.snapshots.taker.cost_s < COMMAND_S / 2 < node.status().snapshots.taking.seconds


def test_it_waits_for_other_children_and_then_asks_an_idle_cluster_for_a_check(monkeypatch):
    world = working_world()
    monkeypatch.setattr(keeper, "has_children", lambda: True)
    work(world, 4)
    world.run(5)
    assert not files_of(world, "s1", "/snapshots/")
    monkeypatch.setattr(keeper, "has_children", lambda: False)
    world.wait(lambda: len(with_extras(world)) == 3, 5)
    world.run(5)
    index = world.node("s1").raft.log.last_index
    world.run(20)
    assert world.node("s1").raft.log.last_index == index
    assert world.node("s1").status().comparison.result == "equal"


def test_with_rare_checks_it_is_written_just_before_one(monkeypatch):
    world = working_world(size=1, check_percent=2)
    monkeypatch.setattr(checks.Checks, "cost_s", lambda _, findings: 0.6)
    work(world, 15)
    world.wait(lambda: with_extras(world))
    world.wait(lambda: replay_s(world) == 0, 1)


def test_it_is_taken_if_the_leader_checks_more_often_than_this_server_would():
    world = working_world()
    *_, follower = roles(world)
    world.node(follower).replicas.checks.pause_s = lambda findings: 100.0
    work(world, 10)
    assert extra_of(world, follower)


def test_a_failure_is_silent_and_a_later_attempt_makes_up_for_it(monkeypatch):
    world = working_world(size=1)
    world.cluster.servers["s1"].witness.snapshot_way = SnapshotWay.FORK
    monkeypatch.setattr(replay_limit, "LONG_REPLAY_S", 1)
    monkeypatch.setattr(simulated, "DEATHS", 1)
    work(world, 7)
    world.run(20)
    status = world.node("s1").status()
    assert not (with_extras(world) or status.snapshots.taking.failure or status.waiting_for)
    assert "the last one has failed" in sentences(world, "s1", "long_replay")[0]
    monkeypatch.setattr(simulated, "DEATHS", 0)
    work(world, 10)
    world.wait(lambda: with_extras(world))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"max_replay_time": None}, ["Set max_replay_time"]),
        ({"check_percent": 0}, ["check_percent is 0"]),
        ({"max_replay_time": 0}, []),
    ],
)
def test_without_them_a_note_says_why_the_replay_takes_a_minute(settings, words):
    world = working_world(HASHED, size=1, **settings)
    world.cluster.servers["s1"].apply_seconds = 20
    for count in range(1, 5):
        assert count > 3 or not sentences(world, "s1", "long_replay")
        world.node("s1").propose(b"[%d, 1]" % count)
        world.run(25)
    notes = sentences(world, "s1", "long_replay")
    assert all(each in note and "about 80 s" in note for each, note in zip(words, notes, strict=True))
    assert not (with_extras(world) or world.node("s1").status().waiting_for)


# -- when it counts


def test_it_is_a_temporary_file_until_a_later_check_has_agreed():
    world = working_world()
    until_one_waits(world, "s1")
    assert not files_of(world, "s1", ".snapshot")
    world.wait(lambda: extra_of(world, "s1"), 3)
    assert world.node("s1").sessions.comparisons.last.agreed["s1"].index > extra_of(world, "s1").last_index


def test_a_server_whose_state_differs_keeps_none():
    world = working_world()
    *_, odd = roles(world)
    until_one_waits(world, odd)
    world.cluster.record.skews[odd] = b"differs"
    world.run(5)
    assert {*with_extras(world)} == {*world.ids} - {odd}
    assert not files_of(world, odd, "/snapshots/")


def test_a_digest_without_a_majority_vouches_for_nothing():
    world = working_world()
    for name in "s2", "s3":
        world.cluster.servers[name].witness.digest_method = name
    work(world, 6)
    assert not with_extras(world) and has_temporary_snapshot(world, "s1")


def test_another_snapshot_aborts_the_one_that_waits():
    world, taken = working_world(), []
    until_one_waits(world, "s1")
    for _ in range(2):
        world.node("s1").take_snapshot().addBoth(taken.append)
    world.wait(lambda: len(taken) == 2, 0.3)
    world.run(5)
    assert [*world.node("s1")._store.snapshots.kept()] * 2 == taken
    assert len(files_of(world, "s1", "/snapshots/")) == 1


def test_an_operators_snapshot_is_regular_even_if_nothing_was_applied_since():
    world = working_world(UNPROTECTED, size=1, max_replay_time=100)
    work(world, COMMAND_S)
    world.wait(lambda: with_extras(world))
    index = extra_of(world, "s1").last_index
    world.node("s1").take_snapshot()
    world.run(1)
    assert world.node("s1").snapshots.timed.regular_index == index and not files_of(world, "s1", ".timed")


@pytest.mark.parametrize("kind", [TYPED, HASHED])
@pytest.mark.parametrize("has_crashed", [False, True])
def test_a_clean_stop_makes_it_regular_if_it_has_the_last_command(kind, has_crashed):
    world = working_world(kind, size=1, max_replay_time=100)
    work(world, COMMAND_S)
    world.wait(lambda: with_extras(world))
    index = extra_of(world, "s1").last_index
    if has_crashed:
        world.start_again("s1")
        wait_for_service(world)
    world.stop("s1")
    world.start("s1")
    assert world.node("s1").snapshots.timed.regular_index == index


def test_it_stays_a_timed_one_at_a_stop_before_the_replay():
    world = working_world()
    until_one_waits(world, "s1")
    world.wait(lambda: len(with_extras(world)) == 3)
    leader, *_ = roles(world)
    world.sell(1)
    world.kill(*world.ids)
    world.start(leader)
    world.run(2)
    world.stop(leader)
    assert files_of(world, leader, ".timed")


def test_only_a_regular_snapshot_is_an_event():
    world = working_world()
    histories = {name: History() for name in world.ids}
    for name, history in histories.items():
        clock = world.cluster.servers[name].clock
        Monitor(Health(world.node(name), clock.seconds), history, clock).startService()
    work(world, 7)
    assert len(with_extras(world)) == 3
    world.node("s2").take_snapshot()
    world.run(3)
    sentence = f"s2 has a new snapshot, up to entry {world.node('s2').snapshots.timed.regular_index}."
    for history in histories.values():
        assert [event.sentence for event in history.events if event.kind == "snapshot"] == [sentence]


def test_the_last_server_with_the_active_code_vouches_for_itself_and_a_standby_takes_none():
    world = working_world()
    for name in "s2", "s3":
        world.deploy(name, capped)
    work(world, 6, amount=5000)
    assert with_extras(world) == ["s1"]


def test_checks_do_not_wait_for_a_server_that_replays():
    world = working_world(insists_on_kept_entries=True)
    leader, _, late = roles(world)
    world.kill(late)
    work(world, 10)
    world.start(late)
    work(world, 10)
    assert world.node(late)._server.is_replaying
    assert world.node(leader).status().snapshots.replay_s < 5.5


def test_a_wrong_replay_from_it_meets_a_digest():
    world = working_world(code=priced)
    work(world, 5)
    world.run(3)
    world.start_again(*world.ids, price="2")
    world.wait(world.all_refuse)
    assert len(with_extras(world)) == 3
    world.start_again(*world.ids)
    assert (world.sell(0), world.alarms()) == (25, [])


@pytest.mark.parametrize("has_lost_the_older", [False, True])
def test_a_refusal_advises_moving_it_away_only_if_the_log_can_replace_it(has_lost_the_older):
    world = working_world(size=1, code=priced, log_keep_entries=0)
    work(world, 12)
    world.node("s1").take_snapshot()
    work(world, 5)
    world.run(3)
    older, timed = sorted(files_of(world, "s1", ".snapshot"))
    world.kill("s1")
    if has_lost_the_older:
        world.cluster.servers["s1"].disk.remove_file(older)
    world.start_again("s1", price="2")
    node = world.node("s1")
    node.deployments.removable_snapshot = node._store._store.removable_snapshot
    world.wait(world.all_refuse)
    assert (f"move the timed snapshot {timed.rpartition('/')[2]} away" in world.refusal("s1")) != has_lost_the_older


def test_the_warning_about_other_results_names_it_too():
    world = working_world(size=1, code=priced, max_replay_time=100)
    work(world, COMMAND_S)
    world.wait(lambda: with_extras(world))
    world.sell(1)
    world.start_again("s1", price="2")
    node = world.node("s1")
    node.deployments.removable_snapshot = node._store._store.removable_snapshot
    world.wait(world.alarms)
    [path] = files_of(world, "s1", ".snapshot")
    assert f"without the timed snapshot {path.rpartition('/')[2]}" in world.alarms()[0]


# -- the log


@pytest.mark.parametrize("kind", [TYPED, HASHED])
def test_a_server_that_has_missed_much_gets_one_transfer(kind):
    world = working_world(kind)
    leader, follower, late = roles(world)
    world.kill(late)
    work(world, 10)
    world.start(late)
    world.wait(lambda: world.serves(late), 8)
    work(world, 8)
    assert [world.node(name).status().snapshots.received for name in (leader, follower, late)] == [0, 0, 1]


def test_without_digests_a_returning_server_does_not_get_the_state_of_a_wrong_leader():
    world = working_world(PLUGIN, forks=ForkedSnapshots())
    leader, _, late = roles(world)
    world.cluster.servers[leader].machine.most = 1
    world.kill(late)
    for _ in range(2):
        sell_and_save(world, 20)
    world.start(late)
    world.wait(lambda: world.cluster.servers[late].machine.total == 40)
    assert world.node(late).status().snapshots.received == 0


def test_without_a_history_a_rolling_restart_keeps_each_log():
    world = working_world(has_history=False)
    for name in world.ids:
        world.stop(name)
        work(world, 10)
        assert with_extras(world)
        world.start(name)
        wait_for_service(world)
    assert [node.raft.log.first_index for node in world.cluster.running()] == [1, 1, 1]


def test_a_new_server_gets_a_transfer_also_after_all_have_restarted():
    world = working_world(passive=1)
    work(world, 12)
    world.start_again(*world.ids)
    wait_for_service(world)
    assert all(world.node(each).raft.log.base_index == extra_of(world, each).extra.previous_index for each in world.ids)
    world.start("s4", first)
    world.cluster.elect().change_membership(Change(voters=("s4",)))
    world.wait(lambda: world.node("s4").snapshots.timed.regular_index and world.serves("s4"), 8)


@pytest.mark.parametrize(
    ("kind", "settings"),
    [(TYPED, {"insists_on_kept_entries": True}), (PLUGIN, {"max_replay_time": None, "forks": ForkedSnapshots()})],
    ids=["Typed-settings0", "Unhashed-settings1"],
)
def test_the_log_stays_in_memory_for_a_user_who_has_chosen_so(kind, settings):
    world = working_world(kind, size=1, **settings)
    work(world, 24)
    assert world.node("s1").status().snapshots.taking.taken > 1
    assert world.node("s1").raft.log.first_index == 1


def test_a_connected_follower_with_a_slow_disk_gets_entries():
    world = working_world(UNPROTECTED, max_replay_time=100, max_append_bytes=50, max_inflight_bytes=100)
    leader, _, slow = roles(world)
    world.cluster.servers[slow].disk_seconds = lambda: 0.9
    for _ in range(20):
        world.sell(1, leader)
        world.run(0.1)
    assert world.node(slow).raft.log.last_index < extra_of(world, leader).extra.previous_index
    assert world.totals() == [20] * 3
    assert world.node(leader).status().snapshots.sent == 0 < world.node(leader).raft.log.base_index


def test_the_snapshot_that_is_being_sent_stays_the_newest():
    world = working_world()
    leader, _, late = roles(world)
    world.kill(late)
    work(world, 9)
    world.cluster.servers[late].snapshot_seconds = lambda: 6.0
    world.start(late)
    world.wait(lambda: world.node(leader).status().snapshots.transfers)
    sent = extra_of(world, leader)
    work(world, 7)
    assert world.node(leader).status().snapshots.transfers and extra_of(world, leader) == sent
    world.cluster.servers[late].snapshot_seconds = lambda: 0.0
    world.wait(lambda: extra_of(world, leader) != sent)


def files_and_regular_snapshots(**settings):
    """Return, after each stretch of work and a crash, the newest regular snapshot and the oldest file of the log."""
    world = working_world(size=1, snapshot_log_bytes=6000, log_keep_entries=60, **settings)
    world.cluster.servers["s1"].apply_seconds = 0.1
    found = []
    for _ in range(8):
        work(world, 5)
        world.run(3)
        on_disk = world.node("s1")._store._store._wal.segments[0].header.first_index
        found.append((world.node("s1").snapshots.timed.regular_index, on_disk, bool(extra_of(world, "s1"))))
        world.start_again("s1")
        wait_for_service(world)
    return found


def test_regular_snapshots_and_the_files_of_the_log_still_go_by_bytes_across_restarts():
    found = files_and_regular_snapshots(max_replay_time=500)
    regular = sorted({0, *(index for index, _, _ in found)})
    assert len(regular) > 2 and sum(has_extra for _, _, has_extra in found) > 4, found
    for index, on_disk, _ in found:
        older = regular[regular.index(index) - 1] if index > regular[1] else index
        assert on_disk <= max(1, min(older, index - 60) + 1), found
    assert found[-1][1] > 1


def test_a_server_whose_timed_snapshot_is_gone_replays_the_whole_log():
    world = working_world(size=1, log_keep_entries=0)
    work(world, 12)
    assert world.node("s1").raft.log.base_index > 30
    [path] = files_of(world, "s1", ".snapshot")
    world.kill("s1")
    world.cluster.servers["s1"].disk.remove_file(path)
    world.start("s1")
    assert not files_of(world, "s1", ".timed")
    assert world.sell(0) == 60


def test_the_leader_still_knows_who_was_removed():
    world = working_world()
    leader, _, removed = roles(world)
    world.node(leader).change_membership(Change(removed=(removed,)))
    world.run(1)
    world.kill(removed)
    work(world, 9)
    raft = world.node(leader).raft
    assert raft.log.base_index > raft.memberships.current_index
    assert raft.memberships.index_at(0) == 1


# -- who leads


@pytest.mark.parametrize("has_ready_voter", [True, False])
def test_a_new_leader_that_is_behind_gives_way(has_ready_voter):
    world = working_world()
    leader, other, slow = roles(world)
    world.run(1)
    for name, seconds in (leader, 0), (other, 0 if has_ready_voter else 0.1), (slow, 0.1):
        world.cluster.servers[name].apply_seconds = seconds
    client = world.client([leader])
    for _ in range(150):
        world.begin_sale(client, 1)
        world.run(0.02)
    world.sell(1, leader)
    world.cluster.network.cut(leader, other)
    world.sell(1, leader)
    world.kill(leader)
    world.wait(lambda: world.node(slow).raft.leader_id == slow)
    world.run(1.5)
    assert world.node(other).raft.leader_id == (other if has_ready_voter else slow)


def test_a_leader_that_falls_behind_in_its_own_term_stays():
    world = working_world(HASHED)
    world.run(1)
    leader = world.cluster.elect()
    term = leader.raft.term
    leader.succession.speed.update = lambda *facts: None
    for name in roles(world)[1:]:
        world.cluster.servers[name].apply_seconds = 0
    session = []
    leader.open_session().addCallback(session.append)
    world.wait(lambda: session)
    for number in range(30):
        leader.propose(b"[%d, 1]" % number)
        session[0].propose(b"[%d, 1]" % number)
    world.wait(lambda: leader.succession.has_backlog)
    world.run(3)
    assert leader.raft.term == term


@pytest.mark.parametrize("is_gaining", [True, False])
def test_a_server_that_replays_says_how_long_that_will_last(is_gaining):
    world = working_world(max_replay_time=0)
    *_, late = roles(world)
    work(world, 12)
    world.start_again(late)
    if not is_gaining:
        world.cluster.servers[late].apply_seconds = 0.5
        work(world, 5)
        assert sentences(world, late, "replaying")[0].endswith("It isn't catching up with the leader.")
        return
    world.run(6)
    told_s = int(re.search(r"Catching up will take about (\d+) s\.", sentences(world, late, "replaying")[0])[1])
    began = world.cluster.clock.seconds()
    world.wait(lambda: world.serves(late))
    assert world.cluster.clock.seconds() - began == pytest.approx(told_s, abs=2.5)
