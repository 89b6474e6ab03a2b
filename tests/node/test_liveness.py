"""Elections that failed for no good reason in simulated runs."""

from __future__ import annotations

import pytest

from tests.support.core_text import SETTINGS, flush, make_leader, make_server, propose, sent, tick
from txraft.core.messages import AppendEntriesResponse, PreVoteResponse, RequestVote, RequestVoteResponse
from txraft.testing.world.cluster import Cluster


def make_candidate():
    server = make_server(term=1, voters="1,2,3,4,5")
    tick(server, SETTINGS.max_election_ticks)
    for sender in ("2", "3"):
        server.step(sender, PreVoteResponse(2, server.pre_vote_round, granted=True))
    flush(server)
    assert server.role.name == "candidate"
    return server


def test_a_candidate_that_has_our_vote_gets_no_refusal_for_its_older_request():
    """E04: the refusal would carry the new term and look like the answer to the granted request."""
    server = make_server(term=1)
    server.step("2", RequestVote(5, 1, 1))
    assert sent(server) == ["2< RequestVoteResponse term=5 granted"]
    server.step("2", RequestVote(4, 1, 1))
    assert sent(server) == []
    server.step("3", RequestVote(4, 1, 1))
    assert sent(server) == ["3< RequestVoteResponse term=5"]


@pytest.mark.parametrize("answers", [[False, True], [True, False], [True, True, False]])
def test_a_granted_vote_counts_whatever_else_its_voter_says(answers):
    """E04, E05"""
    server = make_candidate()
    for granted in answers:
        server.step("2", RequestVoteResponse(2, granted))
    assert server.role.name == "candidate"
    server.step("3", RequestVoteResponse(2, granted=True))
    assert server.role.name == "leader"


def test_a_leader_steps_down_if_no_quorum_stores_anything():
    """D14, E14: otherwise the followers keep hearing a leader, and refuse their votes to a server that could commit."""
    leader = make_leader()
    propose(leader, [b"x"])
    flush(leader)
    heard = AppendEntriesResponse(leader.term, 0, 0)
    for _ in range(SETTINGS.stalled_disk_ticks + SETTINGS.max_election_ticks):
        leader.step("2", heard)
        tick(leader)
        flush(leader)
    assert leader.role.name != "leader"


def test_a_leader_stays_while_a_quorum_makes_slow_progress():
    """A log may take long to be copied."""
    leader = make_leader()
    propose(leader, [b"x"] * 20)
    flush(leader)
    for match_index in range(2, 20):
        for _ in range(SETTINGS.stalled_disk_ticks - 1):
            leader.step("2", AppendEntriesResponse(leader.term, 0, match_index))
            tick(leader)
    assert leader.role.name == "leader"


def test_a_leader_without_new_entries_stays():
    """A new entry after a long quiet time has a full timeout to be copied."""
    leader = make_leader()
    flush(leader)
    everything = AppendEntriesResponse(leader.term, 0, leader.log.last_index)
    for _ in range(3 * SETTINGS.stalled_disk_ticks):
        leader.step("2", everything)
        tick(leader)
    propose(leader, [b"x"])
    for _ in range(SETTINGS.stalled_disk_ticks - 1):
        leader.step("2", everything)
        tick(leader)
    assert leader.role.name == "leader"


@pytest.mark.parametrize("write_seconds", [0.2, 0.3, 0.4])
def test_a_leader_is_elected_although_the_voters_disks_are_slower_than_an_election_timeout(write_seconds):
    """D14, E14. Each vote comes late, and must still count."""
    cluster = Cluster(seed=1)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    for server in cluster.servers.values():
        server.disk_seconds = lambda: write_seconds
    cluster.crash(leader.settings.server_id)
    assert cluster.elect(4) is not leader
