"""
Tracks whether a caller is still waiting for its reply, so that long-running work for it can be abandoned.

The worker polls, instead of being notified by the caller. So a request that is answered quickly has no overhead.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import TypeVar

T = TypeVar("T")


class Presence(Enum):
    WAITING = "waiting"
    BEHIND = "behind"
    """
    The caller is waiting, but hasn't read its earlier replies yet. Its query returns `POSTPONED` instead of a result,
    and the client port retries it later.
    """
    HALF_CLOSED = "half closed"
    """
    An HTTP client has closed its sending side. Usually it has left, but some clients do this right after their request.
    """
    GONE = "gone"


def presence_of(waiter: object) -> Presence:
    """
    Return the `Presence` of a pending request's caller, given the `waiter` that will receive the reply.

    A Deferred that has already fired or been cancelled is `GONE`. Otherwise the result is that of the waiter's
    `txraft_presence` method, or `WAITING` if it has none.
    """
    if getattr(waiter, "called", False) is True:
        return Presence.GONE
    ask: Callable[[], Presence] | None = getattr(waiter, "txraft_presence", None)
    return Presence.WAITING if ask is None else ask()


def with_presence(deferred: T, ask: Callable[[], Presence] | None) -> T:
    """Attach `ask` to `deferred` as the function that `presence_of` calls, and return `deferred`."""
    vars(deferred)["txraft_presence"] = ask
    return deferred
