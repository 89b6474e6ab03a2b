"""While a deadline is pending, the time that queries have seen survives a crash of all servers."""

import pytest

from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.tills.tokens import Till
from tests.support.token_worlds import call, peek, read, replica_at, token_world
from txraft.typed.calls.methods import encode_call

pytestmark = pytest.mark.gate

SLOW = {"heartbeat_rate": 400, "min_election_timeout": 750, "max_election_timeout": 1000, "check_percent": 0}


def entries_during(world, seconds, each_step=lambda: None):
    log = world.node(world.leader()).raft.log
    before = log.last_index
    for _ in range(seconds * 4):
        each_step()
        world.run(0.25)
    return log.last_index - before


@pytest.mark.parametrize("place", ["leader", "follower"])
def test_a_crash_loses_at_most_a_second_of_the_time_that_queries_have_seen(place):
    world, seen = token_world(**SLOW), []
    call(world, Till.set_alarm, 600)
    name = next(each for each in world.ids if (each == world.leader()) == (place == "leader"))
    assert 6 <= entries_during(world, 10, lambda: seen.append(peek(world, name, Till.clocks)[1])) <= 11
    world.kill(*world.ids)
    world.start_again(*world.ids)
    world.wait(lambda: all(map(world.serves, world.ids)) and world.leader())
    assert (seen[-1] - read(world, world.leader(), Till.clocks)[1]).total_seconds() < 1.5


def test_a_cluster_stays_idle_despite_metrics_a_watch_of_the_clock_and_other_queries():
    world = token_world(**SLOW)
    call(world, Till.set_alarm, 600)
    node = world.node(world.leader())
    watch = node.watches.wait(encode_call(Till.clocks, (), {}), lambda outcome: False, node.raft.applied_index)
    world.run(2)

    def look():
        replica_at(world, world.leader()).metrics()
        peek(world, world.leader(), Till.select, "SELECT 1")

    assert entries_during(world, 10, look) == 0
    watch.addErrback(lambda failure: None).cancel()


def test_without_a_deadline_queries_append_nothing():
    world = token_world(**SLOW)
    call(world, Till.issue)
    world.run(2)
    assert entries_during(world, 5, lambda: peek(world, world.leader(), Till.clocks)) == 0
