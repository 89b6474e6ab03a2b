"""A client for Twisted."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any, Generic, TypeVar, cast

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.python.threadable import isInIOThread

from txraft.call_signatures import TIMEOUT_S, AnyClient, TwistedClient, typed_like
from txraft.client.blocking_pool import BlockingPool
from txraft.client.driver import Driver, Link, Start, decode_watch, result_of, rotate_addresses
from txraft.client.protocol import ClientSettings
from txraft.client.remote import LoopCaller, part_for
from txraft.net.tcp import host_endpoint, tune, why_lost, why_not_connected, write_now

M = TypeVar("M")
R = TypeVar("R")

_OTHER_THREAD = (
    "only the reactor's thread may call this; in other threads, use call_blocking of the server, "
    "twisted.internet.threads.blockingCallFromThread, or txraft.client.connect"
)


class DeferredClient(Generic[M]):
    """
    Calls the commands and queries of a typed machine.

        client = DeferredClient(reactor, Bank, "10.0.0.1:29921,10.0.0.2:29921")
        balance = await client.call(Bank.deposit, "ann", 20)

    Any number of calls may be in progress concurrently, and they may be executed in any order.

    :param machine: the class of the state machine that the servers run.
    :param servers: some of the cluster's servers. See `txraft.client.connect`, which also lists the errors that calls
        raise.
    :param timeout: how many seconds a call may take.
    :param tls_dir: the directory with this client's certificate. This, `user` and `password` are the same as for
        `connect`.
    :param spread: use one of the listed `servers`, chosen at random, instead of the leader. See `connect`.
    :raises ValueError: `servers` isn't a list of addresses, or a file in `tls_dir` can't be used.
    """

    def __init__(
        self,
        reactor: Any,
        machine: type[M],
        servers: str,
        timeout: float = TIMEOUT_S,
        tls_dir: str | None = None,
        user: str = "",
        password: str = "",
        *,
        spread: bool = False,
    ) -> None:
        self._reactor = reactor
        self._secure = _unchanged if tls_dir is None else _tls(tls_dir, reactor)
        clock = reactor.seconds, reactor.callLater, partial(reactor.callLater, 0)
        settings = ClientSettings(servers, timeout, tls_dir, (user, password), spread)
        self._driver = Driver(machine, settings, *clock, self._connect)
        self._machine = machine
        self._cluster = settings.cluster
        self._pool = BlockingPool(settings, self._driver.protocol)
        if not getattr(reactor, "running", True):
            # Don't bind the client to this process yet: twistd loads a .tac file, and then forks to become a daemon.
            self._driver.pid = None

    @typed_like(TwistedClient.call)
    def call(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> Deferred[R]:
        """
        Execute a command, or answer a query. Fires with the method's result, or fails with its exception.

        If you cancel the Deferred of a command, the command may still be executed.

        :param method: such as `Bank.deposit`, or `Shop.mails.put` for a part.
        :raises TypeError: the arguments are wrong.
        """
        if is_other_thread(self._reactor):
            raise RuntimeError(_OTHER_THREAD)
        driver = self._driver
        method = driver.methods[method]
        result: Deferred[R] = Deferred(lambda _: driver.give_up(call_id))
        call_id = driver.call(method, args, kwargs, partial(_fire, result, method))
        return result

    @typed_like(AnyClient.watch)
    async def watch(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> AsyncGenerator[R, None]:
        """
        Yield the result of a query now, and again whenever it has changed. For coroutines that Twisted runs.

        See `txraft.client.AsyncClient.watch`.
        """
        method, seen = self._driver.methods[method], b""
        while True:
            result, seen = decode_watch(method, await self._outcome(method, args, kwargs, seen))
            yield cast(R, result)

    @typed_like(AnyClient.part)
    def part(self, part: Any, /) -> Any:
        """Return an object with the helpers of a part. See `txraft.client.AsyncClient.part`."""
        return part_for(self._machine, part, caller_of(self))

    def _outcome(
        self, method: Any, args: Any, kwargs: Any, seen: bytes | None = None, timeout_s: float | None = None
    ) -> Deferred[bytes | Exception]:
        if is_other_thread(self._reactor):
            raise RuntimeError(_OTHER_THREAD)
        outcomes: Deferred[bytes | Exception] = Deferred(lambda _: self._driver.give_up(call_id))
        call_id = self._driver.call(method, args, kwargs, outcomes.callback, seen, timeout_s)
        return outcomes

    def close(self, why: str = "the client was closed") -> None:
        """Close the connection. Pending calls fail with the message `why`."""
        self._pool.close()
        self._driver.close(why)

    def _connect(self, link: Link, host: str, port: int) -> None:
        arrange = partial(rotate_addresses, turn=link.turn)
        endpoint = self._secure(host_endpoint(self._reactor, host, port, TIMEOUT_S, arrange))
        attempt = endpoint.connect(Factory.forProtocol(lambda: _Connection(link)))
        link.abort = attempt.cancel
        attempt.addErrback(lambda failure: link.lost(why_not_connected(failure.value)))


def _fire(deferred: Deferred[Any], method: Callable[..., Any], outcome: bytes | Exception) -> None:
    try:
        result = result_of(method, outcome)
    except Exception:
        deferred.errback()
    else:
        deferred.callback(result)


def caller_of(client: DeferredClient[Any]) -> LoopCaller:
    """Return the `Caller` through which helpers make calls with this client."""
    reactor, protocol = client._reactor, client._driver.protocol
    sleep = partial(deferLater, reactor)
    return LoopCaller(
        client._outcome, sleep, reactor.seconds, client._pool.caller, lambda: protocol.is_closed, is_asyncio=False
    )


def send_encoded(client: DeferredClient[Any], start: Start, timeout_s: float) -> Deferred[bytes | Exception]:
    """Make a call without the machine's class, as raftctl does. Fires with the outcome, or with the exception."""
    outcomes: Deferred[bytes | Exception] = Deferred(lambda _: client._driver.give_up(call_id))
    call_id = client._driver.send_encoded(start, outcomes.callback, timeout_s)
    return outcomes


def is_other_thread(reactor: Any) -> bool:
    """Return whether the reactor is known to run in another thread."""
    return bool(getattr(reactor, "_registerAsIOThread", False) and reactor.running and not isInIOThread())


def _unchanged(endpoint: IStreamClientEndpoint) -> IStreamClientEndpoint:
    return endpoint


def _tls(directory: str, reactor: Any) -> Callable[[IStreamClientEndpoint], IStreamClientEndpoint]:
    # Imported here, because clients that don't use TLS may not have the required packages.
    from txraft.net.tls import client_endpoints

    return client_endpoints(directory, reactor)


class _Connection(Protocol):
    transport: Any

    def __init__(self, link: Link) -> None:
        self._link = link
        self.dataReceived = link.received  # type: ignore[method-assign]

    def connectionMade(self) -> None:
        tune(self.transport)
        transport = self.transport
        self._link.made(partial(write_now, transport), transport.abortConnection, getattr(transport, "socket", None))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._link.lost(why_lost(reason), reason.value)
