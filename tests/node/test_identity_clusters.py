"""Clusters whose servers are wiped, copied and moved: which of them still count as voters."""

from __future__ import annotations

import random

import pytest

from tests.support.changes import decided, outcome
from txraft.core import cluster_id as ids
from txraft.core.change import Change
from txraft.core.log import RUN_OVERHEAD_BYTES
from txraft.node.members.cluster_identity import REDIAL_S
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import FakeDisk


def running_cluster(**options) -> Cluster:
    cluster = Cluster(**options)
    cluster.start()
    leader = cluster.elect()
    for _ in range(2):
        outcome(leader.propose(b"x"))
        cluster.run(1)
    return cluster


def pinned(cluster: Cluster) -> set[tuple[tuple[str, int], ...]]:
    return {node.raft.membership.incarnations for node in cluster.running()}


def wipe(cluster: Cluster, server_id: str) -> None:
    """Start this server with a new, empty disk."""
    if cluster.servers[server_id].node is not None:
        cluster.crash(server_id)
    cluster.wipe(server_id)
    cluster.start(server_id)


def put_in_empty_disk(cluster: Cluster, server_id: str) -> None:
    """For a server that must have no influence."""
    cluster.put_in(server_id, FakeDisk(random.Random(7)))


def test_all_servers_agree_on_the_data_directory_ids_and_the_cluster_id():
    cluster = running_cluster()
    assert pinned(cluster) == {
        tuple((server_id, cluster.node(server_id).identity.incarnation) for server_id in cluster.ids)
    }
    [epoch] = {node.identity.cluster_id for node in cluster.running()}
    assert ids.has_epoch(epoch)
    for server_id in cluster.ids:
        cluster.crash(server_id, "none")
    cluster.start()
    assert {node.identity.cluster_id for node in cluster.running()} == {epoch}


def test_a_founder_stores_the_cluster_id_before_anything_else():
    """M09: if it crashes now and is removed, it could not learn that later without knowing its cluster."""
    cluster = Cluster(seed=5)
    cluster.start()
    cluster.elect()
    cluster.run(0.5)
    for server_id in cluster.ids:
        cluster.crash(server_id, "none")
    for server_id in cluster.ids:
        cluster.start(server_id)
        assert ids.has_epoch(cluster.node(server_id).identity.cluster_id), server_id
        cluster.crash(server_id, "none")


def test_members_start_again_after_the_configured_cluster_has_changed():
    """`servers` names the first members. An operator removes one of them there after it has left the cluster."""
    cluster = running_cluster()
    for server_id in cluster.ids:
        cluster.crash(server_id)
    cluster.founders = cluster.founders[:2]
    for server in cluster.servers.values():
        server.cluster_id = "named after the first members"
    cluster.start()
    written = outcome(cluster.elect().propose(b"y"))
    cluster.run(1)
    assert written == [3]


def test_writing_a_learners_id_does_not_delay_a_change_of_the_membership():
    cluster = Cluster(seed=3, passive=2)
    cluster.start("s1", "s2", "s3", "s4")
    leader = cluster.elect()
    decided(cluster, leader, Change(learners=("s5",)))
    cluster.start("s5")
    assert cluster.run_until(lambda: leader.raft.commit_index < leader.raft.memberships.current_index, 5)
    assert decided(cluster, leader, Change(voters=("s4",))).voters == ("s1", "s2", "s3", "s4")


def test_a_wiped_voter_is_refused_by_servers_that_never_met_it():
    """M10, M11: entries that were acknowledged with its help must not be lost with its disk."""
    cluster = running_cluster(seed=4)
    leader = cluster.leader()
    wiped = next(server_id for server_id in cluster.ids if cluster.node(server_id) is not leader)
    for server_id in cluster.ids:
        cluster.crash(server_id, "none")
    others = [server_id for server_id in cluster.ids if server_id != wiped]
    cluster.start(others[0])
    put_in_empty_disk(cluster, wiped)
    cluster.run(5)
    assert cluster.leader() is None, "one voter and an impostor are no quorum"
    cluster.start(others[1])
    cluster.elect()
    cluster.run(2)
    assert cluster.node(wiped).raft.commit_index == 0
    assert not cluster.node(wiped).raft.has_vote


def test_a_wiped_voter_counts_again_after_it_was_removed_and_added():
    cluster = running_cluster(seed=5)
    leader = cluster.leader()
    wiped = next(server_id for server_id in cluster.ids if cluster.node(server_id) is not leader)
    before = cluster.node(wiped).identity
    wipe(cluster, wiped)
    cluster.run(1)
    decided(cluster, leader, Change(removed=(wiped,)))
    membership = decided(cluster, leader, Change(voters=(wiped,)))
    now = cluster.node(wiped).identity
    assert membership.incarnation(wiped) == now.incarnation != before.incarnation
    cluster.run(1)
    assert (len(pinned(cluster)), cluster.servers[wiped].machine.commands) == (1, [b"x", b"x"])


def test_a_wiped_server_says_why_it_is_refused_until_it_is_added_again():
    cluster = running_cluster(seed=5, passive=1)
    leader = cluster.leader()
    decided(cluster, leader, Change(voters=("s4",)))
    wipe(cluster, "s4")
    told = "This server belongs to no cluster. To add it to one, run `raftctl add` on a member. It was refused: 's"
    assert cluster.run_until(lambda: told in "".join(cluster.node("s4").status().waiting_for), 5)
    [sentence] = cluster.node("s4").status().waiting_for
    assert (
        "'s4' has lost its data, or has another server's data: remove it from the cluster and add it again" in sentence
    )
    decided(cluster, leader, Change(removed=("s4",)))
    decided(cluster, leader, Change(voters=("s4",)))
    cluster.run(1)
    assert cluster.node("s4").status().waiting_for == ()


@pytest.mark.gate
@pytest.mark.parametrize("waits_s", [0.0, 20.0])
def test_a_removed_server_that_came_back_and_was_then_wiped_can_be_added(waits_s):
    """M10: the leader has met the old server again, as a stranger or while it was being removed."""
    cluster = running_cluster(seed=9)
    leader = cluster.leader()
    old = next(server_id for server_id in cluster.ids if cluster.node(server_id) is not leader)
    decided(cluster, leader, Change(removed=(old,)))
    cluster.run(waits_s)
    decided(cluster, leader, Change(learners=("s9",)))
    cluster.crash(old)
    cluster.start(old)
    cluster.run(0.01)
    cluster.crash(old)
    cluster.wipe(old)
    cluster.servers[old].is_renewed = True
    cluster.start(old)
    assert old in decided(cluster, leader, Change(voters=(old,))).voters
    assert cluster.run_until(lambda: len(cluster.servers[old].machine.commands) == 2, 5)


def test_a_server_that_was_away_follows_a_leader_that_was_wiped_and_added_again():
    """It knows the leader by an earlier data directory. It ignores votes of that server, but follows its leadership."""
    cluster = running_cluster(seed=6, size=5)
    leader = cluster.leader()
    wiped, away, *_ = [server_id for server_id in cluster.ids if cluster.node(server_id) is not leader]
    cluster.crash(away, "all")
    wipe(cluster, wiped)
    decided(cluster, leader, Change(removed=(wiped,)))
    decided(cluster, leader, Change(voters=(wiped,)))
    found = outcome(leader.transfer_leadership(wiped))
    assert cluster.run_until(lambda: bool(found), 5)
    assert cluster.leader() is cluster.node(wiped)
    cluster.start(away)
    assert cluster.run_until(lambda: cluster.node(away).raft.leader_id == wiped, 5)
    assert cluster.run_until(lambda: len(pinned(cluster)) == 1, 5)


def test_a_new_server_catches_up_from_a_leader_that_old_memberships_know_by_another_disk():
    """M11: its first message holds the first membership, with the old data directory ids."""
    cluster = running_cluster(seed=6, passive=1, max_append_bytes=5 * RUN_OVERHEAD_BYTES)
    for _ in range(10):
        outcome(cluster.leader().propose(b"x"))
        cluster.run(0.05)
    for replaced in ("s1", "s2", "s3"):
        if cluster.leader() is cluster.node(replaced):
            found = outcome(cluster.leader().transfer_leadership("s1" if replaced != "s1" else "s2"))
            assert cluster.run_until(lambda found=found: bool(found), 5)
        wipe(cluster, replaced)
        leader = cluster.elect()
        assert replaced not in decided(cluster, leader, Change(removed=(replaced,))).voters
        assert replaced in decided(cluster, leader, Change(voters=(replaced,))).voters
    membership = decided(cluster, cluster.elect(), Change(voters=("s4",)))
    assert getattr(membership, "voters", membership) == ("s1", "s2", "s3", "s4")


@pytest.mark.gate
def test_two_wiped_founders_found_no_new_cluster_while_the_third_is_reachable():
    cluster = running_cluster(seed=7)
    for server_id in ("s2", "s3"):
        cluster.crash(server_id)
    for server_id in ("s2", "s3"):
        put_in_empty_disk(cluster, server_id)
    cluster.run(10)
    assert cluster.leader() is None
    assert [len(cluster.servers[server_id].machine.commands) for server_id in cluster.ids] == [2, 0, 0]


def test_a_server_founds_a_cluster_alone_only_when_an_older_one_had_time_to_connect():
    cluster = Cluster(seed=1, size=1)
    cluster.start()
    cluster.run(REDIAL_S - 0.1)
    assert cluster.leader() is None
    cluster.run(1)
    assert cluster.leader() is not None


def test_a_member_that_moved_is_reached_at_its_new_address_and_keeps_its_role():
    """M19."""
    cluster = running_cluster(seed=8, passive=1)
    leader = cluster.leader()
    decided(cluster, leader, Change(learners=("s4",)))
    cluster.run(1)
    cluster.network.addresses["s4"] = "elsewhere"
    outcome(leader.propose(b"unheard"))
    cluster.run(1)
    assert len(cluster.servers["s4"].machine.commands) == 2
    membership = decided(cluster, leader, Change(addresses={"s4": "elsewhere"}))
    assert (membership.learners, membership.address("s4")) == (("s4",), "elsewhere")
    assert cluster.run_until(lambda: len(cluster.servers["s4"].machine.commands) == 3, 5)
