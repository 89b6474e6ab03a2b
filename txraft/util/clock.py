"""The clock of a server's timers, and a service that does something regularly."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from twisted.application.service import Service
from twisted.internet.base import DelayedCall, ReactorBase
from twisted.internet.task import LoopingCall

from txraft.util import breakpoints


class Periodic(Service):
    """Calls `work` every `interval_s`, and with `now` also at the start. Unlike `TimerService`, it stops at once."""

    def __init__(self, clock: Any, interval_s: float, work: Callable[[], object], now: bool = False) -> None:
        self._loop = LoopingCall(work)
        self._loop.clock = clock
        self._interval_s, self._now = interval_s, now

    def startService(self) -> None:
        super().startService()
        self._loop.start(self._interval_s, self._now)

    def stopService(self) -> None:
        super().stopService()
        if self._loop.running:
            self._loop.stop()


def use_monotonic_clock(reactor: Any, monotonic: Callable[[], float] = time.monotonic) -> None:
    """
    Make the reactor's timers count on a clock that nobody can set.

    Twisted's timers expire at a time of day. If that is set back by an hour, no timer fires for an hour: no heartbeat,
    no election, no timeout.

    Afterwards, `reactor.seconds()` is still close to the time of day, but doesn't follow its steps. So other code that
    runs in the same reactor notices nothing, and its pending timers fire when they would have fired. Objects that
    aren't a real reactor stay unchanged, such as the clock of a simulation.

    :param monotonic: returns seconds, for tests.
    """
    if not isinstance(reactor, ReactorBase):
        return
    shift = reactor.seconds() - monotonic() + breakpoints.paused_s

    def seconds() -> float:
        return monotonic() + shift - breakpoints.paused_s

    for call in reactor.getDelayedCalls():
        assert isinstance(call, DelayedCall)
        call.seconds = seconds
    reactor.seconds = seconds
