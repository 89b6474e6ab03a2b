"""
Uniform access to *records*: instances of dataclasses, attrs classes and msgspec structs.

Only this module and `txraft.util.fields` distinguish the three kinds. This module takes instances apart, rebuilds them,
and names their classes in a snapshot.

A snapshot can only name records, named tuples and enums that the machine declares or that its modules contain.
Restoring a snapshot therefore never imports a module or calls a function that the snapshot chooses.
"""

from __future__ import annotations

import contextlib
import copy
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

from txraft.typed.values.generics import arguments_of, class_of, substitute
from txraft.util.fields import (
    Field,
    fields_of,
    is_attrs,
    is_record,
    names_of,
    post_init_name,
)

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


class Record:
    """
    Reads and builds the instances of one dataclass, attrs class or struct, bypassing the class's own methods.

    :ivar fields: maps each field's name in encoded data to its attribute name. A struct may rename its fields.
    :ivar derived: the fields whose default depends on other fields.
    :ivar validated: the fields whose validator the constructor runs.
    :ivar slots: the attributes that aren't in `__dict__`.
    :ivar cached: the attributes that only hold the result of a `cached_property`.
    :ivar is_value: whether the class is frozen and compares by value, so that an object's identity doesn't matter.
    """

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self.fields = names_of(kind)
        self._defaults = {each.name: each for each in fields_of(kind) if each.has_default}
        self.derived = [each.name for each in fields_of(kind) if each.is_derived]
        self.validated = [it for it in fields_of(kind) if it.of_attrs and it.of_attrs.validator and not it.is_computed]
        caches = _cache_slots(kind)
        members = {name: value for base in reversed(kind.__mro__) for name, value in vars(base).items()}
        self.slots = {
            name: value
            for name, value in members.items()
            if isinstance(value, MemberDescriptorType) and not name.startswith("__") and name not in caches
        }
        self.cached = {name for name, value in members.items() if isinstance(value, functools.cached_property)}
        self.cached |= {*caches, "__orig_class__"}  # `Box[int](...)` sets `__orig_class__`.
        self.has_dict = kind.__dictoffset__ != 0
        self._post_init = post_init_name(kind)
        self.has_post_init = self._post_init in members
        self._descriptors = {name for name, value in members.items() if inspect.isdatadescriptor(value)}
        self.caches_hash = any(_HASH in _names_used(vars(base).get("__hash__")) for base in kind.__mro__)
        if is_attrs(kind):
            # All frozen attrs classes share one `__setattr__`, and `Field` is such a class.
            self.is_frozen, has_eq = kind.__setattr__ is Field.__setattr__, kind.__eq__ is not object.__eq__
        else:
            options = kind.__struct_config__ if issubclass(kind, msgspec.Struct) else kind.__dataclass_params__
            self.is_frozen, has_eq = options.frozen, options.eq
        self.is_value = bool(self.is_frozen and has_eq)

    def with_fields(self, names: Sequence[str]) -> Record:
        """
        Return a copy of this `Record` with which a snapshot stores only the fields `names`, in that order.

        Attributes that aren't fields are still stored.
        """
        other, keys = copy.copy(self), {name: key for key, name in self.fields.items()}
        other.fields = {keys[name]: name for name in names}
        other.cached = self.cached | (keys.keys() - {*names})
        return other

    def make(self, count: int) -> list[Any]:
        """
        Create `count` blank objects of the class, without running its initialization code.

        They have no attributes, except that structs have placeholders: `set` or `unset` each field.
        """
        if issubclass(self.kind, msgspec.Struct):
            return [*map(self.kind.__copy__, repeat(self._empty_struct, count))]
        if self.has_dict:
            # To save memory, Python shares attribute names among a class's instances, but only the names that the first
            # instance had. So populate a throwaway instance first.
            first = [object.__new__(self.kind)]
            for name in self.fields.values():
                self.set(first, name, [None])
        records: list[Any] = [*map(object.__new__, repeat(self.kind, count))]
        self.reset_hashes(records)
        return records

    def reset_hashes(self, records: Sequence[object]) -> None:
        """Clear the hashes that attrs has cached (`cache_hash=True`), so that they are computed at their next use."""
        if self.caches_hash:
            deque(map(object.__setattr__, records, repeat(_HASH), repeat(None)), 0)

    @functools.cached_property
    def _empty_struct(self) -> object:
        """
        A struct with a placeholder in each field, which `make` copies to create blank objects.

        Only its constructor can create a struct, so this uses a subclass whose `__post_init__` does nothing.
        """
        kind = self.kind
        if self.has_post_init:
            kind = type(kind)(kind.__name__, (kind,), {"__post_init__": lambda _: None})
        # The placeholders are lists, so that the garbage collector tracks the copies.
        struct = kind(**{name: [] for name in self.fields.values()})
        vars(object)["__class__"].__set__(struct, self.kind)
        return struct

    def unset(self, records: Sequence[object], name: str) -> None:
        """Delete the placeholder that `make` has put into the field `name` of structs. A no-op for other records."""
        if issubclass(self.kind, msgspec.Struct):
            deque(map(self.slots[name].__delete__, records), 0)

    def names_in(self, record: object) -> tuple[str, ...]:
        """Return the names of the attributes that are set on an object, in its slots or its `__dict__`."""
        slots = [name for name in self.slots if hasattr(record, name)]
        return (*slots, *vars(record)) if self.has_dict else (*slots,)

    def get(self, records: Sequence[object], name: str, dicts: Sequence[dict[str, Any]] = ()) -> list[Any]:
        """
        Return the value of the attribute `name` for each object in `records`.

        :param dicts: the `__dict__` of each object, if the caller has them already. This halves the time.
        """
        if name in self.slots:
            return [*map(self.slots[name].__get__, records)]
        return [*map(dict.__getitem__, dicts or map(vars, records), repeat(name))]

    def set(self, records: Sequence[object], name: str, values: Iterable[object]) -> None:
        """Set the attribute `name` of each object to the matching item of `values`, even if the class is frozen."""
        if name in self.slots:
            deque(map(self.slots[name].__set__, records, values), 0)
        elif name in self._descriptors or issubclass(self.kind, msgspec.Struct):
            deque(map(setitem, map(vars, records), repeat(name), values), 0)
        else:
            # `setattr` is faster, but would call a `__setattr__` that the class defines.
            assign: Any = setattr if self.kind.__setattr__ is object.__setattr__ else object.__setattr__
            # Not touching `__dict__` saves memory, because Python only creates it on demand.
            deque(map(assign, records, repeat(name), values), 0)

    def set_one(self, record: object, name: str, value: object) -> None:
        """Set an attribute of one object. Like a constructor, and unlike `set`, this calls a property's setter."""
        if name in self.slots:
            self.slots[name].__set__(record, value)
        else:
            object.__setattr__(record, name, value)

    def has_default(self, name: str) -> bool:
        """Return whether a field has a default."""
        return name in self._defaults

    def default(self, name: str, record: object = None) -> object:
        """Return the default of the field `name`, which must have one. Pass `record` if it depends on other fields."""
        return self._defaults[name].default_for(record)

    def set_default(self, records: Sequence[object], name: str) -> None:
        """Set the field `name` of each object to its default. Do nothing if the field has no default."""
        if name in self._defaults:
            self.set(records, name, [*map(self._defaults[name].default_for, records)])

    def derive(self, records: Sequence[object], kept: Sequence[str], may_fail: bool = False) -> None:
        """
        Fill in the missing fields of restored objects whose defaults are computed from other fields.

        :param kept: the attributes that were restored, which stay unchanged.
        :raises ValueError: computing a default has failed, and `may_fail` is false.
        """
        for name in (each for each in self.derived if each not in kept):
            try:
                self.set_default(records, name)
            except Exception as error:
                if not may_fail:
                    raise ValueError(
                        f"the default of the new field {self.kind.__name__}.{name} raises {type(error).__name__} for "
                        "a stored record; let it accept each old record"
                    ) from error

    def pre_init(self, record: Any) -> None:
        """Call `__attrs_pre_init__`, unless it needs the constructor's arguments."""
        method = getattr(record, "__attrs_pre_init__", None)
        if method is not None and not inspect.signature(method).parameters:
            method()

    def post_init(self, record: object) -> None:
        """Call the object's `__post_init__` (for attrs, `__attrs_post_init__`), if its class has that method."""
        if self.has_post_init:
            getattr(record, self._post_init)()

    def complete(self, records: Sequence[Any], kept: Sequence[str]) -> None:
        """
        Run `__post_init__` on restored objects, to set the attributes that are missing from their snapshot.

        The attributes named in `kept` came from the snapshot, and are reset to the same objects afterwards.
        """
        for record in records:
            values = [self.get([record], name)[0] for name in kept]
            # `__post_init__` may reject values that commands have assigned later. The other servers have these values
            # too, so ignore the error and keep them.
            with contextlib.suppress(Exception):
                self.post_init(record)
            for name, value in zip(kept, values, strict=True):
                self.set([record], name, [value])


record_of = functools.cache(Record)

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
_HASH = "_attrs_cached_hash"
"""The attribute in which attrs caches a hash with `cache_hash=True`. The hash differs between processes."""


def _names_used(function: Any) -> Sequence[str]:
    return function.__code__.co_names if inspect.isfunction(function) else ()


def _cache_slots(kind: type) -> set[str]:
    """Return the slots that hold caches rather than state: attrs' cached hash, and its slots for `cached_property`."""
    bases = [vars(base) for base in kind.__mro__ if vars(base).keys() >= {"__attrs_attrs__", "__getattr__"}]
    return {_HASH, *(name for base in bases for name in base.get("__slots__", ()))} - {*names_of(kind).values()}
