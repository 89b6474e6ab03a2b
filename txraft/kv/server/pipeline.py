"""
Submits one connection's requests to the node in batches, and sends the replies to the client in request order.

Consecutive requests of the same kind form a batch with a single Deferred: a proposal of many commands, or a read of
many queries. Reads wait for the connection's pending writes, and vice versa, so each request sees the effects of the
earlier ones.

Most clients wait for each reply. Such a *lone request* takes a fast path, with neither a batch nor a Deferred. It is
moved into a batch as soon as anything else happens on its connection.

Keys expire only when an entry is applied. So a read of a key whose deadline has passed first proposes an empty command,
whose entry carries the current time. Reads of other keys don't wait, and no read waits twice. If the entry can't be
written, for example because the disk is full, reads use this server's clock until the next entry.

No request may prevent the reactor from sending heartbeats. So long replies are formatted in chunks, only as fast as the
client reads them, and reads of collections pause while the client has too many unread replies. Searches such as KEYS
run in slices. All clients share one time slice per reactor turn; see `Turn`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from types import GeneratorType
from typing import Any

from twisted.internet.defer import Deferred, DeferredList, succeed
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.errors import CommandTooLarge, FatalError, Refusal
from txraft.frontend import Connection
from txraft.frontend.host import PortWaiter
from txraft.kv.server.batch import ALONE, MERGE_BYTES, Batch, memory_of
from txraft.kv.server.connection import Session
from txraft.kv.server.transactions import InOrder, pack_loads, uncached_scripts
from txraft.kv.store.commands import Kind
from txraft.kv.store.entries import Op, Query
from txraft.kv.store.resp import Formats, Raw
from txraft.kv.store.values import Refused
from txraft.net.tcp import write_now

WRITE_BYTES = 128 * 1024
"""
How many bytes of replies are formatted per write. The rest stays unformatted, saving memory, until the client reads.
"""

MAX_SCRIPTS = 8
"""The limit on one client's scripts in flight in the log, because even a short script may return many megabytes."""

SCRIPT_PREFIX = bytes([Query.SCRIPT])

EXPIRY_WAIT_S = 1.0
"""
The timeout for a read that is waiting for the entry that will expire a key.

Reads of other keys don't need that entry. DBSIZE, KEYS, SCAN, RANDOMKEY and read-only scripts do, because they may see
any key. After a timeout, queries expire keys by this server's own clock until the next entry is applied.
"""

_NOTHING = bytes([Op.DELETE])

# Cached, because looking up an Enum member costs as much as a function call, on every request.
_WRITE, _READ, _FIRST_COSTLY = Kind.WRITE, Kind.READ, int(Query.CALL)


class Pipeline(PortWaiter):
    """
    Tracks one connection's requests until their replies are sent, and updates the connection's flow control counters.

    :ivar is_waiting: sending of replies has been postponed to a later reactor turn.
    """

    _log = Logger()

    def __init__(self, connection: Connection, session: Session) -> None:
        self._connection = connection
        self._session = session
        self._context = session.context
        self._host = connection.host
        self._machine = session.context.machine
        self._turn = session.context.turn
        self._max_unread_bytes = connection.limits.unread_bytes
        # All batches with unsent replies, in order. `_waiting` holds those that haven't been submitted to the node yet.
        self._batches: deque[Batch] = deque()
        self._waiting: deque[Batch] = deque()
        # The last batch in `_waiting`, if new requests may still be appended to it.
        self._open: Batch | None = None
        # The connection's only request, while it has no batch. If it is moved into a batch while it is in flight at the
        # node, that batch is `_adopted`.
        self._lone: tuple[Kind, Formats, bytes] | None = None
        self._lone_bytes = 0
        self._is_lone_at_node = False
        self._adopted: Batch | None = None
        self._kind_at_node = Kind.LOCAL
        self._batches_at_node = 0
        self._scripts_at_node = 0
        self._is_submitting = False
        # The function to call once the client has read enough of its replies.
        self._stalled: Callable[[], None] | None = None
        self.is_waiting = False
        # Replies that were formatted but not yet written when the turn's time slice ran out.
        self._formatted: list[bytes] = []

    @property
    def is_empty(self) -> bool:
        """Whether all replies have been sent."""
        return not self._batches and self._lone is None

    def clear(self) -> None:
        """Forget all requests, because the connection is lost."""
        self._batches.clear()
        self._waiting.clear()

    # -- new requests

    def add(self, kind: Kind, formats: Formats, item: Any) -> None:
        """Queue `item`: an encoded request for the node or, if `kind` is LOCAL, a local command's result."""
        batch = self._open
        if (
            batch is None
            or batch.kind is not kind
            or batch.formats is not formats
            or len(batch.requests) >= batch.max_requests
        ):
            if self._lone is not None:
                self._adopt_lone()
                self.add(kind, formats, item)
                return
            is_quick = kind is _READ and item[0] < _FIRST_COSTLY
            if not self._batches and (
                kind is _WRITE
                or (is_quick and not (self._machine.deadlines and self._machine.reads_overdue_key((item,))))
            ):
                self._lone, self._is_lone_at_node = (kind, formats, item), False
                self._connection.pending += 1
                return
            batch = self._open_batch(kind, formats)
        batch.requests.append(item)
        self._connection.pending += 1

    def _open_batch(self, kind: Kind, formats: Formats) -> Batch:
        batch = self._open = Batch(kind, formats)
        self._batches.append(batch)
        self._waiting.append(batch)
        return batch

    def reply(self, result: object) -> None:
        """Queue the result of a command that this server has answered locally."""
        # If the command was HELLO, it has already changed `formats`, so its reply uses the new protocol.
        self.add(Kind.LOCAL, self._session.formats, result)

    def end_with(self, error: Exception) -> None:
        """Queue `error` as the last reply, after which the connection is closed."""
        self.reply(Refused(b"ERR " + str(error).encode()))
        self._session.is_closing = True

    def count_script(self) -> None:
        """Count the request that was just added as a script, for the `MAX_SCRIPTS` limit."""
        self._adopt_lone()
        batch = self._waiting[-1]
        batch.scripts += 1
        if batch.scripts == MAX_SCRIPTS:
            batch.max_requests = 0

    def advance(self, received_bytes: int = 0) -> None:
        """
        Submit the queued requests, and send the replies that are ready.

        :param received_bytes: the size on the wire of the requests that were just added.
        """
        if self._lone is not None and not self._is_lone_at_node:
            self._is_lone_at_node, self._lone_bytes = True, received_bytes
            self._connection.pending_bytes += received_bytes
            kind, _, request = self._lone
            try:
                (self._host.submit if kind is _WRITE else self._host.submit_read)(request, self)
            except Refusal as refusal:
                self.errback(refusal)
            self._connection.regulate()
            return
        self._adopt_lone()
        batches = self._batches
        if batches and not batches[-1].is_answered:
            batches[-1].received_bytes += received_bytes
            self._connection.pending_bytes += received_bytes
        self._submit()
        if batches and not batches[0].is_answered:
            self._connection.regulate()
        else:
            self.deliver()

    # -- the lone request

    @property
    def txraft_is_alone(self) -> bool:
        """Whether no other connection has data ready in this reactor turn. See `txraft.node.requests.single_reads`."""
        return not self._connection.txraft_others_ready

    def callback(self, result: object) -> None:
        """Receive the node's result for the lone request, and write the reply directly if possible."""
        connection = self._connection
        if self._lone is not None and connection.is_connected and not connection.is_behind:
            # If the result can't be formatted directly, fall back to a batch, which also handles errors.
            try:
                reply = self._lone[1][type(result)](result)
            except Exception:
                pass
            else:
                self._lone = None
                self._context.requests += 1
                connection.pending -= 1
                connection.pending_bytes -= self._lone_bytes
                write_now(connection.transport, reply)
                if not connection.is_reading:
                    connection.regulate()
                return
        self._end_adopted([result])

    def errback(self, error: Exception) -> None:
        """Receive the node's error for the lone request."""
        self._end_adopted(Failure(error))

    def _end_adopted(self, outcome: Sequence[object] | Failure) -> None:
        self._adopt_lone()
        batch, self._adopted = self._adopted, None
        assert batch is not None
        self._ended(outcome, batch)

    def _adopt_lone(self) -> None:
        """Move the lone request, if there is one, from the fast path into a batch."""
        if self._lone is None:
            return
        (kind, formats, request), self._lone = self._lone, None
        batch = self._open_batch(kind, formats)
        batch.requests.append(request)
        if self._is_lone_at_node:
            batch.received_bytes = self._lone_bytes
            self._adopted, self._open = self._waiting.pop(), None
            self._kind_at_node, self._batches_at_node = kind, 1

    # -- to the node and back

    def _submit(self) -> None:
        """Submit the waiting batches to the node, in order, up to the first batch that can't start yet."""
        # If the node answers synchronously, this loop handles the next batch, because recursion could get too deep.
        self._is_submitting = True
        waiting = self._waiting
        while waiting:
            batch = waiting[0]
            if batch.kind is Kind.LOCAL:
                self._settle(batch, batch.requests)
            else:
                kind = Kind.SEARCH if batch.is_costly else batch.kind
                if self._batches_at_node and (kind is not self._kind_at_node or kind in ALONE):
                    break
                if self._scripts_at_node + batch.scripts > MAX_SCRIPTS:
                    break
                if self._connection.unread_bytes >= self._max_unread_bytes:
                    self._stalled = self._stalled or self.advance
                    break
                self._scripts_at_node += batch.scripts
                self._kind_at_node = kind
                self._batches_at_node += 1
                if kind is not _WRITE and self._machine.deadlines and self._machine.reads_overdue_key(batch.queries):
                    # Later reads must not overtake these.
                    self._kind_at_node = Kind.SEARCH
                    proposed = self._host.propose(_NOTHING).addTimeout(EXPIRY_WAIT_S, self._host.reactor)
                    proposed.addBoth(self._start_after_entry, batch)
                else:
                    self._start(batch)
            waiting.popleft()
        # A batch that is followed by a pushed message is closed, because later replies must be sent after the message.
        is_open = waiting and waiting[-1] is self._batches[-1] and waiting[-1].received_bytes < MERGE_BYTES
        self._open = waiting[-1] if is_open else None
        self._is_submitting = False

    def _start_after_entry(self, outcome: object, batch: Batch) -> None:
        if isinstance(outcome, Failure):
            self._machine.uses_own_clock = True
        self._start(batch)

    def _start(self, batch: Batch) -> None:
        if batch.kind is Kind.WRITE:
            outcome = self._host.propose_many(batch.requests)
        elif batch.kind is Kind.READ:
            # The node would evaluate all of these queries in one reactor turn. So only ask it to confirm that its state
            # is current, and evaluate them in `_continue_reads`.
            is_sliced = batch.is_costly and (len(batch.requests) > 1 or batch.requests[0].startswith(SCRIPT_PREFIX))
            outcome = self._host.read_many([] if is_sliced else batch.requests)
        elif batch.kind is Kind.IN_ORDER:
            outcome = self._ask_in_order(*batch.requests)
        else:
            outcome = self._context.searches.run(self._search, batch.requests)
        outcome.addBoth(self._ended, batch)

    def _ask_in_order(self, request: InOrder) -> Deferred[Any]:
        asked: Deferred[Any]
        if not request.is_read:
            asked = self._host.propose(request.make())
        elif (query := request.make())[0] < Query.TRANSACTION:
            asked = self._host.read(query)
        else:
            sources = uncached_scripts(self._machine, request.scripts)
            # If this fails, EVALSHA answers NOSCRIPT, and the client sends the script again.
            asked = self._host.propose(pack_loads(sources)) if sources else succeed(None)
            asked.addBoth(lambda _: self._host.read_many([])).addCallback(lambda _: self._query_in_turn(query))
        return asked.addCallbacks(lambda result: [request.finish(result)], request.fail)

    def _query_in_turn(self, query: bytes) -> Deferred[Any]:
        """
        Evaluate a query in the first reactor turn that has time left.

        The node must already have confirmed that its state is current, as for `_continue_reads`.
        """
        ready: Deferred[Any] = Deferred()
        ready.addCallback(lambda _: self._host.failure or self._query(query))
        if self._turn.is_over():
            self._turn.wait(partial(ready.callback, None))
        else:
            ready.callback(None)
        return ready

    def _search(self, requests: Sequence[bytes]) -> Deferred[Any]:
        return self._host.read_many(requests) if self._connection.is_connected else succeed([])

    def _ended(self, outcome: Sequence[object] | Failure, batch: Batch) -> None:
        """
        Handle the node's results or failure for a batch.

        Both cases share one callback, because each Deferred callback costs about a tenth of a request.
        """
        try:
            if isinstance(outcome, Failure):
                self._failed(outcome, batch)
            else:
                self._answered(outcome, batch)
        except Exception:
            self._connection.abort(Failure())

    def _answered(self, results: Sequence[object], batch: Batch) -> None:
        if not self._connection.is_connected:
            return
        if batch.kind is Kind.READ and GeneratorType in map(type, results):
            # Some results are generators that process large collections, so run them in slices.
            self._context.searches.run(lambda _: succeed(results), ()).addBoth(self._ended, batch)
            return
        if len(results) < len(batch.requests):
            self._settle_first(batch, results)
            self._continue_reads(batch)
            return
        self._settle(batch, results, is_counted=batch.scripts > 0)
        self._batches_at_node -= 1
        self._scripts_at_node -= batch.scripts
        if not self._is_submitting:
            self._submit()
            self.deliver()

    def _continue_reads(self, batch: Batch) -> None:
        """
        Evaluate a costly batch's reads until the turn's time slice ends or the limit on unread replies is reached.

        The remaining reads are rescheduled. The node has confirmed that its state was current after the requests
        arrived, so reading any later state is linearizable too.
        """
        if not self._connection.is_connected:
            return
        if self._host.failure is not None:
            self._ended(Failure(self._host.failure), batch)
            return
        results: list[object] = []
        room = self._max_unread_bytes - self._connection.unread_bytes
        for request in batch.requests:
            if room <= 0 or self._turn.is_over():
                break
            results.append(result := self._query(request))
            if type(result) is GeneratorType or len(results) == len(batch.requests):
                self._ended(results, batch)
                return
            room -= memory_of(result)
        self._settle_first(batch, results)
        if room > 0:
            self._turn.wait(partial(self._continue_reads, batch))
        else:
            self._stalled = partial(self._continue_reads, batch)
        self.deliver()

    def _query(self, request: bytes) -> object:
        try:
            return self._host.query(request)
        except Exception as error:
            self._log.failure("unexpected error for a request")
            return error

    def _settle_first(self, batch: Batch, results: Sequence[object]) -> None:
        """Split off the first requests of `batch`, for which `results` are available, so that they can be sent."""
        if results:
            first = batch.split_off(len(results))
            self._batches.insert(self._batches.index(batch), first)
            self._settle(first, results, is_counted=True)

    def _settle(self, batch: Batch, results: Sequence[object], is_counted: bool = False) -> None:
        """
        Store the results of `batch`, so that its replies can be sent, and update the connection's counters.

        The results count toward the limit on unread replies if `is_counted` is true or the client is behind in reading.
        """
        self._connection.pending -= len(batch.requests)
        self._context.requests += len(batch.requests)
        self._connection.pending_bytes -= batch.received_bytes
        if self._connection.is_behind or is_counted:
            batch.unread_bytes = sum(map(memory_of, results))
            self._connection.unread_bytes += batch.unread_bytes
        batch.answer(results)

    def _failed(self, failure: Failure, batch: Batch) -> None:
        if failure.check(CommandTooLarge) and len(batch.requests) > 1:
            self._start_one_by_one(batch)
            return
        if not failure.check(Refusal, FatalError):
            self._log.failure("unexpected error for a request", failure)
        self._answered([failure.value] * len(batch.requests), batch)

    def _start_one_by_one(self, batch: Batch) -> None:
        """
        Resubmit a batch's requests one by one, because the node refuses the whole batch if any request is too large.
        """
        send = self._host.propose if batch.kind is Kind.WRITE else self._host.read
        outcomes = DeferredList([send(request) for request in batch.requests], consumeErrors=True)
        outcomes.addCallback(lambda pairs: [result if good else result.value for good, result in pairs])
        outcomes.addBoth(self._ended, batch)

    # -- replies and messages

    def push(self, messages: Sequence[Raw]) -> None:
        """
        Send pub/sub messages, after the replies to all requests received so far. See `Subscriber`.

        A client with too many unread bytes is disconnected, because pausing its requests wouldn't stop the messages.
        """
        if not self._connection.is_connected or self._session.is_closing:
            return
        if self._connection.unread_bytes >= self._max_unread_bytes:
            self._connection.too_slow()
            return
        self._adopt_lone()
        batch = Batch(Kind.LOCAL, self._session.formats)
        batch.requests += messages
        batch.unread_bytes = sum(map(memory_of, messages))
        self._connection.unread_bytes += batch.unread_bytes
        batch.answer(messages)
        self._batches.append(batch)
        self._open = None
        self.deliver()

    def deliver(self) -> None:
        """Send the replies that are ready, in order, until the client falls behind or the turn's time slice ends."""
        if not self._connection.is_connected or self.is_waiting:
            return
        self._adopt_lone()
        connection = self._connection
        replies, self._formatted = self._formatted, []
        size = sum(map(len, replies))
        batches = self._batches
        while batches and (batch := batches[0]).is_answered and not connection.is_behind:
            part = batch.next_replies()
            replies.append(part)
            size += len(part)
            if batch.is_done:
                connection.unread_bytes -= batches.popleft().unread_bytes
            if size >= WRITE_BYTES:
                # This exceeds the transport's buffer size, so it calls `pauseProducing`, and later `resumeProducing`.
                connection.transport.write(b"".join(replies))
                replies, size = [], 0
            if batches and batches[0].is_answered and self._turn.is_over():
                # Don't write a partial batch: a client that sends a request for each reply would keep sending small
                # batches from then on.
                self._formatted = replies
                self.is_waiting = True
                self._turn.wait(self._deliver_later)
                break
        if size and not self.is_waiting:
            write_now(connection.transport, b"".join(replies))
        if self._stalled is not None and connection.unread_bytes < self._max_unread_bytes:
            self._turn.wait(self._stalled)
            self._stalled = None
        if self._session.is_closing and not batches:
            connection.close()
        else:
            connection.regulate()

    def _deliver_later(self) -> None:
        self.is_waiting = False
        self.deliver()
