"""What `raftctl dev --reload` keeps of a state when its class is edited, and what it names as lost."""

from __future__ import annotations

import contextlib
import itertools
import sys
import types
from decimal import Decimal

import pytest

from txraft.core.levels import CURRENT, Level
from txraft.dev.carry_over.state import CarriedState
from txraft.typed.state_machine import TypedStateMachine

SOURCE = """
import enum, datetime, attrs, msgspec
from collections import defaultdict
from dataclasses import dataclass, field
from decimal import Decimal
from typing import *
from txraft import Machine, command
from txraft.parts import Database, Feed, Jobs, Locks, Schedule
{classes}
class Shop(Machine):
    {body}
    @command
    def ping(self) -> None: ...
"""
_numbers = itertools.count()


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """Run `fill` on the old class, and carry its state over. Each class is given as `other classes ### body`."""

    def load(text):
        classes, _, body = text.rpartition("###")
        module = types.ModuleType(f"edited_{next(_numbers)}")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(
            compile(SOURCE.format(classes=classes, body=body.strip()), "<edit>", "exec", dont_inherit=True),
            vars(module),
        )
        return module

    def run(old, fill, new, initial=(), level=CURRENT):
        before, after = load(old), load(new)
        replica = TypedStateMachine(before.Shop)
        replica.apply(1, [replica.next_upgrade(level, True)], 0)
        if replica.transactions:
            replica.transactions.serve(False)
        exec(fill, {**vars(before), "s": replica.machine})
        with contextlib.closing(CarriedState(after.Shop, replica.snapshot(), dict(initial), str(tmp_path))) as state:
            (server := TypedStateMachine(after.Shop)).restore(state.replica.snapshot())
        assert server.upgrade is None and server.is_atomic
        if server.transactions:
            server.transactions.serve(False)
        return server.machine, state

    return run


def record(fields, name="Item", body="a: list[{}]"):
    return f"@dataclass\nclass {name}: {fields}\n### {body.format(name)}"


def size(members, name="Size", base="Enum"):
    return f"{name} = enum.{base}('{name}', '{members}') ### a: list[{name}]"


ITEM, FILL = record("n: int; note: str = '-'"), "s.a = [Item(1), Item(2, 'x')]"
NAMESAKES = "A, B = enum.Enum('State', 'NEW DONE'), enum.Enum('State', 'DONE LOST') ### a: list[A]; b: list[B]"
SUB, KEYS = "\nclass Sub(Item): pass", "class Item(TypedDict): {}: int ### a: list[Item]"
PETS = "class Cat(msgspec.Struct, tag=True): n: int\nclass Dog(msgspec.Struct, tag=True): n: int\n### "


@pytest.mark.gate
@pytest.mark.parametrize(
    ("old", "fill", "new", "expected"),
    [
        ("a: int; b: list[str]", "s.a = 3", "a: int; c: Jobs[str]", "3"),
        ("a: int", "s.a = 3", "a: float", "3.0"),
        ("a: dict[str, float]", "s.a['x'] = 0.1", "a: dict[str, Decimal]", "{'x': Decimal('0.1')}"),
        ("a: int | None", "s.a = 3", "a: int", "3"),
        ("a: list[int]", "s.a = [2, 1]", "a: tuple[int, ...]", "(2, 1)"),
        ("a: list[int]", "s.a = [1]", "a: set[int]", "{1}"),
        ("a: list[int]", "", "a: dict[str, int]", "{}"),
        ("a: list[int]", "s.a = ['as it was']", "a: list[int | None]", "['as it was']"),
        (ITEM, "s.a = [Item(1)]", record("n: int"), "[Item(n=1)]"),
        (ITEM, FILL, record("note: str; n: float", "Thing"), "[Thing(note='-', n=1.0), Thing(note='x', n=2.0)]"),
        (
            record("n: int"),
            "s.a = [Item(1)]",
            record("n: int; tags: list[str]; k: int = 7"),
            "[Item(n=1, tags=[], k=7)]",
        ),
        (
            record("n: int"),
            "s.a = [Item(1)]",
            "class Item(NamedTuple): n: int; k: int ### a: list[Item]",
            "[Item(n=1, k=0)]",
        ),
        ("class Item(NamedTuple): n: int ### a: list[Item]", "s.a = [Item(1)]", ITEM, "[Item(n=1, note='-')]"),
        ("class Item(TypedDict): n: int ### a: list[Item]", "s.a = [{'n': 1}]", ITEM, "[Item(n=1, note='-')]"),
        (size("S L"), "s.a = [Size.L]", size("S M L"), "[<Size.L: 3>]"),
        (size("S L"), "s.a = [Size.L]", size("S LARGE", "Fit"), "[<Fit.LARGE: 2>]"),
        (size("S M L"), "s.a = [Size.L]", size("S L"), "[<Size.L: 2>]"),
        (
            record("n: str | None"),
            "s.a = [Item(None), Item('x')]",
            record("n: str = '-'"),
            "[Item(n='-'), Item(n='x')]",
        ),
        (record("n: int; x: Decimal = Decimal(1)"), "s.a = [Item(1)]", record("n: int"), "[Item(n=1)]"),
        ("a: list[tuple[int, str]]", "s.a = [(1, 'x')]", ITEM, "[Item(n=1, note='x')]"),
        ("a: list[dict[str, int]]", "s.a = [{'n': 1}]", ITEM, "[Item(n=1, note='-')]"),
        ("b: list[int]; a: list[int]", "s.a = s.b = [1]", "b: list[int]; a: set[int]", "{1}"),
        ("b: list[int]; a: list[int]", "s.a = s.b = [1]", "b: set[int]; a: list[int]", "[1]"),
        (NAMESAKES, "s.a = [*A]", NAMESAKES + "; c: int", "[<State.NEW: 1>, <State.DONE: 2>]"),
        ("a: list[str]", "s.a = ['s']", size("S L", base="StrEnum"), "[<Size.S: 's'>]"),
        (size("S L", base="StrEnum"), "s.a = [Size.S]", "a: list[str]", "['s']"),
        ("a: int; jobs: Jobs[str]; locks: Locks; plan: Schedule", "s.a = 1", "a: int", "1"),
        ("a: int; db: Database = Database('CREATE TABLE t (x)')", "s.a = 1", "a: int", "1"),
    ],
)
def test_an_edit_keeps_all_data_that_the_new_class_can_hold(edit, old, fill, new, expected):
    shop, state = edit(old, fill, new)
    assert (repr(shop.a), state.losses) == (expected, {})


@pytest.mark.gate
@pytest.mark.parametrize(
    ("old", "fill", "new", "name", "text"),
    [
        ("a: list[int]", "s.a = [1, 2]", "b: list[int]", "Shop.a", "2 items"),
        ("a: float", "s.a = 1.5", "a: int", "Shop.a", "can't hold the float 1.5"),
        ("a: int", "s.a = 2**60 + 1", "a: float", "Shop.a", "can't hold the int"),
        ("a: list[int]", "s.a = [1, 1]", "a: set[int]", "Shop.a", "merge"),
        ("a: list[str]", "s.a = ['x']", "a: list[Literal['y']]", "Shop.a", "'x'"),
        (ITEM, FILL, record("n: int"), "Item.note in Shop.a", "1 value"),
        (ITEM, FILL, record("n: int; note: str; at: datetime.date"), "Shop.a", "Item.at has no default"),
        (size("S M L"), "s.a = [Size.M]", size("S L"), "Shop.a", "Size.M, which is gone"),
        (size("R W", base="Flag"), "s.a = [Size.R | Size.W]", size("R X W", base="Flag"), "Shop.a", "gone"),
        (size("S L"), "s.a = [Size.L]", size("S M LARGE"), "Shop.a", "Size.L"),
        (record("on: bool"), "s.a = [Item(False)]", record("up: bool = True"), "Item.on in Shop.a", "1 value"),
        (record("n: int = 1"), "s.a = [Item()]", record("count: int"), "Item.n in Shop.a", "1 value"),
        (record("n: int" + SUB), "s.a = [Sub(1)]", record("n: str" + SUB), "Shop.a", "in Sub.n, the new type"),
        (KEYS.format("n"), "s.a = [{'n': 1}]", KEYS.format("k"), "Shop.a", "lacks the new key 'k'"),
        ("b: list[int]; a: list[int]", "s.a = s.b = [1]", "b: list[int]; a: list[str]", "Shop.a", "the int 1"),
        ("on: bool = True", "s.on = False", "up: bool = True", "Shop.on", "False"),
        (PETS + "a: list[Cat | Dog]", "s.a = [Cat(1)]", PETS + "a: list[Dog]", "Shop.a", "Cat"),
        ("jobs: Jobs[str]", "s.jobs.put('x')", "mails: Jobs[str]", "Shop.jobs", "1 job"),
        ("jobs: Jobs[str]", "s.jobs.put('x')", "jobs: Jobs[int]", "Shop.jobs", "1 job, since"),
    ],
)
def test_data_that_the_new_class_cannot_hold_is_named(edit, old, fill, new, name, text):
    losses = edit(old, fill, new)[1].losses
    assert [*losses] == [name] and text in losses[name]


def test_an_initial_value_is_no_data_but_a_zero_may_be(edit):
    _, state = edit("limit: int = 5; seats: int = 9", "s.seats = 0", "pass", {"limit": 5, "seats": 9})
    assert state.losses == {"Shop.seats": "0"}


def test_a_new_attribute_draws_its_own_initial_value(edit):
    new = "key: int\n    def __init__(self): self.key = self.random.getrandbits(64)"
    assert edit("pass", "", new)[0].key != edit("pass", "", new)[0].key


def test_a_default_that_replaces_none_is_named(edit):
    assert edit(record("n: int | None"), "s.a = [Item(None)]", record("n: int = 9"))[1].filled == {"Item.n": 9}


@pytest.mark.gate
def test_a_feed_keeps_its_order_and_never_repeats_a_number_after_losing_its_events(edit):
    old, fill = "news: Feed[str] = Feed(3)", "[*map(s.news.append, 'abcd')]"
    shop, _ = edit(old, fill, "news: Feed[str] = Feed(9)")
    assert shop.news.read(1) == [(2, "b"), (3, "c"), (4, "d")]
    shop, state = edit(old, fill, "news: Feed[int]")
    assert (shop.news.append(1), state.losses["Shop.news"].startswith("3 events")) == (6, True)


def test_jobs_follow_the_class_of_their_payload(edit):
    old, new = (record(each, body="jobs: Jobs[{}]") for each in ("n: int", "n: float; to: str"))
    shop, state = edit(old, "s.jobs.put(Item(1))", new)
    assert [repr(each.payload) for each in shop.jobs._jobs.values()] == ["Item(n=1.0, to='')"]
    assert (shop.jobs.put(shop.jobs._jobs[1].payload), state.losses, state.filled) == (2, {}, {"Item.to": ""})


@pytest.mark.gate
def test_a_shared_object_stays_one_in_a_long_ring(edit):
    old, new = (record(f"next: 'Item | None'{more}", body="a: Item | None; b: list[Item]") for more in ("", "; n: int"))
    shop, _ = edit(old, "s.b = [s_a := Item(None)]\nfor _ in range(999): s_a = Item(s_a)\ns.b[0].next = s.a = s_a", new)
    assert shop.b[0].next is shop.a and shop.a.next.n == 0


@pytest.mark.parametrize("body", ["a: list[{}]; b: list[dict]", "b: list[dict]; a: list[{}]"])
def test_a_shared_dict_stays_a_dict_where_its_type_is_unedited(edit, body):
    shop, _ = edit(body.format("dict"), "s.a = s.b = [{'n': 1}]", record("n: int", body=body))
    assert repr((shop.a, shop.b)) == "([Item(n=1)], [{'n': 1}])"


@pytest.mark.parametrize("body", ["a: list[{}]; b: list[int]", "b: list[int]; a: list[{}]"])
def test_equal_numbers_in_a_shared_list_get_the_type_of_each_place(edit, body):
    shop, _ = edit(body.format("int"), "s.a = s.b = [1]", body.format("Decimal"))
    assert repr((shop.a, shop.b)) == "([Decimal('1')], [1])"


def test_a_dict_in_three_places_becomes_one_record(edit):
    body = "a: list[{0}]; b: dict[str, {0}]; c: {0} | None"
    shop, _ = edit(body.format("dict"), "s.c = s.b['x'] = {'n': 1}; s.a = [s.c]", record("n: int", body=body))
    assert shop.a[0] is shop.b["x"] is shop.c and shop.c.n == 1


def test_a_shared_list_stays_one_if_it_fits_both_types(edit):
    shop, _ = edit("a: list[int | str]; b: list", "s.a = s.b = [1]", "a: list[int]; b: list")
    assert shop.a is shop.b and shop.a == [1]


@pytest.mark.parametrize("value", ["()", "('a',)", "frozenset()", "frozenset('a')"])
@pytest.mark.parametrize("new", ["list", "set"])
def test_each_place_of_an_immutable_value_gets_its_own_mutable_one(edit, value, new):
    old = "tuple[str, ...]" if value[0] == "(" else "frozenset[str]"
    shop, _ = edit(f"a: list[{old}]", f"s.a = [{value}] * 2", f"a: list[{new}[str]]")
    assert shop.a[0] == shop.a[1] and shop.a[0] is not shop.a[1] and type(shop.a[0]).__name__ == new


@pytest.mark.parametrize(("item", "value"), [("{}", "1"), ("tuple[{}, str]", "(1, 'a')")])
def test_a_shared_list_stays_one_if_both_types_convert_it_alike(edit, item, value):
    old, new = item.format("int"), item.format("float")
    shop, _ = edit(f"a: list[{old}]; b: list[{old}]", f"s.a = s.b = [{value}]", f"a: list[{new}]; b: list[{new}|None]")
    assert shop.a is shop.b and "1.0" in repr(shop.a)


def test_a_cycle_of_dicts_is_converted(edit):
    node = "class Node(TypedDict): n: {}; up: 'Node | None' ### a: list[Node]"
    shop, _ = edit(node.format("int"), "s.a = [d := {'n': 1}]; d['up'] = d", node.format("Decimal"))
    assert shop.a[0]["up"] is shop.a[0] and type(shop.a[0]["n"]) is Decimal


TABLE = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, code TEXT, n INT, spare DEFAULT 'none')"
ROWS = [(1, "007", 5), (2, "b", 5)]


def edit_tables(edit, new, old=TABLE):
    fill = f"s.db.executemany('INSERT INTO t (id, code, n) VALUES (?, ?, ?)', {[*ROWS, (9, '', 0)]})\n"
    fill += "s.db.execute('DELETE FROM t WHERE id = 9')"
    shop, state = edit(f"db: Database = Database({old!r})", fill, f"sql: Database = Database({new!r})")
    return shop.sql, state


@pytest.mark.parametrize(
    "new",
    [
        TABLE,
        TABLE.replace("code TEXT", 'code TEXT NOT NULL DEFAULT "open"').replace("n INT", "n REAL"),
        TABLE.replace(", spare DEFAULT 'none'", ""),
        TABLE.replace("code", "at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP, code"),
        TABLE + "; CREATE UNIQUE INDEX i ON t (code); CREATE TRIGGER g AFTER INSERT ON t BEGIN UPDATE t SET n = 0; END",
    ],
)
@pytest.mark.parametrize("old", [TABLE, f"{TABLE}; CREATE TABLE empty (x)"])
def test_rows_and_their_ids_survive_an_edit_of_the_tables(edit, old, new):
    db, state = edit_tables(edit, new, old)
    assert (db.execute("SELECT id, code, n FROM t"), state.losses) == (ROWS, {})
    assert db.execute("INSERT INTO t (code) VALUES ('c') RETURNING id") == [(10,)]


@pytest.mark.parametrize("old", [TABLE, TABLE.replace("code", "name TEXT, code")])
def test_a_required_column_without_a_default_is_empty_in_old_rows(edit, old):
    db, state = edit_tables(edit, TABLE.replace("code", "name TEXT NOT NULL, code"), old)
    assert (db.execute("SELECT name FROM t"), state.losses, state.filled) == ([("",)] * 2, {}, {"t.name": ""})


@pytest.mark.parametrize(
    ("new", "losses"),
    [
        ("CREATE TABLE u (x)", {"the table t": "2 rows"}),
        (TABLE.replace("code", "name"), {"the column t.code": "2 values"}),
        (TABLE.replace("code TEXT", "code INT"), {"digits in t.code": "'007' becomes 7"}),
        (TABLE.replace("spare DEFAULT 'none'", "other"), {"the column t.spare": "2 values"}),
        (
            TABLE.replace("n INT", "n INT UNIQUE ON CONFLICT IGNORE"),
            {"rows of t (UNIQUE constraint failed: t.n)": "1 row"},
        ),
        (TABLE.replace("n INT", "n INT REFERENCES t"), {"rows of t (they refer to missing rows of t)": "2 rows"}),
    ],
)
def test_rows_that_the_new_tables_cannot_hold_are_named(edit, new, losses):
    assert edit_tables(edit, new)[1].losses == losses


def test_an_edited_setting_gets_its_new_value(project, tmp_path):
    source = SOURCE.format(classes="", body="fee: int = 5; size: int = 1\n    def grow(self): self.size += 1")
    replica = TypedStateMachine(project.load("shop:Shop", {"shop.py": source}))
    replica.apply(1, [replica.next_upgrade(CURRENT, True)], 0)
    edited = project.load("shop:Shop", {"shop.py": source.replace("5; size: int = 1", "7; size: int = 2")})
    with contextlib.closing(CarriedState(edited, replica.snapshot(), {}, str(tmp_path))) as state:
        assert state.replica.state() == {"fee": 7, "size": 1}


def test_the_data_of_release_0_15_gets_transactions_like_a_new_cluster(edit):
    shop, _ = edit("a: int", "s.a = 1", "a: int", level=Level.V0_15)
    assert shop.a == 1
