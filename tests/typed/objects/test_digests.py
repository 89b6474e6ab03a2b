"""Digests cover what a snapshot stores of each new type, and nothing else."""

import re
import sys
import threading
import types
from collections import OrderedDict, deque
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address

import pytest
from pydantic import SecretStr
from sortedcontainers import SortedDict, SortedList, SortedSet

from tests.support.typed_log import Log
from tests.typed.objects.stored import (
    VALUES,
    Account,
    Bag,
    Line,
    Node,
    Pickled,
    Prices,
    Quota,
    Store,
    changed,
    digests,
    holding,
    restored,
)
from txraft.core.levels import CURRENT, Level
from txraft.typed.snapshots import digest as module
from txraft.typed.snapshots.digest import Fields

NEWLY_DIFFERENT = [
    (Quota(1), Quota(2)),
    (changed(Quota(1), a=1), changed(Quota(1), b=1)),
    (OrderedDict(a=1, b=2), OrderedDict(b=2, a=1)),
    (deque([1], 2), deque([1], 3)),
]
DIFFERENT = [
    (Bag(a=1), Bag(a=2)),
    (Bag(a=1), Bag(b=1)),
    (Bag(a=None), Bag()),
    (Account(1), Account(2)),
    (Pickled(1), Pickled(2)),
    (Node(1), Node(2)),
    (Prices(a=1), Prices(a=2)),
    (Line(), Line(count=3)),
    (Line(), Line(link=None)),
    (Line(colour="red"), Line(colour="blue")),
    (Line(), changed(Line(), _seen=1)),
    (SortedDict(a=1), SortedDict(a=2)),
    (SortedList([1]), SortedList([1, 1])),
    (SortedSet([1]), SortedSet([2])),
    (IPv4Address(1), IPv6Address(1)),
    (SecretStr("a"), SecretStr("b")),
]


@pytest.mark.parametrize(("one", "other"), NEWLY_DIFFERENT + DIFFERENT)
def test_both_digests_show_a_difference(one, other):
    assert all(a != b for a, b in zip(digests(holding(one)), digests(holding(other)), strict=True))


@pytest.mark.parametrize(("one", "other"), NEWLY_DIFFERENT)
def test_digests_stay_those_of_release_0_15_until_commands_are_transactions(one, other):
    assert holding(one, level=Level.V0_15).digest(int) == holding(other, level=Level.V0_15).digest(int)


class Shelf(Store):
    """It may store the classes of this module."""


@dataclass
class Matcher:
    text: str

    def __post_init__(self):
        self.pattern, self.ready, self.match = re.compile(self.text), threading.Event(), lambda: None


@pytest.mark.parametrize(
    ("make", "use"),
    [
        (lambda: Account(1), lambda it: (it.total, it.lock.acquire())),
        (lambda: Pickled(1), lambda it: (it.total, changed(it, _memo=object()))),
        (Line, lambda it: it.title),
        (lambda: Matcher("a"), lambda it: it.ready.set()),
        (lambda: Quota(1), lambda it: changed(it, _memo=1)),
    ],
)
def test_a_cache_or_a_lock_makes_no_difference(make, use):
    replica = holding(make(), Shelf)
    before = restored(replica).digest(int)
    use(replica.machine.value)
    assert replica.digest(int) == before


def test_a_digest_does_not_contain_a_secret():
    assert b"hunter2" not in holding(SecretStr("hunter2")).digest(int)["value"]


@pytest.mark.parametrize("name", [*VALUES, "pairs"])
def test_columns_have_the_digests_of_the_walk(name, monkeypatch):
    for limit, value in {"_SMALL_VALUE": 0, "_MANY_ITEMS": 4, "_MIN_COLUMN": 2}.items():
        monkeypatch.setattr(module, limit, value)
    pairs = [each for pair in NEWLY_DIFFERENT + DIFFERENT for each in pair if type(each) is not Node]
    for copies in 1, 4:
        made = [VALUES[name]() if name in VALUES else restored(holding(pairs)).machine.value for _ in range(copies)]
        state = [item for each in made for item in (each if type(each) is list else [each])]
        columns = module._ColumnWalk(int, Fields({}, {}, True))
        assert columns.digest(state) == module._Walk(int, Fields({}, {}, True)).digest(state)
        assert not columns._errors


# -- standbys

SHOP = """
from dataclasses import dataclass
from pydantic import BaseModel
from txraft import Machine, command

class Cart:
    #note = ""
    def __init__(self, owner):
        #self.note = {value!r}
        self.owner = owner

class Locked(Cart):
    def __getstate__(self):
        return dict(vars(self))
    def __setstate__(self, state):
        vars(self).update(state)

class User(BaseModel):
    #note: str = ""
    #_note: str = ""
    name: str

@dataclass
class Bill:
    cents: int
    def __post_init__(self):
        self.tax = self.cents // 5
        #self.note = ""

class Shop(Machine):
    #version = 2
    items: list[{kind}]

    @command
    def add(self) -> None:
        self.items.append({made})
        {use}
"""


@pytest.fixture
def releases(tmp_path, monkeypatch):
    """Return a function that imports the two versions of a class. The second has the commented lines, too."""

    def load(source, number):
        (path := tmp_path / f"shop{number}.py").write_text(source)
        monkeypatch.setitem(sys.modules, path.stem, made := types.ModuleType(path.stem))
        made.__file__ = str(path)
        exec(compile(source, path, "exec"), vars(made))
        return made.Shop

    def both(made, value="", use=""):
        source = SHOP.format(kind=made.partition("(")[0], made=made, value=value, use=use)
        return load(source, 1), load(source.replace("#", ""), 2)

    return both


@pytest.mark.gate
@pytest.mark.parametrize(
    ("made", "value", "use", "is_filled"),
    [
        ("Cart('ann')", "", "", False),
        ("Cart('ann')", "urgent", "", True),
        ("Locked('ann')", "", "", False),
        ("Locked('ann')", "urgent", "", True),
        ("User(name='ann')", "", "", False),
        ("User(name='ann')", "", "#self.items[-1].note = ''", True),
        ("User(name='ann')", "", "#self.items[-1]._note = 'urgent'", True),
        ("Bill(10)", "", "", True),
    ],
)
def test_a_standby_with_a_new_attribute_agrees_with_the_active_code(made, value, use, is_filled, releases):
    old, new = releases(made, value, use)
    log = Log.of_level(CURRENT, old)
    log.call(old.add)
    standby = log.replayed(new)
    others = [standby, restored(log.replica, new), restored(standby, old)]
    assert [digests(each) for each in others] == [digests(log.replica)] * 3
    assert standby.txraft_additions.fills_fields == is_filled


@pytest.mark.gate
@pytest.mark.parametrize("made", ["Cart('ann')", "Locked('ann')", "User(name='ann')", "Bill(10)"])
def test_a_restored_and_a_replayed_object_agree_once_the_new_attribute_is_active(made, releases):
    old, new = releases(made)
    log = Log.of_level(CURRENT, old)
    log.call(old.add)
    replicas = [log.replayed(new), restored(log.replica, new)]
    entry = replicas[0].next_upgrade(CURRENT, True)
    for each in replicas:
        each.apply(3, [entry], 1000)
    assert replicas[0].version_in_force == 2 and digests(replicas[0]) == digests(replicas[1])
    assert vars(replicas[0].machine.items[0]) == vars(replicas[1].machine.items[0])
    before = digests(replicas[0])
    replicas[0].machine.items[0].note = "changed"
    assert digests(replicas[0])[0] != before[0]
