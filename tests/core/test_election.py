"""Elections, with one server as a value. See tests/pitfalls.md, chapter 1."""

from __future__ import annotations

import itertools

import pytest

from tests.support.core_text import (
    SETTINGS,
    append_entries,
    flush,
    make_candidate,
    make_leader,
    make_server,
    propose,
    sent,
    show,
    tick,
)
from txraft.core.errors import InvalidMessage, InvariantBroken
from txraft.core.membership import NOBODY
from txraft.core.messages import (
    AppendEntriesResponse,
    HardState,
    PreVote,
    PreVoteResponse,
    Refusal,
    RefusalReason,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from txraft.core.raft import MAX_TERM_STEP, NON_MEMBER_TIMEOUTS, RaftSettings


class TestVotesAreDurable:
    def test_a_vote_leaves_only_after_it_is_on_disk(self):
        """E01."""
        server = make_server(term=1)
        server.step("2", RequestVote(2, 5, 1))
        assert sent(server, persist=False) == []
        server.persisted()
        assert sent(server) == ["2< RequestVoteResponse term=2 granted"]

    def test_term_and_vote_are_written_together(self):
        """E02, E03: never the new term with the old vote, nor the old term with no vote."""
        server = make_server(term=1, voted_for="3")
        server.step("2", RequestVote(2, 5, 1))
        assert server.ready().persist.hard_state == HardState(2, "2")

    def test_a_restarted_server_refuses_a_second_candidate_of_the_term_it_voted_in(self):
        """E01."""
        server = make_server(term=2, voted_for="2")
        server.step("3", RequestVote(2, 9, 1))
        assert sent(server) == ["3< RequestVoteResponse term=2 (voted 2)"]

    def test_a_candidate_requests_votes_only_after_its_own_is_on_disk(self):
        """E01: otherwise it could crash and vote again in that term."""
        server = make_candidate(term=1)
        assert sent(server, persist=False) == []
        server.persisted()
        assert sent(server) == [
            "2< RequestVote term=2 last_log_index=1 last_log_term=1",
            "3< RequestVote term=2 last_log_index=1 last_log_term=1",
        ]

    def test_a_candidates_own_vote_counts_only_when_it_is_on_disk(self):
        """E01, R18."""
        server = make_server(voters="1", term=1)
        tick(server, 2)
        assert server.role.name == "candidate"
        assert server.ready().persist is not None
        assert server.role.name == "candidate"
        server.persisted()
        assert server.role.name == "leader"

    def test_a_higher_term_ends_a_campaign_whose_vote_is_being_written(self):
        """E18, R22."""
        server = make_candidate(term=1)
        assert server.ready().persist.hard_state == HardState(2, "1")
        server.step("3", AppendEntriesResponse(5, 0, 0))
        server.persisted()
        server.step("2", RequestVoteResponse(2, granted=True))
        assert (server.role.name, server.term, server.voted_for) == ("follower", 5, None)
        assert all("RequestVote " not in line for line in sent(server))

    @pytest.mark.parametrize("term", range(1, 4))
    def test_the_vote_changes_only_with_a_larger_term_or_from_none(self, term):
        """E03."""
        server = make_server(term=2, voted_for="2")
        server.step("3", RequestVote(term, 9, 9))
        expected = "3" if term > 2 else "2"
        assert server.voted_for == expected


class TestTheNextCampaign:
    """After an election that nobody has won."""

    def test_it_waits_if_a_promised_vote_has_not_come(self):
        """
        E14. A voter with a slow disk promises votes that come too late, and others vote, but can't say so.

        Each request for votes keeps them from campaigning. So they get a chance first.
        """
        server = make_candidate(term=1)
        flush(server)
        tick(server, SETTINGS.max_election_ticks)
        sent(server)
        tick(server, SETTINGS.stalled_disk_ticks - SETTINGS.max_election_ticks)
        assert (server.role.name, server.term, sent(server)) == ("candidate", 2, [])
        tick(server, SETTINGS.max_election_ticks)
        assert (server.role.name, server.term) == ("follower", 2)
        tick(server, SETTINGS.max_election_ticks)
        assert server.role.name == "pre-candidate"

    def test_it_does_not_begin_while_this_servers_vote_for_another_one_is_written(self):
        """E14, D14. On slow disks, one term would follow the other, and no election would end."""
        server = make_server(term=1)
        server.step("2", RequestVote(2, 9, 9))
        assert server.ready().persist is not None
        tick(server, 5 * SETTINGS.max_election_ticks)
        assert (server.role.name, server.voted_for) == ("follower", "2")
        server.persisted()
        tick(server, SETTINGS.max_election_ticks)
        assert server.role.name == "pre-candidate"

    def test_it_begins_at_once_if_all_who_promised_have_answered(self):
        server = make_candidate(term=1)
        flush(server)
        server.step("2", RequestVoteResponse(2, granted=False))
        tick(server, SETTINGS.max_election_ticks)
        assert server.role.name == "pre-candidate"

    def test_it_waits_for_a_new_timeout_if_a_promised_vote_is_refused_late(self):
        """E10: a slow voter answers all candidates at once, and they would tie again."""
        server = make_candidate(term=1)
        flush(server)
        tick(server, SETTINGS.max_election_ticks + 1)
        server.step("2", RequestVoteResponse(2, granted=False))
        tick(server, SETTINGS.min_election_ticks)
        assert (server.role.name, server.term) == ("follower", 2)
        tick(server, SETTINGS.max_election_ticks - SETTINGS.min_election_ticks + 1)
        assert server.role.name == "pre-candidate"

    def test_it_does_not_wait_for_a_server_without_a_vote(self):
        """E14. This server has asked 4 whether it leads, since 3 had said so. Nobody asks 4 for a vote."""
        server = make_server(term=1, voters="1,2,3/4")
        tick(server, SETTINGS.max_election_ticks)
        refusal = Refusal(RefusalReason.LEADER, "4")
        server.step("3", PreVoteResponse(1, server.pre_vote_round, granted=False, refusal=refusal))
        for voter in "42":
            server.step(voter, PreVoteResponse(2, server.pre_vote_round, granted=True))
        flush(server)
        server.step("2", RequestVoteResponse(2, granted=False))
        tick(server, SETTINGS.max_election_ticks)
        assert server.role.name == "pre-candidate"


class TestVotesAreCounted:
    def test_a_vote_of_an_earlier_campaign_is_not_counted(self):
        """E04."""
        server = make_candidate(term=1)
        flush(server)
        tick(server, 2 * SETTINGS.max_election_ticks + SETTINGS.stalled_disk_ticks)
        server.step("2", PreVoteResponse(3, server.pre_vote_round, granted=True))
        flush(server)
        server.step("3", RequestVoteResponse(2, granted=True))
        assert (server.role.name, server.term) == ("candidate", 3)

    def test_a_pre_vote_of_an_earlier_round_is_not_counted(self):
        """E04, original 17."""
        server = make_server(term=1)
        tick(server, SETTINGS.max_election_ticks)
        old_round = server.pre_vote_round
        tick(server, SETTINGS.max_election_ticks)
        server.step("2", PreVoteResponse(2, old_round, granted=True))
        assert server.role.name == "pre-candidate"

    def test_a_duplicate_vote_counts_once(self):
        """E05."""
        server = make_server(term=1, voters="1,2,3,4,5")
        tick(server, SETTINGS.max_election_ticks)
        for _ in range(3):
            server.step("2", PreVoteResponse(2, server.pre_vote_round, granted=True))
        assert server.role.name == "pre-candidate"
        server.step("3", PreVoteResponse(2, server.pre_vote_round, granted=True))
        assert server.role.name == "candidate"

    def test_votes_of_learners_and_unknown_servers_do_not_count(self):
        """E06."""
        server = make_server(term=1, voters="1,2,3/4")
        tick(server, SETTINGS.max_election_ticks)
        for sender in ("4", "9"):
            server.step(sender, PreVoteResponse(2, server.pre_vote_round, granted=True))
        assert server.role.name == "pre-candidate"

    def test_a_candidate_refused_by_a_majority_becomes_a_follower_and_tries_again(self):
        """original 17."""
        server = make_candidate(term=1)
        flush(server)
        for sender in ("2", "3"):
            server.step(sender, RequestVoteResponse(2, granted=False))
        assert server.role.name == "follower"
        tick(server, SETTINGS.max_election_ticks)
        assert server.role.name == "pre-candidate"


class TestWhoMayBeElected:
    @pytest.mark.parametrize(
        ("theirs", "ours"), list(itertools.product(itertools.product(range(1, 4), range(1, 4)), repeat=2))
    )
    def test_logs_are_compared_by_last_term_and_then_by_index(self, theirs, ours):
        """E07, original 11."""
        (their_term, their_index), (our_term, our_index) = theirs, ours
        log = [f"{our_term}:{{1,2,3}}", *[f"{our_term}:x"] * (our_index - 1)]
        server = make_server(term=3, voters="", log=" ".join(log))
        server.step("2", RequestVote(4, their_index, their_term))
        is_up_to_date = their_term > our_term or (their_term == our_term and their_index >= our_index)
        assert (server.voted_for == "2") is is_up_to_date

    def test_a_leader_and_a_candidate_refuse_other_candidates_of_their_term(self):
        """E08."""
        for server, why in ((make_leader(), "leader 1"), (make_candidate(term=1), "voted 1")):
            flush(server)
            server.step("2", RequestVote(server.term, 99, 99))
            assert sent(server)[-1:] == [f"2< RequestVoteResponse term={server.term} ({why})"]

    def test_a_leader_refuses_a_pre_vote_and_ignores_a_candidate_of_a_higher_term(self):
        """E08, thesis §4.2.3."""
        leader = make_leader()
        flush(leader)
        leader.step("2", PreVote(9, 1, 99, 99))
        assert sent(leader) == ["2< PreVoteResponse term=2 round=1 (leader 1)"]
        leader.step("2", RequestVote(9, 99, 99))
        assert (leader.role.name, leader.term) == ("leader", 2)

    @pytest.mark.parametrize(
        "message",
        [AppendEntriesResponse(2**61, 0, 0), RequestVote(2**61, 99, 9, told_by_leader=True), TimeoutNow(2**61)],
    )
    def test_messages_with_huge_terms_leave_room_for_elections(self, message):
        """N02: stored on every server, the highest term would leave none for the next election."""
        server = make_server(term=1)
        for _ in range(100):
            server.step("2", message)
        assert (server.role.name, server.term) == ("follower", 1 + MAX_TERM_STEP)
        tick(server, SETTINGS.max_election_ticks)
        server.step("2", PreVoteResponse(server.term + 1, server.pre_vote_round, granted=True))
        assert (server.role.name, server.term) == ("candidate", 2 + MAX_TERM_STEP)

    def test_servers_find_together_after_a_stranger_has_set_their_terms_far_apart(self):
        """N02: refusing the higher term would part them forever."""
        ahead, behind = make_server("1", term=1 + 5 * MAX_TERM_STEP), make_leader("2")
        for _ in range(5):
            ahead.step("2", append_entries(behind.term))
            behind.step("1", AppendEntriesResponse(ahead.term, 0, 0))
            tick(behind, SETTINGS.max_election_ticks)
        assert behind.term == ahead.term

    def test_a_second_leader_of_a_term_stops_a_server_only_if_both_are_members(self):
        """N10: otherwise one message of a stranger would stop it."""
        follower = make_server(term=2)
        follower.step("2", append_entries(2))
        for server in (make_leader(), follower):
            with pytest.raises(InvalidMessage, match=f"two leaders in term 2: {server.leader_id} and 9"):
                server.step("9", append_entries(server.term))
            with pytest.raises(InvariantBroken, match=f"two leaders in term 2: {server.leader_id} and 3"):
                server.step("3", append_entries(server.term))
        follower = make_server(term=2)
        follower.leaderless_ticks = NON_MEMBER_TIMEOUTS * SETTINGS.max_election_ticks
        follower.step("9", append_entries(2))
        with pytest.raises(InvalidMessage):
            follower.step("2", append_entries(2))

    def test_entries_of_a_later_term_than_their_leader_are_refused(self):
        server = make_server(term=1)
        with pytest.raises(InvalidMessage, match="entries of a later one"):
            server.step("2", append_entries(2, prev="1@1", entries="9:x"))
        assert (server.term, server.log.last_index) == (2, 1)

    def test_a_new_server_has_no_vote_before_its_log_names_a_member(self):
        """M21: otherwise it could elect a removed member that hasn't learned of its removal."""
        server = make_server(voters="")
        server.step("2", PreVote(2, 1, 5, 1))
        server.step("2", RequestVote(2, 5, 1))
        assert sent(server) == [
            "2< PreVoteResponse round=1 (no vote)",
            "2< RequestVoteResponse term=2 (no vote)",
        ]

    def test_a_repeated_request_of_the_same_candidate_is_granted_again(self):
        """E19."""
        server = make_server(term=1)
        for _ in range(2):
            server.step("2", RequestVote(2, 5, 1))
            assert sent(server) == ["2< RequestVoteResponse term=2 granted"]

    def test_a_refused_candidate_learns_where_the_voters_log_ends(self):
        """E07: `raftctl why` shows it to operators."""
        server = make_server(term=4, log="1:a 3:b")
        server.step("2", PreVote(5, 1, 2, 1))
        server.step("2", RequestVote(5, 2, 1))
        assert sent(server) == [
            "2< PreVoteResponse term=4 round=1 (log 3@3)",
            "2< RequestVoteResponse term=5 (log 3@3)",
        ]

    def test_unanswered_voters_are_asked_again(self):
        """E19: an answer may be lost."""
        server = make_candidate(term=1)
        flush(server)
        server.step("3", RequestVoteResponse(2, granted=False))
        tick(server, SETTINGS.vote_retry_ticks)
        assert sent(server) == ["2< RequestVote term=2 last_log_index=1 last_log_term=1"]

    def test_a_server_that_is_not_a_member_never_campaigns(self):
        """M09, original 23."""
        for voters in ("", "2,3", "2,3/1"):
            server = make_server(term=1, voters=voters)
            tick(server, 10 * SETTINGS.max_election_ticks)
            assert (server.role.name, server.term) == ("follower", 1)

    def test_a_new_server_has_an_empty_membership(self):
        server = make_server(voters="")
        assert server.membership is NOBODY
        assert sent(server) == []

    @pytest.mark.parametrize("timings", [(5, 10, 5), (10, 10, 5), (10, 9, 5), (10, 20, 0)])
    def test_timings_that_contradict_each_other_are_refused(self, timings):
        """E08, original 15."""
        low, high, heartbeat = timings
        with pytest.raises(ValueError, match="expected 0 < heartbeat_ticks"):
            RaftSettings(low, high, heartbeat, 4, 4, 1000, 4000, 100_000, 3)


class TestTimers:
    def test_refused_requests_and_old_leaders_do_not_restart_the_election_timer(self):
        """E09."""
        server = make_server(term=5, log="5:a")
        for number in range(SETTINGS.max_election_ticks):
            assert server.role.name == "follower"
            server.step("2", RequestVote(5, 1, 1))
            server.step("2", PreVote(6, number, 1, 1))
            server.step("3", append_entries(4, "1@1"))
            tick(server)
            if server.role.name == "pre-candidate":
                return
        raise AssertionError("no election")

    def test_each_election_timeout_is_random_between_minimum_and_maximum(self):
        """E10."""
        server = make_server(term=1)
        draws = set()
        for _ in range(300):
            server.become_follower(server.term, None)
            draws.add(server.role.timeout_ticks)
        assert draws == set(range(SETTINGS.min_election_ticks, SETTINGS.max_election_ticks + 1))

    def test_servers_with_the_same_seed_have_different_timeouts(self):
        """E10."""
        draws = {make_server(str(n), voters="1,2,3,4,5").role.timeout_ticks for n in range(1, 6)}
        assert len(draws) > 1


class TestRoles:
    def test_every_role_has_a_handler_for_every_message(self):
        """So that each role decides what it does with each message."""
        from txraft.core.candidate import Candidate, PreCandidate
        from txraft.core.follower import Follower
        from txraft.core.leader import Leader
        from txraft.core.messages import Message

        for role in (Follower, PreCandidate, Candidate, Leader):
            assert set(role.HANDLERS) == set(Message.__args__), role

    def test_a_candidate_follows_the_leader_of_its_term(self):
        server = make_candidate(term=1)
        flush(server)
        server.step("3", append_entries(2, "1@1", "2:-"))
        assert (server.role.name, server.leader_id, show(server.log)) == ("follower", "3", "1:{1,2,3} 2:-")

    def test_two_leaders_in_one_term_stop_the_server(self):
        """Election Safety."""
        leader = make_leader()
        with pytest.raises(InvariantBroken, match="two leaders"):
            leader.step("2", append_entries(leader.term, "1@1"))
        follower = make_server(term=2)
        follower.step("2", append_entries(2, "1@1"))
        with pytest.raises(InvariantBroken, match="two leaders"):
            follower.step("3", append_entries(2, "1@1"))

    def test_stepping_down_on_an_answer_clears_the_vote(self):
        """original 14."""
        leader = make_leader()
        leader.step("2", AppendEntriesResponse(9, 0, 0))
        assert (leader.term, leader.voted_for) == (9, None)

    def test_a_leader_that_steps_down_keeps_its_log(self):
        """E20: a quorum may have its last entries."""
        leader = make_leader()
        propose(leader, [b"x"])
        leader.step("2", AppendEntriesResponse(9, 0, 0))
        assert show(leader.log) == "1:{1,2,3} 2:- 2:x"

    def test_a_stored_term_below_the_logs_last_term_is_refused(self):
        """R17: such a disk is damaged."""
        import random

        from tests.support.core_text import make_log
        from txraft.core.raft import Raft

        with pytest.raises(InvariantBroken, match="the stored term"):
            Raft("1", SETTINGS, random.Random(0), HardState(2, None), make_log("3:a"))


def test_a_server_whose_removal_is_uncommitted_campaigns_without_its_own_vote():
    """M07: if it is the only server with that entry, no other one can be elected. Thesis §4.2.2."""
    server = make_server(log="1:{2<1,2} 1:{2/1}", voters="1,2")
    tick(server, SETTINGS.max_election_ticks)
    assert server.role.name == "pre-candidate"
    flush(server)
    server.step("2", PreVoteResponse(2, server.pre_vote_round, granted=True))
    flush(server)
    assert server.role.name == "candidate"
    server.step("2", RequestVoteResponse(2, granted=True))
    assert server.role.name == "leader"


def test_a_candidate_in_a_joint_configuration_also_asks_the_old_voters():
    """M03: it needs a majority of these, too."""
    server = make_server("4", voters="4,5,6<1,2,3")
    tick(server, SETTINGS.max_election_ticks)
    assert [receiver for receiver, _ in flush(server)] == ["1", "2", "3", "5", "6"]


def test_a_server_whose_removal_is_committed_never_campaigns():
    """M09."""
    server = make_server(log="1:{2<1,2} 1:{2/1}", voters="1,2")
    server.commit_to(3)
    tick(server, 10 * SETTINGS.max_election_ticks)
    assert server.role.name == "follower"


def test_a_server_does_not_campaign_before_its_state_machine_is_restored():
    """As a leader, it could answer no client until then."""
    server = make_server()
    server.is_restored = False
    tick(server, 3 * SETTINGS.max_election_ticks)
    assert server.role.name == "follower"
    server.is_restored = True
    tick(server, SETTINGS.max_election_ticks)
    assert server.role.name == "pre-candidate"
