"""A plugin's results arrive with their exact types, or not at all."""

import collections
import dataclasses
import datetime as dt
import enum
import ipaddress
import json
import pathlib
import random
import sys
import threading
import types
import typing
import uuid
import zoneinfo
from decimal import Decimal
from fractions import Fraction

import attrs
import msgspec
import pydantic
import pytest
from google.protobuf.duration_pb2 import Duration
from twisted.python.failure import Failure

from txraft.deploy.switch import result_codec
from txraft.deploy.switch.result_codec import CannotTravel, decode_result, encode_result
from txraft.errors import Overloaded, SessionShared
from txraft.user_code.fingerprint import Code

CALLS = []


class Point(typing.NamedTuple):
    x: int
    y: object = 2


@dataclasses.dataclass(frozen=True)
class Lease:
    name: object

    def __post_init__(self):
        CALLS.append("post_init")


@attrs.frozen(cache_hash=True)
class Owner:
    _name: str = attrs.field(validator=lambda *_: CALLS.append("validator"))


class Row(msgspec.Struct, frozen=True, kw_only=True):
    key: object


class CheckedRow(msgspec.Struct):
    key: object = None

    def __post_init__(self):
        CALLS.append("post_init")


class RegisteredRow(CheckedRow):
    def __init_subclass__(cls):
        CALLS.append("init_subclass")


class Model(pydantic.BaseModel):
    price: Decimal


class Slotted:
    __slots__ = ("__hidden", "unset")

    def __init__(self):
        self.__hidden = None

    def __setattr__(self, name, value):
        CALLS.append("setattr")
        super().__setattr__(name, value)

    def __repr__(self):
        return f"Slotted({self.__hidden}, {hasattr(self, 'unset')})"


class Plain:
    def __new__(cls, value):
        CALLS.append("new")
        return super().__new__(cls)

    def __init__(self, value):
        self.value = value

    def __repr__(self):
        return f"Plain({self.value!r})"


class Hashed:
    def __hash__(self):
        CALLS.append("hash")
        return 1


class Closing:
    def __del__(self):
        pass


class Name(str):
    pass


class Taken(KeyError):
    def __init__(self, name, *, owner):
        CALLS.append("init")
        super().__init__(f"{name} is taken")
        self.owner = owner


Color, Level = enum.Enum("Color", "RED BLUE"), enum.IntEnum("Level", "LOW HIGH")
Right, Bits = enum.Flag("Right", "READ WRITE"), enum.IntFlag("Bits", "A B")
MISSING = Plain("missing")

VALUES = [
    *(None, True, 1, -(1 << 200), -0.0, float("nan"), 1j, "é", "\ud800", b"x", bytearray(b"x"), range(1, 9, 2)),
    *((), [1, (True, [1 << 64])], {3}, frozenset({(1, 2)}), {"b": 1, (1,): {2: None}}, Name("n")),
    *(collections.OrderedDict(b=1, a=[2]), collections.Counter("aab"), collections.deque([1], 3)),
    *(collections.defaultdict(list, a=[1]), collections.defaultdict(), types.SimpleNamespace(a=1)),
    *(Decimal("1.50"), Fraction(1, 3), {uuid.UUID(int=5)}, pathlib.Path("/a"), ipaddress.ip_network("10.0.0.0/8")),
    *(dt.date(2020, 1, 2), dt.time(1, fold=1), dt.timedelta(-1, 2, 3), dt.datetime(2020, 1, 2, tzinfo=dt.UTC)),
    dt.datetime(2020, 10, 25, 2, 30, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"), fold=1),
    *(Point(1, Point(3)), {Lease(Color.RED): Owner("a")}, {Owner("a")}, {Row(key=(1,))}, Model(price=1)),
    *(Slotted(), Plain([1]), Level.HIGH, Right.READ | Right.WRITE, Right(0), Bits(9), Duration(seconds=3)),
    *(Taken("a", owner="b"), OSError(2, "gone"), OSError(2, "gone", "f"), OSError("x"), StopIteration(1)),
    *(Overloaded("key", 3), UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"), json.JSONDecodeError("bad", "{", 1)),
    *(AttributeError("x", obj=threading.Lock()), msgspec.DecodeError("bad"), CheckedRow(), CheckedRow([1])),
    ExceptionGroup("both", [KeyError(1), OSError(2, "gone")]),
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_a_value_arrives_exactly_and_none_of_its_methods_runs(value):
    data = encode_result(value)
    CALLS.clear()
    copy = decode_result(data)
    assert not CALLS
    assert getattr(copy, "__dict__", None) == getattr(value, "__dict__", None)
    assert (type(copy), repr(copy), str(copy)) == (type(value), repr(value), str(value))


def test_a_sentinel_keeps_its_identity_and_a_failure_its_error():
    sentinel, failure = decode_result(encode_result([MISSING, Failure(SessionShared("1-a", 2))]))
    assert sentinel is MISSING
    assert (failure.type, failure.value.session_id) == (SessionShared, "1-a")


def test_a_class_is_analysed_once_but_each_result_sees_its_present_sentinels(monkeypatch):
    names = load(monkeypatch, "deployed", "class R: pass")
    value = names["R"]()
    assert decode_result(encode_result(value)) is not value
    names["LATE"] = value
    monkeypatch.setattr(result_codec, "_Class", None)
    assert decode_result(encode_result(value)) is value


def cycle():
    value = []
    value += [value, value]
    return value


def doubled():
    value = []
    for _ in range(50):
        value = [value, value]
    return value


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (cycle, "contains itself"),
        (doubled, "more than 2,000 objects"),
        (lambda: bytes(17 << 20), "16 MiB"),
        (lambda: [bytes(1 << 20)] * 1_000_000, "16 MiB"),
        (lambda: [(), *[bytes(1 << 20)] * 3000], "16 MiB"),
        (lambda: [(), *range(5000)], "more than 2,000 objects"),
        (object, "not plain data"),
        (random.Random, "not plain data"),
        (threading.Event, "not plain data"),
        (lambda: len, "not a class"),
        (lambda: Plain, "not plain data"),
        (type("Local", (), {}), "not a class"),
        (type("Plain", (), {}), "two classes"),
        (Closing, "__del__"),
        (lambda: {Lease(Hashed())}, "__hash__"),
        (RegisteredRow, "__init_subclass__"),
        (lambda: {number * sys.hash_info.modulus for number in range(300)}, "same hash"),
    ],
)
def test_other_values_are_refused_with_a_reason(make, why, monkeypatch):
    monkeypatch.setattr(result_codec, "MAX_OBJECTS", 2000)
    value = make()
    CALLS.clear()
    with pytest.raises(CannotTravel, match=why):
        decode_result(encode_result(value))
    assert not CALLS


def after_change(monkeypatch, old, new, value):
    """Encode `value` with the source `old`, and decode it with `new`."""
    data = encode_result(eval(value, load(monkeypatch, "deployed", old)))
    load(monkeypatch, "deployed", new)
    return decode_result(data)


@pytest.mark.parametrize(
    "head",
    [
        "@dataclasses.dataclass\nclass R:",
        "@dataclasses.dataclass(slots=True)\nclass R:",
        "@attrs.define\nclass R:",
        "class R(msgspec.Struct):",
        "class R(typing.NamedTuple):",
    ],
)
def test_fields_go_by_name_and_a_new_one_needs_a_default(head, monkeypatch):
    old = f"{head} a: int; b: int; c: int"
    assert (
        repr(after_change(monkeypatch, old, f"{head} b: int; a: int; d: int = 4", "R(1, 2, 3)")) == "R(b=2, a=1, d=4)"
    )
    with pytest.raises(CannotTravel, match="new field d"):
        after_change(monkeypatch, old, f"{old}; d: int", "R(1, 2, 3)")


def test_only_a_built_in_factory_fills_a_new_field(monkeypatch):
    old = "@dataclasses.dataclass\nclass R: a: int"
    new = old + "; b: list = dataclasses.field(default_factory=%s)"
    assert after_change(monkeypatch, old, new % "list", "R(1)").b == []
    with pytest.raises(CannotTravel, match="new field b"):
        after_change(monkeypatch, old, new % "lambda: []", "R(1)")


def test_members_go_by_name(monkeypatch):
    old, new = "E = enum.Flag('E', 'A B C')", "E = enum.Flag('E', 'NEW A B')"
    assert after_change(monkeypatch, old, new, "E.A | E.B").name == "A|B"
    with pytest.raises(CannotTravel, match="lacks one of"):
        after_change(monkeypatch, old, new, "E.C")


def test_a_class_that_has_become_another_kind_is_refused(monkeypatch):
    with pytest.raises(CannotTravel):
        after_change(monkeypatch, "class R(list): pass", "class R: pass", "R([1])")


def load(monkeypatch, name, source):
    monkeypatch.setitem(sys.modules, name, module := types.ModuleType(name))
    exec(f"import attrs, dataclasses, enum, msgspec, typing\n{source}", vars(module))
    return vars(module)


def code_with(*modules, files=()):
    return Code("", dict.fromkeys(modules, ""), dependencies=dict.fromkeys(files, ""))


@pytest.mark.parametrize("remains", [None, "", "def R(): pass", "from moved import R"])
@pytest.mark.parametrize(
    ("source", "value"),
    [
        ("@dataclasses.dataclass(frozen=True)\nclass R: a: object", "{R(1): [R(R(2))]}"),
        ("@attrs.define\nclass R: a: int", "R(1)"),
        ("class R(msgspec.Struct): a: int", "R(1)"),
        ("class R(typing.NamedTuple): a: int", "R(1)"),
        ("class R(enum.Enum): A = 1", "R.A"),
        ("class R(enum.Flag): A = 1; B = 2", "R.A | R.B"),
        ("class R(Exception): pass", "R(1)"),
        ("class R:\n  class Inner(typing.NamedTuple): a: int", "R.Inner(1)"),
        ("class R: pass\nNOTHING = R()", "NOTHING"),
        ("class R: pass\nR.NOTHING = R()", "R.NOTHING"),
    ],
)
def test_a_class_is_found_after_it_has_moved_to_another_module(source, value, remains, monkeypatch):
    data = encode_result(eval(value, load(monkeypatch, "deployed", source)))
    expected = eval(value, load(monkeypatch, "moved", source))
    load(monkeypatch, "user", "from moved import R")
    monkeypatch.delitem(sys.modules, "deployed") if remains is None else load(monkeypatch, "deployed", remains)
    found = decode_result(data, code_with("deployed", "moved", "user"))
    assert (type(found), repr(found)) == (type(expected), repr(expected))
    assert found == expected or isinstance(found, Exception)


def test_only_one_class_of_the_plugins_own_modules_can_replace_a_missing_one(monkeypatch):
    source = "class R(typing.NamedTuple): a: int"
    data = encode_result(load(monkeypatch, "deployed", source)["R"](1))
    first, second = (load(monkeypatch, name, source)["R"] for name in ("first", "shop.second"))
    assert type(decode_result(data, code_with("first"))) is sys.modules["deployed"].R
    monkeypatch.delitem(sys.modules, "deployed")
    assert type(decode_result(data, code_with("first", "unloaded"))) is first
    for path in ("shop/second.py", "shop/second/__init__.py"):
        assert type(decode_result(data, code_with(files=[path, "rates.json"]))) is second
    with pytest.raises(
        CannotTravel, match=r"deployed:R no longer exists, and its new name is ambiguous: first:R or shop\.second:R"
    ):
        decode_result(data, code_with("first", "shop.second"))
    load(monkeypatch, "user", "from first import R")
    with pytest.raises(CannotTravel, match="deployed:R is not a class"):
        decode_result(data, code_with("user"))


@pytest.mark.parametrize("name", ["this:d", "os:getcwd", "threading:Thread", "builtins:type", "lazy:Class"])
def test_the_decoder_imports_nothing_and_makes_only_data(name, monkeypatch):
    lazy = types.ModuleType("lazy")
    lazy.__getattr__ = CALLS.append
    monkeypatch.setitem(sys.modules, "lazy", lazy)
    CALLS.clear()
    modules = {*sys.modules}
    with pytest.raises(CannotTravel):
        decode_result(msgspec.msgpack.encode(["object", name, [], {}]))
    assert ({*sys.modules}, CALLS) == (modules, [])
