"""
Uniform access to *records*: instances of dataclasses, attrs classes and msgspec structs.

Only this module, `txraft.util.fields` and `txraft.util.records` distinguish the three kinds. This module names their
classes in a snapshot, and completes restored instances.

A snapshot can only name records, named tuples and enums that the machine declares or that its modules contain.
Restoring a snapshot therefore never imports a module or calls a function that the snapshot chooses.
"""

from __future__ import annotations

import copy
import enum
import functools
import inspect
import sys
import typing
from collections import deque
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any

from txraft.typed.values.generics import arguments_of, class_of, substitute
from txraft.util.fields import (
    is_attrs,
    is_record,
    names_of,
)
from txraft.util.records import Record, record_of

ENUM, ROW, RECORD = "enum", "row", "record"


def family_of(kind: type) -> str:
    """Classify a class as `ENUM`, `ROW` (named tuple) or `RECORD` (dataclass, attrs, struct). Empty for any other."""
    if issubclass(kind, enum.Enum):
        return ENUM
    if issubclass(kind, tuple):
        return ROW if hasattr(kind, "_fields") else ""
    if issubclass(kind, dict | list | set | frozenset | str | bytes | int | float | BaseException):
        # Instances of these types hold data outside their attributes.
        return ""
    return RECORD if is_record(kind) else ""


def field_types(annotation: Any) -> dict[str, Any]:
    """
    Return the type of each field of a record, named tuple or typed dict, such as `int` for the `item: T` of `Box[int]`.

    :raises NameError: an annotation refers to an undefined name.
    """
    kind, arguments = class_of(annotation), arguments_of(annotation)
    found: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        # `attr.ib(type=int)` leaves no annotation.
        own = {it.name: it.type for it in vars(base).get("__attrs_attrs__", ()) if it.type and not it.inherited}
        if own := own | inspect.get_annotations(base):
            variables = {each.__name__: each for each in vars(base).get("__type_params__", ())}
            space = getattr(sys.modules.get(base.__module__), "__dict__", {}) | variables
            hints = typing.get_type_hints(type("", (), {"__annotations__": own}), {**vars(base)}, space, True)
            found |= {name: substitute(each, arguments.get(base, {})) for name, each in hints.items()}
    names = names_of(kind).values() if is_record(kind) else getattr(kind, "_fields", found)
    return {name: found.get(name, Any) for name in names}


class Classes:
    """
    Maps between classes and their names in a snapshot, for the objects in one attribute of a state machine.

    :param declared: the classes in the machine's annotations, starting with the attribute's own. If several have the
        same name, the first gets the plain name, and the next ones `Job#1` and so on.
    :param others: the mappings of the machine's other parts. They are searched last, so adding a part changes no name.
    :ivar has_attrs: whether an annotation names a non-generic attrs class. If not, servers of release 0.5 may run the
        machine.
    """

    def __init__(self, machine: type, declared: Sequence[type], others: Sequence[Classes] = ()) -> None:
        self._others = others
        spaces = [vars(machine), *(each.__globals__ for _, each in inspect.getmembers(machine, inspect.isfunction))]
        modules = [sys.modules.get(each.__module__) for each in (*machine.__mro__, *declared)]
        self._spaces = [*{id(each): each for each in (*spaces, *map(vars, filter(None, modules)))}.values()]
        self._declared = declared
        plain = [each for each in declared if not getattr(each, "__parameters__", ())]
        self.has_attrs: bool = any(map(is_attrs, plain)) or any(other.has_attrs for other in others)
        self._found: dict[tuple[str, str], list[type]] = {}

    def name_of(self, kind: type) -> str:
        """
        Return a class's name in a snapshot, such as `Job` or `Job#1`, or "" if `find` wouldn't be able to look it up.
        """
        family = family_of(kind)
        found = self.named(family, kind.__name__) if family else []
        if kind not in found:
            return ""
        return f"{kind.__name__}#{found.index(kind)}".removesuffix("#0")

    def declares(self, kind: type) -> bool:
        """Return whether an annotation of the machine or of one of its parts names this class."""
        return kind in self._declared or any(other.declares(kind) for other in self._others)

    def find(self, family: str, name: str) -> type | None:
        """Return the class that a name in a snapshot refers to, or None. For `family`, see `family_of`."""
        name, _, number = name.partition("#")
        return next(iter(self.named(family, name)[int(number or 0) :]), None)

    def undeclared_records(self) -> set[type]:
        """Return the record classes in the machine's modules that no annotation names. Snapshots may hold them, too."""
        kinds = [each for space in self._spaces for each in [*space.values()] if issubclass(type(each), type)]
        # Schemas list these classes, and must stay identical to those that release 0.5 has produced.
        kinds = [each for each in kinds if self.has_attrs or not is_attrs(each)]
        return {kind for kind in kinds if family_of(kind) == RECORD and kind not in self._declared}

    def named(self, family: str, name: str) -> list[type]:
        """Return all classes of a family that have this `__name__`, in the order of their numbers."""
        # The module isn't part of a name, since a module that runs as a script is called `__main__`.
        if not self._found.get((family, name)):
            values = (*self._declared, *(each for space in self._spaces for each in [*space.values()]))
            kinds = dict.fromkeys(each for each in values if issubclass(type(each), type) and each.__name__ == name)
            kinds |= dict.fromkeys(each for other in self._others for each in other.named(family, name))
            # Snapshots of release 0.5 numbered classes of the same name without counting attrs classes, so those go
            # last.
            ordered = sorted(kinds, key=lambda kind: is_attrs(kind) and not self.declares(kind))
            self._found[family, name] = [kind for kind in ordered if family_of(kind) == family]
        return self._found[family, name]


Incomplete = tuple[Record, list[Any], list[str]]
"""
Restored records that still need completing: their class's `Record`, the objects, and the restored attributes' names.
"""


def complete_all(incomplete: Sequence[Incomplete]) -> None:
    """
    Run `__post_init__` on restored objects to set their missing attributes, and undo its changes to restored data.

    `__post_init__` has already run once, when the object was created. If it contains `self.customer.orders += 1`, a
    second run would count the order again, on this server only.
    """
    undo = remember(incomplete)
    # A default may read a new field of a record in a list, and such records come later.
    for about, records, names in reversed(incomplete):
        about.derive(records, names, may_fail=True)
    for about, records, names in incomplete:
        about.derive(records, names)
        about.complete(records, names)
    undo()


def remember(incomplete: Sequence[Incomplete]) -> Callable[[], None]:
    """
    Save the listed attributes of these records, with everything they contain. Return a function that restores them.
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
    return functools.partial(_undo, attributes, containers)


def _undo(attributes: list[tuple[Record, list[Any], str, list[Any]]], containers: list[tuple[Any, Any]]) -> None:
    for about, records, name, values in attributes:
        about.set(records, name, values)
    for container, content in containers:
        container.clear()
        (getattr(container, "extend", None) or container.update)(content)


_PLAIN = {type(None), bool, int, float, str, bytes}
