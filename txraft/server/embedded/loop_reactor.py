"""The Twisted reactor for a server that is embedded in an asyncio program."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, TypeVar, cast

import msgspec
from twisted.internet.asyncioreactor import AsyncioSelectorReactor
from twisted.internet.base import DelayedCall, ReactorBase
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionFdescWentAway
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.net.tcp import disconnect
from txraft.util.patches import SharedPatch
from txraft.util.real_time import is_fake, monotonic

R = TypeVar("R")

_log = Logger()


def run_in_new_thread(function: Callable[[], R]) -> asyncio.Future[R]:
    """
    Run a function in a new thread, and return a future for its result.

    If no thread can be started, as in Python 3.12 during shutdown, the function runs in this thread. An executor won't
    do: it accepts no work once the main thread has returned, and the loop's default executor may be busy.
    """
    outcome: Future[R] = Future()
    outcome.set_running_or_notify_cancel()

    def work() -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:
            outcome.set_exception(error)

    try:
        threading.Thread(target=work, name="txraft-beside-loop").start()
    except RuntimeError:
        work()
    return asyncio.wrap_future(outcome)


async def outcome_of(begin: Callable[[], Deferred[R]]) -> R:
    """Call `begin`, and await its Deferred in asyncio. If the task is cancelled, so is the Deferred."""
    # Wrap the outcome in a tuple, because a future rejects some exceptions, such as StopIteration.
    outcome: Any
    [outcome] = await begin().addBoth(lambda outcome: (outcome,)).asFuture(asyncio.get_running_loop())
    if isinstance(outcome, Failure):
        outcome.raiseException()
    return cast(R, outcome)


@SharedPatch
def _keep_clock_running(loop: Any) -> Iterator[None]:
    """
    Patch an asyncio loop's clock, so that its timers still fire while a test freezes time with freezegun.

    A loop that has its own clock is left unchanged.
    """
    # Continue from the frozen time, so that pending timers keep their delays.
    shift_s: float = loop.time() - monotonic() if is_fake(time.monotonic) else 0.0

    def seconds() -> float:
        return monotonic() + shift_s

    if "freezegun" in sys.modules and getattr(loop.time, "__func__", None) is asyncio.BaseEventLoop.time:
        loop.time = seconds
    yield
    if loop.time is seconds:
        del loop.time


class _Next(msgspec.Struct):
    """A cancellable call that is scheduled to run right after the current event. See `LoopReactor.call_next`."""

    function: Callable[[], None] | None

    def cancel(self) -> None:
        self.function = None


class LoopReactor(AsyncioSelectorReactor):
    """
    A Twisted reactor on an asyncio loop that is already running, and that belongs to the program.

    It isn't installed as the global reactor. So each server can have its own, on any loop, and alongside any other
    reactor.

    Each timer maps directly to an asyncio timer. That saves time: Twisted's class would first sort it into its own
    heap, and a single write needs several timers.
    """

    _registerAsIOThread = False

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._timers: dict[DelayedCall, asyncio.Handle] = {}
        self._next: list[_Next] | None = None  # The calls to run after the current event; None between events.
        super().__init__(loop)
        self.startRunning(installSignalHandlers=False)
        self._restore_clock = _keep_clock_running(loop)

    def installWaker(self) -> None:
        """Do nothing: asyncio wakes up by itself."""

    # -- events: a socket is readable, a timer is due, or another thread has scheduled a call

    def _handle(self, function: Callable[..., object], *arguments: Any) -> None:
        following = self._next = []
        try:
            function(*arguments)
        except KeyboardInterrupt:
            raise
        except BaseException:
            # Catch everything, because asyncio would end the program on a `SystemExit`.
            _log.failure("unexpected error in the server's reactor")
        finally:
            self._next = None
            for each in following:
                if each.function is not None:
                    each.function()

    def call_next(self, function: Callable[[], None]) -> _Next | asyncio.Handle:
        """
        Call a function right after the current event, saving an event loop turn. Outside an event, use the next turn.
        """
        if self._next is None:
            return self.loop.call_soon(function)
        self._next.append(call := _Next(function))
        return call

    def addReader(self, reader: Any) -> None:
        """
        Watch a socket for reading, bypassing Twisted's callback, which sets up a legacy log context for each read.
        """
        super().addReader(reader)
        # epoll refuses a regular file. Twisted polls that itself.
        with contextlib.suppress(PermissionError):
            self.loop.add_reader(reader.fileno(), self._handle, self._read, reader)

    def _read(self, reader: Any) -> None:
        try:
            why = ConnectionFdescWentAway() if reader.fileno() == -1 else reader.doRead()
        except Exception as error:
            _log.failure("closing a connection after an unexpected error")
            why = error
        if why:
            disconnect(self, reader, why, is_reading=True)

    def callFromThread(self, f: Callable[..., Any], *args: Any, **kwargs: Any) -> None:  # type: ignore[override]
        """Call a function in the loop's thread, in its next turn. Twisted's own method takes two turns."""
        self.loop.call_soon_threadsafe(self._handle, partial(f, *args, **kwargs))

    # -- timers

    def callLater(self, delay: float, callable: Callable[..., Any], *args: Any, **kwargs: Any) -> DelayedCall:
        """Call a function after `delay` seconds. Calls without a delay run in the next turn, in their order."""
        call = DelayedCall(self.seconds() + delay, callable, args, kwargs, self._cancel, self._move, self.seconds)
        if delay:
            self._timers[call] = self.loop.call_later(delay, self._expire, call)
        else:
            self._timers[call] = self.loop.call_soon(self._expire, call)
        return call

    def _expire(self, call: DelayedCall) -> None:
        if call.time + call.delayed_time > self.seconds():
            # `reset` has postponed the call, or the loop has rounded the time down, as uvloop does.
            self._move(call)
            return
        del self._timers[call]
        call.called = 1
        self._handle(partial(call.func, *call.args, **call.kw))

    def _move(self, call: DelayedCall) -> None:
        self._timers[call].cancel()
        call.activate_delay()
        self._timers[call] = self.loop.call_later(call.time - self.seconds(), self._expire, call)

    def _cancel(self, call: DelayedCall) -> None:
        self._timers.pop(call).cancel()

    def getDelayedCalls(self) -> list[Any]:
        """Return the timers that have neither expired nor been cancelled."""
        return [*self._timers]

    # -- shutdown

    def crash(self) -> None:
        """Mark this reactor as stopped, but leave the program's asyncio loop running."""
        ReactorBase.crash(self)

    async def close(self) -> None:
        """Drop all timers and connections, and end all threads."""
        for call in self.getDelayedCalls():
            call.cancel()
        self.disconnectAll()
        self._restore_clock()
        # Stop the pool from another thread: a host name lookup may still run, and must not block the loop.
        await asyncio.wait([run_in_new_thread(self.getThreadPool().stop)])
