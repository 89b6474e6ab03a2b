"""
Sends snapshots to servers that are far behind, and receives snapshots from the leader.

A leader sends its newest snapshot to a server that needs entries which are no longer in the log. The core decides which
server needs one, the transport moves the bytes, and `SnapshotReceiver.accept` decides whether to accept an offered
snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

import attrs
from twisted.internet.defer import Deferred, DeferredLock, inlineCallbacks, maybeDeferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.core.cluster_id import name_of
from txraft.core.errors import TwoHistories
from txraft.core.histories import compare_snapshot
from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.errors import ProtocolError, StorageError
from txraft.node.machine.state import Restore, State, prepare
from txraft.seams import IPartialSnapshot, ISnapshotReader, ISnapshotStore, ISnapshotTransfer, ITransport, Snapshot

_log = Logger()

LOG_INTERVAL_S = 60.0
"""The minimum seconds between log messages about failing snapshot transfers, on both sender and receiver."""


@attrs.frozen
class TransferStatus:
    """
    The progress of a snapshot transfer from or to another server.

    :ivar direction: "from" or "to".
    :ivar index: the index of the snapshot's last entry.
    :ivar bytes: how many of `size` bytes have arrived.
    :ivar bytes_per_s: the average rate since the transfer started on this server.
    :ivar remaining_s: the remaining time, estimated from `bytes_per_s`; None while nothing has arrived.
    """

    server_id: str
    direction: str
    index: int
    bytes: int
    size: int
    bytes_per_s: float
    remaining_s: float | None

    @classmethod
    def of(cls, server_id: str, direction: str, snapshot: Snapshot, offset: int, seconds: float) -> TransferStatus:
        """Return the status of a transfer that began `seconds` ago."""
        rate = offset / seconds if seconds > 0 else 0.0
        remaining_s = (snapshot.size - offset) / rate if rate else None
        return cls(server_id, direction, snapshot.meta.last_index, offset, snapshot.size, rate, remaining_s)


# -- sending


@attrs.define(eq=False)
class _Outgoing:
    """
    A snapshot that is being sent. The store opens `reader` first, and then the transport starts `transfer`.

    :ivar began: the start time, in seconds of the node's clock.
    :ivar offset: the transfer's offset at the last flush.
    """

    leader: Leader
    server_id: str
    snapshot: Snapshot
    began: float
    reader: ISnapshotReader | None = None
    transfer: ISnapshotTransfer | None = None
    offset: int = -1
    is_over: bool = False

    def status(self, now: float) -> TransferStatus:
        offset = self.transfer.offset if self.transfer is not None else 0
        return TransferStatus.of(self.server_id, "to", self.snapshot, offset, now - self.began)


@attrs.define(eq=False)
class SnapshotSender:
    """
    Sends the newest snapshot to the servers that need it, with at most one transfer per server.

    All transfers are cancelled when this server stops leading.

    :ivar sent_count: how many snapshots were delivered to other servers.
    :ivar _renew: called to take a new snapshot when the newest turns out to be damaged.
    """

    _store: ISnapshotStore
    _transport: ITransport
    _clock: IReactorTime
    _renew: Callable[[], object]
    sent_count: int = 0
    _checked: tuple[Leader, Snapshot] | None = None
    _outgoing: dict[str, _Outgoing] = attrs.field(factory=dict)
    _failing: dict[str, float] = attrs.field(factory=dict)
    """The time at which a failed transfer was last logged, by server id."""

    def update(self, leader: Leader | None, wanted: tuple[str, ...]) -> None:
        """
        Send the newest snapshot to the servers in `wanted`, and cancel the transfers to all other servers.

        :param leader: this server's `Leader` role; None if it doesn't lead.
        """
        if not wanted and not self._outgoing:
            return
        if leader is not None:
            # `wanted` may be outdated: a client's callback within this flush may have changed the membership.
            wanted = tuple(server_id for server_id in leader.snapshots.wanted() if server_id in wanted)
        for server_id, outgoing in list(self._outgoing.items()):
            if outgoing.leader is not leader:
                self._end(outgoing)
            elif server_id not in wanted:
                self._not_wanted(outgoing)
            elif outgoing.transfer is not None and outgoing.transfer.offset != outgoing.offset:
                outgoing.offset = outgoing.transfer.offset
                leader.snapshots.advanced(server_id, has_arrived=outgoing.offset == outgoing.snapshot.size)
        for server_id in wanted:
            if leader is not None and server_id not in self._outgoing:
                self._begin(leader, server_id)

    @property
    def is_sending(self) -> bool:
        """Whether any snapshot is being sent."""
        return bool(self._outgoing)

    def _not_wanted(self, outgoing: _Outgoing) -> None:
        progress = outgoing.leader.progress.get(outgoing.server_id)
        if progress is not None and progress.match_index >= outgoing.snapshot.meta.last_index:
            # The snapshot has arrived: the receiver's Raft response overtook its response on the transfer connection.
            self._arrived(outgoing)
        self._end(outgoing)

    def _begin(self, leader: Leader, server_id: str) -> None:
        kept = self._store.kept()
        if not kept or kept[0].meta.last_index < leader.raft.log.base_index:
            return  # The newest snapshot was damaged and is gone. A new one is being taken.
        snapshot = kept[0]
        # The start of a transfer counts as progress, unless the peer has no space, and may refuse each new offer.
        offset = 0 if leader.snapshots.transfers[server_id].progress.lacks_space else -1
        outgoing = _Outgoing(leader, server_id, snapshot, self._clock.seconds(), offset=offset)
        self._outgoing[server_id] = outgoing
        leader.snapshots.begun(server_id, snapshot.meta.last_index)
        opened = self._store.open(snapshot)
        opened.addCallbacks(
            lambda reader: self._send(outgoing, reader), lambda failure: self._failed(outgoing, failure)
        )

    def _send(self, outgoing: _Outgoing, reader: ISnapshotReader) -> None:
        if outgoing.is_over:
            reader.close()
            return
        if outgoing.server_id not in self._failing:
            _log.info(
                "the snapshot at entry {index}, {size} bytes, is being sent to {server_id}",
                index=outgoing.snapshot.meta.last_index,
                size=outgoing.snapshot.size,
                server_id=outgoing.server_id,
            )
        outgoing.reader = reader
        outgoing.transfer = transfer = self._transport.send_snapshot(outgoing.server_id, outgoing.snapshot, reader)
        transfer.done.addCallbacks(lambda _: self._sent(outgoing), lambda failure: self._failed(outgoing, failure))

    def _sent(self, outgoing: _Outgoing) -> None:
        if not outgoing.is_over:
            self._arrived(outgoing)
            self._end(outgoing)
            outgoing.leader.snapshots.sent(outgoing.server_id)

    def _arrived(self, outgoing: _Outgoing) -> None:
        self._failing.pop(outgoing.server_id, None)
        self.sent_count += 1
        _log.info(
            "{server_id} has the snapshot at entry {index}, after {seconds:.1f} s",
            server_id=outgoing.server_id,
            index=outgoing.snapshot.meta.last_index,
            seconds=self._clock.seconds() - outgoing.began,
        )

    def _failed(self, outgoing: _Outgoing, failure: Failure) -> None:
        if not outgoing.is_over:
            self._log_failure(outgoing, failure.getErrorMessage())
            self._end(outgoing)
            outgoing.leader.snapshots.failed(outgoing.server_id)
            self._check(outgoing)

    def _log_failure(self, outgoing: _Outgoing, why: str) -> None:
        """
        Log a failed transfer, rate-limited, because it is retried several times a second and a disk may stay full.
        """
        now = self._clock.seconds()
        self._failing = {server_id: said for server_id, said in self._failing.items() if now - said < LOG_INTERVAL_S}
        if outgoing.server_id in self._failing:
            return
        self._failing[outgoing.server_id] = now
        _log.warn(
            "the snapshot at entry {index} did not reach {server_id}: {why}",
            index=outgoing.snapshot.meta.last_index,
            server_id=outgoing.server_id,
            why=why,
        )

    def _check(self, outgoing: _Outgoing) -> None:
        """
        After a failed transfer, verify the snapshot, and take a new one if the local copy is damaged.

        Each snapshot is checked at most once per term of leadership.
        """
        if self._checked != (outgoing.leader, outgoing.snapshot):
            self._checked = outgoing.leader, outgoing.snapshot
            checked = self._store.check(outgoing.snapshot)
            checked.addCallback(lambda is_intact: is_intact or self._renew())
            checked.addErrback(
                lambda failure: _log.warn("the snapshot can't be checked: {why}", why=failure.getErrorMessage())
            )

    def _end(self, outgoing: _Outgoing) -> None:
        outgoing.is_over = True
        del self._outgoing[outgoing.server_id]
        if outgoing.transfer is not None:
            outgoing.transfer.cancel()
        if outgoing.reader is not None:
            outgoing.reader.close()

    def stop(self) -> None:
        """Stop sending."""
        self.update(None, ())

    def status(self) -> list[TransferStatus]:
        """Return the progress of each outgoing transfer, sorted by server id."""
        return [outgoing.status(self._clock.seconds()) for _, outgoing in sorted(self._outgoing.items())]


# -- receiving


@attrs.define(eq=False)
class SnapshotReceiver:
    """
    Receives snapshots from a leader, one at a time.

    :ivar received_count: how many snapshots were received completely.
    :ivar failure: why this server couldn't store the last snapshot that was offered; empty if it could.
    :ivar is_wanted: returns whether to receive a snapshot although this server has all its entries. See
        `txraft.deploy.replicas.rebuilding`.
    :ivar offered: called when the leader offers a snapshot that this server needs.
    :ivar before_receiving: returns a Deferred that fires when the snapshot may be written to disk.
    :ivar _install: called with a durable snapshot, and with the function that restores the state from it. That function
        is None if this server has all entries of the snapshot.
    """

    _store: ISnapshotStore
    _state: State
    _clock: IReactorTime
    _live_raft: Callable[[], Raft | None]
    _install: Callable[[Snapshot, Restore | None], None]
    _fail_with: Callable[[Exception], None] = lambda error: None
    received_count: int = 0
    failure: str = ""
    is_wanted: Callable[[Snapshot], bool] = lambda offer: False
    offered: Callable[[], None] = lambda: None
    before_receiving: Callable[[Raft, Snapshot], Deferred[None]] = lambda raft, offer: succeed(None)
    _incoming: Incoming | None = None
    _failure_logged_at: float = -LOG_INTERVAL_S  # When this server last logged that it can't store a snapshot.
    _restoring: DeferredLock = attrs.field(factory=DeferredLock)

    @property
    def is_restoring(self) -> bool:
        """Whether a received snapshot is being read from disk, to replace the state."""
        return self._restoring.locked

    def accept(self, sender: str, offer: Snapshot) -> Deferred[Any]:
        """
        Handle the leader's offer of a snapshot; see `ITransport.start`. Fires with the `IPartialSnapshot` to write to.

        Fails with `StorageError` if the snapshot can't be stored.

        :raises ProtocolError: `sender` isn't this server's leader, or no correct leader would offer this snapshot.
        """
        raft = self._live_raft()
        if raft is None or sender != raft.leader_id:
            raise ProtocolError(f"{sender} does not lead this server")
        cluster_id = raft.membership.cluster_id
        if cluster_id and name_of(cluster_id) != name_of(offer.meta.cluster_id):
            raise ProtocolError(f"a snapshot of another cluster, {offer.meta.cluster_id!r}")
        if offer.meta.last_term > raft.durable_state.term:
            raise ProtocolError(f"a snapshot of term {offer.meta.last_term} in term {raft.durable_state.term}")
        try:
            offer.meta.members()
        except ValueError as error:
            # Refuse it now, because a snapshot that the core can't install would stop this server.
            raise ProtocolError(f"an impossible snapshot: {error}") from error
        try:
            # Compare the histories before the snapshot is on disk. After that, even a restart would replace the log
            # with it.
            compare_snapshot(raft, offer.meta)
        except TwoHistories as error:
            self._fail_with(error)
            raise ProtocolError("a snapshot of another history") from error
        # Entries that are only in memory don't count: they may stay unwritten until a newer snapshot comes. See
        # `LogLimit`.
        if offer.meta.last_index <= min(raft.commit_index, raft.log.durable_index) and not self.is_wanted(offer):
            return succeed(NotNeeded(offer, lambda: self._install(offer, None)))
        self.offered()
        newest = next(iter(self._store.kept()), None)
        if newest is not None and newest.meta.last_index >= offer.meta.last_index:
            # An earlier transfer has completed, perhaps from another leader. Either that snapshot is still being
            # restored, or it couldn't be read at the time.
            return succeed(NotNeeded(offer, lambda: self._become(newest).addErrback(self.failed)))
        place: Deferred[Any] = self.before_receiving(raft, offer).addCallback(lambda _: self._place_for(offer))
        return place.addCallbacks(lambda partial: self._begin(sender, offer, partial), self.failed)

    def _place_for(self, offer: Snapshot) -> Deferred[IPartialSnapshot]:
        if self._live_raft() is None:
            raise ProtocolError("this server is stopping")
        self.stop()
        return self._store.receive(offer)

    def _begin(self, sender: str, offer: Snapshot, partial: Any) -> Incoming:
        self.stop()
        self.failure = ""
        if not self._has_logged_failure:
            _log.info(
                "{sender} sends the snapshot at entry {index}: {size} bytes, of which {offset} have already arrived",
                sender=sender,
                index=offer.meta.last_index,
                size=offer.size,
                offset=partial.offset,
            )
        self._incoming = Incoming(self, sender, offer, partial, self._clock.seconds())
        return self._incoming

    def completed(self, snapshot: Snapshot) -> Deferred[Snapshot]:
        """
        Restore the state from a durably received snapshot, unless this server's commit index has since reached it.
        """
        self.received_count += 1
        self._failure_logged_at = -LOG_INTERVAL_S
        return self._become(snapshot).addCallback(lambda _: snapshot)

    def _become(self, snapshot: Snapshot) -> Deferred[None]:
        """Restore the state from a snapshot after earlier restores have finished, unless it is obsolete by then."""
        return self._restoring.run(self._restore, snapshot)

    @inlineCallbacks
    def _restore(self, snapshot: Snapshot) -> Generator[Deferred[Any], Any, None]:
        raft = self._live_raft()
        restore = None
        if raft is not None and snapshot.meta.last_index > raft.commit_index:
            try:
                restore = yield prepare(self._store, self._state, snapshot)
            except StorageError:
                # The check drops the snapshot if the disk has damaged it. Then the leader sends it again.
                yield self._store.check(snapshot)
                raise
        if self._live_raft() is not None:
            self._install(snapshot, restore)

    def failed(self, failure: Failure) -> Failure:
        """
        An errback that records why a snapshot can't be stored, and passes the failure on.

        The sender is notified and soon retries, so the error is logged only once.
        """
        if failure.check(StorageError):
            why = failure.getErrorMessage()
            if not self.failure and not self._has_logged_failure:
                self._failure_logged_at = self._clock.seconds()
                _log.error("no snapshot can be received: {why}", why=why)
            self.failure = why
        return failure

    @property
    def _has_logged_failure(self) -> bool:
        """Whether this server has recently logged that it can't store a snapshot."""
        return self._clock.seconds() - self._failure_logged_at < LOG_INTERVAL_S

    def closed(self, incoming: Incoming) -> None:
        """Record that this transfer has ended."""
        if self._incoming is incoming:
            self._incoming = None

    def stop(self) -> None:
        """Close the current transfer, if any. The received data stays on disk, so that the next transfer can resume."""
        if self._incoming is not None:
            self._incoming.close()

    def status(self) -> list[TransferStatus]:
        """Return a list with the progress of the incoming transfer; empty if there is none."""
        return [self._incoming.status(self._clock.seconds())] if self._incoming is not None else []


@implementer(IPartialSnapshot)
@attrs.define(eq=False)
class Incoming:
    """A snapshot that is being received from `sender`. It is closed when another transfer begins."""

    _receiver: SnapshotReceiver
    _sender: str
    _offer: Snapshot
    _partial: Any
    _began: float
    _is_open: bool = True

    @property
    def offset(self) -> int:
        offset: int = self._partial.offset
        return offset

    def append(self, offset: int, data: bytes) -> Deferred[int]:
        self._require_open()
        appended: Deferred[int] = self._partial.append(offset, data)
        return appended.addErrback(self._receiver.failed)

    def commit(self) -> Deferred[Snapshot]:
        self._require_open()
        committed: Deferred[Any] = self._partial.commit()
        return committed.addCallback(self._receiver.completed).addErrback(self._receiver.failed)

    def _require_open(self) -> None:
        if not self._is_open:
            raise ProtocolError("another snapshot has replaced this one")

    def close(self) -> Deferred[None]:
        if not self._is_open:
            return succeed(None)
        self._is_open = False
        self._receiver.closed(self)
        closed: Deferred[None] = self._partial.close()
        return closed

    def status(self, now: float) -> TransferStatus:
        """
        Return the progress of this transfer.

        :param now: in seconds of the clock.
        """
        return TransferStatus.of(self._sender, "from", self._offer, self.offset, now - self._began)


@implementer(IPartialSnapshot)
class NotNeeded:
    """
    A stand-in `IPartialSnapshot` for an offered snapshot that this server already has, or doesn't need.

    It reports that all bytes have arrived, so that the sender commits immediately. A refusal would make the sender
    offer the snapshot again.
    """

    def __init__(self, offer: Snapshot, commit: Callable[[], object]) -> None:
        self.offset = offer.size
        self._offer = offer
        self._commit = commit

    def append(self, offset: int, data: bytes) -> Deferred[int]:
        raise ProtocolError("more than the whole snapshot")

    def commit(self) -> Deferred[Snapshot]:
        return maybeDeferred(self._commit).addCallback(lambda _: self._offer)

    def close(self) -> Deferred[None]:
        return succeed(None)
