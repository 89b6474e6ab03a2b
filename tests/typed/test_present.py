"""Code that isn't replicated sees the present. Replicated code sees only the times in the log."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.tills import tokens
from tests.support.tills.tokens import Till
from tests.support.token_worlds import call, peek, read, replica_at, result_of, token_world, true_time
from txraft.core.log import EntryKind, Log
from txraft.frontend import Host
from txraft.node.machine.present import MAX_STOP_MS, advance_floor, present
from txraft.node.requests.watches import SHARED_S
from txraft.parts.database import operators
from txraft.testing import InMemory
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.model.machine import EPOCH, MS

pytestmark = pytest.mark.gate

HOUR_MS = 3_600_000
OLD_LOGINS = "FROM logins WHERE at < datetime('now', '-5 seconds')"


def lags_ms(world, ask=read):
    """Return how far each server's queries are behind the true time of day."""
    found = []
    for name in world.up():
        now = ask(world, name, Till.clocks)[0]
        found.append((true_time(world) - now) // MS)
    return found


def are_present(lags, most_ms=120):
    return all(0 <= each <= most_ms for each in lags)


def last_index(world):
    return world.node(world.leader()).raft.log.last_index


def follower_of(world):
    return next(name for name in world.up() if name != world.leader())


def test_a_token_expires_at_each_server_although_nobody_writes():
    world = token_world(check_percent=0)
    token = call(world, Till.issue)
    world.run(4.5)
    assert [read(world, name, Till.is_valid, token) for name in world.ids] == [True] * 3
    before = last_index(world)
    world.run(0.6)
    assert [read(world, name, Till.is_valid, token) for name in world.ids] == [False] * 3
    assert last_index(world) == before


def test_both_clocks_advance_together_also_in_a_part_and_in_sql():
    world = token_world()
    name = follower_of(world)
    first = read(world, name, Till.clocks)
    world.run(10)
    now, elapsed = peek(world, name, Till.clocks)
    assert now - first[0] == elapsed - first[1] > timedelta(seconds=9.9)
    assert peek(world, name, Till.desk.clocks) == peek(world, name, Till.clocks_of_a_copy) == (now, elapsed)
    assert peek(world, name, Till.select, "SELECT datetime('now')") == f"{now:%Y-%m-%d %H:%M:%S}"
    assert peek(world, name, Till.select, "SELECT CURRENT_TIMESTAMP") == f"{now:%Y-%m-%d %H:%M:%S}"
    assert replica_at(world, name).metrics()["elapsed"] == elapsed.total_seconds()


@pytest.mark.parametrize("shift_ms", [-HOUR_MS, HOUR_MS])
def test_a_followers_system_clock_changes_no_answer(shift_ms):
    world = token_world()
    world.cluster.servers[follower_of(world)].wall_shift_ms = shift_ms
    world.run(3)
    assert are_present(lags_ms(world))


def test_an_election_in_an_idle_cluster_neither_moves_the_clocks_nor_needs_a_further_entry():
    """The new leader's no-op has the present time of day, but the elapsed time of the entry before it."""
    world = token_world(check_percent=0)
    world.run(10)
    before, old = last_index(world), world.leader()
    world.kill(old)
    lags = []
    world.wait(lambda: lags.extend(lags_ms(world, peek)) or (all(map(world.serves, world.up())) and len(lags) > 400))
    world.start(old)
    world.run(3)
    assert are_present(lags + lags_ms(world))
    assert last_index(world) == before + 1


def test_an_outage_of_all_servers_counts_for_the_time_of_day():
    world = token_world(check_percent=0)
    token = call(world, Till.issue)
    world.stop(*world.ids)
    world.run(600)
    world.start_again("s1", "s2")
    world.wait(lambda: all(map(world.serves, world.up())))
    assert not read(world, "s1", Till.is_valid, token)
    world.run(5)
    before = last_index(world)
    world.start("s3")
    world.run(5)
    assert are_present(lags_ms(world))
    assert last_index(world) == before


def test_a_snapshot_of_an_entry_with_held_time_doesnt_count_the_pause_twice():
    world = token_world(check_percent=0)
    world.run(10)
    leader, name = world.node(world.leader()).raft.leader(), follower_of(world)
    server = world.node(world.leader())._server
    server.hold_time(leader.raft, "a switch", True)
    leader.append_unreserved(EntryKind.COMMAND, encode_call(Till.sell, (1, 1), {}))
    world.run(0.2)
    server.hold_time(leader.raft, "a switch", False)
    world.run(1)
    world.deploy(name, tokens)
    world.run(1)
    assert are_present(lags_ms(world))


def test_the_entry_after_an_outage_is_no_change_of_the_state_and_leaves_the_start_open():
    world = token_world(check_percent=0)
    call(world, Till.issue)
    world.stop(*world.ids)
    world.run(5)
    world.start_again(*world.ids)
    world.run(3)
    assert are_present(lags_ms(world))
    assert [
        (node._state.changed_index, node._state.verification.replay.is_starting) for node in world.cluster.running()
    ] == [(0, True)] * 3


@pytest.mark.parametrize("shift_ms", [-HOUR_MS, HOUR_MS])
def test_a_leaders_clock_that_is_briefly_wrong_doesnt_get_into_the_log(shift_ms):
    world = token_world(check_percent=0)
    world.run(1)
    before, leader = last_index(world), world.cluster.servers[world.leader()]
    leader.wall_shift_ms = shift_ms
    world.run(3)
    assert last_index(world) == before and are_present(lags_ms(world))


def test_a_new_leader_whose_clock_is_behind_appends_no_useless_entries():
    world = token_world(check_percent=0)
    world.run(1)
    before = last_index(world)
    world.kill(world.leader())
    for server in world.cluster.servers.values():
        server.wall_shift_ms = -HOUR_MS
    world.run(3)
    assert last_index(world) == before + 1


def test_a_slow_watcher_of_the_clock_gets_no_answer_without_a_change():
    world = token_world(check_percent=0)
    host, request = Host(world.node("s1"), world.cluster.servers["s1"].clock), encode_call(Till.clocks, (), {})
    seen = []
    host.watch(request, lambda answer: True).addCallback(seen.append)
    world.run(SHARED_S + 1)
    host.watch(request, seen[0].__ne__).addCallback(seen.append)
    world.run(1)
    assert len(seen) == 1
    call(world, Till.issue)
    world.wait(lambda: len(seen) == 2)


def test_starting_watches_share_an_answer_unless_it_depends_on_the_clock():
    world = token_world(check_percent=0)
    watches, counts = world.node("s1").watches, replica_at(world, "s1").counts
    for _ in range(3):
        watches.shared_query(encode_call(Till.clocks, (), {}), is_first=True)
        watches.shared_query(encode_call(Till.select, ("SELECT 1",), {}), is_first=True)
    watches.shared_query(encode_call(Till.clocks, (), {}))
    assert (counts["clocks"].calls, counts["select"].calls) == (3, 1)


def test_a_token_doesnt_look_expired_while_its_renewal_is_being_committed():
    world = token_world(min_election_timeout=3000, max_election_timeout=4000)
    token, name = call(world, Till.issue), world.leader()
    world.run(4.5)
    world.cluster.network.partition([name], [each for each in world.ids if each != name])
    renewal = world.node(name).propose(encode_call(Till.renew, (token,), {}))
    world.run(1)
    assert peek(world, name, Till.is_valid, token)
    world.cluster.network.heal()
    result_of(world, Till.renew, renewal)
    assert dict(replica_at(world, name).machine.tokens)[token] > replica_at(world, name).machine.tokens[0][1]


def test_a_token_expires_while_full_disks_keep_an_entry_from_being_committed():
    world = token_world()
    token, name = call(world, Till.issue), world.leader()
    for each in {*world.ids} - {name}:
        world.cluster.servers[each].disk.fill()
    world.node(name).propose(encode_call(Till.renew, ("x" * 100_000,), {})).addErrback(lambda _: None)
    world.run(11)
    raft = world.node(name).raft
    assert raft.commit_index < raft.log.last_index
    assert not any(read(world, each, Till.is_valid, token) for each in world.ids)
    for each in world.ids:
        world.cluster.servers[each].disk.fill(False)
    lags = []
    world.wait(lambda: lags.extend(lags_ms(world, peek)) or are_present(lags[-3:]))
    assert are_present(lags, MAX_STOP_MS + 200)


def test_the_clocks_advance_at_a_server_that_is_cut_off():
    world = token_world()
    world.run(1)
    name = follower_of(world)
    world.kill(*(each for each in world.ids if each != name))
    world.run(10)
    assert are_present(lags_ms(world, peek))


@pytest.mark.parametrize(
    ("stamps", "applied_index", "elapsed_ms", "expected"),
    [
        pytest.param([], 1, 900, (5800, 900), id="idle"),
        pytest.param([], 1, 0, (5000, 100), id="no word from a leader yet"),
        pytest.param([(5300, 400)], 1, 900, (5300, 400), id="an unapplied entry"),
        pytest.param([(5000, 400)], 1, 900, (5000, 400), id="an unapplied entry of a clock that was set back"),
        pytest.param([(5300, 400)], 1, 200, (5100, 200), id="an unapplied entry, and no word from a leader yet"),
        pytest.param([(5300, 100)], 1, 900, (5300, 400), id="an unapplied entry with held time"),
        pytest.param([(5300, 100)], 2, 900, (5800, 900), id="an applied entry with held time"),
        pytest.param([(9000, 100)], 2, 150, (9000, 150), id="an applied entry after an outage"),
        pytest.param([(9000, 100), (9050, 150)], 2, 170, (9000, 150), id="an unapplied entry after that"),
    ],
)
def test_the_present_lies_between_the_applied_entry_and_the_next(stamps, applied_index, elapsed_ms, expected):
    log = Log()
    for time_ms, stamped_ms in [(5000, 100), *stamps]:
        log.append(1, EntryKind.NOOP, time_ms, [b""], stamped_ms)
    raft = SimpleNamespace(log=log, applied_index=applied_index, elapsed_ms=elapsed_ms)
    assert present(raft, 5000, 100) == expected


@pytest.mark.parametrize(
    ("stamp", "commit_index", "expected"),
    [
        pytest.param((5300, 400), 1, (9900, 5000), id="uncommitted"),
        pytest.param((5300, 400), 2, (5300, 400), id="committed, but behind a backlog"),
        pytest.param((14_000, 100), 1, (14_000, 9100), id="recent, with held time"),
        pytest.param((5000, 9000), 1, (5000, 9000), id="recent, of a clock that was set back"),
    ],
)
def test_the_present_passes_only_an_entry_that_stays_uncommitted(stamp, commit_index, expected):
    log = Log()
    for time_ms, stamped_ms in [(5000, 100), stamp]:
        log.append(1, EntryKind.NOOP, time_ms, [b""], stamped_ms)
    raft = SimpleNamespace(log=log, applied_index=1, commit_index=commit_index, elapsed_ms=10_000)
    floor_ms = advance_floor(raft, 0)
    assert present(raft, 5000, 100, floor_ms) == expected
    raft.commit_index, raft.elapsed_ms = 2, 20_000
    assert present(raft, 5000, 100, advance_floor(raft, floor_ms)) == expected
    raft.elapsed_ms = stamp[1] + 100
    assert present(raft, 5000, 100, advance_floor(raft, floor_ms)) == present(raft, 5000, 100)


@pytest.mark.parametrize("look", ["query", "metrics", "select"])
def test_timers_see_the_last_entry_and_the_leaders_methods_see_the_present(look):
    world = token_world(check_percent=0)
    call(world, Till.set_alarm, 30)
    replica = replica_at(world, name := world.leader())
    world.run(3)
    before = [*replica.chunks()]
    tokens.SEEN.clear()
    if look == "query":
        peek(world, name, Till.clocks)
    else:
        replica.metrics() if look == "metrics" else operators.select(replica, "SELECT datetime('now')")
    replica.machine.wake_at()
    assert [*replica.chunks()] == before
    world.run(1.5)
    of_entry = EPOCH + MS * replica.position[1], MS * replica.position[2]
    assert tokens.SEEN["wake_at"] == of_entry
    assert are_present([(true_time(world) - tokens.SEEN["plan"][0]) // MS], 1300)
    assert tokens.SEEN["plan"][1] - of_entry[1] == tokens.SEEN["plan"][0] - of_entry[0]
    assert ([*replica.chunks()] == before) == (look != "query"), "only a query causes an entry with the time"


def test_an_operators_select_and_dry_run_see_what_the_real_run_will():
    world = token_world(check_percent=0)
    call(world, Till.issue)
    replica = replica_at(world, follower_of(world))
    script = operators.script_of(replica, f"DELETE {OLD_LOGINS}")
    world.run(1)
    assert operators.tried(replica, script, 1).changed == 0
    world.run(7)
    assert operators.select(replica, f"SELECT count(*) {OLD_LOGINS}").rows == [(1,)]
    assert operators.tried(replica, script, 1).changed == 1


def test_a_slow_querys_second_run_sees_the_present():
    world = token_world()
    world.run(5)
    outcome = replica_at(world, "s1").finish_query(encode_call(Till.clocks, (), {}), 1)
    assert are_present([(true_time(world) - decode_outcome(Till.clocks, outcome)[0]) // MS])


def test_the_clocks_of_in_memory_stand_still():
    began = datetime(2030, 1, 1, tzinfo=UTC)
    with InMemory(Till, now=began).connect() as till:
        assert till.clocks() == till.clocks() == (began, timedelta())
