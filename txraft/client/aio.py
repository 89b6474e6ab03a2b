"""A client for asyncio."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import ssl
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Any, Generic, TypeVar, cast

from txraft.call_signatures import TIMEOUT_S, AnyClient, AsyncioClient, typed_like
from txraft.client.blocking_connection import RECEIVE_BYTES
from txraft.client.blocking_pool import BlockingPool
from txraft.client.connection import SERVER_CLOSED
from txraft.client.driver import Driver, Link, Methods, decode_watch, result_of, rotate_addresses
from txraft.client.protocol import ClientSettings
from txraft.client.remote import LoopCaller, part_for
from txraft.client.threads import outcome_on
from txraft.net.client_tls import Encryption, make_context
from txraft.net.lookups import begin_lookup
from txraft.util.home_loop import HomeLoop

M = TypeVar("M")
R = TypeVar("R")

_OTHER_LOOP = (
    "this client is open in `async with` on another event loop; create one AsyncClient for each event loop, or use "
    "txraft.client.connect. See docs/clients.md#asyncio-and-twisted"
)


class AsyncClient(Generic[M]):
    """
    Calls the commands and queries of a typed machine.

        async with AsyncClient(Bank, "10.0.0.1:29921,10.0.0.2:29921") as client:
            await client.call(Bank.deposit, "ann", 20)

    Any number of calls may be in progress concurrently, and they may be executed in any order. Other threads may make
    calls too, from their own event loops.

    Overlapping `async with` blocks share one connection, which the last block closes. They must run on the same event
    loop: entering the client on a second loop while the first one is running raises `RuntimeError`.

    :param machine: the class of the state machine that the servers run.
    :param servers: some of the cluster's servers. See `txraft.client.connect`, which also lists the errors that calls
        raise.
    :param timeout: how many seconds a call may take.
    :param tls_dir: the directory with this client's certificate. This, `user` and `password` are the same as for
        `connect`.
    :param spread: use one of the listed `servers`, chosen at random, instead of the leader. See `connect`.
    """

    def __init__(
        self,
        machine: type[M],
        servers: str,
        timeout: float = TIMEOUT_S,
        tls_dir: str | None = None,
        user: str = "",
        password: str = "",
        *,
        spread: bool = False,
    ) -> None:
        self._machine = machine
        self._settings = ClientSettings(servers, timeout, tls_dir, (user, password), spread)
        self._tls = make_context(tls_dir)
        self._methods = Methods(machine)
        self._driver: Driver | None = None
        self._attempts: set[asyncio.Task[None]] = set()
        self._open_blocks = 0
        # Reentrant, because the garbage collector may end the block of an abandoned task at any time.
        self._blocks_lock = threading.RLock()

    async def __aenter__(self) -> AsyncClient[M]:
        with self._blocks_lock:
            is_open = self._open_blocks > 0 and not self._home.is_forked
            if is_open and self._home.loop is asyncio.get_running_loop():
                self._open_blocks += 1
            elif is_open and self._home.loop.is_running():
                raise RuntimeError(_OTHER_LOOP)
            else:
                # A connection of a parent process, or of a loop that has stopped, can't be shared.
                self._open()
                self._open_blocks = 1
        return self

    def _open(self) -> None:
        self._home: HomeLoop = HomeLoop()
        loop = self._home.loop
        self._driver = Driver(self._machine, self._settings, loop.time, loop.call_later, loop.call_soon, self._connect)
        self._pool = BlockingPool(self._settings, self._driver.protocol)

    async def __aexit__(self, *_: object) -> None:
        assert self._driver is not None
        with self._blocks_lock:
            self._open_blocks -= 1
            if self._open_blocks <= 0:
                self._driver.close()
                self._pool.close()

    @typed_like(AsyncioClient.call)
    async def call(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
        """
        Execute a command, or answer a query. Return the method's result, or raise its exception.

        If you cancel the call of a command, it may still be executed.

        :param method: such as `Bank.deposit`, or `Shop.mails.put` for a part.
        """
        method = self._methods[method]
        result: R = result_of(method, await self._outcome(method, args, kwargs))
        return result

    @typed_like(AnyClient.watch)
    async def watch(self, method: Callable[..., R], /, *args: Any, **kwargs: Any) -> AsyncGenerator[R, None]:
        """
        Yield the result of a query now, and again whenever it changes.

            async for balance in client.watch(Bank.balance, "ann"):
                print(balance)

        The latest result is always delivered. Intermediate results may be skipped, but are never reordered. If the
        query raises an exception, so does this generator. `Unavailable` means that for `timeout` seconds, no server
        could tell whether the result had changed. Either error ends the watch.

        If this client's class has a higher `version` that adds the query, the watch first waits for the switch.

        :param method: such as `Bank.balance`.
        """
        method, seen = self._methods[method], b""
        while True:
            result, seen = decode_watch(method, await self._outcome(method, args, kwargs, seen))
            # No request is pending while the caller handles the result, so a slow caller costs nothing and may stop
            # here.
            yield cast(R, result)

    @typed_like(AnyClient.part)
    def part(self, part: Any, /) -> Any:
        """
        Return an object with the helpers of a part.

            async with client.part(Shop.locks).hold("report"):
                ...

        :param part: such as `Shop.locks`. For the helpers of the machine itself, pass its class.
        """
        assert self._driver is not None, "use the client in `async with`"
        protocol = self._driver.protocol
        caller = LoopCaller(
            self._outcome, asyncio.sleep, time.monotonic, self._pool.caller, lambda: protocol.is_closed, is_asyncio=True
        )
        return part_for(self._machine, part, caller)

    def _outcome(
        self, method: Any, args: Any, kwargs: Any, seen: bytes | None = None, timeout_s: float | None = None
    ) -> Awaitable[bytes | Exception]:
        assert self._driver is not None, "use the client in `async with`"
        return outcome_on(self._home, self._driver, method, args, kwargs, seen, timeout_s)

    def _connect(self, link: Link, host: str, port: int) -> None:
        attempt = asyncio.ensure_future(_connect(link, host, port, self._tls))
        link.abort = attempt.cancel
        # asyncio doesn't keep a strong reference to a task.
        self._attempts.add(attempt)
        attempt.add_done_callback(self._attempts.discard)


async def _connect(link: Link, host: str, port: int, tls: ssl.SSLContext | None) -> None:
    loop, problem = asyncio.get_running_loop(), OSError(f"{host} has no address")
    try:
        found = rotate_addresses(await _find_addresses(host, port), link.turn)
    except OSError as error:
        found, problem = [], error
    make_connection = partial(_Connection, link) if tls is None else partial(_EncryptedConnection, link, tls)
    for address in found:
        try:
            await loop.create_connection(make_connection, *address)
            return
        except OSError as error:
            problem = error
    link.lost(str(problem), problem)


async def _find_addresses(host: str, port: int) -> list[tuple[str, int]]:
    lookup, done = begin_lookup(host, port), asyncio.Event()
    if wait_s := lookup.wait_s(TIMEOUT_S):
        lookup.when_done(partial(asyncio.get_running_loop().call_soon_threadsafe, done.set))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await done.wait()
    return lookup.addresses()


class _Connection(asyncio.BufferedProtocol):
    """
    An asyncio protocol with a reusable buffer. Otherwise asyncio allocates 256 KiB per reply, costing three system
    calls.
    """

    def __init__(self, link: Link) -> None:
        self._link = link
        # Unlike a bytearray, an anonymous mapping only uses memory for the pages that replies actually fill.
        self._buffer = memoryview(mmap.mmap(-1, RECEIVE_BYTES, access=mmap.ACCESS_COPY))

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._link.received(self._buffer[:nbytes].tobytes())

    # The transports of uvloop aren't subclasses of asyncio's.
    def connection_made(self, transport: Any) -> None:
        self._link.made(transport.write, transport.abort, transport.get_extra_info("socket"))

    def connection_lost(self, error: Exception | None) -> None:
        self._link.lost(str(error or SERVER_CLOSED), error)


class _EncryptedConnection(_Connection):
    """A connection with its own TLS layer, because asyncio's makes a dozen calls per reply and allocates 256 KiB."""

    def __init__(self, link: Link, tls: ssl.SSLContext) -> None:
        super().__init__(link)
        self._encryption = Encryption(tls)
        self._error: ssl.SSLError | None = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._link.abort = transport.abort
        self.buffer_updated(0)

    def buffer_updated(self, nbytes: int) -> None:
        encryption, received = self._encryption, self._buffer[:nbytes]
        try:
            if not encryption.is_ready:
                encryption.shake_hands(received, self._transport.write)
                if not encryption.is_ready:
                    return
                self._link.made(self._write, self._transport.abort)
                received = received[:0]
            data = encryption.decrypt(received)
        except ssl.SSLError as error:
            self._fail(error)
            return
        if data:
            self._link.received(data)
        if encryption.has_ended:
            self._transport.abort()

    def _write(self, data: bytes) -> None:
        try:
            self._transport.write(self._encryption.encrypt(data))
        except ssl.SSLError as error:
            self._fail(error)

    def _fail(self, error: ssl.SSLError) -> None:
        self._error = self._error or error
        self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(self._error or error)
