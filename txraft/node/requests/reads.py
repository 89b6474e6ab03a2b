"""
Pending linearizable reads.

A read waits until leadership is confirmed, and until the state machine has applied everything that was committed when
the read arrived.

On a server that doesn't lead, it also waits for the leader's response, and has a deadline. See
`txraft.node.requests.forwarding`. Times are in seconds of the node's clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any

import msgspec

from txraft.errors import Refusal
from txraft.machine_extras import Unfinished
from txraft.node.meters import Meters
from txraft.node.requests.waiters import OnlyHere, PortWaiter, Waiter, tell
from txraft.util.presence import Presence

READS_TOGETHER = 16
"""Up to this many queries from different connections run back to back before their replies are sent."""

LARGE_BYTES = 4 << 20
"""
A single query's answer above this size is delivered in the next flush, so that a heartbeat can be sent first.

Producing such an answer and sending it each take milliseconds per MB.
"""

POSTPONED = Refusal("the client must first read its earlier replies")
_PLAIN = PortWaiter()


def answer_of(query: Callable[[bytes], object], request: bytes) -> object:
    """Call `query(request)`, and return its answer, or the exception that it raised."""
    try:
        return query(request)
    except BaseException as error:
        return _as_answer(error)


def _as_answer(error: BaseException) -> Exception:
    """Return a query's exception for use as its answer. One that isn't an `Exception` becomes a `RuntimeError`."""
    if isinstance(error, Exception):
        return error
    # For example SystemExit, which argparse raises. The reactor would only log it, and this read would never complete.
    return RuntimeError(f"the query raised {error!r}")


def _is_large(answer: object) -> bool:
    return type(answer) is bytes and len(answer) > LARGE_BYTES


@dataclass(slots=True, eq=False)
class Separate(PortWaiter):
    """
    The waiter for independent queries that arrived together. They may see different states, and none waits for another.

    :ivar deliver: called with a slice of the queries' positions, and their answers. An answer may be an error.
    :ivar presence: called with the position of a query, and returns whether its caller is still waiting.
    :ivar release: called with the number of queries that need no more CPU time in this process, so that the port can
        admit others.
    """

    deliver: Callable[[slice, list[object]], None]
    first: int
    stop: int
    presence: Callable[[int], Presence] = lambda number: Presence.WAITING
    release: Callable[[int], None] | None = None

    def txraft_release(self) -> None:
        release, self.release = self.release, None
        if release is not None:
            release(self.stop - self.first)

    def txraft_presence(self) -> Presence:
        return self.presence(self.first)

    def take(self, count: int) -> Separate:
        """Split off a waiter for the first `count` queries, and return it. This waiter keeps the other queries."""
        self.first += count
        return Separate(self.deliver, self.first - count, self.first, self.presence, self.release)

    def callback(self, answers: list[object]) -> None:
        self.txraft_release()
        self.deliver(slice(self.first, self.stop), answers)

    def errback(self, error: Exception) -> None:
        self.callback([error] * (self.stop - self.first))


class _Read(msgspec.Struct, eq=False):
    """
    A pending read.

    :ivar queued_s: how long the read waited in the admission queue before it was submitted. See `Meters`.
    :ivar begun: the applied index and the answers so far, if the time slice ended before they were delivered.
    """

    requests: Sequence[bytes]
    is_many: bool
    waiter: Waiter
    queued_s: float
    begun: tuple[int, list[object]] | None = None

    def evaluate(self, applied_index: int, query: Callable[[bytes], object], is_over: Callable[[], bool]) -> list[Any]:
        """
        Run this read's remaining queries, at least one if any are left, and return all answers so far.

        Stop when `is_over` returns True, or after a query that was interrupted as too slow (`Unfinished`).
        """
        # Keep earlier answers only if the state is unchanged. No entry is applied in between, but a snapshot may have
        # replaced the state.
        answers = self.begun[1] if self.begun is not None and self.begun[0] == applied_index else []
        is_new = False
        for request in self.requests[len(answers) :]:
            if is_new and is_over():
                break
            # This inlines `answer_of`, to save a call.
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
    """
    The reads of one reactor turn, which share a read index.

    `deadline` applies while this server doesn't lead, or leads but can't commit because of `Leader.full_voters`.
    """

    reads: deque[_Read]
    deadline: float = 0.0
    began: float = 0.0


class Reads:
    """
    This server's pending linearizable reads. The object is truthy while there are any.

    A read starts as *new*. All new reads then get one read id, and the leader is *asked* to confirm that it still
    leads. Once *confirmed*, the read waits until the state machine has applied everything up to the read index. Thesis
    §6.4.

    A confirmation covers all reads with the same or a lower id. So after a leader change, it is enough to ask the new
    leader to confirm the last id.

    :ivar count: the total number of queries in all reads.
    :ivar new: the reads that no leader has been asked to confirm yet.
    :ivar confirmed: the reads that are waiting for the state machine, with their read indexes.
    :ivar last_id: the newest read id; 0 before the first one.
    :ivar round_id: the newest read id that needs a quorum round rather than the read lease; 0 once it is confirmed, or
        if there is none.
    :ivar finish: takes over a read with a slow query; see `SlowQueries.finish`.
    """

    finish: Callable[[Unfinished, Sequence[bytes], bool, Waiter], None]

    def __init__(self, meters: Meters | None = None) -> None:
        self._meters = meters or Meters()
        self.count = 0
        self.last_id = 0
        self.round_id = 0
        self.new: list[_Read] = []
        self._asked: dict[int, _ReadBatch] = {}
        """The batches that are awaiting the leader's confirmation, by read id, in ascending order."""
        self.confirmed: deque[tuple[int, _ReadBatch]] = deque()

    def __bool__(self) -> bool:
        return bool(self.new or self._asked or self.confirmed)

    def add(self, requests: Sequence[bytes], is_many: bool, waiter: Waiter) -> None:
        """
        Add a read. `waiter` gets the answer to its only request, or a list of answers if `is_many`.

        In such a list, an exception that the query raised takes the place of its answer.
        """
        self.count += len(requests)
        self.new.append(_Read(requests, is_many, waiter, self._meters.queued_s))

    def require_round(self) -> None:
        """
        Make the new reads wait for a quorum to confirm the leader, even if it has a read lease.

        Until then, the lease confirms no later reads either, because that would also confirm these reads.
        """
        self.round_id = self.last_id + 1

    def take_new(self, timeout_s: float = inf) -> int | None:
        """Group all new reads under one id, for the leader to confirm. Return the id, or None if there are none."""
        if not self.new:
            return None
        self.last_id = self.last_id + 1
        now = self._meters.seconds()
        self._asked[self.last_id] = _ReadBatch(deque(self.new), now + timeout_s, now)
        self.new = []
        return self.last_id

    @property
    def has_unconfirmed(self) -> bool:
        """Whether any reads are awaiting the leader's confirmation."""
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
        """Fail the new reads that must not be forwarded, because this server no longer leads."""
        refused = [read for read in self.new if type(read.waiter) is OnlyHere]
        if refused:
            self.new = [read for read in self.new if read not in refused]
            self._refuse(_ReadBatch(deque(refused)), refusal())

    def refuse_unconfirmed(self, error: Exception) -> None:
        """Fail the reads that are awaiting the leader's confirmation."""
        asked, self._asked = self._asked, {}
        for batch in asked.values():
            self._refuse(batch, error)

    def leadership_ended(self, kept_index: int, error: Exception) -> None:
        """
        Fail the reads that must not be forwarded, because this server has lost leadership.

        Such a read is kept if it is already confirmed, and its read index is at most `kept_index`.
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
        self.new = []
        self._asked = {}
        self.confirmed.clear()
        reads = [read for batch in batches for read in batch.reads]
        self.count -= sum(len(read.requests) for read in reads)
        for batch in batches:
            # Clear in place, because `answer` may be iterating over this deque.
            batch.reads.clear()
        return reads

    def _refuse(self, batch: _ReadBatch, error: Exception) -> None:
        reads = list(batch.reads)
        # Clear in place, because `answer` may be iterating over this deque.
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
        """Whether applying must pause, because a partly answered read needs the same state until it is delivered."""
        return bool(self.confirmed and (reads := self.confirmed[0][1].reads) and reads[0].begun is not None)

    def answer(
        self, applied_index: int, query: Callable[[bytes], object], is_over: Callable[[], bool], began: float
    ) -> None:
        """
        Answer the reads whose read index has been applied. Stop once `is_over` returns true, after at least one query.

        :param began: the current time, which the caller has just read.
        """
        meters = self._meters
        is_late = False
        while not is_late and self.confirmed and self.confirmed[0][0] <= applied_index:
            batch = self.confirmed[0][1]
            reads = batch.reads
            answered = 0
            queued_s = reads[0].queued_s if reads else 0.0
            while reads and not is_late and reads[0].queued_s == queued_s:
                read = reads[0]
                port = read.waiter if isinstance(read.waiter, PortWaiter) else _PLAIN
                # Postpone the read if its client is behind in reading replies. A lone query skips this check, since its
                # port stops reading from such a client.
                if (read.is_many or self.count > 1) and port.txraft_presence() is Presence.BEHIND:
                    self.count -= len(reads.popleft().requests)
                    tell(read.waiter.errback, POSTPONED)
                    continue
                if len(reads) > 1 and port.txraft_only_replies and read.begun is None:
                    answered += self._answer_together(reads, applied_index, query, is_over)
                    is_late = is_over()
                    continue
                answers = read.evaluate(applied_index, port.txraft_query or query, is_over)
                if len(answers) < len(read.requests) or (answers and type(answers[-1]) is Unfinished):
                    answered += self._answer_partly(reads, answers, applied_index)
                elif read.begun is None and len(answers) == 1 and _is_large(answers[0]):
                    read.begun, is_late = (applied_index, answers), True
                    break
                else:
                    reads.popleft()
                    self.count -= len(answers)
                    answered += len(answers)
                    outcome = answers if read.is_many else answers[0]
                    tell(read.waiter.errback if isinstance(outcome, Exception) else read.waiter.callback, outcome)
                is_late = self.count > 0 and is_over()
            now = meters.seconds()
            meters.reads.add(now - batch.began + queued_s, answered)
            meters.querying_s += now - began
            meters.queries_run += answered
            began = now
            if self.confirmed and not self.confirmed[0][1].reads:
                self.confirmed.popleft()

    def _answer_together(
        self, reads: deque[_Read], applied_index: int, query: Callable[[bytes], object], is_over: Callable[[], bool]
    ) -> int:
        """
        Run several queries from the head of the queue before sending their replies, for speed. Return their count.

        A system call after each query would evict the query's code from the CPU caches. This only applies to waiters
        with `txraft_only_replies`.
        """
        done: list[tuple[_Read, object]] = []
        while reads and len(done) < READS_TOGETHER:
            if not (isinstance(waiter := reads[0].waiter, PortWaiter) and waiter.txraft_only_replies):
                break
            read = reads.popleft()
            if _is_large(answer := answer_of(query, read.requests[0])):
                read.begun = applied_index, [answer]
                reads.appendleft(read)
                break
            done.append((read, answer))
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
        Handle the read at the head of the queue, after the time slice has ended or one of its queries was too slow.

        Return how many of its queries have left the queue.
        """
        read = reads[0]
        is_slow = type(answers[-1]) is Unfinished
        requests = read.requests
        waiter = read.waiter
        if not isinstance(waiter, Separate):
            if not is_slow:
                read.begun = applied_index, answers
                return 0
            reads.popleft()
            self.count -= len(requests)
            self.finish(answers[-1], requests, read.is_many, waiter)
            return len(requests)
        # Update the read before any callback, since a callback may refuse the remaining queries.
        count = len(answers)
        read.requests = requests[len(answers) :]
        quick = waiter.take(count - is_slow)
        slow = waiter.take(is_slow)
        self.count -= count
        if not read.requests:
            reads.popleft()
        if is_slow:
            self.finish(answers.pop(), requests[count - 1 : count], True, slow)
        if answers:
            tell(quick.callback, answers)
        return count
