"""The advice in the first refusal of an edited class is enough."""

import itertools
import re
import sys
import types
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from msgspec import Meta

from tests.support.sql_scripts import run
from tests.support.typed_log import Log
from txraft.errors import WrongVersion
from txraft.typed.lint.new_fields import require_equal_defaults
from txraft.typed.replica.offline_checks import active_schemas, require_fit
from txraft.typed.values.types import Notation, describe
from txraft.typed.versions.migration import lineage_of

SOURCE = """
import dataclasses, enum, uuid
from txraft import Machine, command, migration
from txraft.parts import Database
class Size(enum.Enum):
    S = 1
@dataclasses.dataclass(frozen=True)
class Order:
    item: str
    size: Size
class Till(Machine):
    cash: int
class Shop(Machine):
    version = 2
    db: Database = Database("CREATE TABLE t (a); /**/")
    till: Till
    orders: tuple[Order, ...]
    tags: tuple[str, ...]
    @command
    def add(self, count: int = 1) -> None: ...
"""
VARYING = "dataclasses.field(default_factory=uuid.uuid4)"
DROPPED = "CREATE VIEW gone AS SELECT 1;"
SCRIPTS = {"column": "ALTER TABLE t ADD b", "unique": "CREATE UNIQUE INDEX i ON t (a)", "revived": DROPPED}
# The old text, the new text, and what the refusal says.
ADDITIONS = {
    "attribute": ("    tags", "    note: None | str\n    tags", "`note: str | None` is new"),
    "parameter": ("= 1)", "= 1, by: str = '')", "add(count: int = 1, by: str = '')`"),
    "member": ("S = 1", "S = 1; M = 2", "still 2: `Size.M = 2` is new. "),
    "field": ("size: Size", "size: Size; paid: bool = False", "still 2: `Order.paid: bool = ...` is new. "),
    "varying": ("size: Size", f"size: Size; id: uuid.UUID | None = {VARYING}", "Order.id is new"),
    "added in part": ("cash: int", "cash: int; tips: int", "Shop.till has changed"),
    "column": ("TABLE t (a)", "TABLE t (a, b)", "t (a, b)"),
    "unique": ("/**/", f"{SCRIPTS['unique']}; /**/", "has UNIQUE"),
    "revived": ("/**/", f"{DROPPED} CREATE TABLE u (a); /**/", "still declares"),
}
SCRIPTS["revived"] += "CREATE TABLE u (a)"
BREAKING = {
    "typo": ("def add", "def ad", "`@command add(count: int = 1)` is missing"),
    "default": ("int = 1", "int = 2", "is now `@command add(count: int = 2)`"),
    "type": ("tuple[str, ...]", "frozenset[str]", "`tags: tuple[str, ...]` is now `tags: frozenset[str]`"),
    "removed": ("orders: tuple[Order, ...]", "", "`orders: tuple[Order, ...]` is missing"),
    "field's type": ("item: str", "item: int", "this: `Order.item: str` is now `Order.item: int`. "),
    "required field": ("item: str", "item: str; price: int", "`Order.price: int` is new"),
    "renumbered": ("S = 1", "S = 2", "this: `Size.S = 1` is now `Size.S = 2`. "),
    "changed in part": ("cash: int", "cash: str", "Shop.till can't change"),
    "part": ("till: Till", "", "`till: part` is missing"),
}
EDITS = ADDITIONS | BREAKING | {"raised": ("version = 2", "version = 3", "")}
KINDS = ["attribute", "varying", "column", "unique", "revived", "changed in part"]
CASES = [
    *zip(ADDITIONS | BREAKING),
    *itertools.combinations(KINDS, 2),
    ("attribute", "varying", "unique"),
    *(("raised", "varying", each) for each in ("unique", "revived", "typo")),
]


@pytest.fixture
def load(monkeypatch):
    def load(source, name="shop"):
        monkeypatch.setitem(sys.modules, name, module := types.ModuleType(name))
        exec(source, vars(module))
        return module.Shop

    return load


def start(machine, log):
    """Run the checks in the order of a server's start."""
    active = active_schemas(machine, None, enumerate(log.entries))
    require_equal_defaults(lineage_of(machine).class_for(active), active)
    require_fit(machine, None, enumerate(log.entries))


def follow(advice, source, script, log):
    if "`raftctl copy-code shop:Shop --config RAFT_CONF`" in advice:
        method = "    @migration(drop=['orders', 'tags', 'till'])\n    def convert(self, old: shop_v2.Shop) -> None:\n"
        body = f"        for sql in {[*filter(None, script.split(';'))]}: self.db.execute(sql)"
        return "import shop_v2" + source.replace("version = 2", "version = 3") + method + body
    first_choice = advice.partition(", or ")[0]
    if "raftctl sql" in first_choice:
        run(log, script)
    if "constant default" in first_choice:
        source = source.replace(VARYING, "None")
    if "out of the class's schema" in first_choice:
        source = source.replace(DROPPED, "")
    if line := re.search(r"`(version = \d+)` in the class Shop", first_choice):
        source = source.replace("version = 2", line[1])
    return source


@pytest.mark.gate
@pytest.mark.parametrize("edits", CASES, ids="+".join)
def test_the_first_advice_is_enough(load, edits):
    log, source = Log(load(SOURCE, "shop_v2")), SOURCE
    for script in (DROPPED, "DROP VIEW gone") if "revived" in edits else ():
        run(log, script)
    for name in edits:
        source = source.replace(*EDITS[name][:2])
    with pytest.raises(WrongVersion) as refused:
        start(load(source), log)
    _, advice = str(refused.value).split(". ")
    assert len(edits) > 1 or EDITS[edits[0]][2] in str(refused.value)
    assert ("copy-code" in advice) == (refused.value.need == "a migration") == any(name in BREAKING for name in edits)

    mended = load(follow(advice, source, ";".join(SCRIPTS[name] for name in edits if name in SCRIPTS), log))
    start(mended, log)
    if "copy-code" in advice:
        log.replica = log.replayed(mended)
        assert not log.migrate()


def test_the_advice_is_about_the_last_version_in_the_log(load):
    log = Log(load(SOURCE.replace("version = 2", "version = 3")), load(SOURCE, "shop_v2"))
    log.append(log.replica.upgrade)
    with pytest.raises(WrongVersion, match="the cluster uses version 3"):
        start(load(SOURCE.replace(*EDITS["attribute"][:2])), log)


@pytest.mark.parametrize(
    "text",
    [
        "dict[UUID, tuple[Decimal, ...]] | None",
        "tuple[int, tuple[()], set[Any]]",
        "list[Literal['a', 'b']]",
        "dict[Color, bytes]",
        "Annotated[int, Meta(ge=0, le=9)]",
        "Annotated[tuple[str, ...], Meta(max_length=3)]",
    ],
)
def test_a_type_is_shown_as_it_was_written(text):
    names = Annotated, Any, Decimal, Literal, Meta, UUID, Enum("Color", "RED BLUE")
    kind = eval(text, {each.__name__: each for each in names})
    assert Notation.of(kind).show(describe(kind)) == text
