"""
The directory of a server's snapshots. Its methods block, so the node calls them through `snapshot_store`.

    <index>-<term>.snapshot              a complete snapshot; index and term have 20 digits
    <index>-<term>.tmp                   a snapshot that this server is writing
    <index>-<term>-<size>-<digest>.part  a snapshot that another server is sending
    .<index>-<previous>-<bytes>.timed    an empty file that marks the snapshot at this index as a timed one
    .reserve                             on a small disk, space reserved for a snapshot, in case the log fills the disk
    before-...-<index>/                  snapshots of a state that differed, or that can't be restored; never deleted
    .history/                            older snapshots; see `txraft.storage.history`

A file gets the ending `.snapshot` only after it was synced, read back and verified. Then the directory is synced. Older
snapshots and the log are deleted after that. A crash can leave these states:

- **It crashed while a snapshot was written.** A `.tmp` file is left. The next start deletes it.
- **It crashed while a snapshot was received.** A `.part` file is left. The transfer continues where it stopped.
- **It crashed after renaming a snapshot.** More snapshots than `keep` may be there. The next start deletes them.

A timed snapshot doesn't count towards `keep`, and is deleted as soon as there is a newer snapshot. Its marker is
durable before the snapshot gets its name, and is deleted after it, unless the snapshot is to become a regular one.
Release 0.9 ignores markers.

A start uses the newest intact snapshot. If the disk has damaged the newest one, it uses the one before. The log
must then have the entries between the two, or the server doesn't start.
"""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import attrs
from twisted.logger import Logger

from txraft.core.snapshot import Extra, SnapshotMeta
from txraft.errors import DamagedSnapshot, ProtocolError, StorageError
from txraft.seams import (
    Snapshot,
    SnapshotTooLarge,
)
from txraft.storage.files import IFileSystem, Syncs, make_directory, unlink_if_there
from txraft.storage.snapshot_file import SnapshotFileReader, SnapshotFileWriter, damaged, verify

if TYPE_CHECKING:
    from txraft.storage.history import History

_log = Logger()

SNAPSHOT_NAME = re.compile(r"(\d{20})-(\d{20})\.snapshot")
# The directory may have temporary files of the log or of the state, too.
_TEMPORARY = re.compile(r"\d{20}-\d{20}\.tmp")
_ASIDE = re.compile(r"before-\w+-\d+")
_MARKER = re.compile(r"\.(\d+)-(\d+)-(\d+)\.timed")
_PARTIAL = re.compile(r"(\d{20})-.*\.part")
_PARTIAL_SYNC_BYTES = 1 << 23
_RESERVE = ".reserve"
_RESERVE_BYTES = 1 << 20
_AMPLE_BYTES = 1 << 30

SPARE_SNAPSHOTS = 3
"""
A timed snapshot must leave free disk space of this many times its own size, so that the log and the next regular
snapshot still fit.
"""


def _prefix(meta: SnapshotMeta) -> str:
    return f"{meta.last_index:020d}-{meta.last_term:020d}"


def file_name_of(meta: SnapshotMeta) -> str:
    """Return the name of a complete snapshot's file."""
    return _prefix(meta) + ".snapshot"


def _marker_of(meta: SnapshotMeta) -> str:
    """Return the name of the marker file for a timed snapshot; empty for a regular snapshot."""
    return f".{meta.last_index}-{meta.extra.previous_index}-{meta.extra.log_bytes}.timed" if meta.extra else ""


def extras_in(names: Iterable[str]) -> dict[int, Extra]:
    """Parse the timed-snapshot markers among these file names. Return each marker's data, by snapshot index."""
    markers = filter(None, map(_MARKER.fullmatch, names))
    return {int(each[1]): Extra(int(each[2]), int(each[3])) for each in markers}


def _marked(snapshot: Snapshot, extra: Extra | None) -> Snapshot:
    return attrs.evolve(snapshot, meta=dataclasses.replace(snapshot.meta, extra=extra))


def last_entry_of(path: str) -> tuple[int, int]:
    """Return the index and term of a snapshot's last entry. Reads only the name, so it works for a damaged file."""
    match = SNAPSHOT_NAME.fullmatch(os.path.basename(path))
    assert match is not None, path
    return int(match[1]), int(match[2])


def snapshot_paths(files: IFileSystem, directory: str) -> list[str]:
    """
    Return the paths of the snapshots in `directory`, including damaged ones, oldest first; [] if it doesn't exist.
    """
    try:
        names: Sequence[str] = files.list_directory(directory)
    except FileNotFoundError:
        return []
    return [os.path.join(directory, name) for name in sorted(filter(SNAPSHOT_NAME.fullmatch, names))]


class SnapshotDirectory:
    """
    The directory of a server's snapshots. Call `open` first. All methods block.

    :ivar kept: the usable snapshots, newest first; at most `keep` regular ones. Only the first can be a timed snapshot.
    :ivar problem: why a newer snapshot can't be used, or an empty string.
    :ivar skipped: path of the newest snapshot if `open` found it damaged, otherwise an empty string.
    :ivar partial_index: the last index of the snapshot that may have a `.part` file; 0 if there is none.
    :ivar is_scarce: whether free space is so low that this disk needs the `.reserve` file.
    """

    def __init__(self, files: IFileSystem, syncs: Syncs, path: str, keep: int, history: History | None = None) -> None:
        self._history = history
        self._files = files
        self._syncs = syncs
        self._keep = keep
        self.path = path
        self.kept: tuple[Snapshot, ...] = ()
        self.problem = ""
        self.skipped = ""
        self.partial_index = 0
        self.is_scarce = False
        self._partial: PartialFile | None = None
        self._distrusted: set[str] = set()
        """Names of partial snapshots for which a sync failed, so that their content is unknown."""
        self._aside = "", 0
        """
        The pending `set_aside`: its directory, and the index below which snapshots will move there. See
        `ISnapshotArchive`.
        """

    def open(self) -> Snapshot | None:
        """
        Return the newest intact snapshot, or None. Delete the leftovers of a crash, and any snapshots beyond the newest
        `keep`.

        A damaged snapshot is skipped and logged. It is deleted when there is a new one.

        :raises StorageError: the directory can't be read or changed.
        """
        names: Sequence[str] = self._files.list_directory(self.path)
        extras = extras_in(names)
        found: list[Snapshot] = []
        for name in sorted(filter(SNAPSHOT_NAME.fullmatch, names), reverse=True):
            try:
                snapshot = self._examine(name, whole=not found)
                found.append(_marked(snapshot, extras.get(snapshot.meta.last_index)))
            except DamagedSnapshot as error:
                self.problem = self.problem or str(error)
                if not found:
                    self.skipped = self.skipped or self._join(name)
                _log.error("{error}. The server tries the snapshot before it, if there is one", error=error)
        self.kept = self._worth_keeping(found)
        for snapshot in found:
            if snapshot not in self.kept:
                self._retire(self.path_of(snapshot.meta), is_replaced=bool(snapshot.meta.extra))
        self._remove_markers(names)
        self._remove_temporary(names)
        self._remove_partial(names, found[0].meta.last_index if found else 0)
        return found[0] if found else None

    def _remove_temporary(self, names: Iterable[str]) -> None:
        for name in names:
            if _TEMPORARY.fullmatch(name) or name == _RESERVE:
                self._files.unlink(self._join(name))

    def _remove_partial(self, names: Iterable[str], last_index: int) -> None:
        for match in filter(None, map(_PARTIAL.fullmatch, names)):
            if int(match[1]) <= last_index:
                self._files.unlink(self._join(match[0]))
            else:
                self.partial_index = int(match[1])

    def _worth_keeping(self, newest_first: Sequence[Snapshot]) -> tuple[Snapshot, ...]:
        extra = [each for each in newest_first[:1] if each.meta.extra]
        regular = [each for each in newest_first if not each.meta.extra]
        return (*extra, *regular[: self._keep])

    def _remove_markers(self, names: Iterable[str]) -> None:
        """Delete those markers among these file names whose snapshots are gone."""
        stale = {*filter(_MARKER.fullmatch, names)} - {_marker_of(each.meta) for each in self.kept}
        for name in sorted(stale):
            # Sync the snapshot's deletion first, or a crash could bring it back without its marker.
            self._syncs.directory_of(self._join(name))
            self._files.unlink(self._join(name))

    def _retire(self, path: str, is_replaced: bool = False) -> None:
        # Superseded snapshots would crowd the history, so delete them, unless a running backup may be about to open
        # this one.
        history = self._history
        if history is None or (is_replaced and not history.is_held) or not history.keep(path):
            self._files.unlink(path)

    def _examine(self, name: str, whole: bool) -> Snapshot:
        path = self._join(name)
        with closing(SnapshotFileReader(self._files, path)) as reader:
            snapshot = reader.verify() if whole else reader.outline()
        if self.path_of(snapshot.meta) != path:
            raise damaged(
                path, f"it has the state at entry {snapshot.meta.last_index}, which doesn't match its file name"
            )
        return snapshot

    def _join(self, name: str) -> str:
        return os.path.join(self.path, name)

    def path_of(self, meta: SnapshotMeta) -> str:
        """Return the path for a complete snapshot."""
        return self._join(file_name_of(meta))

    def check(self, snapshot: Snapshot) -> bool:
        """Verify a kept snapshot again, and return whether it is intact. If it is damaged, remove it from `kept`."""
        path = self.path_of(snapshot.meta)
        try:
            if snapshot not in self.kept or verify(self._files, path) == snapshot:
                return True
            self.problem = str(damaged(path, "it is intact, but not the snapshot that was written"))
        except DamagedSnapshot as error:
            self.problem = str(error)
        _log.error("{problem}. This snapshot is no longer used", problem=self.problem)
        self.kept = tuple(each for each in self.kept if each != snapshot)
        return False

    def restore(self) -> None:
        """Forget snapshots whose files somebody has deleted. Create the directory again if it is missing."""
        make_directory(self._files, self._syncs, self.path)
        names = {*self._files.list_directory(self.path)}
        missing = [each for each in self.kept if os.path.basename(self.path_of(each.meta)) not in names]
        if missing:
            _log.error(
                "somebody has deleted snapshots that this server needs, such as {path}",
                path=self.path_of(missing[0].meta),
            )
            self.kept = tuple(each for each in self.kept if each not in missing)

    # -- snapshots of our own state

    def temporary_path(self, meta: SnapshotMeta) -> str:
        """Return the path to which a snapshot is written before `commit`."""
        return self._join(_prefix(meta) + ".tmp")

    def create(self, meta: SnapshotMeta) -> SnapshotFileWriter:
        """
        Start writing a new snapshot. First delete the leftovers of failed attempts, and release the reserved space.

        The state may have grown or shrunk since the last snapshot, so the writer checks the free space as it goes.
        """
        self._remove_temporary(self._files.list_directory(self.path))
        if self.kept and not meta.extra:
            self._free_bytes(self.kept[0].size * 5 // 4)
        check = self._require_space_for_timed if meta.extra else self._require_space_for_log
        return SnapshotFileWriter(self._files, self._syncs, self.temporary_path(meta), meta, check)

    def reserve(self) -> None:
        """
        If the disk is nearly full, reserve enough space to write a small snapshot, after which the large older files
        could be deleted.
        """
        with suppress(StorageError, FileExistsError, FileNotFoundError):
            self.is_scarce = bool(self.kept) and self._files.free_bytes(self.path) < _AMPLE_BYTES + self.kept[0].size
            if self.is_scarce and self._files.free_bytes(self.path) >= _RESERVE_BYTES:
                handle = self._files.create(self._join(_RESERVE))
                try:
                    self._files.allocate(handle, 0, _RESERVE_BYTES)
                finally:
                    self._files.close(handle)

    def _free_bytes(self, wanted: int) -> int:
        """Return the free space, after deleting as much history as needed to make `wanted` bytes available."""
        while self._history and self._files.free_bytes(self.path) < wanted and self._history.release_space(self.path):
            pass
        return self._files.free_bytes(self.path)

    def _require_space_for_log(self, size: int, unwritten: int) -> None:
        """
        Raise `SnapshotTooLarge` unless a quarter of the snapshot's `size` stays free for the log after the next write.
        """
        needed = unwritten + size // 4
        if (free := self._free_bytes(needed)) < needed:
            raise SnapshotTooLarge(
                f"{self.path}: this snapshot has at least {size} bytes, and the log needs the {free} bytes that are "
                f"still free. Free some space on this disk, or delete data"
            )

    def _require_space_for_timed(self, size: int, unwritten: int) -> None:
        """
        Raise `StorageError` unless there is ample free space for a timed snapshot. No history is deleted to make space.
        """
        needed = SPARE_SNAPSHOTS * size + unwritten
        if self._files.free_bytes(self.path) < needed:
            raise StorageError(f"{self.path}: a timed snapshot needs {needed} free bytes. Free some space on this disk")

    def _require_space(self, what: str, size: int) -> None:
        """Raise `StorageError` if `size` bytes don't fit on the disk. Filling the disk would block the log."""
        free = self._free_bytes(size)
        if free < size:
            raise StorageError(
                f"{self.path}: {what} needs about {size} bytes, but only {free} are free. Free some space on this disk"
            )

    def commit(self, meta: SnapshotMeta) -> Snapshot:
        """
        Verify the file at `temporary_path`, which must be synced, and make it the newest snapshot.

        :raises DamagedSnapshot: the file is damaged, or isn't for `meta`. Nothing has changed.
        """
        if meta.extra and self._history is not None and self._history.is_held:
            raise StorageError("`raftctl backup --before` was running, and might have needed the previous snapshot")
        path = self.temporary_path(meta)
        snapshot = verify(self._files, path)
        if snapshot.meta != meta:
            raise damaged(path, f"it is for {snapshot.meta}, not for {meta}")
        snapshot = _marked(snapshot, meta.extra)
        if meta.extra:
            self._require_space_for_timed(snapshot.size, 0)
            self._files.close(self._files.create(self._join(_marker_of(meta))))
            self._syncs.directory_of(path)
        self._make_newest(path, snapshot, meta.replaced_index)
        return snapshot

    def discard(self, meta: SnapshotMeta) -> None:
        """Remove the file at `temporary_path`."""
        unlink_if_there(self._files, self._syncs, self.temporary_path(meta))
        self.reserve()

    def _make_newest(self, path: str, snapshot: Snapshot, replaced_index: int = 0) -> None:
        self._files.rename(path, self.path_of(snapshot.meta))
        self._syncs.directory_of(path)
        others = (each for each in self.kept if each.meta.last_index not in (snapshot.meta.last_index, replaced_index))
        newest_first = sorted([snapshot, *others], key=lambda each: each.meta.last_index, reverse=True)
        self.kept = self._worth_keeping(newest_first)
        self._move_aside()
        self.problem = ""
        self._remove_others(replaced_index)
        self.reserve()

    def promote_extra(self) -> None:
        """If the newest snapshot is a timed snapshot, turn it into a regular one."""
        if not (self.kept and self.kept[0].meta.extra):
            return
        newest, *older = self.kept
        unlink_if_there(self._files, self._syncs, self._join(_marker_of(newest.meta)))
        self.kept = self._worth_keeping([_marked(newest, None), *older])
        self._remove_others(replaced_index=0)

    def set_aside(self, name: str, index: int) -> str:
        """
        Create the subdirectory `name`, and return its path. See `ISnapshotArchive`.

        The snapshots before `index` move there once a snapshot at or after `index` exists. The history is deleted now.
        """
        path = self._join(name)
        make_directory(self._files, self._syncs, path)
        if self._history is not None:
            # It is unknown since when the state has been wrong, so discard the history. The other servers still have
            # theirs.
            with suppress(StorageError):
                self._history.clear(self._syncs)
        self._aside = path, index
        return path

    def _move_aside(self) -> None:
        """
        Carry out a pending `set_aside`: move the snapshots of the abandoned state, so that no start falls back on them.
        """
        directory, index = self._aside
        if not directory or self.kept[0].meta.last_index < index:
            return
        self.kept = tuple(each for each in self.kept if each.meta.last_index >= index)
        for path in snapshot_paths(self._files, self.path):
            if last_entry_of(path)[0] < index:
                self._move(path, directory)
        self._aside = "", 0

    def _move(self, path: str, directory: str) -> None:
        moved = os.path.join(directory, os.path.basename(path))
        self._files.rename(path, moved)
        self._syncs.directory_of(moved)
        self._syncs.directory_of(path)

    def withdraw(self, snapshot: Snapshot, name: str) -> str:
        """
        Take a snapshot out of use: move it into the subdirectory `name`, and return that directory's path.

        If `name` is empty, or the snapshot is no longer in `kept`, delete it instead, and return an empty string. The
        log must reach back to the previous snapshot, or to entry 1.
        """
        is_kept = snapshot in self.kept
        self.kept = tuple(each for each in self.kept if each != snapshot)
        # A snapshot from the leader may have replaced it meanwhile.
        if not (name and is_kept):
            unlink_if_there(self._files, self._syncs, self.path_of(snapshot.meta))
            return ""
        make_directory(self._files, self._syncs, self._join(name))
        self._move(self.path_of(snapshot.meta), self._join(name))
        return self._join(name)

    def _remove_others(self, replaced_index: int) -> None:
        """Remove old and damaged snapshots. A failure only costs disk space."""
        wanted = {self.path_of(each.meta) for each in self.kept}
        try:
            names = self._files.list_directory(self.path)
            replaced = {replaced_index, *extras_in(names)}
            for name in names:
                if SNAPSHOT_NAME.fullmatch(name) and self._join(name) not in wanted:
                    self._retire(self._join(name), is_replaced=last_entry_of(name)[0] in replaced)
            self._remove_markers(names)
        except StorageError as error:
            _log.warn("can't delete old snapshots: {error}", error=error)

    def purge(self, snapshot: Snapshot) -> list[str]:
        """
        Verify `snapshot`, and then durably delete the older, damaged and partial snapshots.

        Return the paths of the directories that `set_aside` has created, which aren't deleted.

        :raises StorageError: the snapshot is damaged or gone, and nothing was deleted. Or the disk fails.
        """
        # Newer snapshots may have been taken since. Each of them covers this one.
        usable = tuple(each for each in self.kept if each.meta.last_index >= snapshot.meta.last_index)
        if not usable or not self.check(usable[-1]):
            raise StorageError(self.problem or f"{self.path_of(snapshot.meta)}: this snapshot is gone")
        self.kept, wanted = usable, {self.path_of(each.meta) for each in usable}
        names = self._files.list_directory(self.path)
        for name in names:
            if name.endswith(".part") or (SNAPSHOT_NAME.fullmatch(name) and self._join(name) not in wanted):
                self._files.unlink(self._join(name))
        self._syncs.directory_of(self.path_of(snapshot.meta))
        return [self._join(name) for name in names if _ASIDE.fullmatch(name)]

    # -- snapshots of other servers

    def receive(self, offer: Snapshot) -> PartialFile:
        """
        Start receiving a snapshot, or resume an earlier attempt. Partial files of other snapshots are removed.

        :raises ProtocolError: this server already has a snapshot that is at least as new.
        :raises StorageError: the disk fails, or has no space for the rest.
        """
        if self.kept and self.kept[0].meta.last_index >= offer.meta.last_index:
            raise ProtocolError(
                f"refused a snapshot at entry {offer.meta.last_index}: this server has one at entry "
                f"{self.kept[0].meta.last_index}"
            )
        name = f"{_prefix(offer.meta)}-{offer.size}-{offer.digest.hex()}.part"
        for other in self._files.list_directory(self.path):
            if other.endswith(".part") and (other != name or other in self._distrusted):
                self._files.unlink(self._join(other))
        self._distrusted.clear()
        if self._history is not None:
            with suppress(StorageError):
                self._history.prune(coming_bytes=offer.size)
        self.partial_index = offer.meta.last_index
        partial = self._partial = PartialFile(
            self._files, self._syncs, self._join(name), offer, self._make_newest, lambda: self._distrusted.add(name)
        )
        try:
            self._require_space("the rest of the offered snapshot", offer.size - partial.offset)
        except StorageError:
            partial.close()
            raise
        return partial

    def drop_partial(self, last_index: int) -> None:
        """Delete a partly received snapshot that ends at or before this entry, unless its transfer is still running."""
        if self._partial is None or not self._partial.is_open:
            self.partial_index = 0
            with suppress(StorageError, FileNotFoundError):
                self._remove_partial(self._files.list_directory(self.path), last_index)


@attrs.define(eq=False, slots=False)
class PartialFile:
    """
    A snapshot that is being received into the file `path`. The first `offset` bytes have arrived.

    After a `StorageError`, only call `close`. A new object for the same file finds out how much is there.
    """

    _files: IFileSystem
    _syncs: Syncs
    _path: str
    _offer: Snapshot
    _make_newest: Callable[[str, Snapshot], None]
    _distrust: Callable[[], None]

    def __attrs_post_init__(self) -> None:
        files, path, offer = self._files, self._path, self._offer
        try:
            self._handle: Any = files.open(path)
        except FileNotFoundError:
            self._handle = files.create(path)
        try:
            self.offset: int = files.size(self._handle)
        except BaseException:
            self.close()
            raise
        if self.offset > offer.size:
            self._give_up()
            self._handle, self.offset = files.create(path), 0
        self._synced = self.offset

    @property
    def is_open(self) -> bool:
        return self._handle is not None

    def append(self, data: bytes) -> None:
        """Write the next bytes."""
        self._files.pwrite(self._handle, self.offset, data)
        self.offset += len(data)
        if self.offset - self._synced >= _PARTIAL_SYNC_BYTES:
            self._sync(self._syncs.data)
            self._synced = self.offset

    def commit(self) -> Snapshot:
        """
        Verify the complete file, and make it the newest snapshot.

        :raises ProtocolError: it isn't the snapshot that was offered. The file was removed.
        """
        self._sync(self._syncs.file)
        self.close()
        try:
            found = verify(self._files, self._path)
            problem = "" if found == self._offer else f"it is {found}"
        except DamagedSnapshot as error:
            problem = str(error)
        if problem:
            self._files.unlink(self._path)
            _log.warn(
                "the received file is not the snapshot that was offered, {offer}: {why}", offer=self._offer, why=problem
            )
            # The sender sees this message, so it must not reveal our paths.
            raise ProtocolError("the received file is not the snapshot that was offered")
        self._make_newest(self._path, _marked(self._offer, None))
        return self._offer

    def _sync(self, sync: Callable[[Any], None]) -> None:
        try:
            sync(self._handle)
        except StorageError:
            # The kernel may have dropped the data that it couldn't write. A second sync would succeed without it.
            self._distrust()
            with suppress(StorageError):
                self._give_up()
            raise

    def _give_up(self) -> None:
        self.close()
        self._files.unlink(self._path)

    def close(self) -> None:
        """Close the file, but keep it for another attempt."""
        handle, self._handle = self._handle, None
        if handle is not None:
            self._files.close(handle)
