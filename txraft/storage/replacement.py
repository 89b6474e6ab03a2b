"""
Detects when an operator replaces a directory of a running server, as by a mount, a rename or a changed symbolic link.

The log is written through an open handle, but all other files are used by path. After a replacement, the server would
append to a log that its next start doesn't read, and write its snapshots into a directory that isn't its own. So it
keeps each directory open, and compares that with the path before it uses a file there. If they differ:

| the path now has | the original | what happens |
|---|---|---|
| no data | was deleted | the server writes its files again |
| no data | still exists | it stops, and blocks a restart there, which would have no data |
| a copy of this server's data | | it stops, and blocks a restart from the copy, which lacks the newest writes |
| different data | | it stops, and changes nothing there |

A directory with only snapshots is handled as deleted whenever that loses nothing, since the server can take new ones.
That includes a directory with this server's earlier snapshots, as when its disk is mounted again. Swapping the files
inside the log's directory counts as replacing that directory. To block a restart, the server writes DO_NOT_START.txt
(`txraft.storage.bar`).

What a stopping server still has goes into a *rescue folder*: the log segment and the state file if they were deleted,
and a backup of the state if the server is its cluster's only voter.
"""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from glob import escape, glob
from threading import Lock
from time import monotonic

from twisted.logger import Logger

from txraft.core.snapshot import SnapshotMeta
from txraft.errors import SnapshotRefused, StorageError
from txraft.seams import Identity
from txraft.storage import bar
from txraft.storage.files import FileSystem, Syncs, as_storage_error, closing_handle, directory_of, make_directory
from txraft.storage.recovery import Segment, has_unsealed_segment
from txraft.storage.segment import END_MARK, HEADER_BYTES, BadHeader, OtherFormat, SegmentHeader
from txraft.storage.snapshot_file import SnapshotFileReader, SnapshotFileWriter, verify
from txraft.storage.snapshots import SNAPSHOT_NAME, last_entry_of
from txraft.storage.state_file import StateFile
from txraft.storage.stopped import Paths, ReadOnlyFiles
from txraft.util import directory_guards

LOG_CHECK_S = 0.05
"""
Log writes check for a replaced directory at most once per this interval, because each system call releases the GIL.
"""

_SAMPLE_BYTES = 128
"""
The size of the sample that detects an overwritten segment. This many bytes at the end of a record are never all zero.
"""

_MANUAL = "docs/lost-servers.md#a-directory-was-replaced-under-a-running-server"

_BACKUP = "state.backup"

_RESTORE_ADVICE = (
    " To continue from it, turn off automatic restarts. Move the data directory and the log's files away, but don't "
    "delete them, since the backup may be among them. Then `raftctl restore` the backup, which creates a new cluster."
)

_log = Logger()

_Chunks = Callable[[], Iterable[bytes]]


class _UnguardedFiles(FileSystem):
    """A `FileSystem` that bypasses the directory guards, so that it can access a replaced directory."""

    _require_original = staticmethod(lambda path: None)


class _Pin:
    """A file or directory that is kept open, so that its inode number can't be reused and identifies it reliably."""

    def __init__(self, path: str, flags: int = os.O_RDONLY) -> None:
        self.path = path
        self._stat = os.stat(path)
        self.descriptor = os.open(path, flags | os.O_CLOEXEC)
        self._sample = 0, b""
        self.stop_offset = 0  # Where a segment's newest record ends; 0 until the server has written one.

    def is_at(self, path: str) -> bool:
        """
        Return whether `path` leads to the pinned file. Unexpected errors give True, so the caller's own I/O reports
        them.
        """
        try:
            found = os.stat(path)
            # Compare with both: a forked child doesn't have the descriptor, and overlayfs may renumber a directory on
            # copy-up.
            return os.path.samestat(found, self._stat) or os.path.samestat(found, os.fstat(self.descriptor))
        except OSError as error:
            return error.errno not in (errno.ENOENT, errno.ENOTDIR)

    @property
    def is_in_place(self) -> bool:
        return self.is_at(self.path)

    @property
    def is_overwritten(self) -> bool:
        """Whether a different file now exists at the original path."""
        return os.path.exists(self.path) and not self.is_in_place

    def take_sample(self, stop: int) -> None:
        """
        Remember the bytes just before the offset `stop`, which the server never rewrites, to detect overwriting later.
        """
        self._sample = stop - _SAMPLE_BYTES, os.pread(self.descriptor, _SAMPLE_BYTES, stop - _SAMPLE_BYTES)

    @property
    def is_emptied(self) -> bool:
        """Whether the segment was truncated, as by logrotate. Later writes then leave zeros in place of its header."""
        return not any(os.pread(self.descriptor, HEADER_BYTES, 0))

    @property
    def has_changed_content(self) -> bool:
        """Whether the segment's bytes have changed, which means that it was overwritten in place, as by `cp`."""
        (offset, data), stop = self._sample, self.stop_offset
        # The sample may be so old that the copy has it, too. Such a copy has only zeros in place of the newest record.
        is_outdated = stop > 0 and os.pread(self.descriptor, len(END_MARK), stop - len(END_MARK)) != END_MARK
        return is_outdated or self.is_emptied or os.pread(self.descriptor, len(data), offset) != data

    @property
    def is_deleted(self) -> bool:
        return not os.fstat(self.descriptor).st_nlink

    def new_path(self) -> str:
        """Return the file's current path, or an empty string if it was deleted or this system can't tell."""
        with suppress(OSError):
            if self.is_at(path := os.readlink(f"/proc/self/fd/{self.descriptor}")):
                return path
        return ""


def _names_in(directory: str | int) -> set[str]:
    try:
        return {*os.listdir(directory)} - {"lost+found"}
    except OSError:
        return set()


def _is_inside(path: str, directory: str) -> bool:
    return os.path.join(path, "").startswith(os.path.join(directory, ""))


class DirectoryGuard:
    """
    Detects the replacement of one server's directories, from `start` until `stop`, and then blocks access to them.

    Any thread may use a guarded path. Call the other methods on the log's writer thread, or while that isn't running.

    :ivar final_state: called for `save_backup`. It returns the backup's metadata, and functions that return the chunks
        of the sessions and of the machine. None means that no backup is needed. It raises if the state can't be saved.
    :ivar adopted_snapshot: the name of the newest snapshot that the server has found in a replaced snapshot directory;
        empty if there is none.
    """

    def __init__(self, paths: Paths) -> None:
        self._paths = paths
        self._files = _UnguardedFiles()
        self._syncs = Syncs(self._files, enabled=True)
        self._essential_directories = {paths.data_dir, directory_of(paths.log_file), directory_of(paths.core_map_file)}
        # One lock per directory, so that a hanging disk blocks only its own users. Sorted so that parents come first.
        self._locks = {path: Lock() for path in sorted({*self._essential_directories, paths.snapshot_dir})}
        self._checked_at = 0.0
        self._directories: dict[str, _Pin] = {}
        self._held: dict[str, _Pin] = {}  # The lock file, and the segment that is being written.
        self.final_state: Callable[[], tuple[SnapshotMeta, _Chunks, _Chunks] | None] = lambda: None
        self.adopted_snapshot = ""
        self._replaced: list[str] = []
        self._account = ""
        self._is_original_gone = False
        self._has_outdated_segment = False
        self._folders: dict[str, str] = {}  # The rescue folders, by their parent directories.

    def start(self, identity: Callable[[], Identity], first: SnapshotMeta | None, fits: Callable[[int], bool]) -> None:
        """
        Begin to guard the directories, which must exist. Call `hold` for the lock file and the segment first.

        :param first: the snapshot that the server starts from. After a recovery, it has the cluster's earlier id.
        :param fits: returns whether the server can continue in a directory whose newest snapshot ends at this index.
        """
        self._identity, self._first, self._fits, self._pid = identity, first, fits, os.getpid()
        for path in self._locks:
            with as_storage_error(path, "open"):
                self._directories[path] = _Pin(path)
        directory_guards.guards.append(self._check)

    def stop(self) -> None:
        """Stop guarding, and close all pinned files."""
        with suppress(ValueError):
            directory_guards.guards.remove(self._check)
        for pins in (self._directories, self._held):
            while pins:
                os.close(pins.popitem()[1].descriptor)

    def hold(self, role: str, path: str) -> None:
        """Pin the file at `path` as the server's current lock file or log segment. `role` is "lock" or "segment"."""
        with as_storage_error(path, "open"), self._locks[directory_of(self._paths.log_file)]:
            # Open it for writing, since overlayfs would otherwise open the file in its lower layer.
            old, self._held[role] = self._held.get(role), _Pin(path, os.O_RDWR)
            if old is not None:
                os.close(old.descriptor)

    @property
    def has_lost_lock(self) -> bool:
        """Whether the lock file was replaced, so that its path now leads to a file that this server hasn't locked."""
        return self._held["lock"].is_overwritten

    # -- detecting a replacement

    def check_log(self, stop_offset: int) -> None:
        """
        Check that the log's directory hasn't been replaced. The check runs at most once per `LOG_CHECK_S`.

        Call this before each write, so that few writes are acknowledged after a replacement, even if the server is
        killed.

        :param stop_offset: where the records of the current segment end.
        :raises OSError: the log's directory was replaced.
        """
        if (now := monotonic()) >= self._checked_at + LOG_CHECK_S:
            self._checked_at = now
            self._check(self._paths.log_file)
            self._held["segment"].take_sample(stop_offset)

    def wrote(self, stop_offset: int) -> None:
        """Record where the current segment ends, after a write. This makes no system call."""
        self._held["segment"].stop_offset = stop_offset

    def check_sealed(self, segments: Sequence[Segment]) -> None:
        """
        Look for a copy that predates the current segment, and so has left it intact. Call `abandon_replaced` next.

        :param segments: those of the open log.
        """
        with suppress(OSError, StorageError):
            # Opening a segment for writing would make a tool that watches it with inotify read it again.
            self._has_outdated_segment = has_unsealed_segment(ReadOnlyFiles(), self._paths.log_file, segments)

    def remove_emptied(self, segments: Sequence[Segment]) -> None:
        """
        Delete the emptied files among the earlier `segments` of the open log, since they would prevent a start.

        The log then treats them like any deleted segment, and a new snapshot takes their place.
        """
        for segment in segments[:-1]:
            with suppress(OSError, StorageError):
                if not os.path.getsize(segment.path):
                    self._files.unlink(segment.path)

    @property
    def _is_log_overwritten(self) -> bool:
        return self._has_outdated_segment or self._held["segment"].has_changed_content

    def _check(self, path: str) -> None:
        for directory in self._locks:
            if _is_inside(path, directory) and self._is_replaced(directory):
                raise OSError(errno.ESTALE, f"{directory} was replaced while this server was running")

    def _is_replaced(self, directory: str) -> bool:
        """
        Return whether `directory` was replaced and must no longer be used. If the server can continue without the
        original, start guarding the new directory at that path.
        """
        if os.getpid() != self._pid:
            # In a forked child, the lock may have been held at the fork, and only the parent can examine the original.
            return self._directories[directory].is_overwritten
        with self._locks[directory]:
            if (original := self._directories.get(directory)) is None:
                return False
            if original.is_in_place:
                return directory == directory_of(self._paths.log_file) and self._has_other_files(directory)
            is_own = self._has_own_data(directory)
            if directory in self._essential_directories:
                can_restore = is_own is None and not _names_in(original.descriptor)
            else:
                name = max(filter(SNAPSHOT_NAME.fullmatch, _names_in(directory)), default="")
                is_usable = original.is_deleted or (name != "" and self._fits(last_entry_of(name)[0]))
                can_restore = is_own is None or (is_own and is_usable)
                self.adopted_snapshot = name if can_restore else ""
            if can_restore:
                with suppress(OSError):
                    self._directories[directory] = _Pin(directory)
                    os.close(original.descriptor)
            return not can_restore

    def _has_other_files(self, directory: str) -> bool:
        """Return whether the files inside the log's directory were swapped or overwritten, as by `rsync` or `cp`."""
        if (segment := self._held["segment"]).is_in_place:
            return self._is_log_overwritten
        return segment.is_overwritten or self.has_lost_lock or self._has_own_data(directory) is False

    def _has_own_data(self, directory: str) -> bool | None:
        """
        Return whether the data now in `directory` is this server's; None if there is no data, False if it is
        unreadable. Snapshots don't count while their directory is in place, since nobody has replaced them.
        """
        paths, answer = self._paths, None
        segments = sorted(glob(f"{escape(paths.log_file)}.{'[0-9]' * 16}"))
        snapshots = sorted(glob(os.path.join(escape(paths.snapshot_dir), "*.snapshot")))
        for found, is_own in (
            ([paths.core_map_file], self._is_own_state),
            (segments[:1], self._is_own_segment),
            ([] if self._directories[paths.snapshot_dir].is_in_place else snapshots[-1:], self._is_own_snapshot),
        ):
            if found and _is_inside(found[0], directory) and os.path.exists(found[0]):
                with suppress(OSError, StorageError, BadHeader, OtherFormat):
                    return is_own(found[0])
                # After a truncation, an unreadable segment is this server's own, and not somebody else's data.
                answer = None if self._held["segment"].is_emptied else False
        return answer

    def _is_own_state(self, path: str) -> bool:
        state = StateFile(self._files, self._syncs, path).look()
        return state is not None and state[0].incarnation == self._identity().incarnation

    def _is_own_segment(self, path: str) -> bool:
        with closing_handle(self._files, self._files.open(path)) as handle:
            header = SegmentHeader.decode(self._files.pread(handle, 0, HEADER_BYTES))
        return header.log_id == self._identity().incarnation

    def _is_own_snapshot(self, path: str) -> bool:
        """Return whether a snapshot belongs to this cluster. Snapshots move between servers, so they name no server."""
        with closing(SnapshotFileReader(self._files, path)) as reader:
            meta, first = reader.outline().meta, self._first
        # A later snapshot with the earlier id comes from servers that have continued without the recovered one.
        is_earlier = first is not None and meta.cluster_id == first.cluster_id and meta.last_index <= first.last_index
        return is_earlier or meta.cluster_id == self._identity().cluster_id

    # -- stopping after a replacement

    def abandon_replaced(self, state: Callable[[], bytes]) -> str:
        """
        Handle all replaced directories, and return the error message with which the server stops; empty if there are
        none.

        Each replaced directory gets a DO_NOT_START.txt, unless it holds different data. After a non-empty result, the
        caller must not write to the log again.

        :param state: returns the content of the state file, which is saved if the original was deleted.
        """
        replaced = self._replaced = []
        for directory in self._directories:
            if not any(_is_inside(directory, each) for each in replaced) and self._is_replaced(directory):
                replaced.append(directory)
        self._account = "".join(self._abandon(each, state) for each in replaced)
        return self._account and f"{self._account}See {_MANUAL}"

    def _abandon(self, directory: str, state: Callable[[], bytes]) -> str:
        is_own = self._has_own_data(directory)
        is_different = is_own is False
        where, way_back = self._locate(directory, state)
        event = f"{directory} was replaced while this server was running"
        if is_different:
            return (
                f"{event}, and now holds different data. Nothing in it was changed. The data that the server has used "
                f"until now is {where}. Overwrite neither directory, and start the server with the one that you want. "
            )
        content = "is now an outdated copy" if is_own else "now has no data that the server can read"
        message = f"{event}, and {content}. The newest data is {where}. {way_back}. "
        try:
            make_directory(self._files, self._syncs, directory)
            # Servers that share a directory share this file.
            if bar.NAME not in _names_in(directory):
                bar.set_bar(self._files, self._syncs, directory, f"{message}See {_MANUAL}")
        except (OSError, StorageError) as error:
            unguarded = f"nothing prevents a start, because {bar.NAME} couldn't be written ({error})"
            return f"{message}Don't start the server until you have done that; {unguarded}. "
        return f"{message}Until then, {os.path.join(directory, bar.NAME)} prevents a start. "

    def _locate(self, directory: str, state: Callable[[], bytes]) -> tuple[str, str]:
        """
        Find the original of a replaced directory. Record whether it is gone, and save what is left of a deleted one.

        Return two phrases for the error message: where the original is now, and how to restore it.
        """
        original, segment = self._directories[directory], self._held["segment"]
        is_overwritten = original.is_in_place and self._is_log_overwritten
        has_lost_log = _is_inside(segment.path, directory) and segment.is_deleted
        is_deleted = has_lost_log or (directory in self._essential_directories and not _names_in(original.descriptor))
        self._is_original_gone |= is_overwritten or is_deleted or original.is_deleted
        if is_overwritten:
            where = "gone from the disk, because its log was overwritten, as by cp or logrotate's copytruncate"
            return where, "If other servers have the data, replace this one"
        if is_deleted:
            try:
                saved = f"are saved in {self._rescue(directory, partial(self._write_files, state()))}"
            except (OSError, StorageError) as error:
                saved = f"could not be saved either ({error})"
            return (
                f"deleted, except for the last log segment and the state file, which {saved}",
                "Copy the saved files back, or replace this server if others have the data",
            )
        if path := (segment if original.is_in_place else original).new_path():
            return f"in {path}", "Move the replacement away, and then put the original back"
        return (
            "in the original directory, which is hidden by a new mount, or whose disk was unmounted",
            f"Undo the last mount or unmount (`findmnt -T {directory}` shows the current disk), and copy data only "
            "while the server is stopped",
        )

    # -- the rescue folder

    def save_backup(self) -> str:
        """
        After `abandon_replaced`, write `final_state` into a rescue folder. This blocks until the backup is durable.

        Return the message of that call, with a note on the backup if one is needed. The note is also added to
        DO_NOT_START.txt.
        """
        try:
            if (state := self.final_state()) is None:
                return f"{self._account}See {_MANUAL}"
            _log.warn("saving a backup of the state, because its files were replaced; don't kill this process")
            path = os.path.join(self._rescue(self._replaced[0], partial(self._write_backup, *state)), _BACKUP)
            note = f"This server was the only voter, so it has saved a backup of its state in {path}."
            note += _RESTORE_ADVICE if self._is_original_gone else ""
            _log.warn("saved a backup of the state in {path}", path=path)
        except BaseException as error:
            # The machine may raise anything. Its message may contain user data, so only the log shows that.
            why = error if isinstance(error, SnapshotRefused | StorageError | OSError) else type(error).__name__
            note = f"This server was the only voter, but no backup of its state could be saved: {why}."
            _log.error("no backup of the state could be saved: {error!r}", error=error)
        for directory in self._replaced:
            with suppress(OSError, StorageError):
                if self._has_own_data(directory) is not False:
                    bar.extend_bar(self._files, self._syncs, directory, f". {note}")
        return f"{self._account}{note} See {_MANUAL}"

    def _rescue(self, directory: str, write: Callable[[str], None]) -> str:
        """
        Call `write` with a rescue folder for the replaced `directory`, and return that folder.

        :raises StorageError: writing has failed in each possible place.
        """
        different = [each for each in self._directories if self._has_own_data(each) is False]
        data_dir, problem = self._paths.data_dir, "each directory holds different data"
        # Try next to a directory, and then inside it, since the server's user often can't write to the parent. A
        # temporary directory might vanish with the process.
        for parent in dict.fromkeys([directory_of(directory), directory, directory_of(data_dir), data_dir]):
            if any(_is_inside(parent, each) for each in different):
                continue
            try:
                if not os.path.isdir(self._folders.get(parent, "")):
                    self._folders[parent] = tempfile.mkdtemp("", f"{os.path.basename(directory)}.rescued-", parent)
                write(folder := self._folders[parent])
                self._files.fsync_directory(folder)
                self._files.fsync_directory(parent)
            except (OSError, StorageError) as error:
                problem = str(error)
            else:
                return folder
        raise StorageError(problem)

    def _write_files(self, state: bytes, folder: str) -> None:
        """Save the deleted but still open log segment, and the state file."""
        segment, files = self._held["segment"], self._files
        log = os.pread(segment.descriptor, os.fstat(segment.descriptor).st_size, 0)
        for path, data in ((segment.path, log), (self._paths.core_map_file, state)):
            with closing_handle(files, files.create(os.path.join(folder, os.path.basename(path)))) as handle:
                files.pwrite(handle, 0, data)
                files.fsync(handle)

    def _write_backup(self, meta: SnapshotMeta, sessions: _Chunks, chunks: _Chunks, folder: str) -> None:
        path = os.path.join(folder, f"{_BACKUP}.tmp")
        try:
            with closing(SnapshotFileWriter(self._files, self._syncs, path, meta)) as file:
                file.write_all(sessions(), chunks())
            verify(self._files, path)
            self._files.rename(path, os.path.join(folder, _BACKUP))
        except BaseException:
            # An incomplete file could keep the disk full. The folder is removed only if it is empty.
            with suppress(OSError, StorageError):
                self._files.unlink(path)
                os.rmdir(folder)
            raise
