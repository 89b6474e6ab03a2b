"""`Follower`: the client side of `Feed`."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Generic, Self, TypeVar

from txraft.client import Remote
from txraft.errors import EventsLost, Unavailable, UpgradePending
from txraft.parts import leases
from txraft.parts.feed.events import event_type
from txraft.parts.feed.state import Feed
from txraft.typed.model.parts import layout_of
from txraft.typed.values.generics import class_of
from txraft.util.signals import raise_if_from_handler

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
        self._page: deque[tuple[int, T]] = deque()
        if self._remote.is_blocking:
            self._remote.run(self._start())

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
        if self._after is None:
            try:
                last = await self._persist(lambda: self._remote.call(self._feed.last_number))
            except UpgradePending:
                last = 0
            self._after = last if self._after is None else self._after
        return self

    async def _fill(self) -> None:
        await self._start()
        after = self._after
        assert after is not None
        page = await self._persist(lambda: self._fetch(after))
        # Another task may have fetched the same page in the meantime.
        if self._after == after:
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
        """Wait for events after a number, and return at least one."""
        remote, query, outdated = self._remote, self._feed._txraft_page, 0
        while True:
            version, first, encoded = await remote.wait(
                lambda page: page[2] != [] and page[0] > outdated,  # noqa: B023
                query,
                after,
                self._type.digest,
            )
            if encoded is None:
                version, first, encoded = await remote.call(query, after, self._type.description)
            page: list[tuple[int, T]] = []
            try:
                for number, data in enumerate(encoded or (), first):
                    page.append((number, self._type.decode(data)))
            except Exception as error:
                # A record's own code may raise anything. The next page begins with this event, and reports it.
                raise_if_from_handler(error)
                if not page and version >= self._version:
                    raise EventsLost(after, "unreadable", first) from error
            if page:
                return page
            if version >= self._version:
                raise EventsLost(after, "unreadable", first)
            leases.log.warning("a follower can't read event %d, and waits for version %d", first, self._version)
            outdated = version
