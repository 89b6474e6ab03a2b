"""Fields of a dataclass with `field(init=False)`. A Python caller doesn't pass them, so JSON may leave them out."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import typing
from typing import Any

from txraft.typed.values.generics import arguments_of, class_of, substitute


@functools.cache
def computed_fields(annotation: Any) -> frozenset[str]:
    """Return the fields of a record that have no default, but that its `__post_init__` should set."""
    kind = class_of(annotation)
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) and hasattr(kind, "__post_init__") else ()
    return frozenset(each.name for each in fields if not each.init and each.default is each.default_factory)


@functools.cache
def annotations_of(annotation: Any) -> dict[str, Any]:
    """Return the type of each field of a dataclass, such as `int` for the `item: T` of `Box[int]`."""
    kind, arguments = class_of(annotation), arguments_of(annotation)
    hints = typing.get_type_hints(kind, include_extras=True)
    return {
        name: substitute(hints[name], arguments.get(base, {}))
        for base in reversed(kind.__mro__)
        for name in inspect.get_annotations(base)
    }
