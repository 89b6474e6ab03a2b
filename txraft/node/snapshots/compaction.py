"""
Drops the log entries that a snapshot covers: from memory, and after a regular snapshot also from disk.

After a timed snapshot that a replica check has confirmed, the in-memory log reaches back only to the previous snapshot,
because a server that is further behind catches up faster with a snapshot transfer. That doesn't apply if no history is
kept, since a transfer deletes the receiver's log.
"""

from __future__ import annotations

from collections.abc import Callable

from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.node.local_server import LocalServer
from txraft.seams import ILogStore


class Compaction:
    """Compacts one server's log in small steps that don't block it. The `wake` callback requests another `update`."""

    def __init__(self, server: LocalServer, log_store: ILogStore, wake: Callable[[], None]) -> None:
        self._server = server
        self._log_store = log_store
        self._wake = wake
        self._previous_index: int | None = None
        """The in-memory log only has to reach back to this index. With None, only regular snapshots compact it."""
        self._released_for = 0, 0
        self._compacted: tuple[object, ...] = ()

    @property
    def has_news(self) -> bool:
        """Whether there is a new snapshot for which the log hasn't been compacted yet."""
        kept = self._log_store.snapshots.kept()
        return bool(kept) and self._compacted[:1] != (kept[0].meta.last_index,)

    def update(self, raft: Raft, newest: SnapshotMeta, regular_index: int) -> None:
        """Compact the log as far as the newest snapshot, and the newest regular one, allow."""
        if newest.extra:
            self._previous_index = newest.extra.previous_index
        leader = raft.role if isinstance(raft.role, Leader) else None
        # Compact again only if one of these values has changed. `is_applied` is among them, since a received
        # snapshot may be ahead of the machine.
        is_applied = raft.applied_index >= newest.last_index
        key = (newest.last_index, regular_index, is_applied, leader, leader and leader.snapshots.held_index)
        if key != self._compacted:
            self._compacted = key
            self._compact(raft, regular_index)

    def keep_nothing_before(self, raft: Raft, index: int) -> None:
        """Drop the entries up to `index` as soon as a snapshot includes them, regardless of `log_keep_entries`."""
        raft.request_purge(index)
        self._compacted = ()
        self._wake()

    def _compact(self, raft: Raft, index: int) -> None:
        before = raft.log.base_index
        if raft.compact(index):
            self._log_store.compact(raft.log.first_index).addErrback(self._server.on_failure)
        elif self._previous_index is not None:
            self._release_files(raft, index)
            if self._server.settings.has_history:
                raft.compact_early(self._previous_index, self._server.settings.insists_on_kept_entries)
        dropped = raft.log.base_index - before
        if dropped == raft.settings.max_dropped_entries or (dropped and self._previous_index):
            # There may be more to drop.
            self._compacted = ()
            self._wake()

    def _release_files(self, raft: Raft, regular_index: int) -> None:
        """
        Delete the log files that a regular snapshot covers, if compaction has dropped their entries only from memory.

        This keeps about as many entries on disk as a normal compaction would.
        """
        log = raft.log
        if (regular_index, raft.unkept_index) == self._released_for:
            return
        self._released_for = regular_index, raft.unkept_index
        # The sizes of the dropped entries are no longer known, so estimate them from the later entries.
        later_bytes = max(1, log.bytes_between(log.first_index, log.last_index + 1))
        fitting = raft.settings.max_kept_bytes * (log.last_index - log.base_index) // later_bytes
        last_index = max(regular_index - min(raft.settings.log_keep_entries, fitting), raft.unkept_index)
        self._log_store.compact(min(last_index, regular_index, log.base_index) + 1).addErrback(self._server.on_failure)
