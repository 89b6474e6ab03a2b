"""
The node's asynchronous access to its snapshots on disk: `ISnapshotStore` and the objects that it returns.

`txraft.storage.snapshots` does the work, and blocks. The classes here run it on the writer thread.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.defer import Deferred, succeed
from zope.interface import implementer

from txraft.core.snapshot import SnapshotMeta
from txraft.errors import ProtocolError, StorageError
from txraft.seams import (
    IPartialSnapshot,
    ISnapshotArchive,
    ISnapshotReader,
    ISnapshotStore,
    ISnapshotWriter,
    Snapshot,
)
from txraft.storage.files import IFileSystem, Syncs
from txraft.storage.snapshot_file import SnapshotFileReader, SnapshotFileWriter
from txraft.storage.snapshots import PartialFile, SnapshotDirectory
from txraft.storage.writer import IWriter

if TYPE_CHECKING:
    from txraft.storage.history import History


@implementer(ISnapshotStore, ISnapshotArchive)
class SnapshotStore:
    """
    The snapshots on disk, see `ISnapshotStore`. `recover` blocks. All later disk access is on the writer thread.

    :param path: the snapshot directory.
    :param keep: how many snapshots to keep, at least 1.
    :param fsync: see `LogStore`.
    :param writer: a dedicated writer, so that the log never waits for a snapshot.
    :param history: receives the old snapshots and log segments. If it is None, they are deleted.
    """

    def __init__(
        self, files: IFileSystem, path: str, keep: int, fsync: bool, writer: IWriter, history: History | None = None
    ) -> None:
        self.path = path
        self.history = history
        self._files = files
        self._fsync = fsync
        self._directory = SnapshotDirectory(files, Syncs(files, fsync), path, keep, history)
        self._writer = writer
        self._dropping: Deferred[None] = succeed(None)

    @property
    def problem(self) -> str:
        return self._directory.problem

    @property
    def skipped(self) -> str:
        """The path of the newest snapshot if `recover` found it damaged, otherwise an empty string."""
        return self._directory.skipped

    def recover(self) -> Snapshot | None:
        """Open the directory, and return the newest intact snapshot or None. Blocks."""
        newest = self._directory.open()
        self._directory.reserve()
        return newest

    def kept(self) -> Sequence[Snapshot]:
        return self._directory.kept

    def begin(self, meta: SnapshotMeta) -> ISnapshotWriter:
        return SnapshotWriter(self._directory, self._writer, meta)

    def open(self, snapshot: Snapshot) -> Deferred[ISnapshotReader]:
        return self._writer.run(self._open, snapshot)

    def _open(self, snapshot: Snapshot) -> SnapshotReader:
        path = self._directory.path_of(snapshot.meta)
        try:
            return SnapshotReader(SnapshotFileReader(self._files, path), self._writer)
        except FileNotFoundError:
            raise StorageError(f"{path}: this snapshot was deleted; a newer one has replaced it") from None

    def check(self, snapshot: Snapshot) -> Deferred[bool]:
        return self._writer.run(self._directory.check, snapshot)

    def purge(self, snapshot: Snapshot) -> Deferred[list[str]]:
        """Verify `snapshot`, and delete all older ones, on the writer thread. See `SnapshotDirectory.purge`."""
        return self._writer.run(self._directory.purge, snapshot)

    def withdraw(self, snapshot: Snapshot, name: str = "") -> Deferred[str]:
        """
        Move a snapshot into the subdirectory `name`, or delete it if `name` is empty. See `SnapshotDirectory.withdraw`.
        """
        return self._writer.run(self._directory.withdraw, snapshot, name)

    def promote_extra(self) -> Deferred[None]:
        """If the newest snapshot is a timed snapshot, turn it into a regular one, on the writer thread."""
        return self._writer.run(self._directory.promote_extra)

    def drop_partial(self, last_index: int) -> None:
        """
        Delete an abandoned, partly received snapshot that ends at or before `last_index`. Without one, this does no
        I/O.
        """
        if 0 < self._directory.partial_index <= last_index and self._dropping.called:
            self._dropping = self._writer.run(self._directory.drop_partial, last_index)

    def renew_reserve(self) -> None:
        """Try again to reserve disk space for a snapshot. Call this after deleting log files, since it may fit now."""
        if self._directory.is_scarce:
            self._writer.run(self._directory.reserve)

    def free_bytes(self) -> Deferred[int]:
        """Return a Deferred that fires with the free bytes on the snapshot disk."""
        return self._writer.run(self._files.free_bytes, self.path)

    def clear_history(self) -> Deferred[None]:
        """Delete all archived files of the history, on the writer thread. See `History.clear`."""
        if self.history is None:
            return succeed(None)
        return self._writer.run(self.history.clear, Syncs(self._files, self._fsync))

    def set_aside(self, name: str, index: int) -> Deferred[ISnapshotStore]:
        return self._writer.run(self._set_aside, name, index)

    def _set_aside(self, name: str, index: int) -> SnapshotStore:
        store = SnapshotStore(
            self._files, self._directory.set_aside(name, index), sys.maxsize, self._fsync, self._writer
        )
        store._directory.open()
        return store

    def restore_directory(self) -> Deferred[None]:
        """
        Forget snapshots that were deleted externally, and recreate a missing directory. See
        `SnapshotDirectory.restore`.
        """
        return self._writer.run(self._directory.restore)

    def receive(self, offer: Snapshot) -> Deferred[IPartialSnapshot]:
        return self._writer.run(lambda: PartialSnapshot(self._directory.receive(offer), offer, self._writer))

    def close(self) -> Deferred[None]:
        """Finish the queued jobs, and stop the writer. The Deferred never fails."""
        return self._writer.stop()


@implementer(ISnapshotWriter)
@attrs.define(eq=False, slots=False)
class SnapshotWriter:
    """Writes one new snapshot of this server's state, using the writer thread. See `ISnapshotWriter`."""

    _directory: SnapshotDirectory
    _writer: IWriter
    _meta: SnapshotMeta
    _file: SnapshotFileWriter | None = None
    _failure: Exception | None = None

    def write_sessions(self, chunk: bytes) -> Deferred[None]:
        return self._writer.run(self._attempt, lambda: self._opened().write_sessions(chunk))

    def write(self, chunk: bytes) -> Deferred[None]:
        return self._writer.run(self._attempt, lambda: self._opened().write(chunk))

    def write_here(self, sessions: Iterable[bytes], chunks: Iterable[bytes], alive: Callable[[], None]) -> None:
        with closing(self._opened()) as file:
            file.write_all(sessions, chunks, alive)

    def commit(self) -> Deferred[Snapshot]:
        return self._writer.run(self._attempt, self._commit)

    def adopt(self) -> Deferred[Snapshot]:
        return self._writer.run(self._attempt, lambda: self._directory.commit(self._meta))

    def abort(self) -> Deferred[None]:
        return self._writer.run(self._discard)

    # -- on the writer thread

    def _opened(self) -> SnapshotFileWriter:
        if self._file is None:
            self._file = self._directory.create(self._meta)
        return self._file

    def _attempt(self, job: Callable[[], Any]) -> Any:
        """Do the job, unless an earlier one for this snapshot failed. After a failure, remove the file."""
        if self._failure is not None:
            raise self._failure
        try:
            return job()
        except Exception as error:
            self._failure = error
            self._discard()
            raise

    def _commit(self) -> Snapshot:
        file = self._opened()
        file.finish()
        file.close()
        return self._directory.commit(self._meta)

    def _discard(self) -> None:
        self._failure = self._failure or StorageError(f"{self._directory.path}: this snapshot was cancelled")
        # If deleting fails, the file wastes disk space until the next snapshot starts. Its name marks it as incomplete.
        with suppress(StorageError):
            if self._file is not None:
                self._file.close()
            self._directory.discard(self._meta)


@implementer(ISnapshotReader)
@attrs.define(eq=False)
class SnapshotReader:
    """Reads one snapshot file asynchronously, on the writer thread. See `ISnapshotReader`."""

    _reader: SnapshotFileReader
    _writer: IWriter

    def next_chunk(self) -> Deferred[bytes | None]:
        return self._writer.run(self._reader.next_chunk)

    def next_sessions(self) -> Deferred[bytes] | None:
        chunk = self._reader.next_sessions()
        return self._writer.run(lambda: chunk) if chunk is not None else None

    def read(self, offset: int, length: int) -> Deferred[bytes]:
        return self._writer.run(self._reader.read, offset, length)

    def close(self) -> Deferred[None]:
        return self._writer.run(_closed, self._reader)


@implementer(IPartialSnapshot)
class PartialSnapshot:
    """
    A snapshot that is being received; see `IPartialSnapshot`. `offset` includes the bytes still queued for the writer.
    """

    def __init__(self, partial: PartialFile, offer: Snapshot, writer: IWriter) -> None:
        self._partial = partial
        self._offer = offer
        self._writer = writer
        self._failure: Exception | None = None
        self.offset = partial.offset

    def append(self, offset: int, data: bytes) -> Deferred[int]:
        stop = offset + len(data)
        if offset != self.offset or not data or stop > self._offer.size:
            raise ProtocolError(
                f"got bytes {offset} to {stop} of a snapshot of {self._offer.size} bytes, but the next byte should be "
                f"{self.offset}"
            )
        self.offset = stop
        return self._writer.run(self._attempt, lambda: self._append(data, stop))

    def _append(self, data: bytes, stop: int) -> int:
        self._partial.append(data)
        return stop

    def commit(self) -> Deferred[Snapshot]:
        return self._writer.run(self._attempt, self._partial.commit)

    def close(self) -> Deferred[None]:
        return self._writer.run(_closed, self._partial)

    def _attempt(self, job: Callable[[], Any]) -> Any:
        """Do the job, unless an earlier one failed. After a failure, the file's content is unknown until reopened."""
        if self._failure is not None:
            raise self._failure
        try:
            return job()
        except Exception as error:
            self._failure = error
            raise


def _closed(file: SnapshotFileReader | PartialFile) -> None:
    # An error here loses nothing, since the data that matters was already synced.
    with suppress(StorageError):
        file.close()
