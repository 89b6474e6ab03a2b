"""Lets other threads, and their event loops, use what belongs to one loop of asyncio."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from queue import SimpleQueue
from typing import Any, TypeVar

from txraft.client.driver import FORKED, Driver, OnOutcome
from txraft.errors import Stopped

R = TypeVar("R")


class HomeLoop:
    """The event loop that runs now, in this process."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._pid = os.getpid()

    @property
    def is_forked(self) -> bool:
        """Whether this is another process."""
        return self._pid != os.getpid()

    async def run(self, work: Callable[..., Coroutine[Any, Any, R]], *arguments: Any) -> R:
        """Do something on the home loop, and wait for it on the loop that runs now."""
        if asyncio.get_running_loop() is self.loop:
            return await work(*arguments)
        self._require_running()
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work(*arguments), self.loop))

    async def outcome(
        self,
        driver: Driver,
        method: Callable[..., Any],
        args: Any,
        kwargs: Any,
        seen: bytes | None = None,
        timeout_s: float | None = None,
    ) -> bytes | Exception:
        """Make a call with a driver of the home loop, and wait for it on the loop that runs now. See `Driver.call`."""
        if asyncio.get_running_loop() is not self.loop:
            return await self.run(self.outcome, driver, method, args, kwargs, seen, timeout_s)
        future: asyncio.Future[bytes | Exception] = asyncio.Future(loop=self.loop)
        call_id = driver.call(method, args, kwargs, future.set_result, seen, timeout_s)
        try:
            return await future
        except BaseException:
            # The task was cancelled.
            driver.give_up(call_id)
            raise

    def block(self, start: Callable[[OnOutcome], object]) -> bytes | Exception:
        """
        Let `start` begin a call on the home loop, and block this thread until the call has its outcome.

        :raises RuntimeError: this is the thread of the home loop.
        """
        require_other_thread(self.loop)
        self._require_running()
        outcomes: SimpleQueue[bytes | Exception] = SimpleQueue()

        def begin() -> None:
            try:
                start(outcomes.put)
            except Exception as error:
                outcomes.put(error)

        self.loop.call_soon_threadsafe(begin)
        return outcomes.get()

    def _require_running(self) -> None:
        if self.is_forked:
            raise RuntimeError(FORKED)
        if not self.loop.is_running():
            raise Stopped("the event loop of this client or server has ended; call it inside of its `async with`")


def require_other_thread(loop: asyncio.AbstractEventLoop | None) -> None:
    """:raises RuntimeError: this thread runs the loop, so a call that blocks it would never end."""
    try:
        running = asyncio.get_running_loop()
    except RuntimeError:
        return
    if running is loop:
        raise RuntimeError("call_blocking would block the event loop for ever; in `async def`, use `await call`")
