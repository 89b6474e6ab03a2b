"""
Converts a restored attribute whose annotation has changed since the snapshot, as when an enum has been renamed.

`replace_enums` replaces only the enum members, in place, so a server that restores a snapshot has the same state as one
that replays the log. `reencoded` handles any change of type, but rebuilds all records.
"""

from __future__ import annotations

import contextlib
import enum
import warnings
from collections import Counter, deque
from collections.abc import Sequence
from itertools import chain, repeat
from typing import Any

import attrs
from msgspec import inspect as kinds
from twisted.logger import Logger

from txraft.typed.calls.round_trip import changes
from txraft.typed.values.encoding import StateCodec, exact, inner_values, type_info
from txraft.typed.values.generics import class_of
from txraft.typed.values.records import OBJECT, RECORD, attributes_of, family_of


def reencoded(value: object, annotation: Any, title: str) -> Any:
    """Convert a value to a new type by encoding and decoding it. Warn, naming it `title`, if that changes its data."""
    codec = StateCodec(exact(annotation))
    converted = codec.decode(codec.encode(value))
    # A warning must not change the outcome.
    with contextlib.suppress(Exception):
        lost = [f"a {kind.__name__} gets another type" for kind in _types_in(value) - _types_in(converted)]
        for change in dict.fromkeys([*changes(value, converted), *lost]):
            text = f"{title} is converted, since a class in its type was renamed or replaced; check its data: {change}"
            try:
                warnings.warn(text, RuntimeWarning, stacklevel=1)
            except RuntimeWarning:
                Logger().warn("{text}", text=text)
    return converted


def _types_in(value: object) -> Counter[type]:
    """
    Count the types in a value, to detect lossy conversion. Ignore str, int, tuple, dict and enums, which may change.
    """
    found, level = Counter[type](), [value]
    while level:
        found.update(type(it) for it in level if not isinstance(it, str | int | tuple | enum.Enum))
        level = inner_values(level)
    del found[dict]
    return found


@attrs.frozen
class OldMember:
    """A placeholder for a snapshot's enum member whose class no longer exists, until `replace_enums` replaces it."""

    value: Any


def replace_enums(value: object, annotation: Any, new_enums: Sequence[type]) -> Any:
    """
    Convert the enum members and literals in a restored value to those of its new annotation.

    Return the converted value. Records and mutable containers are changed in place.

    :param new_enums: the enums that weren't in the writer's annotation. They are the candidates for members in untyped
        positions.
    """
    walk = _Walk(new_enums)
    value = walk.replaced(value, type_info(annotation))
    while walk.waiting:
        walk.update(*walk.waiting.popleft())
    return value


class _Walk:
    """
    Traverses a value and its annotation in parallel, to replace enum members.

    Each `kind` is a type of `msgspec.inspect`, or None for an untyped position.
    """

    def __init__(self, new_enums: Sequence[type]) -> None:
        self._new_enums = new_enums
        self._seen: dict[tuple[int, int], object] = {}
        self.waiting: deque[tuple[Any, Any]] = deque()

    def replaced(self, value: Any, kind: Any) -> Any:
        if isinstance(value, OldMember | enum.Enum | str | int):
            return self._member(value, choices_in(kind))
        own: Any = type(value)
        kind = next((each for each in choices_in(kind) if _describes(each, value)), None)
        if isinstance(value, tuple | frozenset):
            items = map(self.replaced, value, item_types(kind))
            return frozenset(items) if own is frozenset else tuple.__new__(own, items)
        is_reused = isinstance(value, dict | list | set | deque) or family_of(own) in (RECORD, OBJECT)
        if is_reused and (key := (id(value), id(kind))) not in self._seen:
            self._seen[key] = value
            # A potential key needs its final hash now. Other values are queued, so that deep nesting doesn't overflow
            # the stack.
            if own.__hash__ in (None, object.__hash__):
                self.waiting.append((value, kind))
            else:
                self.update(value, kind)
        return value

    def _member(self, value: Any, choices: list[Any]) -> object:
        plain = value.value if isinstance(value, OldMember | enum.Enum) else value
        for each in choices:
            if isinstance(each, kinds.LiteralType) and plain in each.values:
                return plain
            if isinstance(each, kinds.EnumType) and (member := member_of(each.cls, plain)) is not None:
                return member
        if not isinstance(value, OldMember):
            return value
        found = [member for each in self._new_enums if (member := member_of(each, plain)) is not None]
        return found[0] if len(found) == 1 else plain

    def update(self, value: Any, kind: Any) -> None:
        fields = {each.name: each.type for each in getattr(kind, "fields", ())}
        if isinstance(value, dict):
            keys, items = getattr(kind, "key_type", None), getattr(kind, "value_type", None)
            pairs = {self.replaced(key, keys): self.replaced(it, fields.get(key, items)) for key, it in value.items()}
            value.clear()
            value.update(pairs)
        elif isinstance(value, list | set | deque):
            items = [*map(self.replaced, value, item_types(kind))]
            value.clear()
            (value.update if isinstance(value, set) else value.extend)(items)
        else:
            about = attributes_of(value.__class__)
            for name in about.names_in(value):
                [item] = about.get([value], name)
                about.set([value], name, [self.replaced(item, fields.get(name))])
            about.reset_hashes([value])


def member_of(kind: Any, plain: object) -> object:
    """Return the member of an enum that has this value, or None."""
    with contextlib.suppress(ValueError, TypeError):
        # `_missing_` may return a member for any value.
        if (member := kind(plain)).value == plain and not isinstance(plain, bool):
            return member
    return None


def choices_in(kind: Any) -> list[Any]:
    """Return the alternatives of a union, or else the type alone."""
    if isinstance(kind, kinds.UnionType):
        return [*chain.from_iterable(map(choices_in, kind.types))]
    return choices_in(kind.type) if isinstance(kind, kinds.Metadata) else [kind]


def _describes(kind: Any, value: object) -> bool:
    if isinstance(kind, kinds.DataclassType | kinds.StructType):
        return isinstance(value, class_of(kind.cls))
    if isinstance(kind, kinds.DictType | kinds.TypedDictType):
        return isinstance(value, dict)
    is_array = isinstance(value, list | tuple | set | frozenset | deque)
    return is_array and isinstance(kind, kinds.CollectionType | kinds.TupleType | kinds.NamedTupleType)


def item_types(kind: Any) -> chain[Any]:
    """Return an endless iterator over the types of a collection's items, to be zipped with the items."""
    first = getattr(kind, "item_types", [each.type for each in getattr(kind, "fields", ())])
    return chain(first, repeat(getattr(kind, "item_type", None)))
