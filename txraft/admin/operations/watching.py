"""
Helpers for long-running admin requests: a watch with a timeout, and queries that end when their client disconnects.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall

from txraft.frontend import Host
from txraft.util.presence import Presence, with_presence

CALLER: ContextVar[Callable[[], Presence] | None] = ContextVar("caller", default=None)
"""While an operator's request is being handled: a function that returns whether its client is still waiting."""


def for_caller(answer: Deferred[Any]) -> Deferred[Any]:
    """
    Tie a query's Deferred to the current request's client, so that a slow query is aborted if that client disconnects.
    """
    return with_presence(answer, CALLER.get())


async def watch_at_most(
    host: Host,
    wait_s: float,
    query: bytes,
    is_news: Callable[[Any], bool],
    on_waiting: Callable[[], object] = lambda: None,
) -> bytes | None:
    """Like `Host.watch`, but return None if no result satisfies `is_news` within `wait_s`."""
    timer: IDelayedCall | None = None

    def begin_to_wait() -> None:
        # Start the timer only after the first read. Otherwise a cluster without a leader would look like "no change".
        nonlocal timer
        on_waiting()
        timer = host.reactor.callLater(wait_s, lambda: watching.cancel())

    watching = for_caller(host.watch(query, is_news, begin_to_wait))
    try:
        outcome: bytes = await watching
        return outcome
    except CancelledError:
        if timer is None or timer.active():
            raise  # Cancelled by the caller, not by our timer.
        return None
    finally:
        if timer is not None and timer.active():
            timer.cancel()
