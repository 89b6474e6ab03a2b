"""
Implements `raftctl snapshot --purge`: erases a server's old files, so that none of them contains deleted data.

1. The server applies all writes that were acknowledged before the request. Then it continues the log in a new file.
2. When all entries of the older files are applied, the server takes a new snapshot. A server that must not write
   snapshots needs one from the leader that includes these entries.
3. It drops these entries from memory, so that it can't send them to another server.
4. It verifies the snapshot again, and deletes the older snapshots, and then the older log files.
5. It deletes its old source archives and its history, and ends the child processes that are making a backup from them.

So entries that arrive during the purge are never moved, and a crash is as harmless as one during a compaction.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import Deferred, DeferredLock, succeed
from twisted.internet.task import deferLater

from txraft.core.raft import Raft
from txraft.errors import NotLeader, SnapshotRefused
from txraft.node.local_server import LocalServer
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.seams import ILogStore, IPurgeableStore, Snapshot

DROP_TIMEOUT_S = 30.0
"""How long a purge on the leader waits for a peer that still needs the old entries."""


@attrs.frozen
class Purged:
    """
    The result of a purge: the snapshot that replaces the deleted files, and the old data that remains.

    :ivar set_aside: the directories that hold a state from before a rebuild or a replay. Only operators delete them.
    """

    snapshot: Snapshot
    set_aside: list[str]


class Purger:
    """
    Erases deleted data from one server's log files and snapshots. A second request waits for the first.

    :ivar erase_history: deletes archives of old code and the files kept for backups of earlier states, and ends the
        child processes that read those files.
    """

    def __init__(
        self, server: LocalServer, keeper: SnapshotKeeper, store: ILogStore, catch_up: Callable[[], Deferred[Any]]
    ) -> None:
        """:param catch_up: see `RaftNode.catch_up`."""
        self._server = server
        self._keeper = keeper
        self._catch_up = catch_up
        self._store: Any = IPurgeableStore(store, None)
        self.erase_history: Callable[[], Deferred[None]] = lambda: succeed(None)
        self._lock = DeferredLock()

    def purge(self) -> Deferred[Purged]:
        """
        Delete all old snapshots and log files, keeping only a new snapshot and the later entries.

        The new snapshot includes all writes that were acknowledged before this call.

        Fails with `SnapshotRefused` if the purge was refused before it deleted anything, with `StorageError`, or like
        `SnapshotKeeper.take`.
        """
        return self._lock.run(self._purge)

    async def _purge(self) -> Purged:
        if self._store is None:
            raise SnapshotRefused("this server uses a custom log store, which can't be purged")
        self._trusted_raft()
        try:
            await self._catch_up()
        except NotLeader:
            raise SnapshotRefused(
                "this server can't reach a leader to confirm that it has all writes; see `raftctl health`"
            ) from None
        old_index = await self._store.cut()
        await self._keeper.when_applied(old_index)
        snapshot = await self._new_snapshot(old_index)
        await self._forget(old_index)
        self._trusted_raft()
        set_aside = await self._store.purge(snapshot)
        # Erase the history last. Otherwise a new backup child could still start from the old files.
        await self.erase_history()
        return Purged(snapshot, set_aside)

    def _trusted_raft(self) -> Raft:
        """
        Check that this server's state is trusted enough to delete its history, and return the core.

        :raises SnapshotRefused: this server's state may be wrong, so its old files may still be needed.
        """
        raft = self._server.live
        if raft is None:
            raise SnapshotRefused("this server is not running")
        if not self._server.may_share_state:
            raise SnapshotRefused("this server is quarantined, since its state differs from the others'")
        if not self._server.extension.uses_leaders_snapshots(raft):
            self._keeper.require_savable()
        return raft

    async def _new_snapshot(self, old_index: int) -> Snapshot:
        """
        Write a new snapshot, even if one exists at this index, because release 0.4 left deleted rows in snapshots.
        """
        if self._keeper.taker.status().way:
            # Wait for the snapshot in progress. It started too early, so its outcome doesn't matter.
            with contextlib.suppress(Exception):
                await self._keeper.take()
        if self._keeper.newest_index > self._trusted_raft().applied_index:
            raise SnapshotRefused("this server is installing the leader's snapshot; try again when it has caught up")
        return await self._keeper.obtain(old_index, anew=True)

    async def _forget(self, index: int) -> None:
        clock = self._server.clock
        raft = self._trusted_raft()
        give_up_at = clock.seconds() + DROP_TIMEOUT_S
        self._keeper.compaction.keep_nothing_before(raft, max(index, raft.unkept_index))
        while self._trusted_raft().log.base_index < index:
            if clock.seconds() >= give_up_at:
                raise SnapshotRefused(
                    "this leader is sending an older snapshot to a server, which needs the log after it; try again "
                    "when that server has caught up"
                )
            await deferLater(clock, self._server.settings.tick_s)
