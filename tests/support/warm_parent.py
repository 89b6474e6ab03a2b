"""
A preloaded parent: it imports txraft once, and forks a process for each request. `warm_starts` is the other side.

This file is run, not imported, so that a forked process has no module of the tests.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import importlib.machinery
import io
import os
import pickle
import pkgutil
import signal
import socket
import sys
import tempfile
import time
import types
from typing import Any

MAX_MESSAGE_BYTES = 1 << 17

NOT_PRELOADED = ("twisted.internet.reactor", "twisted.conch", "apsw")
"""With these, a process gets descriptors that it must not share. The modules that need them are left out, too."""

START_S = 0.02
"""No interpreter starts sooner. txraft relies on that when it compares the times of files with that of its import."""


def serve() -> types.CodeType:
    """Fork until the tests close the connection. Return only in a forked process, with the program to run."""
    connection = socket.socket(fileno=int(sys.argv[1]))
    before, began_ns = _resources(), time.time_ns()
    gc.disable()
    sys.meta_path.insert(0, barrier := _Barrier())
    _preload("twisted.scripts.twistd")
    _preload("txraft")
    sys.meta_path.remove(barrier)
    gc.collect()
    # The collector would otherwise write to each object, and so copy all pages in each process.
    gc.freeze()
    gc.enable()
    if _resources() != before:
        sys.exit(f"the imports have changed {before} to {_resources()}")
    times = _times_since(began_ns)
    connection.send(pickle.dumps({name.partition(".")[0] for name in sys.modules}))
    while True:
        message, streams, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, 3)
        if not message:
            os._exit(0)
        request = types.SimpleNamespace(**pickle.loads(message))
        if not (pid := _fork_orphan(request)):
            break
        for each in streams:
            os.close(each)
        connection.send(pickle.dumps(pid))
    connection.close()
    _take_streams(streams, "u" in request.flags or bool(request.env.get("PYTHONUNBUFFERED")))
    _take_environment(request)
    time.sleep(START_S)
    for space, name in times:
        space[name] = time.time_ns()
    return _program(request)


class _LeftOut(BaseException):
    """Ends an import. After an `ImportError`, the importing module might remember that a package is missing."""


class _Barrier:
    def find_spec(self, name: str, *_: object) -> None:
        if name in NOT_PRELOADED or name.endswith(".__main__"):
            raise _LeftOut


def _preload(name: str) -> None:
    """Import a module and all below it. If one can't be imported, a process that needs it will find that out."""
    with contextlib.suppress(_LeftOut, Exception):
        for each in pkgutil.iter_modules(getattr(importlib.import_module(name), "__path__", [])):
            _preload(f"{name}.{each.name}")


def _resources() -> dict[str, object]:
    """Return what forked processes must not share or inherit."""
    return {
        "descriptors": os.listdir("/proc/self/fd"),
        "threads": os.listdir("/proc/self/task"),
        "reactor": sys.modules.get("twisted.internet.reactor"),
        "handlers": [*map(signal.getsignal, sorted(signal.valid_signals()))],
    }


def _times_since(began_ns: int) -> list[tuple[dict[str, Any], str]]:
    """Return the global variables in which txraft has recorded the time of its import."""
    spaces = [vars(module) for name, module in sys.modules.items() if name.partition(".")[0] == "txraft"]
    since = range(began_ns, time.time_ns())
    return [(space, name) for space in spaces for name, value in space.items() if type(value) is int and value in since]


def _fork_orphan(request: types.SimpleNamespace) -> int:
    """Like `os.fork`, but through a process that ends at once, so that the tests' process adopts the new one."""
    reading, writing = os.pipe()
    if between := os.fork():
        os.close(writing)
        os.waitpid(between, 0)
        with open(reading) as pipe:
            return int(pipe.read())
    between = os.getpid()
    if os.fork():
        os._exit(0)
    # As with `Popen`, these hold by the time that the caller has the pid.
    os.chdir(request.cwd)
    if request.start_new_session:
        os.setsid()
    while os.getppid() == between:
        time.sleep(0.001)
    os.write(writing, b"%d" % os.getpid())
    os.close(writing)
    os.close(reading)
    return 0


def _take_streams(descriptors: list[int], is_unbuffered: bool) -> None:
    """Set up the standard streams as Python does. The objects stay, since imported modules refer to them."""
    for number, stream in enumerate((sys.stdin, sys.stdout, sys.stderr)):
        os.dup2(descriptors[number], number)
        os.close(descriptors[number])
        raw = io.FileIO(number, stream.mode, closefd=False)
        raw.name = stream.name
        buffer = io.BufferedReader(raw) if number == 0 else raw if is_unbuffered else io.BufferedWriter(raw)
        by_line = not is_unbuffered and (number == 2 or raw.isatty())
        stream.__init__(buffer, stream.encoding, stream.errors, "\n", by_line, is_unbuffered)


def _take_environment(request: types.SimpleNamespace) -> None:
    os.environ.clear()
    os.environ.update(request.env)
    tempfile.tempdir = None
    sys.dont_write_bytecode = "B" in request.flags or bool(request.env.get("PYTHONDONTWRITEBYTECODE"))
    sys.argv[:], sys.orig_argv[:] = request.argv, request.command
    sys.path[:] = [request.path[0], *dict.fromkeys(request.path[1:] + sys.path[1:])]
    sys.path_importer_cache.pop("", None)
    # This package takes its directories from `sys.path`.
    if plugins := sys.modules.get("twisted.plugins"):
        importlib.reload(plugins)


def _program(request: types.SimpleNamespace) -> types.CodeType:
    if request.argv[0] == "-m":
        sys.modules.pop(request.program, None)
        return compile(f"__import__('runpy')._run_module_as_main({request.program!r})", "<string>", "exec")
    path = "<string>"
    if request.argv[0] != "-c":
        path = os.path.join(os.getcwd(), request.argv[0])
        loader = importlib.machinery.SourceFileLoader("__main__", path)
        vars(sys.modules["__main__"]).update(__file__=path, __loader__=loader)
        if sys.version_info < (3, 15):
            vars(sys.modules["__main__"])["__cached__"] = None
    return compile(request.program, path, "exec", dont_inherit=True)
