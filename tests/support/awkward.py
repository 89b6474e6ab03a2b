"""A machine whose methods have the types that JSON lacks. Each one returns what it gets."""

import datetime as dt
import enum
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec

from txraft import Machine, command, query


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Point(NamedTuple):
    x: int
    y: float = 0.0


class Options(TypedDict, total=False):
    colour: Colour
    sizes: list[int]


@dataclass
class Tree:
    name: str
    tags: set[str] = field(default_factory=set)
    children: list["Tree"] = field(default_factory=list)


class Cat(msgspec.Struct, tag=True):
    lives: Annotated[int, msgspec.Meta(ge=0, le=9)] = 9


class Dog(msgspec.Struct, tag=True):
    born: dt.date


class Awkward(Machine):
    """Returns its arguments."""

    calls: int

    @command
    def numbers(self, whole: int, fraction: float, exact: Decimal) -> tuple[int, float, Decimal]:
        self.calls += 1
        return whole, fraction, exact

    @command
    def times(self, at: dt.datetime, clock: dt.time, span: dt.timedelta) -> tuple[dt.datetime, dt.time, dt.timedelta]:
        return at, clock, span

    @command
    def keys(self, by_int: dict[int, bytes], by_id: dict[UUID, bool]) -> tuple[dict[int, bytes], dict[UUID, bool]]:
        return by_int, by_id

    @command
    def records(self, tree: Tree, pet: Cat | Dog | None = None, *, at: Point = Point(1)) -> tuple[Tree, Point]:  # noqa: B008
        self.calls += 1
        return tree, at

    @command
    def anything(self, value: Any = None) -> Any:
        return value

    @query
    def plain(self, text: str, data: bytes, mode: Literal["a", 2] = "a", flag: bool | None = None) -> tuple[str, bytes]:
        return text, data

    @query
    def nested(self, options: Options, ids: frozenset[int] = frozenset()) -> tuple[Options, frozenset[int]]:
        return options, ids

    @query
    def divide(self, top: float, bottom: float) -> float:
        """It raises for 0, and returns infinity or NaN for large numbers."""
        return top / bottom * top - top * top
