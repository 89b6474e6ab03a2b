"""
Finds the original function behind a method's decorators.

Servers always call a method with all its decorators. But its exceptions, its source and its name in the log belong to
the function that the user wrote.
"""

from __future__ import annotations

import contextlib
import inspect
import itertools
from types import FunctionType, MethodType
from typing import Any

_MAX_LAYERS = 100
"""Bounds the unwrapping of an object that creates attributes on demand, such as a mock."""


def layers_of(method: object) -> list[Any]:
    """Return a class member followed by all the callables that it wraps, from the outermost to the innermost."""
    layers = [method]
    for layer in itertools.islice(layers, _MAX_LAYERS):
        # A lazy proxy may raise anything.
        with contextlib.suppress(Exception):
            layers += [each for each in _inside(layer) if _may_wrap(each) and id(each) not in map(id, layers)]
    return layers


def _may_wrap(value: object) -> bool:
    return (callable(value) or hasattr(type(value), "__get__")) and not issubclass(type(value), type)


def _inside(layer: Any) -> list[Any]:
    if not _may_wrap(layer):
        return []
    if type(layer) is MethodType:
        return [layer.__self__ if layer.__func__ is type(layer.__self__).__call__ else layer.__func__]
    # `fget` is for `property`, and `func` for `functools.partial`.
    for name in ("__wrapped__", "fget", "func"):
        if static_attribute(layer, name) is not None:
            return [getattr(layer, name)]
    # Without `functools.wraps`, the function is in the wrapper's closure, or in an attribute of the decorator.
    if type(layer) is FunctionType:
        return [] if _is_of_class(layer) else [cell.cell_contents for cell in layer.__closure__ or ()]
    return [*object.__getattribute__(layer, "__dict__").values()]


def static_attribute(owner: Any, name: str) -> Any:
    """Like `inspect.getattr_static`, but ten times as fast for a function or a class. None if it is missing."""
    if type(owner) is FunctionType:
        return owner.__dict__.get(name)
    if issubclass(type(owner), type):
        return next((base.__dict__[name] for base in owner.__mro__ if name in base.__dict__), None)
    return inspect.getattr_static(owner, name, None)


def members_of(kind: type) -> dict[str, Any]:
    """Return the members of a class by name, including inherited ones, without invoking any descriptor."""
    return {name: member for base in reversed(kind.__mro__) for name, member in vars(base).items()}


def functions_of(method: object) -> list[FunctionType]:
    """Return the plain functions among the `layers_of` a method."""
    return [each for each in layers_of(method) if type(each) is FunctionType]


def undecorated(method: object) -> FunctionType | None:
    """Return the function that the user wrote, without its decorators, or None if it isn't written in Python."""
    found = [each for each in functions_of(method) if not hasattr(each, "__wrapped__")]
    return max(found, key=_is_of_class, default=None)


def _is_of_class(function: FunctionType) -> bool:
    """Return whether a function was defined directly in a class body, unlike a wrapper or a closure from a factory."""
    owner = function.__code__.co_qualname.rpartition(".")[0]
    return bool(owner) and not owner.endswith(">")


def title_of(method: object) -> str:
    """Return the name of a method for messages, such as `Bank.deposit`."""
    return str(getattr(undecorated(method) or method, "__qualname__", type(method).__qualname__))
