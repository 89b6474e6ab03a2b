"""
A client's background thread, for work that must continue independently of the program, such as renewing leases.

The thread has timers, and one connection on which any number of calls can be pending. It never blocks on a server, so
timers fire on time regardless of the calls. The thread runs only while it has work.

It is a real OS thread even after gevent's `patch_all()`, because a greenlet doesn't run while the program is computing.
So this module uses only primitives that gevent hasn't patched. It never blocks on a lock, because signal handlers and
the garbage collector may call it.
"""

from __future__ import annotations

import _socket
import _thread
import contextlib
import heapq
import logging
import select
import socket
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import count
from math import inf
from typing import Any

from txraft.client.connection import CONNECT_S, SERVER_CLOSED
from txraft.client.driver import Driver, Link, OnOutcome, rotate_addresses
from txraft.client.protocol import ClientProtocol, ClientSettings
from txraft.net.client_tls import Encryption, make_context
from txraft.net.lookups import find_addresses
from txraft.util.green import original
from txraft.util.real_time import monotonic
from txraft.util.signals import raise_if_from_handler

MIN_SWEEP_S, MAX_SWEEP_S = 0.02, 1.0
"""
The bounds of the interval at which the thread discards cancelled timers, and exits if no work is left.

The interval starts short and doubles each time, so that a program which creates a client for each short lock doesn't
accumulate threads.
"""

_RECEIVE_BYTES = 64 << 10
_SELECT_S = 0.2
"""The longest wait in `select`. On Windows, Ctrl-C takes effect only when `select` returns."""

_log = logging.getLogger("txraft.client")


def start_real_thread(name: str, work: Callable[[], object]) -> None:
    """Run `work` in a daemon OS thread, even if gevent has patched `threading`."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        original(_thread, "start_new_thread")(work, ())
    else:
        threading.Thread(target=work, name=f"txraft {name}", daemon=True).start()


class Timer:
    """
    A scheduled call of a function. If `is_own`, it is one of the driver's timers, which don't keep the thread alive.
    """

    __slots__ = ("function", "is_own")

    def __init__(self, function: Callable[[], object], is_own: bool) -> None:
        self.function: Callable[[], object] | None = function
        self.is_own = is_own

    def cancel(self) -> None:
        """Cancel the timer. This is safe from any thread, at any time."""
        self.function = None


class Background:
    """
    The background thread of one client in one process. Any thread may call its methods. Callbacks must not block.

    :param known: returns one of the client's protocol objects, at whose server the thread's connection starts.
    :ivar keeper: where `txraft.parts.leases` stores its object for this thread.
    :ivar before_stop: coroutine functions that an embedded server awaits before it stops, to give back held jobs.
    :ivar has_stopped_server: whether the program has stopped its embedded server, which may have been the only one.
    """

    def __init__(self, settings: ClientSettings, known: Callable[[], ClientProtocol]) -> None:
        self.keeper: Any = None
        self.before_stop: dict[Callable[[], Any], None] = {}
        self.has_stopped_server = False
        self._tls_dir, self._known = settings.tls_dir, known
        later = partial(self._add, is_own=True)
        self._driver = Driver(object, settings, monotonic, later, partial(later, 0), self._connect)
        self._call_count = 0
        self._connections: dict[int, _Connection] = {}  # By file descriptor. A second entry is a scout's.
        self._numbers = count()
        # Only the background thread touches the heap. New timers reach it through `_arrivals`.
        self._timers: list[tuple[float, int, Timer]] = []
        self._arrivals: deque[tuple[float, int, Timer]] = deque()
        self._wakes_at = -inf
        self._running = original(_thread, "allocate_lock")()
        self._bell: Bell | None = None

    def call_later(self, seconds: float, function: Callable[[], object]) -> Timer:
        """
        Schedule `function` to be called in the background thread after `seconds`.

        :raises RuntimeError: the thread can't be started.
        """
        return self._add(seconds, function, is_own=False)

    def call(self, method: Callable[..., Any], args: Any, timeout_s: float | None, on_outcome: OnOutcome) -> None:
        """Start a call of a machine's method. `on_outcome` is called with its outcome, in the background thread."""
        self.call_later(0, partial(self._begin, method, args, timeout_s, on_outcome))

    def _add(self, seconds: float, function: Callable[[], object], is_own: bool) -> Timer:
        timer, due = Timer(function, is_own), monotonic() + seconds
        self._arrivals.append((due, next(self._numbers), timer))
        if not self._running.locked():
            start_real_thread("leases", self._run)
        elif due < self._wakes_at and (bell := self._bell) is not None:
            bell.ring()
        return timer

    # -- in the thread

    def _run(self) -> None:
        # Two threads may have been started concurrently. Only the one that gets the lock does the work.
        while self._running.acquire(False):
            try:
                self._work()
            finally:
                self._bell = None
                self._running.release()
            # A timer may have been added while this thread still held the lock, so check again before exiting.
            if all(timer.is_own for _, _, timer in self._arrivals.copy()):
                return

    def _work(self) -> None:
        """Run the event loop until no work is left, then disconnect. The session is kept for the next run."""
        pause_s = MIN_SWEEP_S
        while self._sweep():
            if self._bell is None:
                with contextlib.suppress(OSError):
                    self._bell = Bell()
            # If the bell's sockets couldn't be created, new timers are only noticed by polling at this interval.
            end = monotonic() + (pause_s if self._bell else MIN_SWEEP_S)
            while monotonic() < end:
                self._fire()
                self._wait(end)
            pause_s = min(2 * pause_s, MAX_SWEEP_S)
        self._driver.protocol.interrupted(monotonic())
        self._driver.run()

    def _take_arrivals(self) -> None:
        while self._arrivals:
            heapq.heappush(self._timers, self._arrivals.popleft())

    def _fire(self) -> None:
        self._take_arrivals()
        now = monotonic()
        while self._timers and self._timers[0][0] <= now:
            if (function := heapq.heappop(self._timers)[2].function) is not None:
                _guarded(function)

    def _wait(self, end: float) -> None:
        """
        Wait until a timer is due or added, or a socket is ready, but not beyond `end`. Then do the pending socket I/O.
        """
        self._take_arrivals()
        # Set this before checking `_arrivals`, so that each new timer is either seen here or rings the bell.
        self._wakes_at = min(end, self._timers[0][0]) if self._timers else end
        wait_s = 0 if self._arrivals else max(0, self._wakes_at - monotonic())
        files, bell = {file: bool(each.unsent) for file, each in self._connections.items()}, self._bell
        ready = wait_for_sockets(files, bell, wait_s, original)
        self._wakes_at = -inf
        for file in ready:
            if file in self._connections:
                _guarded(self._connections[file].exchange)

    def _sweep(self) -> bool:
        """Drop the cancelled timers. Return whether there is anything left to do."""
        self._take_arrivals()
        self._timers = [each for each in self._timers if each[2].function is not None]
        heapq.heapify(self._timers)
        return bool(self._call_count) or not all(timer.is_own for _, _, timer in self._timers)

    def _begin(self, method: Callable[..., Any], args: Any, timeout_s: float | None, on_outcome: OnOutcome) -> None:
        def end(outcome: bytes | Exception) -> None:
            self._call_count -= 1
            _guarded(partial(on_outcome, outcome))

        driver = self._driver
        if driver.link is None and not self._call_count:
            driver.protocol.learn_from(self._known())
        # The caller has looked the method up already.
        driver.methods[method] = method
        self._call_count += 1
        try:
            driver.call(method, args, {}, end, timeout_s=timeout_s)
        except TypeError as error:
            end(error)

    def _connect(self, link: Link, host: str, port: int) -> None:
        """Connect in a separate thread, because name resolution and the TCP and TLS handshakes block."""

        def work() -> None:
            try:
                made = _Connection(link, host, port, self._tls_dir)
            except Exception as error:
                # Not only network errors: this also reads the certificate files, for example.
                self.call_later(0, partial(link.lost, str(error)))
            else:
                self.call_later(0, partial(link_up, made))

        def link_up(made: _Connection) -> None:
            self._connections[made.socket.fileno()] = made
            link.made(made.write, partial(abort, made), made.socket)

        def abort(made: _Connection) -> None:
            self._connections.pop(made.socket.fileno(), None)
            made.socket.close()

        try:
            start_real_thread("leases, connecting", work)
        except RuntimeError as error:
            self.call_later(0, partial(link.lost, str(error)))


def _guarded(function: Callable[[], object]) -> None:
    """Call a function and log any exception, so that a bug in it can't kill the thread on which all leases depend."""
    try:
        function()
    except Exception:
        _log.exception("unexpected error in the client's background thread, which keeps running")


class Bell:
    """
    A socket pair for waking a thread from `poll` or `select`.

    The sockets are closed only when the last reference is dropped, so `ring` can't write to a reused file descriptor.
    """

    def __init__(self) -> None:
        # gevent doesn't patch `_socket`. On Windows, `_socket` has no `socketpair`, and `socket` emulates it with TCP.
        ends: Sequence[_socket.socket] = getattr(_socket, "socketpair", socket.socketpair)()
        self.heard, self._rung = ends
        for end in ends:
            end.setblocking(False)
            weakref.finalize(self, end.close).atexit = False
        if self._rung.family == socket.AF_INET:
            self._rung.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def ring(self) -> None:
        """Wake the waiting thread, by making the socket `heard` readable."""
        with contextlib.suppress(BlockingIOError):
            self._rung.send(b"!")


def wait_for_sockets(
    files: dict[int, bool], bell: Bell | None, wait_s: float, find: Callable[[Any, str], Any] = getattr
) -> Collection[int]:
    """
    Wait until a socket is readable, its unsent data can be sent, or the bell rings. Return the ready file descriptors.

    :param files: for each file descriptor, whether it has unsent data. This function adds the bell's socket.
    :param find: looks up a function in a module at call time, because gevent may have patched it after the import.
    """
    ready: Collection[int] = ()
    if bell is not None:
        files[bell.heard.fileno()] = False
    # Windows has no `poll`, and eventlet removes it.
    if hasattr(select, "poll"):
        poll = find(select, "poll")()
        for file in files:
            poll.register(file, select.POLLIN | select.POLLOUT if files[file] else select.POLLIN)
        ready = dict(poll.poll(1000 * wait_s))
    elif files:
        read, written, _ = find(select, "select")([*files], [*filter(files.get, files)], [], min(wait_s, _SELECT_S))
        ready = {*read, *written}
    else:
        find(time, "sleep")(wait_s)
    if bell is not None and bell.heard.fileno() in ready:
        bell.heard.recv(_RECEIVE_BYTES)
    return ready


def open_socket(
    host: str, port: int, turn: int, find: Callable[[Any, str], Any] = getattr, limit_s: float = CONNECT_S
) -> socket.socket:
    """
    Connect to the first reachable address of a host. This blocks. The socket has the timeout `limit_s`.

    :param turn: selects the address to try first; see `rotate_addresses`.
    :param find: see `wait_for_sockets`.
    :raises OSError: no address can be reached.
    :raises TimeoutError: an address didn't respond within `limit_s`. The remaining addresses aren't tried.
    """
    problem = OSError(f"{host} has no address")
    for address in rotate_addresses(find_addresses(host, port, limit_s, find(time, "sleep")), turn):
        made: socket.socket | None = None
        try:
            with contextlib.ExitStack() as on_failure:
                made = find(socket, "socket")(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
                on_failure.callback(made.close)
                made.settimeout(limit_s)
                # Given only a host and a port, `connect` drops the interface of an address such as fe80::1%eth0.
                made.connect(_socket.getaddrinfo(*address)[0][4] if "%" in address[0] else address)
                made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                on_failure.pop_all()
                return made
        except OSError as error:
            raise_if_from_handler(error, made)
            problem = error.with_traceback(None)
            if isinstance(error, TimeoutError):
                break
    raise problem


class _Connection:
    """
    A socket that is non-blocking once connected. TLS is done in memory, because gevent also patches `ssl` sockets.
    """

    def __init__(self, link: Link, host: str, port: int, tls_dir: str | None) -> None:
        """Connect. This blocks."""
        self.unsent = bytearray()
        self._link = link
        context = make_context(tls_dir)
        self._tls = None if context is None else Encryption(context)
        self.socket = open_socket(host, port, link.turn, original)
        try:
            if self._tls is not None:
                self._tls.shake_hands(b"", self.socket.sendall)
                while not self._tls.is_ready:
                    self._tls.shake_hands(self._receive(), self.socket.sendall)
            self.socket.setblocking(False)
        except BaseException:
            self.socket.close()
            raise

    def _receive(self) -> bytes:
        data: bytes = self.socket.recv(_RECEIVE_BYTES)
        if not data:
            raise ConnectionError(SERVER_CLOSED)
        return data

    def write(self, data: bytes) -> None:
        """Buffer data, to be sent when the socket is writable."""
        self.unsent += data if self._tls is None else self._tls.encrypt(data)

    def exchange(self) -> None:
        """Send and receive as much as possible without blocking, and report received data or an error to the link."""
        data = b""
        try:
            with contextlib.suppress(BlockingIOError):
                if self.unsent:
                    del self.unsent[: self.socket.send(self.unsent)]
            with contextlib.suppress(BlockingIOError):
                data = self._receive() if self._tls is None else self._tls.decrypt(self._receive())
        except OSError as error:
            self._link.lost(str(error), error)
        if data:
            self._link.received(data)
        if self._tls is not None and self._tls.has_ended:
            self._link.lost(SERVER_CLOSED)
