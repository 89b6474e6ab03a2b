"""`EventType`: how the servers and the followers of a feed check, copy and encode its events."""

from __future__ import annotations

import functools
from typing import Any, get_args

from txraft.typed.calls.narrowing import described
from txraft.typed.calls.round_trip import ResultCodec, require_equal
from txraft.typed.calls.untyped import Lost, payload_check
from txraft.typed.calls.wire import digest

MAX_EVENT_BYTES = 32 << 20
"""With this limit, each page fits into a reply."""


class EventType:
    """
    The type `T` of a `Feed[T]`, and its codec.

    :ivar description: see `txraft.typed.calls.narrowing.described`. `digest` stands for it in a watch, whose arguments
        have a size limit.
    """

    def __init__(self, kind: Any) -> None:
        self.kind, self.description = kind, described(kind)
        self.digest = digest(self.description)
        codec = ResultCodec(kind)
        self.encode, self.decode = codec.encode_exactly, codec.decode_exactly
        # The other encoder would give an `OrderedDict` an order that differs between servers.
        self._encode_in_order = codec.lenient.encode_exactly
        self._check = payload_check(kind)

    def require_lossless(self, event: object) -> None:
        """Raise `TypeError` if a value in the event would arrive changed, because no annotation names its type."""
        try:
            if self._check is not None:
                self._check(event)
        except Lost as lost:
            raise TypeError(lost.describe("the event")) from None

    def copy(self, event: object) -> Any:
        """Return the event as a follower will get it. :raises TypeError: that would be a different value, or none."""
        self.require_lossless(event)
        try:
            copied = self.decode(data := self._encode_in_order(event))
            require_equal("the event", event, copied)
        except (TypeError, ValueError) as error:
            raise TypeError(f"the event doesn't fit the feed's type: {error}") from None
        if len(data) > MAX_EVENT_BYTES:
            raise ValueError(f"the event has {len(data):,} bytes; use at most {MAX_EVENT_BYTES:,}")
        return copied


@functools.cache
def event_type(events: Any) -> EventType:
    """Return the `EventType` of a feed, given the type of its attribute `_events`."""
    return EventType(get_args(events)[0])
