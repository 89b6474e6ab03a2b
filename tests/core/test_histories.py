"""The chain of checksums, and how a follower compares its log with the leader's. Pitfalls D22."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from tests.support.core_text import append_entries, flush, make_server
from txraft.core.chain import CHAIN_START, MAX_TERM_STARTS
from txraft.core.errors import InvalidMessage, TwoHistories
from txraft.core.histories import compare_snapshot
from txraft.core.log import EntryKind, EntryRun, Log, LogSlice
from txraft.core.membership import Membership
from txraft.core.messages import AppendEntries
from txraft.core.raft import Raft

START = EntryRun(2, 1, EntryKind.NOOP, 0, [CHAIN_START])


def server(entries: str, commit_index: int = 0, compacted: int = 0, has_chain: bool = True) -> Raft:
    """A follower in term 9. Entry 1 is its membership, entry 2 begins the chain, and `entries` follow."""
    raft = make_server("2", term=9)
    raft.log.append(1, EntryKind.NOOP, 0, [b""] * (1 - raft.log.last_index) + [CHAIN_START if has_chain else b""])
    for word in entries.split():
        term, command = word.split(":")
        raft.log.append(int(term), EntryKind.COMMAND, 0, [command.encode()])
    flush(raft)
    raft.commit_to(max(commit_index, compacted))
    if compacted:
        raft.applied(compacted)
        raft.log.compact(compacted)
    return raft


def request(leader: Raft, prev_log_index: int, last_index: int | None = None) -> AppendEntries:
    """What the owner of this log sends as the leader of term 9."""
    log = leader.log
    last_index = log.last_index if last_index is None else last_index
    entries = LogSlice(prev_log_index + 1, log.runs(prev_log_index + 1, last_index + 1))
    checksums = {"checksum": log.checksum(last_index), "term_checksum": log.chain.term_checksum(9)}
    return AppendEntries(9, prev_log_index, log.term(prev_log_index), last_index, 0, entries, **checksums)


def snapshot_of(entries: str):
    raft = server(entries, commit_index=2 + len(entries.split()))
    raft.applied(raft.commit_index)
    return raft.snapshot_meta()


def checksums(log: Log) -> list[int]:
    return [log.checksum(index) for index in range(log.base_index, log.last_index + 1)]


# -- the chain


@pytest.mark.parametrize("seed", range(30))
def test_checksums_depend_on_the_entries_alone(seed):
    """Whatever the runs, truncations, compactions and restarts were."""
    rng = random.Random(seed)
    log, entries, term = Log(), [], 1
    for _ in range(60):
        index, step = rng.randint(log.base_index, log.last_index), rng.random()
        if step < 0.7:
            term += rng.random() < 0.2
            kind = rng.choice((EntryKind.COMMAND, EntryKind.COMMAND, EntryKind.NOOP))
            commands = rng.choices((b"", b"a", b"ab", CHAIN_START), (3, 3, 3, 1), k=rng.randint(1, 5))
            log.append(term, kind, term, commands)
            entries += [(term, kind, command) for command in commands]
        elif step < 0.8:
            log.truncate(index)
            del entries[index:]
        elif step < 0.9 and index > log.base_index:
            log.made_durable(index, log.term(index))
            log.compact(index)
        elif index:
            state, runs = log.chain_state(index), log.runs(index + 1, log.last_index + 1)
            log = Log(index, log.term(index))
            for run in runs:
                log.extend(run)
            log.resume_chain(index, state)
        one_by_one = Log()
        for each_term, kind, command in entries:
            one_by_one.append(each_term, kind, each_term, [command])
        index = rng.randint(log.base_index, log.last_index)
        assert log.chain_state(index) == one_by_one.chain_state(index)
    assert checksums(log) == checksums(one_by_one)[log.base_index :]


def test_each_part_of_an_entry_changes_all_later_checksums():
    def last_checksum(term=1, kind=EntryKind.COMMAND, time_ms=5, commands=(b"ab", b"c"), elapsed_ms=5):
        log = Log(1, 1)
        log.extend(START)
        log.append(term, kind, time_ms, commands, elapsed_ms)
        log.append(9, EntryKind.COMMAND, 9, [b"the same"], 9)
        return log.checksum(log.last_index)

    changes = [{}, {"term": 2}, {"kind": EntryKind.SESSION}, {"time_ms": 6}, {"elapsed_ms": 6}]
    changes += [{"commands": commands} for commands in ((b"a", b"bc"), (b"c", b"ab"), (b"abc", b""))]
    assert len({last_checksum(**change) for change in changes}) == len(changes)


def test_a_clients_command_does_not_begin_the_chain():
    log = Log()
    log.append(1, EntryKind.COMMAND, 0, [CHAIN_START])
    assert (log.checksum(1), log.chain_state(1)) == (0, b"")


def test_a_snapshot_describes_only_the_last_terms():
    log = Log(1, 1)
    log.extend(START)
    for term in range(2, 3 * MAX_TERM_STARTS):
        log.append(term, EntryKind.NOOP, 0, [b""])
    log.made_durable(log.last_index, log.last_term)
    state = log.chain_state(log.last_index)
    log.compact(log.last_index)
    assert len(log.chain.term_starts) == MAX_TERM_STARTS
    assert log.chain_state(log.last_index) == state


@pytest.mark.parametrize("chain", [b"short", bytes(24), bytes(24 * 1000)])
def test_a_snapshot_with_impossible_checksums_is_refused(chain):
    with pytest.raises(ValueError, match="checksums"):
        replace(snapshot_of("1:a"), chain=chain).members()


@pytest.mark.parametrize("base_index", [3, 4])
def test_a_restart_continues_the_chain_from_the_snapshot(base_index):
    """The log on disk may begin before the snapshot ends."""
    before = server("2:a 2:b 3:c")
    log = Log(base_index, 2)
    for run in before.log.runs(base_index + 1, 6):
        log.extend(run)
    Raft("2", before.settings, before.rng, before.hard_state, log, snapshot_of("2:a 2:b"))
    assert log.chain_state(5) == before.log.chain_state(5) != b""


@pytest.mark.parametrize("base_index", range(6))
@pytest.mark.parametrize("command", ["", "long" * 20_000], ids=["empty", "long"])
def test_after_a_restart_the_entries_before_the_snapshots_end_have_checksums_too(base_index, command):
    """A leader sends them to slow followers. Seed 44 of the profile `rollbacks` mixed two histories that way."""
    whole = server(f"2:a 2:{command} 3:c 3:d").log
    log = Log(base_index, whole.term(base_index) or 0)
    for run in whole.runs(base_index + 1, whole.last_index + 1):
        log.extend(run)
    log.resume_chain(5, whole.chain_state(5))
    assert checksums(log) == checksums(whole)[base_index:]


def test_the_chain_begins_anew_after_a_recovery():
    raft = server("1:a")
    recovered = Membership("recovered", ("2",))
    raft.append(EntryKind.CONFIGURATION, [recovered.encode()])
    raft.become_leader()
    assert raft.log.command(5) == CHAIN_START


# -- entries


@pytest.mark.parametrize("prev_log_index", [2, 3, 4, 5])
def test_an_earlier_difference_is_found_although_the_last_entries_are_equal(prev_log_index):
    follower = server("1:X 1:b 1:c")
    with pytest.raises(TwoHistories, match="the entries up to 5 have the same terms"):
        follower.step("1", request(server("1:a 1:b 1:c"), prev_log_index))
    assert follower.commit_index == 0, "or it would apply its own entries"


@pytest.mark.parametrize(
    ("leaders", "prev_log_index", "last_index"),
    [("2:a 3:x", 4, 4), ("2:a 3:x", 3, 4), ("2:a 3:x 3:y 3:z", 5, 6), ("2:a 9:x", 4, 4)],
)
@pytest.mark.parametrize("compacted", [0, 5])
def test_a_committed_entry_that_the_leader_lacks_is_found(leaders, prev_log_index, last_index, compacted):
    follower = server("2:a 2:b 2:c", commit_index=5, compacted=compacted)
    with pytest.raises(TwoHistories, match="of term 2 is committed here"):
        follower.step("1", request(server(leaders), prev_log_index, last_index))


def test_another_leader_of_the_same_term_is_found_behind_the_followers_snapshot():
    follower = server("9:X 9:b 9:c", compacted=5)
    with pytest.raises(TwoHistories, match="term 9 had two leaders"):
        follower.step("1", request(server("9:a"), 3))


@pytest.mark.parametrize("own", ["", "1:a", "1:a 1:b 2:stale", "1:a 1:b 9:c"])
@pytest.mark.parametrize("has_chain", [True, False])
def test_the_same_history_is_copied_with_or_without_checksums(own, has_chain):
    follower, leader = server(own, commit_index=2, has_chain=has_chain), server("1:a 1:b 9:c")
    follower.step("1", request(leader, 2))
    follower.step("1", replace(request(leader, 5), checksum=0, term_checksum=0))
    assert follower.log.runs(3, 6) == leader.log.runs(3, 6)
    assert follower.commit_index == 5


def test_a_second_leader_of_a_term_is_refused_if_it_has_checksums():
    """The follower goes on with its leader. The other one has no quorum, and finds the difference itself."""
    follower = server("9:a")
    follower.step("1", append_entries(9, "3@9"))
    with pytest.raises(InvalidMessage, match="two leaders in term 9"):
        follower.step("3", request(server("9:X"), 3))
    assert follower.leader_id == "1"


# -- snapshots


@pytest.mark.parametrize(
    ("leaders", "found"),
    [
        ("2:a 2:X 2:c", "the entries up to 5 have the same terms"),
        ("2:X 2:b 2:c 2:d 4:e", "term 2 had two leaders"),
        ("2:a 3:X 3:Y 3:Z 4:e", "entry 4 of term 2 is committed here"),
        ("3:X", "entry 3 of term 2 is committed here"),
    ],
)
def test_a_snapshot_of_another_history_is_found(leaders, found):
    with pytest.raises(TwoHistories, match=found):
        compare_snapshot(server("2:a 2:b 2:c", commit_index=4), snapshot_of(leaders))


def test_a_snapshot_that_lacks_a_whole_committed_term_is_found():
    with pytest.raises(TwoHistories, match="entry 5 of term 3 is committed here"):
        compare_snapshot(server("2:a 3:b 3:c", compacted=5), snapshot_of("2:a 2:X 2:Y 2:Z 4:e"))


@pytest.mark.parametrize("leaders", ["2:a", "2:a 2:b 2:c", "2:a 2:b 3:X 4:Y", "2:a 2:b 2:c 2:d 5:e"])
@pytest.mark.parametrize("compacted", [0, 4])
def test_a_snapshot_of_the_same_history_continues_the_chain(leaders, compacted):
    follower, snapshot = server("2:a 2:b 2:c", commit_index=4, compacted=compacted), snapshot_of(leaders)
    compare_snapshot(follower, snapshot)
    follower.install_snapshot(snapshot)
    index = max(snapshot.last_index, 4)
    assert follower.log.chain_state(index) == server(leaders if index > 4 else "2:a 2:b").log.chain_state(index) != b""
