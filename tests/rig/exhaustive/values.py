"""
Converts objects of the core to values and back. Values are nested tuples that can be compared, hashed and renamed.

All fields of an object are found automatically, so new fields of the core are included. Objects of unknown types are
refused.
"""

from __future__ import annotations

import random
from array import array
from collections import deque
from collections.abc import Mapping, Sequence
from enum import EnumType
from functools import cache
from types import NoneType
from typing import Any

from txraft.core.chain import Mark
from txraft.core.membership import Membership
from txraft.core.raft import RaftSettings

Value = Any
"""An atom, or a tuple that begins with a class; for an object, its fields' names come next."""


class LongestTimeouts(random.Random):
    """Replaces random timeouts by the longest ones. They don't matter, because the search decides when timers fire."""

    def randint(self, a: int, b: int) -> int:
        return b


TIMEOUTS = LongestTimeouts(0)


class Root:
    """Stands for a reference to the whole frozen object."""


_ATOMS = frozenset((NoneType, bool, int, float, str, bytes, type, Mark, Membership, RaftSettings, LongestTimeouts))
_SEQUENCES = frozenset((tuple, list, deque, bytearray))


def freeze(root: object) -> Value:
    """
    Return the value of `root` and of everything in it. References back to `root` are kept.

    If two fields share an object, each gets its own copy.

    :raises TypeError: `root` contains an object of an unknown type.
    """
    return _freeze_object(root, root)


def _freeze(value: Any, root: object) -> Value:
    kind = type(value)
    if kind in _ATOMS or type(kind) is EnumType:
        return value
    if kind in _SEQUENCES:
        return (kind, *[_freeze(item, root) for item in value])
    if kind is array:
        return (array, value.typecode, *value)
    if kind is dict:
        return _frozen_dict([(_freeze(key, root), _freeze(item, root)) for key, item in value.items()])
    return Root if value is root else _freeze_object(value, root)


def _frozen_dict(items: list[tuple[Value, Value]]) -> Value:
    """Freeze a dict without its order, because the order makes no difference."""
    return (dict, *(sorted(items, key=repr) if len(items) > 1 else items))


@cache
def _slots(kind: type) -> tuple[str, ...]:
    return tuple(name for base in kind.__mro__ for name in vars(base).get("__slots__", ()))


def _freeze_object(value: object, root: object) -> Value:
    kind: Any = type(value)
    names = _slots(kind) + tuple(getattr(value, "__dict__", ()))
    if not names:
        raise TypeError(f"no known way to freeze {value!r}")
    return (kind, names, *[_freeze(getattr(value, name), root) for name in names])


def thaw(value: Value) -> Any:
    """Return a new object from the value of `freeze`. It shares no mutable state with other objects."""
    kind, names, *fields = value
    root = kind.__new__(kind)
    _fill(root, names, fields, root)
    return root


def _fill(target: object, names: tuple[str, ...], fields: Sequence[Value], root: object) -> None:
    for name, field in zip(names, fields, strict=True):
        object.__setattr__(target, name, _thaw(field, root))


def _thaw(value: Value, root: object) -> Any:
    if type(value) is not tuple:
        return root if value is Root else value
    kind = value[0]
    if kind in _SEQUENCES:
        return kind([_thaw(item, root) for item in value[1:]])
    if kind is array:
        return array(value[1], value[2:])
    if kind is dict:
        return {_thaw(key, root): _thaw(item, root) for key, item in value[1:]}
    target = kind.__new__(kind)
    _fill(target, value[1], value[2:], root)
    return target


def rename(value: Value, names: Mapping[str, str]) -> Value:
    """`value` with every string that is a key of `names` replaced. A `Membership` stays as it is."""
    if type(value) is not tuple:
        return names.get(value, value) if type(value) is str else value
    if value and value[0] is dict:
        return _frozen_dict([(rename(key, names), rename(item, names)) for key, item in value[1:]])
    return tuple([rename(item, names) for item in value])


class Table:
    """Numbers values in the order in which they are added, so that a state of the search is a short tuple of ints."""

    def __init__(self) -> None:
        self._values: list[Value] = []
        self._numbers: dict[Value, int] = {}

    def __len__(self) -> int:
        return len(self._values)

    def __getitem__(self, number: int) -> Value:
        return self._values[number]

    def number(self, value: Value) -> int:
        number = self._numbers.setdefault(value, len(self._values))
        if number == len(self._values):
            self._values.append(value)
        return number
