"""Records that would arrive with other values, and types that contain themselves."""

import datetime as dt
import enum
import math
import sys
import types
from collections import defaultdict
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, TypedDict

import attrs
import msgspec
import pytest

from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.parts import Jobs
from txraft.testing import InMemory
from txraft.typed.calls.methods import decode_outcome, signature_of
from txraft.typed.lint.type_warnings import surprises
from txraft.typed.snapshots.image import Image
from txraft.typed.snapshots.reader import Reader

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")
BERLIN = dt.timezone(dt.timedelta(hours=1))


@dataclass
class Order:
    cents: int

    def __post_init__(self):
        self.cents += 5


class Cart(msgspec.Struct):
    items: list[str]

    def __post_init__(self):
        self.items.append("bag")


@dataclass
class Tidy:
    weight: float
    price: Decimal = Decimal(0)
    at: dt.datetime = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
    tags: set[str] = field(default_factory=set)

    def __post_init__(self):
        self.at = self.at.astimezone(BERLIN)


@dataclass(frozen=True)
class Pet:
    name: str


@dataclass(frozen=True)
class Dog(Pet):
    breed: str


class Cat(Pet):
    pass


@attrs.define
class Seat:
    row: int


@attrs.define
class Booked(Seat):
    _guest: str


class Options(TypedDict):
    size: int


def client(kind, result=None):
    class Shop(Machine):
        @command
        def put(self, item: kind) -> str:
            return repr(item)

        @query
        def get(self) -> kind:
            return result

    return InMemory(Shop).connect()


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        (Order, Order(100), "again, which changes Order.cents"),
        (Order, Order(2**70), "changes Order.cents"),
        (dict[str, list[Cart | None]], {"a": [None, Cart([])]}, "changes Cart.items"),
        (Pet, Dog("rex", "pug"), "Dog would arrive as Pet, without breed"),
        (set[Pet], {Pet("a"), Dog("rex", "pug")}, "without breed"),
        (dict[Pet, int], {Dog("rex", "pug"): 1}, "without breed"),
        (list[Seat], [Booked(1, "ann")], "without _guest"),
        (Options, {"size": 1, "color": 2}, "would lose the keys"),
    ],
)
def test_an_argument_that_would_change_is_refused(kind, value, why):
    with pytest.raises(TypeError, match=f"Shop.put: in the argument item, .*{why}"):
        client(kind).put(value)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Tidy, Tidy(1)),
        (Tidy, Tidy(math.nan, 0.1, tags=["b", "a"])),
        (Order, {"cents": 100}),
        (Pet, Cat("tom")),
    ],
)
def test_a_conversion_to_the_annotated_type_passes(kind, value):
    client(kind).put(value)


def test_the_servers_still_run_post_init_as_for_old_entries():
    class Shop(Machine):
        @command
        def put(self, item: Order) -> int:
            return item.cents

    call, codec = signature_of(Shop.put).calls[1]
    assert decode_outcome(Shop.put, Log(Shop).append(codec.encode(call(Order(100))))) == 110


@pytest.mark.parametrize("cents", [100, 2**70])
def test_a_result_arrives_as_the_server_had_it(cents):
    result = Order(cents), [Cart([])], Tidy(1.0)
    assert repr(client(tuple[Order, list[Cart], Tidy], result).get()) == repr(result)


@dataclass
class Problem(Exception):
    code: int

    def __post_init__(self):
        self.code += 1


def test_a_result_that_can_have_no_stand_in_still_arrives():
    assert type(client(Problem, Problem(1)).get()) is Problem


def test_a_restore_that_converts_an_attribute_keeps_its_records():
    before, after = (enum.Enum(name, "RED") for name in ("Color", "Colour"))
    old, new = (Image(Machine, {"a": tuple[each, Order, Tidy]}, []) for each in (before, after))
    reader = Reader(new, is_upgrade=True)
    for chunk in old.write({"a": (before.RED, Order(100), Tidy(1))}):
        reader.add(chunk)
    assert repr(reader.finish()["a"]) == repr((after.RED, Order(100), Tidy(1)))


@dataclass
class Kennel:
    pets: list[Any]
    visits: dict[str, int] = field(init=False, default_factory=dict)

    def __post_init__(self):
        self.pets[:] = [Pet(**each) if isinstance(each, dict) else each for each in self.pets]
        self.visits = defaultdict(int)


@attrs.define
class Shelter:
    pets: list[Any]
    visits: dict[str, int] = attrs.field(init=False)
    __attrs_post_init__ = Kennel.__post_init__


@pytest.mark.parametrize("kind", [Kennel, Shelter])
def test_a_record_keeps_the_types_that_its_post_init_gives_its_fields(kind):
    record = kind([Pet("tom")])
    assert client(kind).put(record) == repr(record)
    record.visits["tom"] += 1
    assert repr(client(kind, record).get()) == repr(record)


@dataclass
class Labelled(Order):
    def __post_init__(self):
        super().__post_init__()
        self.label = str(self.cents)


def test_the_caller_is_warned_of_an_attribute_that_may_not_match_the_fields_of_a_result():
    with pytest.warns(RuntimeWarning, match="label may not match"):
        assert client(Labelled, Labelled(100)).get().cents == 105


def fill(ticket):
    object.__setattr__(ticket, "remaining", ticket.quantity)


def ticket_class(define, remaining):
    members = {"remaining": remaining, "__post_init__": fill, "__attrs_post_init__": fill}
    return define(type("Ticket", (), {"__annotations__": {"quantity": int, "remaining": int}, **members}))


class StructTicket(msgspec.Struct):
    quantity: int
    remaining: int = 0

    def __post_init__(self):
        self.remaining = self.quantity


@pytest.mark.gate
@pytest.mark.parametrize("remaining", [7, 0])
@pytest.mark.parametrize(
    "kind",
    [
        ticket_class(dataclass, 0),
        ticket_class(dataclass, field(init=False)),
        ticket_class(dataclass, field(init=False, default=0)),
        ticket_class(dataclass(frozen=True), 0),
        ticket_class(attrs.define, 0),
        ticket_class(attrs.frozen, attrs.field(init=False)),
        StructTicket,
    ],
)
def test_a_field_that_post_init_sets_and_a_command_changes_arrives_without_a_warning(kind, remaining):
    ticket = kind(10)
    (setattr if kind is StructTicket else object.__setattr__)(ticket, "remaining", remaining)
    assert client(kind, ticket).get().remaining == remaining
    assert client(dict[str, list[kind]], {"a": [ticket]}).get()["a"][0].remaining == remaining


@dataclass
class Basket:
    items: list[int]
    total: int = 0

    def __post_init__(self):
        self.total += sum(self.items)


def test_a_total_in_a_result_stays_as_the_server_had_it():
    basket = Basket([1])
    basket.items.append(2)
    assert vars(client(Basket, basket).get()) == {"items": [1, 2], "total": 1}


class Store(Machine):
    jobs: Jobs[tuple[Order | None, Pet | None]]
    sample: Order = Order(100)


def test_a_payload_that_changes_is_refused_and_an_initial_value_gets_a_warning():
    for payload in ((Order(100), None), (None, Dog("rex", "pug"))):
        with pytest.raises(TypeError, match="would arrive as"):
            InMemory(Store).connect().jobs.put(payload)
    [warning] = surprises(Store)
    assert warning.startswith("Store.sample: ") and "changes Order.cents" in warning


SOURCE = """
from dataclasses import dataclass
from typing import Union
from txraft import Machine, query
from txraft.parts import Jobs
{}
@dataclass
class Node:
    below: Tree
class Forest(Machine):
    {}
    @query
    def size(self) -> int: ...
"""


def statement(text):
    return pytest.param(text, marks=pytest.mark.skipif(sys.version_info < (3, 12), reason="needs `type`"))


def serve(monkeypatch, alias, member):
    monkeypatch.setitem(sys.modules, "forest", module := types.ModuleType("forest"))
    exec(SOURCE.format(alias, member), vars(module))
    return InMemory(module.Forest)


@pytest.mark.parametrize(
    "alias",
    [
        "Tree = dict[str, 'Tree']",
        "Tree = Union[int, list['Tree']]",
        "Tree = 'int | list[Tree]'",
        statement("type Tree = int | list[Tree]"),
        statement("type Tree = list[Twig]\ntype Twig = dict[str, Tree]"),
        statement("type Tree[T] = list[Tree[list[T]]]"),
    ],
)
@pytest.mark.parametrize(
    ("member", "place"),
    [
        ("trees: Tree", "Forest.trees"),
        ("nodes: list[Node]", "Forest.nodes: Node.below"),
        ("jobs: Jobs[Tree]", "Forest.jobs"),
        ("@query\n    def has(self, tree: Tree) -> bool: ...", "Forest.has"),
        ("@query\n    def first(self) -> Tree: ...", "Forest.first"),
    ],
)
def test_a_recursive_alias_is_refused_with_its_place(monkeypatch, alias, member, place):
    with pytest.raises(TypeError, match=f"^{place}: .*the type alias .*Tree.* contains itself"):
        serve(monkeypatch, alias, member)


@pytest.mark.parametrize(
    "alias",
    [
        "Tree = list['Node']",
        statement("type Tree = list[Node]"),
        statement("type Many[T] = list[T]\ntype Tree = Many[Many[int]]"),
        statement("import attrs\n@attrs.define\nclass Leaf: up: 'Tree'\ntype Many[T] = list[T]\nTree = Many[Leaf]"),
    ],
)
def test_an_alias_may_repeat_or_lead_through_a_record(monkeypatch, alias):
    assert serve(monkeypatch, alias, "trees: Tree").machine.trees == []
