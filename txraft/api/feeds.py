"""Serve a `Feed` as server-sent events, by watching its query `read` for one page after another."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

import msgspec

from txraft.api.answers import Later, Watch
from txraft.api.exchange import LAST_EVENT_ID, BaseExchange
from txraft.api.problems import Kind, Problem
from txraft.frontend import User
from txraft.typed.json.description import MachineInfo, MethodInfo, quoted, suggestion
from txraft.typed.json.json_calls import MethodRaised, WrongResult, call_from_values
from txraft.typed.model.parts import full_name

MAX_NUMBER = 2**53
PAGE_EVENTS = 1000

Describe = Callable[[], tuple[MachineInfo, dict[str, MethodInfo]]]
"""Returns the description of the active class, and the methods that the client may call."""

_decode_page = msgspec.json.Decoder(list[tuple[int, msgspec.Raw]]).decode


class FeedStream(Watch):
    """
    Sends each event of a feed once and in order, with its number as `id`. An error ends the stream.

    The next page is requested only after the client has read the previous one, so at most one page is buffered.

    :param path: the feed's path in the machine.
    :raises Problem: no such feed is served.
    """

    __slots__ = ("_after", "_describe", "_empty", "_has_started", "_limit", "_path")
    _split_bytes = 96 << 10  # A page is about 64 KiB, and converting it in pieces would take twice as long.

    def __init__(self, exchange: BaseExchange, path: str, describe: Describe, user: User, later: Later) -> None:
        self._path, self._describe, self._empty, self._has_started = path, describe, b"", False
        self._after: int | None = None
        self._limit = PAGE_EVENTS
        super().__init__(exchange, self._next_query(), user, later)

    def follow(self, query: bytes) -> None:
        """Start the stream, given the URL's query string. :raises Problem: the request is invalid."""
        if self._exchange.method != b"GET":
            raise Problem(Kind.METHOD_NOT_ALLOWED, "use GET to follow a feed", {"Allow": "GET"})
        name, _, text = query.partition(b"=")
        if query and name != b"after":
            raise Problem(Kind.WRONG_ARGUMENTS, f"a feed has no parameter {quoted(name.decode('latin-1'))}; use after")
        if last_id := self._exchange.header(LAST_EVENT_ID):
            self._after = _number("Last-Event-ID", last_id)
        elif query:
            self._after = _number("after", text)
        self.start(self._next_call())

    def _next_query(self) -> MethodInfo:
        """Return the query to watch. It is looked up each time, because a migration may change the events' type."""
        about, served = self._describe()
        feeds = about.feeds_among(served)
        if self._path not in feeds:
            advice = suggestion(self._path, feeds) or "; list it in api_parts"
            raise Problem(Kind.NOT_FOUND, f"{about.name} serves no feed {quoted(self._path)}{advice}")
        return about.method(full_name(self._path, "last_number" if self._after is None else "read"))

    def _next_call(self) -> bytes:
        arguments = {} if self._after is None else {"after": self._after, "limit": self._limit}
        return call_from_values(self._next_query(), arguments)

    def _convert(self, outcome: bytes) -> None:
        self._method = self._next_query()
        self._attempt(super()._convert, outcome)

    def _slice(self, coming: Iterator[bytes], made: list[bytes]) -> None:
        self._attempt(super()._slice, coming, made)

    def _attempt(self, convert: Callable[..., None], *arguments: object) -> None:
        """Run a step of a page's conversion. If an event has no JSON, halve the page until only that event is left."""
        try:
            convert(*arguments)
        except MethodRaised as error:
            if error.name == "EventsLost":
                raise Problem(Kind.EVENTS_LOST, error.message, **error.attributes) from None
            raise
        except WrongResult as error:
            after, self._limit = self._after or 0, self._limit // 2
            if not self._limit:
                why = f"the event after {after} can't be converted to JSON: {error}"
                raise Problem(Kind.EVENTS_LOST, why, after=after, reason="unreadable", resume_after=after + 1) from None
            self._call, self._seen = self._next_call(), self._empty
            self._ask()

    def _send(self, result: bytes) -> None:
        if self._after is None:
            self._after, page = int(result), []
        elif not (page := _decode_page(result)):
            self._empty = self._seen
        # A browser stores an id without data, too. So it resumes from here even if no event arrives before a failure.
        start = b"" if self._has_started else b"retry: 1000\nid: %d\n\n" % self._after
        self._has_started, self._after = True, page[-1][0] if page else self._after
        # All empty pages have the same encoding, so the watch waits until there is an event.
        self._call, self._seen = self._next_call(), self._empty
        super()._send(start + b"".join([b"id: %d\ndata: %b\n\n" % each for each in page]))


def _number(name: str, text: bytes) -> int:
    if not re.fullmatch(rb"[0-9]{1,16}", text) or int(text) > MAX_NUMBER:
        why = f"{name} is {quoted(text.decode('latin-1'))}; use the number of an event, or 0 for the feed's beginning"
        raise Problem(Kind.WRONG_ARGUMENTS, why, argument=name)
    return int(text)
