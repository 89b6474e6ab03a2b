"""`Feed`: the replicated state of a feed. `following` is the client side."""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable
from itertools import takewhile
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from txraft import Machine, helper, query
from txraft.errors import EventsLost
from txraft.parts.arguments import MAX_ROWS, require_number
from txraft.parts.feed.events import EventType, event_type
from txraft.typed.calls.narrowing import readability_test
from txraft.typed.calls.wire import digest
from txraft.typed.model.machine import DECLARED_TYPE, Unsaved, attributes_of, replica_of, root_of
from txraft.typed.model.scope import RUNNING

if TYPE_CHECKING:
    from txraft.parts.feed.following import Follower

T = TypeVar("T")
Old = TypeVar("Old")

MAX_EVENTS = 10_000_000
MAX_NUMBER = 2**53
PAGE_BYTES = 64 << 10
"""A page ends with the event that takes it to this size."""
TESTED_BYTES = 4 << 10
"""The same for a follower with a different event type, because testing what it can read is slow."""


class Page(NamedTuple):
    """What a follower gets for one request."""

    cluster: bytes  # A digest of the cluster's secret, which a restore keeps. Empty until there is a secret.
    version: int  # The machine's active version.
    first: int  # The first event's number.
    events: list[bytes] | None  # It ends before an event that the follower would misread. None if that is the first.


class Feed(Machine, Generic[T]):
    """
    The latest events of the type `T`, numbered from 1. Your commands `append` them, and clients `follow` them.

    :param max_events: how many events the feed retains, 10,000 by default. The oldest are dropped first.
    """

    max_events: int = 10_000

    _events: list[T]  # A ring buffer of at most `max_events`.
    _oldest: int  # The oldest event's index in `_events`. It is 0 until the buffer is full.
    _last: int  # The number before that of the next event.
    _gaps: list[tuple[int, int]]  # For each restore, in order: `_last` before and after it.

    def __init__(self, max_events: int | EllipsisType = ...) -> None:
        # A subclass may have a different default.
        self.set_limits(self.max_events if max_events is ... else max_events)

    def append(self, event: T) -> int:
        """
        Add a copy of the event, and return its number. Call this from a command; clients and queries can't.

        :raises TypeError: the event isn't a `T`, or followers would get a different value.
        :raises ValueError: the event is larger than 32 MiB.
        """
        if RUNNING.scope.is_local and replica_of(root_of(self)):
            raise TypeError("only a command can append to a feed; make the calling method a @command")
        attributes, events = vars(self), self._events
        kind = _declared_type(attributes.get(DECLARED_TYPE))
        kept = kind.copy(event) if kind else copy.deepcopy(event)
        if len(events) < self.max_events:
            self._txraft_undo.call(events.pop)
            events.append(kept)
        else:
            self._txraft_undo.call(events.__setitem__, self._oldest, events[self._oldest])
            events[self._oldest] = kept
            attributes["_oldest"] = (self._oldest + 1) % len(events)
        attributes["_last"] += 1  # Quicker than an assignment, which `Machine.__setattr__` checks.
        return self._last

    def set_limits(self, max_events: int) -> None:
        """Change how many events the feed retains, and drop the oldest in excess of that. Call this from a command."""
        require_number("max_events", max_events, 1, MAX_EVENTS)
        self._events = (self._events[self._oldest :] + self._events[: self._oldest])[-max_events:]
        self._oldest, self.max_events = 0, max_events

    def migrate_from(self, old: Feed[Old], convert: Callable[[Old], T]) -> None:
        """
        In a `@migration`, take over the events of an old feed with a different type, their numbers, and `max_events`.

            self.changes.migrate_from(old.changes, lambda name: Change(name, owner=""))

        :param convert: returns the new event for an old one.
        """
        for name in inspect.get_annotations(Feed):
            setattr(self, name, getattr(old, name))
        # A copy by `EventType` would refuse the old classes in an event, which the migration translates afterwards.
        self._events = [copy.deepcopy(convert(each)) for each in old._events]
        for event in self._events:
            self.__type.require_lossless(event)

    @query
    def last_number(self) -> int:
        """Return the number to pass as `after` to get only future events. It is 0 for a new feed."""
        return self._last

    @query
    def read(self, after: int, limit: int = MAX_ROWS) -> list[tuple[int, T]]:
        """
        Return the next events after the number `after`, each with its number. `follow` does this for you.

        The list may be shorter than `limit`, but it is only empty if there is no later event yet.

        :raises EventsLost: the feed doesn't have the event that follows `after`.
        """
        require_number("limit", limit, 1, MAX_ROWS)
        first, events = self.__events_after(after, limit)
        page, kind = self.__encoded(events, PAGE_BYTES), _declared_type(vars(self).get(DECLARED_TYPE))
        # Return copies, because the owner's command or query might change them.
        return [*enumerate(map(kind.decode, page) if kind else copy.deepcopy(events[: len(page)]), first)]

    @helper
    def follow(self, after: int | None = None) -> Follower[T]:
        """
        Return each later event once and in order, with its number, to iterate over with `for` or `async for`.

            for number, change in leases.changes.follow(after=last_seen):
                print(number, change)

        The loop waits for events, for the cluster while it is down, and for the switch to a `version` that adds this
        part. It never skips an event, but raises `EventsLost`.

        :param after: the number of the last event that you have, or the result of `last_number`. 0 is the feed's
            beginning. With None, this call asks for `last_number`. A blocking client waits for the answer; with any
            other, `await` the result if you rely on getting each event from then on.
        """
        # Imported here, so that a server doesn't load the clients' code.
        from txraft.parts.feed.following import Follower

        if after is not None:
            require_number("after", after, 0, MAX_NUMBER)
        return Follower(self, after)

    @query
    def _txraft_page(self, after: int, reader: bytes) -> Page:
        """
        Like `read`, for a follower.

        :param reader: the `description` of the follower's `EventType`. With its `digest`, only the same type can read.
        """
        replica = replica_of(root := root_of(self))
        first, events = self.__events_after(after, MAX_ROWS)
        cluster = digest(replica.sources.secret) if replica and replica.sources.secret else b""
        return Page(cluster, root.version, first, self.__encoded_for(reader, events))

    def __encoded_for(self, reader: bytes, events: list[T]) -> list[bytes] | None:
        kind = self.__type
        if events and reader != kind.digest:
            if len(reader) == len(kind.digest):
                return None
            if is_readable := readability_test(kind.kind, reader):
                page = self.__encoded(events[:100], TESTED_BYTES)
                return page[: len([*takewhile(is_readable, events[: len(page)])])] or None
        return self.__encoded(events, PAGE_BYTES)

    @property
    def __type(self) -> EventType:
        return _declared_type(vars(self).get(DECLARED_TYPE)) or event_type(list[Any])

    def __encoded(self, events: list[T], max_bytes: int) -> list[bytes]:
        page, size = [], 0
        for data in map(self.__type.encode, events):
            page.append(data)
            if (size := size + len(data)) >= max_bytes:
                break
        return page

    def __events_after(self, after: int, limit: int) -> tuple[int, list[T]]:
        """Return the number that follows `after`, and up to `limit` consecutive events from that number on."""
        require_number("after", after, 0, MAX_NUMBER)
        if after > self._last:
            raise EventsLost(after, "unknown", self._last)
        # Walk back through the runs of consecutive numbers. The run's last event has the position `stop - 1`.
        last, stop = self._last, len(self._events)
        for before, floor in reversed(self._gaps):
            if after >= floor or last - floor > stop:
                break
            if after == before == 0:
                after = floor  # The feed had no event before the restore, so its beginning has moved.
                break
            if after >= before or last - floor == stop:
                raise EventsLost(after, "restored", floor)
            last, stop = before, stop - (last - floor)
        if last - after > stop:
            raise EventsLost(after, "dropped", last - stop)
        start = (self._oldest + stop - (last - after)) % (len(self._events) or 1)
        return after + 1, self._events[start : start + min(limit, last - after)]

    def _raise_counters(self, floor: int) -> None:
        """Skip the numbers that may have been used before a restore. See `txraft.typed.versions.token_floor`."""
        if floor > self._last:
            self._gaps, self._last = [*self._gaps, (self._last, floor)], floor

    def _txraft_continue_after(self, number: int) -> None:
        """Skip the numbers of a dropped feed of this name, and one more, so that even its last number is refused."""
        if self._last < number and self._events:
            self._raise_counters(number + 1)
        elif self._last < number:
            self._last = number + 1

    def check(self) -> None:
        assert len(self._events) <= self.max_events, "the feed has more than max_events"
        assert not self._oldest or self._oldest < len(self._events) == self.max_events, "the feed's ring is broken"


@functools.lru_cache(4096)
def _declared_type(feed: Unsaved | None) -> EventType | None:
    """Return a part's `EventType`, or None if it is unknown. It is cached, since an annotation is slow to hash."""
    return event_type(attributes_of(feed.value, is_part=True)["_events"]) if feed and feed.value else None
