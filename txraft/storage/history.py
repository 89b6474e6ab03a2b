"""
The log archive, which users know as the history: old files from which an operator can rebuild an earlier state.

Instead of deleting a file, compaction renames it into a neighbouring folder, `history` or `.history`. So nothing is
copied, even if the log and the snapshots are on different disks.

    <log id>-<name of the segment>        beside the log
    <log id>-<name of the snapshot>       beside the snapshots
    <log id>-<index>-<name of the zip>    in the data directory: a source archive, for replays up to this entry

Neither Raft nor startup needs these files. They have no index, and archiving adds no syncs. So a crash, damage or
`rm -r` loses only history. `txraft.storage.history_reader` reads them.

A replay needs a snapshot and the log after it. So the oldest snapshot is deleted together with the log up to the next
snapshot.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise

import attrs

from txraft.errors import StorageError
from txraft.storage.files import Syncs, directory_of
from txraft.storage.history_reader import ArchivedFile, Inventory, LogArchive

GIB = 1 << 30


@attrs.frozen
class Reach:
    """
    How far back a server's old snapshots and log segments allow a point-in-time backup, for `raftctl status`.

    :ivar first_index: the earliest entry that `raftctl backup --before` accepts.
    :ivar time_ms: the time of the oldest state, in ms since 1970.
    :ivar whole_index: from this entry on, the log has no gap.
    :ivar bytes: the total size of the old files that are kept only for such backups.
    """

    first_index: int
    time_ms: int
    whole_index: int
    bytes: int


class History:
    """
    Keeps the log segments and snapshots that compaction would delete, so that an operator can back up an earlier state.
    It prunes these files by age, size and free space.

    All methods block. Several threads may call them at once.

    :param age_ms: how long files are kept. 0: keep nothing.
    :param max_bytes: the size limit. None: the larger of 1 GiB and four snapshots, but at most a tenth of the disk.
    :ivar is_due: whether files were archived since the last `prune`.
    :ivar is_held: set by the caller while a replay reads the files. They are then pruned only if the disk is nearly
        full.
    :ivar reach: how far back a backup can go, as of the last `prune`; None if unknown.
    """

    def __init__(self, archive: LogArchive, age_ms: int, max_bytes: int | None, wall_ms: Callable[[], int]) -> None:
        self.archive, self._files = archive, archive.files
        self._age_ms, self._max_bytes, self.wall_ms = age_ms, max_bytes, wall_ms
        self.is_due, self.is_held = True, False
        self.reach: Reach | None = None
        self._snapshot_bytes = 0

    def keep(self, path: str) -> bool:
        """Archive an obsolete log segment or snapshot for later backups. Return False if the caller must delete it."""
        return self._move(path, directory_of(path), os.path.basename(path))

    def keep_copy(self, path: str, index: int) -> bool:
        """
        Move a source archive into the history. Return False if the history is off or full; the caller then deletes it.

        Only replays up to the entry at `index` need the archive, so it is pruned together with those entries.
        """
        return self._move(path, self.archive.paths.data_dir, f"{index:020d}-{os.path.basename(path)}")

    def _move(self, path: str, directory: str, name: str) -> bool:
        try:
            if not self._age_ms or self.archive.log_id is None or not self.make_space(directory):
                return False
            self._rename(path, self.archive.path_for(directory, name))
        except (FileNotFoundError, StorageError):
            return False
        finally:
            self.is_due = True
        return True

    def _rename(self, path: str, new_path: str) -> None:
        with suppress(FileExistsError):
            self._files.mkdir(directory_of(new_path))
        self._files.rename(path, new_path)

    def move_misplaced(self) -> None:
        """
        After an upgrade, move the archived files from the folders of txraft 0.6 to the folders that this release uses.

        Call this before other threads use the files. An interrupted move is harmless: files in the old folders can
        still be read and deleted.
        """
        with suppress(FileNotFoundError, StorageError):
            for path, new_path in self.archive.misplaced():
                self._rename(path, new_path)

    def needed_bytes(self, directory: str) -> int:
        """
        Return how many bytes must stay free on a directory's disk, for the next snapshot, a database and the log.

        `prune` aims for twice this amount, as a margin and for the temporary files of a replay. If a write still finds
        the disk full, the writer calls `release_space` to delete more archived files.
        """
        return 2 * self._snapshot_bytes + min(GIB // 8, self._files.total_bytes(directory) // 16)

    def make_space(self, directory: str) -> bool:
        """
        Prune archived files if a directory's disk has less than `needed_bytes` free. Return True if it has enough now.
        """
        with suppress(StorageError):
            if self._files.free_bytes(directory) < self.needed_bytes(directory) and self.archive.retired():
                self.prune()
            return self._files.free_bytes(directory) >= self.needed_bytes(directory)
        return False

    def release_space(self, directory: str) -> bool:
        """
        Delete the oldest archived files after a write found the disk full. Return True if a retry may now succeed.
        """
        with suppress(StorageError):
            before = {*self.archive.retired()}
            # Prune only if the full disk holds archived files. Disks are told apart by their total size.
            if self._files.total_bytes(directory) in map(self._files.total_bytes, {*map(directory_of, before)}):
                self.prune(freed_bytes=1)
                return not before.issubset(self.archive.retired())
        return False

    def prune(self, coming_bytes: int = 0, freed_bytes: int = 0) -> None:
        """
        Delete the archived files that are damaged, redundant, too old, or beyond the limits of size and free space.

        :param coming_bytes: the size of a snapshot that is about to arrive.
        :param freed_bytes: delete at least so much, even if the disk has free space, as when a quota is used up.
        :raises StorageError: a directory can't be read or changed.
        """
        self.is_due = False
        found = self.archive.look()
        self._snapshot_bytes = max([coming_bytes, *(each.size for each in found.snapshots[-1:])])
        for path in found.junk:
            self._files.unlink(path)
        limit = _bytes_in(found) - freed_bytes
        if not self.is_held:
            found = self._delete(found, [*_redundant_snapshots(found)])
            limit = min(limit, self._limit_bytes())
        for start, following in pairwise([None, *found.starts]):
            assert following is not None
            is_old = not self.is_held and (following.time_ms or 0) <= self.wall_ms() - self._age_ms
            if start is not None and not (is_old or _bytes_in(found) > limit or self._lacks_space(found)):
                break
            found = self._delete(found, _before(found, following.index))
        else:
            if _bytes_in(found) > limit or self._lacks_space(found):
                found = self._delete(found, _retired(found))
        self.reach = _reach_of(found)

    def _limit_bytes(self) -> int:
        if not self._age_ms:
            return 0
        if self._max_bytes is not None:
            return self._max_bytes
        paths = self.archive.paths
        disk_bytes = min(map(self._files.total_bytes, (directory_of(paths.log_file), paths.snapshot_dir)))
        return min(max(GIB, 4 * self._snapshot_bytes), disk_bytes // 10)

    def _lacks_space(self, found: Inventory) -> bool:
        folders, factor = {directory_of(each.paths[-1]) for each in _retired(found)}, 1 if self.is_held else 2
        return any(self._files.free_bytes(each) < factor * self.needed_bytes(each) for each in sorted(folders))

    def _delete(self, found: Inventory, doomed: list[ArchivedFile]) -> Inventory:
        """
        Delete the files in `doomed`, except those that Raft still uses. Return the inventory of the remaining files.
        """
        gone = dict.fromkeys(each.paths for each in doomed if not each.is_live)
        for [path] in gone:
            self._files.unlink(path)
        return Inventory(
            [each for each in found.segments if each.paths not in gone],
            [each for each in found.snapshots if each.paths not in gone],
            [each for each in found.copies if each.paths not in gone],
            [],
        )

    def clear(self, syncs: Syncs) -> None:
        """
        Delete all archived log segments, snapshots and source archives, and sync their directories.

        :raises StorageError: a deletion or a sync has failed, so some files may remain.
        """
        for path in self.archive.retired():
            self._files.unlink(path)
        # Sync empty folders too, since `prune` doesn't sync its deletions, and the parent directories, in case a folder
        # was removed.
        for folder in (*self.archive.folders(), *self.archive.directories()):
            try:
                syncs.directory_of(os.path.join(folder, ""))
            except StorageError as error:
                if not isinstance(error.__cause__, FileNotFoundError | NotADirectoryError):
                    raise
        self.reach = _reach_of(self.archive.look())


def _retired(found: Inventory) -> list[ArchivedFile]:
    return [each for each in (*found.segments, *found.snapshots, *found.copies) if not each.is_live]


def _bytes_in(found: Inventory) -> int:
    return sum(each.size for each in _retired(found))


def _before(found: Inventory, index: int) -> list[ArchivedFile]:
    """Return the snapshots, log segments and code archives that only serve to recover states before `index`."""
    return [
        *(each for each in found.snapshots if each.index < index),
        *found.segments[: -len(found.segments_from(index + 1))],
        *(each for each in found.copies if each.index <= index),
    ]


def _redundant_snapshots(found: Inventory) -> Iterator[ArchivedFile]:
    """
    Yield the snapshots to delete because they are larger than the log entries that can recompute their state.

    A snapshot is kept if the log before it has a gap. The snapshots just before and after a change of the state
    machine's code are kept, too, since the old code may no longer run.
    """
    kept = found.snapshots[:1]
    for each, following in pairwise(found.snapshots[1:]):
        log_bytes = found.log_bytes(kept[-1].index, each.index)
        if log_bytes is not None and log_bytes < each.size and kept[-1].code == each.code == following.code:
            yield each
        else:
            kept.append(each)


def _reach_of(found: Inventory) -> Reach | None:
    starts = found.starts
    if not starts or not starts[0].time_ms:
        return None
    # A backup can't end before entry 1, which contains the initial membership.
    first_index = max(2, starts[0].index + 1)
    gaps = [each.index + 1 for before, each in pairwise(starts) if found.log_bytes(before.index, each.index) is None]
    return Reach(first_index, starts[0].time_ms, max(gaps, default=first_index), _bytes_in(found))
