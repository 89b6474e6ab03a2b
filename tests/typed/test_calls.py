"""Calls of typed machines and their outcomes, as bytes."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import enum
from typing import Any

import msgspec
import pytest

from txraft.errors import CommandFailed
from txraft.typed.calls.methods import (
    decode_outcome,
    encode_call,
    encode_error,
    encode_result,
    is_command,
    signature_of,
)
from txraft.typed.model.machine import Machine, command, query


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    tags: frozenset[str] = frozenset()


class Box(msgspec.Struct):
    points: dict[str, list[Point]]
    made: datetime.datetime


class Overdrawn(Exception):
    def __init__(self, account: str, missing: int) -> None:
        super().__init__(f"{account} lacks {missing}")
        self.missing = missing


class SoldOut(Exception):
    def __init__(self, point: Point) -> None:
        self.point = point

    def __str__(self) -> str:
        return f"nothing is left at {self.point.x}"


class Shop(Machine):
    class Closed(Exception):
        """An exception inside of a class."""

    @command
    def buy(self, thing: str, count: int = 1, *, colour: Colour = Colour.RED) -> Box:
        raise NotImplementedError

    @query
    def count(self) -> int:
        raise NotImplementedError

    @command
    def echo(self, box: Box) -> Any:
        raise NotImplementedError

    @command
    def tag(self, tags: set[str]) -> dict[str, set[str]]:
        raise NotImplementedError

    @command
    def untyped(self, thing) -> None:  # type: ignore[no-untyped-def]
        raise NotImplementedError

    @command
    def many(self, *things: int) -> None:
        raise NotImplementedError

    @command
    def odd(self, thing: list[complex]) -> None:
        raise NotImplementedError


def arguments(method: Any, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
    """The arguments that the servers get."""
    data = encode_call(method, args, kwargs)
    for _, codec in signature_of(method).calls.values():
        with contextlib.suppress(ValueError):
            return msgspec.structs.astuple(codec.decode(data))
    raise ValueError(data)


def test_a_method_is_a_command_or_a_query() -> None:
    assert is_command(Shop.buy)
    assert not is_command(Shop.count)
    for other in (test_a_method_is_a_command_or_a_query, Shop().buy):
        with pytest.raises(
            TypeError, match=r"isn't a command or query; pass a method of the class, such as Bank.deposit"
        ):
            is_command(other)


def test_a_call_has_the_arguments_in_order_up_to_the_last_that_was_passed() -> None:
    assert arguments(Shop.buy, "nut", colour=Colour.RED) == ("nut", 1, Colour.RED)
    assert arguments(Shop.buy, count=2**70, thing="nut") == ("nut", 2**70)
    assert arguments(Shop.buy, "nut") == ("nut",)
    assert arguments(Shop.count) == ()
    box = Box({"a": [Point(1, frozenset("xyz"))]}, datetime.datetime(2026, 1, 2, 3, tzinfo=datetime.UTC))
    assert arguments(Shop.echo, box) == (box,)


@pytest.mark.parametrize(
    ("args", "why"),
    [
        ((), "Shop.buy: missing a required argument: 'thing'"),
        (("nut", 1, 2), "Shop.buy: too many positional arguments"),
        (("nut", "two"), "Shop.buy: Expected `int`, got `str` - at `count`"),
        (
            (object(),),
            "Shop.buy: Encoding objects of type object is unsupported; name the type, or use Any for plain data",
        ),
    ],
)
def test_wrong_arguments_are_refused(args: tuple[Any, ...], why: str) -> None:
    with pytest.raises(TypeError) as refusal:
        encode_call(Shop.buy, args, {})
    assert str(refusal.value) == why


@pytest.mark.parametrize(
    ("method", "why"),
    [
        (Shop.untyped, "Shop.untyped: the parameter thing has no type; write for example thing: int"),
        (Shop.many, "Shop.many: *things: 'int' can't be sent; use a parameter that is a list or a dict"),
        (
            Shop.odd,
            "Shop.odd: values of the type complex can't be encoded; use tuple[float, float]",
        ),
    ],
)
def test_a_signature_that_cannot_be_sent_is_refused(method: Any, why: str) -> None:
    with pytest.raises(TypeError) as refusal:
        signature_of(method)
    assert str(refusal.value) == why


def test_a_result_has_the_annotated_type() -> None:
    box = Box({"a": [Point(1, frozenset("xyz"))]}, datetime.datetime(2026, 1, 2, 3, tzinfo=datetime.UTC))
    assert decode_outcome(Shop.buy, encode_result(signature_of(Shop.buy), box)) == box
    with pytest.raises(TypeError, match=r"Shop.count returned .*Expected `int`, got `str`"):
        decode_outcome(Shop.count, encode_result(signature_of(Shop.count), "many"))


def test_equal_sets_are_equal_bytes() -> None:
    # 0 and 8 collide in a small table, so the order depends on which one came first.
    about = signature_of(Shop.tag)
    assert encode_result(about, {"b": {0, 8}, "a": {8}}) == encode_result(about, {"b": {8, 0}, "a": {8}})


@pytest.mark.parametrize(
    "error",
    [
        ValueError("a deposit is not negative"),
        KeyError("ann"),
        OSError(2, "no such file"),
        Overdrawn("ann", 3),
        Shop.Closed("until 8"),
        msgspec.ValidationError("not a date"),
    ],
)
def test_an_exception_is_raised_again(error: Exception) -> None:
    with pytest.raises(type(error)) as raised:
        decode_outcome(Shop.buy, encode_error(error))
    assert type(raised.value) is type(error)
    assert (str(raised.value), raised.value.args) == (str(error), error.args)
    assert vars(raised.value) == vars(error) | {"__notes__": []}


def test_an_exception_that_the_module_does_not_have_is_named() -> None:
    class Hidden(Exception):
        """No other module can find this class."""

    with pytest.raises(CommandFailed, match="out of stock") as raised:
        decode_outcome(Shop.buy, encode_error(Hidden("out of stock")))
    assert raised.value.type_name == f"{__name__}.{Hidden.__qualname__}"


def test_every_exception_has_an_outcome() -> None:
    with pytest.raises(KeyError, match="its text can't be encoded"):
        decode_outcome(Shop.buy, encode_error(KeyError("\ud800")))
    with pytest.raises(CommandFailed, match=r"ExceptionGroup: many \(1 sub-exception\)"):
        decode_outcome(Shop.buy, encode_error(ExceptionGroup("many", [KeyError()])))


def test_an_exception_with_other_arguments_keeps_its_message() -> None:
    with pytest.raises(ValueError, match=r"^\[1, 2\]$"):
        decode_outcome(Shop.buy, encode_error(ValueError([1, 2])))
    with pytest.raises(SoldOut, match=r"^nothing is left at 5$"):
        decode_outcome(Shop.buy, encode_error(SoldOut(Point(5))))
