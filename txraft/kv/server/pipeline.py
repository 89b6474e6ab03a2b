"""
The requests of one connection, from their batches to the node, and back to the client. Replies keep their order.

Consecutive requests of one kind become a batch, with one Deferred: a proposal of many commands, or a read of many
queries. While a connection has pending writes, its next reads wait, and the other way round. So each request sees the
effects of those before it.

Most clients wait for each reply. Such a lone request goes to the node and back without a batch and without a Deferred.
As soon as anything else happens on its connection, it gets a batch after all.

A key expires only at an entry. So a read that meets a key that is due first proposes an entry, which has the present
time. Reads of other keys don't wait, and no read waits twice. If the entry can't be written, as on a full disk, reads
go by this server's clock until the next entry.

No request may keep the reactor from sending heartbeats. So long replies are formatted in parts, as fast as the client
reads them, and reads of collections stop while the client leaves too much unread. Searches such as KEYS run in
slices. All clients share the time of each turn, see `Turn`.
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
from txraft.kv.server.transactions import InOrder, not_stored, pack_loads
from txraft.kv.store.commands import Kind
from txraft.kv.store.entries import Op, Query
from txraft.kv.store.resp import Formats, Raw
from txraft.kv.store.values import Refused
from txraft.net.tcp import write_now

WRITE_BYTES = 128 * 1024
"""How much of the replies is formatted at a time. If the client doesn't read them, the rest needs no memory."""

MAX_SCRIPTS = 8
"""How many scripts of one client are in the log at a time. A short one may return many MB."""

SCRIPT_PREFIX = bytes([Query.SCRIPT])

EXPIRY_WAIT_S = 1.0
"""How long a read waits for the entry that expires a key."""

_NOTHING = bytes([Op.DELETE])

# An attribute of an Enum costs each request as much as a call.
_WRITE, _READ, _FIRST_COSTLY = Kind.WRITE, Kind.READ, int(Query.CALL)


class Pipeline(PortWaiter):
    """
    The requests of one connection whose replies aren't sent yet. It keeps the connection's counts up to date.

    :ivar is_waiting: replies wait for a later turn.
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
        # All batches with missing replies, in order. The last of them also wait for the node.
        self._batches: deque[Batch] = deque()
        self._waiting: deque[Batch] = deque()
        # The last waiting batch, which takes in more requests.
        self._open: Batch | None = None
        # The only request, if it has no batch. `_adopted` is the batch that it has got while it was at the node.
        self._lone: tuple[Kind, Formats, bytes] | None = None
        self._lone_bytes = 0
        self._is_lone_at_node = False
        self._adopted: Batch | None = None
        self._kind_at_node = Kind.LOCAL
        self._batches_at_node = 0
        self._scripts_at_node = 0
        self._is_submitting = False
        # The work that waits until the client has read replies.
        self._stalled: Callable[[], None] | None = None
        self.is_waiting = False
        # The replies that were formatted before the turn was over.
        self._formatted: list[bytes] = []

    @property
    def is_empty(self) -> bool:
        """Whether all replies are sent."""
        return not self._batches and self._lone is None

    def clear(self) -> None:
        """Forget all requests, because the connection is lost."""
        self._batches.clear()
        self._waiting.clear()

    # -- new requests

    def add(self, kind: Kind, formats: Formats, item: Any) -> None:
        """Add a request for the node, or the result of a local command."""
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
                kind is _WRITE or (is_quick and not (self._machine.deadlines and self._machine.meets_due_key((item,))))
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
        """Add the result of a command that this server has answered alone."""
        # HELLO has changed `formats` by now, and its reply already has the new protocol.
        self.add(Kind.LOCAL, self._session.formats, result)

    def end_with(self, error: Exception) -> None:
        """Send this error as the last reply, then close."""
        self.reply(Refused(b"ERR " + str(error).encode()))
        self._session.is_closing = True

    def count_script(self) -> None:
        """The last request is a script."""
        self._adopt_lone()
        batch = self._waiting[-1]
        batch.scripts += 1
        if batch.scripts == MAX_SCRIPTS:
            batch.max_requests = 0

    def go_on(self, received_bytes: int = 0) -> None:
        """Execute the requests that were added, and send replies. `received_bytes` is their size on the wire."""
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
        """See `txraft.node.requests.single_reads`."""
        return not self._connection.txraft_others_ready

    def callback(self, result: object) -> None:
        """Take the node's answer to the lone request."""
        connection = self._connection
        if self._lone is not None and connection.is_connected and not connection.is_behind:
            # A result without a format needs a batch, which also deals with any error.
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
        """The lone request has failed."""
        self._end_adopted(Failure(error))

    def _end_adopted(self, outcome: Sequence[object] | Failure) -> None:
        self._adopt_lone()
        batch, self._adopted = self._adopted, None
        assert batch is not None
        self._ended(outcome, batch)

    def _adopt_lone(self) -> None:
        """Give the lone request a batch, if there is such a request."""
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
        """Give the node all batches that don't have to wait."""
        # If the node answers at once, this loop continues with the next batch. Recursion could be too deep.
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
                    self._stalled = self._stalled or self.go_on
                    break
                self._scripts_at_node += batch.scripts
                self._kind_at_node = kind
                self._batches_at_node += 1
                if kind is not _WRITE and self._machine.deadlines and self._machine.meets_due_key(batch.queries):
                    # Later reads must not overtake these.
                    self._kind_at_node = Kind.SEARCH
                    proposed = self._host.propose(_NOTHING).addTimeout(EXPIRY_WAIT_S, self._host.reactor)
                    proposed.addBoth(self._start_after_entry, batch)
                else:
                    self._start(batch)
            waiting.popleft()
        # What comes after a message must also be sent after it.
        is_open = waiting and waiting[-1] is self._batches[-1] and waiting[-1].received_bytes < MERGE_BYTES
        self._open = waiting[-1] if is_open else None
        self._is_submitting = False

    def _start_after_entry(self, outcome: object, batch: Batch) -> None:
        if isinstance(outcome, Failure):
            self._machine.lacks_entry = True
        self._start(batch)

    def _start(self, batch: Batch) -> None:
        if batch.kind is Kind.WRITE:
            outcome = self._host.propose_many(batch.requests)
        elif batch.kind is Kind.READ:
            # The node would evaluate all in one turn. So it only confirms that its state is current, see `_read_on`.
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
            sources = not_stored(self._machine, request.scripts)
            # If this fails, EVALSHA answers NOSCRIPT, and the client sends the script again.
            asked = self._host.propose(pack_loads(sources)) if sources else succeed(None)
            asked.addBoth(lambda _: self._host.read_many([])).addCallback(lambda _: self._query_in_turn(query))
        return asked.addCallbacks(lambda result: [request.finish(result)], request.fail)

    def _query_in_turn(self, query: bytes) -> Deferred[Any]:
        """Evaluate a query as soon as a turn has time for it. The node has confirmed its state, as for `_read_on`."""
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
        """Take the node's answer. This is one callback, because each costs as much as a tenth of a request."""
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
            # These look at large collections.
            self._context.searches.run(lambda _: succeed(results), ()).addBoth(self._ended, batch)
            return
        if len(results) < len(batch.requests):
            self._settle_first(batch, results)
            self._read_on(batch)
            return
        self._settle(batch, results, is_counted=batch.scripts > 0)
        self._batches_at_node -= 1
        self._scripts_at_node -= batch.scripts
        if not self._is_submitting:
            self._submit()
            self.deliver()

    def _read_on(self, batch: Batch) -> None:
        """
        Evaluate the reads of a costly batch, while this turn lasts and the client's unread replies are below the limit.

        The node has confirmed its state since the requests came. Every later state is linearizable for them, too.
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
            self._turn.wait(partial(self._read_on, batch))
        else:
            self._stalled = partial(self._read_on, batch)
        self.deliver()

    def _query(self, request: bytes) -> object:
        try:
            return self._host.query(request)
        except Exception as error:
            self._log.failure("unexpected error for a request")
            return error

    def _settle_first(self, batch: Batch, results: Sequence[object]) -> None:
        """The replies to the first requests of `batch` can be sent now."""
        if results:
            first = batch.split_off(len(results))
            self._batches.insert(self._batches.index(batch), first)
            self._settle(first, results, is_counted=True)

    def _settle(self, batch: Batch, results: Sequence[object], is_counted: bool = False) -> None:
        """The replies of `batch` can be sent now. They count as unread if `is_counted`, or if the client is behind."""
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
        """Try the requests of a batch one by one. The node refuses a whole batch if one command is too large."""
        send = self._host.propose if batch.kind is Kind.WRITE else self._host.read
        outcomes = DeferredList([send(request) for request in batch.requests], consumeErrors=True)
        outcomes.addCallback(lambda pairs: [result if good else result.value for good, result in pairs])
        outcomes.addBoth(self._ended, batch)

    # -- replies and messages

    def push(self, messages: Sequence[Raw]) -> None:
        """
        Send messages after the replies to all requests up to now. See `Subscriber`.

        If the client has left too much unread, disconnect it. That it can't send requests doesn't stop the messages.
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
        """Send the replies that are ready, in order, as long as the client reads them and this turn lasts."""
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
                # This is more than the transport wants to keep. It calls `pauseProducing`, and later `resumeProducing`.
                connection.transport.write(b"".join(replies))
                replies, size = [], 0
            if batches and batches[0].is_answered and self._turn.is_over():
                # Not in pieces: a client that sends a request for each reply would from then on send small batches.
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
