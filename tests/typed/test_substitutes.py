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
import pytest

from txraft import Machine, query
from txraft.errors import ConfigError
from txraft.parts import Coordinator, Jobs
from txraft.typed.plugin import TypedPlugin
from txraft.typed.values.encoding import Codec


class Model(pydantic.BaseModel):
    size: int = 0


@dataclasses.dataclass
class Point:
    x: float = 0


@dataclasses.dataclass
class Pixel(Point):
    colour: str = ""


@pydantic.dataclasses.dataclass
class Checked:
    size: pydantic.PositiveInt = 1


@pydantic.dataclasses.dataclass
class WithField:
    size: int = pydantic.Field(default=1, gt=0)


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
        (dict[str, list[Model]], {}, "Shop.a: values of the type Model can't be encoded; use a dataclass with the"),
        (Jobs[Model], {}, "Shop.a: values of the type Model can't be encoded; use a dataclass"),
        (pydantic.HttpUrl | None, {}, "use a plain type, such as str"),
        (collections.defaultdict[str, int], {}, "use dict, with `get` or `setdefault`"),
        (collections.deque[int], {}, "use list"),
        (pathlib.Path | None, {}, "use str"),
        (Name, {}, "use str itself"),
        (Point | Pixel, {}, "`msgspec.Struct` with `tag=True`"),
        (Any, {"a": {"ann": [Model()]}}, "Shop.a: a value of the type Model can't be encoded; use a dataclass"),
        (list[int], {"a": dataclasses.field(default_factory=list)}, "write the value itself"),
        (WithField | None, {}, "WithField.size: a value of the type FieldInfo can't be encoded; write the value"),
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
        (Point, Point(1)),
        (dict[str, set[int | str]], {"ann": {1, "b", 2**70}}),
        (dt.datetime, dt.datetime(2026, 1, 1, tzinfo=dt.UTC)),
        (Annotated[int, msgspec.Meta(gt=0)], 1),
    ],
)
def test_a_value_that_stays_gets_no_warning(kind, value):
    assert TypedPlugin(shop(kind, a=value)).doubts() == TypedPlugin(Coordinator).doubts() == []


@pytest.mark.parametrize(
    ("kind", "warning"), [(list[Checked], "validators don't run"), (list[pydantic.PositiveInt], "don't check it")]
)
def test_checks_of_pydantic_that_never_run_are_served_with_a_warning(kind, warning):
    assert Codec(kind).decode(msgspec.msgpack.encode([{"size": -1} if kind == list[Checked] else -1]))
    [found] = TypedPlugin(shop(kind)).doubts()
    assert warning in found
