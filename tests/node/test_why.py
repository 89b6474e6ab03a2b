"""The sentences of `raftctl why`, in each situation that an operator meets."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from twisted.logger import formatEvent

from txraft.core.change import Change
from txraft.core.messages import PreVoteResponse, Refusal, RefusalReason
from txraft.node import RaftNode
from txraft.testing.world.cluster import Cluster


def why(node: RaftNode) -> str:
    return " ".join(node.status().waiting_for)


def ignore(deferred: Any) -> None:
    deferred.addErrback(lambda failure: None)


def started(size: int = 3, passive: int = 0, seed: int = 1) -> tuple[Cluster, RaftNode, list[str]]:
    """Return a cluster with a leader, the leader, and the ids of the other founders."""
    cluster = Cluster(seed=seed, size=size, passive=passive)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    founders = cluster.ids[:size]
    return cluster, leader, [server_id for server_id in founders if server_id != leader.settings.server_id]


def test_servers_of_a_healthy_cluster_have_nothing_to_say():
    cluster, _, _ = started()
    assert [node.status().waiting_for for node in cluster.running()] == [(), (), ()]


@pytest.mark.gate
def test_a_busy_leader_has_nothing_to_say():
    cluster, leader, _ = started()
    for _ in range(100):
        leader.propose(b"x")
        ignore(leader.read(b""))
        cluster.run(0.0005)
        assert leader.status().waiting_for == ()


def test_a_server_that_is_cut_off_names_the_silent_peers_and_their_broken_links():
    cluster, _, others = started()
    victim = others[0]
    for other in cluster.ids:
        if other != victim:
            cluster.network.cut(victim, other)
            cluster.network.cut(other, victim)
    silent = ", ".join(f"{other} (cut)" for other in cluster.ids if other != victim)
    assert cluster.run_until(lambda: f"No answer from {silent}." in why(cluster.node(victim)), 5)
    assert "No leader is known in term" in why(cluster.node(victim))


def test_a_candidate_names_the_refusals_during_the_campaign_and_after_it():
    """Its log is behind, and the servers that could lead never campaign."""
    cluster, leader, others = started()
    behind, voter = others
    cluster.crash(behind)
    done: list[Any] = []
    leader.propose(b"x").addCallback(done.append)
    assert cluster.run_until(lambda: bool(done), 5)
    cluster.crash(leader.settings.server_id)
    hold_back(cluster.node(voter))
    cluster.start(behind)
    node = cluster.node(behind)
    assert cluster.run_until(lambda: f"Votes refused by {voter}" in why(node), 10), why(node)
    assert f"No answer from {leader.settings.server_id}." in why(node)
    cluster.start(leader.settings.server_id)
    hold_back(cluster.node(leader.settings.server_id))
    last, lacks = cluster.node(voter).status().last_index, node.status().last_index
    ends = f"it ends with entry {last} of term 2, this server's with entry {lacks} of term 2"
    refused = ", ".join(
        f"{refuser} (its log is more up to date: {ends})" for refuser in sorted([voter, leader.settings.server_id])
    )
    told = f"This server was not elected. Votes refused by {refused}."
    assert cluster.run_until(lambda: told in why(node), 10), why(node)
    cluster.node(voter).raft.is_restored = True
    assert cluster.run_until(lambda: not why(node), 10)
    assert node.raft.leader_id == voter


def test_an_election_that_was_won_explains_nothing_once_the_leadership_is_lost():
    cluster, leader, others = started(size=2)
    cluster.crash(others[0])
    assert cluster.run_until(lambda: leader.status().leader_id is None and leader.raft.role.name == "follower", 5)
    assert why(leader).startswith("No leader is known in term") and "was not elected" not in why(leader)
    assert cluster.run_until(lambda: f"This server campaigns. No answer from {others[0]}." in why(leader), 5), why(
        leader
    )


def test_a_server_that_has_moved_unannounced_is_told_where_its_peers_answer():
    """They hear it, and send their answers to its old address."""
    cluster, _, others = started()
    victim = others[0]
    for other in cluster.ids:
        if other != victim:
            cluster.network.cut(other, victim)
    node = cluster.node(victim)
    assert cluster.run_until(
        lambda: f"Other servers send their answers to {victim}. If this server has moved" in why(node), 5
    ), why(node)
    cluster.network.heal()
    assert cluster.run_until(lambda: not why(node), 10), why(node)


def test_a_refusal_names_the_leader_that_this_server_does_not_hear():
    cluster, leader, others = started()
    victim, other = others
    leader_id = leader.settings.server_id
    cluster.network.cut(leader_id, victim)
    told = f"Votes refused by {other} (it follows {leader_id}). "
    assert cluster.run_until(lambda: told in why(cluster.node(victim)), 5), why(cluster.node(victim))


@pytest.mark.gate
def test_a_removed_server_that_cannot_learn_of_its_removal_says_how_to_find_out(logged):
    """M09: it follows no leader of an earlier term. Its log doesn't grow by several lines a second."""
    cluster, leader, others = started()
    victim, leader_id = others[0], leader.settings.server_id
    cluster.network.partition([victim], [server_id for server_id in cluster.ids if server_id != victim])
    cluster.run(1)
    for _ in range(2):
        cluster.node(victim).raft.become_candidate()
        cluster.run(0.1)
    ignore(leader.change_membership(Change(removed=(victim,))))
    cluster.run(3)
    cluster.network.heal()
    told = f"If {leader_id} stays the leader, this server may have been removed: see `raftctl members` there."
    cluster.run(3)
    del logged[:]
    cluster.run(10)
    assert told in why(cluster.node(victim))
    assert not logged, [formatEvent(event) for event in logged]


@pytest.mark.parametrize(
    ("refusal", "sentence"),
    [
        (Refusal(RefusalReason.LEADER, "REFUSER"), "REFUSER (it is the leader)."),
        (Refusal(RefusalReason.VOTED, "s9"), "REFUSER (it has voted for s9)."),
        (Refusal(RefusalReason.NO_VOTE), "REFUSER (it is new or has lost its data, and has no vote yet)."),
        (Refusal(RefusalReason.STALLED_DISK), "REFUSER (its disk is stalled, so it can't store a vote)."),
        (
            Refusal(RefusalReason.STRANGER),
            "REFUSER (this server isn't a member in its log, so members get to campaign first).",
        ),
        (Refusal(RefusalReason.UNKNOWN), "REFUSER."),
        (None, "REFUSER."),
    ],
)
def test_every_reason_for_a_refusal_is_a_sentence(refusal, sentence):
    cluster, leader, others = started()
    victim = others[0]
    cluster.crash(others[1])
    cluster.crash(leader.settings.server_id)
    raft = cluster.node(victim).raft
    assert cluster.run_until(lambda: raft.role.name == "pre-candidate", 5)
    if refusal is not None and refusal.server_id == "REFUSER":
        refusal = replace(refusal, server_id=others[1])
    raft.step(others[1], PreVoteResponse(raft.term, raft.pre_vote_round, False, refusal))
    assert f"refused by {sentence.replace('REFUSER', others[1])}" in why(cluster.node(victim))


def test_a_refusal_is_dropped_after_an_election_in_which_its_voter_was_silent():
    cluster, leader, others = started()
    victim, other = others
    leader_id = leader.settings.server_id
    cluster.network.cut(leader_id, victim)
    node = cluster.node(victim)
    assert cluster.run_until(lambda: f"refused by {other} " in why(node), 5)
    cluster.crash(other)
    cluster.crash(leader_id)
    silent = ", ".join(sorted([other, leader_id]))
    assert cluster.run_until(lambda: f"campaigns. No answer from {silent}" in why(node), 5), why(node)


def hold_back(node: RaftNode) -> None:
    """Keep a server from campaigning, as if its state machine were not restored yet."""
    node.raft.is_restored = False


def test_a_candidate_waits_for_its_own_disk():
    cluster, leader, others = started()
    for server_id in others:
        cluster.servers[server_id].disk_seconds = lambda: 1e9
    cluster.crash(leader.settings.server_id)
    candidates = [cluster.node(server_id) for server_id in others]
    assert cluster.run_until(lambda: any("No answer from its own disk" in why(node) for node in candidates), 10)
    cluster.run(1)
    assert any("A disk write is taking long: " in why(node) for node in candidates)


def test_a_leader_names_uncommitted_entries_and_the_voters_that_lack_them():
    cluster, leader, others = started()
    for other in others:
        cluster.crash(other)
    ignore(leader.propose(b"x"))
    cluster.run(0.12)
    for other in others:
        last = leader.status().last_index
        assert f"Entry {last} is not committed yet: {other} has entries up to {last - 1}, and was" in why(leader)


def test_pending_reads_name_the_voters_that_have_not_confirmed_the_leader():
    cluster, leader, others = started()
    for other in others:
        cluster.network.cut(other, leader.settings.server_id)
    ignore(leader.read(b""))
    cluster.run(0.12)
    for other in others:
        waits = f"Reads wait for a majority to confirm this leader: {other} hasn't yet, and was last heard from"
        assert waits in why(leader)


def test_a_leader_names_its_own_disk():
    cluster, leader, others = started()
    cluster.servers[leader.settings.server_id].disk_seconds = lambda: 1e9
    cluster.network.cut(leader.settings.server_id, others[0])
    ignore(leader.propose(b"x"))
    cluster.run(0.12)
    last = leader.status().last_index
    assert f"Entry {last} is not committed yet: this server's own disk has entries up to {last - 1}." in why(leader)


def test_a_pending_change_names_the_server_that_catches_up_and_its_progress():
    """M13."""
    cluster, leader, _ = started(passive=1)
    cluster.crash("s4")
    ignore(leader.change_membership(Change(voters=("s4",))))
    cluster.run(0.5)
    goal = leader.status().catching_up[0].goal_index
    waits = f"A membership change waits for s4 to catch up: in round 1 of 10 it has entries up to 0 of {goal}."
    assert waits in why(leader)


def test_a_joint_membership_names_both_majorities():
    cluster, leader, others = started()
    for other in others:
        cluster.network.cut(other, leader.settings.server_id)
    ignore(leader.change_membership(Change(removed=(others[0],))))
    cluster.run(0.05)
    index = leader.raft.memberships.current_index
    assert f"A membership change waits for entry {index}, which needs a majority of s1, s2, s3 and" in why(leader)
    needs = "A leader needs 2 of 2 votes, and 2 of 3 votes of the previous voters. This server campaigns."
    assert cluster.run_until(lambda: needs in why(leader), 10), why(leader)


def test_a_hand_over_names_the_next_leader():
    cluster, leader, others = started()
    cluster.crash(others[0])
    ignore(leader.transfer_leadership(others[0]))
    cluster.run(0.05)
    assert f"The leadership is being transferred to {others[0]}, which lacks" in why(leader)


def test_a_new_leader_says_that_it_has_committed_nothing_yet():
    cluster = Cluster(seed=3)
    cluster.start()
    cluster.run_until(lambda: cluster.leader() is not None, 10)
    leader = cluster.leader()
    assert "This leader has committed nothing in its term yet" in why(leader)
    cluster.run(1)
    assert why(leader) == ""


def test_a_new_server_that_catches_up_is_not_told_to_stop_or_to_be_added():
    cluster, leader, _ = started(passive=1)
    ignore(leader.change_membership(Change(voters=("s4",))))
    said = set()
    while cluster.node("s4").status().role != "follower":
        cluster.run(0.001)
        said.add(why(cluster.node("s4")))
    new = f"This server is new. It becomes a member when it has caught up with {leader.settings.server_id}."
    assert said <= {"This server belongs to no cluster. To add it to one, run `raftctl add` on a member.", new, ""}
    assert new in said


def test_passive_removed_learning_and_stopped_servers_say_what_they_are():
    cluster, leader, others = started(passive=2)
    assert "belongs to no cluster" in why(cluster.node("s4"))
    ignore(leader.change_membership(Change(learners=("s5",), removed=(others[0],))))
    cluster.run(2)
    index = cluster.node(others[0]).raft.memberships.current_index
    assert f"Entry {index} has removed this server" in why(cluster.node(others[0]))
    for server_id in (leader.settings.server_id, others[1]):
        cluster.crash(server_id)
    cluster.run(5)
    cluster.crash("s5")
    cluster.start("s5")
    assert "This server can't campaign: it has no vote." in why(cluster.node("s5"))
    cluster.node("s4").stopService()
    cluster.run(10)
    assert why(cluster.node("s4")) == "This server is not running."


def test_a_voter_that_can_not_campaign_says_why_and_names_the_servers_that_it_asks():
    cluster, leader, others = started()
    silent, waiting = others
    raft = cluster.node(waiting).raft
    raft.is_restored = False
    for server_id in (leader.settings.server_id, silent):
        cluster.crash(server_id)
    assert cluster.run_until(lambda: raft.leader_id is None)
    asked = ", ".join(server_id for server_id in cluster.ids if server_id != waiting)
    sentence = f"This server can't campaign: its state machine is not restored yet. It asks {asked}."
    assert sentence in why(cluster.node(waiting))


def test_a_slow_state_machine_is_named_once_an_entry_has_waited_for_a_second():
    cluster, leader, _ = started(size=1)
    cluster.servers[leader.settings.server_id].apply_seconds = 0.05
    raft, began = leader.raft, cluster.clock.now
    leader.propose_many([b"x"] * 100)
    assert cluster.run_until(lambda: why(leader))
    assert 0.9 < cluster.clock.now - began < 1.3
    assert why(leader) == (
        "The state machine is behind: committed entries wait over 1 s to be applied. "
        f"It has applied {raft.applied_index} of {raft.commit_index}."
    )
    assert cluster.run_until(lambda: raft.applied_index == raft.commit_index)
    assert why(leader) == ""


def test_every_server_names_voters_that_are_down_and_what_one_more_failure_does():
    """The cluster still works, so an operator would hear of it only when it is too late."""
    cluster = Cluster(seed=2, size=5)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    assert leader.status().waiting_for == ()
    first, second, *_ = (server_id for server_id in cluster.ids if cluster.node(server_id) is not leader)
    cluster.crash(first)
    cluster.run(1)
    for node in cluster.running():
        assert f"1 of 5 voters is down: {first}. The cluster survives 1 more failure." in why(node)
    cluster.crash(second)
    cluster.run(1)
    for node in cluster.running():
        assert f"2 of 5 voters are down: {first}, {second}. One more failure stops the cluster." in why(node)
    cluster.start(first)
    cluster.start(second)
    cluster.run(2)
    assert [why(node) for node in cluster.running()] == [""] * 5


def test_a_follower_that_only_its_leader_does_not_hear_is_told():
    cluster, leader, others = started()
    cluster.network.cut(others[0], leader.settings.server_id)
    cluster.run(1)
    assert f"1 of 3 voters is down: {others[0]} (this server)." in why(cluster.node(others[0]))
