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


@dataclass
class Echo:
    whole: int = 0
    fraction: float = 0.0
    exact: Decimal = Decimal()
    at: dt.datetime | None = None
    clock: dt.time | None = None
    span: dt.timedelta | None = None
    by_int: dict[int, bytes] = field(default_factory=dict)
    by_id: dict[UUID, bool] = field(default_factory=dict)
    tree: Tree | None = None
    pet: Cat | Dog | None = None
    text: str = ""
    data: bytes = b""
    options: Options | None = None
    ids: frozenset[int] = frozenset()


class Awkward(Machine):
    """Returns its arguments."""

    @command
    def numbers(self, whole: int, fraction: float, exact: Decimal) -> Echo:
        return Echo(whole, fraction, exact)

    @command
    def times(self, at: dt.datetime, clock: dt.time, span: dt.timedelta) -> Echo:
        return Echo(at=at, clock=clock, span=span)

    @command
    def keys(self, by_int: dict[int, bytes], by_id: dict[UUID, bool]) -> Echo:
        return Echo(by_int=by_int, by_id=by_id)

    @command
    def records(self, tree: Tree, pet: Cat | Dog | None = None, *, at: Point = Point(1)) -> Echo:  # noqa: B008
        return Echo(at.x, at.y, tree=tree, pet=pet)

    @command
    def anything(self, value: Any = None) -> Any:
        return value

    @query
    def plain(self, text: str, data: bytes, mode: Literal["a", 2] = "a", flag: bool | None = None) -> Echo:
        return Echo(text=text, data=data)

    @query
    def nested(self, options: Options, ids: frozenset[int] = frozenset()) -> Echo:
        return Echo(options=options, ids=ids)

    @query
    def rows(self, point: Point, pair: tuple[str, Colour]) -> tuple[Point, tuple[str, Colour]]:
        return point, pair

    @query
    def divide(self, top: float, bottom: float) -> float:
        """It raises for 0, and returns infinity or NaN for large numbers."""
        if not bottom:
            # On purpose, since a server would log the traceback of a bug.
            raise ZeroDivisionError("float division by zero")
        return top / bottom * top - top * top
