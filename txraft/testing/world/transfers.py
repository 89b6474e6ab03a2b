"""Snapshot transfers between simulated servers, in small chunks. Connections can break, and processes can crash."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.errors import TransferFailed
from txraft.seams import ISnapshotReader, ISnapshotTransfer, Snapshot

if TYPE_CHECKING:
    from txraft.testing.world.network import Network, SimulatedTransport

CHUNK_BYTES = 1000
RETRY_S = 0.05
LAST_S = 0.2
"""The time by which all data that was in transit on a lost connection has arrived."""
PATIENCE_S = 20.0


@attrs.define(eq=False)
class _Connection:
    """
    One connection of a snapshot transfer. The two ends may notice its loss at different times.

    `receiver` is None if no process could be reached.
    """

    receiver: SimulatedTransport | None
    partial: Any = None
    is_up: bool = True
    """Whether the connection is up for the sender."""
    is_heard: bool = True
    """Whether the connection is up for the receiver."""
    late_s: float = 0.0
    """Additional delay of data in transit after the connection was lost."""


@implementer(ISnapshotTransfer)
@attrs.define(eq=False, repr=False)
class SimulatedTransfer:
    """
    The transfer of one snapshot. Each end only works while its process is alive and not paused.

    The sender ignores data from a lost connection. The receiver accepts it until it notices the loss.
    """

    _network: Network
    sender: SimulatedTransport
    receiver_id: str
    snapshot: Snapshot
    _reader: ISnapshotReader
    done: Deferred[None] = attrs.field(factory=Deferred)
    offset: int = 0
    has_arrived: bool = False
    """Whether the sender knows that the receiver has the snapshot."""
    is_wanted: bool = True
    """Whether the transfer is still in progress."""
    _progress_at: float = attrs.field(init=False)
    _connection: _Connection = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.sender.transfers.append(self)
        self._progress_at = self._network.clock.now
        self._connection = self._connect()

    def involves(self, transport: SimulatedTransport) -> bool:
        """Return whether this process is the sender or the receiver."""
        return transport is self.sender or transport is self._connection.receiver

    def cancel(self) -> None:
        self.is_wanted = False
        self.break_off()

    def break_off(self) -> None:
        """Break the connection. The sender tries again later."""
        connection = self._connection
        was_up, connection.is_up = connection.is_up, False
        if was_up:
            self._end_at_receiver(connection)
        if not (self.is_wanted and self._network.is_attached(self.sender)):
            self._network.transfers.pop(self, None)
        elif was_up:
            self._network.clock.callLater(RETRY_S, self.sender.when_awake, self._retry)

    def _end_at_receiver(self, connection: _Connection) -> None:
        if not self.is_wanted:
            # The sender closed the connection, so the receiver notices immediately.
            self._notice(connection)
            return
        connection.late_s = self._network.unnoticed()
        self._network.clock.callLater(connection.late_s and connection.late_s + LAST_S, self._notice, connection)

    def _notice(self, connection: _Connection) -> None:
        """Let the receiver notice the lost connection, if it is alive."""

        def end() -> None:
            connection.is_heard = False
            if connection.partial is not None:
                connection.partial.close()

        if connection.receiver is not None and self._network.is_attached(connection.receiver):
            connection.receiver.when_awake(end)

    def _retry(self) -> None:
        if not (self.is_wanted and self._network.is_attached(self.sender)):
            return
        if self._network.clock.now - self._progress_at > PATIENCE_S:
            self._end(TransferFailed("no progress"))
        else:
            self._connection = self._connect()

    def _end(self, failure: TransferFailed | None = None) -> None:
        self.cancel()
        if failure is None:
            self.has_arrived = True
            self.done.callback(None)
        else:
            self.done.errback(failure)

    # -- from one process to the other

    def _connect(self) -> _Connection:
        self._network.transfers[self] = None
        connection = _Connection(self._network.reached(self.sender, self.receiver_id))
        self._to_receiver(connection, lambda: self._offer(connection))
        return connection

    def _to_receiver(self, connection: _Connection, step: Callable[[], None]) -> None:
        self._carry(connection, connection.receiver, lambda: connection.is_heard, step)

    def _to_sender(self, connection: _Connection, step: Callable[[], None]) -> None:
        self._carry(connection, self.sender, lambda: connection.is_up, step)

    def _carry(
        self,
        connection: _Connection,
        there: SimulatedTransport | None,
        is_open: Callable[[], bool],
        step: Callable[[], None],
    ) -> None:
        network = self._network

        def arrive(is_late: bool = False) -> None:
            if not is_open():
                return
            is_there = there is not None and network.reached(self.sender, self.receiver_id) is connection.receiver
            if connection.is_up and (not is_there or network.should_break()):
                self.break_off()
            if connection.is_up or is_late:
                if is_there and there is not None:
                    there.when_awake(lambda: step() if is_open() else None)
            else:
                network.clock.callLater(connection.late_s, lambda: arrive(is_late=True))

        network.clock.callLater(network.delay(), arrive)

    def _answer(self, connection: _Connection, waiting: Deferred[Any], then: Callable[[Any], None]) -> None:
        """
        Send the result of `waiting` back to the sender and call `then` there, unless the connection is lost first.
        """

        def tell(result: Any) -> None:
            if not connection.is_up:
                return
            if isinstance(result, Failure):
                why = result.getErrorMessage()
                self._to_sender(connection, lambda: self._end(TransferFailed(f"refused by the receiver: {why}")))
            else:
                self._to_sender(connection, lambda: then(result))

        waiting.addBoth(tell)

    # -- at the receiver

    def _offer(self, connection: _Connection) -> None:
        assert connection.receiver is not None
        accepted = maybeDeferred(connection.receiver.accept, self.sender.server_id, self.snapshot)

        def begin(partial: Any) -> int:
            connection.partial = partial
            if not connection.is_heard:
                partial.close()
            offset: int = partial.offset
            return offset

        self._answer(connection, accepted.addCallback(begin), lambda offset: self._send(connection, offset))

    def _append(self, connection: _Connection, offset: int, data: bytes) -> None:
        self._network.trace(b"%s snapshot %d %s" % (self.receiver_id.encode(), offset, data))
        appended = maybeDeferred(connection.partial.append, offset, data)
        self._answer(connection, appended, lambda offset: self._send(connection, offset))

    def _commit(self, connection: _Connection) -> None:
        self._network.on_commit(self.sender.server_id, self.receiver_id)
        self._answer(connection, maybeDeferred(connection.partial.commit), lambda _: self._end())

    # -- at the sender

    def _send(self, connection: _Connection, offset: int) -> None:
        if offset > self.offset:
            self.offset, self._progress_at = offset, self._network.clock.now
        if offset == self.snapshot.size:
            self._to_receiver(connection, lambda: self._commit(connection))
            return

        def send(data: bytes) -> None:
            if connection.is_up:
                self._to_receiver(connection, lambda: self._append(connection, offset, data))

        def failed(failure: Failure) -> None:
            if connection.is_up:
                self._end(TransferFailed(failure.getErrorMessage()))

        self._reader.read(offset, CHUNK_BYTES).addCallbacks(send, failed)
