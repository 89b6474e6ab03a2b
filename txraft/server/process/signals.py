"""
Signal handling for a server that runs under `twistd`.

SIGHUP and SIGUSR1 reopen the log file, because logrotate may have renamed it. SIGHUP also reloads raft.conf. Twisted
handles SIGTERM and SIGINT, but `StopSignals` also detects them while a command blocks the reactor.
"""

from __future__ import annotations

import atexit
import faulthandler
import os
import pathlib
import select
import signal
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import IO, Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.error import ReactorNotRunning
from twisted.logger import ILogObserver, Logger

from txraft.config.keys import KEYS, Config
from txraft.errors import ConfigError
from txraft.server.process import logs, outlets

log = Logger()

YIELD_S = 0.5
"""
After C code has held the GIL for this much CPU time, a timer signal is sent, so that the watchdog thread can run.

This works only for C code that checks for signals, such as regular expression matching.
"""
DUMP_S = 5.0
"""
If C code still holds the GIL after this much CPU time, despite the `YIELD_S` signal, the stack is dumped to stderr.
"""


class LogFile:
    """
    The file to which `twistd` logs.

    It replaces Twisted's class of this name, which has two faults. That class doesn't append, so logrotate's
    `copytruncate` leaves a hole in the file. And if it can't open the new file, it has closed the old one already.

    :param owner: uid and gid of a new file; -1 for those of this process.
    :param file: the file at `path`, if `twist` has opened it already.
    :raises OSError: the file can't be opened.
    """

    def __init__(self, path: str, owner: tuple[int, int] = (-1, -1), file: IO[Any] | None = None) -> None:
        self.path = path
        is_new = not os.path.exists(path)
        self._file = file or self._open()
        outlets.protect(self._file)
        if is_new:
            os.fchown(self._file.fileno(), *owner)

    def observer(self, log_format: str = "text", server_id: str = "") -> ILogObserver:
        """Return the observer that writes to this file."""
        return logs.observer(self._file, log_format, server_id)

    def reopen(self) -> None:
        """
        Reopen the path, for example after log rotation. The file is created if it doesn't exist.

        :raises OSError: the file can't be opened. The log still goes to the old one.
        """
        with self._open() as new:
            os.dup2(new.fileno(), self._file.fileno(), inheritable=False)
        outlets.protect(self._file)

    def _open(self) -> IO[bytes]:
        # Opening a named pipe write-only would block until it has a reader.
        is_pipe = pathlib.Path(self.path).is_fifo() and os.access(self.path, os.R_OK)
        # A new file is private, because a traceback can contain data.
        return open(self.path, "a+b" if is_pipe else "ab", buffering=0, opener=partial(os.open, mode=0o600))


def open_log(twistd: Mapping[str, Any]) -> LogFile | None:
    """
    Return the file to which `twistd` logs with these options, or None if it logs elsewhere.

    :raises OSError: the file can't be opened.
    """
    path = twistd["logfile"]
    if twistd["logger"] or twistd["syslog"] or path == "-" or (twistd["nodaemon"] and not path):
        return None
    # With --uid, the process changes its user later. It must still be able to reopen the file.
    uid, gid = (-1 if number is None else number for number in (twistd["uid"], twistd["gid"]))
    return LogFile(os.path.abspath(path or "twistd.log"), (uid, gid))


@attrs.define(eq=False)
class Reload:
    """
    Applies changes in raft.conf and in the files that it names.

    :param config: the active configuration.
    :param read: reads the files again. Fires with the new `Config`, or fails with an `ExceptionGroup` of `ConfigError`.
    :param effects: for each key that needs no restart, the function that applies the new `Config`. It may raise
        `ConfigError`.
    """

    _config: Config
    _read: Callable[[], Deferred[Config]]
    _effects: Mapping[str, Callable[[Config], None]]

    def __call__(self) -> Deferred[None]:
        """
        Reload the configuration, and log which changes need a restart. If raft.conf has an error, nothing changes.
        """
        done = Deferred.fromCoroutine(self._reload())
        return done.addErrback(lambda failure: log.failure("raft.conf was not reloaded", failure))

    async def _reload(self) -> None:
        try:
            new = await self._read()
        except ExceptionGroup as problems:
            for problem in problems.exceptions:
                log.error("raft.conf was not reloaded: {problem}", problem=str(problem))
        else:
            self._take(new)

    def _take(self, new: Config) -> None:
        reloaded = []
        for key, take_effect in self._effects.items():
            # Removing a key needs a restart. Without its token, the admin port would be open to everybody.
            if getattr(new, key) is None:
                continue
            try:
                take_effect(new)
            except ConfigError as error:
                log.error("not reloaded: {problem}", problem=str(new.located(error)))
            else:
                reloaded.append(key)
                self._config = attrs.evolve(self._config, **{key: getattr(new, key)})
        log.info(
            "reloaded from {file}: {keys}", file=new.file or "the environment", keys=", ".join(reloaded) or "nothing"
        )
        pending = changed_keys(self._config, new)
        if pending:
            log.warn("restart this server to make these changes take effect: {keys}", keys=", ".join(pending))


def changed_keys(old: Config, new: Config) -> list[str]:
    """Return the keys with different values, in the order of `KEYS`. Those of the state machine come last."""
    shared = [key for key in KEYS if getattr(old, key) != getattr(new, key)]
    own = old.machine_options.items() ^ new.machine_options.items()
    return [*shared, *sorted({key for key, _ in own})]


def handle_signals(reactor: Any, log_file: LogFile | None, reload: Callable[[], object]) -> None:
    """
    Install the handlers for SIGHUP (reopen the log, and call `reload`) and SIGUSR1 (reopen the log).

    :param log_file: None if the log goes to stdout, or elsewhere. Then there is nothing to reopen.
    """

    def reopen() -> None:
        if log_file is None:
            return
        try:
            log_file.reopen()
        except OSError as error:
            log.error("can't reopen the log, so it still goes to the old file: {problem}", problem=str(error))
        else:
            log.info("reopened {path}", path=log_file.path)

    def hang_up() -> None:
        reopen()
        reload()

    def install(number: int, handle: Callable[[], None]) -> None:
        def in_reactor(_number: int, _frame: FrameType | None) -> None:
            reactor.callFromThread(handle)

        signal.signal(number, in_reactor)

    install(signal.SIGHUP, hang_up)
    install(signal.SIGUSR1, reopen)
    _allow_repeated_stops(reactor)


def _allow_repeated_stops(reactor: Any) -> None:
    """
    Patch `reactor.stop` to ignore repeated calls, which would otherwise log a traceback.

    Each SIGTERM, SIGINT or failure of the node calls it.
    """
    stop = reactor.stop

    def stop_quietly() -> None:
        with suppress(ReactorNotRunning):
            stop()

    reactor.stop = stop_quietly


class StopSignals:
    """
    Lets a watchdog thread detect SIGTERM and SIGINT, and keeps that thread running, whatever the main thread does.

    Python's signal handlers don't run while the main thread is in C code. But Python immediately writes the number of
    each signal to its wakeup descriptor. This class replaces that descriptor, and forwards the numbers to the
    reactor's.

    C code may also hold the GIL, which blocks the watchdog. So `wait` sets two timers, which expire only if `wait`
    isn't called again. They count CPU time, so a suspended process doesn't trigger them, and a forked child doesn't
    inherit them. The first timer has an empty handler: regular expression matching and large integer arithmetic pause
    to run signal handlers, and Python then lets other threads run. The second timer makes `faulthandler` print the
    stack, which needs no GIL.
    """

    def __init__(self) -> None:
        self._received: set[int] = set()
        self._handlers: dict[int, object] = {}
        self._timers: list[tuple[int, float, float]] = []
        self._pair: tuple[socket.socket, socket.socket] | None = None
        self._reactors = -1
        self._is_closed = threading.Event()
        self._waiting = threading.Lock()

    @property
    def wants_stop(self) -> bool:
        """Whether a signal has asked the server to stop."""
        return bool(self._received)

    def install(self) -> None:
        """Install the wakeup descriptor and the timer signal handlers. Call this once the reactor is running."""
        if self._is_closed.is_set() or threading.current_thread() is not threading.main_thread():
            return
        self._handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
        pair = socket.socketpair()
        pair[1].setblocking(False)
        self._reactors = signal.set_wakeup_fd(pair[1].fileno(), warn_on_full_buffer=False)
        # A profiler may use these signals.
        if signal.getsignal(signal.SIGVTALRM) is signal.SIG_DFL:
            signal.signal(signal.SIGVTALRM, lambda *_: None)
            signal.siginterrupt(signal.SIGVTALRM, False)
            self._timers.append((signal.ITIMER_VIRTUAL, YIELD_S, 0.01))
        if signal.getsignal(signal.SIGPROF) is signal.SIG_DFL:
            faulthandler.register(signal.SIGPROF, 2, all_threads=False)
            self._timers.append((signal.ITIMER_PROF, DUMP_S, 0.0))
        self._pair = pair
        # Python removes the handlers when it exits, and a timer would then kill the process.
        atexit.register(self._disarm)
        os.register_at_fork(after_in_child=self._forget)

    def _forget(self) -> None:
        """
        In a forked child, remove the wakeup descriptor, so that the child's signals aren't mistaken for the server's.
        """
        if self._pair is not None:
            signal.set_wakeup_fd(-1)
            for end in self._pair:
                end.close()
            self._pair = None

    def wait(self, seconds: float) -> None:
        """
        Block for up to `seconds`, or until a signal arrives, and record any stop signal. This also resets the timers.
        """
        with self._waiting:
            if self._pair is None or self._is_closed.is_set():
                self._is_closed.wait(seconds)
                return
            for timer in self._timers:
                signal.setitimer(*timer)
            poll = select.poll()
            poll.register(self._pair[0], select.POLLIN)
            numbers = self._pair[0].recv(4096) if poll.poll(seconds * 1000) else b""
            # Ignore a signal whose handler was replaced, as a debugger does for Ctrl-C.
            self._received |= {
                n for n, handler in self._handlers.items() if n in numbers and signal.getsignal(n) is handler
            }
            with suppress(OSError):
                os.write(self._reactors, numbers)

    def close(self) -> None:
        """Stop the timers, and restore the reactor's wakeup descriptor. From now on, `wait` returns immediately."""
        if self._pair is not None:
            signal.set_wakeup_fd(self._reactors)
        self._disarm()

    def _disarm(self) -> None:
        self._is_closed.set()
        if self._pair is None:
            return
        # This wakes the waiting thread.
        self._pair[1].close()
        with self._waiting:
            self._pair[0].close()
            self._pair = None
        for which, _, _ in self._timers:
            signal.setitimer(which, 0)
