"""PreVote and CheckQuorum, with one server as a value. See tests/pitfalls.md, chapter 1."""

from __future__ import annotations

from tests.support.core_text import (
    SETTINGS,
    append_entries,
    flush,
    make_candidate,
    make_leader,
    make_server,
    propose,
    sent,
    tick,
)
from txraft.core.messages import (
    AppendEntriesResponse,
    PreVote,
    PreVoteResponse,
    RequestVote,
)
from txraft.core.raft import NON_MEMBER_TIMEOUTS


class TestPreVote:
    def test_a_pre_vote_changes_neither_term_nor_vote(self):
        """E11."""
        server = make_server(term=1)
        server.step("2", PreVote(7, 3, 9, 9))
        assert (server.term, server.voted_for, server.role.name) == (1, None, "follower")
        assert sent(server) == ["2< PreVoteResponse term=7 round=3 granted"]

    def test_a_pre_candidate_changes_neither_its_term_nor_its_vote(self):
        """E11: a server that can't win changes no term."""
        server = make_server(term=1)
        tick(server, 10 * SETTINGS.max_election_ticks)
        assert (server.term, server.voted_for) == (1, None)

    def test_a_refused_pre_vote_carries_the_higher_term(self):
        """E12: otherwise a server with a long log and a low term could block the election for ever."""
        server = make_server(term=7)
        server.step("2", PreVote(2, 1, 9, 9))
        assert sent(server) == ["2< PreVoteResponse term=7 round=1"]
        server.step("2", RequestVote(2, 9, 9))
        assert sent(server) == ["2< RequestVoteResponse term=7"]
        asker = make_server("2", term=1)
        tick(asker, SETTINGS.max_election_ticks)
        asker.step("1", PreVoteResponse(7, asker.pre_vote_round, granted=False))
        assert (asker.role.name, asker.term) == ("follower", 7)

    def test_a_pre_vote_refusal_with_a_lower_term_counts(self):
        """E11: it must not be dropped because of its term."""
        server = make_server(term=7)
        tick(server, SETTINGS.max_election_ticks)
        for sender in ("2", "3"):
            server.step(sender, PreVoteResponse(3, server.pre_vote_round, granted=False))
        assert server.role.name == "follower"

    def test_an_old_leader_learns_of_the_higher_term(self):
        """E13."""
        server = make_server(term=7)
        server.step("2", append_entries(3, "1@1"))
        assert sent(server) == ["2< AppendEntriesResponse term=7"]
        leader = make_leader()
        leader.step("2", AppendEntriesResponse(7, 0, 0))
        assert (leader.role.name, leader.term) == ("follower", 7)

    def test_a_follower_that_hears_its_leader_refuses_pre_votes_and_ignores_candidates(self):
        """E14, thesis 4.2.3."""
        server = make_server(term=2)
        server.step("3", append_entries(2, "1@1"))
        flush(server)
        server.step("2", PreVote(3, 1, 99, 99))
        server.step("2", RequestVote(3, 99, 99))
        assert sent(server) == ["2< PreVoteResponse term=2 round=1 (leader 3)"]
        tick(server, SETTINGS.min_election_ticks)
        server.step("2", RequestVote(3, 99, 99))
        assert server.voted_for == "2"

    def test_a_server_promises_no_vote_while_its_disk_is_stalled(self):
        """D14: the candidate would wait for this vote, instead of asking the others again."""
        server = make_server(term=1)
        server.step("2", append_entries(1, "1@1", "1:a"))
        assert server.ready().persist is not None
        tick(server, SETTINGS.stalled_disk_ticks - 1)
        assert answer_to_pre_vote(server, "3") == "3< PreVoteResponse term=2 round=1 granted"
        tick(server)
        assert answer_to_pre_vote(server, "3") == "3< PreVoteResponse term=1 round=1 (stalled disk)"
        server.persisted()
        assert answer_to_pre_vote(server, "3") == "3< PreVoteResponse term=2 round=1 granted"

    def test_a_server_promises_a_stranger_its_vote_only_when_it_would_give_it(self):
        """E14: this server has missed that server 9 was added."""
        server = make_server(term=1)
        tick(server, NON_MEMBER_TIMEOUTS * SETTINGS.max_election_ticks - 1)
        assert answer_to_pre_vote(server, "9") == "9< PreVoteResponse term=1 round=1 (stranger)"
        server.step("9", RequestVote(2, 9, 1))
        assert server.voted_for is None
        tick(server)
        assert answer_to_pre_vote(server, "9") == "9< PreVoteResponse term=2 round=1 granted"
        server.step("9", RequestVote(2, 9, 1))
        assert server.voted_for == "9"


def answer_to_pre_vote(server, sender):
    server.step(sender, PreVote(2, 1, 9, 1))
    return sent(server, persist=False)[-1]


class TestCheckQuorum:
    def test_a_leader_that_hears_no_quorum_for_an_election_timeout_steps_down(self):
        """E15, original 19."""
        leader = make_leader()
        tick(leader, SETTINGS.max_election_ticks - 1)
        assert leader.role.name == "leader"
        tick(leader)
        assert (leader.role.name, leader.leader_id) == ("follower", None)

    def test_a_leader_that_hears_one_of_two_peers_goes_on(self):
        leader = make_leader()
        for _ in range(10 * SETTINGS.max_election_ticks):
            leader.step("2", AppendEntriesResponse(leader.term, 0, leader.log.last_index))
            tick(leader)
        assert leader.role.name == "leader"

    def test_a_leader_with_a_stalled_disk_steps_down(self):
        """D14: server 2 has stored each entry, so the leader has its quorum."""
        leader = make_leader()
        propose(leader, [b"x"])
        assert leader.ready().persist is not None
        for _ in range(SETTINGS.stalled_disk_ticks):
            assert leader.role.name == "leader"
            leader.step("2", AppendEntriesResponse(leader.term, 0, leader.log.last_index))
            tick(leader)
        assert leader.role.name == "follower"

    def test_a_stalled_disk_holds_back_only_the_newest_answer_to_each_server(self):
        """N05, D14: so the waiting messages need little memory."""
        server = make_server(term=1, log="1:a")
        server.step("2", append_entries(2, "2@1"))
        assert server.ready().persist is not None
        for round_ in range(1, 1000):
            server.step("2", append_entries(2, "2@1", round=round_))
            server.step("3", RequestVote(2, 2, 1))
            assert server.ready().messages == []
        server.persisted()
        assert sent(server) == [
            "2< AppendEntriesResponse term=2 round=999 match_index=2",
            "3< RequestVoteResponse term=2 (leader 2)",
        ]

    def test_a_server_with_a_stalled_disk_wins_no_election(self):
        """D15: it requests no votes before its own is on disk."""
        server = make_candidate(term=1)
        assert server.ready().persist is not None
        for _ in range(100):
            tick(server)
            server.step("2", PreVoteResponse(server.term + 1, server.pre_vote_round, granted=True))
            assert all("RequestVote" not in line for line in sent(server, persist=False))
