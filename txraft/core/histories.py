"""
Compares a follower's log with what its leader sends, so that two histories never pass for one.

Raft excludes each difference that is found here, as long as no disk loses what it has stored. After such a loss, both
histories may have acknowledged writes, and only an operator can choose between them. So each function raises
`TwoHistories`. A missing checksum is never a difference.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

from txraft.core.errors import TwoHistories
from txraft.core.messages import AppendEntries
from txraft.core.snapshot import SnapshotMeta

if TYPE_CHECKING:
    from txraft.core.raft import Raft


def compare_terms(raft: Raft, message: AppendEntries) -> None:
    """
    Raise `TwoHistories` if an AppendEntries contradicts a committed entry's term, or shows two leaders in a term.

    This needs no common entry: the leader's log may end before this log begins, or begin after its end.
    """
    entries = message.entries
    if message.prev_log_index <= raft.commit_index:
        _compare_term(raft, message.prev_log_index, message.prev_log_term)
    if entries.runs and entries.last_index <= raft.commit_index:
        _compare_term(raft, entries.last_index, entries.runs[-1].term)
    own = raft.log.chain.term_checksum(message.term)
    if _differ(own, message.term_checksum):
        raise _two_leaders(raft.log.chain.term_starts[-1].at_index, message.term)


def compare_checksum(raft: Raft, index: int, checksum: int) -> None:
    """Raise `TwoHistories` if the leader's log checksum at `index` differs from ours, although the terms match."""
    if checksum and _differ(raft.log.checksum(index), checksum):
        raise TwoHistories(f"the entries up to {index} have the same terms on both servers, but other contents")


def compare_snapshot(raft: Raft, snapshot: SnapshotMeta) -> None:
    """Raise `TwoHistories` if a leader's snapshot contradicts this log. Call this before installing the snapshot."""
    marks = snapshot.marks()
    _compare_term(raft, snapshot.last_index, snapshot.last_term)
    own_starts = {start.term: start for start in raft.log.chain.term_starts}
    for start, following in pairwise(marks):
        own = own_starts.get(start.term, start)
        if own != start:
            raise _two_leaders(own.at_index, own.term)
        _compare_term(raft, start.at_index, start.term)
        _compare_term(raft, max(start.at_index, following.at_index - 1), start.term)
    if marks and raft.log.term(snapshot.last_index) == snapshot.last_term:
        compare_checksum(raft, snapshot.last_index, marks[-1].checksum)


def _compare_term(raft: Raft, index: int, term: int) -> None:
    """Raise `TwoHistories` if the leader's `term` at `index` contradicts a committed entry, as terms never decrease."""
    log = raft.log
    nearest = min(max(index, log.base_index), raft.commit_index)
    own = log.term(nearest) or 0
    if (index <= nearest and term > own) or (index >= nearest and term < own):
        raise TwoHistories(
            f"entry {nearest} of term {own} is committed here, but the leader's entry {index} has term {term}"
        )


def _differ(one: int, other: int) -> bool:
    return one != other and one != 0 and other != 0


def _two_leaders(index: int, term: int) -> TwoHistories:
    return TwoHistories(f"term {term} had two leaders, which wrote different entries; this server's begin at {index}")
