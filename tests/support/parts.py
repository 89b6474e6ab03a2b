"""A machine with parts: generic ones, nested ones, two of one class, timers of both kinds, and helpers."""

from __future__ import annotations

import dataclasses
import time
from datetime import datetime, timedelta
from typing import Generic, TypeVar

from txraft import Machine, before_sending, command, helper, on_leader, query
from txraft.client import Remote

T = TypeVar("T")


class Full(Exception):
    pass


@dataclasses.dataclass
class Item(Generic[T]):
    payload: T
    at: datetime


@dataclasses.dataclass
class Mail:
    to: str


class Queue(Machine, Generic[T]):
    limit: int = 1000
    items: list[Item[T]]

    def __init__(self, limit: int | None = None) -> None:
        self.limit = self.limit if limit is None else limit

    @command
    def put(self, payload: T) -> int:
        if len(self.items) >= self.limit:
            raise Full(self.limit)
        self.items.append(Item(payload, self.now))
        return len(self.items)

    @command
    def take(self) -> Item[T] | None:
        return self.items.pop(0) if self.items else None

    @query
    def size(self) -> int:
        return len(self.items)

    def metrics(self) -> dict[str, float]:
        return {"size": len(self.items)}

    def check(self) -> None:
        assert len(self.items) <= self.limit, "the queue is too long"

    @helper
    def remote(self) -> Remote:
        return Remote.of(self)

    @helper
    async def next(self, timeout_s: float | None = None) -> T:
        remote = Remote.of(self)
        time.monotonic()  # A command may not do this.
        while (item := await remote.call(self.take)) is None:
            await remote.within(timeout_s).wait(bool, self.size)
        return item.payload


class Leases(Machine):
    ends: dict[str, timedelta]

    @command
    def take(self, name: str, seconds: int) -> None:
        self.ends[name] = self.elapsed + timedelta(seconds=seconds)

    @query
    def is_held(self, name: str) -> bool:
        return name in self.ends

    def wake_at(self) -> timedelta | None:
        return min(self.ends.values(), default=None)

    def wake(self) -> None:
        self.ends = {name: end for name, end in self.ends.items() if end > self.elapsed}


def require_word(name: str, seconds: int) -> None:
    if " " in name:
        raise ValueError(f"{name!r} is no word")


class Alarms(Machine):
    """The leader works out when an alarm is due."""

    wanted: dict[str, int]
    due: dict[str, datetime]
    rung: Queue[str]

    @command
    @before_sending(require_word)
    def set(self, name: str, seconds: int) -> None:
        self.wanted[name] = seconds

    @command
    def plan(self, name: str, at: datetime) -> None:
        if self.wanted.pop(name, None) is not None:
            self.due[name] = at

    @on_leader(plan)
    def _next_plan(self) -> tuple[str, datetime] | None:
        time.monotonic()  # A command may not do this.
        return next(((name, self.now + timedelta(seconds=seconds)) for name, seconds in self.wanted.items()), None)

    def wake_at(self) -> datetime | None:
        return min(self.due.values(), default=None)

    def wake(self) -> None:
        for name in [name for name, at in self.due.items() if at <= self.now]:
            del self.due[name]
            self.rung.put(name)


class Shop(Machine):
    orders: list[str]
    mails: Queue[Mail] = Queue(limit=3)
    notes: Queue[str]
    locks: Leases
    doors: Leases
    alarms: Alarms

    @command
    def order(self, item: str) -> int:
        self.mails.put(Mail(item))
        self.orders.append(item)
        return len(self.orders)


class Leases2(Leases):
    """The next version."""

    version = 2
    taken: int = 100

    @command
    def take(self, name: str, seconds: int) -> None:
        self.taken += 1
        super().take(name, seconds * self.version)

    @command
    def clear(self) -> None:
        self.ends.clear()
