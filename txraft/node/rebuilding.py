"""
Replaces the state of a server that differs by a snapshot of the leader's. See `txraft.comparisons.Rebuild`.

The server keeps its log, its term and its vote, so it counts for the quorum all the time. Only its state changes:

1. From the `Rebuild` entry on, it takes no snapshot. So any snapshot on its disk that includes that entry is another
   server's, and its log reaches back to that snapshot.
2. It saves its present state in a directory of its own. Its old snapshots follow when the new one is durable.
3. The leader sends it a snapshot, again and again, until its next report says that it has one.
4. It restores that snapshot, and applies the later entries again.

Each step follows from the table and the disk. So it goes on after a restart of either server.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.core.leader import Leader
from txraft.core.progress import ReplicationState
from txraft.core.raft import Raft
from txraft.errors import FatalError, StorageError
from txraft.interfaces import ISnapshotArchive, ISnapshotReader, ISnapshotStore, ISnapshotTransfer, ITransport, Snapshot
from txraft.node.forking import IForker
from txraft.node.snapshot_taking import SnapshotTaker
from txraft.node.state import State, prepare

if TYPE_CHECKING:
    from txraft.node.node import RaftNode

RESEND_S = 1.0
"""How long the leader waits before it offers a snapshot again."""

RETRY_S = 10.0
"""How long a server waits after its disk has failed it."""

_log = Logger()


class Rebuilder:
    """
    Rebuilds the state of this server.

    :ivar problem: why the last step has failed; empty if it hasn't.
    """

    def __init__(
        self, node: RaftNode, state: State, store: ISnapshotStore, clock: IReactorTime, forker: IForker | None
    ) -> None:
        self.problem = ""
        self._node = node
        self._state = state
        self._store = store
        self._clock = clock
        self._forker = forker
        self._saved_index = 0
        """The rebuild for which the old state is saved."""
        self._is_busy = False
        self._retry_at = 0.0
        self._taker: SnapshotTaker | None = None

    def wants(self, offer: Snapshot, index: int) -> bool:
        """Return whether to receive a snapshot of entries that this server has, for the rebuild at `index`."""
        return 0 < index == self._saved_index and offer.meta.last_index >= index

    def advance(self, raft: Raft, index: int) -> None:
        """Begin the next step of the rebuild at `index`, if it is possible now."""
        if self._is_busy or self._clock.seconds() < self._retry_at:
            return
        newest = next(iter(self._store.kept()), None)
        if newest is not None and index <= newest.meta.last_index <= min(raft.commit_index, raft.log.durable_index):
            self._run(self._restore(newest))
        elif self._saved_index != index:
            self._run(self._save(index))

    def _run(self, step: Any) -> None:
        self._is_busy = True
        Deferred.fromCoroutine(step).addBoth(self._ended)

    def _ended(self, failure: Failure | None) -> None:
        self._is_busy, self._taker = False, None
        self.problem = failure.getErrorMessage() if failure is not None else ""
        if failure is None or self._node.live_raft() is None:
            return
        if failure.check(FatalError) and not failure.check(StorageError):
            self._node.on_failure(failure)
            return
        self._retry_at = self._clock.seconds() + RETRY_S
        _log.error("the rebuild of this server has to wait: {why}", why=self.problem)

    async def _save(self, index: int) -> None:
        archive: Any = ISnapshotArchive(self._store, None)
        if archive is not None:
            name, node = f"before-rebuild-{index}", self._node
            aside = await archive.set_aside(name, index)
            settings = node.settings.for_taking()
            self._taker = SnapshotTaker(
                self._state, aside, node.snapshots.describe, self._clock, self._forker, settings
            )
            await self._taker.take()
            _log.info("the state before the rebuild is kept in the directory {name}, beside the snapshots", name=name)
        self._saved_index = index

    async def _restore(self, snapshot: Snapshot) -> None:
        try:
            restore = await prepare(self._store, self._state, snapshot)
        except StorageError:
            # The check drops the snapshot if the disk has damaged it. Then the leader sends it again.
            await self._store.check(snapshot)
            raise
        raft, index = self._node.live_raft(), snapshot.meta.last_index
        # A newer snapshot may have come meanwhile.
        if raft is not None and index > self._state.origin and index >= raft.log.base_index:
            raft.rewind(index)
            self._node.snapshots.become(restore)
            self._node.arm_flush()
            _log.info("the state was rebuilt from the leader's snapshot at entry {index}", index=index)

    def stop(self) -> None:
        """End the child process that saves the old state, if there is one."""
        if self._taker is not None:
            self._taker.stop()


@attrs.define(eq=False)
class _Sending:
    """A snapshot on its way. The store opens `reader` first, and then the transport begins `transfer`."""

    server_id: str
    snapshot: Snapshot
    reader: ISnapshotReader | None = None
    transfer: ISnapshotTransfer | None = None


class RebuildSender:
    """Sends this leader's snapshot to servers that are being rebuilt. The core knows nothing of these transfers."""

    def __init__(self, node: RaftNode, store: ISnapshotStore, transport: ITransport, clock: IReactorTime) -> None:
        self._node = node
        self._store = store
        self._transport = transport
        self._clock = clock
        self._sending: dict[str, _Sending] = {}
        self._next_at: dict[str, float] = {}
        self._problems: dict[str, str] = {}

    def advance(self, leader: Leader | None, rebuilds: Mapping[str, int]) -> None:
        """
        Send to these servers, and stop sending to any other.

        :param rebuilds: the index of the `Rebuild` entry, by server id.
        """
        wanted = {server_id: index for server_id, index in rebuilds.items() if leader and _can_take(leader, server_id)}
        for server_id in sorted(self._sending.keys() - wanted.keys()):
            self._end(None, self._sending[server_id])
        for server_id, index in sorted(wanted.items()):
            if server_id not in self._sending and self._clock.seconds() >= self._next_at.get(server_id, 0):
                self._begin(server_id, index)

    def _begin(self, server_id: str, index: int) -> None:
        snapshots, newest = self._node.snapshots, next(iter(self._store.kept()), None)
        if newest is not None and newest.meta.last_index >= index:
            sending = self._sending[server_id] = _Sending(server_id, newest)
            self._store.open(newest).addCallback(self._send, sending).addBoth(self._end, sending)
        elif not snapshots.taker.status().way and not snapshots.taker.is_pausing(is_urgent=True):
            # The log and the status say why an attempt failed.
            snapshots.take().addErrback(lambda _: None)

    def _send(self, reader: ISnapshotReader, sending: _Sending) -> Deferred[None]:
        if self._sending.get(sending.server_id) is not sending:
            return reader.close()
        sending.reader = reader
        sending.transfer = self._transport.send_snapshot(sending.server_id, sending.snapshot, reader)
        done: Deferred[None] = sending.transfer.done
        return done

    def _end(self, failure: Failure | None, sending: _Sending) -> None:
        server_id = sending.server_id
        if self._sending.get(server_id) is not sending:
            return
        del self._sending[server_id]
        self._next_at[server_id] = self._clock.seconds() + RESEND_S
        if sending.transfer is not None:
            sending.transfer.cancel()
        if sending.reader is not None:
            sending.reader.close()
        problem = failure.getErrorMessage() if failure is not None else ""
        if problem and problem != self._problems.get(server_id):
            _log.warn("the snapshot for the rebuild did not reach {server_id}: {why}", server_id=server_id, why=problem)
            # If our disk has damaged the snapshot, this drops it, and the next attempt takes another one.
            self._store.check(sending.snapshot).addErrback(lambda _: None)
        self._problems[server_id] = problem


def _can_take(leader: Leader, server_id: str) -> bool:
    """Return whether the server answers, and isn't receiving a snapshot because it lacks entries."""
    progress = leader.progress.get(server_id)
    return (
        progress is not None
        and progress.has_answered
        and progress.silent_ticks < leader.raft.settings.max_election_ticks
        and progress.state is not ReplicationState.SNAPSHOT
    )
