"""
Removals that once broke a safety check, as scripts.

The cluster checks all invariants after each event, so a script can also fail between its assertions.
"""

from __future__ import annotations

import pytest

from tests.support.changes import decided, outcome
from txraft.core.change import Change
from txraft.errors import NotLeader
from txraft.node import RaftNode
from txraft.testing.world.cluster import Cluster

pytestmark = pytest.mark.gate


def leaders(cluster: Cluster) -> list[RaftNode]:
    return [node for node in cluster.running() if node.status().role == "leader"]


def restart_with_an_empty_disk(cluster: Cluster, server_id: str) -> None:
    cluster.crash(server_id)
    cluster.servers[server_id].is_renewed = True
    cluster.wipe(server_id)
    cluster.start(server_id)


def test_an_old_log_wins_no_election_with_the_vote_of_a_wiped_server():
    """M21, seed 455: in the old log of the learner s2, s1 is the only voter. Since then, s1 was removed and wiped."""
    cluster = Cluster(seed=6, size=1, passive=2)
    cluster.start()
    leader = cluster.elect()
    decided(cluster, leader, Change(learners=("s2",)))
    cluster.run(1)
    cluster.network.partition(["s2"], ["s1", "s3"])
    decided(cluster, leader, Change(voters=("s3",)))
    decided(cluster, leader, Change(removed=("s1",)))
    leader = cluster.elect()
    assert leader.settings.server_id == "s3"
    restart_with_an_empty_disk(cluster, "s1")
    cluster.network.heal()
    cluster.network.partition(["s2", "s1"], ["s3"])
    written = outcome(leader.propose(b"x"))
    cluster.run(5)
    assert written == [1]
    assert cluster.leader() is leader


@pytest.mark.parametrize(
    ("others", "comeback"),
    [
        pytest.param(("s2",), Change(voters=("s1",), learners=("s2",)), id="255"),
        pytest.param(("s2", "s3"), Change(voters=("s1",)), id="396"),
        pytest.param(("s2",), Change(voters=("s1",)), id="726"),
    ],
)
def test_a_removed_leader_whose_disk_hangs_does_not_add_itself_again(others, comeback):
    """M07: s2 remains as the only voter. The request to add s1 waits at s1 until its removal is committed."""
    cluster = Cluster(seed=1, size=1, passive=len(others))
    cluster.start()
    leader = cluster.elect()
    decided(cluster, leader, Change(voters=others))
    outcome(leader.change_membership(Change(removed=("s1", *others[1:]))))
    assert cluster.run_until(lambda: leader.raft.membership.members == ("s2",))
    cluster.servers["s1"].disk_seconds = lambda: 60.0

    assert isinstance(decided(cluster, leader, comeback), NotLeader)

    successor = cluster.elect()
    assert successor.raft.membership.members == ("s2",)
    written = outcome(successor.propose(b"x"))
    assert cluster.run_until(lambda: written == [1])


def removed_founder_meets_wiped_server() -> tuple[Cluster, RaftNode, str]:
    """
    Return a cluster, its leader, and the id of a wiped server. The wiped server and s3 can't reach the leader.

    s3 was removed while it had only entry 1, together with the wiped server. By its log, these two are a majority.
    """
    cluster = Cluster(seed=3, size=3)
    cluster.start()
    cluster.run(0.1)
    cluster.crash("s3")
    leader = cluster.elect()
    cluster.run(1)
    [wiped] = {"s1", "s2"} - {leader.settings.server_id}
    decided(cluster, leader, Change(removed=(wiped, "s3")))
    cluster.network.partition([leader.settings.server_id], [wiped, "s3"])
    restart_with_an_empty_disk(cluster, wiped)
    cluster.start("s3")
    return cluster, leader, wiped


def test_a_removed_founder_is_not_elected_with_the_vote_of_a_wiped_server():
    """M21."""
    cluster, leader, wiped = removed_founder_meets_wiped_server()
    cluster.run(10)
    assert leaders(cluster) == [leader]
    assert cluster.node(wiped).raft.voted_for is None
    cluster.network.heal()
    assert decided(cluster, leader, Change(voters=(wiped,))).voters == ("s1", "s2")


@pytest.mark.parametrize("waits_s", [0.0, 20.0])
def test_removed_founders_with_empty_disks_found_no_second_cluster_while_a_member_answers(waits_s):
    """M16: their raft.conf still has `servers`, and they are two of its three. The leader soon forgets them."""
    cluster = Cluster(seed=5, size=3)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    removed = tuple(server_id for server_id in cluster.ids if cluster.node(server_id) is not leader)
    outcome(leader.propose(b"x"))
    cluster.run(1)
    decided(cluster, leader, Change(removed=removed))
    cluster.run(waits_s)
    for server_id in removed:
        cluster.crash(server_id)
        cluster.wipe(server_id)
    cluster.start(*removed)
    cluster.run(20)
    assert leaders(cluster) == [leader]

    decided(cluster, leader, Change(voters=removed))
    assert cluster.run_until(lambda: all(server.machine.commands == [b"x"] for server in cluster.servers.values()))


def test_a_wiped_founder_that_restarts_while_it_catches_up_is_not_elected():
    """
    M21: its raft.conf still has `servers`. It has the beginning of the log, where its old disk is one of three voters.

    A second voter has stayed behind since then. Together, they look like a majority.
    """
    cluster = Cluster(seed=5, size=3, passive=1, max_append_bytes=200, max_inflight_bytes=400)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    wiped, behind = (server_id for server_id in cluster.founders if cluster.node(server_id) is not leader)
    old_index = leader.raft.log.last_index
    cluster.crash(behind)
    for _ in range(50):
        outcome(leader.propose(b"x" * 100))
        cluster.run(0.01)
    decided(cluster, leader, Change(voters=("s4",), removed=(wiped,)))
    cluster.crash(wiped)
    cluster.wipe(wiped)
    cluster.start(wiped)
    outcome(leader.change_membership(Change(voters=(wiped,))))
    assert cluster.run_until(lambda: cluster.node(wiped).raft.log.durable_index > old_index)
    cluster.crash(wiped, "none")
    cluster.network.partition([wiped, behind], [leader.settings.server_id, "s4"])
    cluster.start(wiped, behind)
    assert "records a different data directory" in "".join(cluster.node(wiped).status().waiting_for)
    cluster.run(10)
    assert leaders(cluster) == [leader]


def test_wiped_founders_that_are_being_added_elect_no_leader_while_the_cluster_has_none():
    """M16: the remaining founder accepts them, since it expects new disks. It has data, and they don't."""
    cluster = Cluster(seed=5, size=3, passive=1)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    removed = tuple(server_id for server_id in cluster.founders if cluster.node(server_id) is not leader)
    decided(cluster, leader, Change(voters=("s4",), removed=removed))
    for server_id in removed:
        cluster.crash(server_id)
    outcome(leader.change_membership(Change(voters=removed)))
    cluster.run(0.2)
    cluster.crash("s4")
    assert cluster.run_until(lambda: not leaders(cluster))
    for server_id in removed:
        cluster.wipe(server_id)
    cluster.start(*removed)
    cluster.run(10)
    assert leaders(cluster) == []
    assert "has data" in "".join(cluster.node(removed[0]).status().waiting_for)
