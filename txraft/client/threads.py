"""Lets other threads, and their event loops, make calls with a driver that belongs to one event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
from collections.abc import Callable, Coroutine
from queue import SimpleQueue
from typing import Any, TypeVar

from txraft.client.driver import FORKED, Driver, OnOutcome
from txraft.errors import Stopped

R = TypeVar("R")

CallFromThread = Callable[[Callable[[], None]], object]
Outcomes = SimpleQueue[bytes | Exception]


class ThreadCall:
    """
    A call made from a thread other than the driver's. It gets an outcome even if the event loop ends before it starts.

    :param call_from_thread: calls a function in the driver's thread.
    :param call: the arguments of `Driver.call`, without `on_outcome`.
    """

    def __init__(self, driver: Driver, call_from_thread: CallFromThread, *call: Any) -> None:
        self._driver, self._call_from_thread, self._call = driver, call_from_thread, call
        self._id: int | None = None

    def block(self, outcomes: Outcomes | None = None, limit_s: float | None = None) -> bytes | Exception:
        """
        Make the call, and block until it has an outcome. The caller can abort it by putting an error into `outcomes`.

        :raises Empty: `limit_s` has expired. This limit is needed because the driver's timers don't run while its
            thread is blocked.
        """
        outcomes, outcome = outcomes or SimpleQueue(), None
        try:
            self._send(outcomes.put)
            outcome = outcomes.get(timeout=limit_s)
            return outcome
        finally:
            if not isinstance(outcome, bytes):
                self._in_driver(self._give_up)

    async def outcome(self) -> bytes | Exception:
        """Make the call, and await its outcome on the currently running event loop."""
        future: concurrent.futures.Future[bytes | Exception] = concurrent.futures.Future()
        future.set_running_or_notify_cancel()
        self._send(future.set_result)
        try:
            return await asyncio.wrap_future(future)
        except BaseException:
            self._in_driver(self._give_up)
            raise

    def _send(self, on_outcome: OnOutcome) -> None:
        self._driver.tell_when_closed(self, on_outcome)
        self._in_driver(self._begin)

    def _in_driver(self, step: Callable[[], None]) -> None:
        try:
            self._call_from_thread(step)
        except RuntimeError:
            # The loop is closed. If the driver was closed first, that has already failed the call.
            if not self._driver.protocol.is_closed:
                raise

    def _begin(self) -> None:
        if on_outcome := self._driver.close_callbacks.pop(self, None):
            method, args, kwargs, *limits = self._call
            try:
                self._id = self._driver.call(method, args, kwargs, on_outcome, *limits)
            except Exception as error:
                on_outcome(error)

    def _give_up(self) -> None:
        self._driver.close_callbacks.pop(self, None)
        if self._id is not None:
            self._driver.give_up(self._id)


class HomeLoop:
    """Remembers the event loop and process in which it was created, so that other threads can run work on that loop."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._pid = os.getpid()

    @property
    def is_forked(self) -> bool:
        """Whether the current process is a fork of the one that owns the loop."""
        return self._pid != os.getpid()

    async def run(self, work: Callable[..., Coroutine[Any, Any, R]], *arguments: Any) -> R:
        """Run a coroutine function on the home loop, and await its result on the currently running loop."""
        if asyncio.get_running_loop() is self.loop:
            return await work(*arguments)
        self.require_running()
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
        """
        Make a call with a driver on the home loop, and await its outcome on the currently running loop. See
        `Driver.call`.
        """
        if asyncio.get_running_loop() is not self.loop:
            self.require_running()
            call = ThreadCall(driver, self.loop.call_soon_threadsafe, method, args, kwargs, seen, timeout_s)
            return await call.outcome()
        future: asyncio.Future[bytes | Exception] = asyncio.Future(loop=self.loop)
        call_id = driver.call(method, args, kwargs, future.set_result, seen, timeout_s)
        try:
            return await future
        except BaseException:
            # The task was cancelled.
            driver.give_up(call_id)
            raise

    def require_may_block(self) -> None:
        """
        Check that the current thread may block while it waits for the home loop.

        :raises RuntimeError: this is the home loop's own thread. See also `require_running`.
        """
        require_other_thread(self.loop)
        self.require_running()

    def require_running(self) -> None:
        """Raise `Stopped` if the home loop isn't running, or `RuntimeError` in a forked child."""
        if self.is_forked:
            raise RuntimeError(FORKED)
        if not self.loop.is_running():
            raise Stopped(
                "this client or server has ended, or the event loop that entered it isn't running; call it inside of "
                "its `with` or `async with`, while that loop runs"
            )


def require_other_thread(loop: asyncio.AbstractEventLoop | None) -> None:
    """Raise `RuntimeError` if the current thread is running `loop`, because a blocking call would then deadlock."""
    try:
        running = asyncio.get_running_loop()
    except RuntimeError:
        return
    if running is loop:
        raise RuntimeError("call_blocking would block the event loop for ever; in `async def`, use `await call`")
