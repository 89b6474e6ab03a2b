"""Followers of release 0.5 share their acknowledgements, and commit what a quorum has. Reads allow for that."""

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


def test_a_follower_commits_nothing_that_others_share():
    follower = make_server("2", term=2, voters="1,2,3")
    follower.step("1", append_entries(2, "1@1", "2:- 2:a", leader_commit=1))
    flush(follower)
    follower.step("3", AppendEntriesResponse(2, 0, 3))
    tick(follower, SETTINGS.heartbeat_ticks + 1)
    assert (sent(follower), follower.commit_index) == ([], 1)


def test_a_restarted_follower_assumes_that_it_has_shared_all_of_this_term():
    follower = make_server("2", term=2, log="2:- 2:a")
    follower.restarted()
    follower.step("1", append_entries(2, "1@1", round=1))
    assert sent(follower) == ["1< AppendEntriesResponse term=2 round=1 match_index=1 shared_index=3"]
    follower.step("1", append_entries(2, "9@2", round=2))
    assert sent(follower)[0].endswith("shared_index=3")
    follower.step("3", append_entries(3, "3@2"))
    assert sent(follower) == ["3< AppendEntriesResponse term=3 match_index=3"]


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
