"""
A table of the everyday edits of a user's type, for tests that pass a value from one release to the other.

Each edit has the source of both releases. That source defines the type `Edited`, and the functions `shared()` and
`own()`, which return values of it.
"""

import attrs

IMPORTS = """\
from dataclasses import dataclass
from enum import Enum, Flag, IntEnum, StrEnum, auto
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict
"""


@attrs.frozen
class Side:
    """
    One release's form of a type.

    :ivar shared: an expression for the value that has the same meaning in both releases.
    :ivar own: an expression for a value that the other release can't express; empty if there is none.
    """

    declaration: str
    shared: str
    own: str = ""

    @property
    def source(self):
        functions = f"def shared():\n    return {self.shared}\n\n\ndef own():\n    return {self.own or None}\n"
        return f"{IMPORTS}\n\n{self.declaration}\n\n\n{functions}"


@attrs.frozen
class Edit:
    """
    :ivar family: `record`, `named tuple`, `typed dict`, `enum`, `flag`, `literal` or `union`.
    :ivar is_harmless: whether every value of the old release keeps its meaning, so that nothing may be refused where
        no annotation names the type.
    """

    family: str
    what: str
    old: Side
    new: Side
    is_harmless: bool = False

    def __str__(self):
        return f"{self.family}: {self.what}"


def _class(head, lines, shared, own=""):
    return Side("\n    ".join([head, *lines.split("; ")]), shared, own)


def _record(lines, shared, own=""):
    return _class("@dataclass(frozen=True)\nclass Edited:", lines, shared, own)


def _tuple(lines, shared, own=""):
    return _class("class Edited(NamedTuple):", lines, shared, own)


def _dict(lines, shared, own=""):
    return _class("class Edited(TypedDict):", lines, shared, own)


def _enum(names, shared="Edited.PAID", own="", base="Enum"):
    lines = "; ".join(each if "=" in each else f"{each} = auto()" for each in names.split())
    return _class(f"class Edited({base}):", lines, shared, own)


def _flag(names, shared="Edited.WRITE", own=""):
    return _enum(names, shared, own, "Flag")


_RECORD = _record("size: int; note: str = ''", "Edited(size=7, note='urgent')")
_TUPLE = _tuple("width: int; height: int", "Edited(width=3, height=4)")
_DICT = _dict("size: int; note: str", "Edited(size=7, note='urgent')")
_ENUM = _enum("OPEN PAID CLOSED")
_FLAG = _flag("READ WRITE ADMIN")
_LITERAL = Side("Edited = Literal['open', 'paid']", "'paid'")

EDITS = [
    Edit(
        "record",
        "a field with a default is added",
        _RECORD,
        _record("size: int; note: str = ''; is_draft: bool = False", _RECORD.shared, "Edited(7, is_draft=True)"),
        is_harmless=True,
    ),
    Edit(
        "record",
        "a required field is added",
        _RECORD,
        _record("size: int; count: int; note: str = ''", "Edited(size=7, count=1, note='urgent')"),
    ),
    Edit(
        "record",
        "a field with a default is renamed",
        _RECORD,
        _record("size: int; remark: str = ''", "Edited(size=7, remark='urgent')"),
    ),
    Edit(
        "record",
        "a required field is renamed",
        _RECORD,
        _record("length: int; note: str = ''", "Edited(length=7, note='urgent')"),
    ),
    Edit(
        "record",
        "a field is removed",
        _record("size: int; note: str = ''", "Edited(size=7)", _RECORD.shared),
        _record("size: int", "Edited(size=7)"),
    ),
    Edit(
        "record",
        "the fields are reordered",
        _record("width: int; height: int", _TUPLE.shared),
        _record("height: int; width: int", _TUPLE.shared),
        is_harmless=True,
    ),
    Edit("named tuple", "the fields are reordered", _TUPLE, _tuple("height: int; width: int", _TUPLE.shared)),
    Edit(
        "named tuple",
        "a field is renamed",
        _TUPLE,
        _tuple("width: int; length: int", "Edited(width=3, length=4)"),
        is_harmless=True,
    ),
    Edit(
        "named tuple",
        "a field with a default is appended",
        _TUPLE,
        _tuple("width: int; height: int; depth: int = 1", _TUPLE.shared, "Edited(3, 4, depth=5)"),
    ),
    Edit(
        "named tuple",
        "the first field is removed",
        _TUPLE,
        _tuple("height: int", "Edited(height=4)"),
    ),
    Edit(
        "typed dict",
        "an optional key is added",
        _DICT,
        _dict("size: int; note: str; tag: NotRequired[str]", _DICT.shared, "Edited(size=7, note='', tag='new')"),
        is_harmless=True,
    ),
    Edit("typed dict", "the keys are reordered", _DICT, _dict("note: str; size: int", _DICT.shared), is_harmless=True),
    Edit("enum", "a member is appended", _ENUM, _enum("OPEN PAID CLOSED LOST", own="Edited.LOST"), is_harmless=True),
    Edit("enum", "a member is inserted", _ENUM, _enum("DRAFT OPEN PAID CLOSED", own="Edited.DRAFT")),
    Edit("enum", "the first member is removed", _enum("OPEN PAID CLOSED", own="Edited.OPEN"), _enum("PAID CLOSED")),
    Edit("enum", "the last member is removed", _enum("OPEN PAID CLOSED", own="Edited.CLOSED"), _enum("OPEN PAID")),
    Edit("enum", "the members are sorted", _ENUM, _enum("CLOSED OPEN PAID")),
    Edit("enum", "a member is renamed", _ENUM, _enum("OPEN SETTLED CLOSED", "Edited.SETTLED"), is_harmless=True),
    Edit(
        "enum",
        "a member is inserted, and the old values are kept",
        _ENUM,
        _enum("DRAFT=0 OPEN=1 PAID=2 CLOSED=3", own="Edited.DRAFT"),
        is_harmless=True,
    ),
    Edit(
        "enum",
        "a member of a StrEnum with auto() is renamed",
        _enum("OPEN PAID", base="StrEnum"),
        _enum("OPEN SETTLED", "Edited.SETTLED", base="StrEnum"),
    ),
    Edit("flag", "a flag is appended", _FLAG, _flag("READ WRITE ADMIN OWNER", own="Edited.OWNER"), is_harmless=True),
    Edit("flag", "a flag is inserted", _FLAG, _flag("LIST READ WRITE ADMIN", own="Edited.LIST")),
    Edit(
        "literal",
        "a value is added",
        _LITERAL,
        Side("Edited = Literal['draft', 'open', 'paid']", "'paid'", "'draft'"),
        is_harmless=True,
    ),
    Edit(
        "union",
        "an alternative is added",
        Side("Edited = int", "7"),
        Side("Edited = int | str", "7", "'seven'"),
        is_harmless=True,
    ),
]
