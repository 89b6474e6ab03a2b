"""
The log's chain of checksums. Each entry's checksum covers that entry and all before it.

Raft takes entries with the same index and term for equal. That fails if a disk goes back to an older copy, because its
server may then vote twice in one term. Checksums show it: see `txraft.core.histories`.

The chain begins at a no-op with the data `CHAIN_START`, which is a leader's first entry in a log without one. Before
that, the checksum is 0, which means "missing". Checksums aren't stored in the log. Each server computes them from the
entries, and from the state of the chain in its snapshot.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterable
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple
from zlib import crc32

if TYPE_CHECKING:
    from txraft.core.log import EntryRun

CHAIN_START = b"checksums"

MAX_TERM_STARTS = 128
"""How many of the last terms a snapshot describes."""

_PRESENT = 1 << 32
"""This bit is set in each checksum, since a CRC-32 can be 0."""

_POLYNOMIAL = 0xEDB88320
_X = 1 << 30
_STAMP = struct.Struct(">QQQB")
_MARK = struct.Struct(">QQQ")


class Mark(NamedTuple):
    """The index and term of a log entry, with the log's checksum up to that entry."""

    at_index: int
    term: int
    checksum: int


def extended(checksum: int, run: EntryRun) -> int:
    """
    Return the log's running checksum after the entries of `run`, given the `checksum` before them.

    The result doesn't depend on how entries are split into runs: each command is followed by four bytes that stand for
    its term, kind and times. Cost: one join and one CRC in C.
    """
    commands = run.commands
    if run.is_noop and CHAIN_START in commands:
        checksum = _PRESENT
        commands = commands[-1 - commands[::-1].index(CHAIN_START) :]
    if not checksum:
        return 0
    stamp = crc32(_STAMP.pack(run.term, run.time_ms, run.elapsed_ms, run.kind)).to_bytes(4)
    return crc32(stamp, crc32(stamp.join(commands), checksum & ~_PRESENT)) | _PRESENT


def unwound(checksum: int, runs: Iterable[EntryRun]) -> int:
    """
    Compute the log's running checksum backwards: return its value before `runs`, given the `checksum` after them.

    Return 0 if the checksums begin within `runs`.

    A CRC can be undone. As polynomials, `after = crc(runs) + before * x ** bits`, where `bits` is the runs' length.
    """
    of_entries = _PRESENT
    bits = 0
    for run in runs:
        if extended(0, run):
            return 0
        of_entries = extended(of_entries, run)
        bits += 8 * (sum(map(len, run.commands)) + 4 * len(run.commands))
    start = checksum ^ of_entries
    # The powers of x repeat after 2 ** 32 - 1, so one of them divides by x ** bits.
    power = _X
    exponent = -bits % (2**32 - 1)
    while exponent:
        if exponent & 1:
            start = _product(start, power)
        power = _product(power, power)
        exponent = exponent >> 1
    return start | _PRESENT


def _product(one: int, other: int) -> int:
    """Multiply two polynomials modulo that of CRC-32. The highest bit stands for 1, and the lowest for x ** 31."""
    product = 0
    for bit in reversed(range(32)):
        if one >> bit & 1:
            product ^= other
        other = other >> 1 ^ (_POLYNOMIAL if other & 1 else 0)
    return product


def encode_marks(marks: list[Mark]) -> bytes:
    """Encode log checksums for a snapshot: those at the start of each recent term, then that of its last entry."""
    return b"".join(_MARK.pack(*mark) for mark in marks)


def decode_marks(data: bytes) -> list[Mark]:
    """
    Decode the log checksums that `encode_marks` has encoded for a snapshot.

    :raises ValueError: `encode_marks` didn't make these bytes.
    """
    if len(data) % _MARK.size or len(data) > (MAX_TERM_STARTS + 1) * _MARK.size:
        raise ValueError(f"the checksums of a snapshot can't have {len(data)} bytes")
    return [Mark(*fields) for fields in _MARK.iter_unpack(data)]


class Chain:
    """
    A sparse index of a log's running checksums, which reveal diverged logs. `Log.checksum` computes those in between.

    :ivar last: the checksum of the log's last entry.
    :ivar term_starts: the first entry of each term, if it has a checksum. These outlast compaction, so that a log can
        be compared with a snapshot that ends far behind it.
    """

    def __init__(self, state: bytes = b"") -> None:
        """:param state: from `encode_marks`; empty if the chain hasn't begun."""
        marks = decode_marks(state)
        self.term_starts = marks[:-1]
        self.last = marks[-1].checksum if marks else 0
        self._indexes = array("Q", [mark.at_index for mark in marks[-1:]])
        self._checksums = array("Q", [mark.checksum for mark in marks[-1:]])

    def extend(self, run: EntryRun, begins_term: bool) -> None:
        """Update the running checksum with entries that were just appended to the log."""
        checksum = extended(self.last, run)
        if not checksum:
            return
        if not self._indexes:
            self.remember(run.first_index - 1, 0)
        if begins_term and (first := extended(self.last, run.before(run.first_index + 1))):
            self.term_starts.append(Mark(run.first_index, run.term, first))
        self.last = checksum
        self._indexes.append(run.last_index)
        self._checksums.append(checksum)

    def nearest(self, index: int) -> tuple[int, int]:
        """Return the last index up to `index` whose checksum is known, and that checksum. (index, 0) if none is."""
        at = bisect_right(self._indexes, index) - 1
        return (self._indexes[at], self._checksums[at]) if at >= 0 else (index, 0)

    def remember(self, index: int, checksum: int) -> None:
        """Cache the checksum at `index`, so that later checksums can be computed from there."""
        at = bisect_right(self._indexes, index)
        self._indexes.insert(at, index)
        self._checksums.insert(at, checksum)

    def term_checksum(self, term: int) -> int:
        """Return the checksum of the first entry of `term`, or 0. No entry may have a later term."""
        starts = self.term_starts
        return starts[-1].checksum if starts and starts[-1].term == term else 0

    def starts_up_to(self, index: int) -> list[Mark]:
        """Return the checksum at the first entry of each term up to `index`, for the last `MAX_TERM_STARTS` terms."""
        return self.term_starts[: self._count_starts(index)][-MAX_TERM_STARTS:]

    def _count_starts(self, index: int) -> int:
        return bisect_right(self.term_starts, index, key=attrgetter("at_index"))

    def truncate(self, last_index: int, checksum: int) -> None:
        """Drop the checksums after `last_index`, since the log is truncated. `checksum` is the value at that index."""
        keep = bisect_right(self._indexes, last_index) if checksum else 0
        del self._indexes[keep:], self._checksums[keep:], self.term_starts[self._count_starts(last_index) :]
        self.last = checksum

    def compact(self, index: int) -> None:
        """Forget the checksums before `index`. Call `Log.checksum(index)` first, to cache the one at `index`."""
        gone = bisect_right(self._indexes, index - 1)
        del self._indexes[:gone], self._checksums[:gone]
        del self.term_starts[: max(0, self._count_starts(index) - MAX_TERM_STARTS)]
