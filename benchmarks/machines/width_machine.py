"""The typed class of `benchmarks.width`: the orders of `shapes.py`, with a method for each kind of value."""

from __future__ import annotations

import itertools
from typing import Any, TypedDict

from shapes import Order, Orders

from txraft import command, query


class Event(TypedDict):
    name: str
    count: int
    tags: list[str]
    position: dict[str, float]


class Store(Orders):
    @command
    def take(self, orders: list[Order]) -> int:
        return len(orders)

    @command
    def take_bytes(self, data: bytes) -> int:
        return len(data)

    @command
    def take_events(self, events: list[Event]) -> int:
        return len(events)

    @command
    def take_untyped(self, events: list[dict[str, Any]]) -> int:
        return len(events)

    @query
    def first(self, count: int) -> list[Order]:
        return list(itertools.islice(self.orders.values(), count))

    @query
    def blank(self, size: int) -> bytes:
        return b" " * size

    @query
    def count_after(self, number: int) -> int:
        return len(self.orders) - number
