"""
Verifies that replayed calls return the same results and raise the same exceptions as originally. It does no I/O.

A digest of the state verifies a replay only up to the last check. For the calls after that, a typed machine keeps two
running checksums: one of which calls raised which exception class, and one of the results (`MachineExtras.outcomes`). A
*checkpoint* is the value of both after a given entry. Each process starts its checksums at zero, so only the difference
between two checkpoints can be compared.

A server adds a checkpoint at each check, activation and snapshot. It stores the checkpoints since the last digest on
which it agreed with a majority, and a replay pauses at each of them. For example, with checkpoints after entries 40 and
57, a replay of entries 41 to 57 must increase the checksums by the same amounts as the original execution.

The checksums stay out of snapshots, because results may differ between servers without harm.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

Sums = tuple[int, int]

MAX_CHECKPOINTS = 16
"""The maximum number of checkpoints per record. Without digests, a record would otherwise grow with each snapshot."""

RECENT_RUNS = 8192
"""The number of recent batches of entries whose checksums are kept, to compare them with a crashed peer's record."""

_MASK = 2**64 - 1


class Checkpoints(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """
    Checksums of the results that commands had on one server, up to entry `index`. A replay must reproduce them.

    It is stored and sent as a msgpack array.

    :ivar term: the term of entry `index`. With `cluster_id`, it identifies the log.
    :ivar sums_at: maps some log indexes, including `index`, to two running checksums: of exceptions, and of results.
    """

    cluster_id: str
    term: int
    index: int
    sums_at: dict[int, Sums]

    @property
    def has_calls(self) -> bool:
        """
        Whether any command ran between the checkpoints. If none did, this record can't verify anything in a replay.
        """
        return len({*self.sums_at.values()}) > 1


_decoder = msgspec.msgpack.Decoder(Checkpoints)


def decode(data: bytes) -> Checkpoints | None:
    """Decode a stored or received record of checksums. Return None if it is corrupted or has a newer format."""
    try:
        return _decoder.decode(data)
    except (ValueError, RecursionError):
        return None


def verifiable_index(records: Sequence[Checkpoints], origin: int, digest_index: int) -> int:
    """
    Return the last entry up to which a replay from the snapshot at `origin` can be verified.

    A replay is verified against the digest at `digest_index`, and the result checksums in `records` (oldest first).
    Only the difference between two checkpoints can be compared, so a peer's record is usable only if the replay also
    reaches one of that record's earlier checkpoints.
    """
    index = max(origin, digest_index)
    known = set[int]()
    for record in records:
        if any(origin <= at <= index or at in known for at in record.sums_at):
            index = max(index, record.index)
        if origin in record.sums_at:
            known.update(record.sums_at)
    return index


class Mismatch(NamedTuple):
    """
    A range of log entries whose replay produced different results, or a different state, than their first execution.

    :ivar is_of_exceptions: a call raises an exception that it didn't raise the first time, or the reverse.
    :ivar parts: the attributes of the state whose hashes differ; empty if only results or exceptions differ.
    """

    is_of_exceptions: bool
    first_index: int
    last_index: int
    parts: tuple[str, ...] = ()

    @property
    def is_of_state(self) -> bool:
        """
        Whether the mismatch means that the state is wrong. Different return values alone don't mean that, since a
        command may simply `return time.time()`.
        """
        return self.is_of_exceptions or bool(self.parts)

    def __str__(self) -> str:
        first = self.first_index
        last = self.last_index
        entries = f"entry {last}" if first == last else f"entries {first} to {last}"
        if self.parts:
            return f"the state differs from before the restart, in {', '.join(self.parts)}, after {entries}"
        what = "different calls raise exceptions" if self.is_of_exceptions else "calls return different results"
        return f"{what} than the first time, in {entries}"


class Overlap(NamedTuple):
    """The result of comparing two sets of result checksums: the entries that both cover, and any mismatch."""

    entries: range
    mismatch: Mismatch | None


class ResultChecksums:
    """
    Detects a wrong replay of the log, by comparing running checksums of the commands' results with stored ones.

    :ivar stops: the log indexes that have a stored checksum, in order. Stop applying at each, and call `compare`.
    :ivar stored: the last record that was exported, or loaded from disk; None if there is none.
    """

    def __init__(self, read: Callable[[], Sums | None]) -> None:
        self.is_kept = read() is not None
        self.stops: list[int] = []
        self.stored: Checkpoints | None = None
        self._read = read
        self._expected: Sequence[Checkpoints] = ()
        self._sums_at: dict[int, Sums] = {}
        self._recent: deque[tuple[int, Sums]] = deque(maxlen=RECENT_RUNS)
        self.add_checkpoint(0)

    def load(self, data: bytes) -> None:
        """Load the record that this server stored before its restart."""
        self.stored = decode(data)

    def expect(self, records: Sequence[Checkpoints]) -> None:
        """Set the stored checksums that the coming replay must reproduce. Call this before the state is restored."""
        self._expected = records if self.is_kept else ()
        self.restored(0)

    def restored(self, origin: int) -> None:
        """
        Restart the recording of result checksums at `origin`, the last entry of the snapshot that was just restored.

        If the checksums stored before the restart have a checkpoint at that entry, their earlier checkpoints are kept
        too.
        """
        self._sums_at = {}
        self.forget(origin, origin)
        # Update the list in place, since `State.stops` refers to the same list.
        self.stops[:] = sorted({index for record in self._expected for index in record.sums_at if index > origin})
        for record in self._expected:
            if origin in record.sums_at:
                offset = _minus(record.sums_at[origin], self._sums_at[origin])
                self._sums_at |= {
                    index: _minus(sums, offset) for index, sums in record.sums_at.items() if index < origin
                }

    def forget(self, changed_index: int, index: int) -> None:
        """
        Drop the result checksums of all calls so far, because code other than the active code may have computed them.

        `changed_index` is the entry of the last call, and `index` is the entry that was just applied.
        """
        self._sums_at = {at: sums for at, sums in self._sums_at.items() if at >= changed_index}
        self._recent.clear()
        self.add_checkpoint(index)

    def add_checkpoint(self, index: int) -> None:
        """
        Record the machine's current result checksums as a checkpoint for `index`, the entry that was just applied.
        """
        if (sums := self._read()) is not None:
            self._sums_at[index] = sums[0] & _MASK, sums[1] & _MASK
            self._recent.append((index, sums))

    def remember(self, index: int) -> None:
        """Cache the current checksums in memory, in case a peer sends its own for `index`, the entry just applied."""
        self._recent.append((index, self._read() or (0, 0)))

    def compare(self) -> Mismatch | None:
        """
        Compare the replay's checksums with the stored ones. Return the entries that differ, or None.

        Call this right after applying entry `stops[0]`, the next entry that has a stored checksum.
        """
        index = self.stops.pop(0)
        own = self._sums_at
        found = []
        self.add_checkpoint(index)
        for sums_at in (record.sums_at for record in self._expected if index in record.sums_at):
            if (begin := max((each for each in sums_at if each < index and each in own), default=None)) is not None:
                then = _minus(sums_at[index], sums_at[begin])
                now = _minus(own[index], own[begin])
                found += [Mismatch(then[0] != now[0], begin + 1, index)] * (then != now)
        return max(found, default=None)

    def export(self, cluster_id: str, term: int, index: int) -> Checkpoints:
        """Return the result checksums up to the entry that was just applied, to store them or to send them to peers."""
        raised, results = sums = self._read() or (0, 0)
        self._recent.append((index, sums))
        self._expected = ()
        self.stored = Checkpoints(cluster_id, term, index, {**self._sums_at, index: (raised & _MASK, results & _MASK)})
        return self.stored

    def agrees_with(self, record: Checkpoints) -> bool:
        """Return whether this server has computed the same checksums as a peer's record. False if that is unknown."""
        return self.overlap(record) == (range(min(record.sums_at, default=0) + 1, record.index + 1), None)

    def overlap(self, record: Checkpoints) -> Overlap:
        """Compare this server's result checksums with those in `record`, over the range of entries that both cover."""
        own = {at: sums for at in record.sums_at if (sums := self._sums_at.get(at) or self._sums_after(at))}
        if not own:
            return Overlap(range(0), None)
        begin = min(own)
        end = max(own)
        then = _minus(record.sums_at[end], record.sums_at[begin])
        now = _minus(own[end], own[begin])
        return Overlap(range(begin + 1, end + 1), None if then == now else Mismatch(then[0] != now[0], begin + 1, end))

    def _sums_after(self, index: int) -> Sums | None:
        recent = self._recent
        if (at := bisect_left(recent, (index,))) == len(recent):
            return None
        found, sums = recent[at]
        return sums if found == index or (at > 0 and recent[at - 1][1] == sums) else None

    def prune(self, digest_index: int) -> None:
        """
        Drop the checkpoints before entry `digest_index`, because a hash of the whole state at that entry supersedes
        them.

        Keep at most `MAX_CHECKPOINTS` of the rest.
        """
        kept = sorted(index for index in self._sums_at if index >= digest_index)
        # Keep the oldest checkpoint, since the other servers have it too.
        self._sums_at = {index: self._sums_at[index] for index in kept[:1] + kept[1 - MAX_CHECKPOINTS :]}


def _minus(left: Sums, right: Sums) -> Sums:
    return (left[0] - right[0]) & _MASK, (left[1] - right[1]) & _MASK
