"""A snapshot restores plain objects, models, sorted containers and texts exactly."""

import functools
import os
import random
import subprocess
import sys
from collections import UserDict, defaultdict
from dataclasses import dataclass
from datetime import datetime, time
from pathlib import PurePosixPath

import pytest
from packaging.specifiers import SpecifierSet
from pydantic import HttpUrl, SecretStr, TypeAdapter
from sortedcontainers import SortedDict, SortedList, SortedSet

from tests.support.typed_log import Log
from tests.typed.objects.stored import (
    VALUES,
    Account,
    Bag,
    Currency,
    Key,
    Line,
    Path,
    Reduced,
    Store,
    changed,
    described,
    digests,
    holding,
    restored,
    ring,
)
from txraft.core.levels import CURRENT, Level
from txraft.typed.snapshots import writer
from txraft.typed.snapshots.image import image_of
from txraft.typed.snapshots.reader import Reader


@pytest.mark.parametrize("piece_items", [2, 4096])
@pytest.mark.parametrize("name", VALUES)
def test_a_restored_value_is_an_exact_copy(name, piece_items, monkeypatch):
    for limit in "FIRST_ITEMS", "PIECE_ITEMS":
        monkeypatch.setattr(writer, limit, piece_items)
    replica = holding(VALUES[name]())
    other = restored(replica)
    assert described(other.machine.value) == described(VALUES[name]())
    assert other.snapshot() == replica.snapshot() and digests(other) == digests(replica)


def test_a_snapshot_has_nothing_of_pydantics_internals_and_no_cached_value():
    line, account = Line(colour="red"), Account(1)
    before = holding([line, account, VALUES["urls"]()]).snapshot()
    assert (line.title, account.total) == ("1 times", 1)
    assert holding([line, account, VALUES["urls"]()]).snapshot() == before
    assert not any(each in b"".join(before) for each in (b"__pydantic", b"pydantic_core", b"_url"))


@pytest.mark.gate
def test_a_chain_may_have_any_length():
    count = 3 * sys.getrecursionlimit()
    replica = holding(ring(count))
    other = restored(replica)
    node = start = other.machine.value
    assert [(node := node.next).number for _ in range(count)] == [*range(1, count), 0] and node is start
    assert digests(other) == digests(replica)


@pytest.mark.gate
@pytest.mark.parametrize("kind", [SortedList, SortedSet, SortedDict.fromkeys])
def test_a_large_sorted_container_is_written_and_read_in_pieces(kind):
    items = kind(f"{number:08}" for number in range(40_000))
    image = image_of(Store)
    reader, lengths = Reader(image), [0]
    for chunk in image.write({"value": items}):
        reader.add(chunk)
        lengths.append(len(reader._numbers[0]))
    assert max(map(int.__sub__, lengths[1:], lengths)) < 3 * writer.PIECE_ITEMS
    assert reader.finish()["value"] == items


def tangle(draw):
    """Return sets of objects that look alike, and that are created in a random order."""
    blank = [Bag() for _ in range(60)]
    draw.shuffle(blank)
    named, deep, shared, rest = (blank[start::4] for start in range(4))
    for number, (one, other) in enumerate(zip(named, deep, strict=True)):
        one.name, other.inner = f"n{number}", [[Bag(inner={"a": number})]]
    return [{*named, *deep, *shared, *rest}, {*rest[:5]}, dict(enumerate(shared)), frozenset(named)]


def test_sets_of_objects_have_the_same_bytes_wherever_the_objects_are():
    replicas = [holding(tangle(random.Random(seed))) for seed in range(4)]
    assert len({(*each.snapshot(), each.exact_digest(int)) for each in replicas}) == 1


@pytest.mark.full
def test_another_process_has_the_same_snapshots_and_digests():
    code = (
        "from tests.typed.objects.stored import *; "
        "print([(it.snapshot(), digests(it)) for make in VALUES.values() for it in [holding(make())]])"
    )
    environments = ({**os.environ, "PYTHONHASHSEED": seed} for seed in "12")
    assert len({subprocess.check_output([sys.executable, "-c", code], env=each) for each in environments}) == 1


# -- refusals


class Failing:
    def __getstate__(self):
        raise ValueError("hunter2")


class OneWay:
    def __getstate__(self):
        return [1]


class Telling:
    def __repr__(self):
        return "hunter2"

    def method(self): ...

    __reduce_ex__ = method


class Registry(dict):
    pass


class Cents(int):
    pass


class Side:
    pass


BUY = Side()


class Shelf(Store):
    """It may store the classes of this module."""


def pegged():
    """Return currencies in one column, of which one has another in a frozenset."""
    euro = Currency("EUR")
    return [Currency("DKK", frozenset({euro})), euro]


@pytest.mark.parametrize(
    ("make", "advice"),
    [
        (lambda: lambda: 1, r"the function .*<lambda>, .*store a name"),
        (lambda: Telling().method, r"the method Telling.method, .*store a name"),
        (lambda: functools.partial(print, "hunter2"), "store a name"),
        (lambda: Bag, "store a name"),
        (Reduced, "replace it with `__getstate__` and `__setstate__`"),
        (Telling, "`__reduce_ex__`"),
        (Failing, "`__getstate__` raises ValueError"),
        (OneWay, "define `__setstate__`"),
        (SpecifierSet, "a class of your own"),
        (lambda: SortedList(key=abs), "tuples that begin with the sort key"),
        (lambda: SortedSet(key=abs), "tuples that begin with the sort key"),
        (lambda: SortedDict(abs), "tuples that begin with the sort key"),
        (lambda: Registry(a=SecretStr("hunter2")), "inherit from collections.UserDict"),
        (lambda: Registry(a=HttpUrl("http://a:hunter2@b")), "inherit from collections.UserDict"),
        (UserDict, "a subclass of your own"),
        (lambda: Cents(1), "use int itself"),
        (object, "use None or a member of an enum"),
        (lambda: BUY, "the constant BUY"),
        (lambda: defaultdict(lambda: 0), "int for `lambda: 0`"),
        (lambda: frozenset({Path(1)}), "use a set"),
        (lambda: frozenset({(Key("a"), 1)}), "use a set"),
        (pegged, "use a set"),
    ],
)
def test_a_value_that_cannot_be_restored_is_refused_with_advice(make, advice):
    with pytest.raises(ValueError, match=f"Shelf.value has .*{advice}") as caught:
        holding(Bag(inner=[make()]), Shelf).snapshot()
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("name", ["addresses", "slots", "sorted", "models"])
def test_nothing_new_is_stored_before_commands_are_transactions(name):
    with pytest.raises(ValueError, match="raise the class's `version`"):
        holding(VALUES[name](), level=Level.V0_15).snapshot()


# -- what `__post_init__` creates


@dataclass
class Service:
    name: str

    def __post_init__(self):
        self.counter, self.helper, self.side = Bag(calls=0), Bag(inner=Bag(more=[Bag(run=len)])), BUY


def test_post_init_creates_again_only_the_objects_that_cannot_be_stored():
    replica = holding(service := Service("a"), Shelf)
    service.counter.calls = 2
    other = restored(replica)
    assert other.machine.value.counter.calls == 2 and other.machine.value.side is BUY
    assert other.machine.value.helper.inner.more[0].run is len and digests(other) == digests(replica)


@dataclass
class Rule:
    test: object


@dataclass
class Checked:
    kind: int

    def __post_init__(self):
        self.helper = [Bag(rules=[Rule(len)]), Line(link=len), frozenset({Path(1)})][self.kind]


@pytest.mark.parametrize("level", [Level.V0_15, CURRENT])
@pytest.mark.parametrize("kind", range(3))
def test_a_helper_that_cannot_be_stored_is_still_recreated_once_commands_are_transactions(kind, level):
    other = restored(replica := holding(Checked(kind), Shelf, level))
    assert type(other.machine.value.helper) is type(replica.machine.value.helper)
    assert digests(other) == digests(replica)


# -- values of other kinds


@pytest.mark.parametrize("text", ["10:00Z", "10:00+02:00", "2030-01-01T10:00Z", "2030-01-01T10:00-05:30"])
def test_a_time_that_pydantic_has_parsed_is_stored(text):
    other = restored(replica := holding(value := TypeAdapter(datetime | time).validate_python(text)))
    assert other.machine.value.isoformat() == value.isoformat() and digests(other) == digests(replica)


class Folder:
    root = PurePosixPath("/")

    def move(self, root):
        self.root = root


def test_a_default_in_the_class_need_not_be_storable():
    replica = holding(Folder(), Shelf)
    assert digests(restored(replica)) == digests(replica) != digests(holding(changed(Folder(), root="/a"), Shelf))


@pytest.mark.gate
def test_a_migration_keeps_the_factory_of_a_defaultdict(project):
    source = """
from collections import defaultdict
from dataclasses import dataclass
from txraft import Machine, migration, query

@dataclass
class Stock:
    count: int = 0

class Shop(Machine):
    stock: defaultdict[str, Stock]

    @query
    def get(self) -> None: ...
"""
    later = f"import old{source}    version = 2\n    @migration\n    def up(self, old: old.Shop) -> None: ...\n"
    shop = project.load("shop:Shop", {"shop.py": later, "old.py": source})
    log = Log.of_level(CURRENT, shop, sys.modules["old"].Shop)
    assert not log.migrate(CURRENT)
    assert type(log.replica.machine.stock["tea"]) is sys.modules["shop"].Stock
