"""Batches of consecutive requests from one connection. A batch goes to the node as a unit, and collects the replies."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any

from txraft.kv.store.commands import Kind
from txraft.kv.store.entries import Query
from txraft.kv.store.resp import Formats, format_results, simple_results

MERGE_REQUESTS = 1024
MERGE_BYTES = 256 * 1024
"""New requests are appended to a batch that hasn't been submitted yet, until it reaches one of these two limits."""

_PART_BYTES = 64 * 1024

ALONE = (Kind.SEARCH, Kind.IN_ORDER)
"""Request kinds that are never batched, and never in flight together with another request of the same connection."""


class Batch:
    """
    Consecutive requests of the same kind and protocol, and their results once they have been answered.

    `received_bytes` is the approximate size of the requests on the wire. For local commands, `requests` holds their
    results. `unread_bytes` is the approximate size of the results if they count toward the connection's limit on unread
    replies, as they do if the client was behind in reading when they arrived. Otherwise it is 0.
    """

    __slots__ = (
        "_results",
        "_step",
        "formats",
        "is_answered",
        "is_done",
        "kind",
        "max_requests",
        "received_bytes",
        "requests",
        "scripts",
        "unread_bytes",
    )

    def __init__(self, kind: Kind, formats: Formats) -> None:
        self.kind = kind
        self.formats = formats
        self.requests: list[Any] = []
        self.max_requests = 1 if kind in ALONE else MERGE_REQUESTS
        self.scripts = 0
        self.received_bytes = 0
        self.unread_bytes = 0
        self.is_answered = False
        self.is_done = False
        # How many results to format at a time. It adapts to the size of recent replies, aiming at `_PART_BYTES`.
        self._step = 2

    def answer(self, results: Sequence[object]) -> None:
        """Store the results, one per request, and mark the batch as answered."""
        assert len(results) == len(self.requests), (len(results), len(self.requests))
        self._results: Iterator[object] = iter(results)
        self.requests = []
        self.is_answered = True

    @property
    def is_costly(self) -> bool:
        """Whether the batch contains reads that may be slow or need a lot of memory, even if the requests are short."""
        return self.kind is Kind.READ and max(self.requests)[0] >= Query.CALL

    @property
    def queries(self) -> list[bytes]:
        """The batch's encoded queries for the state machine. Not valid for batches of kind LOCAL or WRITE."""
        return [each.make() for each in self.requests if each.is_read] if self.kind is Kind.IN_ORDER else self.requests

    def split_off(self, count: int) -> Batch:
        """Move the first `count` requests into a new batch, and return that batch."""
        first = Batch(self.kind, self.formats)
        first.requests, self.requests = self.requests[:count], self.requests[count:]
        return first

    def next_replies(self) -> bytes:
        """Format and return the next few replies. Set `is_done` once no results are left."""
        results = list(islice(self._results, self._step))
        try:
            replies = b"".join(format_results(self.formats, results))
        except KeyError:
            self._results = simple_results(self.formats, chain(results, self._results))
            return self.next_replies()
        self.is_done = len(results) < self._step
        if not self.is_done:
            self._step = min(_PART_BYTES * len(results) // (len(replies) + 1) + 1, 64)
        return replies


_SAMPLE = 1000


def memory_of(result: object) -> int:
    """Estimate a result's size in memory, in bytes. For a large collection, extrapolate from a sample."""
    if type(result) is bytes:
        return 32 + len(result)
    if isinstance(result, dict):
        some = sum(map(memory_of, chain.from_iterable(islice(result.items(), _SAMPLE))))
        return 32 + some * max(len(result), _SAMPLE) // _SAMPLE
    if isinstance(result, list | tuple):
        step = len(result) // _SAMPLE + 1
        return 32 + step * sum(map(memory_of, result[::step]))
    return 32
