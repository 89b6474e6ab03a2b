"""A batch: consecutive requests of one connection that go to the node together, and later their replies."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any

from txraft.kv.store.commands import Kind
from txraft.kv.store.entries import Query
from txraft.kv.store.resp import Formats, format_results, simple_results

MERGE_REQUESTS = 1024
MERGE_BYTES = 256 * 1024
"""A batch that waits takes in the requests after it, until it reaches one of these limits."""

_PART_BYTES = 64 * 1024

ALONE = (Kind.SEARCH, Kind.IN_ORDER)
"""Requests of these kinds are the only ones at the node for their connection."""


class Batch:
    """
    Consecutive requests of one kind and protocol, and later their replies.

    `received_bytes` is about the size of the requests on the wire. For local commands, `requests` has their results.
    `unread_bytes` is about the size of the results, if the client was behind when they came.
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
        # How many results to format at a time, for about `_PART_BYTES`. The last ones show how large they are.
        self._step = 2

    def answer(self, results: Sequence[object]) -> None:
        """Take the results of all requests."""
        assert len(results) == len(self.requests), (len(results), len(self.requests))
        self._results: Iterator[object] = iter(results)
        self.requests = []
        self.is_answered = True

    @property
    def is_costly(self) -> bool:
        """Whether it has reads that may take long, or need much memory, however short their requests are."""
        return self.kind is Kind.READ and max(self.requests)[0] >= Query.CALL

    @property
    def queries(self) -> list[bytes]:
        """The queries for the machine, in a batch that is neither local nor of the kind WRITE."""
        return [each.make() for each in self.requests if each.is_read] if self.kind is Kind.IN_ORDER else self.requests

    def split_off(self, count: int) -> Batch:
        """Return a new batch that takes over the first requests."""
        first = Batch(self.kind, self.formats)
        first.requests, self.requests = self.requests[:count], self.requests[count:]
        return first

    def next_replies(self) -> bytes:
        """Return the next few replies. Sets `is_done` if they are the last ones."""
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
    """Return about how many bytes a result needs. Of a large one, this looks at some elements only."""
    if type(result) is bytes:
        return 32 + len(result)
    if isinstance(result, dict):
        some = sum(map(memory_of, chain.from_iterable(islice(result.items(), _SAMPLE))))
        return 32 + some * max(len(result), _SAMPLE) // _SAMPLE
    if isinstance(result, list | tuple):
        step = len(result) // _SAMPLE + 1
        return 32 + step * sum(map(memory_of, result[::step]))
    return 32
