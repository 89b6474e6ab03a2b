"""Lets other threads, and their event loops, make calls with a driver that belongs to one event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

from txraft.client.driver import Driver, OnOutcome
from txraft.util.home_loop import HomeLoop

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


async def outcome_on(
    home: HomeLoop,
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
    if asyncio.get_running_loop() is not home.loop:
        home.require_running()
        call = ThreadCall(driver, home.loop.call_soon_threadsafe, method, args, kwargs, seen, timeout_s)
        return await call.outcome()
    future: asyncio.Future[bytes | Exception] = asyncio.Future(loop=home.loop)
    call_id = driver.call(method, args, kwargs, future.set_result, seen, timeout_s)
    try:
        return await future
    except BaseException:
        # The task was cancelled.
        driver.give_up(call_id)
        raise
