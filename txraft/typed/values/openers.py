"""
Prepares the values that msgspec can't encode, or would encode incompletely. `stand_ins` does the reverse.

`opened` needs only the value. `opener_for` follows an annotation, which is faster, and necessary for a `deque`: it
keeps its `maxlen` only where the receiver expects a `deque`.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import typing
from collections import deque
from collections.abc import Callable, Mapping, MappingView, Sequence, Set
from typing import Any, Literal

import msgspec
from msgspec import UNSET

from txraft.typed.values import forms
from txraft.typed.values.generics import class_of, resolved
from txraft.typed.values.models import (
    EXTRA_FIELDS,
    HIDDEN_FIELDS,
    UNSET_FIELDS,
    allows_extra,
    type_behind,
    unset_fields,
)
from txraft.typed.values.objects import is_sorted
from txraft.typed.values.records import RECORD, ROW, family_of, field_types
from txraft.typed.values.texts import text_of
from txraft.util.fields import is_attrs, is_model, is_validated, names_of
from txraft.util.masking import SECRET

Step = Callable[[Any], Any]

_PLAIN = frozenset({type(None), bool, int, float, str, bytes})
_SEQUENCES = list, tuple, set, frozenset

_family_of: Callable[[Any], str] = functools.cache(family_of)
_is_model: Callable[[Any], bool] = functools.cache(is_model)


class Unnamed(TypeError):
    """A model or a secret is in a place whose annotation doesn't name its class, so its form would arrive instead."""


@functools.cache
def _needs_name(kind: Any) -> bool:
    """Return whether the form of a class's objects may reveal what pydantic hides."""
    if is_validated(kind):
        return is_model(kind) or any(each.exclude for each in kind.__pydantic_fields__.values())
    return bool((text := text_of(kind)) and text.is_secret)


def opened(
    value: Any, make_set: Step = frozenset, scalar: Step | None = None, is_wide: bool = True, is_named: bool = True
) -> Any:
    """
    Prepare a value so that msgspec encodes all its fields, including the private attrs fields that it would drop.

    :param scalar: converts each leaf value that isn't of a basic type, such as a date. Deques stay deques then.
    :param is_wide: if False, leave alone what release 0.15 couldn't encode, since old outcomes contain that error.
    :param is_named: if False, raise `Unnamed` for a model, a secret, or a dataclass with an excluded field.
    """

    def inner(item: Any) -> Any:
        kind: Any = type(item)
        if kind in _PLAIN:
            return item
        if not is_named and _needs_name(kind):
            raise Unnamed(f"it has a {kind.__name__} where the annotation doesn't name that class; annotate it there")
        if _family_of(kind) == RECORD:
            return _open_record(item, {}, inner) if is_wide or not _is_model(kind) else item
        if isinstance(item, dict):
            return {inner(key): inner(each) for key, each in item.items()}
        if isinstance(item, list | tuple):
            return tuple(map(inner, item))
        if isinstance(item, set | frozenset):
            return make_set(map(inner, item))
        if is_wide and (isinstance(item, deque | MappingView) or is_sorted(kind)):
            return deque(map(inner, item), item.maxlen) if scalar and kind is deque else tuple(map(inner, item))
        if is_wide and (text := text_of(kind)):
            return _carrier(SECRET)(text.to_plain(item)) if text.is_secret else text.to_plain(item)
        return item if scalar is None else scalar(item)

    return value if type(value) in _PLAIN else inner(value)


def _open_unnamed(value: Any) -> Any:
    return value if type(value) in _PLAIN else opened(value, is_named=False)


def _open_record(record: Any, steps: Mapping[str, Step | None], default: Step) -> Any:
    """Prepare any record. `steps` prepares its fields by name, and `default` the others."""
    fields = {}
    for name in names_of(record.__class__).values():
        if (item := getattr(record, name, UNSET)) is not UNSET:
            fields[name] = item if type(item) in _PLAIN else (steps.get(name) or default)(item)
    if isinstance(record, msgspec.Struct):
        record = copy.copy(record)
        for name, item in fields.items():
            msgspec.structs.force_setattr(record, name, item)
        return record
    if _is_model(type(record)):
        if unset := unset_fields(record):
            fields[UNSET_FIELDS] = unset
        if extra := record.__pydantic_extra__:
            fields[EXTRA_FIELDS] = default(extra)
    return _carrier(*fields)(*fields.values())


@functools.cache
def _carrier(*names: str) -> type:
    """Return a dataclass with these fields. Its objects encode like dicts, but are hashable, so they can be keys."""
    return dataclasses.make_dataclass("Record", names, eq=False)


def opener_for(kind: Any) -> Step:
    """Return a function that prepares the values of a type. Whatever doesn't fit the type is `opened`."""
    return _Compiler().compile(kind) or _open_unnamed


class _Compiler:
    """Builds the function for one annotation. None stands for a scalar type, which msgspec encodes itself."""

    def __init__(self) -> None:
        self._classes: list[tuple[Any, Step]] = []

    def compile(self, annotation: Any) -> Step | None:
        kind = resolved(annotation)
        kind = type_behind(kind) or kind
        origin, arguments = class_of(kind), typing.get_args(kind)
        if origin is Literal or kind is None:
            return None
        if forms.members_of(kind):
            return self._union([*map(resolved, forms.alternatives_in(kind))])
        if kind is Any or not isinstance(origin, type):
            return _open_unnamed
        if text_of(origin):
            return lambda value: opened(value) if isinstance(value, origin) else _open_unnamed(value)
        if _family_of(origin) in (RECORD, ROW) or hasattr(origin, "__total__"):
            return next((step for other, step in self._classes if other == kind), None) or self._class(kind)
        if not issubclass(origin, Mapping | Set | Sequence) or issubclass(origin, str | bytes | bytearray | memoryview):
            return _open_unnamed if arguments else None
        inner = [self.compile(each) for each in arguments if each is not ...]
        if origin is tuple and arguments and ... not in arguments:
            return _row_opener(inner)
        first, second, *_ = *inner, _open_unnamed, _open_unnamed
        if issubclass(origin, Mapping):
            return _dict_opener(first, second)
        return _deque_opener(first) if origin is deque else _sequence_opener(first)

    def _union(self, members: list[Any]) -> Step | None:
        steps = {class_of(each): self.compile(each) for each in members}
        if not (needed := [*filter(None, steps.values())]):
            return None
        if len(needed) == 1 and len(steps.keys() - {type(None)}) == 1:
            return needed[0]

        def open_union(value: Any) -> Any:
            own = (steps[base] for base in type(value).__mro__ if base in steps)
            return (steps.get(type(value)) or next(own, None) or _open_unnamed)(value)

        return open_union

    def _class(self, annotation: Any) -> Step | None:
        """Return the function for a record, a named tuple or a typed dict. A caller may pass each as its form."""
        kind, steps = class_of(annotation), dict[str, Step | None]()

        def open_any(value: Any) -> Any:
            if _family_of(type(value)) == RECORD:
                return _open_record(value, steps, _open_unnamed)
            if isinstance(value, dict):
                return {key: (steps.get(key) or _open_unnamed)(item) for key, item in value.items()}
            return _row_opener([*steps.values()])(value) if _family_of(kind) == ROW else _open_unnamed(value)

        needed: list[tuple[int, Step]] = []
        step: Step = open_any
        if _is_model(kind):
            step = _model_opener(kind, needed, open_any)
        elif issubclass(kind, msgspec.Struct):
            step = _struct_opener(kind, needed, open_any)
        # Register the function before compiling the fields, because a class may contain itself.
        self._classes.append((annotation, step))
        steps |= {name: self.compile(each) for name, each in field_types(annotation).items()}
        needed += ((place, each) for place, each in enumerate(steps.values()) if each)
        return step if needed or _is_model(kind) or is_attrs(kind) else None


def _struct_opener(kind: Any, needed: list[tuple[int, Step]], otherwise: Step) -> Step:
    """Return the fast path for the direct instances of a struct, such as a call. See `_model_opener`."""
    names = kind.__struct_fields__

    def open_struct(struct: Any) -> Any:
        if type(struct) is not kind:
            return otherwise(struct)
        struct = struct.__copy__()
        for place, step in needed:
            if type(item := getattr(struct, names[place], None)) not in _PLAIN:
                msgspec.structs.force_setattr(struct, names[place], step(item))
        return struct

    return open_struct


def _model_opener(kind: Any, needed: list[tuple[int, Step]], otherwise: Step) -> Step:
    """Return the fast path for the direct instances of a model. `needed` has the fields to prepare, by position."""
    names, has_extra, all_names = [*names_of(kind)], allows_extra(kind), frozenset(names_of(kind))
    hidden: Any = [(name, Any, UNSET) for name in HIDDEN_FIELDS]
    carrier = msgspec.defstruct("Record", [*names, *hidden], eq=False)

    def open_model(model: Any) -> Any:
        if type(model) is not kind or (has_extra and model.__pydantic_extra__):
            return otherwise(model)
        fields, given = model.__dict__, model.__pydantic_fields_set__
        if [*fields] != names:
            return otherwise(model)
        values = [*fields.values()]
        for place, step in needed:
            if type(item := values[place]) not in _PLAIN:
                values[place] = step(item)
        if len(given) < len(names):
            values.append(sorted(all_names - given))
        return carrier(*values)

    return open_model


def _sequence_opener(of_item: Step | None) -> Step:
    def open_sequence(value: Any) -> Any:
        if type(value) not in _SEQUENCES:
            return _open_unnamed(value)
        return value if of_item is None else type(value)(map(of_item, value))

    return open_sequence


def _deque_opener(of_item: Step | None) -> Step:
    open_sequence = _sequence_opener(of_item)

    def open_deque(value: Any) -> Any:
        if not isinstance(value, deque):
            return open_sequence(value)
        items = open_sequence([*value])
        return items if value.maxlen is None else forms.Bounded(items, value.maxlen)

    return open_deque


def _dict_opener(of_key: Step | None, of_value: Step | None) -> Step:
    def open_dict(value: Any) -> Any:
        if not isinstance(value, dict):
            return _open_unnamed(value)
        if type(value) is dict and not (of_key or of_value):
            return value
        # msgspec would ignore the order of an `OrderedDict` or a `SortedDict`.
        keys, items = value.keys(), value.values()
        return dict(
            zip(map(of_key, keys) if of_key else keys, map(of_value, items) if of_value else items, strict=True)
        )

    return open_dict


def _row_opener(steps: list[Step | None]) -> Step:
    def open_row(value: Any) -> Any:
        if not isinstance(value, list | tuple) or len(value) != len(steps):
            return _open_unnamed(value)
        return tuple(step(item) if step else item for step, item in zip(steps, value, strict=True))

    return open_row
