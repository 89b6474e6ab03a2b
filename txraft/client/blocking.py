"""A client for ordinary programs: each call blocks until it has its result."""

from __future__ import annotations

import contextlib
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from time import monotonic
from typing import Any, ParamSpec, Protocol, Self, TypeVar, cast

import attrs

from txraft.client.background import Background
from txraft.client.driver import begin, in_random_order, news_of, result_of
from txraft.client.protocol import TIMEOUT_S, ClientProtocol, Ready
from txraft.client.remote import Caller, StandIn
from txraft.errors import Unavailable
from txraft.net.client_tls import make_context
from txraft.typed.calls import encode_call
from txraft.typed.generics import class_of
from txraft.typed.machine import name_parts

M = TypeVar("M")
P = ParamSpec("P")
R = TypeVar("R")

RECEIVE_BYTES = 64 << 10
"""From 128 KiB on, the C library would map and unmap the memory for each `recv`."""

MAX_IDLE = 8
"""So many connections of a client's twins stay open for their next calls."""

_CLOSED = "the client was closed"


def connect(
    machine: type[M],
    servers: str,
    timeout: float = TIMEOUT_S,
    tls_dir: str | None = None,
    user: str = "",
    password: str = "",
) -> M:
    """
    Return an object that has the machine's commands, queries, helpers and parts.

        with connect(Bank, "10.0.0.1:29921,10.0.0.2:29921") as bank:
            bank.deposit("ann", 20)

    The end of `with` closes the connection. Without `with`, it stays open until `disconnect(bank)`, or until the
    program ends.

    The servers carry out each command once, also if the leader fails meanwhile. A call raises what the method raises on
    the servers, and:

    - `Unavailable`: no server answered in time. The command was not carried out.
    - `OutcomeUnknown`: the same, but the command may have been carried out.
    - `NotAllowed`: the user may not do this, or the password is wrong.

    Threads may share the object. Then one call waits for the other. Other processes can use it, too, after a fork or
    `pickle`. Each makes a connection of its own. A signal handler that may interrupt a call needs an object of its own.

    :param machine: the class of the state machine that the servers run.
    :param servers: some of the cluster's servers, as `host:port,host:port`. The default port is 29921. The client
        learns the others from them.
    :param timeout: how many seconds a call may take.
    :param tls_dir: directory with this client's certificate, which `raftctl certs --client NAME` has made. None: the
        servers don't encrypt.
    :param user: the user as which this client logs in, with this `password`. Empty: the cluster has no users.
    :raises ValueError: `servers` isn't a list of addresses, or a file in `tls_dir` can't be used.
    """
    return proxy_for(machine, _Client(servers, timeout, tls_dir, (user, password)))


def disconnect(client: object) -> None:
    """
    Close an object from `connect`, as the end of `with` does. Its later calls raise `Unavailable`.

    `client.close()` does the same, unless the machine has a `close` of its own. Type checkers accept only this
    function.
    """
    if not isinstance(client, _Proxy):
        raise TypeError(f"{client!r} can't be disconnected; pass an object from `connect`")
    client.txraft_client.close()


def watch(query: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
    """
    Yield the result of a query now, and again whenever it has changed.

        with connect(Bank, "10.0.0.1:29921") as bank:
            for balance in watch(bank.balance, "ann"):
                print(balance)

    It has a connection of its own, so other threads can use `bank` meanwhile. See also `AsyncClient.watch`.

    :param query: a method of an object that `connect` has returned.
    """
    if not isinstance(query, _Method):
        raise TypeError(f"{query!r} can't be watched; pass a query of an object from `connect`, such as bank.balance")
    client = query.client.twin()
    seen = b""
    try:
        while True:
            result, seen = news_of(query.method, client.outcome(query.method, args, kwargs, seen))
            yield cast(R, result)
    finally:
        client.close()


class BlockingClient(Protocol):
    """What makes the calls of an object from `connect`. `_Client` describes the methods."""

    def outcome(
        self, method: Callable[..., Any], args: Any, kwargs: Any, seen: bytes | None = None
    ) -> bytes | Exception: ...

    def twin(self) -> BlockingClient: ...

    def caller(self) -> Caller: ...

    def close(self) -> None: ...


def proxy_for(machine: type[M], client: BlockingClient) -> M:
    """Return what `connect` returns, for any client."""
    name_parts(machine)
    return cast(M, _Proxy(machine, client))


class _Proxy(StandIn):
    """What `connect` returns, and each of its parts."""

    txraft_client: BlockingClient

    def __init__(self, machine: type, client: BlockingClient, path: str = "") -> None:
        super().__init__(machine, path, partial(_Method, client), client.caller)
        vars(self).update(txraft_client=client)

    def txraft_part(self, path: str) -> StandIn:
        return _Proxy(self.txraft_machine, self.txraft_client, path)

    def __getattr__(self, name: str) -> Any:
        if name == "close" and not self.txraft_path and not hasattr(class_of(self.txraft_machine), name):
            return self.txraft_client.close
        return super().__getattr__(name)

    def __reduce__(self) -> tuple[Any, ...]:
        return _Proxy, (self.txraft_machine, self.txraft_client, self.txraft_path)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.txraft_client.close()


@attrs.frozen
class _Method:
    """A command or query of a machine, with the client that calls it."""

    client: BlockingClient
    method: Callable[..., Any]

    def __call__(self, /, *args: Any, **kwargs: Any) -> object:
        return result_of(self.method, self.client.outcome(self.method, args, kwargs))


class _Client:
    """
    Does what the protocol object says, on one socket.

    Each process has its own connection and session. Otherwise, the servers would take a command of one process for a
    repeated one of the other, and not carry it out. Each call compares the process id, because some programs, such as
    uWSGI, fork without Python's hooks.
    """

    def __init__(self, servers: str, timeout_s: float, tls_dir: str | None, login: tuple[str, str] = ("", "")) -> None:
        self.servers = servers
        self.timeout_s = timeout_s
        self.tls = make_context(tls_dir)
        self.login = login
        self._tls_dir = tls_dir and os.path.abspath(tls_dir)
        self._locks: dict[int, threading.Lock] = {}
        self._socket: socket.socket | None = None
        self._unsent = b""
        self.is_closed = False
        self._begin()

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickled, (self.servers, self.timeout_s, self._tls_dir, self.login)

    def twin(self) -> _Client:
        """Return a client with the same settings, and a connection of its own."""
        twin = object.__new__(_Client)
        vars(twin).update(vars(self), _locks={}, _socket=None, is_closed=False)
        twin._begin()
        return twin

    def _begin(self) -> None:
        """Begin without a connection and a session."""
        # Held while the socket is closed, so that `wake` never hits a file that has got its number since.
        self._closing = threading.RLock()
        self._disconnect()
        self._protocol = ClientProtocol(self.servers, random.Random(), self.timeout_s, self.login)
        self._twins = Twins(self.servers, self.timeout_s, self._tls_dir, self.login, self._protocol)
        self._helping = self._twins.twin()
        if self.is_closed:
            self._protocol.close(monotonic())
            self._helping.close()
        self._caller = 0  # The thread whose call is under way.
        self._pid = os.getpid()

    def caller(self) -> Twin:
        """Return what makes the calls of helpers. They may wait for long, so they leave this connection to others."""
        if self._pid != os.getpid():
            with self._turn():
                pass
        return self._helping

    @property
    def _lock(self) -> threading.Lock:
        """The lock of this process. That of the parent may have been held at the fork."""
        return self._locks.setdefault(os.getpid(), threading.Lock())

    @contextlib.contextmanager
    def _turn(self) -> Iterator[None]:
        """
        Wait until no other thread uses the connection, and use it.

        :raises RuntimeError: this thread is in the middle of a call. To wait for its end would take for ever.
        """
        lock = self._lock
        if lock.locked() and self._caller == threading.get_ident() and self._pid == os.getpid():
            raise RuntimeError(
                "this interrupts another call of the same client; a signal handler needs a client of its own"
            )
        with lock:
            if self._pid != os.getpid():
                self._begin()
            yield

    def outcome(
        self,
        method: Callable[..., Any],
        args: Any,
        kwargs: Any,
        seen: bytes | None = None,
        limit: _Limit | None = None,
    ) -> bytes | Exception:
        """Call a method, and return its outcome. See `begin` for `seen`."""
        request = encode_call(method, args, kwargs)
        # The time that other threads' calls take counts, too. Else, without a server, each thread would wait for the
        # timeouts of all threads before it.
        began = monotonic()
        with self._turn():
            self._caller = threading.get_ident()
            call_id = begin(self._protocol, method, request, seen, began)
            try:
                return self._wait(call_id, limit)
            except BaseException:
                # Such as Ctrl-C. It may have come between any two steps.
                self._protocol.interrupted(monotonic())
                self._disconnect()
                raise
            finally:
                self._protocol.give_up(call_id)
                self._caller = 0

    def _wait(self, call_id: int, limit: _Limit | None) -> bytes | Exception:
        """Return the outcome of the only call."""
        while True:
            if limit is not None and limit.closed.is_set:
                self._protocol.expire(call_id, _CLOSED)
                self._protocol.interrupted(monotonic())
            elif limit is not None and monotonic() >= limit.deadline:
                self._protocol.end_late(call_id, limit.timeout_s)
            ready = self._protocol.ready(monotonic())
            if ready.disconnect:
                self._disconnect()
            # Also if the call is over: the protocol object takes it for sent.
            self._unsent += ready.data
            for ended_id, outcome in ready.outcomes:
                # An interrupted call may have left its outcome behind.
                if ended_id == call_id:
                    return outcome
            try:
                self._exchange(ready, limit)
            except TimeoutError:
                continue
            except OSError as error:
                # `wake` has broken the connection, and the server isn't to blame.
                if limit is None or not limit.closed.is_set:
                    self._protocol.disconnected(str(error), monotonic())

    def _exchange(self, ready: Ready, limit: _Limit | None) -> None:
        """Connect, send or receive. Wait until `ready.wake_at` at most."""
        wait_s = max(0.001, (ready.wake_at if limit is None else min(ready.wake_at, limit.deadline)) - monotonic())
        if ready.connect is not None:
            connection = _open(*ready.connect, wait_s)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._socket = connection if self.tls is None else self.tls.wrap_socket(connection)
            self._protocol.connected(monotonic())
        elif self._socket is None:
            # Looked up now, since gevent may have replaced it after the import.
            (time.sleep if limit is None else limit.closed.wait)(wait_s)
        elif self._unsent:
            self._socket.settimeout(wait_s)
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        else:
            self._socket.settimeout(wait_s)
            data = self._socket.recv(RECEIVE_BYTES)
            if not data:
                raise ConnectionError("the server has closed the connection")
            self._protocol.received(data, monotonic())

    def wake(self) -> None:
        """Break the connection from another thread, so that a call that waits for the server looks at its limit."""
        with self._closing, contextlib.suppress(OSError):
            if self._socket is not None:
                # Not the method of a TLS socket, which changes what the other thread is using.
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        with self._turn():
            self.is_closed = True
            self._helping.close()
            self._twins.close()
            self._protocol.close(monotonic())
            self._disconnect()

    def _disconnect(self) -> None:
        self._unsent = b""
        with self._closing:
            if self._socket is not None:
                self._socket.close()
                self._socket = None


class _Flag:
    """Like `threading.Event`, but a signal handler may set it while its own thread waits."""

    def __init__(self) -> None:
        self.is_set = False
        self._gate = threading.Lock()
        self._gate.acquire()

    def set(self) -> None:
        self.is_set = True
        with contextlib.suppress(RuntimeError):
            self._gate.release()

    def wait(self, seconds: float) -> bool:
        if not self.is_set and self._gate.acquire(timeout=min(max(0.0, seconds), threading.TIMEOUT_MAX)):
            # For the next thread that waits.
            self.set()
        return self.is_set


@attrs.frozen
class _Limit:
    """What ends a call of a twin before the client's timeout."""

    closed: _Flag
    timeout_s: float
    deadline: float


class Twins:
    """
    The connections of one client's twins. Each call borrows one, with its session. Any thread may use this.

    :param known: the client's own protocol object, which has learned the other servers.
    """

    def __init__(
        self, servers: str, timeout_s: float, tls_dir: str | None, login: tuple[str, str], known: ClientProtocol
    ) -> None:
        self._settings = servers, timeout_s, tls_dir and os.path.abspath(tls_dir), login
        self._known = known
        self._idle: list[_Client] = []
        self._backgrounds: dict[int, Background] = {}
        self._is_closed = False

    def twin(self) -> Twin:
        """See `Remote.twin`."""
        return Twin(self)

    def background(self) -> Background:
        """Return the client's thread in this process. A forked child lacks that of its parent."""
        pid = os.getpid()
        if pid not in self._backgrounds:
            self._backgrounds.setdefault(pid, Background(*self._settings, lambda: self._known))
        return self._backgrounds[pid]

    @contextlib.contextmanager
    def borrowed(self) -> Iterator[_Client]:
        """Use a client that no other thread uses."""
        try:
            client = self._idle.pop()
        except IndexError:
            client = _Client(*self._settings)
            client._protocol.learn_from(self._known)
        try:
            yield client
        finally:
            # The program's own client may never have been connected.
            self._known = client._protocol if client._protocol.knows_members else self._known
            self._idle.append(client)
            self._keep(0 if self._is_closed else MAX_IDLE)

    def close(self) -> None:
        """Keep no connection open from now on. Twins go on working, so that they can give back what they hold."""
        self._is_closed = True
        self._keep(0)

    def _keep(self, count: int) -> None:
        with contextlib.suppress(IndexError):
            while len(self._idle) > count:
                self._idle.pop(0).close()


class Twin:
    """A blocking `Caller`. It can be closed from another thread."""

    is_blocking = True
    is_asyncio = False

    def __init__(self, twins: Twins) -> None:
        self._twins = twins
        self._closed = _Flag()
        self._busy: set[_Client] = set()

    @property
    def is_closed(self) -> bool:
        """See `Remote`."""
        return self._closed.is_set

    async def outcome(
        self, method: Callable[..., Any], args: Any, kwargs: Any, seen: bytes | None, timeout_s: float | None
    ) -> bytes | Exception:
        """See `Caller`."""
        if self.is_closed:
            return Unavailable(_CLOSED)
        timeout_s = inf if timeout_s is None else timeout_s
        with self._twins.borrowed() as client:
            self._busy.add(client)
            try:
                return client.outcome(
                    method, args, kwargs, seen, _Limit(self._closed, timeout_s, monotonic() + timeout_s)
                )
            finally:
                self._busy.discard(client)

    async def sleep(self, seconds: float) -> None:
        """See `Remote`."""
        if self._closed.wait(seconds):
            raise Unavailable(_CLOSED)

    def seconds(self) -> float:
        """See `Remote`."""
        return monotonic()

    def twin(self) -> Twin:
        """See `Remote`."""
        return Twin(self._twins)

    def background(self) -> Background:
        """See `Twins`."""
        return self._twins.background()

    def close(self) -> None:
        """See `Remote`."""
        self._closed.set()
        # A client that has just gone to another call only has to connect again.
        for client in [*self._busy]:
            client.wake()


def _open(host: str, port: int, wait_s: float) -> socket.socket:
    """:raises OSError: no address of the host can be reached, or the time is over."""
    problem = OSError(f"{host} has no address")
    for address in in_random_order(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)):
        try:
            return socket.create_connection(address, wait_s)
        except TimeoutError:
            raise
        except OSError as error:
            problem = error
    raise problem


_unpickled_clients: dict[tuple[Any, ...], _Client] = {}


def _unpickled(*settings: Any) -> _Client:
    """Return an open client. A pool unpickles one for each task, and these shouldn't each open a session."""
    if settings not in _unpickled_clients or _unpickled_clients[settings].is_closed:
        _unpickled_clients[settings] = _Client(*settings)
    return _unpickled_clients[settings]
