"""The client that an embedded server creates for a typed class."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from functools import partial
from queue import SimpleQueue
from typing import Any

import attrs
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.python.failure import Failure

from txraft.client.deferred import DeferredClient, caller_of, is_other_thread
from txraft.client.driver import decode_watch, result_of
from txraft.client.embedded.blocking import BlockingCalls
from txraft.client.embedded.direct import CallSoon, OwnPort
from txraft.client.remote import part_for
from txraft.client.threads import ThreadCall, outcome_on
from txraft.frontend import ConnectionFactory
from txraft.node import RaftNode
from txraft.util.home_loop import HomeLoop
from txraft.util.real_time import monotonic


class OwnClient(DeferredClient[Any]):
    """
    A `DeferredClient` that prefers the server in its own process, and that threads and asyncio can use, too.

    :param address: the host:port of that server's client port.
    """

    def __init__(
        self, reactor: Any, machine: Any, address: str, timeout_s: float, tls_dir: str | None, user: str, password: str
    ) -> None:
        super().__init__(reactor, machine, address, timeout_s, tls_dir, user, password)
        self._address, self._timeout_s = address, timeout_s
        self._call_next: CallSoon | None = None

    def use_loop(self, loop: asyncio.AbstractEventLoop, call_next: CallSoon) -> None:
        """Schedule work directly on the asyncio loop behind the reactor. See `OwnPort.attach` for `call_next`."""
        self._driver.call_soon, self._driver.seconds, self._call_next = loop.call_soon, monotonic, call_next

    def attach(self, node: RaftNode, factory: ConnectionFactory, accepting: Deferred[None]) -> None:
        """Reach the server in memory from now on. See `OwnPort`."""
        OwnPort(node, factory, self._address, accepting).attach(self._driver, self._call_next)

    @property
    def knows_other_servers(self) -> bool:
        """Whether earlier calls have taught this client the address of another server."""
        return len(self._cluster.members) > 1

    async def give_back(self) -> None:
        """Let the helpers give back what they hold, such as prefetched jobs, because the server is about to stop."""
        (background := self._pool.background()).has_stopped_server = True
        for give_back in [*background.before_stop]:
            await give_back()

    # -- from a thread, while a Twisted reactor runs the server

    def block_on(self, call: Callable[[], Any]) -> Any:
        """
        Run `call` in the reactor's thread, and block until its Deferred has fired, or this client is closed.

        :raises RuntimeError: called on the reactor's thread.
        """
        if not is_other_thread(self._reactor):
            raise RuntimeError("call_blocking needs a reactor that runs in another thread; use `call` here")
        results: SimpleQueue[Any] = SimpleQueue()

        def begin() -> None:
            if self._driver.close_callbacks.pop(results, None):
                maybeDeferred(call).addBoth(results.put)

        # The reactor may end before it runs `begin`.
        self._driver.tell_when_closed(results, lambda error: results.put(Failure(error)))
        self._reactor.callFromThread(begin)
        if isinstance(result := results.get(), Failure):
            result.raiseException()
        return result

    # -- from any thread or event loop, while the asyncio loop `home` runs the server

    async def call_on(self, home: HomeLoop, method: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Execute a command or a query."""
        driver = self._driver
        method = driver.methods[method]
        return result_of(method, await outcome_on(home, driver, method, args, kwargs))

    def call_from_thread(self, method: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Execute a command or a query, and block for its result."""
        driver = self._driver
        method = driver.methods[method]
        return result_of(method, ThreadCall(driver, self._reactor.callFromThread, method, args, kwargs).block())

    async def watch_on(
        self, home: HomeLoop, method: Callable[..., Any], args: Any, kwargs: Any
    ) -> AsyncGenerator[Any, None]:
        """Yield the result of a query now, and again whenever it has changed."""
        method, seen = self._driver.methods[method], b""
        while True:
            result, seen = decode_watch(method, await outcome_on(home, self._driver, method, args, kwargs, seen))
            yield result

    def part_on(self, home: HomeLoop, part: Any) -> Any:
        """Return an object with the helpers of a part, as coroutines for asyncio."""
        outcome = partial(outcome_on, home, self._driver)
        caller = attrs.evolve(caller_of(self), outcome=outcome, sleep=asyncio.sleep, is_asyncio=True)
        return part_for(self._machine, part, caller)

    def blocking(self, home: HomeLoop) -> BlockingCalls:
        """Return the calls of a plain `with serve(...)`, which time out even if the server's thread is blocked."""
        return BlockingCalls(self, home, self._timeout_s)
