"""
A compact container for the log entries that are read at startup. It uses about as little memory as the core's log.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from operator import attrgetter
from struct import Struct
from typing import overload

from txraft.core.log import EntryKind, EntryRun

_ROW = Struct("=QQBQQI")  # first index, term, kind, time, elapsed time, number of commands
_KINDS = tuple(EntryKind)


class RunList(Sequence[EntryRun]):
    """
    A compact sequence of contiguous `EntryRun`s. It behaves like a list, but creates each `EntryRun` only on access.

    A log of unbatched calls has one run per entry. As objects, these would triple its memory use, and Python couldn't
    release that memory later, since it would be interleaved with the commands.

    :ivar stop_index: the index after the last entry; 0 if there is no entry.
    """

    def __init__(self) -> None:
        self.stop_index = 0
        self._rows = bytearray()
        self._commands: list[bytes] = []

    def append(self, run: EntryRun) -> None:
        """Append a run, which must start at `stop_index` unless the list is empty."""
        count = len(run.commands)
        self._rows += _ROW.pack(run.first_index, run.term, run.kind, run.time_ms, run.elapsed_ms, count)
        self._commands += run.commands
        self.stop_index = run.first_index + count

    def pop(self) -> EntryRun:
        """Remove and return the last run."""
        run = self[-1]
        del self._rows[-_ROW.size :], self._commands[-len(run.commands) :]
        self.stop_index = run.first_index if self._rows else 0
        return run

    def drop_first_entry(self) -> None:
        """Remove the first entry, and its run if that becomes empty."""
        first_index, *stamp, count = _ROW.unpack_from(self._rows)
        self._rows[: _ROW.size] = _ROW.pack(first_index + 1, *stamp, count - 1) if count > 1 else b""
        del self._commands[0]
        if not self._rows:
            self.stop_index = 0

    def run_at(self, index: int) -> EntryRun | None:
        """Return the run that has the entry at `index`, or None."""
        count = bisect_right(self, index, key=attrgetter("first_index"))
        return self[count - 1] if count and index < self.stop_index else None

    def __len__(self) -> int:
        return len(self._rows) // _ROW.size

    def __iter__(self) -> Iterator[EntryRun]:
        return map(self._run, _ROW.iter_unpack(self._rows))

    @overload
    def __getitem__(self, at: int) -> EntryRun: ...

    @overload
    def __getitem__(self, at: slice) -> list[EntryRun]: ...

    def __getitem__(self, at: int | slice) -> EntryRun | list[EntryRun]:
        positions = range(len(self))
        if isinstance(at, slice):
            return [self[each] for each in positions[at]]
        return self._run(_ROW.unpack_from(self._rows, positions[at] * _ROW.size))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, list | RunList) and [*self] == [*other]

    def _run(self, row: tuple[int, ...]) -> EntryRun:
        first_index, term, kind, time_ms, elapsed_ms, count = row
        start = first_index - self.stop_index + len(self._commands)
        return EntryRun(first_index, term, _KINDS[kind], time_ms, self._commands[start : start + count], elapsed_ms)
