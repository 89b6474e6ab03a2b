"""
Compares the outcomes of replayed calls with those that the calls had the first time. It does no I/O.

A digest proves a replay only up to the last check. For the calls after it, a typed machine keeps two running sums: of
which calls raised which class, and of the results (`MachineExtras.outcomes`). A *mark* is a reading of the sums after
an entry. Each process counts from zero, so only the difference of two marks can be compared.

A server sets a mark at each check, activation and snapshot. Its `Checkpoints` has the marks since the last digest that
it shared with a majority. A replay pauses at each of them. For example, with marks after the entries 40 and 57, the
sums must grow by the same amounts in the entries 41 to 57.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

Sums = tuple[int, int]

MAX_MARKS = 16
"""Without digests, a note would grow with each snapshot."""

RECENT_RUNS = 8192
"""A server remembers its sums after this many runs, to compare them with the note of a server that has crashed."""

_MASK = 2**64 - 1


class Checkpoints(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """
    What a confirmed server has computed, up to the entry at `index`. It is stored and sent as a msgpack array.

    :ivar term: of that entry. With `cluster_id`, it says which log the note is about.
    :ivar marks: the sums by index, also at `index`.
    """

    cluster_id: str
    term: int
    index: int
    marks: dict[int, Sums]


_notes = msgspec.msgpack.Decoder(Checkpoints)


def decode(data: bytes) -> Checkpoints | None:
    """Return a note, or None if it is damaged or has a later format."""
    try:
        return _notes.decode(data)
    except (ValueError, RecursionError, msgspec.DecodeError):
        return None


class Mismatch(NamedTuple):
    """
    Entries whose replay differs from the first time.

    :ivar is_of_exceptions: other calls raise.
    :ivar parts: these parts of the state have another digest. With neither, only results differ.
    """

    is_of_exceptions: bool
    first_index: int
    last_index: int
    parts: tuple[str, ...] = ()

    def __str__(self) -> str:
        first, last = self.first_index, self.last_index
        entries = f"entry {last}" if first == last else f"entries {first} to {last}"
        if self.parts:
            return f"calls leave another state than before the restart, in {', '.join(self.parts)}, after {entries}"
        what = "other calls raise an exception" if self.is_of_exceptions else "calls have other results"
        return f"{what} than the first time, in {entries}"


class ResultChecksums:
    """
    The marks of one state.

    :ivar stops: the entries after which to call `compare`, in order. A run must not go past one.
    """

    def __init__(self, read: Callable[[], Sums | None]) -> None:
        self.is_kept = read() is not None
        self.stops: list[int] = []
        self._read = read
        self._notes: Sequence[Checkpoints] = ()
        self._marks: dict[int, Sums] = {}
        self._recent: deque[tuple[int, Sums]] = deque(maxlen=RECENT_RUNS)
        self.mark(0)

    def expect(self, notes: Sequence[Checkpoints]) -> None:
        """Plan to compare the replay with these notes. Call this before the state is restored."""
        self._notes = notes if self.is_kept else ()
        self.restored(0)

    def restored(self, origin: int) -> None:
        """Go on from a snapshot. A note with a mark at that snapshot gives this state its earlier marks, too."""
        self.forget(origin)
        # In place, since `State.stops` is the same list.
        self.stops[:] = sorted({index for note in self._notes for index in note.marks if index > origin})
        for note in self._notes:
            if origin in note.marks:
                offset = _minus(note.marks[origin], self._marks[origin])
                self._marks |= {index: _minus(sums, offset) for index, sums in note.marks.items() if index < origin}

    def forget(self, index: int) -> None:
        """Forget the outcomes up to the entry that was just applied. Other code may have computed them."""
        self._marks = {}
        self._recent.clear()
        self.mark(index)

    def mark(self, index: int) -> None:
        """Set a mark after the entry that was just applied."""
        if (sums := self._read()) is not None:
            self._marks[index] = sums[0] & _MASK, sums[1] & _MASK
            self._recent.append((index, sums))

    def compare(self) -> Mismatch | None:
        """Return how the outcomes differ, if they do. Call this when the first of `stops` was just applied."""
        index, own, found = self.stops.pop(0), self._marks, []
        self.mark(index)
        for marks in (note.marks for note in self._notes if index in note.marks):
            if (begin := max((each for each in marks if each < index and each in own), default=None)) is not None:
                then, now = _minus(marks[index], marks[begin]), _minus(own[index], own[begin])
                found += [Mismatch(then[0] != now[0], begin + 1, index)] * (then != now)
        return max(found, default=None)

    def note(self, cluster_id: str, term: int, index: int) -> Checkpoints:
        """Return the note for the entry that was just applied. It replaces the expected ones."""
        raised, results = sums = self._read() or (0, 0)
        self._recent.append((index, sums))
        self._notes = ()
        return Checkpoints(cluster_id, term, index, {**self._marks, index: (raised & _MASK, results & _MASK)})

    def agrees_with(self, note: Checkpoints) -> bool:
        """Return whether the entries of another server's note are known to have had the same outcomes here."""
        begin, end = min(note.marks, default=0), max(note.marks, default=0)
        before, after = self._sums_after(begin), self._sums_after(end)
        if not (note.marks and before and after):
            return False
        return _minus(after, before) == _minus(note.marks[end], note.marks[begin])

    def _sums_after(self, index: int) -> Sums | None:
        recent = self._recent
        if (at := bisect_left(recent, (index,))) == len(recent):
            return None
        found, sums = recent[at]
        return sums if found == index or (at > 0 and recent[at - 1][1] == sums) else None

    def prune(self, digest_index: int) -> None:
        """Drop the marks before a check at which a majority had this state, and those beyond `MAX_MARKS`."""
        kept = sorted(index for index in self._marks if index >= digest_index)
        # The first one stays, since the other servers have it, too.
        self._marks = {index: self._marks[index] for index in kept[:1] + kept[1 - MAX_MARKS :]}


def _minus(left: Sums, right: Sums) -> Sums:
    return (left[0] - right[0]) & _MASK, (left[1] - right[1]) & _MASK
