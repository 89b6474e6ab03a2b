"""New fields whose default would differ between servers."""

import datetime as dt
import itertools
import sys
import textwrap

import pytest

from txraft.errors import WrongVersion
from txraft.typed.lint.new_fields import require_equal_defaults
from txraft.typed.versions.migration import lineage_of

SOURCE = """
import collections, datetime, itertools, os, random, time, uuid
from dataclasses import dataclass, field
from datetime import date
from typing import Any
from uuid import UUID, uuid4
import attr, attrs, msgspec
from txraft import Machine, command, query
from txraft.parts import Jobs

numbers = itertools.count()

def today():
    return _day()

def _day():
    return date.today()

@dataclass
class Stamp:
    day: date = field(default_factory=date.today)

@dataclass
class Point:
    x: int = 0

@dataclass
class Base:
    pass

{head}
    item: str
{fields}

class Shop(Machine):
    version = {version}
    count: int
{members}

    @query
    def total(self) -> int: ...
"""
DATACLASS, STATE = "@dataclass\nclass Order:", "orders: dict[str, list[Order]]"
ID = "id: UUID = field(default_factory=uuid4)"
_numbers = itertools.count()


@pytest.fixture
def check(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)

    def shop(version, fields, head, members):
        name = f"new_fields_{next(_numbers)}"
        fields, members = (textwrap.indent(each, "    ") for each in (fields, members))
        (tmp_path / f"{name}.py").write_text(SOURCE.format(head=head, fields=fields, members=members, version=version))
        sys.path_importer_cache.pop(str(tmp_path), None)
        return __import__(name).Shop

    def check(fields, head=DATACLASS, members=STATE, had="", added=""):
        old = shop(1, had, head, members)
        require_equal_defaults(shop(2, f"{had}\n{fields}", head, f"{members}\n{added}"), lineage_of(old).schemas(old))

    return check


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        (ID, "comes from uuid.uuid4"),
        ("id: UUID = uuid4()", "comes from uuid.uuid4"),
        ("id: str = field(default_factory=lambda: uuid.uuid4().hex)", "comes from uuid.uuid4"),
        ("id: int = field(default_factory=lambda: int(time.time()))", "comes from time.time"),
        ("id: date = field(default_factory=date.today)", "comes from datetime.date.today"),
        ("id: date = field(default_factory=today)", "comes from datetime.date.today"),
        ("id: Stamp = field(default_factory=Stamp)", "comes from datetime.date.today"),
        ("id: int = field(default_factory=numbers.__next__)", "returns another value each time"),
        ("id: date | None = None\ndef __post_init__(self):\n    self.id = self.id or today()", "datetime.date.today"),
        ("id: int = 0\ndef __post_init__(self):\n    self.id = next(numbers)", "__post_init__ gives it another"),
    ],
)
def test_a_new_field_with_a_varying_default_is_refused(check, fields, why):
    with pytest.raises(WrongVersion, match=rf"Order\.id is new since version 1, and .*{why}.*constant default"):
        check(fields)


@pytest.mark.gate
@pytest.mark.parametrize(
    "case",
    [
        {"members": "mails: Jobs[Order]"},
        {"members": "@command\ndef add(self, order: Order | None) -> None: ..."},
        {"members": "orders: list[Any]"},
        {"members": "orders: list[Base]", "head": "@dataclass\nclass Order(Base):"},
        {"head": "@dataclass(frozen=True, slots=True)\nclass Order:"},
        {"head": "class Order(msgspec.Struct):", "fields": "id: UUID = msgspec.field(default_factory=uuid4)"},
    ],
)
def test_it_is_refused_wherever_an_old_record_can_be(check, case):
    with pytest.raises(WrongVersion, match=r"Order\.id is new"):
        check(**{"fields": ID, **case})


@pytest.mark.parametrize(
    "case",
    [
        {"fields": "a: list = field(default_factory=list)\nb: set = field(default_factory=lambda: {'a', 'b'})"},
        {"fields": "a: Point = field(default_factory=Point)\nb: float = float('nan')"},
        {"fields": f"a: date = {dt.date(2020, 1, 1)!r}"},
        {"fields": "a: Stamp = field(default_factory=lambda: Stamp(date.min))"},
        {"fields": "a: str = os.environ.get('REGION', '')  # deterministic"},
        {"fields": "size: int = 0\ndef __post_init__(self):\n    self.size = len(self.item)"},
        {"fields": "note: str = ''", "had": ID},
        {"fields": "note: str = ''", "had": "at: float = 0\ndef __post_init__(self):\n    self.at = time.time()"},
        {"fields": ID, "members": "", "added": STATE},
        {"fields": ID, "members": "@query\ndef find(self, like: Order) -> Order: ..."},
    ],
)
def test_other_new_fields_are_fine(check, case):
    check(**case)


@pytest.mark.gate
@pytest.mark.parametrize(
    "field",
    [
        "id: Any = attrs.field(factory=lambda: {})",
        "id: Any = attrs.Factory(lambda self: (self.item, {}), takes_self=True)",
        "id = attr.ib(factory=lambda: {})",
        "id: Any = attrs.field()\n@id.default\ndef _id(self):\n    return {}",
        "id: Any = None\ndef __attrs_post_init__(self):\n    self.id = {}",
    ],
)
def test_the_defaults_of_a_class_of_attrs_are_checked(check, field):
    head = "@attr.s\nclass Order:" if "attr.ib" in field else "@attrs.define\nclass Order:"
    check(field.format("1"), head)
    for varying in ("date.today()", "next(numbers)"):
        with pytest.raises(WrongVersion, match=r"Order\.id is new"):
            check(field.format(varying), head)
