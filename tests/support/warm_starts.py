"""
Starts the tests' Python processes by forking them from parents that have imported txraft. That is a warm start.

Most of a cold start goes into imports. tests/conftest.py replaces `subprocess.Popen` with the class here, except for
tests with the mark `cold`. A forked process becomes a child of the test's process, so pids, signals and exit statuses
are the kernel's own. A command starts cold whenever a fork couldn't give it what it asks for.

A forked process can still tell: by `sys.modules`, `sys.flags`, the collector's frozen objects, one more frame on its
stack, and by `cmdline` and `environ` in /proc. It also shares the hash seed of its parent, so there are several.
"""

from __future__ import annotations

import contextlib
import ctypes
import inspect
import os
import pathlib
import pickle
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from subprocess import Popen as ColdPopen
from typing import Any

import attrs

from tests.support import warm_parent

SEEDS = 6
"""So many starts in a row have different hash seeds: three servers, and each of them once more."""

MAX_PARENTS = 20
"""Each takes about 70 MB."""

_ROOT = str(pathlib.Path(__file__).parents[2])
_PR_SET_CHILD_SUBREAPER = 36
_MAIN = f"""
try:
    exec(__import__("runpy").run_path({warm_parent.__file__!r})["serve"]())
except BaseException as error:
    error.__traceback__ = error.__traceback__.tb_next
    raise
"""
_READ_AT_THE_START = re.compile(
    r"PYTHON(?!(PATH|HASHSEED|UNBUFFERED|DONTWRITEBYTECODE)$)|LANG|LC_|TZ|HOME|LD_|MALLOC_|OPENSSL_|LISTEN_|PROTOCOL_"
)
_DEPENDS_ON_IMPORTS = re.compile(
    r"sys\.(modules|path|meta_path)|__path__|gevent|multiprocessing|setrlimit|apsw|pdb|logging"
)
"""A program with one of these words may depend on what is imported, or on what happens before that."""
_PLAIN_OPTIONS = dict.fromkeys(("executable", "preexec_fn", "gid", "gids", "uid")) | {
    "close_fds": True,
    "pass_fds": (),
    "shell": False,
    "restore_signals": True,
    "umask": -1,
    "process_group": -1,
}


@attrs.frozen
class Request:
    """A process to start. `program` is source, or a module's name after `-m`. `path` begins its `sys.path`."""

    command: list[str]
    flags: str
    program: str
    argv: list[str]
    path: list[str]
    cwd: str
    env: dict[str, str]
    start_new_session: bool

    def own_places(self) -> set[pathlib.Path]:
        """Return where it finds the modules that a test has written."""
        return {pathlib.Path(each or self.cwd) for each in self.path} - {pathlib.Path(_ROOT)}


def _request_for(options: dict[str, Any]) -> Request | None:
    """Translate the options of `Popen`. Return None if they need a cold start, or gain nothing from a warm one."""
    if any(options[name] != plain for name, plain in _PLAIN_OPTIONS.items()):
        return None
    if not isinstance(options["args"], list | tuple):
        return None
    given = os.environ if options["env"] is None else options["env"]
    env = {os.fsdecode(name): os.fsdecode(value) for name, value in given.items()}
    command, cwd = [*map(os.fsdecode, options["args"])], os.fsdecode(options["cwd"] or ".")
    if command[:1] == ["env"]:
        del command[0]
        if command[:1] == ["-C"]:
            cwd, command = os.path.join(cwd, command[1]), command[2:]
        while command and re.match(r"\w+=", command[0]):
            env.update([command.pop(0).split("=", 1)])
    if command[:1] != [sys.executable] or not os.path.isdir(cwd := os.path.realpath(cwd)):
        return None
    flags, words = "", command[1:]
    while words and not flags.endswith(("c", "m")) and re.fullmatch(r"-(?=.)[Bu]*[cm]?", words[0]):
        flags += words.pop(0)[1:]
    if words and flags.endswith(("c", "m")):
        program, argv, first = words[0], [f"-{flags[-1]}", *words[1:]], cwd if "m" in flags else ""
    elif words and words[0].endswith(".py") and (script := pathlib.Path(cwd, words[0])).is_file():
        program, argv, first = script.read_text("latin-1"), words, str(script.resolve().parent)
    else:
        return None
    path = [os.path.normpath(os.path.join(cwd, each)) for each in env.get("PYTHONPATH", "").split(os.pathsep)]
    request = Request(command, flags, program, argv, [first, *path], cwd, env, options["start_new_session"])
    return request if _suits_a_fork(request) else None


def _suits_a_fork(request: Request) -> bool:
    if request.env.get("PYTHONPATH", "").split(os.pathsep)[0] != _ROOT:
        return False
    if not re.search("txraft|twistd", request.program) or _DEPENDS_ON_IMPORTS.search(request.program):
        return False
    # A server looks in /proc at the command of the process that a pidfile names.
    if "twistd" in request.program and {"--pidfile=", "--check-config"}.isdisjoint(request.argv):
        return False
    return request.program.isascii() and len(pickle.dumps(attrs.asdict(request))) < warm_parent.MAX_MESSAGE_BYTES


def _hides_a_module(request: Request, modules: set[str]) -> bool:
    """Return whether a cold start might import other files than the parent has."""
    for place in request.own_places():
        if place.is_file():
            return True
        for path in place.glob("*"):
            is_module = path.suffix in (".py", ".pyc", ".so") or os.path.exists(path / "__init__.py")
            if is_module and path.name.partition(".")[0] in modules | {"sitecustomize", "usercustomize"}:
                return True
    return False


def _let_sources_age(request: Request) -> None:
    """
    Wait for the next second if a module was saved in this one, as a cold start does by its length.

    The test may edit the module afterwards, and Python takes two files of one size and one second for the same.
    """
    for place in request.own_places():
        for path in (path for depth in range(3) for path in place.glob("*/" * depth + "*.py")):
            with contextlib.suppress(OSError):
                # The times of files lag behind the clock by up to a tick of the kernel.
                if 0 < (left_s := int(path.stat().st_mtime) + 1.02 - time.time()) <= 1.02:
                    time.sleep(left_s)


def _setting(env: dict[str, str]) -> object:
    """Return what all parents have in common: the namespaces, and the variables that count only at the start."""
    namespaces = [os.readlink(f"/proc/thread-self/ns/{name}") for name in ("net", "mnt", "uts")]
    return namespaces, {name: value for name, value in env.items() if _READ_AT_THE_START.match(name)}


def _inheritance() -> object:
    """Return what a child of this thread would inherit now."""
    status, limits = (pathlib.Path("/proc/thread-self", name).read_text() for name in ("status", "limits"))
    rows = re.findall(r"(?m)^(?:Umask|Uid|Gid|Groups|SigBlk|SigIgn|Cap...|Cpus_allowed):.*", status)
    return rows, limits, os.getpgrp(), os.nice(0)


class Parent:
    """A preloaded process. `modules` are the top-level names that it has imported; empty if that has failed."""

    def __init__(self, kind: object, env: dict[str, str]) -> None:
        self.kind = kind
        self.children: list[int] = []
        self._connection, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._connection.settimeout(None)
        with theirs:
            self.process = ColdPopen(
                [sys.executable, "-c", _MAIN, str(theirs.fileno())],
                cwd=_ROOT,
                env=env | {"PYTHONPATH": _ROOT},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
        answer = self._connection.recv(warm_parent.MAX_MESSAGE_BYTES)
        self.modules: set[str] = pickle.loads(answer) if answer else set()

    def fork(self, request: Request, streams: list[int]) -> int:
        """Return the pid of a new child of this process."""
        with _adopting_orphans():
            socket.send_fds(self._connection, [pickle.dumps(attrs.asdict(request))], streams)
            self.children.append(pickle.loads(self._connection.recv(warm_parent.MAX_MESSAGE_BYTES)))
        return self.children[-1]

    def has_children(self) -> bool:
        self.children = [pid for pid in self.children if os.path.exists(f"/proc/{pid}")]
        return bool(self.children)

    def close(self) -> None:
        self._connection.close()
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Only for a moment: the orphans of killed servers should go to process 1, which reaps them."""
    prctl = ctypes.CDLL(None).prctl
    assert prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1)) == 0, "no warm starts here; set TXRAFT_TEST_COLD=1"
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(0))


class Pool:
    """The parents of this process, the least recently used one first. They also end if this process is killed."""

    def __init__(self) -> None:
        self.parents: list[Parent] = []
        self.is_on = os.path.exists("/proc/thread-self/ns") and not os.environ.get("TXRAFT_TEST_COLD")
        self._setting = self.is_on and _setting({**os.environ})
        self._last: dict[object, Parent] = {}
        self._pid = os.getpid()
        self._lock = threading.Lock()

    def fork(self, request: Request, streams: list[int]) -> int | None:
        """Return the pid of the new process, or None if it needs a cold start."""
        if not self.is_on or os.getpid() != self._pid or _setting(request.env) != self._setting:
            return None
        with self._lock:
            parent = self._choose(request)
            self.is_on = bool(parent.modules)
            if not self.is_on or _hides_a_module(request, parent.modules):
                return None
            if "B" not in request.flags:
                _let_sources_age(request)
            try:
                return parent.fork(request, streams)
            except BaseException:
                # The next request would get this one's answer.
                parent.close()
                raise

    def _choose(self, request: Request) -> Parent:
        """Return a parent with the wanted hash seed. If none is wanted, no running process or predecessor has it."""
        seed = request.env.get("PYTHONHASHSEED") or "random"
        kind = seed, _inheritance()
        # Servers may share a directory, and a restart may have other arguments.
        roles = (request.cwd, request.program), (request.cwd, *request.command)
        fitting = [each for each in self.parents if each.kind == kind and each.process.poll() is None]
        if seed == "random":
            earlier = [*map(self._last.get, roles)]
            fitting = [each for each in fitting[: 1 - SEEDS] if not each.has_children() and each not in earlier]
        parent = fitting[0] if fitting else Parent(kind, request.env)
        self._last |= dict.fromkeys(roles, parent)
        self.parents = [*(each for each in self.parents if each is not parent), parent]
        if len(self.parents) > MAX_PARENTS:
            self.parents.pop(0).close()
        return parent

    def close(self) -> None:
        while self.parents:
            self.parents.pop().close()


POOL = Pool()


class Popen(ColdPopen):
    """A `subprocess.Popen` that forks from a preloaded parent if it can."""

    is_warm = False

    def _execute_child(self, *arguments: Any) -> None:
        options = inspect.signature(super()._execute_child).bind(*arguments).arguments
        pipes = [options[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")]
        given = (options[name] for name in ("p2cread", "c2pwrite", "errwrite"))
        streams = [number if each == -1 else each for number, each in enumerate(given)]
        if (request := _request_for(options)) and (pid := POOL.fork(request, streams)):
            self.pid, self._child_created, self.is_warm = pid, True, True
            self._close_pipe_fds(*pipes)
        else:
            super()._execute_child(*arguments)
