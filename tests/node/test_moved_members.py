"""Servers join, or return to, a simulated cluster whose members have moved."""

import pytest

from txraft.core.change import Change
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate

THREE = ("s1", "s2", "s3")


def outcome(cluster, deferred):
    results = []
    deferred.addBoth(results.append)
    assert cluster.run_until(lambda: results), deferred
    return results[0]


def change(cluster, **what):
    return outcome(cluster, cluster.elect().change_membership(Change(**what)))


def lead(cluster, name):
    outcome(cluster, cluster.elect().transfer_leadership(name))
    assert cluster.elect() is cluster.node(name)


def write(cluster):
    """Append entries that take several messages to replicate."""
    for _ in range(10):
        outcome(cluster, cluster.elect().propose(b"x" * 600))


def begun():
    cluster = Cluster(size=3, passive=1, max_append_bytes=1024, max_inflight_bytes=1024)
    cluster.start(*THREE)
    write(cluster)
    return cluster


def move(cluster, *names, to="new-{}"):
    for name in names:
        lead(cluster, "s2" if name == "s1" else "s1")
        cluster.network.addresses[name] = address = to.format(name)
        assert change(cluster, addresses={name: address}).address(name) == address
        write(cluster)


def is_voter(cluster, name="s4"):
    raft = cluster.node(name).raft
    return raft.membership.is_voter(name) and raft.membership == cluster.elect().raft.membership


def joins(cluster, name="s4"):
    change(cluster, voters=(name,))
    return cluster.run_until(lambda: is_voter(cluster, name), 5)


@pytest.mark.parametrize("has_snapshot", [False, True], ids=["log", "snapshot"])
def test_a_server_joins_through_memberships_from_before_the_moves(has_snapshot):
    cluster = begun()
    move(cluster, *THREE, to="interim-{}")
    for name in THREE if has_snapshot else ():
        outcome(cluster, cluster.node(name).take_snapshot())
    move(cluster, *THREE)
    cluster.start("s4")
    assert joins(cluster)
    assert bool(cluster.node("s4").raft.log.base_index) == has_snapshot


def test_a_server_joins_under_a_leader_that_has_moved_back_to_its_id():
    cluster = begun()
    move(cluster, "s1")
    move(cluster, "s1", to="{}")
    lead(cluster, "s1")
    cluster.start("s4")
    assert joins(cluster)


@pytest.mark.parametrize("crashed", ["s1", "s4"], ids=["leader", "new server"])
def test_the_catch_up_continues_after_a_crash(crashed):
    cluster = begun()
    move(cluster, *THREE)
    cluster.start("s4")
    cluster.node("s1").change_membership(Change(voters=("s4",))).addErrback(lambda failure: None)
    assert cluster.run_until(lambda: cluster.node("s4").raft.log.durable_index > 5)
    assert not cluster.node("s4").raft.membership.addresses
    cluster.crash(crashed)
    if crashed == "s4":
        cluster.start("s4")
    assert cluster.run_until(lambda: is_voter(cluster), 10)


@pytest.mark.parametrize("is_wiped", [False, True], ids=["same disk", "empty disk"])
def test_a_server_that_was_removed_before_the_moves_is_added_again(is_wiped):
    cluster = begun()
    cluster.start("s4")
    assert joins(cluster)
    change(cluster, removed=("s4",))
    write(cluster)
    cluster.crash("s4")
    move(cluster, *THREE)
    if is_wiped:
        cluster.wipe("s4")
    cluster.start("s4")
    assert joins(cluster)


def test_a_server_joins_under_a_moved_leader_whose_earlier_data_directory_is_in_the_log():
    cluster = begun()
    lead(cluster, "s1")
    change(cluster, removed=("s3",))
    cluster.crash("s3")
    cluster.wipe("s3")
    cluster.start("s3")
    assert joins(cluster, "s3")
    move(cluster, *THREE)
    lead(cluster, "s3")
    cluster.start("s4")
    assert joins(cluster)


def miss_all_moves(role):
    """Return a cluster in which s4 was down while all other members moved. s3 leads."""
    cluster = begun()
    cluster.start("s4")
    change(cluster, **{role: ("s4",)})
    write(cluster)
    cluster.crash("s4")
    write(cluster)
    move(cluster, *THREE, to="interim-{}")
    move(cluster, *THREE)
    lead(cluster, "s3")
    return cluster


def catches_up(cluster):
    goal = cluster.elect().raft.commit_index
    return cluster.run_until(lambda: cluster.node("s4").raft.applied_index >= goal, 5)


@pytest.mark.parametrize("role", ["voters", "learners"])
def test_a_member_that_has_missed_the_move_of_the_leader_catches_up(role):
    cluster = miss_all_moves(role)
    cluster.start("s4")
    assert catches_up(cluster)


def test_a_member_that_has_missed_moves_continues_to_catch_up_under_the_next_moved_leader():
    cluster = miss_all_moves("learners")
    cluster.start("s4")
    returned = cluster.node("s4").raft
    before = returned.log.last_index
    assert cluster.run_until(lambda: returned.log.last_index > before)
    assert not returned.membership.addresses
    cluster.crash("s3")
    assert catches_up(cluster)
