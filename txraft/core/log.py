"""
The replicated log, in memory.

It is stored in columns: one list with all commands, and runs of entries with the same term, kind and times. So no
method loops over entries in Python. The first entry has index 1, as in the paper. Index 0 means "before the first
entry".

Each single call creates a run of its own, so the runs' fields are stored in arrays instead of objects.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import reduce
from itertools import accumulate

from txraft.core.chain import Chain, Mark, encode_marks, extended, unwound
from txraft.core.errors import TwoHistories

UNREACHABLE = 1 << 62
"""No cluster reaches this term, index or time in ms. A message or a file that names it is forged or broken."""

ENTRY_OVERHEAD_BYTES = 8
"""Added to each command's length when sizes are counted, so that empty commands aren't free."""

RUN_OVERHEAD_BYTES = 1024
"""
Added for each run of a message after the first. A slowly growing log has many short runs, and each costs both servers
as much time as a few KiB of commands.
"""


class EntryKind(IntEnum):
    """What an entry is for, numbered as on the wire."""

    COMMAND = 0
    NOOP = 1
    CONFIGURATION = 2
    SESSION = 3
    CHECK = 4


_NOOP = EntryKind.NOOP


@dataclass(slots=True)
class EntryRun:
    """
    Consecutive entries with the same term, kind and times. The same entries may be split into runs in another way.

    `time_ms` is the time of day when a leader appended them. `elapsed_ms` is the cluster's elapsed time then, or 0 if
    it wasn't counted yet; see `Raft.elapsed_ms`.

    `encoded` belongs to the codec, which stores the run's encoding there. None before that. The core doesn't use it.
    """

    first_index: int
    term: int
    kind: EntryKind
    time_ms: int
    commands: list[bytes]
    elapsed_ms: int = 0
    encoded: bytes | None = field(default=None, compare=False, repr=False)

    @property
    def last_index(self) -> int:
        return self.first_index + len(self.commands) - 1

    @property
    def is_noop(self) -> bool:
        return self.kind == _NOOP

    def starting_at(self, index: int) -> EntryRun:
        """Return the part from `index` on, or `self` if that is the whole run."""
        if index <= self.first_index:
            return self
        return self.having(index, self.commands[index - self.first_index :])

    def before(self, index: int) -> EntryRun:
        """Return the part before `index`, which is greater than `first_index`, or `self` if that is the whole run."""
        if index > self.last_index:
            return self
        return self.having(self.first_index, self.commands[: index - self.first_index])

    def having(self, first_index: int, commands: list[bytes], kind: EntryKind | None = None) -> EntryRun:
        """Return a run of other commands with this run's term and times, and with its kind unless `kind` is given."""
        return EntryRun(
            first_index, self.term, self.kind if kind is None else kind, self.time_ms, commands, self.elapsed_ms
        )


@dataclass(slots=True, init=False)
class LogSlice:
    """
    The entries `[first_index, stop_index)` of a log, as runs. Immutable.

    An empty slice has no runs, `stop_index == first_index`, and `last_index == first_index - 1`.
    """

    first_index: int
    runs: tuple[EntryRun, ...]
    stop_index: int
    last_index: int

    def __init__(self, first_index: int, runs: Sequence[EntryRun] = ()) -> None:
        self.first_index = first_index
        self.runs = tuple(runs)
        self.last_index = self.runs[-1].last_index if self.runs else first_index - 1
        self.stop_index = self.last_index + 1

    def __len__(self) -> int:
        return self.stop_index - self.first_index


def is_contiguous(entries: LogSlice, prev_log_index: int, prev_log_term: int) -> bool:
    """Return whether `entries` follow the previous entry without a gap, and terms and times never decrease."""
    index = prev_log_index
    term = prev_log_term
    time_ms = 0
    elapsed_ms = 0
    for run in entries.runs:
        if run.first_index != index + 1 or not run.commands or run.term < term:
            return False
        if run.time_ms < time_ms or run.elapsed_ms < elapsed_ms:
            return False
        index = run.last_index
        term = run.term
        time_ms = run.time_ms
        elapsed_ms = run.elapsed_ms
    return entries.first_index == prev_log_index + 1


_Stamp = tuple[int, int, int, int]
"""The term, kind, `time_ms` and `elapsed_ms` of a run of the log."""

_TERM, _KIND, _TIME_MS, _ELAPSED_MS = range(4)
_KINDS = tuple(EntryKind)

_SCANNED_ENTRIES = 256


class Log:
    """
    The Raft log in memory: the entries after `base_index`. Earlier entries are only in a snapshot; 0 if there are none.

    Entries up to `written_index` were handed to the disk (see `take_unwritten`). Those up to `durable_index` are on it
    (see `made_durable`).
    """

    def __init__(
        self, base_index: int = 0, base_term: int = 0, base_time_ms: int = 0, base_elapsed_ms: int = 0
    ) -> None:
        self.base_index = base_index
        self.base_term = base_term
        self._base: _Stamp = (base_term, 0, base_time_ms, base_elapsed_ms)
        """The stamp of the entry at `base_index`. Its kind doesn't count."""
        self.last_index = base_index
        self.durable_index = base_index
        self.written_index = base_index
        self.added_bytes = 0
        """The size of all entries that were ever added, as `bytes_between` counts it."""
        self.chain = Chain()
        self._commands: list[bytes] = []
        # One item for each run. A single write adds a run, and as objects its numbers would outweigh its command.
        self._firsts = array("Q")
        self._terms = array("Q")
        self._kinds = bytearray()
        self._times_ms = array("Q")
        self._elapsed_ms = array("Q")
        self._last = self._base
        """The stamp of the entry at `last_index`."""
        self._cached_slice: tuple[LogSlice, int, int] | None = None
        """The entries that were last appended or sliced, their `weight`, and the limit that cut them short, or 0."""
        self._received: list[EntryRun] = []
        """The last runs of the log, if they were received since `take_unwritten`. The disk gets their encoding."""

    @property
    def first_index(self) -> int:
        """The index of the first entry in memory; `last_index + 1` if there is none."""
        return self.base_index + 1

    @property
    def last_term(self) -> int:
        return self._last[_TERM]

    @property
    def last_time_ms(self) -> int:
        return self._last[_TIME_MS]

    @property
    def last_elapsed_ms(self) -> int:
        return self._last[_ELAPSED_MS]

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index`; 0 at index 0, None if the log doesn't have it. Cost: one bisect."""
        if not self.base_index < index <= self.last_index:
            return self.base_term if index == self.base_index else None
        firsts = self._firsts
        # Most questions are about the last two runs. A bisect would touch memory all over a long log.
        at = -1 if index >= firsts[-1] else -2 if index >= firsts[-2] else bisect_right(firsts, index) - 1
        return self._terms[at]

    def time_ms(self, index: int) -> int:
        """Return when a leader appended the entry at `index`, in ms since 1970. It must be here or at `base_index`."""
        return self._stamp_at(index)[_TIME_MS]

    def elapsed_ms(self, index: int) -> int:
        """Return the cluster's elapsed time at the entry `index`, which must be in the log or at `base_index`."""
        return self._stamp_at(index)[_ELAPSED_MS]

    def kind(self, index: int) -> EntryKind:
        """Return the kind of the entry at `index`, which must be here."""
        return _KINDS[self._stamp_at(index)[_KIND]]

    def has_commands(self) -> bool:
        """Return whether a client's command is in memory. Cost: a search in C."""
        return EntryKind.COMMAND in self._kinds or EntryKind.SESSION in self._kinds

    def first_command_after(self, index: int) -> int | None:
        """Return the index of the first client's command in memory after `index`, or None. Cost: a search in C."""
        first_index = max(index, self.base_index) + 1
        found = (next(self.entries_of(kind, first_index), None) for kind in (EntryKind.COMMAND, EntryKind.SESSION))
        return min((each[0] for each in found if each), default=None)

    def last_command_index(self) -> int:
        """Return the index of the last client's command in memory; 0 if there is none. Cost: a search in C."""
        at = max(self._kinds.rfind(EntryKind.COMMAND), self._kinds.rfind(EntryKind.SESSION))
        if at < 0:
            return 0
        return self._firsts[at + 1] - 1 if at + 1 < len(self._firsts) else self.last_index

    def command(self, index: int) -> bytes:
        """Return the command of the entry at `index`, which must be here."""
        assert self.base_index < index <= self.last_index, (self.base_index, index, self.last_index)
        return self._commands[index - self.base_index - 1]

    def checksum(self, index: int) -> int:
        """
        Return the checksum of the entries up to `index`, or 0 if it is missing. See `txraft.core.chain`.

        Cost: nothing at the end of the log. Elsewhere a bisect, and at most a pass in C over what one append has added.
        """
        if index == self.last_index:
            return self.chain.last
        if not self.base_index <= index < self.last_index:
            return 0
        known_index, checksum = self.chain.nearest(index)
        if known_index < index:
            checksum = reduce(extended, self.scan(known_index + 1, index + 1), checksum)
            self.chain.remember(index, checksum)
        return checksum

    def chain_state(self, index: int) -> bytes:
        """Return the log checksums to store in a snapshot that ends at `index`; empty if they hadn't begun there."""
        checksum = self.checksum(index)
        term = self.term(index) or 0
        return encode_marks([*self.chain.starts_up_to(index), Mark(index, term, checksum)]) if checksum else b""

    def resume_chain(self, index: int, state: bytes) -> None:
        """Compute the checksums from the `chain_state` of a snapshot that ends at `index`."""
        self.chain = Chain(state)
        term = self.term(index)
        if state and self.base_index < index:
            # Without a checksum, a follower with another history would take these entries.
            self.chain.remember(self.base_index, unwound(self.chain.last, self.scan(self.base_index + 1, index + 1)))
        for run in self.scan(index + 1, self.last_index + 1):
            self.chain.extend(run, begins_term=run.term != term)
            term = run.term

    def _stamp_at(self, index: int) -> _Stamp:
        if index == self.base_index:
            return self._base
        at = bisect_right(self._firsts, index) - 1
        return self._terms[at], self._kinds[at], self._times_ms[at], self._elapsed_ms[at]

    def _drop_runs(self, start: int, stop: int) -> None:
        for column in (self._firsts, self._terms, self._kinds, self._times_ms, self._elapsed_ms):
            del column[start:stop]

    def load(self, runs: Iterable[EntryRun]) -> None:
        """Append the runs that a start has found on disk. They count as durable."""
        for run in runs:
            self.extend(run)
            self._received.clear()
        self.written_index = self.durable_index = self.last_index

    def append(self, term: int, kind: EntryKind, time_ms: int, commands: Sequence[bytes], elapsed_ms: int = 0) -> int:
        """
        Append new entries, as a leader does. Return the index of the first one.

        If a time is before the last entry's, they get that one, so that time never goes back.
        Cost: list.extend; a new run only if term, kind or times differ from the last entry's.
        """
        first_index = self.last_index + 1
        last = self._last
        time_ms = max(time_ms, last[_TIME_MS])
        elapsed_ms = max(elapsed_ms, last[_ELAPSED_MS])
        run = EntryRun(first_index, term, kind, time_ms, list(commands), elapsed_ms)
        # Peers and the disk ask for just these entries next.
        self._cached_slice = LogSlice(first_index, (run,)), self.extend(run), 0
        # Unlike received runs, these may be too many for one write.
        self._received = []
        return first_index

    def extend(self, run: EntryRun) -> int:
        """Append a run, which must begin right after the last entry. Return its size, as `bytes_between` counts it."""
        self._received.append(run)
        last = self._last
        if run.elapsed_ms < last[_ELAPSED_MS]:
            # Tools that change a stopped server's log append entries with 0.
            run = EntryRun(run.first_index, run.term, run.kind, run.time_ms, run.commands, last[_ELAPSED_MS])
        first_index = run.first_index
        commands = run.commands
        assert first_index == self.last_index + 1 and commands, (first_index, self.last_index, len(commands))
        assert run.term >= last[_TERM], (run.term, last[_TERM])
        self.chain.extend(run, run.term != last[_TERM])
        stamp = (run.term, int(run.kind), run.time_ms, run.elapsed_ms)
        if stamp != last or not self._firsts:
            self._last = stamp
            self._firsts.append(first_index)
            self._terms.append(run.term)
            self._kinds.append(run.kind)
            self._times_ms.append(run.time_ms)
            self._elapsed_ms.append(run.elapsed_ms)
        self._commands.extend(commands)
        self.last_index += len(commands)
        size = sum(map(len, commands)) + ENTRY_OVERHEAD_BYTES * len(commands)
        self.added_bytes += size
        return size

    def truncate(self, last_index: int) -> None:
        """Drop all entries after `last_index`, also durable ones."""
        assert self.base_index <= last_index <= self.last_index, (self.base_index, last_index, self.last_index)
        self.chain.truncate(last_index, self.checksum(last_index))
        del self._commands[last_index - self.base_index :]
        self._drop_runs(bisect_right(self._firsts, last_index), len(self._firsts))
        self._last = self._stamp_at(last_index)
        self.last_index = last_index
        self.durable_index = min(self.durable_index, last_index)
        self.written_index = min(self.written_index, last_index)
        self._cached_slice = None
        self._received = []

    def compact(self, index: int) -> None:
        """Drop the entries up to `index`, since a durable snapshot has them. Keep the term and times at `index`."""
        assert self.base_index < index <= self.durable_index, (self.base_index, index, self.durable_index)
        self.checksum(index)
        self.chain.compact(index)
        at = bisect_right(self._firsts, index) - 1
        stamp = self._stamp_at(index)
        stop = self._firsts[at + 1] if at + 1 < len(self._firsts) else self.last_index + 1
        gone = at if index + 1 < stop else at + 1
        self._drop_runs(0, gone)
        if gone == at:
            self._firsts[0] = index + 1
        del self._commands[: index - self.base_index]
        if self._cached_slice is not None and self._cached_slice[0].first_index <= index:
            self._cached_slice = None  # free its memory
        self.base_index = index
        self.base_term = stamp[_TERM]
        self._base = stamp

    def reset(self, base_index: int, base_term: int, base_time_ms: int, base_elapsed_ms: int = 0) -> None:
        """Drop the whole log, and continue after a snapshot that ends with this entry."""
        self.chain = Chain()
        self._commands = []
        self._drop_runs(0, len(self._firsts))
        self._cached_slice = None
        self._received = []
        self.base_index = base_index
        self.base_term = base_term
        self._last = self._base = (base_term, 0, base_time_ms, base_elapsed_ms)
        self.last_index = self.durable_index = self.written_index = base_index

    def matches(self, index: int, term: int) -> bool:
        """
        Return whether the entry at `index` has this term: the consistency check of paper §5.3.

        True below `base_index`, since these entries are committed, and every leader has them. Paper §7.
        """
        return index < self.base_index or self.term(index) == term

    def first_conflict(self, entries: LogSlice) -> int | None:
        """
        Return the first index at which `entries` differ from this log, or None if the log has all of them.

        `entries` begin at or before `last_index + 1`. An index after `last_index` counts as different. Entries up to
        `base_index` are committed, and so equal.
        Cost: one step per run of both, nothing per entry.
        Source: paper §5.3 (entries with equal index and term are equal); Figure 2, AppendEntries receiver, step 3.
        """
        if entries.first_index > self.last_index:
            return entries.first_index if entries.runs else None
        for run in entries.runs:
            index = max(run.first_index, self.base_index + 1)
            stop = run.last_index + 1
            while index < stop:
                if self.term(index) != run.term:
                    return index
                at = bisect_right(self._firsts, index)
                index = self._firsts[at] if at < len(self._firsts) else self.last_index + 1
        return None

    def merge(self, entries: LogSlice, commit_index: int) -> int | None:
        """
        Store `entries`, and truncate the log only if one of its own conflicts. Return the first changed index.

        Return None if the log had all of them. Then later entries stay, too, since the message may be an old one.

        :raises TwoHistories: the difference is at or below `commit_index`.
        Source: paper, Figure 2, AppendEntries receiver, steps 3 and 4.
        """
        conflict = self.first_conflict(entries)
        if conflict is None:
            return None
        if conflict <= commit_index:
            raise TwoHistories(
                f"entry {conflict} of term {self.term(conflict)} is committed here, but the leader has another"
            )
        if conflict <= self.last_index:
            self.truncate(conflict - 1)
        for run in entries.runs:
            if run.first_index >= conflict:
                self.extend(run)
            elif run.last_index >= conflict:
                self.extend(run.starting_at(conflict))
        return conflict

    def conflict_hint(self, prev_log_index: int, prev_log_term: int) -> tuple[int, int]:
        """
        Return index and term of the last entry up to `prev_log_index` that the other server's log may have, too.

        That is the last entry whose term is at most `prev_log_term`. The follower and the leader both use this after a
        refusal, so that each exchange skips a whole term. Paper §5.3, last part.
        Below `base_index` the terms are unknown. Then the index is `prev_log_index`, and the term 0.
        """
        index = min(prev_log_index, self.last_index)
        if index < self.base_index:
            return index, 0
        while index > self.base_index:
            at = bisect_right(self._firsts, index) - 1
            if (term := self._terms[at]) <= prev_log_term:
                return index, term
            index = self._firsts[at] - 1
        return self.base_index, self.base_term

    def slice(self, first_index: int, max_bytes: int) -> LogSlice:
        """
        Return the entries from `first_index` on, at most `max_bytes` by `weight`, but at least one if there are any.

        Calls for the same entries return the same object, which is then encoded once for all peers and the disk.
        Cost: one step per run, and passes in C over the commands' lengths.
        """
        if self._cached_slice is not None:
            entries, weight, cut_at = self._cached_slice
            is_rest = entries.last_index == self.last_index and (weight <= max_bytes or self.last_index == first_index)
            if entries.first_index == first_index and (is_rest or 0 < cut_at == max_bytes):
                return entries
        entries = LogSlice(first_index, self.runs(first_index, self._stop_within(first_index, max_bytes)))
        self._cached_slice = entries, self.weight(entries), max_bytes if entries.last_index < self.last_index else 0
        return entries

    def _stop_within(self, first_index: int, max_bytes: int) -> int:
        index = first_index
        at = bisect_right(self._firsts, first_index)
        while index <= self.last_index:
            stop = self._firsts[at] if at < len(self._firsts) else self.last_index + 1
            size = self.bytes_between(index, stop)
            if size > max_bytes:
                return max(first_index + 1, index + self._count_within(index, stop, max_bytes))
            max_bytes -= size + RUN_OVERHEAD_BYTES
            index = stop
            at = at + 1
        return index

    def _count_within(self, first_index: int, stop_index: int, max_bytes: int) -> int:
        """Return how many of the entries `[first_index, stop_index)` fit into `max_bytes`."""
        start = first_index - self.base_index - 1
        stop = stop_index - self.base_index - 1
        lengths = map(len, self._commands[start:stop])
        return bisect_right(list(accumulate(map(ENTRY_OVERHEAD_BYTES.__add__, lengths))), max_bytes)

    def weight(self, entries: LogSlice) -> int:
        """Return the entries' size for flow control, with an overhead for each entry and each run after the first."""
        if self._cached_slice is not None and self._cached_slice[0] is entries:
            return self._cached_slice[1]
        more_runs = max(0, len(entries.runs) - 1)
        return self.bytes_between(entries.first_index, entries.stop_index) + RUN_OVERHEAD_BYTES * more_runs

    def bytes_between(self, first_index: int, stop_index: int) -> int:
        """Return the size of the entries `[first_index, stop_index)`, with `ENTRY_OVERHEAD_BYTES` for each."""
        start = first_index - self.base_index - 1
        stop = stop_index - self.base_index - 1
        return sum(map(len, self._commands[start:stop])) + ENTRY_OVERHEAD_BYTES * (stop - start)

    def runs(self, first_index: int, stop_index: int) -> list[EntryRun]:
        """Return the entries `[first_index, stop_index)` as new runs. All of them must be here."""
        assert self.base_index < first_index <= stop_index <= self.last_index + 1, (first_index, stop_index)
        runs: list[EntryRun] = []
        firsts = self._firsts
        last_at = len(firsts) - 1
        at = last_at if firsts and first_index >= firsts[-1] else bisect_right(firsts, first_index) - 1
        offset = self.base_index + 1
        index = first_index
        while index < stop_index:
            stop = min(stop_index, firsts[at + 1]) if at < last_at else stop_index
            commands = self._commands[index - offset : stop - offset]
            kind = _KINDS[self._kinds[at]]
            runs.append(EntryRun(index, self._terms[at], kind, self._times_ms[at], commands, self._elapsed_ms[at]))
            index = stop
            at += 1
        return runs

    def scan(self, first_index: int, stop_index: int) -> Iterator[EntryRun]:
        """
        Yield the entries `[first_index, stop_index)` in small batches, to save memory. Don't change the log meanwhile.
        """
        for index in range(first_index, stop_index, _SCANNED_ENTRIES):
            yield from self.runs(index, min(index + _SCANNED_ENTRIES, stop_index))

    def entries_of(self, kind: EntryKind, first_index: int) -> Iterator[tuple[int, bytes]]:
        """
        Yield the index and the command of each entry of this kind, from `first_index` on, which is after `base_index`.

        The log must not change meanwhile. Cost: for the other kinds, only a search in C through one byte for each run.
        """
        assert first_index > self.base_index, (first_index, self.base_index)
        firsts = self._firsts
        at = max(0, bisect_right(firsts, first_index) - 1)
        while (at := self._kinds.find(kind, at)) >= 0:
            stop_index = firsts[at + 1] if at + 1 < len(firsts) else self.last_index + 1
            for index in range(max(first_index, firsts[at]), stop_index):
                yield index, self._commands[index - self.base_index - 1]
            at += 1

    def take_unwritten(self, max_bytes: int = UNREACHABLE) -> list[EntryRun]:
        """
        Return the entries to write next, about `max_bytes` at most, but at least one if there are any.

        Runs that were received or sent are reused, since they are already encoded. Received runs ignore `max_bytes`,
        because they have their own limit.
        """
        first_index = self.written_index + 1
        received, self._received = self._received, []
        if first_index > self.last_index:
            return []
        if received and received[0].first_index == first_index:
            self.written_index = self.last_index
            return received
        entries = self.slice(first_index, max_bytes)
        self.written_index = entries.last_index
        return list(entries.runs)

    def not_written(self) -> None:
        """Mark the entries of the last `take_unwritten` as unwritten again, since the disk was full."""
        self.written_index = self.durable_index

    def made_durable(self, last_index: int, last_term: int) -> None:
        """
        Record that a write has finished. It ended at `last_index`, with an entry of `last_term`.

        If the entry there has another term now, it was replaced during the write, and `durable_index` stays.
        """
        if self.term(last_index) == last_term:
            self.durable_index = max(self.durable_index, last_index)
