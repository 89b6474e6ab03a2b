"""
Types of values as plain data, so that versions of a machine can be compared.

| type | description |
|---|---|
| `int`, or with a limit | `"int"`, `"int(ge=0)"` |
| `dict[str, int]` | `["dict", "str", "int"]` |
| an enum or a literal | `["one of", 1, 2]` |
| `int | None` | `["|", "int", "none"]` |
| a record | `["record", "Point", ["x", "int", true]]`; false: the field has a default |
| a named tuple, or a struct that is an array | `["row", ...]`, else like a record |
| a record or a row inside of itself | its name |
"""

from __future__ import annotations

from decimal import Decimal
from typing import Any

from msgspec import inspect

from txraft.typed.values.encoding import type_info

Description = Any


def describe(kind: Any) -> Description:
    """Return the description of a type, as in an annotation. Equal types have equal descriptions in all processes."""
    return _describe(type_info(kind), ())


def _describe(kind: Any, outer: tuple[type, ...]) -> Description:
    match kind:
        case inspect.EnumType():
            return ["one of", *sorted(each.value for each in kind.cls)]
        case inspect.LiteralType():
            return ["one of", *sorted(kind.values, key=repr)]
        case inspect.UnionType():
            return ["|", *sorted((_describe(each, outer) for each in kind.types), key=repr)]
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType() | inspect.NamedTupleType():
            return _describe_class(kind, outer)
    values = {name: getattr(kind, name) for name in kind.__struct_fields__}
    limits = [f"{name}={value}" for name, value in values.items() if isinstance(value, int | float | str)]
    name = type(kind).__name__.removesuffix("Type").lower() + (f"({', '.join(limits)})" if limits else "")
    inner = [*values.pop("item_types", ()), *(value for value in values.values() if isinstance(value, inspect.Type))]
    return [name, *(_describe(each, outer) for each in inner)] if inner else name


def _describe_class(kind: Any, outer: tuple[type, ...]) -> Description:
    tag = getattr(kind, "tag", None)
    name = kind.cls.__name__ + (f" tagged {tag!r}" if tag is not None else "")
    if kind.cls in outer:
        return name
    is_row = isinstance(kind, inspect.NamedTupleType) or getattr(kind, "array_like", False)
    fields = [[field.encode_name, _describe(field.type, (*outer, kind.cls)), field.required] for field in kind.fields]
    return ["row" if is_row else "record", name, *fields]


def is_inexact(step: float) -> bool:
    """Return whether a float differs from the number that its author wrote, as 0.01 does and 0.25 doesn't."""
    return Decimal(step) != Decimal(repr(step))


def reads(new: Description, old: Description) -> bool:
    """
    Return whether each value of the type `old` can be read as one of the type `new`.

    So `new` may have more alternatives, more members of an enum, and more fields with defaults.
    """
    if new == old:
        return True
    if "|" in (new[0], old[0]):
        return all(any(reads(each, one) for each in _alternatives(new)) for one in _alternatives(old))
    if isinstance(new, str) or isinstance(old, str) or new[0] != old[0]:
        return False
    if new[0] == "one of":
        return all(value in new for value in old)
    if new[0] == "record":
        return new[1] == old[1] and _reads_fields(new[2:], old[2:])
    return new[0] != "row" and len(new) == len(old) and all(map(reads, new[1:], old[1:]))


def _alternatives(kind: Description) -> list[Description]:
    return kind[1:] if kind[0] == "|" else [kind]


def _reads_fields(new: list[Description], old: list[Description]) -> bool:
    before = {name: (kind, is_required) for name, kind, is_required in old}
    after = {name for name, _, _ in new}
    return before.keys() <= after and all(
        (before[name][1] or not is_required) and reads(kind, before[name][0]) if name in before else not is_required
        for name, kind, is_required in new
    )


def show(kind: Description) -> str:
    """Return a description as people write types, such as `dict[str, int]`."""
    if isinstance(kind, str):
        return {"none": "None", "any": "Any"}.get(kind, kind)
    match kind:
        case ["|", *alternatives]:
            return " | ".join(map(show, alternatives))
        case ["one of", *values]:
            return f"one of {', '.join(map(repr, values))}"
        case ["record" | "row", name, *fields]:
            texts = [f"{field}: {show(inner)}{'' if is_required else ' = ...'}" for field, inner, is_required in fields]
            return f"{name}({', '.join(texts)})"
    return f"{kind[0]}[{', '.join(map(show, kind[1:]))}]"
