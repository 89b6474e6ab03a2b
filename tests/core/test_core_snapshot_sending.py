"""Which peers need a snapshot, with one leader as a value. See tests/pitfalls.md, chapter 4."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.core_text import (
    SETTINGS,
    answer,
    flush,
    make_leader,
    propose,
    sent,
    show,
    show_membership,
    show_progress,
    tick,
)
from txraft.core.change import Change
from txraft.core.messages import AppendEntriesResponse
from txraft.core.progress import Progress
from txraft.core.raft import Raft
from txraft.core.snapshot import MAX_ATTEMPTS, MAX_RESTORE_TIMEOUTS, MAX_STALL_TIMEOUTS

TIMEOUT = SETTINGS.max_election_ticks


def leader_without_a_log(settings=SETTINGS) -> Raft:
    """A leader that has compacted five entries. Server 2 has them. Server 3 has answered and lacks them."""
    leader = make_leader(log="1:a 1:b 1:c", settings=settings)
    answer(leader, "2", 5)
    leader.step("3", AppendEntriesResponse(2, 0, 0, True, 4, 0, 0))
    flush(leader)
    assert leader.compact(5) and show(leader.log) == "..5@2"
    flush(leader)
    return leader


class TestLeader:
    def test_a_peer_that_needs_a_compacted_entry_gets_a_snapshot(self):
        """R06, R20: and never entries from before the log begins."""
        leader = leader_without_a_log()
        assert show_progress(leader) == "2:5/6 3:0/1*"
        assert leader.ready().snapshots == ("3",)
        assert leader.ready().snapshots == ("3",)

    def test_a_refusal_that_points_below_the_log_leads_to_a_snapshot_at_once(self):
        """R20."""
        leader = make_leader(log="1:a 1:b 1:c")
        answer(leader, "2", 5)
        flush(leader)
        leader.compact(4)
        leader.step("3", AppendEntriesResponse(2, 0, 0, True, 4, 2, 1))
        assert leader.ready().snapshots == ("3",)

    def test_a_peer_that_waits_for_a_snapshot_still_gets_heartbeats(self):
        """S15."""
        leader = leader_without_a_log()
        tick(leader, SETTINGS.heartbeat_ticks)
        assert "3< AppendEntries term=2 leader_commit=5" in sent(leader)

    def test_a_peer_that_has_not_answered_gets_no_snapshot(self):
        """S10, S04: it may still be in an earlier term."""
        leader = make_leader(log="1:a 1:b 1:c")
        answer(leader, "2", 5)
        flush(leader)
        leader.compact(5)
        propose(leader, [b"d"])
        answer(leader, "2", 6)
        flush(leader)
        leader.compact(6)
        assert leader.ready().snapshots == ()

    def test_the_log_after_a_snapshot_is_kept_until_the_follower_has_caught_up(self):
        """S09."""
        leader = leader_without_a_log()
        leader.leader().snapshots.begun("3", 5)
        propose(leader, [b"d", b"e"])
        answer(leader, "2", 7)
        flush(leader)
        assert not leader.compact(7)
        leader.leader().snapshots.sent("3")
        assert leader.ready().snapshots == ()
        answer(leader, "3", 5)
        assert not leader.compact(7)
        assert "3< AppendEntries term=2 prev_log_index=5 prev_log_term=2 leader_commit=7 entries=[2:d 2:e]" in sent(
            leader
        )
        answer(leader, "3", 6)
        assert leader.compact(7) and show(leader.log) == "..6@2 2:e"
        answer(leader, "3", 7)
        assert leader.compact(7) and leader.leader().snapshots.held_index is None

    def test_the_time_before_a_transfer_does_not_count_as_its_delay(self):
        """S10: it may have been away for long."""
        leader = leader_without_a_log()
        leader.leader().snapshots.transfers.clear()
        leader.leader().progress["3"].end_snapshot()
        leader.leader().progress["3"].stalled_ticks = MAX_STALL_TIMEOUTS * TIMEOUT
        leader.leader().snapshots.need("3")
        leader.leader().snapshots.begun("3", 5)
        tick(leader)
        assert leader.ready().snapshots == ("3",)

    def test_no_log_is_kept_for_a_follower_that_dies_during_the_transfer(self):
        """S10."""
        leader = leader_without_a_log()
        leader.leader().snapshots.begun("3", 5)
        for _ in range(MAX_STALL_TIMEOUTS):
            leader.leader().progress["2"].heard(0)
            tick(leader, TIMEOUT)
        assert leader.role.name == "leader"
        assert leader.ready().snapshots == () and leader.leader().snapshots.held_index is None

    def test_a_peer_has_more_time_to_restore_its_state_than_between_two_pieces_of_a_snapshot(self):
        """M13, S09: otherwise, no server could be added to a cluster with a large state."""
        leader = leader_without_a_log()
        leader.leader().snapshots.begun("3", 5)
        leader.leader().snapshots.advanced("3", has_arrived=True)
        given_up = 0
        while leader.ready().snapshots == ("3",):
            for progress in leader.leader().progress.values():
                progress.heard(0)
            tick(leader, TIMEOUT)
            given_up += 1
            # Another connection isn't progress.
            if leader.leader().snapshots.held_index is not None:
                leader.leader().snapshots.advanced("3", has_arrived=True)
        assert given_up == MAX_RESTORE_TIMEOUTS

    @pytest.mark.parametrize("comes_again", [False, True])
    def test_no_log_is_kept_for_a_removed_server_even_if_it_is_added_again(self, comes_again):
        """M10, S09: it may have an empty disk."""
        leader = leader_without_a_log()
        leader.leader().snapshots.begun("3", 5)
        del leader.leader().progress["3"]
        if comes_again:
            leader.leader().progress["3"] = Progress(1)
        tick(leader)
        assert leader.leader().snapshots.wanted() == () and leader.leader().snapshots.held_index is None

    def test_a_transfer_that_would_keep_too_much_of_the_log_is_given_up(self):
        """S10: the receiver may always be too slow."""
        leader = leader_without_a_log(replace(SETTINGS, max_held_bytes=100))
        leader.leader().snapshots.begun("3", 5)
        propose(leader, [bytes(150)])
        answer(leader, "2", 6)
        flush(leader)
        assert leader.compact(6)
        assert leader.leader().snapshots.held_index is None

    def test_a_transfer_that_keeps_little_of_the_log_goes_on_when_another_is_given_up(self):
        """S10."""
        leader = leader_without_a_log(replace(SETTINGS, max_held_bytes=100))
        leader.leader().snapshots.begun("3", 5)
        propose(leader, [bytes(150)])
        answer(leader, "2", 5)
        leader.leader().progress["2"].next_index = 1
        leader.leader().snapshots.need("2")
        leader.leader().snapshots.begun("2", 6)
        propose(leader, [b"x"])
        assert leader.leader().snapshots.limit(7) == 6
        assert leader.leader().snapshots.wanted() == ("2",)

    def test_a_failed_transfer_is_repeated_after_an_election_timeout(self):
        """S11."""
        leader = leader_without_a_log()
        leader.leader().snapshots.begun("3", 5)
        leader.leader().snapshots.failed("3")
        assert leader.ready().snapshots == ()
        for _ in range(TIMEOUT):
            tick(leader)
            leader.step("2", AppendEntriesResponse(2, 0, 5))
            leader.step("3", AppendEntriesResponse(2, 0, 0))
        assert leader.ready().snapshots == ("3",)

    def test_the_log_is_kept_between_attempts_until_too_many_have_failed(self):
        """S09, S10."""
        leader = leader_without_a_log()
        for _ in range(MAX_ATTEMPTS):
            assert leader.leader().snapshots.held_index == 5
            leader.leader().snapshots.begun("3", 5)
            leader.leader().snapshots.failed("3")
        assert leader.leader().snapshots.held_index is None

    def test_a_change_is_abandoned_if_the_new_server_cannot_receive_a_snapshot(self):
        """M13: the server answers, but each transfer fails."""
        leader = leader_without_a_log()
        answer(leader, "2", leader.log.last_index)
        leader.leader().reconfiguration.begin(Change(voters=("4",)))
        for _ in range(MAX_ATTEMPTS):
            assert leader.membership.next_voters == ("1", "2", "3", "4")
            for _ in range(2 * TIMEOUT):
                tick(leader)
                answer(leader, "2", leader.log.last_index)
                leader.step("4", AppendEntriesResponse(2, 1, 0, True, leader.log.last_index, 0, 0))
                flush(leader)
            leader.leader().snapshots.begun("4", 5)
            leader.leader().snapshots.failed("4")
        flush(leader)
        assert show_membership(leader.membership) == "1,2,3"
        assert leader.leader().reconfiguration.failure == "4 could not catch up: it could not receive a snapshot"

    def test_a_snapshot_that_is_never_acknowledged_is_given_up(self):
        """S09: the answer may have been lost with the receiver's state."""
        leader = leader_without_a_log()
        leader.leader().snapshots.begun("3", 5)
        leader.leader().snapshots.sent("3")
        for _ in range(MAX_STALL_TIMEOUTS * TIMEOUT):
            leader.leader().progress["2"].heard(0)
            leader.leader().progress["3"].heard(0)
            tick(leader)
        assert leader.leader().snapshots.held_index is None
        assert show_progress(leader) == "2:5/6 3:0/1!"

    def test_a_transfer_ends_if_the_missing_entries_arrive_late(self):
        """The entries were in flight when the log was compacted."""
        leader = leader_without_a_log()
        answer(leader, "3", 5)
        assert leader.ready().snapshots == ()
        assert (show_progress(leader), leader.leader().snapshots.held_index) == ("2:5/6 3:5/6!", None)

    def test_a_late_refusal_does_not_end_a_transfer(self):
        leader = leader_without_a_log()
        leader.step("3", AppendEntriesResponse(2, 0, 0, True, 9, 4, 1))
        assert show_progress(leader) == "2:5/6 3:0/1*"

    @pytest.mark.parametrize("is_advancing", [True, False])
    def test_a_receiving_peer_counts_towards_the_quorum_only_while_the_transfer_advances(self, is_advancing):
        """
        D14: server 2 is silent, so the leader needs server 3 for a quorum. A long transfer is not a stalled disk. But a
        transfer without progress must not keep the leader in office.
        """
        leader = leader_without_a_log()
        leader.leader().snapshots.begun("3", 5)
        propose(leader, [b"d"])
        for _ in range(2 * SETTINGS.stalled_disk_ticks):
            tick(leader)
            leader.step("3", AppendEntriesResponse(2, 0, 0))
            if is_advancing:
                leader.role.snapshots.advanced("3")
        assert (leader.role.name == "leader") is is_advancing
