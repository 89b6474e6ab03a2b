"""
Pending client proposals, which wait until their entries are applied.

On a server that doesn't lead, they also wait for the leader's response, and have a deadline. See
`txraft.node.requests.forwarding`. Times are in seconds of the node's clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any

import msgspec
from twisted.internet.defer import Deferred

from txraft.core.log import ENTRY_OVERHEAD_BYTES, EntryKind, EntryRun
from txraft.errors import OutcomeUnknown
from txraft.node.meters import Meters
from txraft.node.requests.waiters import OnlyHere, Waiter, tell

LARGE_BATCH = 64
"""A batch with this many commands is appended immediately, since its fixed cost is then comparatively small."""

GATHER_TURNS = 4
"""While no disk write is running, a batch may grow for this many reactor turns."""


class Relayed(msgspec.Struct):
    """The waiter for commands that a follower has forwarded. The follower gets the results from its own machine."""

    errback: Callable[[Exception], None]

    def callback(self, results: object) -> None:
        pass


class Many(msgspec.Struct, eq=False):
    """
    The waiter for several commands that were proposed together. `results` grows as they are applied.

    :ivar queued_s: how long they waited in a busy server's queue before they were submitted. See `Meters`.
    """

    missing: int
    deferred: Waiter
    results: list[object] = msgspec.field(default_factory=list)
    queued_s: float = 0.0


class _Single(msgspec.Struct):
    """Adapts a single command's waiter to `Many`, by unwrapping the one-item list of results."""

    waiter: Waiter

    def callback(self, results: list[object]) -> None:
        self.waiter.callback(results[0])

    def errback(self, error: Exception) -> None:
        self.waiter.errback(error)


_Waiter = Waiter | Many


def _count(waiter: _Waiter) -> int:
    """Return how many results the waiter is still waiting for."""
    return waiter.missing if isinstance(waiter, Many) else 1


def _deferred(waiter: _Waiter) -> Waiter:
    return waiter.deferred if isinstance(waiter, Many) else waiter


def _fail(waiter: _Waiter, error: Exception, meters: Meters) -> None:
    meters.proposals_failed(error, _count(waiter))
    tell(_deferred(waiter).errback, error)


@dataclass(slots=True, eq=False)
class Batch:
    """
    Proposals that are forwarded to the leader together: commands in runs of one kind, and their waiters in order.

    :ivar size: the size that the commands have in the log, in bytes.
    :ivar deadline: when the proposals time out.
    :ivar after_index: if the leader has appended the commands, their indexes are higher than this.
    :ivar began: when the first command arrived.
    """

    deadline: float
    began: float = 0.0
    _meters: Meters = field(default_factory=Meters)
    after_index: int = 0
    size: int = 0
    runs: list[tuple[EntryKind, list[bytes]]] = field(default_factory=list)
    waiters: deque[_Waiter] = field(default_factory=deque)

    @property
    def count(self) -> int:
        """The number of commands."""
        return sum(len(commands) for _, commands in self.runs)

    def add(self, kind: EntryKind, commands: Sequence[bytes], waiters: Sequence[_Waiter], size: int) -> None:
        """Append commands and their waiters to the batch. `size` is the commands' total size in the log."""
        if self.runs and self.runs[-1][0] is kind:
            self.runs[-1][1].extend(commands)
        else:
            self.runs.append((kind, list(commands)))
        self.waiters += waiters
        self.size += size

    def merge(self, batch: Batch) -> None:
        """Merge another batch's proposals into this batch."""
        for kind, commands in batch.runs:
            self.add(kind, commands, (), 0)
        self.waiters += batch.waiters
        self.size += batch.size

    def fail(self, error: Exception) -> None:
        """Fail all proposals."""
        waiters, self.waiters = self.waiters, deque()
        for waiter in waiters:
            _fail(waiter, error, self._meters)


class _Appended(msgspec.Struct, eq=False):
    """
    A batch that has been appended to the log: the waiters for its entries, in log order.

    The first waiter is waiting for the entry at `next_index`. All entries belong to `term`. The batch has a `deadline`
    only if it went through the outbox, as when another server appended it.
    """

    next_index: int
    term: int
    waiters: deque[_Waiter]
    began: float
    _meters: Meters
    deadline: float = inf

    def answer(self, run: EntryRun, results: Sequence[object]) -> None:
        """
        Deliver the results to the proposals whose entries are in `run`.

        A callback may cause a reentrant call of `end`, so `next_index` and `waiters` are updated before each callback.
        """
        waiters = self.waiters
        first_index = run.first_index
        at = self.next_index - first_index
        stop = len(results)
        start = at
        waited_s = self._meters.seconds() - self.began
        while waiters and at < stop:
            waiter = waiters[0]
            if isinstance(waiter, Many):
                part = results[at : at + waiter.missing]
                waiter.results += part
                waiter.missing -= len(part)
                at += len(part)
                if waiter.queued_s:
                    self._meters.applied.add(waited_s + waiter.queued_s, len(part))
                    start += len(part)  # Don't count these results again below.
                self.next_index = first_index + at
                if not waiter.missing:
                    waiters.popleft()
                    tell(waiter.deferred.callback, waiter.results)
            else:
                waiters.popleft()
                at += 1
                self.next_index = first_index + at
                tell(waiter.callback, results[at - 1])
        self._meters.applied.add(waited_s, at - start)

    def end(self, why: str, kept_index: int) -> None:
        """Fail the proposals that have an entry after `kept_index`, with `OutcomeUnknown`."""
        waiters = list(self.waiters)
        # Clear in place, because `answer` may be iterating over this deque.
        self.waiters.clear()
        index = self.next_index
        for waiter in waiters:
            first_index, index = index, index + _count(waiter)
            if index - 1 <= kept_index:
                self.waiters.append(waiter)
            else:
                _fail(waiter, OutcomeUnknown(first_index, why), self._meters)


class Proposals:
    """
    This server's pending proposals, which are waiting for their results. The object is truthy while there are any.

    Commands are first *gathered* into a batch, and then appended to the log together. Until then they have had no
    effect, so they can still be refused.

    :ivar gathered_count: the number of commands in the next batch.
    """

    def __init__(self, meters: Meters | None = None) -> None:
        self.meters = meters or Meters()
        self.gathered_count = 0
        self._began = 0.0
        """When the first of the gathered commands arrived."""
        self._kind = EntryKind.COMMAND
        self._commands: list[bytes] = []
        """The most recently gathered commands, all of the kind `_kind`."""
        self._before: list[tuple[EntryKind, list[bytes]]] = []
        """The commands that were gathered before `_commands`, by kind, in order."""
        self._turns = 0
        self._last_count = 1
        self._gathered: deque[_Waiter] = deque()
        self._appended: deque[_Appended] = deque()

    def __bool__(self) -> bool:
        return bool(self._gathered or self._appended)

    def gather_many(self, commands: Sequence[bytes], kind: EntryKind = EntryKind.COMMAND) -> Deferred[Any]:
        """Add several consecutive commands to the next batch. Fires with the list of their results."""
        waiter: Deferred[Any] = Deferred()
        self.add(commands, kind, Many(len(commands), waiter))
        return waiter

    def add(self, commands: Sequence[bytes], kind: EntryKind, waiter: _Waiter) -> None:
        """Add commands to the next batch for the log. `waiter` must be a `Many` unless there is exactly one command."""
        if kind is not self._kind:
            self._begin(kind)
        if not self._gathered:
            self._began = self.meters.seconds()
        self._commands += commands
        self.gathered_count += len(commands)
        if self.meters.queued_s:
            waiter = waiter if isinstance(waiter, Many) else Many(1, _Single(waiter))
            waiter.queued_s = self.meters.queued_s
        self._gathered.append(waiter)

    def _begin(self, kind: EntryKind) -> None:
        if self._commands:
            self._before.append((self._kind, self._commands))
        self._kind = kind
        self._commands = []

    def is_due(self, is_writing: bool) -> bool:
        """
        Return whether to append the gathered batch now. Call this once per reactor turn.

        A batch costs each server as much as dozens of commands, so a small batch waits for more. During a disk write,
        it waits until that write completes. Otherwise it waits for a few turns, as long as each turn brings more
        proposals. A single proposal doesn't wait, because there may be no others.
        """
        if self.gathered_count >= LARGE_BATCH:
            return True
        if is_writing:
            return False
        last_count, self._last_count = self._last_count, len(self._gathered)
        self._turns += 1
        return self._last_count == last_count or self._turns >= GATHER_TURNS

    def take_gathered(self) -> list[tuple[EntryKind, list[bytes]]]:
        """
        Remove and return the gathered commands, in order, as runs of one kind.

        Call `appended` next.
        """
        gathered = [*self._before, (self._kind, self._commands)] if self._commands else self._before
        self._before = []
        self._commands = []
        self.gathered_count = 0
        self._turns = 0
        self._last_count = 1
        return gathered

    def appended(self, first_index: int, term: int) -> None:
        """Record that the batch is in the log, from `first_index` on."""
        self._appended.append(_Appended(first_index, term, self._gathered, self._began, self.meters))
        self._gathered = deque()

    def refuse_gathered(self, error: Exception) -> None:
        """Fail the proposals that wait to be appended to the log, and drop their commands."""
        waiters, self._gathered = self._gathered, deque()
        self.take_gathered()
        for waiter in waiters:
            _fail(waiter, error, self.meters)

    def take_for_leader(self, refusal: Callable[[], Exception], deadline: float, max_bytes: int) -> list[Batch]:
        """
        Remove the unappended proposals, and return them in batches to forward to the leader.

        Proposals that must not be forwarded fail with `refusal()`.

        :param max_bytes: the maximum size of a batch, unless it holds a single proposal.
        """
        waiters, self._gathered = self._gathered, deque()
        commands = [(kind, command) for kind, run in self.take_gathered() for command in run]
        batches: list[Batch] = []
        refused: list[_Waiter] = []
        at = 0
        for waiter in waiters:
            part = [command for _, command in commands[at : at + _count(waiter)]]
            kind = commands[at][0]
            at = at + len(part)
            size = sum(map(len, part)) + len(part) * ENTRY_OVERHEAD_BYTES
            # Commands that were proposed together must be in one message, and the transport drops a message that is too
            # long.
            if type(_deferred(waiter)) in (OnlyHere, Relayed) or (len(part) > 1 and size > max_bytes):
                refused.append(waiter)
                continue
            if not batches or batches[-1].size + size > max_bytes:
                batches.append(Batch(deadline, self._began, self.meters))
            batches[-1].add(kind, part, (waiter,), size)
        for waiter in refused:
            _fail(waiter, refusal(), self.meters)
        return batches

    def forwarded(self, batch: Batch, first_index: int, term: int) -> None:
        """
        Record that a leader has appended a forwarded batch at `first_index`. `term` must not decrease between calls.
        """
        self._appended.append(_Appended(first_index, term, batch.waiters, batch.began, self.meters, batch.deadline))

    @property
    def answered_index(self) -> int:
        """The last log index of the proposal whose result is being delivered. Valid only in its waiter's callback."""
        return self._appended[0].next_index - 1

    def newest_committed(self, commit_index: int) -> float | None:
        """Return the arrival time of the newest pending batch that has a committed entry, or None if there is none."""
        return next((each.began for each in reversed(self._appended) if each.next_index <= commit_index), None)

    def oldest_committed(self, commit_index: int) -> float:
        """Return the arrival time of the oldest pending batch that has a committed entry, or infinity."""
        return self._appended[0].began if self._appended and self._appended[0].next_index <= commit_index else inf

    def oldest_uncommitted(self, commit_index: int) -> float:
        """Return the arrival time of the oldest appended batch that has no committed entry, or infinity."""
        return next((each.began for each in self._appended if each.next_index > commit_index), inf)

    def is_awaited(self, index: int) -> bool:
        """Return whether a client of this server waits for the entry at `index`, which is being applied."""
        for appended in self._appended:
            stop_index = appended.next_index
            if index < stop_index:
                break
            for waiter in appended.waiters:
                stop_index += _count(waiter)
                if index < stop_index:
                    return type(_deferred(waiter)) is not Relayed
        return False

    def expire(self, now: float) -> None:
        """Fail each forwarded proposal that the leader has appended, but that wasn't applied by its deadline."""
        late = [appended for appended in self._appended if appended.deadline <= now and appended.deadline < inf]
        if late:
            self._appended = deque(appended for appended in self._appended if appended not in late)
        for appended in late:
            appended.end("this server has not applied it in time", kept_index=0)

    def answer(self, run: EntryRun, results: Sequence[object]) -> None:
        """
        Answer the proposals whose entries are in `run`, which was applied.

        A proposal's entry is lost if `run` has a later term, or has an entry of another term at the proposal's index.
        Such a proposal fails with `OutcomeUnknown`.

        :param results: one for each entry of `run`; empty for entries that no client waits for.
        """
        term = run.term
        while self._appended and (self._appended[0].next_index <= run.last_index or self._appended[0].term < term):
            appended = self._appended[0]
            if appended.term != term:
                self._appended.popleft()
                appended.end("another entry replaced it", kept_index=0)
                continue
            appended.answer(run, results)
            if appended.waiters:
                return
            # A callback may have called `end`, which removes a batch without waiters.
            if self._appended and self._appended[0] is appended:
                self._appended.popleft()

    def end(self, why: str, kept_index: int) -> None:
        """
        Fail the appended proposals that have an entry after `kept_index`, with `OutcomeUnknown`.

        The other proposals keep waiting. An entry will be applied at their index, though it may not be theirs.
        """
        for appended in self._appended:
            appended.end(why, kept_index)
        self._appended = deque(appended for appended in self._appended if appended.waiters)
