"""The clients of `InMemory`. Calls and outcomes are encoded as on a socket, so a caller only ever gets copies."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable, Generator
from datetime import timedelta
from math import inf
from typing import Any, Self

import attrs

from txraft.client.aio import AsyncClient
from txraft.client.background import Background
from txraft.client.deadlines import Timed, untimed
from txraft.client.driver import Methods, OnOutcome, result_of
from txraft.client.protocol import ClientSettings
from txraft.client.remote import LoopCaller, part_for
from txraft.errors import Stopped, Unavailable
from txraft.parts.arguments import MAX_DURATION
from txraft.parts.jobs import working
from txraft.testing.memory.replica import Replica
from txraft.typed.calls.keys import key_for
from txraft.typed.calls.methods import encode_call
from txraft.util.home_loop import require_other_thread

Method = Callable[..., Any]
Outcome = bytes | Exception
Steps = Generator[float, None, Any]
"""
A generator for an operation that may have to wait.

It yields the maximum wait in seconds, and is resumed earlier if the state changes.
"""

_CLOSED = "the client was closed"
_STOPPED = "this server has stopped"


class Shared:
    """
    The state shared by all clients of one `InMemory`.

    :ivar turn: a lock that is held during each call, and while time passes. Without it, a worker could lose a job
        between its claim and its first renewal.
    """

    def __init__(self, replica: Replica, ends_idle_workers: bool) -> None:
        self.replica = replica
        self.ends_idle_workers = ends_idle_workers
        self.turn = threading.RLock()
        self._background: _Background | None = None

    def background(self) -> Background:
        """Return the background thread that renews leases, creating it on first use, since most tests need none."""
        with self.replica.lock:
            self._background = self._background or _Background(self.replica)
            return self._background

    def leases(self) -> set[object]:
        """Return an object for each lock and each job that a client holds."""
        keeper = self._background and self._background.keeper
        return {*keeper.kept} if keeper else set()

    def renew_leases(self, extra: timedelta) -> None:
        """
        Make the clients renew their leases, and wait for the results.

        :param extra: additional time for each lease. It replaces all the renewals that would be needed during that
            time.
        """
        background = self._background
        if background is None or not self.leases():
            return

        def renew() -> None:
            try:
                background.extra = extra
                background.keeper.renew_all()
            finally:
                background.extra = timedelta()

        background.run(renew)

    def give_back_prefetched(self) -> None:
        """
        Make workers return their prefetched jobs, as they would after a moment of real time. Nothing renews those.
        """
        if (background := self._background) is None:
            return
        for loop in [*working._unfinished]:
            if loop._keeper is background.keeper and loop._batch.is_pending:
                background.run(loop._batch.give_back)


class _Background(Background):
    """A real client's background thread and timers. Its calls go straight to the replica, so it never connects."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(ClientSettings("localhost", inf), lambda: self._driver.protocol)
        self._replica = replica
        self.extra = timedelta()  # See `Shared.renew_leases`.

    def run(self, function: Callable[[], object]) -> None:
        """Call `function` in the background thread, and wait until the calls that it makes have been answered."""
        is_done = threading.Event()

        def step() -> None:
            try:
                function()
            finally:
                # Those calls are scheduled as timers too, so this runs after them.
                self.call_later(0, is_done.set)

        self.call_later(0, step)
        is_done.wait()

    def call(self, method: Method, args: Any, timeout_s: float | None, on_outcome: OnOutcome) -> None:
        args = tuple(min(each + self.extra, MAX_DURATION) if isinstance(each, timedelta) else each for each in args)

        def make_call() -> None:
            try:
                outcome = self._replica.outcome(method, encode_call(method, args, {}), None)
            except (TypeError, RuntimeError) as error:
                outcome = error
            assert outcome is not None
            on_outcome(outcome)

        self.call_later(0, make_call)


class Client:
    """
    The in-memory counterpart of `txraft.client.blocking.BlockingClient`.

    It backs the proxy that `InMemory.connect` returns, and the other in-memory clients are built on it.
    """

    def __init__(self, shared: Shared, why_closed: str = _CLOSED) -> None:
        self.shared = shared
        self.is_closed = False
        self._replica = shared.replica
        self._why_closed = why_closed

    def clone(self) -> Client:
        return Client(self.shared)

    def caller(self) -> BlockingCaller:
        return BlockingCaller(self)

    def close(self) -> None:
        self.is_closed = True
        self._replica.notify()

    def outcome(
        self, method: Method, args: Any, kwargs: Any, seen: bytes | None = None, timeout_s: float | None = None
    ) -> Outcome:
        outcome: Outcome = self.block(self.calling(method, args, kwargs, seen, timeout_s))
        return outcome

    def calling(self, method: Method, args: Any, kwargs: Any, seen: bytes | None, timeout_s: float | None) -> Steps:
        """Call a method on the replica, as a `Steps` generator that returns the outcome. Only a watch ever waits."""
        key_name, method = method.key if type(method) is Timed else b"", untimed(method)
        request = encode_call(method, args, kwargs)
        key = key_for(key_name, method, args, kwargs, request) if key_name else None
        end = inf if timeout_s is None else self._replica.seconds() + timeout_s
        while not self.is_closed:
            with self.shared.turn:
                outcome = self._replica.outcome(method, request, seen, key)
            if outcome is not None:
                return outcome
            if (left_s := end - self._replica.seconds()) <= 0:
                return TimeoutError("the query didn't return the awaited result in time")
            yield left_s
        return Unavailable(self._why_closed)

    def sleeping(self, seconds: float) -> Steps:
        """
        Wait for `seconds` of real or simulated time, as a `Steps` generator.

        :raises Unavailable: the client is closed.
        """
        end = self._replica.seconds() + seconds
        while not self.is_closed:
            if (left_s := end - self._replica.seconds()) <= 0:
                return
            yield left_s
        raise Unavailable(self._why_closed)

    def block(self, steps: Steps) -> Any:
        """Run a `Steps` generator to completion, blocking this thread while it waits, and return its result."""
        # Unlike an event, this queue may be used by a signal handler.
        changes: queue.SimpleQueue[None] = queue.SimpleQueue()
        with self._replica.listening(lambda: changes.put(None)):
            while True:
                try:
                    limit_s = next(steps)
                except StopIteration as stop:
                    return stop.value
                with contextlib.suppress(queue.Empty):
                    changes.get(timeout=min(limit_s, threading.TIMEOUT_MAX))

    async def wait(self, steps: Steps) -> Any:
        """Run a `Steps` generator to completion on the running asyncio loop, and return its result."""
        loop, has_changed = asyncio.get_running_loop(), asyncio.Event()

        def listener() -> None:
            # A test may close its loop while a task still waits.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(has_changed.set)

        # Yield to the event loop, because other tasks also get to run during a real call.
        await asyncio.sleep(0)
        with self._replica.listening(listener):
            while True:
                has_changed.clear()
                try:
                    limit_s = next(steps)
                except StopIteration as stop:
                    return stop.value
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(None if limit_s == inf else limit_s):
                        await has_changed.wait()


class BlockingCaller:
    """The blocking `txraft.client.remote.Caller` for an in-memory client."""

    is_blocking = True
    is_asyncio = False

    def __init__(self, client: Client) -> None:
        self._client = client
        self.ends_idle_workers = client.shared.ends_idle_workers
        self.seconds = client.shared.replica.seconds
        self.close = client.close
        self.background = client.shared.background

    @property
    def is_closed(self) -> bool:
        return self._client.is_closed

    async def outcome(
        self, method: Method, args: Any, kwargs: Any, seen: bytes | None, timeout_s: float | None
    ) -> Outcome:
        return self._client.outcome(method, args, kwargs, seen, timeout_s)

    async def sleep(self, seconds: float) -> None:
        self._client.block(self._client.sleeping(seconds))

    def twin(self) -> BlockingCaller:
        return BlockingCaller(self._client.clone())


@attrs.frozen
class _LoopCaller(LoopCaller):
    ends_idle_workers: bool = False


class Server(AsyncClient[Any]):
    """Stands in for `txraft.AsyncServer` and for `AsyncClient`. It works without `async with`, too."""

    def __init__(self, shared: Shared, machine: Any) -> None:
        self._machine = machine
        self._methods = Methods(machine)
        self._client = Client(shared, _STOPPED)
        self._entered: asyncio.AbstractEventLoop | None = None
        self._open_blocks = 0

    async def __aenter__(self) -> Self:
        if self._client.is_closed:
            self._client = Client(self._client.shared, _STOPPED)
        if self._entered is not None and self._entered.is_closed():
            self._open_blocks = 0
        self._entered = asyncio.get_running_loop()
        self._open_blocks += 1
        return self

    async def __aexit__(self, *_: object) -> None:
        self._open_blocks = max(0, self._open_blocks - 1)
        if not self._open_blocks:
            self._client.close()

    @property
    def node(self) -> Any:
        """Always raise `AttributeError`, because an in-memory server has no Raft node."""
        raise AttributeError("a server in memory has no node; test this with txraft.serve and a data directory")

    def call_blocking(self, method: Method, /, *args: Any, **kwargs: Any) -> Any:
        """See `txraft.AsyncServer.call_blocking`."""
        require_other_thread(self._entered)
        method = self._methods[method]
        return result_of(method, self._running().outcome(method, args, kwargs))

    def part(self, part: Any, /) -> Any:
        """See `AsyncClient.part`."""
        client = self._running()
        caller = _LoopCaller(
            outcome=lambda *call: client.wait(client.calling(*call)),
            sleep=lambda seconds: client.wait(client.clone().sleeping(seconds)),
            seconds=client.shared.replica.seconds,
            twin=client.caller().twin,
            has_ended=lambda: client.is_closed,
            is_asyncio=True,
            ends_idle_workers=client.shared.ends_idle_workers,
        )
        return part_for(self._machine, part, caller)

    async def when_failed(self) -> Any:
        """Wait for ever, since this server never fails."""
        await asyncio.Event().wait()

    async def _outcome(
        self, method: Any, args: Any, kwargs: Any, seen: bytes | None = None, timeout_s: float | None = None
    ) -> Outcome:
        client = self._running()
        outcome: Outcome = await client.wait(client.calling(method, args, kwargs, seen, timeout_s))
        return outcome

    def _running(self) -> Client:
        if self._client.is_closed:
            raise Stopped(_STOPPED)
        return self._client
