"""Followers whose leader is silent share their acknowledgements, and commit what a quorum has."""

from __future__ import annotations

from tests.support.core_text import (
    SETTINGS,
    answer,
    append_entries,
    change,
    flush,
    make_leader,
    make_server,
    propose,
    sent,
    tick,
)
from txraft.core.messages import AppendEntriesResponse
from txraft.core.raft import Raft

OVERDUE = SETTINGS.heartbeat_ticks + 1


def following(voters: str = "1,2,3", entries: str = "2:- 2:a", persist: bool = True) -> Raft:
    """Return server 2, which has entries from leader 1 of term 2, and knows only that the first entry is committed."""
    follower = make_server("2", term=2, voters=voters)
    follower.may_share_under = ("1",)
    follower.step("1", append_entries(2, "1@1", entries, leader_commit=1))
    flush(follower, persist=persist)
    return follower


def shared(index: int, term: int = 2) -> AppendEntriesResponse:
    return AppendEntriesResponse(term, 0, index)


def test_a_follower_shares_once_when_a_heartbeat_is_overdue():
    follower = following()
    tick(follower, OVERDUE - 1)
    assert sent(follower) == []
    tick(follower)
    assert sent(follower) == ["3< AppendEntriesResponse term=2 match_index=3"]
    tick(follower)
    assert (sent(follower), follower.commit_index) == ([], 1)


def test_a_follower_shares_in_return_before_it_applies():
    follower = following()
    follower.step("3", shared(3))
    assert sent(follower) == ["3< AppendEntriesResponse term=2 match_index=3"]
    assert follower.applied_index == 3


def test_only_what_a_quorum_of_voters_has_shared_is_committed():
    follower = following("1,2,3,4,5/6")
    follower.step("3", shared(3))
    follower.step("6", shared(3))
    assert follower.commit_index == 1
    follower.step("4", shared(2))
    assert follower.commit_index == 2


def test_an_entry_that_is_not_durable_is_not_shared():
    follower = following(persist=False)
    follower.step("3", shared(3))
    tick(follower, OVERDUE)
    assert (sent(follower, persist=False), follower.commit_index) == ([], 1)


def test_an_entry_of_an_earlier_term_is_not_committed_by_counting():
    """The paper's Figure 8."""
    follower = following(entries="1:old 2:-")
    follower.step("3", shared(2))
    assert follower.commit_index == 1


def test_what_others_share_commits_nothing_beyond_what_the_leader_has_proved():
    follower = make_server("2", term=2, voters="1,2,3,4,5", log="2:- 2:a")
    follower.step("1", append_entries(2, "2@2"))
    for other in "345":
        follower.step(other, shared(4))
    assert follower.commit_index == 2


def test_nothing_is_shared_under_a_leader_of_an_earlier_release():
    follower = following()
    follower.may_share_under = ("3",)
    tick(follower, OVERDUE)
    follower.step("3", shared(3))
    assert (sent(follower), follower.commit_index) == ([], 1)


def test_each_later_answer_of_the_term_tells_the_leader_what_was_shared():
    follower = following()
    tick(follower, OVERDUE)
    flush(follower)
    follower.step("1", append_entries(2, "3@2", leader_commit=3, round=1))
    assert sent(follower) == ["1< AppendEntriesResponse term=2 round=1 match_index=3 shared_index=3"]
    follower.step("1", append_entries(2, "9@2", round=2))
    assert sent(follower)[0].endswith("shared_index=3")
    follower.step("3", append_entries(3, "3@2"))
    assert sent(follower) == ["3< AppendEntriesResponse term=3 match_index=3"]


def test_a_restarted_follower_assumes_that_it_has_shared_all_of_this_term():
    follower = make_server("2", term=2, log="2:- 2:a")
    follower.restarted()
    follower.step("1", append_entries(2, "1@1", round=1))
    assert sent(follower) == ["1< AppendEntriesResponse term=2 round=1 match_index=1 shared_index=3"]


def test_a_read_waits_for_an_entry_that_followers_may_have_applied():
    leader = make_leader(voters="1,2,3,4,5")
    for voter in "23":
        answer(leader, voter, 2)
    propose(leader, [b"a"])
    leader.request_read(7)
    flush(leader)
    answer(leader, "2", 2, round=1)
    leader.step("3", AppendEntriesResponse(2, 1, 3, shared_index=3))
    # The next leader may lack that entry, so the read stays here until it is committed.
    assert (leader.commit_index, leader.ready().reads) == (2, [])
    propose(leader, [b"b"])
    flush(leader)
    leader.step("3", AppendEntriesResponse(2, 1, 4, shared_index=4))
    answer(leader, "2", 3, round=1)
    assert (leader.commit_index, leader.ready().reads) == (3, [(7, 3)])


def test_a_read_that_began_before_a_change_of_the_members_sees_what_was_committed_then():
    leader = make_leader()
    for voter in "23":
        answer(leader, voter, 2)
    propose(leader, [b"a"])
    leader.request_read(7)
    flush(leader)
    for voter in "23":
        answer(leader, voter, 3)
    leader.leader().reconfiguration.begin(change("-3"))
    flush(leader)
    answer(leader, "2", 3, round=1)
    assert leader.ready().reads == [(7, 3)]
