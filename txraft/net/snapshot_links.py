"""
Sending and receiving snapshots between servers.

Each snapshot has its own connection, so that it doesn't delay messages. After a lost connection, the sender reconnects
and resumes where the receiver's file ends.

The receiver reports how many bytes it has on disk, and the sender stays at most `WINDOW_BYTES` ahead of that. This
bounds the memory on both sides, and adapts the sender to the speed of the receiver's disk.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IDelayedCall, IStreamClientEndpoint
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.errors import ProtocolError, TransferFailed, TxraftError
from txraft.formats.codec import (
    ConnectionRole,
    Hello,
    SnapshotData,
    SnapshotEnd,
    SnapshotFrame,
    SnapshotPosition,
    decode_snapshot_frame,
    encode_snapshot_frame,
)
from txraft.formats.framing import frame
from txraft.net.connections import Dialler, Link, LinkLogger
from txraft.net.handshake import MAX_HELLO_BYTES, MAX_SENTENCE, Registry, quoted, refusal_in, wrong_server
from txraft.net.tcp import Pace
from txraft.seams import IPartialSnapshot, ISnapshotReader, ISnapshotTransfer, Snapshot

CHUNK_BYTES = 1 << 18
WINDOW_BYTES = 4 * CHUNK_BYTES

MAX_PENDING_BYTES = 2 * WINDOW_BYTES
"""
The receiver disconnects if more bytes than this are waiting to be written. A correct sender never gets that far ahead.
"""

PIECE_OVERHEAD_BYTES = 1024
"""Added to the size of each chunk that is waiting to be written, so that a flood of tiny chunks also hits the limit."""

MAX_FRAME_BYTES = 1 << 20
"""The maximum frame size on a snapshot connection."""

STALL_S = 120.0
"""A transfer fails after this long without progress. The receiver's final verification must fit into it, too."""

_NOT_STORED = "it can't be stored there, perhaps because the disk is full; that server's log says why"

AcceptSnapshot = Callable[[str, Snapshot], Deferred[IPartialSnapshot]]

_log = Logger()


@implementer(ISnapshotTransfer)
class SnapshotTransfer(Dialler["SendingLink"]):
    """
    Sends one snapshot to another server, reconnecting and resuming after a lost connection. See `ISnapshotTransfer`.

    :param endpoint: returns the receiver's endpoint. Called for each attempt to connect.
    :param bandwidth: bytes per second; 0 for no limit.
    :ivar closed: a Deferred that fires when the transfer is over and its connection is closed.
    """

    def __init__(
        self,
        reactor: Any,
        registry: Registry,
        logger: LinkLogger,
        endpoint: Callable[[], IStreamClientEndpoint],
        receiver_id: str,
        snapshot: Snapshot,
        reader: ISnapshotReader,
        bandwidth: int,
        jitter: Callable[[], float],
    ) -> None:
        super().__init__(reactor, endpoint, lambda: SendingLink(self), jitter)
        self.done: Deferred[None] = Deferred()
        self.offset = 0
        self.closed: Deferred[None] = Deferred()
        self.registry = registry
        self.receiver_id = receiver_id
        self.snapshot = snapshot
        self.reader = reader
        self.pace = Pace(reactor.seconds, bandwidth)
        self._logger = logger
        self._stall: IDelayedCall = reactor.callLater(STALL_S, self._stalled)
        self.dial()

    def cancel(self) -> None:
        self._end("the transfer was cancelled")

    def _end(self, reason: str) -> None:
        if not self._is_stopped:
            if self._stall.active():
                self._stall.cancel()
            self.stop(reason).chainDeferred(self.closed)

    def fail(self, reason: str) -> None:
        """End the transfer with `TransferFailed`. It isn't retried."""
        if not self._is_stopped:
            self._end(reason)
            self.done.errback(TransferFailed(reason))

    def _stalled(self) -> None:
        self.fail(f"no progress for {STALL_S:g} s, after {self.offset} of {self.snapshot.size} bytes")

    def lost(self, reason: str) -> None:
        """Handle a closed connection: reconnect, unless the transfer is over."""
        self._link = None
        if not self._is_stopped:
            self._down(reason)

    def _down(self, reason: str) -> None:
        self._logger.log(f"snapshot to {self.receiver_id}", reason)
        self._dial_later()

    # Answers of the receiver

    def reached(self, offset: int) -> None:
        """Record the receiver's report that it has `offset` bytes on disk. Progress resets the stall timeout."""
        if offset > self.offset:
            self._failures = 0
            self._stall.reset(STALL_S)
        self.offset = offset

    def ended(self, refusal: str) -> None:
        """Handle the receiver's final reply: it has the whole snapshot, or has rejected it if `refusal` isn't empty."""
        if refusal:
            self.fail(f"refused by the receiver: {quoted(refusal, MAX_SENTENCE)}")
        elif not self._is_stopped:
            self._end("the transfer is complete")
            self.done.callback(None)


class SendingLink(Link):
    """One connection of a `SnapshotTransfer`. `_sent` is the file offset up to which bytes were sent."""

    def __init__(self, transfer: SnapshotTransfer) -> None:
        super().__init__(transfer.reactor)
        self._transfer = transfer
        self._sent: int | None = None
        self._is_reading = False
        self._wait: IDelayedCall | None = None

    def opened(self) -> None:
        transfer = self._transfer
        transfer.opened(self)
        self.transport.write(transfer.registry.hello_to(transfer.receiver_id, role=ConnectionRole.SNAPSHOT))

    def hello_received(self, hello: Hello) -> None:
        refusal = self._refusal_of(hello)
        if refusal is not None:
            self.close(refusal)
            return
        self.accept(hello, MAX_HELLO_BYTES)
        self._write(self._transfer.snapshot)

    def _refusal_of(self, hello: Hello) -> str | None:
        """Return why the snapshot can't be sent on this connection, or None if it can."""
        transfer = self._transfer
        refusal = refusal_in(hello) or transfer.registry.refusal_of(hello) or wrong_server(hello, transfer.receiver_id)
        if refusal is None and hello.role != ConnectionRole.SNAPSHOT:
            return f"{quoted(hello.server_id)} can't receive snapshots: install the same release of txraft on both"
        return refusal

    def _write(self, message: SnapshotFrame) -> None:
        self.transport.write(frame(encode_snapshot_frame(message)))

    def frames_received(self, frames: list[bytes]) -> None:
        for payload in frames:
            message = decode_snapshot_frame(payload)
            if isinstance(message, SnapshotPosition):
                self._position_received(message.offset)
            elif isinstance(message, SnapshotEnd):
                self._transfer.ended(message.refusal)
            else:
                raise ProtocolError(f"unexpected {type(message).__name__} from the receiver of a snapshot")

    def _position_received(self, offset: int) -> None:
        if self._sent is None:
            self._sent = offset
        if offset > min(self._sent, self._transfer.snapshot.size):
            raise ProtocolError(f"the receiver claims to have {offset} bytes, but only {self._sent} were sent")
        self._transfer.reached(offset)
        self._send_more()

    def _send_more(self) -> None:
        """Read and send the next chunk if the window, the bandwidth and the disk allow it now."""
        transfer, sent = self._transfer, self._sent
        is_waiting = self._is_reading or (self._wait is not None and self._wait.active())
        if sent is None or is_waiting or not self.is_up:
            return
        if sent >= transfer.snapshot.size or sent - transfer.offset >= WINDOW_BYTES:
            return
        wait_s = transfer.pace.wait_s()
        if wait_s > 0:
            self._wait = self.reactor.callLater(wait_s, self._send_more)
            return
        self._is_reading = True
        data = transfer.reader.read(sent, transfer.pace.piece(CHUNK_BYTES))
        data.addCallbacks(self._send, self._cannot_read, (sent,))

    def _send(self, data: bytes, offset: int) -> None:
        self._is_reading = False
        if self.is_up:
            if not data:
                size = self._transfer.snapshot.size
                self._transfer.fail(f"the snapshot's file ends after {offset} bytes instead of {size}")
                return
            self._sent = offset + len(data)
            self._transfer.pace.sent(len(data))
            self._write(SnapshotData(offset, data))
            self._send_more()

    def _cannot_read(self, failure: Failure) -> None:
        self._transfer.fail(failure.getErrorMessage())

    def ended(self, reason: str) -> None:
        if self._wait is not None and self._wait.active():
            self._wait.cancel()
        self._transfer.lost(reason)


@attrs.define(eq=False)
class SnapshotReception:
    """
    Receives one snapshot on one connection.

    :param accept: called with the sender's id and the offered snapshot. Returns a Deferred of the file to write to.
    :param write: sends bytes to the sender.
    :param close: closes the connection with a reason.
    :ivar is_complete: whether the whole snapshot has arrived and is durable.
    """

    _sender: str
    _accept: AcceptSnapshot
    _write: Callable[[bytes], object]
    _close: Callable[[str], None]
    is_complete: bool = False
    _offer: Snapshot | None = None
    _partial: Any = None
    _pending_bytes: int = 0
    _is_over: bool = False

    def frames_received(self, frames: list[bytes]) -> None:
        """
        Handle frames from the sender.

        :raises ProtocolError: a frame isn't allowed at this point.
        """
        for payload in frames:
            message = decode_snapshot_frame(payload)
            if isinstance(message, Snapshot) and self._offer is None:
                self._offer = message
                maybeDeferred(self._accept, self._sender, message).addCallback(self._begin).addErrback(self._refuse)
            elif isinstance(message, SnapshotData) and self._partial is not None:
                self._append(message)
            else:
                raise ProtocolError(f"unexpected {type(message).__name__} from the sender of a snapshot")

    def _append(self, piece: SnapshotData) -> None:
        size = len(piece.data) + PIECE_OVERHEAD_BYTES
        self._pending_bytes += size
        if self._pending_bytes > MAX_PENDING_BYTES:
            raise ProtocolError(f"more than {WINDOW_BYTES} bytes of a snapshot were sent but not yet acknowledged")

        def written(offset: int) -> Deferred[None] | None:
            self._pending_bytes -= size
            return self._acknowledge(offset)

        # Data at a wrong offset makes `append` fail, so the sender is told why.
        maybeDeferred(self._partial.append, piece.offset, piece.data).addCallback(written).addErrback(self._refuse)

    def _begin(self, partial: Any) -> None:
        if self._is_over:
            partial.close()
            return
        self._partial = partial
        self._acknowledge(partial.offset)

    def _acknowledge(self, offset: int) -> Deferred[None] | None:
        if self._is_over:
            return None
        assert self._offer is not None
        self._send(SnapshotPosition(offset))
        if offset < self._offer.size:
            return None
        committed: Deferred[Any] = self._partial.commit()
        return committed.addCallback(self._committed)

    def _committed(self, _: object) -> None:
        self.is_complete = True
        self._send(SnapshotEnd(""))

    def _refuse(self, failure: Failure) -> None:
        if self._is_over:
            return
        if failure.check(TxraftError) is None:
            _log.failure("receiving a snapshot from {sender} failed", failure, sender=self._sender)
        reason = failure.getErrorMessage()
        # Send only protocol errors to the peer. Other messages may reveal our paths and free disk space.
        self._send(SnapshotEnd(reason if failure.check(ProtocolError) else _NOT_STORED))
        self._close(reason)

    def _send(self, message: SnapshotFrame) -> None:
        if not self._is_over:
            self._write(frame(encode_snapshot_frame(message)))

    def ended(self) -> None:
        """Handle the closed connection. The data received so far is kept, so that the next connection can resume."""
        self._is_over = True
        if self._partial is not None:
            self._partial.close()
