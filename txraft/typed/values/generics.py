"""
Resolves the type arguments of generic machines, such as `str` in `Jobs[str]`, and substitutes them in annotations.
"""

from __future__ import annotations

import typing
from collections.abc import Mapping
from typing import Any, TypeVar

Arguments = Mapping[Any, Any]
"""Maps each type variable of one class to its type argument."""

WRAPPERS = typing.Annotated, typing.Final, typing.Required, typing.NotRequired
"""The forms whose values are those of their first argument."""


def class_of(kind: Any) -> Any:
    """Strip type arguments and `Annotated` from a type: `Jobs[str]` gives `Jobs`. A plain class is unchanged."""
    if typing.get_origin(kind) is typing.Annotated:
        return class_of(kind.__origin__)
    return typing.get_origin(kind) or kind


def arguments_of(kind: Any) -> dict[type, Arguments]:
    """Return the type arguments of a class, such as `Jobs[str]`, and those of each of its generic base classes."""
    if typing.get_origin(kind) is typing.Annotated:
        return arguments_of(kind.__origin__)
    origin = class_of(kind)
    own = dict(zip(getattr(origin, "__parameters__", ()), typing.get_args(kind), strict=False))
    found: dict[type, Arguments] = {}
    for base in reversed(vars(origin).get("__orig_bases__", origin.__bases__)):
        if class_of(base) not in (typing.Generic, typing.Protocol) and isinstance(class_of(base), type):
            found |= arguments_of(substitute(base, own))
    return found | {origin: own} if own else found


def substitute(kind: Any, arguments: Arguments) -> Any:
    """Return an annotation with its type variables filled in: `list[T]` with `{T: int}` gives `list[int]`."""
    if isinstance(kind, TypeVar):
        return arguments.get(kind, kind)
    variables = getattr(kind, "__parameters__", ()) if typing.get_origin(kind) else ()
    return kind[tuple(arguments.get(each, each) for each in variables)] if variables and arguments else kind


def aliased(kind: Any) -> Any:
    """Return what a `NewType`, a `type` statement or a bound type variable stands for. None for other types."""
    origin = typing.get_origin(kind) or kind
    if isinstance(origin, TypeVar):
        return None if isinstance(origin.__bound__, typing.ForwardRef) else origin.__bound__
    if isinstance(origin, typing.NewType):
        return origin.__supertype__
    if type(origin).__name__ != "TypeAliasType" or origin.__module__ == "pydantic.types":
        return None
    return substitute(origin.__value__, dict(zip(origin.__type_params__, typing.get_args(kind), strict=False)))


def resolved(kind: Any) -> Any:
    """Strip aliases and wrappers such as `Annotated` and `Final` from the top of an annotation."""
    if typing.get_origin(kind) in WRAPPERS:
        return resolved(typing.get_args(kind)[0])
    return kind if (meaning := aliased(kind)) is None else resolved(meaning)
