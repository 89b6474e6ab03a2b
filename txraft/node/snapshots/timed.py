"""
Tells a server's timed snapshot from its regular ones, so that the next snapshot replaces it.

The log's files stay as if a timed snapshot didn't exist. So the history loses nothing, however often one is taken.

One that has awaited a check has a *marker* on disk, `SnapshotMeta.extra`, and is replaced after a restart, too. Any
other is *unmarked*, and only the process that took it replaces it: a later one may compute another state from the same
entries.
"""

from __future__ import annotations

from txraft.core.raft import Raft
from txraft.core.snapshot import Extra
from txraft.node.snapshots.policy import Cause
from txraft.seams import ISnapshotStore, Snapshot


class TimedSnapshots:
    """
    Knows which snapshots are timed ones, with a marker or without.

    :ivar unmarked: the entries after the newest regular snapshot, up to the last unmarked one.
    :ivar replaced_index: the last entry of the unmarked snapshot that the next snapshot replaces; 0 if there is none.
    """

    def __init__(self, store: ISnapshotStore) -> None:
        self._store = store
        self.unmarked = range(0)
        self.replaced_index = 0

    @property
    def regular_index(self) -> int:
        """The last entry of the newest regular snapshot; 0 if there is none."""
        index = next((each.meta.last_index for each in self._store.kept() if not each.meta.extra), 0)
        return self.unmarked.start - 1 if index in self.unmarked else index

    def counted(self) -> tuple[int, int]:
        """
        Return the entry after which to measure the log for the next regular snapshot, and the bytes to add.

        The entries in a timed snapshot count, too. They may have left the memory, so a marker has their size.
        """
        kept = self._store.kept()
        if kept and kept[0].meta.extra:
            return kept[0].meta.last_index, kept[0].meta.extra.log_bytes
        return self.regular_index, 0

    def register(self, raft: Raft, cause: Cause, newest_index: int) -> Extra | None:
        """Record that a timed snapshot of the present state begins, and return its marker, if it gets one."""
        if not cause.awaits_check:
            self.unmarked = range(self.regular_index + 1, raft.applied_index + 1)
            return None
        _, earlier_bytes = self.counted()
        log_bytes = raft.log.bytes_between(max(newest_index, raft.log.base_index) + 1, raft.applied_index + 1)
        return Extra(newest_index, earlier_bytes + log_bytes)

    def taken(self, snapshot: Snapshot, cause: Cause) -> Snapshot:
        """Record that a timed snapshot is durable, and return it."""
        if not cause.awaits_check:
            self.replaced_index = snapshot.meta.last_index
        return snapshot

    def found_unmarked(self) -> None:
        """At the start, record that the newest snapshot is a timed one, although it has no marker."""
        newest_index, *older = (each.meta.last_index for each in self._store.kept())
        self.unmarked = range(max(older, default=0) + 1, newest_index + 1)

    def promote_unmarked(self) -> None:
        """Count the unmarked snapshots as regular ones from now on."""
        self.unmarked = range(0)
        self.replaced_index = 0

    async def promote_marked(self) -> None:
        """If the newest snapshot has a marker, make it a regular one, so that no other replaces it."""
        # A program's own store may lack this method.
        if promote := getattr(self._store, "promote_extra", None):
            await promote()
