"""
Requests of clients that wait for their answer.

A proposal waits until its entry is applied. A read waits until the leadership is confirmed, and until the state machine
has applied everything that was committed when the read arrived.

On a server that doesn't lead, both also wait for an answer from the leader, and have a deadline. See
`txraft.node.requests.forwarding`. Times are in seconds of the node's clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Protocol

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from txraft.core.log import ENTRY_OVERHEAD_BYTES, EntryKind, EntryRun
from txraft.errors import OutcomeUnknown
from txraft.machine_extras import Unfinished
from txraft.node.meters import Meters
from txraft.util.presence import Presence

LARGE_BATCH = 64
"""From this many commands on, a batch is appended at once: its fixed cost is small beside that of its commands."""

GATHER_TURNS = 4
"""While no disk write is running, a batch may grow for this many reactor turns."""

READS_TOGETHER = 16
"""So many queries of different connections run before their replies are sent."""


_log = Logger()


class Waiter(Protocol):
    """Gets the outcome of one request, once. A Deferred is a waiter, but a front end's own object is quicker."""

    def callback(self, result: Any, /) -> None: ...

    def errback(self, error: Exception, /) -> None: ...


def tell(method: Callable[[Any], None], outcome: object) -> None:
    """
    Call a method of a waiter, and log any exception. It must not stop the server or the delivery of other answers.
    """
    try:
        method(outcome)
    except Exception:
        _log.failure("cannot deliver an answer")


class OnlyHere(Deferred[Any]):
    """The Deferred of a request that fails with `NotLeader` if another server leads."""


class Relayed(msgspec.Struct):
    """The waiter for commands that a follower has forwarded. The follower gets the results from its own machine."""

    errback: Callable[[Exception], None]

    def callback(self, results: object) -> None:
        pass


class Many(msgspec.Struct, eq=False):
    """The waiter for several commands that were proposed together. `results` grows as they are applied."""

    missing: int
    deferred: Waiter
    results: list[object] = msgspec.field(default_factory=list)


_Waiter = Waiter | Many


def _count(waiter: _Waiter) -> int:
    """How many entries the waiter still waits for."""
    return waiter.missing if isinstance(waiter, Many) else 1


def _deferred(waiter: _Waiter) -> Waiter:
    return waiter.deferred if isinstance(waiter, Many) else waiter


def _fail(waiter: _Waiter, error: Exception, meters: Meters) -> None:
    meters.proposals_failed(error, _count(waiter))
    tell(_deferred(waiter).errback, error)


@dataclass(slots=True, eq=False)
class Batch:
    """
    Proposals for another leader: commands in runs of one kind, and their waiters in the same order.

    :ivar size: the bytes that the commands take in the log.
    :ivar deadline: when to give up.
    :ivar after_index: if the other leader has appended the commands, they come after this entry.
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
        """Add commands, `size` bytes in all."""
        if self.runs and self.runs[-1][0] is kind:
            self.runs[-1][1].extend(commands)
        else:
            self.runs.append((kind, list(commands)))
        self.waiters += waiters
        self.size += size

    def take_in(self, batch: Batch) -> None:
        """Add the proposals of another batch."""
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
    A batch that is in the log: the waiters for its entries, in the log's order.

    The first waiter waits for the entry at `next_index`. All entries are of `term`. There is a `deadline` if
    another server has appended them.
    """

    next_index: int
    term: int
    waiters: deque[_Waiter]
    _began: float
    _meters: Meters
    deadline: float = inf

    def answer(self, run: EntryRun, results: Sequence[object]) -> None:
        """
        Answer the proposals whose entries are in `run`.

        A callback may lead to `end`. So `next_index` and `waiters` are up to date before each callback.
        """
        waiters, first_index = self.waiters, run.first_index
        at, stop = self.next_index - first_index, len(results)
        start, waited_s = at, self._meters.seconds() - self._began
        while waiters and at < stop:
            waiter = waiters[0]
            if isinstance(waiter, Many):
                part = results[at : at + waiter.missing]
                waiter.results += part
                waiter.missing -= len(part)
                at += len(part)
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
        """Fail the proposals with an entry after `kept_index`."""
        waiters = list(self.waiters)
        # In place, because `answer` may be going through this very deque.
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
    Proposals that wait for their result. It's true while there are any.

    Commands are gathered until their batch is due, and then appended to the log together. Before that they have had no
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
        """The last gathered commands, all of `_kind`."""
        self._before: list[tuple[EntryKind, list[bytes]]] = []
        """The commands that were gathered before `_commands`, by kind, in order."""
        self._turns = 0
        self._last_count = 1
        self._gathered: deque[_Waiter] = deque()
        self._appended: deque[_Appended] = deque()

    def __bool__(self) -> bool:
        return bool(self._gathered or self._appended)

    def gather_many(self, commands: Sequence[bytes], kind: EntryKind = EntryKind.COMMAND) -> Deferred[Any]:
        """Add several commands to the next batch, next to each other. Fires with the list of their results."""
        waiter: Deferred[Any] = Deferred()
        self.add(commands, kind, Many(len(commands), waiter))
        return waiter

    def add(self, commands: Sequence[bytes], kind: EntryKind, waiter: _Waiter) -> None:
        """Add commands to the next batch. A `Waiter` is for exactly one."""
        if kind is not self._kind:
            self._begin(kind)
        if not self._gathered:
            self._began = self.meters.seconds()
        self._commands += commands
        self.gathered_count += len(commands)
        self._gathered.append(waiter)

    def _begin(self, kind: EntryKind) -> None:
        if self._commands:
            self._before.append((self._kind, self._commands))
        self._kind, self._commands = kind, []

    def is_due(self, is_writing: bool) -> bool:
        """
        Whether to append the batch now. Call this once a turn.

        A batch costs each server as much as dozens of commands, so a small batch waits for more. During a disk write it
        waits for the end of that write. Otherwise it waits for a few turns, as long as each turn brings more proposals.
        A single proposal doesn't wait, because there may be no others.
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
        Return the commands of the batch by kind, in order, and begin the next batch.

        Call `appended` next.
        """
        gathered = [*self._before, (self._kind, self._commands)] if self._commands else self._before
        self._before, self._commands = [], []
        self.gathered_count, self._turns, self._last_count = 0, 0, 1
        return gathered

    def appended(self, first_index: int, term: int) -> None:
        """Record that the batch is in the log, from `first_index` on."""
        self._appended.append(_Appended(first_index, term, self._gathered, self._began, self.meters))
        self._gathered = deque()

    def refuse_gathered(self, error: Exception) -> None:
        """Fail the proposals of the batch. It is not appended."""
        waiters, self._gathered = self._gathered, deque()
        self.take_gathered()
        for waiter in waiters:
            _fail(waiter, error, self.meters)

    def take_for_leader(self, refusal: Callable[[], Exception], deadline: float, max_bytes: int) -> list[Batch]:
        """
        Take out the gathered proposals, for another leader. Those that must not be forwarded fail with `refusal()`.

        :param max_bytes: the size of a batch, unless it is a single proposal.
        """
        waiters, self._gathered = self._gathered, deque()
        commands = [(kind, command) for kind, run in self.take_gathered() for command in run]
        batches: list[Batch] = []
        refused: list[_Waiter] = []
        at = 0
        for waiter in waiters:
            part = [command for _, command in commands[at : at + _count(waiter)]]
            kind, at = commands[at][0], at + len(part)
            size = sum(map(len, part)) + len(part) * ENTRY_OVERHEAD_BYTES
            # Several commands must be in one message, and the transport drops one that is too long.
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
        Record that a leader has appended this batch, from `first_index` on. Earlier batches have no higher `term`.
        """
        self._appended.append(_Appended(first_index, term, batch.waiters, batch.began, self.meters, batch.deadline))

    @property
    def answered_index(self) -> int:
        """The last entry of the proposal that is getting its result. Only its waiter's callback may ask."""
        return self._appended[0].next_index - 1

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
            appended.end("it was not committed in time", kept_index=0)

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
            # A callback may have led to `end`, which removes a batch without waiters.
            if self._appended and self._appended[0] is appended:
                self._appended.popleft()

    def end(self, why: str, kept_index: int) -> None:
        """
        Fail the appended proposals with an entry after `kept_index`.

        The other proposals keep waiting. An entry will be applied at their index, though it may not be theirs.
        """
        for appended in self._appended:
            appended.end(why, kept_index)
        self._appended = deque(appended for appended in self._appended if appended.waiters)


def answer_of(query: Callable[[bytes], object], request: bytes) -> object:
    """Return the answer of the state machine, or the exception that it raised."""
    try:
        return query(request)
    except BaseException as error:
        return _as_answer(error)


def _as_answer(error: BaseException) -> Exception:
    """Return the exception that takes the place of an answer."""
    if isinstance(error, Exception):
        return error
    # Such as SystemExit, which argparse raises. The reactor would log it, and this read would have no end.
    return RuntimeError(f"the query raised {error!r}")


@dataclass(slots=True, eq=False)
class Separate:
    """
    The waiter for independent queries that arrived together. They may see different states, and none waits for another.

    :ivar deliver: gets the range of some queries and their answers. An error takes the place of an answer.
    :ivar presence: gets the number of a query, and returns whether its caller still waits.
    """

    deliver: Callable[[slice, list[object]], None]
    first: int
    stop: int
    presence: Callable[[int], Presence] = lambda number: Presence.WAITING

    def txraft_presence(self) -> Presence:
        return self.presence(self.first)

    def take(self, count: int) -> Separate:
        """Return a waiter for the first queries. This one keeps the others."""
        self.first += count
        return Separate(self.deliver, self.first - count, self.first, self.presence)

    def callback(self, answers: list[object]) -> None:
        self.deliver(slice(self.first, self.stop), answers)

    def errback(self, error: Exception) -> None:
        self.callback([error] * (self.stop - self.first))


class _Read(msgspec.Struct, eq=False):
    """
    A pending read.

    :ivar begun: the applied index and the answers so far, if the slice of time ended before the last query.
    """

    requests: Sequence[bytes]
    is_many: bool
    waiter: Waiter
    begun: tuple[int, list[object]] | None = None

    def evaluate(self, applied_index: int, query: Callable[[bytes], object], is_over: Callable[[], bool]) -> list[Any]:
        """Return the answers up to the end of the slice, or up to one that is `Unfinished`. At least one is new."""
        # Keep earlier answers only if the state is unchanged. No entry is applied meanwhile, but a snapshot may have
        # replaced the state.
        answers = self.begun[1] if self.begun is not None and self.begun[0] == applied_index else []
        is_new = False
        for request in self.requests[len(answers) :]:
            if is_new and is_over():
                break
            # This is `answer_of` without the call.
            try:
                answer = query(request)
            except BaseException as error:
                answer = _as_answer(error)
            answers.append(answer)
            if type(answer) is Unfinished:
                break
            is_new = True
        return answers


class _ReadBatch(msgspec.Struct, eq=False):
    """The reads of one turn. `deadline` counts while this server doesn't lead."""

    reads: deque[_Read]
    deadline: float = 0.0
    began: float = 0.0


class Reads:
    """
    Reads that wait for their answer. It's true while there are any.

    A read begins as *new*. Then the leader is asked to confirm that it still leads, under one read id for all new
    reads. Once it has, the read waits until the state machine has applied everything up to the read index. Thesis §6.4.

    A confirmation counts for all reads with this id or a lower one. So after a change of the leader, it's enough to ask
    the new one for the last id.

    :ivar count: the number of requests in all reads.
    :ivar new: the reads that no leader was asked for yet.
    :ivar confirmed: the reads that wait for the state machine, with their indexes.
    :ivar last_id: the newest read id; 0 before the first one.
    :ivar round_id: the newest read id that no lease may confirm; 0 once that is confirmed, or if there is none.
    :ivar finish: takes over a read with a slow query; see `SlowQueries.finish`.
    """

    finish: Callable[[Unfinished, Sequence[bytes], bool, Waiter], None]

    def __init__(self, meters: Meters | None = None) -> None:
        self._meters = meters or Meters()
        self.count = 0
        self.last_id = self.round_id = 0
        self.new: list[_Read] = []
        self._asked: dict[int, _ReadBatch] = {}
        """By read id, in ascending order."""
        self.confirmed: deque[tuple[int, _ReadBatch]] = deque()

    def __bool__(self) -> bool:
        return bool(self.new or self._asked or self.confirmed)

    def add(self, requests: Sequence[bytes], is_many: bool, waiter: Waiter) -> None:
        """
        Add a read. `waiter` gets the answer to its only request, or a list of answers if `is_many`.

        In such a list, an exception that the query raised takes the place of its answer.
        """
        self.count += len(requests)
        self.new.append(_Read(requests, is_many, waiter))

    def require_round(self) -> None:
        """Let no lease confirm the new reads. Nor may it confirm later ones meanwhile, as that would confirm these."""
        self.round_id = self.last_id + 1

    def take_new(self, timeout_s: float = inf) -> int | None:
        """Return the read id under which to ask for all new reads, or None if there are none."""
        if not self.new:
            return None
        self.last_id, now = self.last_id + 1, self._meters.seconds()
        self._asked[self.last_id], self.new = _ReadBatch(deque(self.new), now + timeout_s, now), []
        return self.last_id

    @property
    def are_asked(self) -> bool:
        """Whether reads wait for a leader's confirmation."""
        return bool(self._asked)

    def confirm(self, read_id: int, index: int) -> None:
        """
        Record that a leader has confirmed the reads up to `read_id`. They are answered once `index` is applied.
        """
        if read_id >= self.round_id:
            self.round_id = 0
        while self._asked and (first_id := next(iter(self._asked))) <= read_id:
            self.confirmed.append((index, self._asked.pop(first_id)))

    def refuse_new(self, refusal: Callable[[], Exception]) -> None:
        """Fail the new reads that only this server may answer: it doesn't lead any more."""
        refused = [read for read in self.new if type(read.waiter) is OnlyHere]
        if refused:
            self.new = [read for read in self.new if read not in refused]
            self._refuse(_ReadBatch(deque(refused)), refusal())

    def refuse_asked(self, error: Exception) -> None:
        """Fail the reads that aren't confirmed."""
        asked, self._asked = self._asked, {}
        for batch in asked.values():
            self._refuse(batch, error)

    def leadership_ended(self, kept_index: int, error: Exception) -> None:
        """
        Fail the reads that only this server may answer, unless they are confirmed and wait for no entry after
        `kept_index`.
        """
        batches = [*self._asked.values(), *(batch for index, batch in self.confirmed if index > kept_index)]
        for batch in batches:
            refused = _ReadBatch(deque(read for read in batch.reads if type(read.waiter) is OnlyHere))
            for read in refused.reads:
                batch.reads.remove(read)
            self._refuse(refused, error)

    def expire(self, now: float, refusal: Callable[[], Exception]) -> None:
        """Fail the reads whose deadline has passed."""
        while self._asked and (first := next(iter(self._asked.items())))[1].deadline <= now:
            del self._asked[first[0]]
            self._refuse(first[1], refusal())
        while self.confirmed and self.confirmed[0][1].deadline <= now:
            self._refuse(self.confirmed.popleft()[1], refusal())

    def refuse_all(self, error: Exception) -> None:
        """Fail every read."""
        for read in self.take_all():
            self._meters.reads_refused += len(read.requests)
            tell(read.waiter.errback, error)

    def take_all(self) -> list[_Read]:
        """Remove and return every read. The caller must answer them."""
        batches = [_ReadBatch(deque(self.new)), *self._asked.values(), *(batch for _, batch in self.confirmed)]
        self.new, self._asked = [], {}
        self.confirmed.clear()
        reads = [read for batch in batches for read in batch.reads]
        self.count -= sum(len(read.requests) for read in reads)
        for batch in batches:
            # In place, as in `_refuse`.
            batch.reads.clear()
        return reads

    def _refuse(self, batch: _ReadBatch, error: Exception) -> None:
        reads = list(batch.reads)
        # In place, because `answer` may be going through this very deque.
        batch.reads.clear()
        for read in reads:
            self.count -= len(read.requests)
            self._meters.reads_refused += len(read.requests)
            tell(read.waiter.errback, error)

    def can_answer(self, applied_index: int) -> bool:
        """Whether a read can be answered once everything up to `applied_index` is applied."""
        return bool(self.confirmed) and self.confirmed[0][0] <= applied_index

    @property
    def holds_state(self) -> bool:
        """Whether applying must pause, because a partly answered read needs the same state for its other queries."""
        return bool(self.confirmed and (reads := self.confirmed[0][1].reads) and reads[0].begun is not None)

    def answer(self, applied_index: int, query: Callable[[bytes], object], is_over: Callable[[], bool]) -> None:
        """Answer the reads whose index is applied. Stop once `is_over` returns true, after at least one query."""
        is_late = False
        while not is_late and self.confirmed and self.confirmed[0][0] <= applied_index:
            batch = self.confirmed[0][1]
            reads, answered = batch.reads, 0
            while reads and not is_late:
                read = reads[0]
                if len(reads) > 1 and hasattr(read.waiter, "txraft_only_replies"):
                    answered += self._answer_together(reads, query, is_over)
                    is_late = is_over()
                    continue
                # The read with which a watch begins has `Watches.shared_query`.
                answers = read.evaluate(applied_index, getattr(read.waiter, "txraft_query", query), is_over)
                if len(answers) < len(read.requests) or (answers and type(answers[-1]) is Unfinished):
                    answered += self._answer_partly(reads, answers, applied_index)
                else:
                    reads.popleft()
                    self.count -= len(answers)
                    answered += len(answers)
                    if read.is_many:
                        tell(read.waiter.callback, answers)
                    else:
                        waiter = read.waiter
                        tell(waiter.errback if isinstance(answers[0], Exception) else waiter.callback, answers[0])
                is_late = self.count > 0 and is_over()
            self._meters.reads.add(self._meters.seconds() - batch.began, answered)
            if self.confirmed and not self.confirmed[0][1].reads:
                self.confirmed.popleft()

    def _answer_together(
        self, reads: deque[_Read], query: Callable[[bytes], object], is_over: Callable[[], bool]
    ) -> int:
        """
        Run the first queries, and only then send their replies. Return how many they were.

        A system call after each query would push the query's code out of the processor's caches. This is for
        waiters with `txraft_only_replies`: each has one query, and a quick `callback` that takes errors, too.
        """
        done: list[tuple[_Read, object]] = []
        while reads and len(done) < READS_TOGETHER and hasattr(reads[0].waiter, "txraft_only_replies"):
            read = reads.popleft()
            done.append((read, answer_of(query, read.requests[0])))
            if is_over():
                break
        self.count -= len(done)
        for read, answer in done:
            if type(answer) is Unfinished:
                self.finish(answer, read.requests, False, read.waiter)
            else:
                tell(read.waiter.callback, answer)
        return len(done)

    def _answer_partly(self, reads: deque[_Read], answers: list[Any], applied_index: int) -> int:
        """
        Handle a first read that lacks answers, or whose last answer is `Unfinished`. Return how many of its queries
        have left the queue.
        """
        read, is_slow = reads[0], type(answers[-1]) is Unfinished
        requests, waiter = read.requests, read.waiter
        if not isinstance(waiter, Separate):
            if not is_slow:
                read.begun = applied_index, answers
                return 0
            reads.popleft()
            self.count -= len(requests)
            self.finish(answers[-1], requests, read.is_many, waiter)
            return len(requests)
        # Update the read before any callback, since a callback may refuse the remaining queries.
        count, read.requests = len(answers), requests[len(answers) :]
        quick, slow = waiter.take(count - is_slow), waiter.take(is_slow)
        self.count -= count
        if not read.requests:
            reads.popleft()
        if is_slow:
            self.finish(answers.pop(), requests[count - 1 : count], True, slow)
        if answers:
            tell(quick.callback, answers)
        return count
