"""Types that can't be state, and initial values that change their type."""

import collections
import dataclasses
import datetime as dt
import decimal
import pathlib
import re
import zoneinfo
from typing import Annotated, Any

import msgspec
import pydantic
import pydantic.v1
import pytest

from txraft import Machine, query
from txraft.errors import ConfigError
from txraft.parts import Coordinator, Jobs
from txraft.typed.plugin import TypedPlugin


class OldModel(pydantic.v1.BaseModel):
    size: int = 0


class Row(pydantic.BaseModel):
    """Like a table of SQLModel."""


Row.__table__ = object()


class Totals(collections.Counter):
    pass


@dataclasses.dataclass
class Point:
    x: float = 0


@dataclasses.dataclass
class Pixel(Point):
    colour: str = ""


class Name(str):
    pass


def shop(kind, **members):
    @query
    def size(self) -> int:
        return 0

    return type("Shop", (Machine,), {"__annotations__": {"a": kind}, "size": size, **members})


@pytest.mark.parametrize(
    ("kind", "members", "advice"),
    [
        (dict[str, list[OldModel]], {}, "Shop.a: values of the type OldModel can't be encoded; name a subclass of"),
        (Jobs[Row], {}, "instead of a model of an ORM"),
        (pydantic.NameEmail | None, {}, "use a plain type such as str"),
        (Totals, {}, "use Counter itself"),
        (collections.abc.Callable[[], int], {}, "store a name"),
        (pathlib.Path | None, {}, "use str"),
        (Name, {}, "use str itself"),
        (list[int], {"a": dataclasses.field(default_factory=list)}, "write the value itself"),
        (int, {"a": pydantic.Field(1, gt=0)}, "put `Field` into the type"),
    ],
)
def test_a_refusal_says_what_to_use_instead(kind, members, advice):
    with pytest.raises(ConfigError, match=re.escape(advice)):
        TypedPlugin(shop(kind, **members))


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kind", "value", "warning"),
    [
        (dict[str, int], collections.defaultdict(lambda: 0), "from defaultdict into dict"),
        (dict[str, list[int]], {"ann": (1,)}, "from tuple into list"),
        (set, {decimal.Decimal(1)}, "from Decimal into str"),
        (dt.datetime, dt.datetime(2026, 1, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin")), "loses the time zone"),
    ],
)
@pytest.mark.parametrize("is_in_init", [False, True])
def test_an_initial_value_that_changes_is_served_with_a_warning(kind, value, warning, is_in_init):
    members = {"a": value}
    if is_in_init:
        kind, members = kind | None if kind is not Any else kind, {"__init__": lambda self: setattr(self, "a", value)}
    [found] = TypedPlugin(shop(kind, **members)).doubts()
    assert warning in found


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (float, 0),
        (list[pydantic.PositiveInt], [1]),
        (Point, Point(1)),
        (dict[str, set[int | str]], {"ann": {1, "b", 2**70}}),
        (dt.datetime, dt.datetime(2026, 1, 1, tzinfo=dt.UTC)),
        (Annotated[int, msgspec.Meta(gt=0)], 1),
    ],
)
def test_a_value_that_stays_gets_no_warning(kind, value):
    assert TypedPlugin(shop(kind, a=value)).doubts() == TypedPlugin(Coordinator).doubts() == []
