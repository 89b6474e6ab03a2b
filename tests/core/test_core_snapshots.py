"""Compacting the log and installing snapshots, with one server as a value. See tests/pitfalls.md, chapter 4."""

from __future__ import annotations

import random
import sys
from dataclasses import replace

import pytest

from tests.support.core_text import (
    SETTINGS,
    append_entries,
    flush,
    make_log,
    make_server,
    membership,
    sent,
    show,
    show_membership,
    tick,
)
from txraft.core.errors import InvalidMessage
from txraft.core.log import EntryKind, EntryRun, Log
from txraft.core.messages import HardState, PreVoteResponse, RequestVote, RequestVoteResponse, TimeoutNow
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.interfaces import Identity, Recovered, Snapshot
from txraft.node.settings import NodeSettings
from txraft.node.startup import raft_from_disk

TIMEOUT = SETTINGS.max_election_ticks


def snapshot(last_index: int, last_term: int, voters: str = "1,2,3", membership_index: int = 1) -> SnapshotMeta:
    return SnapshotMeta("test", last_index, last_term, 7, membership(voters).encode(), membership_index)


def compacted(term: int, log: str, last_index: int) -> Raft:
    """A follower that has applied and compacted its log up to `last_index`."""
    server = make_server(term=term, voters="", log=log)
    server.step("2", append_entries(term, f"{last_index}@{server.log.term(last_index)}", leader_commit=last_index))
    flush(server)
    assert server.compact(last_index)
    return server


class TestLog:
    @pytest.mark.parametrize("index", range(1, 7))
    def test_compaction_leaves_the_later_entries_unchanged(self, index):
        """S01, at every boundary."""
        whole, log = make_log("1:a 1:b 2:c 2:d 2:e 4:f"), make_log("1:a 1:b 2:c 2:d 2:e 4:f")
        log.compact(index)
        assert (log.base_index, log.first_index, log.last_index, log.last_term) == (index, index + 1, 6, 4)
        assert [log.term(at) for at in range(8)] == [None] * index + [whole.term(at) for at in range(index, 8)]
        assert log.runs(index + 1, 7) == whole.runs(index + 1, 7)
        assert [log.command(at) for at in range(index + 1, 7)] == [whole.command(at) for at in range(index + 1, 7)]
        log.append(4, 0, 0, [b"g"])
        assert (log.last_index, log.command(7), log.last_time_ms) == (7, b"g", 0)

    @pytest.mark.parametrize("is_leader", [True, False])
    @pytest.mark.parametrize("index", [1, 50, 100])
    def test_compaction_frees_the_memory_of_the_entries(self, is_leader, index):
        """S01: also if they were sent or received before."""
        commands = [b"command %d" % number for number in range(100)]
        held = [sys.getrefcount(command) for command in commands]
        log = Log()
        if is_leader:
            log.append(1, EntryKind.COMMAND, 0, commands)
            assert log.slice(1, 1 << 20).last_index == 100
        else:
            log.extend(EntryRun(1, 1, EntryKind.COMMAND, 0, list(commands)))
        log.take_unwritten()
        log.made_durable(100, 1)
        assert [sys.getrefcount(command) for command in commands] > held
        log.compact(index)
        assert [sys.getrefcount(command) for command in commands][:index] == held[:index]
        assert [log.command(at) for at in range(index + 1, 101)] == commands[index:]

    def test_compacting_in_steps_gives_the_same_log_as_at_once(self):
        rng = random.Random(1)
        for _ in range(50):
            text = " ".join(f"{term}:{term}{at}" for at, term in enumerate(sorted(rng.choices(range(1, 5), k=12))))
            whole, log = make_log(text), make_log(text)
            for index in sorted(rng.sample(range(1, 13), 4)):
                log.compact(index)
                assert log.runs(index + 1, 13) == whole.runs(index + 1, 13)
                assert (log.base_term, log.last_term) == (whole.term(index), whole.last_term)

    def test_time_does_not_go_back_after_the_whole_log_was_compacted(self):
        log = Log()
        log.append(1, 0, 50, [b"a"])
        log.take_unwritten()
        log.made_durable(1, 1)
        log.compact(1)
        log.append(1, 0, 20, [b"b"])
        assert log.time_ms(1) == log.time_ms(2) == 50

    def test_truncation_down_to_the_base_leaves_its_term(self):
        log = make_log("1:a 2:b 2:c")
        log.compact(2)
        log.truncate(2)
        assert (log.last_index, log.last_term, log.term(2)) == (2, 2, 2)


class TestFollower:
    @pytest.mark.parametrize(
        ("prev", "entries", "expected", "log"),
        [
            ("0@0", "", "match_index=3", "..3@2 2:d 2:e"),
            ("0@0", "1:a 1:b 2:c 2:d", "match_index=4", "..3@2 2:d 2:e"),
            ("2@1", "", "match_index=3", "..3@2 2:d 2:e"),
            ("2@1", "2:c 2:d 2:e", "match_index=5", "..3@2 2:d 2:e"),
            ("3@2", "", "match_index=3", "..3@2 2:d 2:e"),
            ("3@2", "3:x", "match_index=4", "..3@2 3:x"),
            ("4@2", "", "match_index=4", "..3@2 2:d 2:e"),
            ("4@2", "2:e 3:f", "match_index=6", "..3@2 2:d 2:e 3:f"),
            ("5@3", "", "match_index=3 refused prev_log_index=5 hint_index=5 hint_term=2", "..3@2 2:d 2:e"),
            ("6@3", "", "match_index=3 refused prev_log_index=6 hint_index=5 hint_term=2", "..3@2 2:d 2:e"),
            ("6@1", "", "match_index=3 refused prev_log_index=6 hint_index=3 hint_term=2", "..3@2 2:d 2:e"),
        ],
    )
    def test_append_entries_around_the_first_index_of_a_compacted_log(self, prev, entries, expected, log):
        """S01, R10: {0, base-1, base, base+1, last, last+1}. Entries up to the base are committed, and so equal."""
        follower = compacted(3, "1:a 1:b 2:c 2:d 2:e", 3)
        flush(follower)
        follower.step("2", append_entries(3, prev, entries))
        assert sent(follower)[-1] == f"2< AppendEntriesResponse term=3 {expected}"
        assert show(follower.log) == log

    def test_a_server_with_an_empty_log_compares_candidates_with_its_snapshot(self):
        """S01: an empty log may still be up to date."""
        server = compacted(3, "1:a 2:b", 2)
        assert not server.is_up_to_date(1, 2)
        assert not server.is_up_to_date(9, 1)
        assert server.is_up_to_date(2, 2)

    def test_only_applied_entries_are_compacted(self):
        """S07: a snapshot from before a restart may be newer than the state machine."""
        server = make_server(term=1, voters="", log="1:a 1:b 1:c")
        assert not server.compact(3)
        server.step("2", append_entries(1, "3@1", leader_commit=2))
        flush(server)
        assert server.compact(3) and show(server.log) == "..2@1 1:c"

    def test_compaction_keeps_the_last_entries_for_slow_followers(self):
        server = make_server(term=1, voters="", log="1:a 1:b 1:c", settings=replace(SETTINGS, log_keep_entries=2))
        server.step("2", append_entries(1, "3@1", leader_commit=3))
        flush(server)
        assert server.compact(3) and show(server.log) == "..1@1 1:b 1:c"
        assert not server.compact(3)

    def test_compaction_keeps_fewer_entries_if_they_are_large(self):
        """S10: each entry counts with its length and eight bytes."""
        settings = replace(SETTINGS, log_keep_entries=2, max_kept_bytes=17)
        server = make_server(term=1, voters="", log="1:a 1:b 1:c", settings=settings)
        server.step("2", append_entries(1, "3@1", leader_commit=3))
        flush(server)
        assert server.compact(3) and show(server.log) == "..2@1 1:c"

    def test_compaction_keeps_no_entry_that_exceeds_the_limit_alone(self):
        settings = replace(SETTINGS, log_keep_entries=2, max_kept_bytes=8)
        server = make_server(term=1, voters="", log="1:a 1:b 1:c", settings=settings)
        server.step("2", append_entries(1, "3@1", leader_commit=3))
        flush(server)
        assert server.compact(3) and show(server.log) == "..3@1"


class TestWithoutRoom:
    def test_a_follower_without_room_acknowledges_entries_once_it_has_room(self):
        follower = make_server(term=1, log="1:a")
        flush(follower)
        follower.set_space(for_commands=False, for_entries=False)
        follower.step("2", append_entries(1, "2@1", "1:b 1:c", leader_commit=4))
        assert sent(follower) == ["2< AppendEntriesResponse term=1 match_index=2 lacks_room"]
        assert (follower.log.last_index, follower.log.durable_index) == (4, 2)
        follower.step("2", append_entries(1, "4@1", leader_commit=4))
        assert sent(follower) == ["2< AppendEntriesResponse term=1 match_index=2 lacks_room"]
        follower.set_space(for_commands=True, for_entries=True)
        assert sent(follower) == ["2< AppendEntriesResponse term=1 match_index=4"]

    def test_a_follower_without_room_still_votes(self):
        follower = make_server(term=1, log="1:a")
        flush(follower)
        follower.set_space(for_commands=False, for_entries=False)
        follower.step("2", append_entries(1, "2@1", "1:b"))
        follower.step("3", RequestVote(2, 9, 1, told_by_leader=True))
        assert sent(follower)[-1:] == ["3< RequestVoteResponse term=2 granted"]
        assert (follower.durable_state.term, follower.log.durable_index) == (2, 2)

    def test_entries_that_a_full_disk_refused_are_written_later_and_do_not_delay_a_vote(self):
        """D08."""
        follower = make_server(term=1, log="1:a")
        flush(follower)
        follower.step("2", append_entries(1, "2@1", "1:b"))
        follower.step("2", append_entries(1, "3@1", "1:c"))
        assert follower.ready().persist.runs
        follower.write_refused()
        follower.step("3", RequestVote(2, 9, 1, told_by_leader=True))
        assert sent(follower)[-1:] == ["3< RequestVoteResponse term=2 granted"]
        assert (follower.log.last_index, follower.log.durable_index) == (4, 2)
        follower.disk_has_space()
        flush(follower)
        assert follower.log.durable_index == 4

    def test_a_candidate_without_room_writes_no_entries(self):
        """
        S10. If it wrote them when it campaigns, it would acknowledge them after each lost election, and the next leader
        would send more.
        """
        follower = make_server(term=1, log="1:a")
        flush(follower)
        follower.set_space(for_commands=False, for_entries=False)
        for term in range(2, 9):
            last_index, last_term = follower.log.last_index, follower.log.last_term
            follower.step("2", append_entries(term, f"{last_index}@{last_term}", f"{term}:b", leader_commit=last_index))
            assert sent(follower) == [f"2< AppendEntriesResponse term={term} match_index=2 lacks_room"]
            tick(follower, TIMEOUT)
            asked = f"PreVote term={term + 1} round={term - 1} last_log_index={last_index + 1} last_log_term={term}"
            assert sent(follower)[:2] == [f"2< {asked}", f"3< {asked}"]
            for voter in "23":
                follower.step(voter, PreVoteResponse(term, follower.pre_vote_round, granted=False))
            flush(follower)
            assert (follower.role.name, follower.log.durable_index) == ("follower", 2)

    def test_a_server_without_room_writes_its_entries_when_it_is_elected(self):
        """D03: until then they are only in memory, and don't count."""
        follower = make_server(term=1, log="1:a")
        flush(follower)
        follower.set_space(for_commands=False, for_entries=False)
        follower.step("2", append_entries(1, "2@1", "1:b"))
        follower.step("2", TimeoutNow(1))
        assert sent(follower)[:2] == [
            f"{voter}< RequestVote term=2 last_log_index=3 last_log_term=1 told_by_leader" for voter in "23"
        ]
        assert (follower.durable_state, follower.log.durable_index) == (HardState(2, "1"), 2)
        follower.step("3", RequestVoteResponse(2, granted=True))
        flush(follower)
        assert (follower.role.name, show(follower.log), follower.log.durable_index) == (
            "leader",
            "1:{1,2,3} 1:a 1:b 2:-",
            4,
        )


class TestInstall:
    def test_a_snapshot_replaces_a_shorter_log(self):
        follower = make_server(term=3, log="1:a 1:b")
        assert follower.install_snapshot(snapshot(9, 2, voters="1,2,4", membership_index=5))
        assert (show(follower.log), follower.commit_index, follower.applied_index) == ("..9@2", 9, 9)
        assert (follower.log.durable_index, follower.log.last_time_ms) == (9, 7)
        assert (show_membership(follower.membership), follower.memberships.current_index) == ("1,2,4", 5)

    def test_a_snapshot_replaces_a_conflicting_log_of_any_length(self):
        follower = make_server(term=3, log="1:a 1:b 1:c 1:d")
        assert follower.install_snapshot(snapshot(3, 2))
        assert (show(follower.log), follower.log.last_index, follower.log.written_index) == ("..3@2", 3, 3)

    def test_entries_after_the_end_of_a_matching_snapshot_are_kept(self):
        """S02: they may be acknowledged. The entries before are committed, and applied from the log."""
        follower = make_server(term=3, log="1:a 2:b 2:c")
        assert not follower.install_snapshot(snapshot(3, 2))
        assert (show(follower.log), follower.commit_index) == ("1:{1,2,3} 1:a 2:b 2:c", 3)

    def test_an_older_snapshot_is_ignored(self):
        """S03, S13: two snapshots may arrive in the wrong order."""
        follower = make_server(term=3)
        assert follower.install_snapshot(snapshot(9, 2))
        assert not follower.install_snapshot(snapshot(8, 2))
        assert not follower.install_snapshot(snapshot(9, 2))
        assert (follower.log.base_index, follower.commit_index) == (9, 9)

    def test_the_leader_learns_that_an_older_snapshot_was_not_needed(self):
        """S09: the leader has compacted the entries that it would need to find out by itself."""
        follower = make_server(term=3, voters="", log="1:a 2:b 2:c")
        follower.step("2", append_entries(3, "3@2", leader_commit=3))
        follower.step("2", append_entries(4))
        assert sent(follower)[-1] == "2< AppendEntriesResponse term=4"
        assert not follower.install_snapshot(snapshot(2, 2))
        assert sent(follower) == ["2< AppendEntriesResponse term=4 match_index=2"]

    def test_a_snapshot_that_removes_a_candidate_ends_its_campaign(self):
        """M18, M09: late answers to its pre-votes must not make it a candidate."""
        server = make_server(term=3, voters="1,2,3", log="1:a")
        tick(server, TIMEOUT)
        assert server.role.name == "pre-candidate"
        assert server.install_snapshot(snapshot(9, 2, voters="2,3", membership_index=8))
        server.step("2", PreVoteResponse(4, server.pre_vote_round, granted=True))
        server.step("3", PreVoteResponse(4, server.pre_vote_round, granted=True))
        tick(server, 2 * TIMEOUT)
        assert (server.role.name, server.term) == ("follower", 3)

    def test_a_snapshot_that_proves_a_removal_committed_ends_the_campaign(self):
        """M09: the server has all entries, and learns from the snapshot that they are committed."""
        server = make_server(term=3, voters="1,2,3", log="2:{2,3} 2:a")
        tick(server, TIMEOUT)
        assert server.role.name == "pre-candidate"
        assert not server.install_snapshot(snapshot(3, 2, voters="2,3", membership_index=2))
        assert (server.role.name, server.commit_index) == ("follower", 3)

    def test_a_candidate_that_has_all_entries_of_a_snapshot_goes_on(self):
        server = make_server(term=3, log="2:a")
        tick(server, TIMEOUT)
        assert not server.install_snapshot(snapshot(2, 2))
        assert (server.role.name, server.commit_index) == ("pre-candidate", 2)

    def test_a_snapshot_changes_neither_term_nor_vote(self):
        """S04."""
        follower = make_server(term=3, voted_for="2")
        follower.install_snapshot(snapshot(9, 1))
        assert follower.hard_state == HardState(3, "2")

    def test_a_snapshot_of_a_later_term_is_refused(self):
        """S04: after a restart, the log would have a higher term than the server."""
        follower = make_server(term=2)
        with pytest.raises(InvalidMessage):
            follower.install_snapshot(snapshot(9, 3))
        follower.step("2", append_entries(3))
        follower.ready()
        with pytest.raises(InvalidMessage):
            follower.install_snapshot(snapshot(9, 3))
        follower.persisted()
        assert follower.install_snapshot(snapshot(9, 3))

    def test_a_snapshot_without_a_membership_is_refused(self):
        """M06."""
        follower = make_server(term=2)
        with pytest.raises(InvalidMessage):
            follower.install_snapshot(replace(snapshot(9, 2), membership=b"?"))
        assert follower.log.base_index == 0

    def test_an_installed_snapshot_is_acknowledged_at_once(self):
        follower = make_server(term=3)
        follower.step("2", append_entries(3))
        flush(follower)
        follower.install_snapshot(snapshot(9, 2))
        assert sent(follower) == ["2< AppendEntriesResponse term=3 match_index=9"]

    def test_a_write_that_began_before_a_snapshot_makes_nothing_durable_after_it(self):
        """S07: the new log has an entry with the same index and term."""
        follower = make_server(term=3, voters="")
        follower.step("2", append_entries(3, entries="2:a 2:b 3:c"))
        follower.ready()
        follower.install_snapshot(snapshot(2, 3))
        follower.step("2", append_entries(3, "2@3", entries="3:c"))
        follower.ready()
        follower.persisted()
        assert follower.log.durable_index == 2
        assert [run.first_index for run in follower.ready().persist.runs] == [3]

    def test_a_restarted_server_begins_with_its_snapshot(self):
        """S01, S05."""
        log = Log(4, 2)
        for run in make_log("1:_ 1:_ 1:_ 2:_ 2:e 2:f").runs(5, 7):
            log.extend(run)
        log.take_unwritten()
        log.made_durable(6, 2)
        server = Raft("1", SETTINGS, random.Random(0), HardState(2, None), log, snapshot(5, 2, "1,2/3", 3))
        assert (server.commit_index, server.applied_index, show(server.log)) == (5, 5, "..4@2 2:e 2:f")
        assert show_membership(server.membership) == "1,2/3"

    def test_time_does_not_go_back_after_a_restart(self):
        """T01: the log is empty, so the last entry's time is only in the snapshot."""
        on_disk = Snapshot(snapshot(9, 2), size=0, digest=b"")
        recovered = Recovered(Identity("test", "1", 1), HardState(2, None), [], on_disk, base_index=9, base_term=2)
        server = raft_from_disk(NodeSettings(server_id="1"), SETTINGS, random.Random(0), recovered)
        server.append(EntryKind.COMMAND, [b"x"], time_ms=5)
        assert server.log.time_ms(10) == on_disk.meta.time_ms == 7

    @pytest.mark.parametrize("index", range(1, 6))
    def test_a_snapshot_has_the_membership_of_its_index(self, index):
        """M06: before, at and after a change."""
        server = make_server(term=1, voters="1", log="1:a 1:{1,2} 1:b 1:{1/2}")
        server.step("2", append_entries(1, "5@1", leader_commit=index))
        flush(server)
        meta = server.snapshot_meta()
        expected = {1: ("1", 1), 2: ("1", 1), 3: ("1,2", 3), 4: ("1,2", 3), 5: ("1/2", 5)}[index]
        assert (meta.last_index, meta.membership, meta.membership_index) == (
            index,
            membership(expected[0]).encode(),
            expected[1],
        )
        server.compact(index)
        assert server.snapshot_meta() == meta
