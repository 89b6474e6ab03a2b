"""
Describes the user's classes for the record of the active code, and finds the edits that would damage stored objects.

A schema has only the name of a plain class, and doesn't tell a model from a dataclass. `ClassRecord` adds the rest.

| edit of a plain class                               | needs                                                        |
|-----------------------------------------------------|--------------------------------------------------------------|
| add a field with a default                          | a higher `version`, since the old files would lose the field |
| add a field without a default, or remove a default  | a default, or a migration                                    |
| remove or rename a field                            | a migration                                                  |
| give a field a different type in the constructor    | a migration                                                  |
| add or remove `__setstate__`                        | a migration                                                  |
| make it a dataclass or a model, or the reverse      | a migration                                                  |

A field that keeps its default isn't removed. So a release can go back to its old methods with its new declarations.
"""

from __future__ import annotations

import contextlib
import functools
import gc
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec

from txraft.typed.values.objects import attribute_names, is_sorted
from txraft.typed.values.plain_fields import NONE, defaults_of, plain_fields_of, type_names
from txraft.typed.values.records import OBJECT, RECORD, attributes_of, family_of
from txraft.util.fields import is_model, names_of

MODEL = "model"

_TITLES = {OBJECT: "a plain class", RECORD: "a dataclass or the like", MODEL: "a pydantic model"}
CONTAINERS = dict, list, tuple, set, frozenset, deque


class ClassRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """
    Describes one of the user's classes. See `PlainFields` for the terms.

    :ivar family: see `family_of`, but a pydantic model is a `MODEL`.
    :ivar fields: the sorted field names of a plain class or a record.
    :ivar others: a record's `attribute_names`.
    :ivar initial: see `PlainFields.initial`. Only a plain class has this, and the following.
    :ivar defaults: the names of the immutable class attributes, even of those that aren't fields.
    """

    family: str
    fields: list[str] = []
    initial: dict[str, list[str]] = {}
    defaults: list[str] = []
    has_setstate: bool = False
    others: list[str] = []

    @property
    def attribute_names(self) -> list[str]:
        """The result of `attribute_names` for the class."""
        return self.fields if self.family == OBJECT else self.others


@functools.cache
def class_record_of(kind: type) -> ClassRecord:
    """Describe a class that has a family."""
    family = MODEL if is_model(kind) else family_of(kind)
    # Most classes in the user's modules are never state, and those of a framework may fail in any way when they are
    # inspected, as does a model with an undefined annotation.
    with contextlib.suppress(Exception):
        if family == OBJECT:
            fields, has_setstate = plain_fields_of(kind), hasattr(kind, "__setstate__")
            return ClassRecord(OBJECT, [*fields.assigned], fields.initial, sorted(defaults_of(kind)), has_setstate)
        if family in (RECORD, MODEL):
            return ClassRecord(family, sorted(names_of(kind)), others=attribute_names(kind))
    return ClassRecord(family)


class Edit(NamedTuple):
    """
    A change of a class that its stored objects don't survive.

    :ivar fault: what would happen to them.
    :ivar remedy: how to correct the class without a migration, as the start of a sentence.
    :ivar affects: returns whether an object that the old class has built is affected.
    :ivar is_general: whether the edit concerns each object of the class. It is then refused even for an object that the
        new class has built in a replay, since the other servers have built that object with the old class.
    :ivar needs_only_version: whether a higher `version` permits the edit.
    """

    fault: str
    remedy: str
    affects: Callable[[Any], bool] = lambda _: True
    is_general: bool = True
    needs_only_version: bool = False


def edits_of(old: ClassRecord, kind: type, with_removals: bool = True) -> list[Edit]:
    """
    Return the edits that have turned the class `old` into `kind`, the most serious first.

    :param with_removals: False for a backup, after which separate releases may have removed and added fields.
    """
    new, title = class_record_of(kind), kind.__name__
    if old.family != new.family:
        was, now = (_TITLES.get(each.family, f"an {each.family}") for each in (old, new))
        return [Edit(f"`{title}` was {was}, and is now {now}", "Undo this edit")] if old.family in _TITLES else []
    if new.family != OBJECT or new == old:
        return []
    if old.has_setstate != new.has_setstate:
        # A migration reads the attributes of an object that has no state of its own.
        fault = f"`{title}.__setstate__` is {'missing' if old.has_setstate else 'new'}, which changes the stored format"
        found = [Edit(fault, "Undo this edit", lambda _: old.has_setstate)]
    else:
        found = []
    added = [name for name in new.fields if name not in (*old.fields, *old.defaults)]
    found += _removals(old, kind, added) if with_removals else ()
    found += _retypings(old, kind)
    return found + sorted(_additions(old, kind, added), key=lambda each: each.needs_only_version)


def removed_fields(old: ClassRecord, kind: type) -> list[str]:
    """Return the fields of the class `old` that the plain class `kind` neither assigns, reads nor has a default for."""
    fields = plain_fields_of(kind)
    return [name for name in old.fields if name not in (*fields.assigned, *fields.read, *defaults_of(kind))]


def retyped_fields(old: ClassRecord, kind: type) -> list[str]:
    """Return the fields to which the constructor of `kind` visibly gives a different type than that of `old` did."""
    new = {name: types for name, types in plain_fields_of(kind).initial.items() if types not in ([], [NONE])}
    return [name for name, types in old.initial.items() if types and name in new and {*types}.isdisjoint(new[name])]


def _removals(old: ClassRecord, kind: type, added: list[str]) -> Iterator[Edit]:
    for name in removed_fields(old, kind):
        instead = f", and `{added[0]}` is new" if added else ""
        # A restore drops a value that has lost its default, so the state can't show whether there was one.
        is_general = bool(name in (*old.initial, *old.defaults) or added)
        fault = f"`{kind.__name__}.{name}` is no longer assigned{instead}, so its stored values would be lost"
        yield Edit(fault, "Keep that attribute", functools.partial(_has, name), is_general)


def _retypings(old: ClassRecord, kind: type) -> Iterator[Edit]:
    for name in retyped_fields(old, kind):
        title, was, now = kind.__name__, *(" | ".join(it.initial[name]) for it in (old, class_record_of(kind)))
        fault = f"`{title}.{name}` starts as `{now}` instead of `{was}`, but a stored {title} keeps the old type"
        yield Edit(fault, "Undo this edit", functools.partial(_has_type, name, old.initial[name]))


def _additions(old: ClassRecord, kind: type, added: list[str]) -> Iterator[Edit]:
    fields, title = plain_fields_of(kind), kind.__name__
    for name in fields.assigned:
        has_default = name in defaults_of(kind) or name in fields.optional
        is_missing = functools.partial(_is_missing, name)
        if name in added and has_default:
            yield Edit(f"`{title}.{name}` is new", "", needs_only_version=True)
        elif name in added:
            # Only a default can stand for what an ordinary method would have assigned.
            affects = is_missing if name in fields.initial else lambda _: False
            yield Edit(f"`{title}.{name}` is new, and no stored {title} has it", _default_for(kind, name), affects)
        elif name in old.defaults and not has_default:
            fault = f"`{title}.{name}` has lost its default, which a stored {title} may need"
            yield Edit(fault, "Put that default back", is_missing, is_general=False)
        elif name in fields.initial and name not in old.initial and not has_default:
            fault = f"the constructor now assigns `{title}.{name}`, but a stored {title} may not have it"
            yield Edit(fault, _default_for(kind, name), is_missing, is_general=False)


def _default_for(kind: type, name: str) -> str:
    """Return the advice that gives a field its default."""
    written = name
    for base in kind.__mro__:
        if name.startswith(prefix := f"_{base.__name__.lstrip('_')}__"):
            written = f"__{name.removeprefix(prefix)}"
    types = plain_fields_of(kind).initial.get(name, [])
    value = _EMPTY.get(types[0]) if len(types) == 1 else None
    line = f"the line `{written} = {value}` to the body of {kind.__name__}"
    if name in attributes_of(kind).slots:
        return f"A slot can't have a default, so remove `__slots__`, add {line}, and raise `version`"
    if value is None and {*types} - {NONE}:
        return (
            f"A default must be immutable, so add {line}, create the value where a method finds `self.{written} is "
            "None`, and raise `version`"
        )
    return f"Add {line}, with the value that stored objects should have, and raise `version`"


_EMPTY = {
    "number": "0",
    "str": '""',
    "bytes": 'b""',
    "tuple": "()",
    "frozenset": "frozenset()",
    "Decimal": "Decimal(0)",
}


def _has(name: str, value: object) -> bool:
    return name in attributes_of(type(value)).names_in(value)


def _is_missing(name: str, value: object) -> bool:
    return not _has(name, value)


def _has_type(name: str, types: list[str], value: object) -> bool:
    return _has(name, value) and value_has_type(attributes_of(type(value)).get([value], name)[0], types)


def value_has_type(value: object, types: list[str]) -> bool:
    """Return whether a value has one of these types of `PlainFields.initial`."""
    return not type_names(type(value), getattr(value, "default_factory", None)).isdisjoint(types)


def values_within(value: object) -> Iterator[list[Any]]:
    """Yield a value and everything that it contains, one level at a time. Some values occur repeatedly."""
    level, seen = [value], set[int]()
    while level:
        yield level
        kinds = {*map(type, level)}
        branches = {kind for kind in kinds if issubclass(kind, CONTAINERS) or family_of(kind) in (RECORD, OBJECT)}
        branches |= {*filter(is_sorted, kinds)}
        fresh = {id(each): each for each in level if type(each) in branches and id(each) not in seen}
        seen.update(fresh)
        level = gc.get_referents(*fresh.values())
        # The garbage collector can't see into a struct with `gc=False`.
        if any(issubclass(kind, msgspec.Struct) and not kind.__struct_config__.gc for kind in branches):
            level += [getattr(it, name, None) for it in fresh.values() for name in getattr(it, "__struct_fields__", ())]


def first_edit(
    value: object, edits: dict[type, list[Edit]], is_replayed: bool, alive: Callable[[], None] = lambda: None
) -> Edit | None:
    """
    Return an edit that concerns an object within `value`, if any. Prefer one that a higher `version` doesn't permit.

    :param is_replayed: whether the new classes may have built the objects. See `Edit.is_general`.
    :param alive: a heartbeat callback.
    """
    found = None
    for level in values_within(value) if edits else ():
        alive()
        for kind in sorted(edits.keys() & map(type, level), key=repr):
            for edit in edits[kind]:
                if (is_replayed and edit.is_general) or any(edit.affects(it) for it in level if type(it) is kind):
                    if not edit.needs_only_version:
                        return edit
                    found = found or edit
    return found
