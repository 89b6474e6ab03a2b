"""A blocking connection to a cluster, which any number of threads share. It needs a thread only to connect."""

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
from txraft.client.protocol import ClientProtocol, ClientSettings, Ready
from txraft.client.scout import Scout
from txraft.errors import OutcomeUnknown, Unavailable
from txraft.net.client_tls import make_context
from txraft.typed.calls.methods import encode_call, signature_of
from txraft.typed.model.numbering import Numbering
from txraft.util.green import acquire, current_task, is_in_hub, is_partly_eventlet, is_partly_gevent
from txraft.util.real_time import monotonic
from txraft.util.signals import raise_if_from_handler

RECEIVE_BYTES = 64 << 10
"""From 128 KiB on, the C library would map and unmap the memory for each `recv`."""

LOST_S = 1.0
"""
Ctrl-C may hit a thread just when it passes an outcome or the connection to another one.

So a thread that sleeps looks again this often, and a call without an outcome ends this long after its timeout.
"""

UNSHARED_S = 0.01
"""
A bell takes two files, and a program may have hundreds of clients. So a client gets one only when threads share it.

Until then, a thread that waits for the server looks for other threads this often.
"""

IDLE_S = 0.01
"""After a pause of this length, a call first reads what the server has sent meanwhile."""

CLOSED = "the client was closed"

_NOT_NOW = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class _Call:
    """
    The call of one thread. Other threads only set `outcome` and `id`, and `wake` it.

    :ivar start: begins the call in the protocol object. None: the thread closes the client instead.
    :ivar is_serving: whether its thread knows that it has the connection.
    :ivar is_over: whether its thread has left.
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
    Does what the protocol object says, on one socket, for any number of threads or greenlets.

    The thread with the oldest call serves all: only it touches the protocol object and the socket. The others hand it
    their calls, which it sends at once, and sleep until they have an outcome or are the oldest. So there is no extra
    thread, a single caller pays for no switch, and no lock is held that Ctrl-C or a fork could leave behind.

    Each process has its own connection and session. Otherwise, the servers would take a command of one process for a
    repeated one of the other, and not carry it out. Each call compares the process id, because some programs, such as
    uWSGI, fork without Python's hooks.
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
        """Return a client with the same settings, and a connection of its own. It is for one thread."""
        clone = object.__new__(type(self))
        vars(clone).update(vars(self), _locks={}, _socket=None, _unshared_s=inf, is_closed=False)
        clone._begin(self.protocol.calls.numbering)
        clone.protocol.learn_from(self.protocol)
        return clone

    def _begin(self, numbering: Numbering) -> None:
        """Begin without a connection, a session and calls."""
        self._disconnect()
        self.protocol = ClientProtocol(self.settings, random.Random())
        self.protocol.calls.numbering = numbering
        self.protocol.patience.max_excuses = 0
        if self.is_closed:
            self.protocol.close(monotonic())
        self._tasks: dict[tuple[int, int], _Call] = {}
        self._calls: deque[_Call] = deque()  # The oldest first.
        self._news: deque[_Call] = deque()  # Calls that have come or left, and the protocol object doesn't know it.
        self._begun: dict[int, _Call] = {}
        self._bell: Bell | None = None
        self._outcomes: list[tuple[int, bytes | Exception]] = []
        self._is_polling = self._is_waiting = self._is_starting = False
        self._scouting: _Dialling | None = None
        self._turns = count(random.Random().getrandbits(16))
        self._read_at = -inf
        self.on_begin()
        # This comes last, since it lets other threads pass `notice_fork`.
        self._pid = os.getpid()

    def on_begin(self) -> None:
        """For a subclass: `protocol` is new, because this object is new, a clone, or in a forked process."""

    def on_close(self) -> None:
        """For a subclass: the calls of all threads have ended, and the connection is about to be closed."""

    @property
    def _lock(self) -> threading.Lock:
        """The lock of this process. That of the parent may have been held at the fork."""
        return self._locks.setdefault(os.getpid(), threading.Lock())

    def notice_fork(self) -> None:
        """Begin anew if this is another process than at the last call."""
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
        Call a method, and return its outcome.

        :param seen: see `begin`. This and `limit` are only for a client that no other thread uses meanwhile.
        """
        timeout_s = self.settings.timeout_s
        if type(method) is Timed:
            timeout_s = method.timeout_s
            method = method.function
        request = encode_call(method, args, kwargs)
        self.notice_fork()
        if self.is_closed:
            return Unavailable(CLOSED)
        now = monotonic()
        call = _Call(partial(begin, self.protocol, method, request, seen, now, timeout_s))
        self._take_part(call, limit, now + timeout_s + LOST_S if seen is None else inf)
        if call.outcome is None:
            why = f"no answer within {timeout_s:g} s"
            return OutcomeUnknown(0, why) if signature_of(method).is_command else Unavailable(why)
        return call.outcome

    def close(self) -> None:
        """Refuse further calls, wait for those of other threads, and end the connection."""
        self.notice_fork()
        self._require_no_call()
        self.is_closed = True
        self._take_part(_Call(None), None, inf)

    def wake(self) -> None:
        """Let the thread that waits for the server look at the new calls, and at its limit."""
        if self._is_polling and (bell := self._bell) is not None:
            self._is_polling = False
            bell.ring()

    def _require_no_call(self) -> tuple[int, int]:
        """
        Return the `current_task`.

        :raises RuntimeError: it is in the middle of a call. To wait for its end would take for ever.
        """
        task = current_task()
        # While gevent's hub runs a handler, all greenlets of its thread stand still.
        if self._tasks and (task in self._tasks or (is_in_hub() and task[0] in dict([*self._tasks]))):
            raise RuntimeError(
                "this interrupts another call of the same client; a signal handler needs a client of its own"
            )
        return task

    def _take_part(self, call: _Call, limit: Limit | None, end: float) -> None:
        """Wait until the call has an outcome. While it is the oldest, serve all calls, until `end` at most."""
        task = self._require_no_call()
        tasks, calls = self._tasks, self._calls
        # Python handles signals only in calls and loops. So Ctrl-C can't come between these lines and their undoing.
        tasks[task] = call
        try:
            calls.append(call)
            self._news.append(call)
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
                    self._news.append(call)
                try:
                    if calls:
                        calls[0].wake()
                        if call.outcome is None:
                            self.wake()  # The thread that serves must withdraw this call.
                except IndexError:
                    pass  # That thread has just left.

    # -- in the thread with the oldest call

    def _serve(self, call: _Call, limit: Limit | None, end: float) -> None:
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
                self._take_news()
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
            # Such as Ctrl-C or `gevent.Timeout`. It mostly comes during a wait, and then concerns only this call.
            if self._is_waiting:
                self.protocol.calls.give_up(call.id)
                self._act(monotonic())
                if self._unsent:
                    self._send()
                is_intact = True
            raise
        finally:
            if not is_intact:
                # It may have come between any two steps. The next thread sends all calls again.
                self.protocol.interrupted(monotonic())
                self._disconnect()

    def _take_news(self) -> None:
        """Tell the protocol object of calls that have come or left. The next thread goes on if this is interrupted."""
        news = self._news
        if self._is_starting:
            # The protocol object may have the interrupted call, but hasn't sent it yet.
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

    def _apply_limit(self, call: _Call, limit: Limit, now: float) -> None:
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
        """Ask the protocol object, hand out the outcomes, and begin the attempts to connect."""
        ready = self.protocol.ready(now)
        # They stay here until all are handed out, in case this thread is interrupted.
        self._outcomes += ready.outcomes
        for call_id, outcome in self._outcomes:
            if (call := self._begun.get(call_id)) is not None:
                call.outcome = outcome
                call.wake()
                del self._begun[call_id]
        self._outcomes = []
        if ready.disconnect:
            self._say_last_words(ready.last_words)
            self._disconnect()
        self._unsent += ready.data
        if ready.connect or ready.scout or self._scouting:
            # Also if this call is over, since the protocol object waits for the attempts.
            self._dial(ready)
        return ready

    def _say_last_words(self, data: bytes) -> None:
        try:
            if data and self._socket is not None:
                self._socket.send(self._unsent + data)
        except OSError as error:
            raise_if_from_handler(error, self._socket)

    def _catch_up(self) -> None:
        """
        Read what has come between two calls. The server may have closed the connection.

        A command that was sent there would count as possibly executed, so it couldn't move to a new session.
        """
        self._end_dialling()
        while self._socket is not None and self.protocol.is_connected and self._receive(self._socket):
            pass

    def _dial(self, ready: Ready) -> None:
        """Begin the attempts to connect that the protocol object asks for."""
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
        """Return whether the attempt to connect has just ended, and report that."""
        if (dialling := self._dialling) is None or not (dialling.socket or dialling.error):
            return False
        self._dialling = None
        if dialling.error is None:
            self._socket = dialling.take()
            self.protocol.connected(monotonic())
        elif not isinstance(dialling.error, OSError):
            raise dialling.error
        elif not isinstance(dialling.error, TimeoutError):  # The protocol object has the same timeout.
            self._fail(dialling.error)
        return True

    def _fail(self, error: OSError) -> None:
        raise_if_from_handler(error, self._socket)
        self.protocol.disconnected(str(error), monotonic(), error)
        self._disconnect()

    def _exchange(self, wait_s: float, limit: Limit | None) -> None:
        """Send what is possible. Then wait for the server or for another thread, for `wait_s` at most."""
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
        # First this, then the look at the news. So each of them is either seen, or rings the bell.
        self._is_polling = self._is_waiting = True
        has_news = self._news or (limit is not None and limit.closed.is_set)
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
            # Briefly, since another thread may begin a call with a shorter timeout.
            time.sleep(min(wait_s, self._unshared_s))

    def _receive(self, connection: socket.socket) -> bool:
        """Return whether the server has sent something."""
        try:
            if not (data := connection.recv(RECEIVE_BYTES)):
                raise ConnectionError(SERVER_CLOSED)
        except _NOT_NOW as error:
            raise_if_from_handler(error, connection)
            return False
        except OSError as error:
            self._fail(error)
            return False
        self._read_at = monotonic()
        self.protocol.received(data, self._read_at)
        return True

    def _send(self) -> bool:
        """Return False if the connection is lost."""
        assert self._socket is not None
        try:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except _NOT_NOW as error:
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
    Connects in a thread, so that the client can try another server meanwhile. It also asks a scout's questions there.

    The socket is closed when both that thread and the client have dropped this object.

    :ivar socket: None until the connection is made. If it can't be made, `error` says why.
    :ivar ended: is set when one of the two is there.
    """

    def __init__(self, server: tuple[str, int], client: BlockingConnection, scout: Scout | None = None):
        self.scout = scout
        self.ended = Flag()
        self.socket: socket.socket | None = None
        self.error: Exception | None = None
        self._server, self._tls, self._turn = server, client.tls, next(client._turns)
        self._timeout_s = min([call.timeout_s for call in client.protocol.calls.by_id.values()], default=CONNECT_S)
        self.start()

    def start(self) -> None:
        """Connect if necessary, and send the scout's `hello`."""
        thread = threading.Thread(target=self._run, name="txraft connecting", daemon=True)
        try:
            if sys.is_finalizing() or is_partly_gevent() or is_partly_eventlet():
                raise RuntimeError("a new thread might never run")
            thread.start()
        except RuntimeError as error:
            raise_if_from_handler(error, thread)
            # Or the program has too many threads.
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
        self.socket = connection
        return connection

    def take(self) -> socket.socket:
        """Return the socket, which the caller then owns. It doesn't block."""
        assert self.socket is not None
        self.socket.setblocking(False)
        self._closing.detach()
        return self.socket


def _ask(connection: socket.socket, scout: Scout) -> None:
    """Send a scout's `hello`, and wait for the answer."""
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
            # For the next thread that waits.
            self.set()
        return self.is_set


@attrs.frozen
class Limit:
    """What ends a call of a `BlockingCaller` before the client's timeout."""

    closed: Flag
    timeout_s: float
    deadline: float

    @property
    def due_at(self) -> float:
        """When to withdraw a command."""
        return self.deadline - margin_s(self.timeout_s)
