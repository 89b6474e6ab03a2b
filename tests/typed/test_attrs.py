"""Classes of attrs as records: in calls, results, snapshots, JSON, parts and new versions."""

import datetime as dt
import functools
import json
import random
import threading
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, Generic, NamedTuple, NewType, NotRequired, TypedDict, TypeVar

import attr
import attrs
import msgspec
import pytest

from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.parts import Database, Jobs
from txraft.testing import InMemory
from txraft.typed.calls.methods import decode_outcome, encode_call, signature_of
from txraft.typed.calls.narrowing import narrow
from txraft.typed.json.description import describe_machine
from txraft.typed.json.json_calls import WrongArguments, call_from_json, result_as_json
from txraft.typed.json.json_values import dumps
from txraft.typed.random_calls import invent_call
from txraft.typed.snapshots.digest import digest_of
from txraft.typed.snapshots.image import image_of
from txraft.typed.values.encoding import Codec, sorted_items
from txraft.typed.versions.run_migration import copy_as
from txraft.typed.versions.schemas import schema_of

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")
T = TypeVar("T")


@attrs.frozen(cache_hash=True)
class Key:
    _name: str


@attrs.define
class Order:
    cents: int = attrs.field(converter=lambda euros: euros * 100, validator=attrs.validators.ge(0))
    shipping: int = attrs.field(default=5, kw_only=True, alias="fee")
    notes: list[str] = attrs.Factory(lambda self: [f"{self.cents} cents"], takes_self=True)
    first: int = attrs.field(init=False)

    def __attrs_post_init__(self):
        object.__setattr__(self, "cents", self.cents + self.shipping)
        self.notes.append("shipped")
        self.first = self.cents


@attr.s(frozen=True, cache_hash=True, unsafe_hash=True)
class Classic:
    day = attr.ib(type=dt.date, converter=dt.date.fromisoformat)
    next = attr.ib(type="Classic | None", default=None)
    anything = attr.ib(default=1)


@attrs.define(eq=False)
class Box(Generic[T]):
    _item: T

    @functools.cached_property
    def lock(self):
        return threading.Lock()


@attrs.define(slots=False)
class KeyBox(Box[Key]):
    tags: set[int] = attrs.Factory(set)


@dataclass
class Holder:
    key: Key


class Tagged(msgspec.Struct, tag=True, rename="camel"):
    the_key: Key
    count: int = 1


class Other(msgspec.Struct, tag=True):
    pass


class Pair(NamedTuple):
    key: Key
    count: int = 1


class Entry(TypedDict):
    key: Key
    count: NotRequired[int]


def holding(kind, version=1):
    class Shelf(Machine):
        items: list[kind]

        @command
        def put(self, item: kind) -> kind:
            self.items.append(item)
            return item

    Shelf.version = version
    return Shelf


def restored(machine, items, source=None):
    return copy_as(machine, source or machine, {"items": items}).items


def over_json(log, item):
    method = describe_machine(log.replica).method("put")
    return json.loads(result_as_json(method, log.append(call_from_json(method, {"item": item}))))


KEY = Key("a")
VALUES = [
    (Key, KEY),
    (Order, Order(1)),
    (Order, Order(2**70)),
    (Classic, Classic("2030-01-02", Classic("2030-01-03"))),
    (Box[Decimal], Box(Decimal(1))),
    (Box[Key], Box(KEY)),
    (KeyBox, KeyBox(KEY, {1, 2})),
    (Holder, Holder(KEY)),
    (Tagged | Other, Tagged(KEY)),
    (Pair, Pair(KEY)),
    (Entry, {"key": KEY}),
    (dict[tuple[Key, int], frozenset[Key]], {(KEY, 1): frozenset([KEY])}),
    (set[Classic], {Classic("2030-01-02")}),
    (Annotated[tuple[NewType("Id", Key) | None, ...], msgspec.Meta(max_length=9), []], (KEY, None)),
]


@pytest.mark.gate
@pytest.mark.parametrize(("kind", "value"), VALUES)
def test_a_record_stays_the_same_in_a_call_a_result_a_snapshot_and_json(kind, value):
    log = Log(shelf := holding(kind))
    result = log.call(shelf.put, value)
    items = log.replica.machine.items
    for each in (result, *items, *restored(shelf, items)):
        assert repr(each) == repr(value)
        assert digest_of(each, bool) == digest_of(value, bool)
    if kind is not Order:
        assert over_json(log, json.loads(dumps(value))) == json.loads(dumps(value))
        assert repr(items[-1]) == repr(value)


def test_json_goes_through_converters_validators_and_post_init_once():
    log = Log(holding(Order))
    notes = ["100 cents", "shipped"]
    assert over_json(log, {"cents": 1}) == {"cents": 105, "shipping": 5, "notes": notes, "first": 105}
    with pytest.raises(WrongArguments, match="item: 'cents' must be >= 0"):
        over_json(log, {"cents": -1})


def test_validators_refuse_an_argument_but_no_stored_value_or_result():
    log, order = Log(shelf := holding(Order)), Order(1)
    object.__setattr__(order, "cents", -1)
    with pytest.raises(TypeError, match="must be >= 0"):
        encode_call(shelf.put, (order,), {})
    tag, _ = msgspec.msgpack.decode(encode_call(shelf.put, (Order(1),), {}))
    assert b"must be >= 0" in log.append(msgspec.msgpack.encode([tag, order]))
    assert restored(shelf, [order]) == restored(holding(Order, 2), [order], shelf) == [order]
    assert decode_outcome(shelf.put, b"=" + msgspec.msgpack.encode(order)) == order


def test_snapshots_have_no_caches_and_keep_shared_objects():
    shelf, items = holding(Any), [Key("a"), Classic("2030-01-02"), box := Box(1), box]
    before = [*image_of(shelf).write({"items": items})]
    assert {*items} and box.lock
    assert [*image_of(shelf).write({"items": items})] == before
    copies = restored(shelf, items)
    assert {*copies[:2]} == {*items[:2]} and copies[2] is copies[3] and copies[2].lock is not box.lock


def test_sets_are_ordered_by_private_fields_too():
    keys = [*map(Key, "abcdefghij")]
    assert sorted_items(keys[::-1]) == keys
    assert Codec(set[Key]).encode({*keys}) == Codec(list[Key]).encode(keys)


def test_the_simulation_invents_records():
    log = Log(shelf := holding(KeyBox))
    assert type(decode_outcome(shelf.put, log.append(invent_call(shelf.put, random.Random(1))))) is KeyBox


class Shop(Machine):
    db: Database = Database("CREATE TABLE orders (cents INTEGER)")
    jobs: Jobs[Order]
    key: Key = KEY

    @query
    def rows(self) -> list[Order]:
        return self.db.execute("SELECT 100 AS cents", into=Order)


def test_parts_and_initial_values_take_classes_of_attrs():
    cluster = InMemory(Shop)
    shop = cluster.connect()
    shop.jobs.put(Order(1))
    assert shop.jobs.claim("ann", dt.timedelta(minutes=1)).payload == Order(1)
    assert shop.rows() == [Order(1)]
    assert {cluster.machine.key} == {KEY}


class Before:
    @dataclass
    class Cart:
        _prices: list[int]
        owner: str = ""


class Same:
    @attrs.define
    class Cart:
        _prices: list[int]
        owner: str = ""


class After:
    @attrs.define
    class Cart:
        _prices: list[int]
        owner: str = attrs.field(default="", converter=str.upper, validator=attrs.validators.max_len(3))
        total: int = attrs.Factory(lambda self: sum(self._prices), takes_self=True)
        tax: Decimal = attrs.field(default="0.5", converter=Decimal)


def test_a_dataclass_can_become_a_class_of_attrs_with_further_fields():
    old, new = holding(Before.Cart), holding(After.Cart, 2)
    assert schema_of(holding(Same.Cart)).methods == schema_of(old).methods
    log = Log(old)
    log.call(old.put, Before.Cart([1, 2], "ann"))
    for [cart] in (log.replayed(new).machine.items, restored(new, log.replica.machine.items, old)):
        assert attrs.astuple(cart) == ([1, 2], "ann", 3, Decimal("0.5"))
    narrowed = narrow(new.put, encode_call(new.put, (After.Cart([4]),), {}), log.replica.active_methods())
    assert narrowed == encode_call(old.put, (Before.Cart([4]),), {})


def test_a_migration_carries_values_that_the_new_class_would_change_or_refuse():
    first = holding(Before.Cart)

    class Shelf(holding(After.Cart, 2)):
        sample: Order = Order(1)

        @migration
        def convert(self, old: first) -> None: ...

    log = Log(Shelf, first)
    log.call(first.put, Before.Cart([1, 2], "annabel"))
    assert not log.migrate()
    assert attrs.astuple(log.replica.machine.items[0]) == ([1, 2], "annabel", 3, Decimal("0.5"))
    assert log.replica.machine.sample == Order(1)


@attrs.define
class Counted(Generic[T]):
    count: T

    def __attrs_post_init__(self):
        self.count += 1


def test_a_class_with_type_arguments_is_decoded_as_release_0_5_did():
    log = Log(shelf := holding(Counted[int]))
    with pytest.raises(TypeError, match="`__attrs_post_init__` of Counted again"):
        log.call(shelf.put, Counted(0))
    call, codec = signature_of(shelf.put).calls[1]
    outcome = log.append(codec.encode(call(Counted(0))))
    assert decode_outcome(shelf.put, outcome).count == log.replica.machine.items[0].count == 2


@dataclass
class Guarded:
    def __post_init__(self):
        self.guard = Box(threading.Lock())


def test_a_machine_that_declares_no_class_of_attrs_keeps_its_schema_and_its_snapshots():
    shelf = holding(Guarded)
    assert not any("Order" in key for key in schema_of(shelf).constants)
    assert any("Order" in key for key in schema_of(holding(Key)).constants)
    assert type(restored(shelf, [Guarded()])[0].guard) is Box


@pytest.mark.parametrize("columns", ["7 AS id", "7 AS _id", "1 AS id, 7 AS _id"])
def test_a_column_fills_a_private_field_by_its_name_or_its_alias(columns):
    @attrs.define
    class Row:
        _id: int = 0

    assert Shop().db.execute(f"SELECT {columns}", into=Row) == [Row(id=7)]
