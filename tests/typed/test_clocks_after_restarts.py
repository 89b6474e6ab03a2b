"""No restart and no wrong system clock makes an expired token valid again, or ends a timer early."""

from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, succeed

from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import first, mailing, renamed
from tests.support.tills.tokens import Till
from tests.support.token_worlds import call, peek, read, replica_at, result_of, token_world
from tests.support.typed_log import Log
from txraft.node.machine.present import MAX_AHEAD_MS
from txraft.typed.calls.methods import encode_call

pytestmark = pytest.mark.gate

HOUR_MS = 3_600_000
SECOND = timedelta(seconds=1)
SLOW = {"heartbeat_rate": 400, "min_election_timeout": 750, "max_election_timeout": 1000, "check_percent": 0}


def idle_world(seconds=20, **options):
    """Return a cluster that has been idle, and the elapsed time that a query has seen last."""
    world = token_world(**SLOW | options)
    call(world, Till.issue)
    world.run(seconds)
    return world, elapsed_at(world, world.leader())


def elapsed_at(world, name, ask=read):
    return ask(world, name, Till.clocks)[1]


def shift_clocks(world, shift_ms):
    for server in world.cluster.servers.values():
        server.wall_shift_ms = shift_ms


def first_answers(world, method, is_command=False):
    """Start all servers, and return the first result that each of them gives for `method`."""
    results, request, waiting = {}, encode_call(method, (), {}), set()

    def have_all_answered():
        for name in sorted({*world.ids} - waiting):
            waiting.add(name)
            asked = world.node(name).propose(request) if is_command else world.node(name).read(request)
            asked.addCallbacks(partial(results.setdefault, name), lambda _, name=name: waiting.remove(name))
        return len(results) == len(world.ids)

    world.start_again(*world.ids)
    world.wait(have_all_answered)
    return [result_of(world, method, succeed(outcome)) for outcome in results.values()]


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("seed", range(3))
def test_the_first_query_after_a_crash_of_all_servers_counts_the_idle_time_and_the_outage(size, seed):
    world, seen = idle_world(size=size, seed=seed)
    world.kill(*world.ids)
    world.run(100)
    for _, elapsed in first_answers(world, Till.clocks):
        assert seen + 100 * SECOND < elapsed < seen + 105 * SECOND


@pytest.mark.parametrize("protected", [True, False])
def test_the_first_command_after_a_crash_of_all_servers_counts_them_too(protected):
    world, seen = idle_world(protected=protected)
    assert min(first_answers(world, Till.logged_elapsed, is_command=True)) > seen


def test_a_follower_answers_no_query_before_its_leader_has_resumed_the_time():
    world, seen = idle_world()
    name = next(each for each in world.ids if each != world.leader())
    leader = world.node(world.leader())
    leader._clocks.resume, leader.raft.elapsed_ms, counted_ms = lambda raft: None, 0, leader.raft.elapsed_ms
    world.start_again(name)
    world.wait(lambda: world.serves(name))
    asked = world.node(name).read(encode_call(Till.clocks, (), {}))
    world.run(0.5)
    leader.raft.elapsed_ms = counted_ms
    assert result_of(world, Till.clocks, asked)[1] >= seen


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("has_timer", [False, True])
def test_a_clean_stop_keeps_the_idle_time_although_the_clocks_are_behind(size, has_timer):
    world, _ = idle_world(0, size=size)
    if has_timer:
        call(world, Till.set_alarm, 600)
    world.run(20)
    seen = elapsed_at(world, world.leader())
    world.stop(*world.ids)
    world.run(100)
    shift_clocks(world, -HOUR_MS)
    assert all(seen <= elapsed < seen + 5 * SECOND for _, elapsed in first_answers(world, Till.clocks))


def test_a_timer_doesnt_fire_early_if_the_clocks_are_ahead_after_a_crash():
    world, seen = idle_world(0)
    call(world, Till.set_alarm, 30)
    shift_clocks(world, HOUR_MS)
    assert all(elapsed < seen + 5 * SECOND for _, elapsed in first_answers(world, Till.clocks))
    world.run(25)
    assert replica_at(world, world.leader()).machine.alarm is not None
    world.run(6)
    assert replica_at(world, world.leader()).machine.alarm is None


def test_a_delayed_job_behind_a_due_one_doesnt_run_early_either():
    world = World(code=mailing, size=1, **SLOW)
    call(world, mailing.Till.put, "due", 0)
    call(world, mailing.Till.put, "later", 1800)
    shift_clocks(world, HOUR_MS)
    world.start_again("s1")
    assert [call(world, mailing.Till.take, worker) for worker in "ab"] == ["due", None]


def test_a_pending_migration_counts_as_a_deadline():
    log = Log(renamed.Till, first.Till)
    end = log.begin()
    assert log.replica.has_deadlines()
    log.append(end)
    assert not log.replica.has_deadlines()


@pytest.mark.parametrize("size", [1, 3])
def test_a_clean_stop_leaves_no_entry_at_which_changed_code_could_fire_a_timer(size):
    world, _ = idle_world(0, size=size)
    call(world, Till.set_alarm, 600)
    world.stop(*world.ids)
    world.start_again(*world.ids)
    world.run(5)
    nodes = [*map(world.node, world.ids)]
    world.stop(*world.ids)
    assert [node.snapshots.newest_index for node in nodes] == [node.raft.applied_index for node in nodes]
    assert all(node.raft.log.elapsed_ms(node.raft.applied_index) > 3000 for node in nodes)


@pytest.mark.parametrize("size", [1, 3])
def test_a_migration_after_a_restart_of_all_servers_begins_with_the_outage_counted(size):
    world = World(size=size, **SLOW)
    world.stop(*world.ids)
    world.run(100)
    world.start_all(renamed)
    world.wait(lambda: replica_at(world, "s1").switching.switched_index)
    assert replica_at(world, "s1").position[2] > 100_000


@pytest.mark.parametrize("end", [World.kill, World.stop])
@pytest.mark.parametrize("shift_ms", [-HOUR_MS, HOUR_MS])
def test_a_change_of_the_leader_adds_nothing_and_loses_nothing(end, shift_ms):
    world, seen = idle_world()
    end(world, old := world.leader())
    shift_clocks(world, shift_ms)
    world.wait(lambda: all(map(world.serves, world.up())) and world.leader() not in (None, old))
    assert seen <= call(world, Till.logged_elapsed) < seen + 5 * SECOND


def test_a_token_stays_expired_when_a_leader_whose_clock_is_behind_gets_a_write():
    world = token_world(**SLOW)
    token = call(world, Till.issue)
    shift_clocks(world, -HOUR_MS)
    world.run(6)
    seen = {name: read(world, name, Till.clocks)[0] for name in world.ids}
    call(world, Till.sell, 1, 1)
    assert {name: read(world, name, Till.clocks)[0] for name in world.ids} == seen
    assert not any(read(world, name, Till.is_valid, token) for name in world.ids)
    world.run(8)
    assert all(read(world, name, Till.clocks)[0] > seen[name] for name in world.ids)


def test_a_token_stays_expired_if_only_a_slow_querys_child_has_seen_that():
    world = token_world(**SLOW)
    # The leader's own method reads the clocks, so ask a follower.
    token, name = call(world, Till.issue), next(each for each in world.ids if each != world.leader())
    node = world.node(name)
    shift_clocks(world, -HOUR_MS)
    world.run(6)
    node.slow_queries._forker = SimpleNamespace(run=lambda job: Deferred())
    node.slow_queries.run(lambda limit_s: b"", "SELECT 1").addErrback(lambda _: None)
    call(world, Till.sell, 1, 1)
    assert not read(world, name, Till.is_valid, token)


@pytest.mark.parametrize(("outage_s", "stands_still"), [(20, True), (MAX_AHEAD_MS / 1000 + 10, False)])
def test_a_server_that_is_ahead_of_the_restarted_ones_waits_for_them_but_not_for_long(outage_s, stands_still):
    world, _ = idle_world(0)
    call(world, Till.set_alarm, 6000)
    survivor, *others = world.ids
    world.kill(*others)
    world.run(outage_s)
    seen = elapsed_at(world, survivor, peek)
    world.cluster.network.partition([survivor], others)
    world.start_again(*others)
    world.wait(lambda: world.leader() in others and world.serves(world.leader()))
    world.cluster.network.heal()
    world.run(2)
    logged = call(world, Till.logged_elapsed)
    assert logged < seen
    assert abs(elapsed_at(world, survivor) - (seen if stands_still else logged)) < SECOND
