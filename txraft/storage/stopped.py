"""
Works on the data of a server that isn't running: verifies it, reads it, edits its log, or creates it from a backup.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import Any, NoReturn

import attrs
from zope.interface import implementer

from txraft.core.log import EntryRun
from txraft.core.machine_id import is_other_machine
from txraft.core.messages import HardState
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import DamagedLog, DamagedSnapshot, StorageError
from txraft.seams import Identity, Snapshot
from txraft.storage.files import (
    FileSystem,
    IFileSystem,
    OpenFile,
    Syncs,
    as_storage_error,
    closing_handle,
    directory_of,
    make_directory,
    unlink_if_there,
)
from txraft.storage.recovery import RecoveredLog, Recovery, find_segments, segment_path
from txraft.storage.snapshot_file import SnapshotFileReader, verify
from txraft.storage.snapshots import SnapshotDirectory, extras_in, last_entry_of, snapshot_paths
from txraft.storage.state_file import VOTE_REMEDY, StateFile
from txraft.storage.wal import WriteAheadLog
from txraft.util.system import fcntl


@implementer(IFileSystem)
class ReadOnlyFiles(FileSystem):
    """
    A read-only `FileSystem`. Methods that would change something raise `StorageError`.

    `lock` takes a shared lock on a data directory's lock file. If there is none, no server ever ran there, and `lock`
    locks the directory instead.
    """

    _if_locked = "stop that server first, or ask it for its log: `raftctl log --server HOST`"

    def open(self, path: str) -> OpenFile:
        with as_storage_error(path, "open", FileNotFoundError):
            return OpenFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC), path)

    def lock(self, path: str) -> OpenFile:
        with as_storage_error(path, "lock"):
            try:
                handle = self.open(path)
            except FileNotFoundError:
                handle = self.open(os.path.dirname(path))
            try:
                self._flock(handle, fcntl.LOCK_SH)
            except BaseException:
                os.close(handle.descriptor)
                raise
            return handle

    def _refuse(self, *_: object) -> NoReturn:
        raise StorageError("this command can't change files: they are opened read-only")

    create = pwrite = allocate = rename = unlink = mkdir = _refuse  # type: ignore[assignment]
    fdatasync = fsync = fsync_directory = _refuse  # type: ignore[assignment]


def is_in_use(data_dir: str) -> bool:
    """Return whether a server, or a command that changes its data, has locked this directory."""
    try:
        with open(os.path.join(data_dir, "lock"), "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def is_about_to_start(data_dir: str) -> bool:
    """Return whether systemd runs this process while the directory's server is down, as in `ExecStartPre`."""
    return os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid()) and not is_in_use(data_dir)


Progress = Callable[[int], None]
"""Called with the number of bytes read since the last call."""

FileProgress = Callable[[int, int], None]
"""Called with (bytes read so far, size of the file)."""


@attrs.frozen
class Paths:
    """Where a server has its data. Relative paths start at the working directory."""

    data_dir: str
    log_file: str
    core_map_file: str
    snapshot_dir: str


@attrs.frozen
class Finding:
    """
    The result of verifying one file, or the log. `problem` is empty if it is intact; otherwise a start would fail, too.
    """

    path: str
    what: str
    problem: str = ""


@attrs.frozen
class StoppedLog:
    """
    A stopped server's log and its newest intact snapshot.

    :ivar torn_bytes: length of an incomplete record at the end of the log, or 0.
    :ivar is_void: the log conflicts with the snapshot, so its entries are invalid. The next start deletes them.
    """

    log: RecoveredLog
    snapshot: Snapshot | None
    torn_bytes: int
    is_void: bool

    @property
    def last_index(self) -> int:
        return self.log.last_index


def _machine(machine: str) -> str:
    return f", state machine {machine}" if machine else ""


class StoppedServer:
    """
    The data directory of a stopped server. It stays locked until `close`.

    :raises StorageError: the server is running, or there is no server's data.
    """

    def __init__(self, files: IFileSystem, paths: Paths) -> None:
        self.paths = paths
        self._files = files
        self._syncs = Syncs(files, enabled=True)
        if not self._has_data():
            raise StorageError(f"{paths.data_dir}: there is no server's data in this directory")
        self._lock: Any = files.lock(os.path.join(paths.data_dir, "lock"))

    def _has_data(self) -> bool:
        """
        Return whether a server has data here. It is checked before locking, so that no stray lock file is created.

        :raises StorageError: the log's directory is missing, but other data is there.
        """
        files, paths = self._files, self.paths
        try:
            files.list_directory(paths.data_dir)
        except FileNotFoundError:
            return False
        state_file = StateFile(files, self._syncs, paths.core_map_file)
        is_there = state_file.exists() or bool(snapshot_paths(files, paths.snapshot_dir))
        try:
            return bool(self._segment_paths()) or is_there
        except FileNotFoundError as error:
            if not is_there:
                return False
            directory = directory_of(paths.log_file)
            raise StorageError(
                f"{directory}: no such directory, but the log of the server in {paths.data_dir} should be there. "
                f"Check log_file, and whether its disk is mounted"
            ) from error

    def close(self) -> None:
        """Release the lock."""
        self._files.close(self._lock)

    # -- reading

    def size(self) -> int:
        """Return how many bytes `verify` will read."""
        paths = [*self._segment_paths(), *snapshot_paths(self._files, self.paths.snapshot_dir)]
        return sum(map(self._size_of, paths))

    def _size_of(self, path: str) -> int:
        with closing_handle(self._files, self._files.open(path)) as handle:
            return self._files.size(handle)

    def _segment_paths(self) -> list[str]:
        return [segment_path(self.paths.log_file, each) for each in find_segments(self._files, self.paths.log_file)]

    def state(self) -> tuple[Identity, HardState]:
        """
        Return the server's identity, term and vote.

        :raises StorageError: the state file is missing or damaged.
        """
        state = StateFile(self._files, self._syncs, self.paths.core_map_file).look()
        if state is None:
            raise StorageError(
                f"{self.paths.core_map_file}: missing; it has the server's identity, term and vote. {VOTE_REMEDY}"
            )
        return state

    def verify(self, progress: Progress) -> Iterator[Finding]:
        """Check the state file, the snapshots and the log, and whether they agree. Yield a finding for each."""
        try:
            identity, state = self.state()
        except StorageError as error:
            yield Finding(self.paths.core_map_file, "state", str(error))
            return
        vote = f"vote for {state.voted_for}" if state.voted_for else "no vote"
        of = f"server {identity.server_id} of cluster {identity.cluster_id or '(none yet)'}"
        yield Finding(self.paths.core_map_file, f"term {state.term}, {vote}, {of}{_machine(identity.machine)}")
        newest: Snapshot | None = None
        for path in snapshot_paths(self._files, self.paths.snapshot_dir):
            snapshot, finding = self._verify_snapshot(path, progress)
            newest = snapshot or newest
            if snapshot is not None and is_other_machine(snapshot.meta.machine, identity.machine):
                problem = f"its state machine is {snapshot.meta.machine}, but the log's is {identity.machine}"
                finding = Finding(path, "snapshot", f"{path}: {problem}")
            yield finding
        yield self._verify_log(newest, progress)

    def _verify_snapshot(self, path: str, progress: Progress) -> tuple[Snapshot | None, Finding]:
        last = 0

        def read(done: int, size: int) -> None:
            nonlocal last
            progress(done - last)
            last = done

        try:
            snapshot = verify(self._files, path, read)
        except DamagedSnapshot as error:
            return None, Finding(path, "snapshot", str(error))
        meta = snapshot.meta
        what = f"state at entry {meta.last_index} of term {meta.last_term}, {snapshot.size} bytes"
        return snapshot, Finding(path, what + _machine(meta.machine))

    def _verify_log(self, snapshot: Snapshot | None, progress: Progress) -> Finding:
        path = self.paths.log_file
        try:
            found = self._recover(snapshot, progress)
        except StorageError as error:
            return Finding(path, "log", str(error))
        log = found.log
        entries = f"entries {log.base_index + 1} to {log.last_index}" if log.runs else "no entries"
        what = f"{entries} in {len(log.segments)} segments"
        if found.torn_bytes:
            what += f"; the last {found.torn_bytes} bytes are an incomplete record, which the next start removes"
        if found.is_void:
            what += "; a newer snapshot replaces them, and the next start deletes them"
        term = self.state()[1].term
        last_term = log.runs[-1].term if log.runs else 0
        if last_term > term:
            return Finding(
                path,
                what,
                f"{path}: has an entry of term {last_term}, but the term in {self.paths.core_map_file} is {term}. "
                f"These files are from different points in time",
            )
        return Finding(path, what)

    def _recover(self, snapshot: Snapshot | None, progress: Progress = lambda size: None) -> StoppedLog:
        sequences = find_segments(self._files, self.paths.log_file)
        if not sequences:
            raise StorageError(f"{segment_path(self.paths.log_file, 1)}: missing")
        meta: SnapshotMeta | None = snapshot.meta if snapshot else None
        first_index = meta.last_index + 1 if meta else 1
        log_id = self.state()[0].incarnation
        recovery = Recovery(self._files, self._syncs, self.paths.log_file, log_id, first_index, repair=False)
        log = recovery.run(sequences, progress)
        newest_path, newest_index = self._newest_snapshot()
        if newest_index >= first_index:
            log.require_entries_of(newest_path)
        is_void = meta is not None and not log.agrees(meta.last_index, meta.last_term)
        return StoppedLog(log, snapshot, recovery.torn_bytes, is_void)

    def _newest_snapshot(self) -> tuple[str, int]:
        """Return the path and last index of the newest snapshot, even if it is damaged; ("", 0) if there is none."""
        paths = snapshot_paths(self._files, self.paths.snapshot_dir)
        return (paths[-1], last_entry_of(paths[-1])[0]) if paths else ("", 0)

    def log(self) -> StoppedLog:
        """
        Return the log and the newest intact snapshot.

        :raises StorageError: the log is damaged. Nothing was changed.
        """
        return self._log_without(())

    def _log_without(self, ignored: Sequence[str]) -> StoppedLog:
        """Like `log`, but ignore the snapshots at the paths in `ignored`."""
        newest = None
        for path in sorted({*snapshot_paths(self._files, self.paths.snapshot_dir)} - {*ignored}, reverse=True):
            newest, _ = self._verify_snapshot(path, lambda size: None)
            if newest is not None:
                break
        return self._recover(newest)

    # -- changing

    def append(self, runs: Sequence[EntryRun]) -> None:
        """Append `runs` to the log durably."""
        self._change(lambda wal: wal.append(runs))

    def chop(self, index: int) -> None:
        """
        Durably remove the entry at `index` and all later ones. A crash leaves either the old log or the new one.

        :raises StorageError: there is no such entry, or it is in a snapshot that the server needs.
        """
        self.check_chop(index)
        # Delete the snapshots first, because a start would discard a log that ends before one of them.
        for path in self.snapshots_with(index):
            unlink_if_there(self._files, self._syncs, path)
        log = self.log().log
        kept = [run.before(index) for run in log.runs if run.first_index < index]
        self._change(lambda wal: wal.replace(log.base_index + 1, kept))

    def check_chop(self, index: int) -> int:
        """Return how many entries `chop` would remove. Raises the same errors."""
        found = self.log()
        first_index, last_index = found.log.base_index + 1, found.last_index
        paths = self.snapshots_with(index)
        for snapshot_index, _ in map(last_entry_of, reversed(paths)):
            if snapshot_index not in extras_in(self._files.list_directory(self.paths.snapshot_dir)):
                raise StorageError(f"entry {index} can't be removed: it is in the snapshot at entry {snapshot_index}")
        if paths and not self._can_replace(paths):
            raise StorageError(
                f"entry {index} can't be removed: it is in the timed snapshot {paths[-1]}, which can't be recreated "
                f"from the log and an intact earlier snapshot. Keep that file, because the server needs it"
            )
        if not first_index <= index <= last_index:
            raise StorageError(f"there is no entry {index}; the log has entries {first_index} to {last_index}")
        return last_index - index + 1

    def snapshots_with(self, index: int) -> list[str]:
        """
        Return the paths of the snapshots that cover the entry at `index`, oldest first. `chop` deletes them if they are
        timed snapshots.
        """
        paths = snapshot_paths(self._files, self.paths.snapshot_dir)
        return [path for path in paths if 0 < index <= last_entry_of(path)[0]]

    def _can_replace(self, snapshots: Sequence[str]) -> bool:
        """
        Return whether these newest snapshots are redundant: the log reaches back to an intact earlier one, or to entry
        1.
        """
        try:
            return not self._log_without(snapshots).is_void
        except (DamagedLog, DamagedSnapshot):
            return False

    def _change(self, change: Callable[[WriteAheadLog], None]) -> None:
        found = self.log()
        if found.is_void:
            raise StorageError(
                f"{self.paths.log_file}: a newer snapshot replaces this log. Start and stop the server first"
            )
        size = min(segment.size for segment in found.log.segments)
        wal = WriteAheadLog(self._files, self._syncs, self.paths.log_file, size, self.state()[0].incarnation)
        with closing(wal):
            wal.recover(found.log.base_index + 1)
            change(wal)


@attrs.frozen
class NewServer:
    """The identity of a new server, and the header of its first snapshot."""

    identity: Identity
    meta: SnapshotMeta


class Restoration:
    """
    Creates the data directory of a new server from a backup. Use it once.

    It creates the state file, then the snapshot, then an empty log. Each is durable before the next. A server doesn't
    start if it has a state file but no log. So after a crash, either nothing was changed, or the server doesn't start,
    or everything is there.

    :param segment_bytes: length of the log's segments.
    """

    def __init__(self, files: IFileSystem, paths: Paths, segment_bytes: int) -> None:
        self._files = files
        self._paths = paths
        self._segment_bytes = segment_bytes
        self._syncs = Syncs(files, enabled=True)
        self._state_file = StateFile(files, self._syncs, paths.core_map_file)

    def refuse_existing(self) -> None:
        """
        Raise `StorageError` if the target directories already contain a server's data. The message names the file.
        """
        for path in self._existing():
            raise StorageError(
                f"{path}: already exists; a restore creates a new server and overwrites nothing. Choose an empty "
                "directory, or stop the server and move its data directory away; see docs/backup.md#restore"
            )

    def _existing(self) -> Iterator[str]:
        paths = self._paths
        if self._state_file.exists():
            yield paths.core_map_file
        if self._names(directory_of(paths.log_file)):
            yield from (segment_path(paths.log_file, each) for each in find_segments(self._files, paths.log_file))
        for name in self._names(paths.snapshot_dir):
            # Other files don't matter, such as lost+found, or the lock file if this is the data directory.
            if name.endswith((".snapshot", ".part")):
                yield os.path.join(paths.snapshot_dir, name)

    def _names(self, path: str) -> list[str]:
        try:
            return self._files.list_directory(path)
        except FileNotFoundError:
            return []

    def make(self, saved: SnapshotFileReader, server: NewServer, progress: FileProgress) -> Snapshot:
        """
        Durably create the data directory of `server` from the backup `saved`, and return the new snapshot.

        :raises DamagedSnapshot: `saved` is damaged. The new files were removed.
        :raises StorageError: data exists already, or the disk failed. The new files were removed, if possible.
        """
        self.refuse_existing()
        paths = self._paths
        state_dir, log_dir = directory_of(paths.core_map_file), directory_of(paths.log_file)
        for path in (paths.data_dir, state_dir, log_dir, paths.snapshot_dir):
            make_directory(self._files, self._syncs, path)
        with closing_handle(self._files, self._files.lock(os.path.join(paths.data_dir, "lock"))):
            # Another process may have created data before we had the lock.
            self.refuse_existing()
            return self._make(saved, server, progress)

    def _make(self, saved: SnapshotFileReader, server: NewServer, progress: FileProgress) -> Snapshot:
        directory = SnapshotDirectory(self._files, self._syncs, self._paths.snapshot_dir, keep=1)
        try:
            self._state_file.read()  # removes a temporary file that a crash left
            self._state_file.write(server.identity, HardState(server.meta.last_term))
            with closing(directory.create(server.meta)) as writer:
                for record in saved.records(progress):
                    writer.write_record(record)
                writer.finish()
            snapshot = directory.commit(server.meta)
            log = WriteAheadLog(
                self._files, self._syncs, self._paths.log_file, self._segment_bytes, server.identity.incarnation
            )
            with closing(log):
                log.create(server.meta.last_index + 1)
        except BaseException as error:
            # Also after Ctrl-C.
            self._remove(directory, server.meta, error)
            raise
        return snapshot

    def _remove(self, directory: SnapshotDirectory, meta: SnapshotMeta, error: BaseException) -> None:
        """
        Remove a failed restore's files in reverse order of creation, so that no server can start from a partial
        cleanup.
        """
        log_file = self._paths.log_file
        made = [
            segment_path(log_file, 1),
            log_file + ".next.tmp",
            directory.path_of(meta),
            directory.temporary_path(meta),
            self._state_file.path,
            self._state_file.path + ".tmp",
        ]
        try:
            for path in made:
                unlink_if_there(self._files, self._syncs, path)
        except StorageError as another:
            error.add_note(f"Some new files could not be removed: {another}")
