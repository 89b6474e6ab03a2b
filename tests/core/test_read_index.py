"""Linearizable reads (ReadIndex), with one server as a value."""

from __future__ import annotations

import pytest

from tests.support.core_text import answer, append_entries, flush, make_leader, make_server, propose, sent
from txraft.core.errors import NotLeading
from txraft.core.messages import AppendEntriesResponse
from txraft.core.raft import Raft


def after_a_round(voters: str, quick: str) -> Raft:
    """Return a leader whose first round was just confirmed by the servers in `quick`."""
    leader = make_leader(voters=voters)
    for voter in voters.split(",")[1:]:
        answer(leader, voter, 2)
    leader.request_read(1)
    flush(leader)
    for voter in quick:
        answer(leader, voter, 2, round=1)
    assert leader.ready().reads == [(1, 2)]
    return leader


class TestReads:
    def test_a_read_waits_until_the_leader_has_committed_in_its_term(self):
        """C02, R16."""
        leader = make_leader()
        leader.request_read(7)
        assert leader.ready().reads == []
        answer(leader, "2", 2)
        flush(leader)
        answer(leader, "2", 2, round=1)
        assert leader.ready().reads == [(7, 2)]

    def test_all_reads_of_a_turn_share_one_round(self):
        leader = make_leader()
        answer(leader, "2", 2)
        answer(leader, "3", 2)
        flush(leader)
        for read_id in range(100):
            leader.request_read(read_id)
        assert sent(leader) == [
            "2< AppendEntries term=2 prev_log_index=2 prev_log_term=2 leader_commit=2 round=1",
            "3< AppendEntries term=2 prev_log_index=2 prev_log_term=2 leader_commit=2 round=1",
        ]
        answer(leader, "3", 2, round=1)
        assert leader.ready().reads == [(read_id, 2) for read_id in range(100)]

    def test_an_answer_to_an_earlier_round_confirms_no_later_read(self):
        """C03."""
        leader = make_leader()
        answer(leader, "2", 2)
        leader.request_read(1)
        flush(leader)
        answer(leader, "2", 2, round=1)
        flush(leader)
        leader.request_read(2)
        flush(leader)
        answer(leader, "3", 2, round=1)
        assert leader.ready().reads == []
        answer(leader, "3", 2, round=2)
        assert leader.ready().reads == [(2, 2)]

    def test_waiting_reads_begin_the_next_round_as_soon_as_one_ends(self):
        """C03: so a read waits for two rounds at most."""
        leader = make_leader()
        answer(leader, "2", 2)
        leader.request_read(1)
        flush(leader)
        leader.request_read(2)
        assert sent(leader) == []
        answer(leader, "2", 2, round=1)
        ready = leader.ready()
        assert ready.reads == [(1, 2)]
        assert [(receiver, message.round) for receiver, message in ready.messages] == [("2", 2)]

    def test_later_rounds_of_a_tick_ask_only_the_quickest_quorum(self):
        leader = after_a_round("1,2,3,4,5", quick="53")
        leader.request_read(2)
        assert [receiver for receiver, _ in flush(leader)] == ["3", "5"]
        answer(leader, "3", 2, round=2)
        assert leader.ready().reads == []
        answer(leader, "5", 2, round=2)
        assert leader.ready().reads == [(2, 2)]

    def test_the_first_round_after_a_tick_asks_all(self):
        leader = after_a_round("1,2,3", quick="3")
        leader.tick()
        leader.request_read(2)
        assert [receiver for receiver, _ in flush(leader)] == ["2", "3"]

    def test_the_next_tick_asks_the_others_once_if_the_quickest_is_silent(self):
        leader = after_a_round("1,2,3", quick="3")
        leader.request_read(2)
        flush(leader)
        leader.tick()
        assert [(receiver, message.round) for receiver, message in flush(leader)] == [("2", 2), ("3", 2)]
        leader.tick()
        assert flush(leader) == []
        answer(leader, "2", 2, round=2)
        assert leader.ready().reads == [(2, 2)]

    def test_reads_are_dropped_when_the_leader_steps_down(self):
        """C01, C12."""
        leader = make_leader()
        answer(leader, "2", 2)
        leader.request_read(1)
        flush(leader)
        leader.request_read(2)
        leader.step("2", AppendEntriesResponse(9, 0, 0))
        assert leader.ready().dropped_reads == [1, 2]
        with pytest.raises(NotLeading):
            leader.request_read(3)

    def test_a_follower_confirms_a_round_without_waiting_for_its_disk(self):
        follower = make_server(term=1, voters="", log="1:a")
        follower.step("2", append_entries(1, "1@1", "1:b", round=4))
        assert sent(follower, persist=False) == ["2< AppendEntriesResponse term=1 round=4 match_index=1"]

    def test_a_single_server_confirms_its_reads_alone(self):
        leader = make_leader(voters="1")
        leader.request_read(1)
        assert leader.ready().reads == [(1, 2)]


def test_a_fenced_read_waits_until_the_last_entry_is_committed():
    """C12: the next leader may not have that entry, so a read that waited for it might never end."""
    leader = make_leader()
    for voter in "23":
        answer(leader, voter, 2)
    leader.request_read(7)
    flush(leader)
    propose(leader, [b"a"])
    leader.leader().fence_reads()
    flush(leader)
    answer(leader, "2", 2, round=1)
    assert (leader.commit_index, leader.ready().reads) == (2, [])
    answer(leader, "2", 3, round=1)
    assert (leader.commit_index, leader.ready().reads) == (3, [(7, 3)])
