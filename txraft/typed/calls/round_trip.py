"""
Lets a client refuse an argument that would arrive as another value.

The encoding has no types of its own for a `Decimal`, a set or a dataclass. The server restores such a value from the
parameter's annotation. If the annotation is `Any` or another type, the value arrives as a text, a list or a dict.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import reprlib
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from txraft.typed.values.records import is_record, names_of

F = TypeVar("F", bound=Callable[..., Any])


def arrives_equal(parameter: str) -> Callable[[F], F]:
    """
    Return a decorator that makes clients refuse a call if the server would get another value than the caller passed.

    :param parameter: the name of the required parameter to check. A tuple that arrives as a list counts as equal.
    """

    def mark(method: F) -> F:
        vars(method)["txraft_equal"] = parameter
        return method

    return mark


def require_equal(where: str, sent: Any, arrived: Any) -> None:
    """
    :param where: the name of the value, for the message.
    :raises ValueError: the values differ. The message names the first part that does.
    """
    # Some values refuse a comparison, such as a signalling NaN.
    with contextlib.suppress(Exception):
        if sent == arrived:
            return
    parts = _parts(sent, arrived)
    if parts is None:
        advice = "convert it, such as to a text" if type(sent) is not type(arrived) else "pass a value that stays equal"
        raise ValueError(
            f"{where} is the {type(sent).__name__} {reprlib.repr(sent)}, which would arrive as the "
            f"{type(arrived).__name__} {reprlib.repr(arrived)}; {advice}, or declare its type in the machine"
        )
    for step, one, other in parts:
        require_equal(where + step, one, other)


def _parts(sent: Any, arrived: Any) -> Iterable[tuple[str, Any, Any]] | None:
    """
    For two values that `==` calls different, return the pairs of items or fields to compare next. None: they do differ.
    """
    if isinstance(sent, list | tuple) and isinstance(arrived, list | tuple) and len(sent) == len(arrived):
        return ((f"[{number}]", *pair) for number, pair in enumerate(zip(sent, arrived, strict=True)))
    if isinstance(sent, dict) and isinstance(arrived, dict) and len(sent) == len(arrived):
        # A TypedDict may change the order, and any other dict its keys.
        if sent.keys() != arrived.keys():
            return [(" has a key that", *pair) for pair in zip(sent, arrived, strict=True)]
        return ((f"[{reprlib.repr(key)}]", item, arrived[key]) for key, item in sent.items())
    if isinstance(sent, dt.datetime) and isinstance(arrived, dt.datetime) and sent.tzinfo and arrived.tzinfo:
        # When summer time ends, an hour repeats. Python calls a time in that hour unequal to any time of another zone.
        return None if sent - arrived else ()
    if type(sent) is not type(arrived):
        return None
    if is_record(type(sent)):
        return ((f".{name}", getattr(sent, name), getattr(arrived, name)) for name in names_of(sent.__class__).values())
    # Such as a NaN, or a set of records without `__eq__`.
    return () if sorted(map(repr, _items(sent))) == sorted(map(repr, _items(arrived))) else None


def _items(value: Any) -> Iterable[Any]:
    return value if isinstance(value, set | frozenset) else [value]
