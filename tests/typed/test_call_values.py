"""A call's values don't depend on earlier calls or on the host, and none changes silently on its way."""

import dataclasses
import datetime as dt
import decimal
import functools

import attrs
import pytest

from tests.support.typed_log import Log
from txraft import Machine, command, query
from txraft.core.levels import CURRENT, Level
from txraft.parts import Database
from txraft.typed.calls.methods import encode_call

pytestmark = pytest.mark.gate

TILL = """\
import dataclasses, decimal
from decimal import Decimal, getcontext
from txraft import Machine, command, migration, query
{top}

def third():
    found = len(str(Decimal(1) / 3)) - 2
    getcontext().prec = 3
    return found

@dataclasses.dataclass
class Share:
    def __post_init__(self):
        self.digits = third()

class Till(Machine):
    seen: list[int]
    is_due: bool = False
    {members}

    @command
    def divide(self) -> int:
        self.is_due = True
        return third()

    @command
    def take(self, share: Share) -> int:
        return share.digits

    @query
    def ask(self) -> int:
        return third()

    def wake_at(self):
        return self.elapsed if self.is_due else None

    def wake(self):
        self.is_due = False
        self.seen.append(third())
{bottom}
"""


@pytest.fixture
def till(project):
    def load(top="", bottom="", members="", module="till"):
        files = {f"{module}.py": TILL.format(top=top, bottom=bottom, members=members)}
        return project.load(f"{module}:Till", files | {"money.py": "import decimal\ndecimal.getcontext().prec = 6"})

    with decimal.localcontext():
        yield load


SETTINGS = {
    "none": ("", "", 28),
    "above": ("getcontext().prec = 6", "", 6),
    "below": ("", "decimal.setcontext(decimal.Context(prec=6))", 6),
    "alias": ("context = decimal.getcontext()\nif context:\n    context.prec = 6", "", 6),
    "imported": ("import money", "", 6),
    "overridden": ("import money", "getcontext().prec = 7", 7),
    "function": ("def configure(digits):\n    getcontext().prec = digits\nconfigure(6)", "", 6),
    "nested call": ("def configure(): getcontext().prec = 6\ndef start(): configure()\nif True: X = start()", "", 6),
    "constructor": ("class Settings:\n    def __init__(self): getcontext().prec = 6\nSettings()", "", 6),
    "class body": ("class Settings:\n    getcontext().prec = 6", "", 6),
    "imported alias": ("from decimal import getcontext as current\ncurrent().prec = 6", "", 6),
    "unused function": ("def configure(): getcontext().prec = 6\nSTEPS = sorted([configure])", "", 28),
    "deleted variable": ("digits = 6\ngetcontext().prec = digits\ndel digits", "", 6),
    "only in a script": ("", "if __name__ == '__main__':\n    getcontext().prec = 6", 28),
}


@pytest.mark.parametrize("case", SETTINGS)
def test_each_call_starts_with_the_context_of_the_modules(till, case):
    *source, digits = SETTINGS[case]
    decimal.getcontext().prec = 9
    machine = till(*source)
    decimal.setcontext(host := decimal.Context(prec=11))
    log = Log.of_level(CURRENT, machine)
    results = [log.call(machine.divide), log.call(machine.divide), log.ask(machine.ask), log.ask(machine.ask)]
    log.replica.advance(len(log.entries), 2000, 1000)
    assert results + log.replica.machine.seen == [digits] * 5
    assert decimal.getcontext() is host and host.prec == 11


def test_the_context_that_the_package_sets_counts(project):
    files = {"shop/__init__.py": "import decimal\ndecimal.getcontext().prec = 6"}
    with decimal.localcontext():
        machine = project.load("shop.till:Till", files | {"shop/till.py": TILL.format(top="", bottom="", members="")})
    assert Log.of_level(CURRENT, machine).call(machine.divide) == 6


def test_initial_values_validators_and_migrations_start_with_that_context(till):
    old = till(members="def __init__(self): self.seen = [third()]", module="till_v1")
    members = "version = 2\n    @migration\n    def convert(self, old: till_v1.Till): self.seen.append(third())"
    log = Log.of_level(CURRENT, till("import till_v1", members=members), old)
    assert log.migrate(CURRENT) == ""
    assert log.replica.machine.seen == [28, 28]
    machine = log.replica.running_class
    assert log.call(machine.take, machine.take.__annotations__["share"]()) == 28


def test_a_context_is_inherited_until_the_next_version(till):
    log = Log.of_level(Level.V0_15, machine := till())
    log.append(log.replica.next_upgrade(CURRENT, True))
    assert [log.call(machine.divide), log.call(machine.divide)] == [28, 3]
    log.replica = log.replayed(machine := till(members="version = 2"))
    log.append(log.replica.next_upgrade(CURRENT, True))
    assert [log.call(machine.divide), log.call(machine.divide)] == [28, 28]


@dataclasses.dataclass
class Row:
    at: dt.datetime


class Diary(Machine):
    db: Database = Database("CREATE TABLE days (at DATETIME)")

    @command
    def read(self) -> int:
        return self.db.execute("SELECT julianday('2026-11-25 14:30') AS at", into=Row)[0].at.year

    @query
    def ask(self) -> int:
        return self.db.execute("SELECT julianday('2026-11-25 14:30') AS at", into=Row)[0].at.year


@pytest.mark.parametrize(("level", "year"), [(Level.V0_15, 1970), (CURRENT, 2026)])
def test_an_upgrade_alone_does_not_change_how_a_julian_day_is_read(level, year):
    log = Log.of_level(level, Diary)
    if entry := log.replica.next_upgrade(CURRENT, True):
        log.append(entry)
    assert log.call(Diary.read) == log.ask(Diary.ask) == year


@dataclasses.dataclass
class Item:
    name: str = "tea"
    count = 1
    label = ""

    def __post_init__(self):
        self.label = self.name.title()

    @functools.cached_property
    def length(self):
        return len(self.name)


@attrs.define(slots=False)
class Box:
    items: dict[str, list[Item]]
    weight = None


class Shop(Machine):
    @command
    def add(self, item: Item | None) -> None: ...

    @command
    def pack(self, box: Box) -> None: ...


def test_an_attribute_that_would_not_arrive_is_refused():
    item, box = Item(), Box({})
    item.count = box.weight = 5
    for method, argument, name in (
        (Shop.add, item, "Item.count"),
        (Shop.pack, Box({"a": [item]}), "Item.count"),
        (Shop.pack, box, "Box.weight"),
    ):
        with pytest.raises(TypeError, match=f"{name} .* annotate it"):
            encode_call(method, (argument,), {})


def test_an_attribute_that_the_server_has_too_is_accepted():
    item = Item()
    item.count = item.length - 2
    log = Log.of_level(CURRENT, Shop)
    assert log.call(Shop.add, item) is log.call(Shop.pack, Box({"a": [item]})) is None
