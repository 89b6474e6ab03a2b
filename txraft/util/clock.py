"""Monotonic clocks for a server's timers, and a service that calls a function periodically."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, cast

from twisted.application.service import Service
from twisted.internet.base import ReactorBase
from twisted.internet.task import LoopingCall

from txraft.util import breakpoints, real_time
from txraft.util.patches import SharedPatch, Undo, nothing_to_undo


def until_multiple(clock: Any, interval_s: float) -> float:
    """
    Return the seconds until the clock's next multiple of `interval_s`. Timers aligned this way share their wake-ups.
    """
    return float(round(-clock.seconds() % interval_s, 6) or interval_s)


class RepeatedCall(LoopingCall):
    """A `LoopingCall` on a given clock. Twisted's constructor would install the global reactor, even under asyncio."""

    def __init__(self, clock: Any, work: Callable[[], object]) -> None:
        self.clock = clock
        self.f, self.a, self.kw = work, (), {}


class Periodic(Service):
    """
    A service that calls `work` every `interval_s`, and also at startup if `now` is True.

    Unlike Twisted's `TimerService`, it stops immediately.
    """

    def __init__(self, clock: Any, interval_s: float, work: Callable[[], object], now: bool = False) -> None:
        self._loop = RepeatedCall(clock, work)
        self._interval_s, self._now = interval_s, now

    def startService(self) -> None:
        super().startService()
        self._loop.start(self._interval_s, self._now)
        self._loop.starttime = 0  # Align the calls with other timers. See `until_multiple`.

    def stopService(self) -> None:
        super().stopService()
        if self._loop.running:
            self._loop.stop()


def unstoppable_clock(reactor: Any) -> Callable[[], float]:
    """
    Return a monotonic clock in seconds that keeps running while the host is suspended or the process is at a
    breakpoint.

    The reactor's clock stops in both cases. If `reactor` isn't a real reactor, return its `seconds` method.
    """
    if not isinstance(reactor, ReactorBase):
        return cast(Callable[[], float], reactor.seconds)
    # Only Linux has CLOCK_BOOTTIME. CLOCK_MONOTONIC on macOS and `perf_counter` on Windows also include suspends.
    clock_id = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
    return time.perf_counter if clock_id is None else partial(time.clock_gettime, clock_id)


def use_monotonic_clock(reactor: Any, monotonic: Callable[[], float] = real_time.monotonic) -> Undo:
    """
    Switch the reactor's timers to a monotonic clock. Return a function that undoes this.

    Twisted's timers use the wall clock. If that is set back by an hour, no timer fires for an hour: no heartbeat, no
    election, no timeout.

    Afterwards, `reactor.seconds()` is still close to the wall clock, but doesn't follow its jumps. So other code in the
    same reactor is unaffected, and its pending timers fire on schedule. An object that isn't a real reactor, such as a
    simulated clock, is left unchanged.

    :param monotonic: the clock to use, in seconds; for tests.
    """
    return _replace_seconds(reactor, monotonic) if isinstance(reactor, ReactorBase) else nothing_to_undo


@SharedPatch
def _replace_seconds(reactor: Any, monotonic: Callable[[], float]) -> Iterator[None]:
    original, was_patched = reactor.seconds, "seconds" in vars(reactor)
    shift: float = original() - monotonic() + breakpoints.paused_s

    def seconds() -> float:
        return monotonic() + shift - breakpoints.paused_s

    def restore() -> None:
        if reactor.seconds is not seconds:
            return  # The program has put its own patch on top of this one.
        reactor.seconds = original
        if not was_patched:
            del reactor.seconds
        for call in reactor.getDelayedCalls():
            call.seconds = original
            call.delay(-ahead_s)

    for call in reactor.getDelayedCalls():
        call.seconds = seconds
    reactor.seconds = seconds
    yield
    ahead_s = round(seconds() - original(), 3)
    if ahead_s <= 0:
        restore()
    else:
        # The wall clock was set back. Restore in the next turn, because the current turn has already read our later
        # time, and would fire the rescheduled timers too early.
        loop = getattr(reactor, "_asyncioEventloop", None)
        (loop.call_soon if loop else reactor.callFromThread)(restore)
