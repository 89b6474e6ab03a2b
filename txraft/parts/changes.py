"""
Mutators for a part's state that record undo information, so that a rollback restores it exactly, even dict order.

Only a machine with a `Database` has rollbacks. In any other machine, these functions just make the change.
"""

from __future__ import annotations

from operator import indexOf
from typing import Any, TypeVar

from txraft import Machine
from txraft.parts import timers

K = TypeVar("K")
V = TypeVar("V")

SMALL_INDEX = 1000
"""Up to this size, undoing `delete` restores a dict's order even if nothing depends on it, since that is cheap."""


def assign(part: Machine, record: object, name: str, value: object) -> None:
    """Set an attribute of a record, and record how to undo the change."""
    part._txraft_undo.fields(record, name)
    setattr(record, name, value)


def put(part: Machine, mapping: dict[K, V], key: K, value: V) -> None:
    """Set a dict item, and record how to undo the change."""
    part._txraft_undo.item(mapping, key)
    mapping[key] = value


def pop(part: Machine, mapping: dict[K, V], key: K) -> V:
    """
    Remove and return an existing dict item, and record how to undo the change.

    In a transaction, the cost grows with the item's position in the dict.
    """
    if (undo := part._txraft_undo).depth:
        undo.call(_insert, mapping, indexOf(mapping, key), key, mapping[key])
    return mapping.pop(key)


def discard(part: Machine, mapping: dict[K, V], key: K) -> None:
    """Like `pop`, but do nothing if the key is missing."""
    if key in mapping:
        pop(part, mapping, key)


def delete(part: Machine, mapping: dict[K, V], key: K, keeps_order: bool | None = None) -> None:
    """
    Remove an existing item of a dict that may be large, and record how to undo the change.

    :param keeps_order: whether a rollback must restore the item's position, which takes time proportional to the dict's
        size. None means that nothing depends on the order, so it is restored only in a small dict. All servers make the
        same choice.
    """
    if not part._txraft_undo.depth:
        del mapping[key]
    elif len(mapping) <= SMALL_INDEX if keeps_order is None else keeps_order:
        pop(part, mapping, key)
    else:
        part._txraft_undo.item(mapping, key)
        del mapping[key]


def add_timer(part: Machine, listed: list[timers.Timer], timer: timers.Timer) -> None:
    """Add a timer to a timer list (see `txraft.parts.timers`), and record how to undo the change."""
    part._txraft_undo.call(timers.remove, listed, timer)
    timers.add(listed, timer)


def remove_timer(part: Machine, listed: list[timers.Timer], timer: timers.Timer) -> None:
    """Remove a timer from a timer list (see `txraft.parts.timers`), and record how to undo the change."""
    part._txraft_undo.call(timers.add, listed, timer)
    timers.remove(listed, timer)


def _insert(mapping: dict[Any, Any], place: int, key: object, value: object) -> None:
    later = [mapping.popitem() for _ in range(len(mapping) - place)]
    mapping[key] = value
    mapping.update(reversed(later))
