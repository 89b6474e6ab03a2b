"""
How a snapshot names the user's classes, takes their objects apart, and rebuilds them.

A snapshot can only name dataclasses, structs, named tuples and enums that the machine declares or that its modules
have. So restoring a snapshot imports nothing, and calls no function that the snapshot chooses.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import enum
import functools
import inspect
import sys
import typing
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, repeat
from operator import setitem
from types import MemberDescriptorType
from typing import Any

import msgspec

from txraft.typed.values.encoding import parts_of

ENUM, ROW, RECORD = "enum", "row", "record"


def family_of(kind: type) -> str:
    """Return `ENUM`, `ROW` for a named tuple, `RECORD` for a dataclass or a struct, or an empty string."""
    if issubclass(kind, enum.Enum):
        return ENUM
    if issubclass(kind, tuple):
        return ROW if hasattr(kind, "_fields") else ""
    if issubclass(kind, dict | list | set | frozenset | str | bytes | int | float | BaseException):
        # These keep more than attributes.
        return ""
    return RECORD if dataclasses.is_dataclass(kind) or issubclass(kind, msgspec.Struct) else ""


def classes_in(kinds: Iterable[Any]) -> list[type]:
    """Return the classes that these annotations consist of."""
    found = [part.cls for kind in kinds for part in parts_of(kind) if hasattr(part, "cls")]
    return [*dict.fromkeys(typing.get_origin(each) or each for each in found)]


class Classes:
    """
    The classes whose objects an attribute can have in a snapshot.

    :param declared: the classes in the machine's annotations, beginning with the attribute's own. If several have the
        same name, the first one gets the plain name, and the next ones `Job#1` and so on.
    :param others: those of the other parts of the machine. They come last, so a new part changes no name.
    """

    def __init__(self, machine: type, declared: Sequence[type], others: Sequence[Classes] = ()) -> None:
        self._others = others
        spaces = [vars(machine), *(each.__globals__ for _, each in inspect.getmembers(machine, inspect.isfunction))]
        modules = [sys.modules.get(each.__module__) for each in (*machine.__mro__, *declared)]
        self._spaces = [*{id(each): each for each in (*spaces, *map(vars, filter(None, modules)))}.values()]
        self._declared = declared
        self._found: dict[tuple[str, str], list[type]] = {}

    def name_of(self, kind: type) -> str:
        """Return the name by which `find` returns this class, such as `Job` or `Job#1`. Empty if there is none."""
        family = family_of(kind)
        found = self._named(family, kind.__name__) if family else []
        if kind not in found:
            return ""
        return f"{kind.__name__}#{found.index(kind)}".removesuffix("#0")

    def declares(self, kind: type) -> bool:
        """Return whether an annotation of the machine or of one of its parts names this class."""
        return kind in self._declared or any(other.declares(kind) for other in self._others)

    def find(self, family: str, name: str) -> type | None:
        """Return the class of this name, or None."""
        name, _, number = name.partition("#")
        return next(iter(self._named(family, name)[int(number or 0) :]), None)

    def undeclared_records(self) -> set[type]:
        """Return the dataclasses and structs that a snapshot can name although no annotation does."""
        kinds = [each for space in self._spaces for each in [*space.values()] if issubclass(type(each), type)]
        return {kind for kind in kinds if family_of(kind) == RECORD and kind not in self._declared}

    def _named(self, family: str, name: str) -> list[type]:
        # The module isn't part of a name, since a module that runs as a script is called `__main__`.
        if not self._found.get((family, name)):
            values = (*self._declared, *(each for space in self._spaces for each in [*space.values()]))
            kinds = dict.fromkeys(each for each in values if issubclass(type(each), type) and each.__name__ == name)
            kinds |= dict.fromkeys(each for other in self._others for each in other._named(family, name))
            self._found[family, name] = [kind for kind in kinds if family_of(kind) == family]
        return self._found[family, name]


class Record:
    """
    A dataclass or a struct. Its objects are read and made without any of their methods.

    :ivar fields: the attribute of each field, by its name in data. A struct may rename its fields.
    :ivar slots: the attributes that aren't in `__dict__`.
    :ivar cached: the attributes that only keep the result of a `cached_property`.
    :ivar is_value: whether equal objects are as good as the same object.
    """

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self._defaults: dict[str, Callable[[], object]] = {}
        self.fields: dict[str, str] = {}
        is_struct = issubclass(kind, msgspec.Struct)
        each: Any
        for each in msgspec.structs.fields(kind) if is_struct else dataclasses.fields(kind):
            self.fields[each.encode_name if is_struct else each.name] = each.name
            if each.default not in _NO_DEFAULT:
                self._defaults[each.name] = functools.partial(_same, each.default)
            elif each.default_factory not in _NO_DEFAULT:
                self._defaults[each.name] = each.default_factory
        members = {name: value for base in reversed(kind.__mro__) for name, value in vars(base).items()}
        self.slots = {
            name: value
            for name, value in members.items()
            if isinstance(value, MemberDescriptorType) and not name.startswith("__")
        }
        self.cached = {name for name, value in members.items() if isinstance(value, functools.cached_property)}
        self.cached.add("__orig_class__")  # `Box[int](...)` leaves this behind.
        self.has_dict = kind.__dictoffset__ != 0
        self.has_post_init = "__post_init__" in members
        self._descriptors = {name for name, value in members.items() if inspect.isdatadescriptor(value)}
        options = kind.__struct_config__ if is_struct else kind.__dataclass_params__
        self.is_frozen = bool(options.frozen)
        self.is_value = bool(options.frozen and options.eq)

    def with_fields(self, names: Sequence[str]) -> Record:
        """Return a description for a writer that sees only these fields, in this order, and what isn't a field."""
        other, keys = copy.copy(self), {name: key for key, name in self.fields.items()}
        other.fields = {keys[name]: name for name in names}
        other.cached = self.cached | (keys.keys() - {*names})
        return other

    def make(self, count: int) -> list[Any]:
        """Return objects without attributes. Structs have placeholders: `set` or `unset` each field."""
        if not issubclass(self.kind, msgspec.Struct):
            # To save memory, Python shares attribute names among a class's objects, but only those that the first
            # object had.
            first = [object.__new__(self.kind)]
            for name in self.fields.values():
                self.set(first, name, [None])
            return [*map(object.__new__, repeat(self.kind, count))]
        return [*map(self.kind.__copy__, repeat(self._empty_struct, count))]

    @functools.cached_property
    def _empty_struct(self) -> object:
        """A struct can only be made by its constructor, so a subclass without `__post_init__` helps."""
        kind = self.kind
        if self.has_post_init:
            kind = type(kind)(kind.__name__, (kind,), {"__post_init__": lambda _: None})
        # The placeholders are lists, so that the garbage collector tracks the copies.
        struct = kind(**{name: [] for name in self.fields.values()})
        vars(object)["__class__"].__set__(struct, self.kind)
        return struct

    def unset(self, records: Sequence[object], name: str) -> None:
        """Remove a field that `make` had to give to structs."""
        if issubclass(self.kind, msgspec.Struct):
            deque(map(self.slots[name].__delete__, records), 0)

    def names_in(self, record: object) -> tuple[str, ...]:
        """Return the attributes that an object has."""
        slots = [name for name in self.slots if hasattr(record, name)]
        return (*slots, *vars(record)) if self.has_dict else (*slots,)

    def get(self, records: Sequence[object], name: str) -> list[Any]:
        """Return an attribute of each object."""
        if name in self.slots:
            return [*map(self.slots[name].__get__, records)]
        return [*map(dict.__getitem__, map(vars, records), repeat(name))]

    def set(self, records: Sequence[object], name: str, values: Iterable[object]) -> None:
        """Give each object an attribute."""
        if name in self.slots:
            deque(map(self.slots[name].__set__, records, values), 0)
        elif name in self._descriptors or issubclass(self.kind, msgspec.Struct):
            deque(map(setitem, map(vars, records), repeat(name), values), 0)
        else:
            # This saves memory: Python makes `__dict__` only when it is asked for.
            deque(map(object.__setattr__, records, repeat(name), values), 0)

    def has_default(self, name: str) -> bool:
        """Return whether a field has a default."""
        return name in self._defaults

    def default(self, name: str) -> object:
        """Return the default of a field that has one."""
        return self._defaults[name]()

    def set_default(self, records: Sequence[object], name: str) -> None:
        """Give each object the default of a field, if it has one."""
        if name in self._defaults:
            self.set(records, name, [self._defaults[name]() for _ in records])

    def complete(self, records: Sequence[Any], kept: Sequence[str]) -> None:
        """Let `__post_init__` add what the snapshot lacks. The attributes `kept` stay the same objects."""
        for record in records:
            values = [self.get([record], name)[0] for name in kept]
            # `__post_init__` may refuse values that commands have assigned later. The other servers have these values,
            # too, so keep them.
            with contextlib.suppress(Exception):
                record.__post_init__()
            for name, value in zip(kept, values, strict=True):
                self.set([record], name, [value])


record_of = functools.cache(Record)

Incomplete = tuple[Record, list[Any], list[str]]
"""Restored objects of one class, and the attributes that they have from the snapshot."""


def complete_all(incomplete: Sequence[Incomplete]) -> None:
    """
    Let `__post_init__` add what the snapshot lacks, and undo all that it changes in what the snapshot had.

    `__post_init__` has already run once, when the object was made. If it has `self.customer.orders += 1`, a second run
    would count the order again, on this server alone.
    """
    kept = {id(record): names for _, records, names in incomplete for record in records}
    attributes: list[tuple[Record, list[Any], str, list[Any]]] = []
    containers: list[tuple[Any, Any]] = []
    seen: set[int] = set()
    waiting = [record for _, records, _ in incomplete for record in records]
    while waiting:
        value = waiting.pop()
        kind: Any = type(value)
        if kind in _PLAIN or id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, list | deque | bytearray | set | dict):
            containers.append((value, copy.copy(value)))
            waiting += chain(value, value.values()) if isinstance(value, dict) else value
        elif isinstance(value, tuple | frozenset):
            waiting += value
        elif family_of(kind) == RECORD:
            about, records = record_of(kind), [value]
            for name in kept[id(value)] if id(value) in kept else about.names_in(value):
                attributes.append((about, records, name, values := about.get(records, name)))
                waiting += values
    for about, records, names in incomplete:
        about.complete(records, names)
    for about, records, name, values in attributes:
        about.set(records, name, values)
    for container, content in containers:
        container.clear()
        (getattr(container, "extend", None) or container.update)(content)


_PLAIN = {type(None), bool, int, float, str, bytes}
_NO_DEFAULT = dataclasses.MISSING, msgspec.NODEFAULT


def _same(value: object) -> object:
    return value
