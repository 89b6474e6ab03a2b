"""What `raftctl dev --reload` keeps of plain objects, models and special containers."""

import contextlib
import sys

import pytest

from tests.support.typed_log import Log
from txraft.core.levels import CURRENT
from txraft.dev.carry_over.state import CarriedState
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.full

SOURCE = """
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from ipaddress import IPv4Address
from pydantic import BaseModel, SecretStr
from sortedcontainers import SortedDict, SortedList, SortedSet
from txraft import Machine, command
{}
class Shop(Machine):
    {}
    @command
    def ping(self) -> None: ...
"""


@pytest.fixture
def edit(project, tmp_path):
    """Run `fill` on the old class, and carry its state over. Each class is given as `other classes ### body`."""

    def load(text):
        classes, _, body = text.rpartition("###")
        return project.load("shop:Shop", {"shop.py": SOURCE.format(classes, body.strip())})

    def run(old, fill, new):
        replica = Log.of_level(CURRENT, load(old)).replica
        exec(fill, {**vars(sys.modules["shop"]), "s": replica.machine})
        chunks, shop = replica.snapshot(), load(new)
        with contextlib.closing(CarriedState(shop, chunks, {}, str(tmp_path))) as state:
            (server := TypedStateMachine(shop)).restore(state.replica.snapshot())
        return server.machine.a, state.losses

    return run


def plain(assignments, name="Item", more="", body="a: list[{}]"):
    methods = "    def __repr__(self): return f'{type(self).__name__}({vars(self)})'\n"
    methods += f"    def __lt__(self, other): return self.n < other.n\n    {more}"
    return f"class {name}:\n    def __init__(self, n=0): {assignments}\n{methods}\n### {body.format(name)}"


ITEM, FILL = plain("self.n = n; self.tags = []"), "s.a = [Item(n=1)]"
MODEL = "class Item(BaseModel): n: int; note: str = '-'; _seen: int = 0\n### a: list[Item]"
RECORD = "@dataclass\nclass Item: n: int\n### a: list[Item]"
STATE = "def __getstate__(self): return [self.n]\n    def __setstate__(self, it): [self.n] = it"
RANKS, BARE, RANKED = "a: SortedList[{}]", plain("self.n = n"), "SortedList([Item({'n': 1}), Item({'n': 2})])"


@pytest.mark.parametrize(
    ("old", "fill", "new", "expected"),
    [
        (ITEM, FILL, ITEM + "; b: int", "[Item({'n': 1, 'tags': []})]"),
        (ITEM, FILL, plain("self.n = n; self.tags, self.k = [], set()"), "[Item({'n': 1, 'tags': [], 'k': set()})]"),
        (ITEM, FILL, plain("self.n = n; self.tags = {}"), "[Item({'n': 1, 'tags': {}})]"),
        (ITEM, FILL, ITEM.replace("Item", "Article"), "[Article({'n': 1, 'tags': []})]"),
        (ITEM, FILL, RECORD, "[Item(n=1)]"),
        (RECORD, FILL, ITEM, "[Item({'n': 1, 'tags': []})]"),
        (RECORD, FILL, MODEL, "[Item(n=1, note='-')]"),
        (MODEL, FILL, RECORD, "[Item(n=1)]"),
        (plain("self.n = n", more=STATE), FILL, plain("self.n = n", "Article", STATE), "[Article({'n': 1})]"),
        (BARE, "s.a = [Item(2), Item(1)]", BARE.replace("list", "SortedList"), RANKED),
        (plain("self.n = n", body=RANKS), "s.a.add(Item(1))", plain("self.n = n"), "[Item({'n': 1})]"),
        ("a: list[int]", "s.a = [1]", "a: deque[int] = deque(maxlen=3)", "deque([1], maxlen=3)"),
        ("a: deque[int]", "s.a.append(1)", "a: list[int]", "[1]"),
        ("a: dict[int, int]", "s.a = {2: 0, 1: 0}", "a: SortedDict[int, int]", "SortedDict({1: 0, 2: 0})"),
        ("a: SortedDict[int, int]", "s.a[1] = 2", "a: dict[int, int]", "{1: 2}"),
        ("a: SortedSet[int]", "s.a.add(1)", "a: SortedSet[int]; b: int", "SortedSet([1])"),
        ("a: dict[str, int]", "s.a['x'] = 1", "a: Counter[str]", "Counter({'x': 1})"),
        ("a: dict[str, int]", "s.a['x'] = 1", "a: defaultdict[str, int]", "defaultdict(<class 'int'>, {'x': 1})"),
        ("a: list[str]", "s.a = ['1.2.3.4']", "a: list[IPv4Address]", "[IPv4Address('1.2.3.4')]"),
        ("a: list[IPv4Address]", "s.a = [IPv4Address(1)]", "a: list[str]", "['0.0.0.1']"),
        ("a: list[SecretStr]", "s.a = [SecretStr('x')]", "a: set[SecretStr]", "{SecretStr('**********')}"),
    ],
)
def test_an_edit_keeps_the_data_in_its_new_type(edit, old, fill, new, expected):
    value, losses = edit(old, fill, new)
    assert (repr(value), losses) == (expected, {})


def test_a_cycle_and_a_model_stay_whole(edit):
    [item], _ = edit(ITEM, f"{FILL}; s.a[0].tags.append(s.a[0])", ITEM + "; b: int")
    assert item.tags == [item]
    [model], _ = edit(MODEL, f"{FILL}; s.a[0]._seen = 4", MODEL.replace("n: int;", "n: int; size: int = 0;"))
    assert (model.model_dump(exclude_unset=True), model._seen) == ({"n": 1}, 4)


@pytest.mark.parametrize(
    ("old", "fill", "new", "name", "text"),
    [
        (ITEM, f"{FILL}; s.a[0].tags += [1]", BARE, "Item.tags in Shop.a", "1 value"),
        (ITEM, f"{FILL}; s.a[0].tags += [1]", plain("self.n = n; self.tags = {}"), "Item.tags in Shop.a", "1 value"),
        (ITEM, FILL, plain("self.n = self.k = n; self.tags = []"), "Shop.a", "Item.k has no default"),
        ("a: list[int]", "s.a = [1, 2]", "a: deque[int] = deque(maxlen=1)", "Shop.a", "only 1"),
        ("a: list[int]", "s.a = [1, 1]", "a: SortedSet[int]", "Shop.a", "merge"),
        ("a: list[str]", "s.a = ['x']", "a: list[IPv4Address]", "Shop.a", "'x'"),
        ("a: list[SecretStr]", "s.a = [SecretStr('x')]", "a: list[int]", "Shop.a", "the stored SecretStr"),
    ],
)
def test_data_that_the_new_class_cannot_hold_is_named(edit, old, fill, new, name, text):
    losses = edit(old, fill, new)[1]
    assert [*losses] == [name] and text in losses[name]
