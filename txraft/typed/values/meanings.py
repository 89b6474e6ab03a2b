"""
Detects an edit after which an encoded value means something else.

An enum member is encoded as its value, and a named tuple as its items. So if a developer inserts a member into an
`auto()` enum, or reorders a tuple's fields, old data still decodes, but to the wrong member or field. The *meanings* of
a class record which name holds each value or position, so that two releases can be compared.

A record is encoded with its field names. If a field with a default is renamed, old data also decodes, but to the
default.
"""

from __future__ import annotations

import enum
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from msgspec import inspect

from txraft.typed.values.encoding import parts_of
from txraft.typed.values.generics import class_of
from txraft.typed.values.records import ENUM, ROW, family_of

Meaning = dict[str, int] | list[str]
"""For an enum, the checksum of each member's value, by the member's name. For a named tuple, its fields in order."""

Meanings = dict[str, Meaning]
"""The `Meaning` of each class, by qualified name. Logs store this, so its format and the checksum must never change."""


def meanings_of(classes: Iterable[Any]) -> Meanings:
    """Return the meanings of the enums, named tuples and `array_like` structs among `classes`. See `by_name`."""
    return {name: meaning_of(kind) for name, kind in by_name(filter(meaning_of, classes)).items()}


def by_name(classes: Iterable[type]) -> dict[str, type]:
    """
    Map qualified names to their classes, in the order of the names.

    Classes that share a name are skipped. The module can't distinguish them, since a deployment may rename it.
    """
    unique = {*classes}
    counts = Counter(kind.__qualname__ for kind in unique)
    return dict(sorted((kind.__qualname__, kind) for kind in unique if counts[kind.__qualname__] == 1))


def meaning_of(kind: Any) -> Meaning:
    """Return the meaning of a class. It is empty if the encoding uses neither values nor positions."""
    if family_of(kind) == ROW:
        return [*kind._fields]
    if family_of(kind) != ENUM:
        return [*kind.__struct_fields__] if getattr(getattr(kind, "__struct_config__", None), "array_like", 0) else []
    values = {name: each._value_ for name, each in kind.__members__.items() if isinstance(each._value_, int | str)}
    if issubclass(kind, enum.Flag):
        # A combination such as ALL changes whenever a flag is appended, and stored combinations keep their meaning.
        values = {name: value for name, value in values.items() if int(value).bit_count() == 1}
    return {name: zlib.crc32(ascii(value).encode()) for name, value in values.items()}


def paired(old: Mapping[str, Meaning], new: Mapping[str, Meaning]) -> Iterator[tuple[str, str]]:
    """
    Yield the old and the new name of each class that both sides have.

    A class counts as renamed if exactly one class with a new name resembles it. A tuple must have the same fields. An
    enum must either have all the old members, or have at least half of them and no others.
    """
    for name, before in old.items():
        heirs = [name] if name in new else [it for it in new if it not in old and _resembles(new[it], before)]
        if len(heirs) == 1 and type(new[heirs[0]]) is type(before):
            yield name, heirs[0]


def _resembles(new: Meaning, old: Meaning) -> bool:
    is_shortened = {*new} <= {*old} and 2 * len(new) >= len(old)
    return ({*old} <= {*new} or is_shortened) if isinstance(old, dict) else {*old} == {*new}


def moves(old: Mapping[str, Meaning], new: Mapping[str, Meaning]) -> Iterator[str]:
    """
    Describe each value that has passed to a different member, and each position that has passed to a different field.

    A new holder is only a rename, and isn't reported, if the old name is gone and the new name didn't exist before.
    Swapping `old` and `new` changes the texts, but not whether there are any, unless the class itself was renamed.
    """
    for name, new_name in paired(old, new):
        before, after = old[name], new[new_name]
        noun, now = "value" if isinstance(before, dict) else "position", holders(after)
        for key, names in holders(before).items():
            heirs = now.get(key, [])
            if heirs and not {*names} & {*heirs} and ({*names} & {*after} or {*heirs} & {*before}):
                yield f"the {noun} of `{name}.{names[0]}` now belongs to `{new_name}.{heirs[0]}`"


def holders(meaning: Meaning) -> dict[int, list[str]]:
    """Map each checksum or position to the names that hold it. An enum's aliases share a value."""
    found: dict[int, list[str]] = {}
    for position, name in enumerate(meaning):
        found.setdefault(meaning[name] if isinstance(meaning, dict) else position, []).append(name)
    return found


def fields_in(annotation: Any) -> Meanings:
    """Return the sorted, encoded field names of the user's records and typed dicts in an annotation. See `by_name`."""
    fields: dict[type, Meaning] = {
        class_of(part.cls): sorted(each.encode_name for each in part.fields)
        for part in parts_of(annotation)
        if isinstance(part, inspect.DataclassType | inspect.TypedDictType | inspect.StructType)
        and not (getattr(part, "array_like", False) or part.cls.__module__.startswith("txraft."))
    }
    return {name: fields[kind] for name, kind in by_name(fields).items()}


def renamed_fields(one: Mapping[str, Meaning], other: Mapping[str, Meaning]) -> Iterator[tuple[str, str]]:
    """
    Compare two results of `fields_in`, and yield a field of each side for each record in which both have their own.

    A class counts as renamed if it is the only one on its side that the other side doesn't have, and if it is evidently
    in the same position: the other records are unchanged, or only one side has further fields and the two classes share
    a field. Otherwise one class may have been removed with its field, and an unrelated class added elsewhere.
    """
    pairs = [(name, name) for name in one if name in other]
    if len(gone := one.keys() - other) == len(added := other.keys() - one) == 1:
        further = [any({*a[it]} - {*b[it]} for it, _ in pairs) for a, b in ((one, other), (other, one))]
        name, other_name = gone.pop(), added.pop()
        if not any(further) or (not all(further) and {*one[name]} & {*other[other_name]}):
            pairs.append((name, other_name))
    for name, other_name in pairs:
        own, others = {*one[name]}, {*other[other_name]}
        if own - others and others - own:
            yield f"{name}.{min(own - others)}", f"{other_name}.{min(others - own)}"
