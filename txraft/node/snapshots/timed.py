"""
Distinguishes a server's timed snapshot from its regular ones, so that the next snapshot replaces the timed one.

The log files are kept as if a timed snapshot didn't exist. So the history loses nothing, however often one is taken.

A timed snapshot that has awaited a replica check has a *marker* on disk, `SnapshotMeta.extra`, and so is replaced even
after a restart. Any other timed snapshot is *unmarked*, and only the process that took it replaces it, because a later
process may compute a different state from the same entries.

A clean stop makes a timed snapshot regular if it includes the last command. The environment may change at a stop, so
`backup --before` needs a lasting snapshot there. Writing a new one would preserve the effect of a faulty `restore`.
"""

from __future__ import annotations

from txraft.core.raft import Raft
from txraft.core.snapshot import Extra
from txraft.node.snapshots.policy import Cause
from txraft.seams import ISnapshotStore, Snapshot


class TimedSnapshots:
    """
    Tracks which snapshots are timed rather than regular, whether or not they have a marker on disk.

    :ivar unmarked: the range of log indexes in which snapshots are timed although they have no marker. It starts after
        the newest regular snapshot, and ends with the last such timed snapshot.
    :ivar replaced_index: the last index of the unmarked snapshot that the next snapshot replaces; 0 if there is none.
    """

    def __init__(self, store: ISnapshotStore) -> None:
        self._store = store
        self.unmarked = range(0)
        self.replaced_index = 0

    @property
    def regular_index(self) -> int:
        """The last log index in the newest regular snapshot; 0 if there is none."""
        index = next((each.meta.last_index for each in self._store.kept() if not each.meta.extra), 0)
        return self.unmarked.start - 1 if index in self.unmarked else index

    def counted(self) -> tuple[int, int]:
        """
        Return where to start measuring the log's growth toward the next regular snapshot, as (index, extra bytes).

        The growth is the size of the entries after the index, plus the extra bytes. Those are the size of the entries
        that a timed snapshot covers, which its marker records because they may no longer be in memory.
        """
        kept = self._store.kept()
        if kept and kept[0].meta.extra:
            return kept[0].meta.last_index, kept[0].meta.extra.log_bytes
        return self.regular_index, 0

    def register(self, raft: Raft, cause: Cause, newest_index: int) -> Extra | None:
        """Record that a timed snapshot of the current state is starting. Return its on-disk marker, or None."""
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
        """At startup, record that the newest snapshot is a timed one, although it has no marker on disk."""
        newest_index, *older = (each.meta.last_index for each in self._store.kept())
        self.unmarked = range(max(older, default=0) + 1, newest_index + 1)

    def promote_unmarked(self) -> None:
        """Treat the timed snapshots that have no marker as regular ones from now on, so that they aren't replaced."""
        self.unmarked = range(0)
        self.replaced_index = 0

    async def promote_marked(self) -> None:
        """
        If the newest snapshot is marked as timed, turn it into a regular one, so that the next doesn't replace it.
        """
        # A custom snapshot store may not have this method.
        if promote := getattr(self._store, "promote_extra", None):
            await promote()
