"""The clock of a server's timers, and a service that does something regularly."""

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
    """Return the seconds until the clock shows a multiple of `interval_s`. Such timers share their wake-ups."""
    return float(round(-clock.seconds() % interval_s, 6) or interval_s)


class RepeatedCall(LoopingCall):
    """A `LoopingCall` on this clock. Twisted's constructor would install the global reactor, also under asyncio."""

    def __init__(self, clock: Any, work: Callable[[], object]) -> None:
        self.clock = clock
        self.f, self.a, self.kw = work, (), {}


class Periodic(Service):
    """Calls `work` every `interval_s`, and with `now` also at the start. Unlike `TimerService`, it stops at once."""

    def __init__(self, clock: Any, interval_s: float, work: Callable[[], object], now: bool = False) -> None:
        self._loop = RepeatedCall(clock, work)
        self._interval_s, self._now = interval_s, now

    def startService(self) -> None:
        super().startService()
        self._loop.start(self._interval_s, self._now)
        self._loop.starttime = 0  # See `until_multiple`.

    def stopService(self) -> None:
        super().stopService()
        if self._loop.running:
            self._loop.stop()


def unstoppable_clock(reactor: Any) -> Callable[[], float]:
    """
    Return a monotonic clock in seconds that goes on while the host is suspended or the process is at a breakpoint.

    The clock of the timers does neither. For an object that isn't a real reactor, this returns that object's clock.
    """
    if not isinstance(reactor, ReactorBase):
        return cast(Callable[[], float], reactor.seconds)
    # Only Linux has the first. On macOS the second counts a suspend, and so does `perf_counter` on Windows.
    clock_id = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
    return time.perf_counter if clock_id is None else partial(time.clock_gettime, clock_id)


def use_monotonic_clock(reactor: Any, monotonic: Callable[[], float] = real_time.monotonic) -> Undo:
    """
    Make the reactor's timers count on a clock that nobody can set. Return the function that undoes this.

    Twisted's timers expire at a time of day. If that is set back by an hour, no timer fires for an hour: no heartbeat,
    no election, no timeout.

    Afterwards, `reactor.seconds()` is still close to the time of day, but doesn't follow its steps. So other code that
    runs in the same reactor notices nothing, and its pending timers fire when they would have fired. Objects that
    aren't a real reactor stay unchanged, such as the clock of a simulation.

    :param monotonic: returns seconds, for tests.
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
        # The time of day was set back. The running turn has read our later time, and would fire the moved timers.
        loop = getattr(reactor, "_asyncioEventloop", None)
        (loop.call_soon if loop else reactor.callFromThread)(restore)
