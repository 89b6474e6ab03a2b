"""The class that wrote `typed/` with release 0.2. Never change it."""

import datetime as dt
import enum
import uuid
from dataclasses import dataclass, field
from decimal import Decimal

import msgspec

from txraft import Machine, command, query


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Point(msgspec.Struct, frozen=True):
    x: int
    y: float


@dataclass
class Item:
    id: uuid.UUID
    size: Size
    price: Decimal
    sold_at: dt.datetime | None
    day: dt.date
    keeps: dt.timedelta
    picture: bytes
    tags: set[str] = field(default_factory=set)
    places: dict[tuple[int, str], Point] = field(default_factory=dict)


class Archive(Machine):
    items: dict[str, Item]
    numbers: list[int]
    draws: list[float]
    ends: dict[str, dt.timedelta]
    is_open: bool

    @command
    def put(self, name: str, item: Item) -> int:
        self.items[name] = item
        self.is_open = True
        return len(self.items)

    @command
    def count(self, number: int) -> None:
        self.numbers.append(number)
        self.draws.append(self.random.random())

    @command
    def lease(self, name: str, duration: dt.timedelta) -> None:
        self.ends[name] = self.elapsed + duration

    def wake_at(self) -> dt.timedelta | None:
        return min(self.ends.values(), default=None)

    def wake(self) -> None:
        self.ends = {name: end for name, end in self.ends.items() if end > self.elapsed}

    @query
    def counted(self) -> list[int]:
        return self.numbers

    @query
    def the_rest(self) -> tuple[dict[str, Item], list[float], dict[str, dt.timedelta], bool]:
        return self.items, self.draws, self.ends, self.is_open
