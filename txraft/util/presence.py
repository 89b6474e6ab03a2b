"""
Whether a caller still waits for its answer, so that long work for it can end early.

The worker asks, and the caller needn't tell. So a request that is answered quickly costs nothing more.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import TypeVar

T = TypeVar("T")


class Presence(Enum):
    WAITING = "waiting"
    BEHIND = "behind"
    """The caller waits, but must first read earlier replies. Its query gets `POSTPONED`, and its port repeats it."""
    HALF_CLOSED = "half closed"
    """An HTTP client has closed its side. Most have left then, but some do that right after their request."""
    GONE = "gone"


def presence_of(waiter: object) -> Presence:
    """Ask the waiter of a pending request. It may have a method `txraft_presence`, or be a cancelled Deferred."""
    if getattr(waiter, "called", False) is True:
        return Presence.GONE
    ask: Callable[[], Presence] | None = getattr(waiter, "txraft_presence", None)
    return Presence.WAITING if ask is None else ask()


def with_presence(deferred: T, ask: Callable[[], Presence] | None) -> T:
    """Return a Deferred, for which `presence_of` calls `ask` from now on."""
    vars(deferred)["txraft_presence"] = ask
    return deferred
