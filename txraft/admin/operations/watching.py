"""Requests to the admin port that may wait for long: a watch has a time limit, and a query ends with its caller."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall

from txraft.frontend import Host
from txraft.util.presence import Presence, with_presence

CALLER: ContextVar[Callable[[], Presence] | None] = ContextVar("caller", default=None)
"""In the coroutines of an HTTP request: returns whether its client still waits."""


def for_caller(answer: Deferred[Any]) -> Deferred[Any]:
    """Return the Deferred of a query. If that is slow, it ends when the client of the present request leaves."""
    return with_presence(answer, CALLER.get())


async def watch_at_most(
    host: Host,
    wait_s: float,
    query: bytes,
    is_news: Callable[[Any], bool],
    on_waiting: Callable[[], object] = lambda: None,
) -> bytes | None:
    """Do the same as `Host.watch`, but return None if no news comes within `wait_s`."""
    timer: IDelayedCall | None = None

    def begin_to_wait() -> None:
        # The time begins after the first read. Otherwise, a cluster without a leader would look like "no news".
        nonlocal timer
        on_waiting()
        timer = host.reactor.callLater(wait_s, lambda: watching.cancel())

    watching = for_caller(host.watch(query, is_news, begin_to_wait))
    try:
        outcome: bytes = await watching
        return outcome
    except CancelledError:
        if timer is None or timer.active():
            raise  # The caller has cancelled.
        return None
    finally:
        if timer is not None and timer.active():
            timer.cancel()
