"""A plugin may read its machine directly only once that machine has the cluster's state."""

import pytest

from tests.support.nodes import Outcome, started
from txraft.core.change import Change
from txraft.testing.world.cluster import Cluster


def readable_sizes(cluster, server_id, seconds):
    """Run the cluster, and return the numbers of commands that a direct read on this server could have found."""
    sizes = set()

    def look():
        if cluster.node(server_id).may_read_machine:
            sizes.add(len(cluster.servers[server_id].machine.commands))
        return False

    look()
    cluster.run_until(look, seconds)
    return sizes


def written(count):
    cluster, leader = started(size=3)
    for _ in range(count):
        leader.propose(b"x" * 100_000)
        cluster.run(0.02)
    cluster.run(1)
    return cluster, leader, next(name for name in cluster.founders if name != leader.settings.server_id)


@pytest.mark.gate
def test_a_server_that_lost_its_disk_is_not_read_until_it_has_caught_up():
    cluster, leader, name = written(60)
    cluster.crash(name)
    cluster.wipe(name)
    cluster.start(name)
    assert readable_sizes(cluster, name, 3) == set()

    leader.change_membership(Change(removed=(name,)))
    cluster.run(2)
    leader.change_membership(Change(learners=(name,)))
    assert readable_sizes(cluster, name, 5) == {60}


def test_a_server_is_read_without_a_majority_once_it_has_loaded_its_snapshot():
    cluster, _, name = written(2)
    taken = Outcome(cluster.node(name).take_snapshot())
    assert cluster.run_until(lambda: bool(taken.fired))
    for founder in cluster.founders:
        cluster.crash(founder, keep="all")
    cluster.start(name)
    assert readable_sizes(cluster, name, 3) == {2}


def test_a_restarted_server_is_not_read_while_it_has_applied_nothing():
    cluster, _, name = written(2)
    for founder in cluster.founders:
        cluster.crash(founder, keep="all")
    cluster.start(name)
    assert 0 not in readable_sizes(cluster, name, 3)


def test_a_first_leader_is_read_as_soon_as_it_has_answered():
    cluster = Cluster(seed=1)
    cluster.start()
    leader, seen = cluster.elect(), []
    leader.propose(b"x").addCallback(lambda _: seen.append(leader.may_read_machine))
    assert cluster.run_until(lambda: bool(seen)) and seen == [True]


def test_a_machine_is_not_read_while_its_requests_are_diverted():
    _, leader, _ = written(1)
    assert leader.may_read_machine
    leader._server.diversion = object()
    assert not leader.may_read_machine
