"""Snapshots and migrations after an enum was renamed."""

import enum
from collections import Counter
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import attrs
import msgspec
import pytest
from twisted.logger import capturedLogs, formatEvent

from tests.support.typed_log import Log
from txraft import Machine, command, migration
from txraft.typed.snapshots.image import Image
from txraft.typed.snapshots.reader import Reader


def color(name):
    return enum.Enum(name, {"RED": "red"})


def restored(old, value, new):
    reader = Reader(Image(Machine, {"a": new}, []), is_upgrade=True)
    for chunk in Image(Machine, {"a": old}, []).write({"a": value}):
        reader.add(chunk)
    return reader.finish()["a"]


def everywhere(name):
    """Return a type and a value with an enum in each kind of place. Without a name, it is a literal."""
    kind, red = (each := color(name), each.RED) if name else (Literal["red"], "red")

    @attrs.frozen(cache_hash=True)
    class Key:
        _color: kind

    class Row(NamedTuple):
        text: str
        color: kind

    class Entry(TypedDict):
        color: kind

    class Car(msgspec.Struct, rename="upper"):
        color: Annotated[kind, msgspec.Meta(title="paint")] | None

    kinds = tuple[set[Key], frozenset[Key], Row, Entry, list[Car] | None, dict[kind, int], dict[str, tuple[kind, ...]]]
    keys = {Key(red)}
    return kinds, (keys, frozenset(keys), Row("red", red), {"color": red}, [Car(red)], Counter([red]), {"red": (red,)})


@pytest.mark.parametrize(("old", "new"), [("Color", "Colour"), ("Color", ""), ("", "Colour")])
def test_members_are_replaced_in_each_place(old, new):
    kind, expected = everywhere(new)
    value = restored(*everywhere(old), kind)
    assert (value, repr(value)) == (expected, repr(expected))


def order_with(kind):
    @dataclass
    class Order:
        color: kind
        cents: int
        other: Any = None

        def __post_init__(self):
            assert self.cents >= 0
            self.cents += 5
            self.first = self.color, self.cents

    return Order


def test_a_restore_changes_nothing_but_the_members():
    old, new = order_with(before := color("Color")), order_with(after := color("Colour"))
    order = old(before.RED, 100)
    order.cents, order.other = -1, order
    one, two = restored(list[old], [order, order], list[new])
    assert one is two is one.other
    assert (one.color, one.cents, one.first) == (after.RED, -1, (after.RED, 105))


def test_a_new_field_is_computed_from_the_new_member():
    old = order_with(before := color("Color"))

    @dataclass
    class Order(order_with(color("Colour"))):
        label: str = ""

        def __post_init__(self):
            self.label = self.color.name

    assert restored(old, old(before.RED, 1), Order).label == "RED"


def test_another_conversion_warns_of_a_value_that_loses_its_type():
    class Tally(TypedDict):
        counts: dict[str, int]

    with pytest.warns(RuntimeWarning, match="a Counter gets another type"):
        restored(Tally, {"counts": Counter("a")}, msgspec.defstruct("Tally", [("counts", dict[str, int])]))


def migrated_cents(new_name, extra=int):
    def shop_with(kind):
        order = order_with(kind)

        class Shop(Machine):
            orders: list[order]

            @command
            def add(self):
                self.orders.append(order(kind.RED, 100))

        return Shop

    first = shop_with(color("Color"))

    class Shop(shop_with(color(new_name))):
        version = 2
        more: list[extra]

        @migration
        def convert(self, old: first): ...

    log = Log(Shop, first)
    log.call(first.add)
    assert not log.migrate()
    return log.replica.machine.orders[0].cents


@pytest.mark.gate
@pytest.mark.filterwarnings("error")
def test_a_migration_gives_the_state_of_release_0_5_and_warns_of_a_change():
    with pytest.warns(RuntimeWarning, match="Shop.orders is converted.* changes Order.cents"):
        assert migrated_cents("Colour") == 110
    with capturedLogs() as events:
        assert (migrated_cents("Color"), migrated_cents("Colour")) == (105, 110)
    assert sum("changes Order.cents" in formatEvent(each) for each in events) == 1


def test_a_migration_that_release_0_5_cannot_have_run_changes_no_record():
    assert migrated_cents("Colour", attrs.make_class("Note", [])) == 105
