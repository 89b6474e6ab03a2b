"""
Runs jobs in forked child processes. A child is a copy of this process at the fork; it does one job and exits.

A child has none of the parent's reactor, threads, signal handlers, files or sockets, and exits with `os._exit`. A lock
that another thread held during the fork stays locked in the child. So a job may use files and pure functions, but
nothing that may wait for a lock. A child that does block stops sending keep-alives, and is killed after a timeout. A
library's locks can be tested when the child starts: see `Forker.run`.

The child's printed and logged output is relayed to the parent: see `txraft.node.child_output`.
"""

from __future__ import annotations

import contextlib
import gc
import os
import select
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, NoReturn

from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IDelayedCall, IReadDescriptor
from twisted.python.failure import Failure
from zope.interface import Interface, implementer

from txraft.errors import ChildFailed
from txraft.node.child_output import Capture, deliver
from txraft.util.breakpoints import skip_in_child
from txraft.util.system import fcntl, resource

Job = Callable[[Callable[[], None]], bytes | None]

LOCK_TESTS_S = (0.005, 0.005, 0.01, 0.01, 0.02, 1.0)
"""The time limit for a child's lock test, for each fork attempt. The parent blocks during all attempts but the last."""

_START_S = 1.0
"""
Extra time that the parent waits for a child's lock test, in case a busy host is slow to schedule the child.

If the child dies after that time, the fork isn't retried.
"""
_ALIVE_S = 0.05
_REAP_S = 0.01
_STREAMS = range(3)
_LENGTH_BYTES = 4
_HEAD_BYTES = 1 + _LENGTH_BYTES
_ALIVE = b"."
_OUTPUT = b">"
_DONE = b"!"
_FAILED = b"?"

_running: set[int] = set()


def has_children() -> bool:
    """
    Return whether a forked child without a memory limit (not `Bounded`) is running.

    Such a child may need as much memory as this process.
    """
    return bool(_running)


@dataclass(frozen=True)
class Bounded:
    """
    A job that runs user code in a forked child, with a memory limit.

    The code doesn't have to send keep-alives (see `IForker.run`), so the caller must enforce a time limit.

    :ivar max_bytes: on Linux, the job gets a `MemoryError` if it needs more than this on top of the parent's memory.
    """

    work: Callable[[], bytes]
    max_bytes: int

    def __call__(self, alive: Callable[[], None]) -> bytes:
        return self.work()

    def in_child(self, alive: Callable[[], None]) -> bytes:
        """Do the work within the memory limit. Call this only in a child, since it changes the whole process."""
        with contextlib.suppress(OSError), open("/proc/self/statm") as sizes:
            limit = int(sizes.read().split()[0]) * resource.getpagesize() + self.max_bytes
            soft, hard = resource.getrlimit(resource.RLIMIT_AS)
            if soft == resource.RLIM_INFINITY or limit < soft:
                resource.setrlimit(resource.RLIMIT_AS, (limit, hard))
        # If the host runs out of memory first, the kernel kills this process, and not the server.
        with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as score:
            score.write("1000")
        # Collect only the garbage that the job itself creates.
        gc.freeze()
        gc.enable()
        signal.signal(signal.SIGALRM, lambda *_: alive())
        signal.setitimer(signal.ITIMER_REAL, _ALIVE_S, _ALIVE_S)
        try:
            return self.work()
        finally:
            signal.signal(signal.SIGALRM, signal.SIG_IGN)


class IForker(Interface):
    """Runs jobs in forked copies of this process."""

    def run(job: Job) -> Deferred[bytes | None]:
        """
        Fork, and call `job(alive)` in the child. Fires with the job's bytes or None, and fails with `ChildFailed`.

        The job may use files and pure functions, but nothing that may wait for a lock. It must call `alive()` often,
        because a child that is silent for too long is killed. Cancel the Deferred to kill the child.
        """


@implementer(IForker)
class Forker:
    """An `IForker` for POSIX. It kills a child that reports nothing for `silence_s` seconds."""

    def __init__(self, reactor: Any, silence_s: float, kept: Collection[int] = ()) -> None:
        """
        :param kept: the file descriptors that stay open in each child; all are above 2. The collection is read at each
            fork, so it may change.
        """
        self._kept = kept
        self._reactor = reactor
        self._silence_s = silence_s

    def run(self, job: Job, take_locks: Callable[[], None] | None = None) -> Deferred[bytes | None]:
        """
        Run `job` in a forked child, and fire with its result. See `IForker`.

        :param take_locks: a function that acquires and releases the locks that the job needs, and that another thread
            may be holding now. If it hangs in the child, the fork is retried before this method returns, so the new
            child sees the same state.
        """
        try:
            for limit_s in LOCK_TESTS_S:
                pid, reports = self._start(job, take_locks, limit_s)
                if (
                    take_locks is None
                    or limit_s == LOCK_TESTS_S[-1]
                    or not _exits_before_keepalive(reports, limit_s + _START_S)
                ):
                    break
                os.close(reports)
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(pid, 0)
        except OSError as error:
            return fail(ChildFailed(f"fork failed: {error.strerror}"))
        if not isinstance(job, Bounded):
            _running.add(pid)
        return _Child(self._reactor, pid, reports, self._silence_s).done

    def _start(self, job: Job, take_locks: Callable[[], None] | None, limit_s: float) -> tuple[int, int]:
        """Fork a child for `job`. Return its pid, and the read end of the pipe on which it reports."""
        reports, report_to = os.pipe()
        parent = os.getpid()
        # Disable garbage collection in the child: it would copy the pages of all objects, and run their finalizers.
        collects = gc.isenabled()
        gc.disable()
        # The parent's signal handlers must not run in the child, not even before the child has removed them.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            pid = _fork()
            if pid == 0:
                _run_child(job, parent, _Pipe(reports, report_to), self._kept, take_locks, limit_s)
        except OSError:
            os.close(reports)
            raise
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            if collects:
                gc.enable()
            os.close(report_to)
        return pid, reports


def _exits_before_keepalive(reports: int, wait_s: float) -> bool:
    """Wait up to `wait_s` for a child's first keep-alive. Return whether the child exited without sending one."""
    return _is_readable(reports, wait_s) and not os.read(reports, len(_ALIVE))


def _fork() -> int:
    with warnings.catch_warnings():
        # Python 3.12 warns that this process has threads. The rules in the module docstring make the fork safe.
        warnings.simplefilter("ignore", DeprecationWarning)
        try:
            return os.fork()
        except RuntimeError as error:
            # Python 3.12 may refuse to fork during interpreter shutdown.
            raise OSError(0, str(error)) from None


def _run_child(
    job: Job, parent: int, pipe: _Pipe, kept: Collection[int], take_locks: Callable[[], None] | None, limit_s: float
) -> NoReturn:
    try:
        # Close the lock file first. If the parent were killed now, its successor couldn't lock the data directory.
        _keep_only({pipe.open(), *kept})
        skip_in_child()
        signal.set_wakeup_fd(-1)
        for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
            signal.signal(number, signal.SIG_DFL)
        # Ignore signals that are meant for the server but may reach its child, too. A clean stop needs the child's
        # snapshot.
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        if take_locks is not None:
            # If taking the locks hangs, the timer's signal ends this process.
            signal.setitimer(signal.ITIMER_REAL, limit_s)
            take_locks()
            signal.setitimer(signal.ITIMER_REAL, 0)

        def alive() -> None:
            if os.getppid() != parent:
                os._exit(1)
            pipe.alive()

        alive()
        with contextlib.closing(Capture(lambda message: pipe.send(_OUTPUT, message))):
            result = (job.in_child if isinstance(job, Bounded) else job)(alive) or b""
        pipe.send(_DONE, result)
    except BaseException as error:
        # Send a keep-alive before the error, because `_exits_before_keepalive` consumes the first byte and then assumes
        # that the child is running.
        signal.setitimer(signal.ITIMER_REAL, 0)
        pipe.alive()
        pipe.send(_FAILED, f"{type(error).__name__}: {error}".encode(errors="replace")[:1000])
    finally:
        os._exit(0)


def _keep_only(kept: Collection[int]) -> None:
    """
    Redirect all inherited file descriptors to /dev/null, except those in `kept`.

    Otherwise a connection that the parent closes would stay open, and a lock would outlive the parent. The descriptors
    aren't simply closed, because user objects still refer to them: a write to `app.log` must not end up in a snapshot
    file that has reused the number. Reads fail, so that user code can't mistake a file for empty.
    """
    inherited = _open_descriptors()
    for mode, descriptors in ((os.O_RDWR, {*_STREAMS}), (os.O_WRONLY, inherited - {*_STREAMS, *kept})):
        null = os.open(os.devnull, mode)
        for descriptor in descriptors - {null}:
            try:
                os.dup2(null, descriptor, inheritable=descriptor in _STREAMS)
            except OSError:
                # The open file limit has been lowered below this descriptor, so no new file can reuse it.
                os.close(descriptor)
        if null not in descriptors:
            os.close(null)


def _open_descriptors() -> set[int]:
    try:
        # Trying every descriptor up to the limit could take minutes.
        return {*filter(_is_open, map(int, os.listdir("/dev/fd" if sys.platform == "darwin" else "/proc/self/fd")))}
    except OSError:
        # Other systems have no complete list.
        return {*filter(_is_open, range(os.sysconf("SC_OPEN_MAX")))}


def _is_open(descriptor: int) -> bool:
    try:
        os.get_inheritable(descriptor)
    except OSError:
        return False
    return True


class _Pipe:
    """
    The child's end of the pipe to its parent. A keep-alive is one byte; other messages have a kind, length and data.
    """

    def __init__(self, parents_end: int, descriptor: int) -> None:
        self._parents_end = parents_end
        self._descriptor = descriptor
        self._writing = threading.Lock()

    def open(self) -> int:
        """Prepare the pipe for use in the new child, and return the descriptor to which the child writes."""
        os.close(self._parents_end)
        if self._descriptor in _STREAMS:
            # The program has closed its standard streams, but a library may still write to their descriptors.
            self._descriptor = fcntl.fcntl(self._descriptor, fcntl.F_DUPFD_CLOEXEC, _STREAMS.stop)
        os.set_blocking(self._descriptor, False)
        return self._descriptor

    def alive(self) -> None:
        """Send a keep-alive, unless the pipe is full or in use. A signal handler may call this during `send`."""
        if self._writing.acquire(blocking=False):
            with contextlib.suppress(OSError):
                os.write(self._descriptor, _ALIVE)
            self._writing.release()

    def send(self, kind: bytes, data: bytes) -> None:
        """
        Send a message to the parent. After a result or a failure, exit, so that no thread of the job can write more.
        """
        rest = memoryview(kind + len(data).to_bytes(_LENGTH_BYTES) + data)
        with self._writing:
            os.set_blocking(self._descriptor, True)
            while rest:
                rest = rest[os.write(self._descriptor, rest) :]
            if kind != _OUTPUT:
                os._exit(0)
            os.set_blocking(self._descriptor, False)


def _is_readable(descriptor: int, wait_s: float = 0) -> bool:
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(wait_s * 1000))


@implementer(IReadDescriptor)
class _Child:
    """
    The parent's handle for a forked child. It reads the child's messages until the child exits, then fires `done`.
    """

    def __init__(self, reactor: Any, pid: int, reports: int, silence_s: float) -> None:
        self.done: Deferred[bytes | None] = Deferred(lambda _: self._kill("given up"))
        self._reactor = reactor
        self._pid = pid
        self._reports = reports
        self._silence_s = silence_s
        self._heard = bytearray()
        self._problem = ""
        os.set_blocking(reports, False)
        self._watchdog: IDelayedCall = reactor.callLater(silence_s, self._silent)
        reactor.addReader(self)

    def fileno(self) -> int:
        return self._reports

    def logPrefix(self) -> str:
        return "txraft-child"

    def doRead(self) -> None:
        try:
            # Each line of output takes time to log, so read only a few hundred per reactor turn.
            text = os.read(self._reports, 1 << 16 if self._heard.startswith(_DONE) else 1 << 13)
        except BlockingIOError:
            return
        if not text:
            self._ended()
            return
        self._heard += text
        if self._process_reports() and self._watchdog.active():
            self._watchdog.reset(self._silence_s)

    def _process_reports(self) -> bool:
        """
        Process the child's buffered keep-alives and output. Return whether the child has shown progress.

        Output doesn't count as progress, since an endless loop may print.
        """
        is_alive = False
        while True:
            if self._heard.startswith(_ALIVE):
                self._heard = self._heard.lstrip(_ALIVE)
                is_alive = True
            if not self._heard.startswith(_OUTPUT):
                return is_alive or bool(self._heard)
            stop = _HEAD_BYTES + int.from_bytes(self._heard[1:_HEAD_BYTES])
            if len(self._heard) < stop:
                return is_alive
            deliver(bytes(self._heard[_HEAD_BYTES:stop]))
            del self._heard[:stop]

    def connectionLost(self, reason: Failure) -> None:
        """The child has closed its end of the pipe, or the reactor is removing all its readers."""
        self.doRead()
        self._kill("the server stops")
        self._ended()

    def _silent(self) -> None:
        # If this process was paused, its timers run before it reads what the child has sent in the meantime.
        if _is_readable(self._reports):
            self._watchdog = self._reactor.callLater(self._silence_s, self._silent)
        else:
            self._kill(f"silent for {self._silence_s:g} s")

    def _kill(self, why: str) -> None:
        # The child wasn't reaped yet, so its pid can't belong to another process.
        if self._reports >= 0:
            self._problem = self._problem or f"killed: {why}"
            os.kill(self._pid, signal.SIGKILL)

    def _ended(self) -> None:
        if self._reports < 0:
            return
        _running.discard(self._pid)
        self._reactor.removeReader(self)
        os.close(self._reports)
        self._reports = -1
        if self._watchdog.active():
            self._watchdog.cancel()
        self._reap()

    def _reap(self) -> None:
        """Wait for the exit of the child, which follows right after it has closed the pipe. Then report the result."""
        try:
            pid, status = os.waitpid(self._pid, os.WNOHANG)
        except ChildProcessError:
            # Another part of the program has reaped the child, so rely on its report alone.
            pid = self._pid
            status = 0
        if pid == 0:
            self._reactor.callLater(_REAP_S, self._reap)
            return
        if self.done.called:
            return
        result = memoryview(self._heard)[_HEAD_BYTES:]
        if self._heard[:_HEAD_BYTES] == _DONE + len(result).to_bytes(_LENGTH_BYTES) and not self._problem:
            self.done.callback(bytes(result) or None)
            return
        said = bytes(result).decode(errors="replace") if self._heard.startswith(_FAILED) else ""
        ending = f"signal {os.WTERMSIG(status)}" if os.WIFSIGNALED(status) else "it exited without a report"
        raised, _, detail = ("" if self._problem else said).partition(": ")
        self.done.errback(ChildFailed(self._problem or said or ending, raised, detail))
