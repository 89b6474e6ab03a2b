"""Gives a carried object of a plain class the attributes that the edited class expects."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from decimal import Decimal
from typing import Any, NamedTuple

from txraft.typed.values.objects import SORTED, object_of, sorted_class
from txraft.typed.values.plain_fields import NONE, defaults_of, plain_fields_of
from txraft.typed.versions.stored_classes import ClassRecord, removed_fields, retyped_fields, value_has_type

_FACTORIES: dict[str, Callable[[], object]] = {
    **{each.__name__: each for each in (str, bytes, tuple, list, dict, set, frozenset, deque, Counter, OrderedDict)},
    "number": int,
    "Decimal": Decimal,
    NONE: type(None),
}
"""Builds an empty value, by its name in `PlainFields.initial`."""


class Repair(NamedTuple):
    """
    The changes to the attributes of one object.

    :ivar dropped: the old value of each attribute that is removed, or that has lost its type.
    :ivar filled: the value of each attribute that is new, or that has a new type.
    :ivar unknown: the attributes that need a value, although the class doesn't show their type.
    """

    dropped: dict[str, Any]
    filled: dict[str, Any]
    unknown: list[str]


def repair_of(values: dict[str, Any], old: ClassRecord, kind: type) -> Repair:
    """Return what an object with the attributes `values` needs to fit `kind`. `old` is its former class."""
    fields, about = plain_fields_of(kind), object_of(kind)
    gone = [name for name in values if not (about.has_dict or name in about.slots)]
    gone += removed_fields(old, kind)
    gone += (it for it in retyped_fields(old, kind) if it in values and value_has_type(values[it], old.initial[it]))
    repair = Repair({name: values[name] for name in gone if name in values}, {}, [])
    for name, types in fields.initial.items():
        if name not in (*values, *old.initial, *defaults_of(kind), *fields.optional) or name in repair.dropped:
            if factory := next(filter(None, map(_factory_of, types)), None):
                repair.filled[name] = factory()
            else:
                repair.unknown.append(name)
    return repair


def _factory_of(name: str) -> Callable[[], object] | None:
    if name.startswith("defaultdict(") and (inner := _factory_of(name.partition("(")[2][:-1])):
        return lambda: defaultdict(inner)
    return sorted_class(name) if name in SORTED else _FACTORIES.get(name)
