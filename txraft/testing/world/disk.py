"""
A disk in memory that can crash, fail and be damaged.

`FakeDisk` has the same interface as the real disk, at the level of system calls. Unsynced data is only in the simulated
page cache. After `crash`, any part of it may be on the disk: each sector and each file name is kept or lost on its own.
"""

from __future__ import annotations

import copy
import errno
import os
import random
from collections import Counter
from collections.abc import Callable

import attrs
from zope.interface import implementer

from txraft.errors import StorageError
from txraft.storage.files import IFileSystem, storage_error

SECTOR_BYTES = 512


class File:
    """A file's content in the page cache and on the disk, and the sectors where they differ."""

    def __init__(self) -> None:
        self.cached = bytearray()
        self.durable = bytearray()
        self.dirty: set[int] = set()
        # Sectors of a failed sync. The kernel marks them as clean, so later syncs don't write them. Pitfalls D01.
        self.lost: set[int] = set()
        self.has_failed_sync = False
        self.last_write = (0, b"")

    def __deepcopy__(self, memo: dict[int, object]) -> File:
        """Return a copy. The tests copy many disks, and this is faster than the general way."""
        other = File()
        other.cached, other.durable = self.cached[:], self.durable[:]
        other.dirty, other.lost = set(self.dirty), set(self.lost)
        other.last_write, other.has_failed_sync = self.last_write, self.has_failed_sync
        return other

    def write(self, offset: int, data: bytes) -> None:
        old_size, stop = len(self.cached), offset + len(data)
        if stop > old_size:
            self.cached.extend(bytes(stop - old_size))
        self.cached[offset:stop] = data
        touched = range(min(offset, old_size) // SECTOR_BYTES, -(-stop // SECTOR_BYTES))
        self.last_write = (offset, bytes(data))
        self.dirty.update(touched)
        self.lost.difference_update(touched)

    def sync(self) -> None:
        self._persist(self.dirty)
        self.dirty.clear()

    def fail_sync(self) -> None:
        self.has_failed_sync = True
        self.lost |= self.dirty
        self.dirty.clear()

    def _persist(self, sectors: set[int]) -> None:
        for sector in sectors:
            start = sector * SECTOR_BYTES
            content = self.cached[start : start + SECTOR_BYTES]
            if start > len(self.durable):
                self.durable.extend(bytes(start - len(self.durable)))
            self.durable[start : start + len(content)] = content

    def crash(self, is_kept: Callable[[], bool]) -> None:
        self._persist({sector for sector in sorted(self.dirty | self.lost) if is_kept()})
        self.cached = bytearray(self.durable)
        self.dirty.clear()
        self.lost.clear()
        self.has_failed_sync = False


class Directory:
    """A directory. It has no content of its own, because `FakeDisk` keeps full paths."""

    def crash(self, is_kept: Callable[[], bool]) -> None:
        pass


Node = File | Directory


class Halted(Exception):
    """The simulated process crashed in this system call. See `FakeDisk.halt_at`."""


@attrs.define(eq=False)
class FakeHandle:
    """An open file of `FakeDisk`. A crash closes it."""

    path: str
    file: File
    is_open: bool = True
    is_lock: bool = False


@attrs.define
class _Fault:
    call: str
    under: str
    left: int
    error: int
    written: int

    def strikes(self, call: str, path: str) -> bool:
        """Count a system call if it matches this fault, and return whether it is the one that must fail."""
        if call != self.call or not path.startswith(self.under):
            return False
        self.left -= 1
        return self.left == 0


@implementer(IFileSystem)
class FakeDisk:
    """
    One server's file system, in memory.

    A `pwrite` always writes all its data. To test a partial write, crash the disk before the next sync.

    :ivar calls: number of system calls, by name.
    :ivar failed: number of system calls that `fail` made fail, by name.
    """

    def __init__(self, rng: random.Random) -> None:
        """:param rng: decides which unsynced data a crash keeps."""
        self.calls: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()
        self.strays: list[str] = []
        """
        The calls that were made on closed handles, with their paths. On a real disk, they could modify another file.
        """
        self._rng = rng
        self._names: dict[str, Node] = {}
        self._durable_names: dict[str, Node] = {}
        # File names changed since the last fsync_directory, in order: path -> the file there now, None if removed.
        self._pending: list[dict[str, Node | None]] = []
        self._handles: list[FakeHandle] = []
        self._faults: list[_Fault] = []
        self.is_full = False
        self._freed = 0
        self.free = 1 << 40
        """Result of `free_bytes` while the disk isn't full. Writes don't reduce it."""
        self._garbled: tuple[str, int] | None = None
        self._garbled_in = 0
        self._halt_in: int | None = None
        self._halt_under = ""
        self._when_halted: Callable[[], object] = lambda: None

    # -- for tests

    def fail(self, call: str, number: int = 1, error: int = errno.EIO, written: int = 0, under: str = "") -> None:
        """
        Make a later system call fail.

        After a failed sync, the data isn't durable, and a later sync doesn't make it durable either.

        :param call: the call's name, such as "pwrite" or "fdatasync".
        :param number: which call fails: 1 is the next one with this name and path.
        :param error: the `errno`.
        :param written: number of bytes that a failing `pwrite` still writes.
        :param under: count only the calls whose path starts with this prefix.
        """
        self._faults.append(_Fault(call, under, number, error, written))

    def garble(self, under: str, place: int, number: int = 1) -> None:
        """
        Flip one bit in a later `pwrite`.

        :param under: count only the writes whose path starts with this prefix.
        :param place: the bit's position, modulo the number of bits written.
        :param number: which write is damaged: 1 is the next one.
        """
        self._garbled, self._garbled_in = (under, place), number

    def fill(self, is_full: bool = True, but_for: int = 0) -> None:
        """
        Fill the disk, so that creating or extending a file fails, even after a crash. `fill(False)` undoes this.

        Removing or replacing a file frees as much space as the file used.

        :param but_for: how many bytes are still free.
        """
        self.is_full = is_full
        self._freed = but_for

    def mend(self) -> None:
        """Cancel all pending failures that were scheduled with `fail`."""
        self._faults.clear()

    def halt_at(self, number: int | None, then: Callable[[], object] = lambda: None, under: str = "") -> None:
        """
        Make the process die in a later system call: that call and all later calls raise `Halted`, until you call
        `crash`.

        :param number: which call: 1 is the next one, whatever its name. None cancels the halt.
        :param then: called when the first call raises.
        :param under: count only the calls whose path starts with this prefix.
        """
        self._halt_in, self._halt_under = number, under
        self._when_halted = then

    @property
    def has_halted(self) -> bool:
        """Whether the process has died in a system call (see `halt_at`), and `crash` hasn't been called yet."""
        return self._halt_in is not None and self._halt_in <= 0

    def work(self) -> None:
        """Let all calls succeed again: undo `fail`, `garble`, `halt_at` and `fill`."""
        self._forget_faults()
        self.is_full = False

    def crash(self, keep: str = "some") -> None:
        """
        Simulate a power failure: close all files, release all locks, and lose unsynced data.

        :param keep: which unsynced data survives. "none"; "all", as if only the process was killed; or "some", where
            each 512-byte sector and each changed file name is kept or lost at random.
        """
        chances = {"none": 0.0, "all": 1.0, "some": self._rng.random()}
        chance = chances[keep]
        self._lose_power(lambda: self._rng.random() < chance)

    def crashed(self, is_kept: Callable[[], bool]) -> FakeDisk:
        """Return a crashed copy of this disk. `is_kept()` decides for each unsynced sector and name if it survives."""
        other = self._copied()
        other._lose_power(is_kept)
        return other

    def _copied(self) -> FakeDisk:
        # deepcopy would copy the generator's 625 numbers one by one.
        rng = random.Random()
        rng.setstate(self._rng.getstate())
        return copy.deepcopy(self, {id(self._rng): rng})

    def _lose_power(self, is_kept: Callable[[], bool]) -> None:
        for change in self._pending:
            if is_kept():
                self._apply(self._durable_names, change)
        self._drop_orphans()
        for path in sorted(self._durable_names):
            self._durable_names[path].crash(is_kept)
        self._names = dict(self._durable_names)
        self._pending.clear()
        for handle in self._handles:
            handle.is_open = False
        self._handles.clear()
        self._forget_faults()

    def _forget_faults(self) -> None:
        self._faults.clear()
        self._halt_in = self._garbled = None

    def _drop_orphans(self) -> None:
        for path in sorted(self._durable_names):
            if not self._is_directory(self._durable_names, os.path.dirname(path)):
                del self._durable_names[path]

    def copy(self) -> FakeDisk:
        """Return another disk with the same files, including unsynced data."""
        other = self._copied()
        other.crash("all")
        return other

    def open_paths(self) -> list[str]:
        """Return the paths of all open handles, sorted. A renamed file has the path that it was opened with."""
        return sorted(handle.path for handle in self._handles)

    def has_unsynced_names(self, ending: str = "") -> bool:
        """Return whether a file name with this ending changed since the last `fsync_directory` of its directory."""
        return any(name.endswith(ending) for change in self._pending for name in change)

    def file_names(self, prefix: str = "") -> list[str]:
        """Return the paths of all files that begin with `prefix`, sorted."""
        return sorted([path for path, node in self._names.items() if path.startswith(prefix) and type(node) is File])

    def read_file(self, path: str) -> bytes:
        """Return a file's content, including unsynced data."""
        return bytes(self._file(path).cached)

    def read_durable(self, path: str) -> bytes | None:
        """Return the content that would survive a power failure now, or None if the file wouldn't exist."""
        node = self._durable_names.get(path)
        return bytes(node.durable) if isinstance(node, File) else None

    def has_failed_sync(self, path: str) -> bool:
        """Return whether a sync of this file has failed since the last power failure."""
        return self._file(path).has_failed_sync

    def last_write(self, path: str) -> tuple[int, bytes]:
        """Return the offset and the data of the last write to a file."""
        return self._file(path).last_write

    def write_file(self, path: str, data: bytes) -> None:
        """Replace or create a file durably. Use this to damage a file."""
        file = File()
        file.cached = bytearray(data)
        file.durable = bytearray(data)
        file.last_write = self._file(path).last_write if path in self._names else (0, b"")
        self._names[path] = self._durable_names[path] = file

    def remove_file(self, path: str) -> None:
        """Remove a file durably."""
        del self._names[path]
        self._durable_names.pop(path, None)

    # -- IFileSystem

    def create(self, path: str) -> FakeHandle:
        self._count("create", path := _with_slashes(path))
        if path in self._names:
            raise self._error("create", path, errno.EEXIST)
        if self._freed == 0:
            self._use_space("create", path, 1)
        self._need_directory("create", path)
        self._change({path: File()})
        return self._handle(path)

    def open(self, path: str) -> FakeHandle:
        self._count("open", path := _with_slashes(path))
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return self._handle(path)

    def lock(self, path: str) -> FakeHandle:
        self._count("lock", path := _with_slashes(path))
        self._need_directory("lock", path)
        if any(handle.is_lock and handle.file is self._names.get(path) for handle in self._handles):
            raise StorageError(f"{os.path.dirname(path)}: in use by another process")
        if path not in self._names:
            self._change({path: File()})
        handle = self._handle(path)
        handle.is_lock = True
        return handle

    def close(self, handle: FakeHandle) -> None:
        self._need_open("close", handle)
        self._count("close", handle.path, lambda _: self._forget(handle))
        self._forget(handle)

    def _forget(self, handle: FakeHandle) -> None:
        handle.is_open = False
        self._handles.remove(handle)

    def size(self, handle: FakeHandle) -> int:
        self._count("fstat", handle.path)
        self._need_open("fstat", handle)
        return len(handle.file.cached)

    def pread(self, handle: FakeHandle, offset: int, length: int) -> bytes:
        self._count("pread", handle.path)
        self._need_open("pread", handle)
        return bytes(handle.file.cached[offset : offset + length])

    def pwrite(self, handle: FakeHandle, offset: int, data: bytes) -> None:
        self._need_open("pwrite", handle)
        self._count("pwrite", handle.path, lambda fault: handle.file.write(offset, data[: fault.written]))
        self._use_space("pwrite", handle.path, offset + len(data) - len(handle.file.cached))
        handle.file.write(offset, self._as_garbled(handle.path, data))

    def allocate(self, handle: FakeHandle, offset: int, length: int) -> None:
        # As on a real disk, existing data in this range is preserved.
        self.pwrite(handle, offset, bytes(handle.file.cached[offset : offset + length]).ljust(length, b"\0"))

    def _as_garbled(self, path: str, data: bytes) -> bytes:
        if self._garbled is None or not path.startswith(self._garbled[0]):
            return data
        self._garbled_in -= 1
        if self._garbled_in:
            return data
        place, self._garbled = self._garbled[1] % (8 * len(data)), None
        garbled = bytearray(data)
        garbled[place // 8] ^= 1 << place % 8
        return bytes(garbled)

    def fdatasync(self, handle: FakeHandle) -> None:
        self._sync("fdatasync", handle)

    def fsync(self, handle: FakeHandle) -> None:
        self._sync("fsync", handle)

    def _sync(self, call: str, handle: FakeHandle) -> None:
        self._need_open(call, handle)
        self._count(call, handle.path, lambda _: handle.file.fail_sync())
        handle.file.sync()

    def fsync_directory(self, path: str) -> None:
        self._count("fsync_directory", path := _with_slashes(path))
        still_pending = []
        for change in self._pending:
            if any(os.path.dirname(name) == path for name in change):
                self._apply(self._durable_names, change)
            else:
                still_pending.append(change)
        self._pending = still_pending

    def rename(self, old_path: str, new_path: str) -> None:
        old_path, new_path = _with_slashes(old_path), _with_slashes(new_path)
        self._count("rename", new_path)
        if old_path not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), old_path)
        self._free(new_path)
        self._change({old_path: None, new_path: self._file(old_path)})

    def unlink(self, path: str) -> None:
        self._count("unlink", path := _with_slashes(path))
        if path not in self._names:
            return
        self._free(path)
        self._change({path: None})

    def mkdir(self, path: str) -> None:
        self._count("mkdir", path := _with_slashes(path))
        if path in self._names:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        if not self._is_directory(self._names, os.path.dirname(path)):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        self._change({path: Directory()})

    def list_directory(self, path: str) -> list[str]:
        self._count("readdir", path := _with_slashes(path))
        if not self._is_directory(self._names, path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        start = _with_slashes(os.path.join(path, ""))
        below = [name.removeprefix(start) for name in self._names if name.startswith(start)]
        return sorted(name for name in below if name and "/" not in name)

    def total_bytes(self, path: str) -> int:
        self._count("statvfs", path)
        return 1 << 40

    def free_bytes(self, path: str) -> int:
        self._count("statvfs", path)
        return self._freed if self.is_full else self.free

    # -- internals

    def _count(self, call: str, path: str, leave: Callable[[_Fault], None] = lambda fault: None) -> None:
        """Count a system call, and raise any fault scheduled for it. `leave` applies a failing call's side effects."""
        self.calls[call] += 1
        if self._halt_in is not None and (self.has_halted or path.startswith(self._halt_under)):
            self._halt_in -= 1
            if self._halt_in == 0:
                self._when_halted()
            if self.has_halted:
                raise Halted(f"{call} of {path}")
        if not self._faults:
            return
        for fault in [fault for fault in self._faults if fault.strikes(call, path)]:
            leave(fault)
            self.failed[call] += 1
            raise self._error(call, path, fault.error)

    def _change(self, change: dict[str, Node | None]) -> None:
        self._apply(self._names, change)
        self._pending.append(change)

    @staticmethod
    def _apply(names: dict[str, Node], change: dict[str, Node | None]) -> None:
        for path, node in change.items():
            if node is None:
                names.pop(path, None)
            else:
                names[path] = node

    @staticmethod
    def _is_directory(names: dict[str, Node], path: str) -> bool:
        return path in ("", ".", "/") or isinstance(names.get(path), Directory)

    def _need_directory(self, call: str, path: str) -> None:
        if not self._is_directory(self._names, os.path.dirname(path)):
            raise self._error(call, path, errno.ENOENT)

    def _use_space(self, call: str, path: str, size: int) -> None:
        if self.is_full and size > 0:
            if size > self._freed:
                raise self._error(call, path, errno.ENOSPC)
            self._freed -= size

    def _free(self, path: str) -> None:
        node = self._names.get(path)
        if isinstance(node, File):
            self._freed += len(node.cached)

    def _need_open(self, call: str, handle: FakeHandle) -> None:
        if not handle.is_open:
            self.strays.append(f"{call} {handle.path}")
            raise self._error(call, handle.path, errno.EBADF)

    def _file(self, path: str) -> File:
        node = self._names[path]
        assert isinstance(node, File), path
        return node

    def _handle(self, path: str) -> FakeHandle:
        handle = FakeHandle(path, self._file(path))
        self._handles.append(handle)
        return handle

    @staticmethod
    def _error(call: str, path: str, number: int) -> StorageError:
        error = storage_error(path, call, number, os.strerror(number))
        error.__cause__ = OSError(number, os.strerror(number), path)
        return error


def _with_slashes(path: str) -> str:
    """Return a path as this disk stores it. On Windows, a server joins names with backslashes."""
    return path.replace(os.sep, "/")
