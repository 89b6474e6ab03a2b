"""A watch with a time limit, for requests to the admin port that wait for a new result."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import CancelledError
from twisted.internet.interfaces import IDelayedCall

from txraft.frontend import Host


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

    watching = host.watch(query, is_news, begin_to_wait)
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
