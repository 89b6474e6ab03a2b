"""
A copy-on-write file system overlay for child processes. A server's own process never uses it.

A child imports the user's code a second time. That code must find its old files at their old paths, and must not, for
example, truncate the server's log file. So a private directory is layered over the real ones: its files take
precedence, and all writes go there.

The overlay monkeypatches Python's functions, and isn't a sandbox. Except for `sqlite3` and `dbm`, a C library that
opens a file itself gets the real one.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import glob
import importlib.util
import io
import os
import shutil
import stat
import sys
import tempfile
import types
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Self
from urllib.parse import quote, unquote, urlsplit

# These modules don't exist on Windows, which needs only `split_database` from this module.
with contextlib.suppress(ImportError):
    import fcntl
    import posix

_MAX_COPIED_BYTES = 64 << 20
"""The size limit for copying a file that the code opens for writing. A larger file, such as a log, appears empty."""
_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_DBM = "dbm.gnu", "dbm.ndbm"
_PATCHED_MODULES = ("builtins", "io", "_io", "os", "tokenize", "bz2", "tarfile", "sqlite3", "sqlite3.dbapi2", *_DBM)
"""The standard modules that hold references to the functions that the overlay patches."""
_DBM_SUFFIXES = "", ".db", ".dir", ".pag"
DATABASE_SUFFIXES = (*_DBM_SUFFIXES, "-wal", "-shm", "-journal")
"""What `dbm` and SQLite may append to a database's path for its files."""


def is_below(path: str, directories: Iterable[str]) -> bool:
    """Return whether an absolute path is one of these directories, or is inside one."""
    return any(f"{path}/".startswith(f"{each.rstrip('/')}/") for each in directories)


def mode_of(path: str) -> int:
    """Return the `st_mode` of a real file, even if `os.stat` is monkeypatched. Return 0 if there is no such file."""
    try:
        return posix.stat(path).st_mode
    except (OSError, ValueError):
        return 0


def read_real(path: str) -> bytes:
    """Return the bytes of a real file, even if `open` is monkeypatched. :raises OSError: the file can't be read."""
    with io.FileIO(path) as file:
        return file.readall()


def split_database(database: Any) -> tuple[str, str]:
    """Return the file that an argument of `sqlite3.connect` names, or "" if none, and the options of its URI."""
    name, options = os.fsdecode(database), ""
    if name.startswith("file:"):
        name, options = unquote(urlsplit(name).path), urlsplit(name).query
    return "" if name == ":memory:" or "mode=memory" in options else name, options


class Overlay:
    """
    A copy-on-write view of the file system, so that user code in a child process can't change the real files.

    Writes go to a private directory, and reads look there first. Subclasses record or redirect the reads.

    :param scratch: an empty directory, which becomes the private directory.
    :ivar own: the paths that are redirected to the private directory. A deleted path stays, to hide the real file.
    :ivar written: the paths in `own` that the user's code has written or deleted.
    """

    def __init__(self, scratch: str) -> None:
        self.own: set[str] = set()
        self.written: set[str] = set()
        self.nowhere = os.path.join(scratch, "nowhere")
        self._scratch, self._shared = scratch, [scratch, "/dev", "/proc"]
        self._directories: set[str] = set()

    def add(self, path: str, data: bytes) -> None:
        """Create a file in the overlay, so that this process reads `data` at `path`. The real file stays unchanged."""
        self.add_directory(os.path.dirname(path))
        with io.BufferedWriter(io.FileIO(self.private(path), "w")) as file:
            file.write(data)
        self.own.add(path)

    def add_directory(self, path: str) -> None:
        """Create a directory and its parents in the overlay, so that they seem to exist for this process."""
        os.makedirs(self.private(path), exist_ok=True)
        while path not in self._directories:
            self._directories.add(path)
            path = os.path.dirname(path)

    def private(self, path: str) -> str:
        """Return where the overlay stores its own version of the file with this absolute path."""
        return f"{self._scratch}/files{path}"

    def absolute(self, given: str) -> str:
        """Turn a path from the user's code into the absolute path by which the overlay looks the file up."""
        return os.path.abspath(given)

    def find(self, path: str, given: str, is_read: bool) -> str:
        """
        Return the path to access instead of the requested one: the overlay's version of the file, or the real file.

        `path` is absolute, and `given` is how the caller has spelled it. `is_read` is False for a call such as `stat`.
        """
        if path in self.own or (path in self._directories and not mode_of(given)):
            return self.private(path)
        if os.path.basename(os.path.dirname(path)) == "__pycache__":
            with contextlib.suppress(ValueError):
                # If the bytecode is hidden, Python reads the source instead.
                return self.nowhere if self.has_source(importlib.util.source_from_cache(path)) else given
        # The directory before a ".." may no longer exist, so fall back to the normalized path.
        return path if os.pardir in given and not mode_of(given) else given

    def has_source(self, path: str) -> bool:
        """Return whether to hide a Python file's cached bytecode, so that Python reads the source from the overlay."""
        return path in self.own

    def names(self, path: str, given: str) -> list[str]:
        """List a directory as this process sees it, with the overlay's additions and deletions. May raise `OSError`."""
        if path not in self._directories:
            return posix.listdir(given)
        real = posix.listdir(given) if stat.S_ISDIR(mode_of(given)) else []
        private = posix.listdir(self.private(path))
        present = [name for name in real if name in private or os.path.join(path, name) not in self.own]
        return [*dict.fromkeys([*present, *private])]

    def install(self) -> None:
        """Monkeypatch `open`, `os`, `sqlite3` and `dbm` to use this overlay. This can't be undone."""
        sys.dont_write_bytecode = True
        tempfile.tempdir = tempfile.mkdtemp(dir=self._scratch)
        methods: dict[Any, Callable[..., Any]] = {open: self._open, os.open: self._os_open, os.mkdir: self._mkdir}
        methods |= {os.listdir: self._listdir, os.scandir: self._scandir}
        methods |= dict.fromkeys((os.stat, os.lstat, os.access), self._look)
        methods |= dict.fromkeys((os.rename, os.replace), self._rename)
        methods |= dict.fromkeys((os.link, os.symlink), self._link)
        methods |= dict.fromkeys((os.remove, os.unlink, os.rmdir, os.truncate, os.chmod, os.utime), self._change)
        with contextlib.suppress(ImportError):
            methods[importlib.import_module("sqlite3").connect] = self._connect
        for name in _DBM:
            with contextlib.suppress(ImportError):
                methods[importlib.import_module(name).open] = self._open_dbm
        for user in filter(None, [*map(sys.modules.get, _PATCHED_MODULES), getattr(glob, "_StringGlobber", None)]):
            for name in [*vars(user)]:
                if isinstance(real := getattr(user, name), types.BuiltinFunctionType) and real in methods:
                    # Use a bound method, which like the real builtin gets no extra `self` if it is stored in a class.
                    setattr(user, name, types.MethodType(methods[real], real))

    def _path_of(self, given: Any, dir_fd: int | None = None) -> str:
        """
        Return the absolute path for an argument of a function such as `open`. Return "" if the call must not be
        redirected, as for a file descriptor or a path in `/dev`.
        """
        if dir_fd is not None or not isinstance(given, str | bytes | os.PathLike) or not given:
            return ""
        path = self.absolute(os.fsdecode(given))
        return "" if path not in self.own and is_below(path, self._shared) else path

    def _to_read(self, given: Any, is_read: bool, dir_fd: int | None = None) -> Any:
        path = self._path_of(given, dir_fd)
        return self.find(path, os.fsdecode(given), is_read) if path else given

    def _to_write(self, given: Any, dir_fd: int | None = None) -> Any:
        if not (path := self._path_of(given, dir_fd)):
            return given
        self.written.add(path)
        if path not in self.own:
            self.add_directory(path if stat.S_ISDIR(mode := mode_of(path)) else os.path.dirname(path))
            if mode and not stat.S_ISDIR(mode):
                is_small = stat.S_ISREG(mode) and posix.stat(path).st_size <= _MAX_COPIED_BYTES
                self.add(path, read_real(path) if is_small and posix.access(path, os.R_OK) else b"")
            self.own.add(path)
        return self.private(path)

    def _open(self, real: Any, file: Any, mode: str = "r", *rest: Any, **named: Any) -> Any:
        place = self._to_write(file) if {*mode} & {*"wax+"} else self._to_read(file, True)
        opened = _call(real, file, place, mode, *rest, **named)
        if place is not file:
            binary = getattr(opened, "buffer", opened)
            getattr(binary, "raw", binary).name = os.fspath(file)
        return opened

    def _os_open(self, real: Any, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> Any:
        place = self._to_write(path, dir_fd) if flags & _WRITING else self._to_read(path, True, dir_fd)
        return _call(real, path, place, flags, mode, dir_fd=dir_fd)

    def _connect(self, real: Any, database: Any, *rest: Any, **named: Any) -> Any:
        name, options = split_database(database)
        if not (path := self._path_of(name)):
            return real(database, *rest, **named)
        if path not in self.own:
            if "mode=ro" in options:
                return real(database, *rest, **named)
            if mode_of(name) and posix.stat(name).st_size > _MAX_COPIED_BYTES:
                return real(f"file:{quote(name)}?mode=ro", *rest, **named | {"uri": True})
            self._to_write(f"{name}-wal")
        place = self._to_write(name)
        return real(f"file:{quote(place)}?{options}" if options else place, *rest, **named)

    def _open_dbm(self, real: Any, name: Any, flags: str = "r", *rest: Any) -> Any:
        if not (path := self._path_of(name)) or (flags.startswith("r") and path not in self.own):
            return real(name, flags, *rest)
        for suffix in _DBM_SUFFIXES:
            self._to_write(path + suffix)
        return real(self.private(path), flags, *rest)

    def _look(self, real: Any, path: Any, *rest: Any, **named: Any) -> Any:
        return _call(real, path, self._to_read(path, False, named.get("dir_fd")), *rest, **named)

    def _change(self, real: Any, path: Any, *rest: Any, **named: Any) -> None:
        # `shutil.rmtree` uses directory descriptors, which may refer to real directories. Ignore such calls.
        if (dir_fd := named.get("dir_fd")) is None or self._is_shared(dir_fd):
            place = self._to_write(path, dir_fd)
            _call(shutil.rmtree if real is posix.rmdir and place is not path else real, path, place, *rest, **named)

    def _is_shared(self, descriptor: int) -> bool:
        try:
            if sys.platform == "darwin":
                path = os.fsdecode(fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(1024)).partition(b"\0")[0])
            else:
                path = os.readlink(f"/proc/self/fd/{descriptor}")
            return is_below(path, map(os.path.realpath, self._shared))
        except OSError:
            return False

    def _mkdir(self, real: Any, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        if self._path_of(path, dir_fd) and os.path.exists(path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), os.fspath(path))
        _call(real, path, self._to_write(path, dir_fd), mode, dir_fd=dir_fd)
        if made := self._path_of(path, dir_fd):
            self.add_directory(made)

    def _rename(self, real: Any, src: Any, dst: Any, **named: Any) -> None:
        real(self._to_write(src), self._to_write(dst), **named)

    def _link(self, real: Any, src: Any, dst: Any, *rest: Any, **named: Any) -> None:
        # Link to the overlay's copy, since a link to a real file would let writes reach that file.
        is_near = real is posix.symlink and not os.path.isabs(src)
        real(src if is_near else self._to_write(src), self._to_write(dst), *rest, **named)

    def _listdir(self, real: Any, path: Any = None) -> Any:
        given = os.curdir if path is None else path
        if not (found := self._path_of(given)):
            return real(given)
        names = self.names(found, os.fsdecode(given))
        return [*map(os.fsencode, names)] if isinstance(os.fspath(given), bytes) else names

    def _scandir(self, real: Any, path: Any = None) -> Any:
        given = os.curdir if path is None else path
        return _Entries(_Entry(given, name) for name in os.listdir(given)) if self._path_of(given) else real(given)


def _call(real: Any, given: Any, place: Any, /, *rest: Any, **named: Any) -> Any:
    """
    Call the file function `real` with the redirected path `place`, but let an `OSError` name the original path `given`.

    A state machine command may return the error's text as its result, and a log replay must give the same result.
    """
    try:
        return real(place, *rest, **named)
    except OSError as error:
        if place is not given:
            error.filename = os.fspath(given)
        raise


class _Entry:
    """A replacement for `os.DirEntry` that uses the patched `os` functions, so that it sees redirected files."""

    def __init__(self, directory: Any, name: Any) -> None:
        self.name, self.path = name, os.path.join(directory, name)
        self.stat = functools.partial(os.stat, self.path)

    def __fspath__(self) -> Any:
        return self.path

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isdir(self.path) and (follow_symlinks or not self.is_symlink())

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isfile(self.path) and (follow_symlinks or not self.is_symlink())

    def is_symlink(self) -> bool:
        return os.path.islink(self.path)

    def is_junction(self) -> bool:
        return False

    def inode(self) -> int:
        return os.lstat(self.path).st_ino


class _Entries(Iterator[_Entry]):
    """The result of the monkeypatched `os.scandir`. Like the real result, it is an iterator and a context manager."""

    def __init__(self, entries: Iterator[_Entry]) -> None:
        self._entries = entries

    def __next__(self) -> _Entry:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def close(self, *_: object) -> None:
        self._entries = iter(())

    __exit__ = close
