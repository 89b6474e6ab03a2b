"""
Every system call of this package, behind one interface. A test can make any of them fail, or crash the server there.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import attrs
from zope.interface import Interface, implementer

from txraft.errors import NoSpace, StorageError
from txraft.util.directory_guards import require_original
from txraft.util.histogram import Histogram
from txraft.util.system import IS_WINDOWS, fcntl


class IFileSystem(Interface):
    """
    File operations by path or by handle. `create`, `open` and `lock` return a handle.

    Every method raises `StorageError` with the path and the system call, except for the errors that its docstring
    names. A full disk raises `NoSpace`, except during a sync, since a failed sync may have lost data.

    Nothing is durable before a sync. `fdatasync` or `fsync` syncs a file's contents, and `fsync_directory` its name.
    """

    def create(path: str) -> Any:
        """Create an empty file that only its owner may read or write, and open it. The file must not exist."""

    def open(path: str) -> Any:
        """
        Open an existing file for reading and writing.

        :raises FileNotFoundError: there is no such file.
        """

    def lock(path: str) -> Any:
        """
        Lock a file exclusively until its handle is closed or the process ends. Create the file if it is missing.

        If only read-only commands hold the lock, this blocks for up to `READERS_WAIT_S`. Otherwise, inspecting the log
        could make a server's start fail, and a supervisor might not retry.

        :raises StorageError: another process holds the lock. The message includes its pid, if known.
        """

    def close(handle: Any) -> None:
        """Close a handle."""

    def size(handle: Any) -> int:
        """Return the file's length in bytes."""

    def pread(handle: Any, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset` on, or fewer if the file ends before."""

    def pwrite(handle: Any, offset: int, data: bytes) -> None:
        """Write all of `data` at `offset`. After a failure, any part of it may be in the file."""

    def allocate(handle: Any, offset: int, length: int) -> None:
        """Fill an unused range of the file with zeros. If possible, only reserve the space instead of writing it."""

    def fdatasync(handle: Any) -> None:
        """Make the file's bytes and its length durable."""

    def fsync(handle: Any) -> None:
        """Make the file's bytes, length, owner and permissions durable, but not its name."""

    def fsync_directory(path: str) -> None:
        """Make the names in a directory durable: files that were created, renamed or removed there."""

    def rename(old_path: str, new_path: str) -> None:
        """
        Rename a file atomically. An existing file with the new name is replaced.

        :raises FileNotFoundError: there is no such file.
        """

    def unlink(path: str) -> None:
        """Remove a file. If it is missing, do nothing."""

    def mkdir(path: str) -> None:
        """
        Create a directory that only its owner may use.

        :raises FileExistsError: it exists already.
        :raises FileNotFoundError: its parent directory doesn't exist.
        """

    def list_directory(path: str) -> list[str]:
        """
        Return the names in a directory, sorted.

        :raises FileNotFoundError: there is no such directory.
        """

    def free_bytes(path: str) -> int:
        """Return how many more bytes this process may write in a directory. Space reserved for root doesn't count."""

    def total_bytes(path: str) -> int:
        """Return the size of the disk that a directory is on."""


@attrs.frozen
class OpenFile:
    """The file handle type of `FileSystem`."""

    descriptor: int
    path: str
    pid: int = attrs.field(factory=os.getpid)
    """The process that opened the file."""


_HINTS = {
    errno.ENOSPC: ". Free some space on this disk",
    errno.EDQUOT: ". Delete files of this user, or raise its disk quota",
    errno.EFBIG: ". Raise this process's file size limit (`ulimit -f`)",
    errno.EROFS: ". This file system is read-only; if that is unexpected, look for disk errors in the kernel's log",
    errno.EIO: ". The disk may be broken; look for disk errors in the kernel's log",
    errno.EACCES: ". The server's user must own its files and directories",
    errno.ELOOP: ". It is a symbolic link, and the server doesn't write through links. Remove the link",
    errno.EMFILE: ". Raise the limit of open files (`ulimit -n`)",
}
"""Advice for the operator to append to an error message, by `errno`."""

_RECOVERABLE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EACCES, errno.EPERM)
"""
Errors that are reported as `NoSpace`, because an operator can fix them while the server runs.

That includes permission errors, since somebody may have run `chown -R` on the data directory.
"""


_FLAGS = 0 if IS_WINDOWS else os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW
"""The flags for `os.open`. A symlink in the data directory must not redirect writes; directories may be symlinks."""

_ZEROS_BYTES = 1 << 18
_MAX_LOCK_BYTES = 32
"""The maximum size of a lock file, which holds only a pid. A larger file is not overwritten."""

READERS_WAIT_S = 2.0
"""How long `lock` waits for read-only commands. It is short, since it blocks an embedding program's event loop."""
_READERS_POLL_S = 0.02


def storage_error(path: str, call: str, number: int, reason: str) -> StorageError:
    """
    Return the `StorageError` for a failed system call, with advice. `number` is the `errno`, and `reason` its text.
    """
    kind = NoSpace if number in _RECOVERABLE_ERRNOS and "sync" not in call else StorageError
    hint = _HINTS.get(number, "")
    if (call, number) == ("create", errno.ENOSPC):
        hint += ". If `df` shows free space, the disk may be out of inodes (see `df -i`): delete some files"
    return kind(f"{path}: {call} failed: {reason}{hint}")


@contextmanager
def as_storage_error(path: str, call: str, *expected: type[OSError]) -> Iterator[None]:
    """Convert any `OSError` that isn't `expected` into a `StorageError` with the path, the system call and advice."""
    try:
        yield
    except expected:
        raise
    except OSError as error:
        raise _failed(path, call, error) from error


def _failed(path: str, call: str, error: OSError) -> StorageError:
    return storage_error(path, call, error.errno or 0, error.strerror or str(error))


def sync(descriptor: int, is_data_only: bool = False) -> None:
    """
    Make a file durable. With `is_data_only`, its timestamps may be lost.

    :raises OSError: the data may be lost.
    """
    # On macOS, `fsync` leaves the data in the disk's cache.
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            # Some file systems, such as SMB, don't support this call. After any other error, `fsync` would hide a data
            # loss.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
        else:
            return
    (os.fdatasync if is_data_only and hasattr(os, "fdatasync") else os.fsync)(descriptor)


@implementer(IFileSystem)
class FileSystem:
    """The real implementation of `IFileSystem`. Files get mode 0600 and directories 0700, whatever the umask is."""

    _if_locked = "stop that process, or choose another data_dir"
    _require_original = staticmethod(require_original)

    def create(self, path: str) -> OpenFile:
        with as_storage_error(path, "create"):
            return self._make(path, os.O_EXCL)

    def _make(self, path: str, flags: int) -> OpenFile:
        self._require_original(path)
        descriptor = os.open(path, _FLAGS | os.O_CREAT | flags, 0o600)
        try:
            os.fchmod(descriptor, 0o600)  # with a strict umask, we couldn't open this file at the next start
        except BaseException:
            os.close(descriptor)
            raise
        return OpenFile(descriptor, path)

    def open(self, path: str) -> OpenFile:
        with as_storage_error(path, "open", FileNotFoundError):
            self._require_original(path)
            return OpenFile(os.open(path, _FLAGS), path)

    def lock(self, path: str) -> OpenFile:
        with as_storage_error(path, "lock"):
            handle = self._make(path, 0)
            try:
                self._hold(handle)
            except BaseException:
                os.close(handle.descriptor)  # also releases the lock
                raise
            return handle

    def _hold(self, handle: OpenFile) -> None:
        self._flock(handle, fcntl.LOCK_EX)
        if self.size(handle) > _MAX_LOCK_BYTES:
            raise StorageError(f"{handle.path}: this is not a lock file, and starting would overwrite it. Move it away")
        os.ftruncate(handle.descriptor, 0)
        # The pid is only for a message. A full disk must not keep a server from starting.
        with suppress(NoSpace), as_storage_error(handle.path, "pwrite"):
            os.pwrite(handle.descriptor, b"%d\n" % os.getpid(), 0)

    def _flock(self, handle: OpenFile, kind: int) -> None:
        """
        Acquire the lock, waiting briefly for read-only holders. Raise `StorageError` if it stays in use.

        :param kind: `LOCK_EX`, or `LOCK_SH` to share the lock with other read-only commands.
        """
        directory, deadline = os.path.dirname(handle.path), time.monotonic() + READERS_WAIT_S
        while not self._try_lock(handle, kind):
            if kind == fcntl.LOCK_SH or not self._has_no_writer(handle):
                pid = os.pread(handle.descriptor, _MAX_LOCK_BYTES, 0).decode("ascii", "replace").strip()
                raise StorageError(f"{directory}: in use by another process{pid and ', pid '}{pid}; {self._if_locked}")
            if time.monotonic() >= deadline:
                raise StorageError(
                    f"{directory}: a command such as `raftctl verify` is reading this data; wait for it to finish"
                )
            time.sleep(_READERS_POLL_S)

    def _has_no_writer(self, handle: OpenFile) -> bool:
        if not self._try_lock(handle, fcntl.LOCK_SH):
            return False
        # Release the probe, so that another waiting process doesn't mistake us for a reader.
        fcntl.flock(handle.descriptor, fcntl.LOCK_UN)
        return True

    @staticmethod
    def _try_lock(handle: OpenFile, kind: int) -> bool:
        try:
            fcntl.flock(handle.descriptor, kind | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def close(self, handle: OpenFile) -> None:
        with as_storage_error(handle.path, "close"):
            # Processes that the program has forked, such as those of a pool, also have this file open. If it is the
            # lock file, they would keep the data directory locked, so unlock it explicitly. The forks themselves must
            # not unlock it.
            if handle.pid == os.getpid():
                with suppress(OSError):
                    fcntl.flock(handle.descriptor, fcntl.LOCK_UN)
            os.close(handle.descriptor)

    def size(self, handle: OpenFile) -> int:
        with as_storage_error(handle.path, "fstat"):
            return os.fstat(handle.descriptor).st_size

    def pread(self, handle: OpenFile, offset: int, length: int) -> bytes:
        pieces = []
        with as_storage_error(handle.path, "pread"):
            while length > 0 and (piece := os.pread(handle.descriptor, length, offset)):
                pieces.append(piece)
                offset += len(piece)
                length -= len(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def allocate(self, handle: OpenFile, offset: int, length: int) -> None:
        # macOS and some file systems don't support this call. If the failure has a different cause, `pwrite` reports
        # it.
        try:
            os.posix_fallocate(handle.descriptor, offset, length)
        except (AttributeError, OSError):
            for done in range(0, length, _ZEROS_BYTES):
                self.pwrite(handle, offset + done, bytes(min(_ZEROS_BYTES, length - done)))

    # The next two methods run for every log write. `as_storage_error` would add four function calls to each.

    def pwrite(self, handle: OpenFile, offset: int, data: bytes) -> None:
        try:
            written = os.pwrite(handle.descriptor, data, offset)
            while written < len(data):
                written += os.pwrite(handle.descriptor, memoryview(data)[written:], offset + written)
        except OSError as error:
            raise _failed(handle.path, "pwrite", error) from error

    def fdatasync(self, handle: OpenFile) -> None:
        try:
            sync(handle.descriptor, is_data_only=True)
        except OSError as error:
            raise _failed(handle.path, "fdatasync", error) from error

    def fsync(self, handle: OpenFile) -> None:
        with as_storage_error(handle.path, "fsync"):
            sync(handle.descriptor)

    def fsync_directory(self, path: str) -> None:
        with as_storage_error(path, "fsync"):
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                sync(descriptor)
            finally:
                os.close(descriptor)

    def rename(self, old_path: str, new_path: str) -> None:
        with as_storage_error(new_path, "rename", FileNotFoundError):
            self._require_original(new_path)
            os.rename(old_path, new_path)

    def unlink(self, path: str) -> None:
        with as_storage_error(path, "unlink"), suppress(FileNotFoundError):
            self._require_original(path)
            os.unlink(path)

    def mkdir(self, path: str) -> None:
        with as_storage_error(path, "mkdir", FileExistsError, FileNotFoundError):
            self._require_original(path)
            os.mkdir(path, 0o700)
            os.chmod(path, 0o700)
            # If this replaces a deleted directory, its guard must learn that before a child process is forked.
            self._require_original(path)

    def list_directory(self, path: str) -> list[str]:
        with as_storage_error(path, "readdir", FileNotFoundError):
            return sorted(os.listdir(path))

    def free_bytes(self, path: str) -> int:
        with as_storage_error(path, "statvfs"):
            found = os.statvfs(path)
            return found.f_bavail * found.f_frsize

    def total_bytes(self, path: str) -> int:
        with as_storage_error(path, "statvfs"):
            found = os.statvfs(path)
            return found.f_blocks * found.f_frsize


class Syncs:
    """
    Performs all syncs, and records their number and durations.

    With `enabled=False`, every method does nothing. Only syncs go through this class, so `fsync=no` changes nothing
    else.
    """

    def __init__(self, files: IFileSystem, enabled: bool) -> None:
        self.files = files
        self.enabled = enabled
        self.count = 0
        self.times = Histogram()

    def data(self, handle: Any) -> None:
        """Make a file's bytes durable."""
        if self.enabled:
            self._count(self.files.fdatasync, handle)

    def file(self, handle: Any) -> None:
        """Make a new file durable, but not its name."""
        if self.enabled:
            self._count(self.files.fsync, handle)

    def directory_of(self, path: str) -> None:
        """Make the directory of `path` durable, after a file was created, renamed or removed there."""
        if self.enabled:
            self._count(self.files.fsync_directory, directory_of(path))

    def _count(self, call: Callable[[Any], None], what: Any) -> None:
        self.count += 1
        began = time.monotonic()
        call(what)
        self.times.add(time.monotonic() - began)


def other_format(path: str, found: int, wanted: int) -> StorageError:
    """Return the error for an intact file whose format version this release of txraft can't read."""
    return StorageError(
        f"{path}: has format {found}, but this version of txraft reads format {wanted}. Run the version that wrote it"
    )


def directory_of(path: str) -> str:
    """Return the directory that a path is in."""
    return os.path.dirname(path) or os.curdir


@contextmanager
def closing_handle(files: IFileSystem, handle: Any) -> Iterator[Any]:
    """Close a handle at the end of the block."""
    try:
        yield handle
    finally:
        files.close(handle)


def has_readers(data_dir: str) -> bool:
    """
    Return whether read-only commands currently hold the lock on `data_dir`. Errors give False; `lock` reports them.
    """
    files = FileSystem()
    with suppress(OSError, StorageError), closing_handle(files, files.open(os.path.join(data_dir, "lock"))) as handle:
        return not files._try_lock(handle, fcntl.LOCK_EX) and files._has_no_writer(handle)
    return False


def unlink_if_there(files: IFileSystem, syncs: Syncs, path: str) -> None:
    """Remove a file durably, if it exists."""
    if os.path.basename(path) in files.list_directory(directory_of(path)):
        files.unlink(path)
        syncs.directory_of(path)


def make_directory(files: IFileSystem, syncs: Syncs, path: str) -> None:
    """Create a directory durably, and its parents if they are missing. An existing directory stays as it is."""
    try:
        files.mkdir(path)
    except FileExistsError:
        return
    except FileNotFoundError:
        make_directory(files, syncs, directory_of(path))
        # If the data directory was deleted, several threads may recreate it concurrently.
        with suppress(FileExistsError):
            files.mkdir(path)
    syncs.directory_of(path)
