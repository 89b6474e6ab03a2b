"""`Follower`: the client side of `Feed`."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, Generic, Self, TypeVar

from txraft.client import Remote
from txraft.errors import EventsLost, Unavailable, UpgradePending
from txraft.parts import leases
from txraft.parts.feed.events import event_type
from txraft.parts.feed.state import Feed, Page
from txraft.typed.model.parts import layout_of
from txraft.typed.values.generics import class_of
from txraft.util.signals import result_or

T = TypeVar("T")
R = TypeVar("R")


class Follower(Generic[T]):
    """
    What `Feed.follow` returns: an iterator over `(number, event)`, for `for` or `async for`.

    No request is pending while your code handles an event, so it needs no closing. After a `break`, a cancellation or
    an exception, iterating again continues with the next event.
    """

    def __init__(self, feed: Feed[T], after: int | None) -> None:
        proxy: Any = feed
        self._remote, self._feed = Remote.of(feed), feed
        self._type = event_type(layout_of(proxy.txraft_machine).parts[proxy.txraft_path].attributes["_events"])
        self._version = class_of(proxy.txraft_machine).version
        self._outage = leases.Outage("a follower of a feed")
        self._after = after  # The number of the last event that was fetched.
        self._cluster = b""  # The first `Page.cluster` that wasn't empty.
        self._page: deque[tuple[int, T]] = deque()
        if self._remote.is_blocking:
            self._remote.run(self._start())
        else:
            _begin_now(self._remote, self._ask_for_present())

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> tuple[int, T]:
        while not self._page:
            self._remote.run(self._fill())
        return self._page.popleft()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[int, T]:
        while not self._page:
            leases.require_may_await(self._remote, "for")
            await self._fill()
        return self._page.popleft()

    def __await__(self) -> Generator[Any, None, Self]:
        return self._start().__await__()

    async def _start(self) -> Self:
        await self._persist(self._ask_for_present)
        return self

    async def _ask_for_present(self) -> int:
        """Return `_after`. If it is unknown, the first answer to any call of this method sets it."""
        if self._after is None:
            try:
                last = await self._remote.call(self._feed.last_number)
            except UpgradePending:
                last = 0
            self._after = last if self._after is None else self._after
        return self._after

    async def _fill(self) -> None:
        """Try to fill the empty `_page`."""
        after = await self._persist(self._ask_for_present)
        page = await self._persist(lambda: self._fetch(after))
        # Another task may have fetched the same page in the meantime.
        if page and self._after == after:
            self._after = page[-1][0]
            self._page += page

    async def _persist(self, attempt: Callable[[], Awaitable[R]]) -> R:
        """Repeat an attempt until the cluster answers, or the client is closed."""
        while True:
            try:
                result = await attempt()
            except Unavailable as error:
                await self._outage.pause_before_retry(self._remote, error)
            else:
                self._outage.end()
                return result

    async def _fetch(self, after: int) -> list[tuple[int, T]]:
        """Wait for the events after a number. Return none if the servers have switched to a class that may fit."""
        remote, query, digest = self._remote, self._feed._txraft_page, self._type.digest
        found = await remote.wait(lambda page: self._checked(page, after).events != [], query, after, digest)
        if found.events is None:
            found = self._checked(await remote.call(query, after, self._type.description), after)
        _, version, first, encoded = found
        page, cause = list[tuple[int, T]](), None
        for number, data in enumerate(encoded or (), first):
            try:
                page.append((number, self._type.decode(data)))
            except Exception as error:
                # A record's own code may raise anything, and so may a signal handler. Only the former recurs.
                if result_or(None, lambda: [self._type.decode(data)]):  # noqa: B023
                    raise
                cause = error
                break
        if not page:
            if version >= self._version:
                raise EventsLost(after, "unreadable", first) from cause
            leases.log.warning("a follower can't read event %d, and waits for version %d", first, self._version)
            await remote.wait(lambda page: page.version > version, query, after, digest)
        return page

    def _checked(self, page: Page, after: int) -> Page:
        """Return the page, unless it is from a new cluster at the same address, whose numbers have started again."""
        self._cluster = self._cluster or page.cluster
        if page.cluster != self._cluster:
            raise EventsLost(after, "replaced", 0)
        return page


def _begin_now(remote: Remote, request: Coroutine[Any, Any, object]) -> None:
    """
    Run a coroutine in the background, and ignore its errors.

    An asyncio task would start only after the caller's next call, whose events the follower would then miss. This does
    what an eager task does from Python 3.12 on.
    """
    if remote.is_asyncio:
        with contextlib.suppress(Exception):  # This includes the final `StopIteration`.
            while (future := request.send(None)) is None:
                pass
            future.add_done_callback(lambda _: _begin_now(remote, request))
    else:
        # Imported here, so that programs that don't use Twisted don't load it.
        from twisted.internet.defer import Deferred

        Deferred.fromCoroutine(request).addErrback(lambda _: None)
