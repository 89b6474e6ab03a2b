"""The clock of a server's timers."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from twisted.internet.base import DelayedCall, ReactorBase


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
    shift = reactor.seconds() - monotonic()

    def seconds() -> float:
        return monotonic() + shift

    for call in reactor.getDelayedCalls():
        assert isinstance(call, DelayedCall)
        call.seconds = seconds
    reactor.seconds = seconds
