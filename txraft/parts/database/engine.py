"""
txraft's private instance of apsw, and so of SQLite. The rest of this package must import `apsw` from here.

apsw and SQLite have process-wide state: hooks for new connections, memory limits, the treatment of a missing parameter,
and mutexes. An application that embeds a server may use apsw, too. Its settings would change the results of commands,
and a mutex held by one of its threads would stay locked in a forked child. A second copy of the library shares none of
that state, unless apsw was built to use the system's SQLite.
"""

from __future__ import annotations

import contextlib
import importlib.util
import math
import os
import shutil
import sys
import tempfile
import threading
import weakref
from array import array
from collections.abc import Callable, Collection, Iterator
from importlib.machinery import ExtensionFileLoader
from typing import TYPE_CHECKING, Any

from txraft.util.system import IS_WINDOWS


def _load() -> Any:
    """
    Load a private copy of apsw. If this host can't load a copy, return the application's shared module.

    :raises ModuleNotFoundError: apsw isn't installed.
    """
    spec = importlib.util.find_spec("apsw")
    # Windows can't delete a loaded library, so each process would leave its copy behind.
    if spec is not None and isinstance(spec.loader, ExtensionFileLoader) and not IS_WINDOWS:
        for load in (_load_from_memory, _load_from_file):
            with contextlib.suppress(OSError, ImportError, AttributeError):
                return load(spec.loader.path)
    return importlib.import_module("apsw")


def _load_from_memory(library: str) -> Any:
    """
    Load a copy of the library from a memfd, which only Linux supports.

    The descriptor stays open. If its number were reused, the loader would mistake the next library at that path for
    this one.
    """
    return _load_copy(library, f"/proc/self/fd/{os.memfd_create('txraft-apsw')}")


def _load_from_file(library: str) -> Any:
    with tempfile.TemporaryDirectory(prefix="txraft-") as directory:
        return _load_copy(library, os.path.join(directory, os.path.basename(library)))


def _load_copy(library: str, path: str) -> Any:
    shutil.copyfile(library, path)
    loader = ExtensionFileLoader(f"{__name__}.apsw", path)
    spec = importlib.util.spec_from_loader(loader.name, loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    loader.exec_module(module)
    return module


if TYPE_CHECKING:
    import apsw as apsw
else:
    apsw = _load()

_ARRAY_TYPES = {"int32": "i", "int64": "q", "double": "d"}

_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
"""The threads that have opened a connection."""
_forking, _opening = threading.RLock(), threading.RLock()


def connect(name: str, **options: Any) -> apsw.Connection:
    """Open a connection without running `apsw.connection_hooks`, even if apsw is shared with the application."""
    _threads.add(threading.current_thread())
    if not apsw.connection_hooks:
        return apsw.Connection(name, **options)
    with _opening:
        hooks, apsw.connection_hooks = apsw.connection_hooks, []
        try:
            return apsw.Connection(name, **options)
        finally:
            hooks += apsw.connection_hooks
            apsw.connection_hooks = hooks


def own_parameter(value: object) -> object:
    """
    Convert a `zeroblob`, `pyobject` or `carray` from the application's apsw into one of txraft's private instance.

    Return None for any other value.
    """
    theirs: Any = sys.modules.get("apsw")
    if isinstance(value, getattr(theirs, "zeroblob", ())):
        return apsw.zeroblob(theirs.zeroblob.length(value))
    if isinstance(value, getattr(theirs, "pyobject", ())):
        return apsw.pyobject(_rows_in(theirs, "SELECT ?", value)[0][0])
    if not isinstance(value, getattr(theirs, "carray", ())):
        return None
    items, (kind, *_) = zip(*_rows_in(theirs, "SELECT value, ctype FROM carray(?)", value), strict=True)
    if kind not in _ARRAY_TYPES:
        return apsw.carray(items)
    return apsw.carray(array(_ARRAY_TYPES[kind], [math.nan if each is None else each for each in items]))


def _rows_in(instance: Any, sql: str, parameter: object) -> list[Any]:
    """Run a statement in the apsw instance that created `parameter`, since no other instance can read that object."""
    with contextlib.closing(instance.Connection(":memory:")) as connection:
        connection.row_trace = None
        return [*instance.Cursor(connection).execute(sql, (parameter,))]


@contextlib.contextmanager
def forking(own: Collection[apsw.Connection | None]) -> Iterator[Callable[[], None] | None]:
    """
    Make it safe to fork in the `with` body.

    Yield a function that the child calls to test for inherited locked mutexes, or None if no test is needed; see
    `Forker.run`.

    Another thread may be using this apsw instance, for example in `load_backup`. It pauses at its next `wait_for_fork`,
    where it holds no global mutex. If the fork happens before that, the child fails its mutex test, and the server
    forks again.

    :param own: the connections that this thread uses.
    """
    this = threading.current_thread()
    # Any thread may be running in the system's SQLite, for example through Python's `sqlite3`.
    is_shared = not apsw.using_amalgamation
    has_others = is_shared or any(each in _threads for each in threading.enumerate() if each is not this)
    with _forking:
        yield take_all_locks if has_others or any(each not in own for each in apsw.connections()) else None


def wait_for_fork() -> None:
    """Block while another thread is forking. Call this periodically while a statement runs."""
    with _forking:
        pass


def _unlock() -> None:
    """Replace this module's locks in a forked child, where the thread that held them no longer exists."""
    global _forking, _opening
    _forking, _opening = threading.RLock(), threading.RLock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_unlock)


def take_all_locks() -> None:
    """
    Acquire and release each of SQLite's global mutexes. In a forked child, this hangs if one was held at the fork.
    """
    with contextlib.closing(connect(":memory:")) as connection:
        connection.execute("CREATE TABLE t AS SELECT random()")
    apsw.vfs_names()
    apsw.status(apsw.SQLITE_STATUS_PAGECACHE_USED)
