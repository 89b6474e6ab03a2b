"""Reads by lease, with one server as a value. The lease is 100 ms unless a test says otherwise."""

from __future__ import annotations

import dataclasses

import pytest

from tests.support.core_text import SETTINGS, answer, change, flush, make_leader, membership, sent, tick
from txraft.core.log import EntryKind
from txraft.core.membership import Membership
from txraft.core.messages import AppendEntriesResponse, PreVoteResponse, RequestVoteResponse
from txraft.core.raft import Raft


def with_key(length_ms: int) -> Raft:
    """Return a leader with this key that has committed its first entry, and has no lease in its log."""
    leader = make_leader(settings=dataclasses.replace(SETTINGS, read_lease_ms=length_ms))
    acknowledge(leader)
    return leader


def acknowledge(leader: Raft) -> None:
    """Let both followers have the whole log, without confirming a round."""
    flush(leader)
    for peer in "23":
        answer(leader, peer, leader.log.last_index)
    flush(leader)


def leasing(key_ms: int = 100, length_ms: int = 100) -> Raft:
    leader = with_key(key_ms)
    leader.leader().reconfiguration.set_read_lease(length_ms)
    acknowledge(leader)
    return leader


def heartbeat(leader: Raft, at_ms: float) -> int:
    """Send a heartbeat at this time, and return its round."""
    leader.lease_clock_ms = at_ms
    leader.leader().send_heartbeat()
    (round_,) = {message.round for _, message in flush(leader)}
    return round_


def confirm(leader: Raft, round_: int, at_ms: float) -> None:
    leader.lease_clock_ms = at_ms
    answer(leader, "2", leader.commit_index, round=round_)
    flush(leader)


def reads_alone(leader: Raft, at_ms: float, needs_round: bool = False) -> bool:
    """Return whether a read at this time is confirmed without an answer of a follower."""
    leader.lease_clock_ms = at_ms
    leader.request_read(7, needs_round)
    return leader.ready().reads == [(7, leader.commit_index)]


def successor(key_ms: int = 0, at_ms: float = 1000) -> Raft:
    """Return a server that has just won an election, with a lease of 100 ms in its log. All have its first entry."""
    server = leasing(key_ms)
    server.become_follower(server.term, None)
    server.become_pre_candidate()
    server.step("2", PreVoteResponse(server.term + 1, server.pre_vote_round, granted=True))
    flush(server)
    server.step("2", RequestVoteResponse(server.term, granted=True))
    server.lease_clock_ms = at_ms
    acknowledge(server)
    return server


def has_committed(leader: Raft, at_ms: float) -> bool:
    leader.lease_clock_ms = at_ms
    flush(leader)
    return leader.commit_index == leader.log.last_index


class TestTheLease:
    def test_after_a_confirmed_heartbeat_a_read_needs_no_message(self):
        leader = leasing()
        confirm(leader, heartbeat(leader, 1000), 1001)
        leader.request_read(7)
        ready = leader.ready()
        assert (ready.reads, ready.messages, leader.lease_reads) == ([(7, leader.commit_index)], [], 1)

    @pytest.mark.parametrize(("at_ms", "is_valid"), [(1099.9, True), (1100, False), (1150, False)])
    def test_it_counts_from_the_beginning_of_the_round_and_not_from_the_answer(self, at_ms, is_valid):
        leader = leasing()
        confirm(leader, heartbeat(leader, 1000), 1060)
        assert reads_alone(leader, at_ms) == is_valid

    def test_an_answer_to_one_round_gives_no_lease_from_a_newer_one(self):
        leader = leasing()
        first = heartbeat(leader, 1000)
        heartbeat(leader, 1080)
        confirm(leader, first, 1090)
        assert not reads_alone(leader, 1110)

    def test_a_round_without_a_quorum_gives_none(self):
        leader = leasing()
        heartbeat(leader, 1000)
        assert not reads_alone(leader, 1001)

    def test_without_one_a_read_waits_for_its_own_round_which_gives_a_lease(self):
        leader = leasing()
        heartbeat(leader, 1000)
        leader.request_read(5)
        (round_,) = {message.round for _, message in flush(leader)}
        answer(leader, "3", leader.commit_index, round=round_)
        assert leader.ready().reads == [(5, leader.commit_index)]
        assert reads_alone(leader, 1099)

    def test_under_load_one_round_begins_when_half_of_it_is_used(self):
        leader = leasing()
        confirm(leader, heartbeat(leader, 1000), 1001)
        counts = []
        for at_ms in (1049, 1050, 1051):
            leader.lease_clock_ms = at_ms
            leader.request_read(7)
            counts.append(len(sent(leader)))
        assert counts == [0, 2, 0]

    def test_a_read_that_needs_a_round_gets_one_and_others_overtake_it(self):
        leader = leasing()
        confirm(leader, heartbeat(leader, 1000), 1001)
        assert not reads_alone(leader, 1002, needs_round=True)
        assert reads_alone(leader, 1003)

    @pytest.mark.parametrize("obstacle", ["holds_reads", "min_index"])
    def test_the_other_conditions_for_a_read_stay(self, obstacle):
        leader = leasing()
        confirm(leader, heartbeat(leader, 1000), 1001)
        if obstacle == "holds_reads":
            leader.holds.reads = True
        else:
            leader.leader().append_unreserved(EntryKind.COMMAND, b"floor")
            leader.leader().reads.min_index = leader.log.last_index
        assert not reads_alone(leader, 1002)

    def test_a_new_read_is_dropped_with_the_leadership(self):
        leader = leasing()
        confirm(leader, heartbeat(leader, 1000), 1001)
        leader.request_read(7)
        leader.step("2", AppendEntriesResponse(leader.term + 1, 0, 0))
        ready = leader.ready()
        assert (ready.reads, ready.dropped_reads) == ([], [7])

    def test_an_idle_leader_remembers_few_rounds(self):
        leader = leasing()
        for at_ms in range(0, 8000, 80):
            heartbeat(leader, at_ms)
        assert len(leader.leader().lease.rounds) == 2

    def test_without_the_key_a_heartbeat_is_no_round(self):
        assert heartbeat(with_key(0), 1000) == 0


class TestItsLength:
    def test_it_is_not_used_before_its_entry_is_committed(self):
        leader = with_key(100)
        leader.leader().reconfiguration.set_read_lease(100)
        confirm(leader, heartbeat(leader, 1000), 1001)
        assert not reads_alone(leader, 1002)

    @pytest.mark.parametrize(("key_ms", "committed_ms", "new_ms"), [(50, 99, 98), (99, 50, 98), (99, 98, 50)])
    @pytest.mark.parametrize(("at_ms", "is_valid"), [(1049, True), (1050, False)])
    def test_the_least_of_the_key_and_the_logs_values_counts(self, key_ms, committed_ms, new_ms, at_ms, is_valid):
        leader = leasing(key_ms, committed_ms)
        confirm(leader, heartbeat(leader, 1000), 1001)
        leader.leader().reconfiguration.set_read_lease(new_ms)
        assert leader.membership.read_lease_ms == new_ms
        assert reads_alone(leader, at_ms) == is_valid

    def test_a_leader_without_the_key_uses_none(self):
        leader = leasing(key_ms=0)
        confirm(leader, heartbeat(leader, 1000), 1000)
        assert not reads_alone(leader, 1000)

    def test_a_leader_changes_it_only_after_its_first_commit(self):
        leader = successor()
        leader.leader().reconfiguration.set_read_lease(0)
        assert leader.membership.read_lease_ms == 100
        assert has_committed(leader, 1126)
        leader.leader().reconfiguration.set_read_lease(0)
        assert leader.membership.read_lease_ms == 0

    def test_other_entries_keep_it(self):
        leader = leasing(key_ms=20)
        leader.incarnation, before = 11, leader.log.last_index
        leader.introduce({"2": 22})
        leader.leader().reconfiguration.begin(change("-3"))
        acknowledge(leader)
        acknowledge(leader)
        assert [each.read_lease_ms for each in leader.memberships.since(before + 1)] == [100] * 3

    def test_an_entry_without_it_is_that_of_earlier_releases(self):
        plain = membership("1,2,3")
        leased = dataclasses.replace(plain, read_lease_ms=100)
        assert b"lease" not in plain.encode()
        assert Membership.decode(leased.encode()) == leased != plain

    @pytest.mark.parametrize("value", [b"0", b"-5", b"1.5", b"true", b'"100"', b"null"])
    def test_an_entry_with_anything_but_a_time_is_refused(self, value):
        data = dataclasses.replace(membership("1,2,3"), read_lease_ms=100).encode()
        with pytest.raises(ValueError, match="not a membership"):
            Membership.decode(data.replace(b"100", value))


class TestTheWait:
    @pytest.mark.parametrize("key_ms", [0, 20, 500])
    def test_a_new_leader_commits_after_a_lease_and_a_quarter_whatever_its_own_key(self, key_ms):
        leader = successor(key_ms)
        assert not has_committed(leader, 1124.9)
        assert has_committed(leader, 1125.1)

    @pytest.mark.parametrize("slew", [1 / 12, 1 / 10], ids=["chrony's default", "the most that Linux allows"])
    def test_it_outlasts_the_old_lease_if_the_clocks_are_slewed_in_opposite_directions(self, slew):
        old = leasing()
        confirm(old, heartbeat(old, 1000), 1000)
        new = successor(at_ms=1000)
        reads = {ms for ms in range(200) if reads_alone(old, 1000 + ms * (1 - slew))}
        commits = {ms for ms in range(200) if has_committed(new, 1000 + ms * (1 + slew))}
        assert max(reads) < min(commits)

    def test_ticks_do_not_shorten_it(self):
        leader = successor()
        for _ in range(100):
            tick(leader)
            acknowledge(leader)
        assert not has_committed(leader, 1001)

    def test_it_does_not_count_from_a_time_that_was_read_before_the_election(self):
        assert not has_committed(successor(at_ms=5000), 5001)

    def test_it_holds_reads_back_although_a_quorum_confirms_the_new_leader(self):
        leader = successor(key_ms=100)
        confirm(leader, heartbeat(leader, 1001), 1002)
        assert not reads_alone(leader, 1003)
