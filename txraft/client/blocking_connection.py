"""A blocking connection to a cluster, shared by any number of threads. It starts a thread only while connecting."""

from __future__ import annotations

import contextlib
import os
import random
import socket
import ssl
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from math import inf
from typing import Any, Self

import attrs

from txraft.client.background import Bell, open_socket, wait_for_sockets
from txraft.client.calls import Goodbye, margin_s
from txraft.client.connection import CONNECT_S, SERVER_CLOSED, SILENCE_S
from txraft.client.deadlines import Timed
from txraft.client.driver import begin
from txraft.client.port_accounts import check_port
from txraft.client.protocol import ClientProtocol, ClientSettings, Ready
from txraft.client.scout import Scout
from txraft.errors import OutcomeUnknown, Unavailable
from txraft.net.client_tls import make_context
from txraft.typed.calls.keys import key_for
from txraft.typed.calls.methods import encode_call, signature_of
from txraft.typed.model.numbering import Numbering
from txraft.util.green import acquire, current_task, is_in_hub, is_partly_eventlet, is_partly_gevent
from txraft.util.real_time import monotonic
from txraft.util.signals import raise_if_from_handler

RECEIVE_BYTES = 64 << 10
"""The size of each `recv`. At 128 KiB or more, the C library would map and unmap memory for every call."""

LOST_S = 1.0
"""
A fallback for lost wake-ups: Ctrl-C may interrupt a thread just as it hands an outcome or the connection to another.

So a sleeping thread rechecks at this interval, and a call without an outcome ends this long after its timeout.
"""

UNSHARED_S = 0.01
"""
How often the thread that waits for the server polls for other threads' calls, while the client has no `Bell`.

A `Bell` uses two file descriptors, and a program may have hundreds of clients, so a client creates one only when
threads actually share it.
"""

IDLE_S = 0.01
"""If the connection has been idle for this long, a call first reads whatever the server sent in the meantime."""

CLOSED = "the client was closed"

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class _BlockedCall:
    """
    One thread's pending call. Other threads only set `outcome` and `id`, and call `wake`.

    :ivar start: starts the call in the protocol object. None if the thread is closing the client instead.
    :ivar is_serving: whether the call's thread has taken over the I/O for all calls.
    :ivar is_over: whether the call's thread has stopped waiting for it.
    """

    __slots__ = ("gate", "id", "is_over", "is_serving", "outcome", "start")

    def __init__(self, start: Callable[[], int] | None) -> None:
        self.start = start
        self.id = 0
        self.outcome: bytes | Exception | None = None
        self.is_serving = self.is_over = False
        self.gate = threading.Lock()
        self.gate.acquire()

    def wake(self) -> None:
        if not self.is_serving:
            with contextlib.suppress(RuntimeError):
                self.gate.release()


class BlockingConnection:
    """
    Drives a `ClientProtocol` over one socket, on behalf of any number of threads or greenlets.

    The thread with the oldest call does the I/O for all, and is the only one that touches the protocol object and the
    socket. The other threads hand it their calls, which it sends immediately, and sleep until they have an outcome or
    their call is the oldest. So there is no extra thread, a single caller needs no context switch, and no lock can be
    left held by Ctrl-C or a fork.

    Each process has its own connection and session. Otherwise, the servers would mistake one process's command for a
    retry of another's, and not execute it. Each call checks the process id, because some programs, such as uWSGI, fork
    without running Python's fork hooks.
    """

    def __init__(self, settings: ClientSettings, numbering: Numbering | None = None) -> None:
        self.settings = settings
        self.tls = make_context(settings.tls_dir)
        self._locks: dict[int, threading.Lock] = {}
        self._socket: socket.socket | None = None
        self._dialling: _Dialling | None = None
        self._unsent = b""
        self._unshared_s = UNSHARED_S
        self.is_closed = False
        self._begin(numbering or Numbering())

    def clone(self) -> Self:
        """Return a client with the same settings but a separate connection, for use by a single thread."""
        clone = object.__new__(type(self))
        vars(clone).update(vars(self), _locks={}, _socket=None, _unshared_s=inf, is_closed=False)
        clone._begin(self.protocol.calls.numbering)
        clone.protocol.learn_from(self.protocol)
        return clone

    def _begin(self, numbering: Numbering) -> None:
        """Reset this client to its initial state, with no connection, session or calls."""
        self._disconnect()
        self.protocol = ClientProtocol(self.settings, random.Random())
        self.protocol.calls.numbering = numbering
        self.protocol.patience.max_postponements = 0
        if self.is_closed:
            self.protocol.close(monotonic())
        self._tasks: dict[tuple[int, int], _BlockedCall] = {}
        self._calls: deque[_BlockedCall] = deque()  # The oldest first.
        # Calls that have started or ended, and that the protocol object hasn't been told about.
        self._changed_calls: deque[_BlockedCall] = deque()
        self._begun: dict[int, _BlockedCall] = {}
        self._bell: Bell | None = None
        self._outcomes: list[tuple[int, bytes | Exception]] = []
        self._is_polling = self._is_waiting = self._is_starting = False
        self._closing_task: tuple[int, int] | None = None
        self._scouting: _Dialling | None = None
        self._turns = count(random.Random().getrandbits(16))
        self._read_at = -inf
        self.on_begin()
        # Set this last, because it lets other threads pass `notice_fork`.
        self._pid = os.getpid()

    def on_begin(self) -> None:
        """Hook for subclasses: `protocol` was just created, for a new client, for a clone, or after a fork."""

    def on_close(self) -> None:
        """Hook for subclasses: the calls of all threads have ended, and the connection is about to be closed."""

    @property
    def _lock(self) -> threading.Lock:
        """
        The lock for the current process. The parent's lock can't be reused, because it may have been held at the fork.
        """
        return self._locks.setdefault(os.getpid(), threading.Lock())

    def notice_fork(self) -> None:
        """Reset the connection and the session if the process has forked since the last call."""
        if self._pid != os.getpid():
            with self._lock:
                if self._pid != os.getpid():
                    self._begin(self.protocol.calls.numbering)

    # -- in any thread

    def outcome(
        self,
        method: Callable[..., Any],
        args: Any,
        kwargs: Any,
        seen: bytes | None = None,
        limit: Limit | None = None,
    ) -> bytes | Exception:
        """
        Call a machine's method, and block until it has an outcome: the encoded result, or an exception to raise.

        :param seen: see `begin`. Pass `seen` or `limit` only if no other thread uses this client during the call.
        """
        timeout_s, key_name = self.settings.timeout_s, b""
        if type(method) is Timed:
            timeout_s, key_name = method.timeout_s or timeout_s, method.key
            method = method.function
        request = encode_call(method, args, kwargs)
        key = key_for(key_name, method, args, kwargs, request) if key_name else None
        self.notice_fork()
        if self.is_closed:
            return Unavailable(CLOSED)
        now = monotonic()
        call = _BlockedCall(partial(begin, self.protocol, method, request, seen, now, timeout_s, key))
        try:
            self._run_call(call, limit, now + timeout_s + LOST_S if seen is None else inf)
        finally:
            # Only the interrupted thread may finish closing. The signal handler may be waiting for the other threads.
            if self._closing_task is not None and self._closing_task[0] == current_task()[0]:
                self.close()
        if call.outcome is None:
            why = f"no answer within {timeout_s:g} s"
            return OutcomeUnknown(0, why) if signature_of(method).is_command else Unavailable(why)
        return call.outcome

    def close(self) -> None:
        """
        Refuse further calls, wait for those of other threads, and end the connection.

        A signal handler can't wait for the call that it has interrupted, so that call finishes closing when it ends.
        """
        self.notice_fork()
        self.is_closed = True
        self._closing_task = task if self._is_in_call(task := current_task()) else None
        if self._closing_task is None:
            self._run_call(_BlockedCall(None), None, inf)

    def wake(self) -> None:
        """Wake the thread that is waiting for the server, so that it notices new calls and rechecks its `Limit`."""
        if self._is_polling and (bell := self._bell) is not None:
            self._is_polling = False
            bell.ring()

    def _is_in_call(self, task: tuple[int, int]) -> bool:
        """Return whether the current thread or greenlet, `task`, is already inside a call, as in a signal handler."""
        # While gevent's hub runs a signal handler, all greenlets of its thread are suspended.
        return task in self._tasks or (is_in_hub() and task[0] in dict([*self._tasks]))

    def _run_call(self, call: _BlockedCall, limit: Limit | None, end: float) -> None:
        """
        Queue the call and block until it has an outcome. While it is the oldest, do the I/O for all calls, until `end`.

        :raises RuntimeError: this call interrupts another one in the same thread, so waiting would deadlock.
        """
        task = current_task()
        if self._tasks and self._is_in_call(task):
            raise RuntimeError(
                "this call interrupts another call of the same client; a signal handler needs a client of its own"
            )
        tasks, calls = self._tasks, self._calls
        # Python runs signal handlers only at calls and loops, so Ctrl-C can't come between this line and the `try`.
        tasks[task] = call
        try:
            calls.append(call)
            self._changed_calls.append(call)
            if calls[0] is not call:
                self.wake()
                while calls[0] is not call and call.outcome is None:
                    acquire(call.gate, LOST_S)
            if call.outcome is None:
                self._serve(call, limit, end)
        finally:
            call.is_over = True
            del tasks[task]
            try:
                calls.remove(call)
            finally:
                if call.outcome is None:
                    self._changed_calls.append(call)
                try:
                    if calls:
                        calls[0].wake()
                        if call.outcome is None:
                            self.wake()  # The thread that does the I/O must withdraw this call.
                except IndexError:
                    pass  # The other thread's call has just ended.

    # -- in the thread with the oldest call

    def _serve(self, call: _BlockedCall, limit: Limit | None, end: float) -> None:
        call.is_serving = True
        if call.start is None:
            self._close()
            return
        is_intact = self._is_waiting = False
        try:
            if monotonic() > self._read_at + IDLE_S:
                self._catch_up()
            now = -inf
            while call.outcome is None and now < end:
                self._register_calls()
                now = monotonic()
                if limit is not None:
                    self._apply_limit(call, limit, now)
                ready = self._act(now)
                if call.outcome is None:
                    self._exchange(_wait_s(min(ready.wake_at, end), limit, now), limit)
                elif self._unsent:
                    self._send()
            is_intact = True
        except BaseException:
            # Such as Ctrl-C or `gevent.Timeout`. It usually arrives during a wait, and then affects only this call.
            if self._is_waiting:
                self.protocol.calls.give_up(call.id)
                self._act(monotonic())
                if self._unsent:
                    self._send()
                is_intact = True
            raise
        finally:
            if not is_intact:
                # The exception may have come between any two steps, so disconnect. The next thread resends all calls.
                self.protocol.interrupted(monotonic())
                self._disconnect()

    def _register_calls(self) -> None:
        """
        Tell the protocol object about calls that have started or ended. If interrupted, the next thread resumes this.
        """
        news = self._changed_calls
        if self._is_starting:
            # An earlier run was interrupted while starting a call. The protocol object may have it, but hasn't sent it.
            self.protocol.calls.give_up_all_but(self._begun)
        while news:
            call = news[0]
            if call.is_over:
                self.protocol.calls.give_up(call.id)
                self._begun.pop(call.id, None)
            elif call.start is not None and not call.id:
                self._is_starting = True
                try:
                    call.id = call.start()
                    self._begun[call.id] = call
                except TypeError as error:
                    call.outcome = error
                    call.wake()
            news.popleft()
        self._is_starting = False

    def _apply_limit(self, call: _BlockedCall, limit: Limit, now: float) -> None:
        if limit.closed.is_set:
            self.protocol.calls.expire(call.id, CLOSED)
            self.protocol.interrupted(now)
        elif now >= limit.deadline:
            self.protocol.end_late(call.id, limit.timeout_s)
        elif isinstance(limit.timeout_s, Goodbye):
            self.protocol.calls.make_goodbye(call.id)
        elif now >= limit.due_at:
            self.protocol.calls.note_due(call.id)

    def _act(self, now: float) -> Ready:
        """
        Carry out the protocol object's next actions: deliver outcomes, queue data, disconnect, and start connecting.
        """
        ready = self.protocol.ready(now)
        # Keep the outcomes in an attribute until all are delivered, in case this thread is interrupted.
        self._outcomes += ready.outcomes
        for call_id, outcome in self._outcomes:
            if (call := self._begun.get(call_id)) is not None:
                call.outcome = outcome
                call.wake()
                del self._begun[call_id]
        self._outcomes = []
        if ready.disconnect:
            self._send_last_words(ready.last_words)
            self._disconnect()
        self._unsent += ready.data
        if ready.connect or ready.scout or self._scouting:
            # Do this even if this thread's call is over, because the protocol object is waiting for the attempts.
            self._dial(ready)
        return ready

    def _send_last_words(self, data: bytes) -> None:
        try:
            if data and self._socket is not None:
                self._socket.send(self._unsent + data)
        except OSError as error:
            raise_if_from_handler(error, self._socket)

    def _catch_up(self) -> None:
        """
        Read whatever arrived since the previous call, to detect whether the server has closed the connection.

        A command sent on a closed connection would count as possibly executed, so it couldn't be retried in a new
        session.
        """
        self._end_dialling()
        while self._socket is not None and self.protocol.is_connected and self._receive(self._socket):
            pass

    def _dial(self, ready: Ready) -> None:
        """
        Start the connection attempts, and the probes of other servers (see `Scout`), that the protocol object asks for.
        """
        scouting = self._scouting
        if ready.connect is not None:
            is_scouted = scouting and scouting.scout and scouting.scout.has_reached(ready.connect)
            self._dialling = scouting if is_scouted else _Dialling(ready.connect, self)
        if (scout := ready.scout) is None:
            self._scouting = None
        elif scouting is None or scouting.scout is not scout:
            self._scouting = _Dialling(scout.host_and_port, self, scout)
        elif scout.must_ask:
            scout.must_ask = False
            scouting.start()

    def _end_dialling(self) -> bool:
        """If the connection attempt has finished, report its result to the protocol object and return True."""
        if (dialling := self._dialling) is None or not (dialling.socket or dialling.error):
            return False
        self._dialling = None
        if dialling.error is None:
            self._socket = dialling.take()
            self.protocol.connected(monotonic())
        elif not isinstance(dialling.error, OSError):
            raise dialling.error
        elif not isinstance(dialling.error, TimeoutError):  # The protocol object enforces the same timeout.
            self._fail(dialling.error)
        return True

    def _fail(self, error: OSError) -> None:
        raise_if_from_handler(error, self._socket)
        self.protocol.disconnected(str(error), monotonic(), error)
        self._disconnect()

    def _exchange(self, wait_s: float, limit: Limit | None) -> None:
        """
        Send buffered data, wait up to `wait_s` for the server or for another thread's call, and receive what has
        arrived.
        """
        if self._scouting is not None:
            wait_s = min(wait_s, UNSHARED_S)
        if (connection := self._socket) is None:
            self._wait_unconnected(wait_s, limit)
            return
        if self._unsent and not self._send():
            return
        if self._bell is None and (limit is not None or len(self._calls) > 1):
            try:
                self._bell = Bell()
            except OSError as error:
                raise_if_from_handler(error)
        if (bell := self._bell) is None:
            wait_s = min(wait_s, self._unshared_s)
        # Set the flag before checking `_changed_calls`, so that each new call is either seen here or rings the bell.
        self._is_polling = self._is_waiting = True
        has_news = self._changed_calls or (limit is not None and limit.closed.is_set)
        ready = wait_for_sockets({connection.fileno(): bool(self._unsent)}, bell, 0 if has_news else wait_s)
        self._is_polling = self._is_waiting = False
        if connection.fileno() in ready:
            self._receive(connection)

    def _wait_unconnected(self, wait_s: float, limit: Limit | None) -> None:
        if self._end_dialling():
            return
        if self._dialling is not None:
            self._dialling.ended.wait(min(wait_s, UNSHARED_S))
        elif limit is not None:
            limit.closed.wait(wait_s)
        else:
            # Sleep only briefly, since another thread may start a call with a shorter timeout.
            time.sleep(min(wait_s, self._unshared_s))

    def _receive(self, connection: socket.socket) -> bool:
        """
        Read from the socket without blocking, and pass the data to the protocol object. Return whether there was any.
        """
        try:
            if not (data := connection.recv(RECEIVE_BYTES)):
                raise ConnectionError(SERVER_CLOSED)
        except _WOULD_BLOCK as error:
            raise_if_from_handler(error, connection)
            return False
        except OSError as error:
            self._fail(error)
            return False
        self._read_at = monotonic()
        self.protocol.received(data, self._read_at)
        return True

    def _send(self) -> bool:
        """Send as much buffered data as the socket accepts. Return False if the connection is lost."""
        assert self._socket is not None
        try:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except _WOULD_BLOCK as error:
            raise_if_from_handler(error, self._socket)
        except OSError as error:
            self._fail(error)
            return False
        return True

    def _close(self) -> None:
        self.on_close()
        self.protocol.close(monotonic())
        self._disconnect()
        self._bell, self._scouting = None, None

    def _disconnect(self) -> None:
        self._unsent, self._dialling = b"", None
        connection, self._socket = self._socket, None
        if connection is not None:
            connection.close()


class _Dialling:
    """
    A connection attempt that runs in its own thread, so that the client can try another server concurrently.

    For a scout, the thread also sends the scout's requests and waits for the answers. The socket is closed once both
    that thread and the client have dropped this object.

    :ivar socket: None until the connection is established. If the attempt fails, `error` holds the reason.
    :ivar ended: set once `socket` or `error` is available.
    """

    def __init__(self, server: tuple[str, int], client: BlockingConnection, scout: Scout | None = None):
        self.scout = scout
        self.ended = Flag()
        self.socket: socket.socket | None = None
        self.error: Exception | None = None
        self._server, self._tls, self._turn = server, client.tls, next(client._turns)
        self._settings = client.settings
        self._timeout_s = min([call.timeout_s for call in client.protocol.calls.by_id.values()], default=CONNECT_S)
        self.start()

    def start(self) -> None:
        """
        Start a thread that connects if necessary. If this connection probes a server for a `Scout`, the thread also
        sends the scout's `hello`.
        """
        thread = threading.Thread(target=self._run, name="txraft connecting", daemon=True)
        try:
            if sys.is_finalizing() or is_partly_gevent() or is_partly_eventlet():
                raise RuntimeError("a new thread might never run")
            thread.start()
        except RuntimeError as error:
            raise_if_from_handler(error, thread)
            # No thread can be started, for the reason above or because the program has too many.
            if self.scout is None:
                self._run(min(CONNECT_S, self._timeout_s), is_in_caller=True)
            else:
                self.scout.is_lost = True

    def _run(self, limit_s: float = CONNECT_S, is_in_caller: bool = False) -> None:
        try:
            connection = self.socket or self._connect(limit_s)
            if self.scout is not None:
                _ask(connection, self.scout)
        except Exception as error:
            if is_in_caller:
                raise_if_from_handler(error)
            # The traceback refers to this object, and would keep the socket open.
            self.error = error.with_traceback(None)
            if self.scout is not None:
                self.scout.is_lost = True
        self.ended.set()

    def _connect(self, limit_s: float) -> socket.socket:
        connection = open_socket(*self._server, self._turn, limit_s=limit_s)
        if self._tls is not None:
            connection = self._tls.wrap_socket(connection)
        self._closing = weakref.finalize(self, connection.close)
        self._closing.atexit = False
        check_port(self._settings, self._server, connection)
        self.socket = connection
        return connection

    def take(self) -> socket.socket:
        """Transfer ownership of the connected socket to the caller, in non-blocking mode."""
        assert self.socket is not None
        self.socket.setblocking(False)
        self._closing.detach()
        return self.socket


def _ask(connection: socket.socket, scout: Scout) -> None:
    """Probe a server on behalf of a `Scout`: send the scout's `hello` message, and wait for the answer."""
    scout.is_made = True
    connection.settimeout(SILENCE_S)
    connection.sendall(scout.hello)
    is_answered = False
    while not (is_answered or scout.is_lost):
        if not (data := connection.recv(RECEIVE_BYTES)):
            raise ConnectionError(SERVER_CLOSED)
        is_answered = scout.received(data, connection.sendall)


def _wait_s(wake_at: float, limit: Limit | None, acted_at: float) -> float:
    if limit is not None:
        wake_at = min(wake_at, limit.due_at if acted_at < limit.due_at else limit.deadline)
    return max(0.001, wake_at - monotonic())


class Flag:
    """Like `threading.Event`, but a signal handler may set it while its own thread waits."""

    def __init__(self) -> None:
        self.is_set = False
        self._gate = threading.Lock()
        self._gate.acquire()

    def set(self) -> None:
        """Set the flag, and wake all threads that wait."""
        self.is_set = True
        with contextlib.suppress(RuntimeError):
            self._gate.release()

    def wait(self, seconds: float) -> bool:
        """Wait for the flag, for `seconds` at most. Return whether it is set."""
        if not self.is_set and acquire(self._gate, min(max(0.0, seconds), threading.TIMEOUT_MAX)):
            # Release the gate again, to wake the next waiting thread.
            self.set()
        return self.is_set


@attrs.frozen
class Limit:
    """
    The conditions that end a `BlockingCaller`'s call before the client's timeout: being closed, or its own deadline.
    """

    closed: Flag
    timeout_s: float
    deadline: float

    @property
    def due_at(self) -> float:
        """
        The time, shortly before the deadline, at which the client asks the server to drop a command that is still
        queued.
        """
        return self.deadline - margin_s(self.timeout_s)
