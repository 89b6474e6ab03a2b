"""The undo steps that restore a whole container from a shallow copy. They bypass the methods of a subclass."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from decimal import Decimal
from operator import is_
from types import NoneType
from typing import Any
from uuid import UUID

from txraft.util.real_time import dt

SMALL_VALUES = frozenset({NoneType, bool, int, float, Decimal, UUID, dt.date, dt.datetime, dt.time, dt.timedelta})
"""
The types whose objects are cheap to retain, so that a step needn't check whether an earlier one makes it unnecessary.

Of any other type, only the first old value is logged, or `row.text += line` in a loop would need quadratic memory.
"""
ATOMS = SMALL_VALUES | {str, bytes, complex, range}
"""The common types whose objects can't change, and contain nothing that can."""
DICTS = frozenset({dict, defaultdict, Counter, OrderedDict})
CONTAINERS = DICTS | {list, set, deque, bytearray}
BUILT_IN = ATOMS | CONTAINERS | {tuple, frozenset}

ABSENT: Any = object()
"""The old value of a key or an attribute that didn't exist."""


def copy_step(container: Any) -> tuple[Callable[..., None], Any, Any, Any]:
    """Return the step that restores the present items of a container, and their order."""
    if isinstance(container, dict):
        if isinstance(container, OrderedDict):
            return _refill_ordered, container, None, dict(OrderedDict.items(container))
        # For a subclass, `dict.copy` would call its `keys`.
        return (
            _refill_dict,
            container,
            None,
            container.copy() if type(container) is dict else dict(dict.items(container)),
        )
    if isinstance(container, bytearray):
        # `clear` would fail while a memoryview exists.
        return bytearray.__setitem__, container, slice(None), bytes(container)
    kind: Any = list if isinstance(container, list) else set if isinstance(container, set) else deque
    return _refill, container, kind, [*kind.__iter__(container)]


def _are_same(now: Iterable[object], length: int, old: Collection[object]) -> bool:
    # Such a container must not be cleared, because a loop or another thread may be reading it.
    return length == len(old) and all(map(is_, now, old))


def _refill_dict(target: dict[Any, Any], _: None, old: dict[Any, Any]) -> None:
    if not _are_same(dict.__iter__(target), dict.__len__(target), old):
        dict.clear(target)
    dict.update(target, old)


def _refill_ordered(target: OrderedDict[Any, Any], _: None, old: dict[Any, Any]) -> None:
    if not _are_same(OrderedDict.__iter__(target), dict.__len__(target), old):
        OrderedDict.clear(target)
    for key, value in old.items():
        OrderedDict.__setitem__(target, key, value)


def _refill(target: Any, kind: Any, old: list[Any]) -> None:
    if not _are_same(kind.__iter__(target), kind.__len__(target), old):
        kind.clear(target)
        (set.update if kind is set else kind.extend)(target, old)


class _Probe:
    """Finds the object in a set or a dict that equals `item`. It may differ, as 1 does from 1.0."""

    def __init__(self, item: object) -> None:
        self.item, self.found = item, ABSENT

    def __hash__(self) -> int:
        return hash(self.item)

    def __eq__(self, other: object) -> bool:
        if other is self.item or other == self.item:
            self.found = other
        return self.found is not ABSENT


def stored_key(container: Any, key: object) -> object:
    """
    Return the object in a set, or among the keys of a dict, that equals `key`.

    :raises LookupError: it can't be found. The caller must then copy the container.
    """
    if (probe := _Probe(key)) not in container or probe.found is ABSENT:
        # The stored object's `__eq__` hasn't asked the probe.
        raise LookupError(key)
    return probe.found
