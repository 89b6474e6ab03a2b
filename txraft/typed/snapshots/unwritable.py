"""The errors for values that no snapshot can hold, with advice for each kind of value."""

from __future__ import annotations

import functools
import inspect
import reprlib
from collections import UserDict, UserList
from typing import Any

from txraft.typed.values.objects import NO_KEY, is_object
from txraft.typed.values.substitutes import package_of
from txraft.typed.values.texts import text_of

_SUBCLASSED = dict, list, set, frozenset, tuple, str, bytes, int, float


class Unwritable(ValueError):
    """A value can't be serialized. The message is a fragment that follows "the attribute has"."""


class NotStorable(Unwritable):
    """A value can't be stored in a snapshot. The message shows the value, and says what to do instead."""

    def __init__(self, value: object, advice: str = "") -> None:
        super().__init__(f"{_described(value)}, which no snapshot can hold; {advice or _advice_for(value)}")


class _Discreet(reprlib.Repr):
    """Omits what may contain a secret: the `repr` of a plain object, and a URL."""

    def repr_instance(self, value: object, level: int) -> str:
        kind: Any = type(value)
        is_url = (text := text_of(kind)) is not None and text.name.startswith("pydantic.")
        return "(...)" if is_url or is_object(kind) else super().repr_instance(value, level)


def shown(value: object) -> str:
    """Format a value and its type for an error message, abbreviating a large value."""
    return f"the {type(value).__name__} {_Discreet().repr(value)}"


def _described(value: object) -> str:
    """Name a value that can't be stored. Its `repr` may show anything that it leads to, such as a password."""
    kind = type(value)
    if inspect.isroutine(value) or isinstance(value, type):
        return f"the {'class' if isinstance(value, type) else kind.__name__} {getattr(value, '__qualname__', '')}"
    return shown(value) if kind is range else f"an instance of {kind.__name__}"


def _advice_for(value: object) -> str:
    kind = type(value)
    if inspect.isroutine(value) or isinstance(value, functools.partial | type):
        return "store a name, and look it up in a constant dict"
    if isinstance(value, BaseException):
        return f"{kind.__name__} is an exception, so store its text, or its values in a dataclass"
    if kind is object:
        return "a copy would be a different object, so use None or a member of an enum"
    if package_of(kind) == "sortedcontainers" and getattr(value, "key", None) is not None:
        return NO_KEY
    if kind in (UserDict, UserList):
        return f"use a subclass of your own, such as `class Items({kind.__name__})`"
    for base in _SUBCLASSED:
        if issubclass(kind, base):
            wrapper = f", or inherit from collections.User{base.__name__.title()}" if base in (dict, list) else ""
            return f"use {base.__name__} itself instead of a subclass{wrapper}"
    return (
        "assign a number, a text, a list, a dict or an object of your own class. Keep a helper, such as a logger, in a "
        "variable of the module or the class"
    )
