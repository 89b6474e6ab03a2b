"""
One thread for what a client does without its program, such as to renew leases.

It has timers, and one connection on which any number of calls wait at once. It never blocks on a server, so a timer is
on time whatever the calls do. The thread runs only while there is something to do.

It is a thread of the operating system also after gevent's `patch_all()`, since a greenlet stands still while the
program computes. So this module uses only what gevent hasn't replaced. It takes no lock that could wait, because signal
handlers and the garbage collector may call it.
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
from txraft.client.driver import Driver, Link, OnOutcome, in_turn
from txraft.client.protocol import ClientProtocol, ClientSettings
from txraft.net.client_tls import Encryption, make_context
from txraft.net.lookups import find_addresses
from txraft.util.green import original
from txraft.util.real_time import monotonic
from txraft.util.signals import raise_if_from_handler

MIN_SWEEP_S, MAX_SWEEP_S = 0.02, 1.0
"""
How often the thread drops cancelled timers, and ends if nothing is left.

The pause doubles each time. So a program that makes a client for each short lock doesn't pile up threads.
"""

_RECEIVE_BYTES = 64 << 10
_SELECT_S = 0.2
"""On Windows, Ctrl-C takes effect only when `select` returns."""

_log = logging.getLogger("txraft.client")


def start_real_thread(name: str, work: Callable[[], object]) -> None:
    """Do something in a thread of the operating system, which doesn't delay the end of the program."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        original(_thread, "start_new_thread")(work, ())
    else:
        threading.Thread(target=work, name=f"txraft {name}", daemon=True).start()


class Timer:
    """A function that is called later. `is_own`: it is the driver's, and no reason to keep the thread."""

    __slots__ = ("function", "is_own")

    def __init__(self, function: Callable[[], object], is_own: bool) -> None:
        self.function: Callable[[], object] | None = function
        self.is_own = is_own

    def cancel(self) -> None:
        """Don't call it. Any thread may do this, at any time."""
        self.function = None


class Background:
    """
    The thread of one client in one process. Any thread may call its methods. What it calls must not block.

    :param known: returns a protocol object of the client that has learned the other servers.
    :ivar keeper: for `txraft.parts.leases`, which has one object for each thread.
    :ivar before_stop: coroutine functions that an embedded server awaits before it stops. They give things back.
    """

    def __init__(self, settings: ClientSettings, known: Callable[[], ClientProtocol]) -> None:
        self.keeper: Any = None
        self.before_stop: dict[Callable[[], Any], None] = {}
        self._tls_dir, self._known = settings.tls_dir, known
        later = partial(self._add, is_own=True)
        self._driver = Driver(object, settings, monotonic, later, partial(later, 0), self._connect)
        self._call_count = 0
        self._connections: dict[int, _Connection] = {}  # By file. The second one is a scout's.
        self._numbers = count()
        # Only the thread touches the heap. It takes new timers from `_arrivals`.
        self._timers: list[tuple[float, int, Timer]] = []
        self._arrivals: deque[tuple[float, int, Timer]] = deque()
        self._wakes_at = -inf
        self._running = original(_thread, "allocate_lock")()
        self._bell: Bell | None = None

    def call_later(self, seconds: float, function: Callable[[], object]) -> Timer:
        """Call a function in the thread. :raises RuntimeError: the thread can't be started."""
        return self._add(seconds, function, is_own=False)

    def call(self, method: Callable[..., Any], args: Any, timeout_s: float | None, on_outcome: OnOutcome) -> None:
        """Begin a call of a machine's method. The thread passes its outcome to `on_outcome`."""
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
        # Two threads may have been started at once. One of them does the work.
        while self._running.acquire(False):
            try:
                self._work()
            finally:
                self._bell = None
                self._running.release()
            # A timer may have been added while this thread still seemed to run.
            if all(timer.is_own for _, _, timer in self._arrivals.copy()):
                return

    def _work(self) -> None:
        """Run until there is nothing to do. The session stays for the next time."""
        pause_s = MIN_SWEEP_S
        while self._sweep():
            if self._bell is None:
                with contextlib.suppress(OSError):
                    self._bell = Bell()
            # Without files for a bell, only this look finds new timers.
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
        """Wait for the next timer, a new one or the server, until `end` at most."""
        self._take_arrivals()
        # First this, then the look at `_arrivals`. So each new timer is either seen, or rings the bell.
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
        if driver.link is None and not self._call_count and (known := self._known()).knows_members:
            driver.protocol.learn_from(known)
        # The caller has looked the method up already.
        driver.methods[method] = method
        self._call_count += 1
        try:
            driver.call(method, args, {}, end, timeout_s=timeout_s)
        except TypeError as error:
            end(error)

    def _connect(self, link: Link, host: str, port: int) -> None:
        """Connect in another thread, since the look-up and the handshakes block."""

        def work() -> None:
            try:
                made = _Connection(link, host, port, self._tls_dir)
            except Exception as error:
                # Not only the network: this reads the certificate's files, for example.
                self.call_later(0, partial(link.lost, str(error)))
            else:
                self.call_later(0, partial(link_up, made))

        def link_up(made: _Connection) -> None:
            self._connections[made.socket.fileno()] = made
            link.made(made.write, partial(abort, made))

        def abort(made: _Connection) -> None:
            self._connections.pop(made.socket.fileno(), None)
            made.socket.close()

        try:
            start_real_thread("leases, connecting", work)
        except RuntimeError as error:
            self.call_later(0, partial(link.lost, str(error)))


def _guarded(function: Callable[[], object]) -> None:
    """Call a function. Its mistake must not end the thread on which all leases depend."""
    try:
        function()
    except Exception:
        _log.exception("the client's thread has met an error, and goes on")


class Bell:
    """Two sockets that wake a thread. They are closed with the last reference, so `ring` never hits another file."""

    def __init__(self) -> None:
        # gevent leaves `_socket` alone. On Windows, it lacks the function, and `socket` makes a pair with TCP.
        ends: Sequence[_socket.socket] = getattr(_socket, "socketpair", socket.socketpair)()
        self.heard, self._rung = ends
        for end in ends:
            end.setblocking(False)
            weakref.finalize(self, end.close).atexit = False
        if self._rung.family == socket.AF_INET:
            self._rung.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def ring(self) -> None:
        """Make `heard` readable."""
        with contextlib.suppress(BlockingIOError):
            self._rung.send(b"!")


def wait_for_sockets(
    files: dict[int, bool], bell: Bell | None, wait_s: float, find: Callable[[Any, str], Any] = getattr
) -> Collection[int]:
    """
    Wait until a socket can be read, its unsent data can be sent, or the bell rings. Return the ready files.

    :param files: whether each socket has unsent data. This function adds the bell's socket.
    :param find: looks up a function of a module. gevent may have replaced that function after the import.
    """
    ready: Collection[int] = ()
    if bell is not None:
        files[bell.heard.fileno()] = False
    # Windows lacks `poll`, and eventlet removes it.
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
    Connect to any address of a host. This blocks. The socket has the timeout `limit_s`.

    :param turn: see `in_turn`.
    :param find: see `wait_for_sockets`.
    :raises OSError: no address can be reached.
    :raises TimeoutError: an address has been silent for `limit_s`, so the time for this attempt is over.
    """
    problem = OSError(f"{host} has no address")
    for address in in_turn(find_addresses(host, port, limit_s, find(time, "sleep")), turn):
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
    """A socket that never blocks once it is made. TLS is done in memory, since gevent replaces its sockets, too."""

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
        """Send data as soon as the socket takes it."""
        self.unsent += data if self._tls is None else self._tls.encrypt(data)

    def exchange(self) -> None:
        """Send and receive what is possible now, and tell the link."""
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
