"""
Completes a restored state, once all of it has been read.

Hashing or comparing a mutable key runs the user's code, and so does `__setstate__`. That code may read anything that
its object leads to, so it runs last, and from the inside out.
"""

from __future__ import annotations

import functools
import gc
from collections import deque
from collections.abc import Callable, Iterable
from itertools import compress, repeat
from typing import Any, NamedTuple

from txraft.typed.values.objects import Changes, filler_of, is_sorted, set_state, without
from txraft.typed.values.records import OBJECT, RECORD, family_of


class _Leaving(NamedTuple):
    """Marks the point of a depth-first search at which all that `value` leads to has been visited."""

    value: Any


class Completion:
    """
    The containers and objects of one restore that are still incomplete.

    :ivar is_ordered: whether to search for the right order. Otherwise, the containers are filled as they were read.
    """

    def __init__(self) -> None:
        self.is_ordered = False
        # Each incomplete value with its missing data, by its `id`.
        self._items: dict[int, tuple[Any, list[Any]]] = {}
        self._states: dict[int, tuple[Any, Any, Changes]] = {}

    def add_items(self, container: Any, items: Iterable[Any]) -> None:
        """Append items to a container later. For a dict, they are pairs."""
        self._items.setdefault(id(container), (container, []))[1].extend(items)

    def add_states(self, objects: list[Any], states: list[Any], changes: Changes) -> None:
        """Call `set_state` for these objects later."""
        self._states.update(zip(map(id, objects), zip(objects, states, repeat(changes)), strict=True))

    def finish(self) -> None:
        """Complete everything."""
        seen: set[int] = set()
        is_followed = functools.cache(_is_followed)
        for value, *_ in [*self._states.values(), *self._items.values()]:
            if not self.is_ordered or (len(self._items) == 1 and not self._states):
                self._complete(value)
            elif id(value) not in seen:
                self._search(value, seen, is_followed)

    def _search(self, start: Any, seen: set[int], is_followed: Callable[[type], bool]) -> None:
        """Complete all that `start` leads to, and then `start` itself."""
        waiting, items, states = [start], self._items, self._states
        while waiting:
            if type(value := waiting.pop()) is _Leaving:
                self._complete(value.value)
            elif (key := id(value)) not in seen:
                seen.add(key)
                inner = gc.get_referents(value)
                if key in states or key in items:
                    waiting.append(_Leaving(value))
                    # Filling a dict doesn't need its values.
                    inner = [states[key][1]] if key in states else self._keys(value) if value is start else inner
                    inner += items[key][1] if key in items and value is not start else ()
                waiting += compress(inner, map(is_followed, map(type, inner)))

    def _keys(self, container: Any) -> list[Any]:
        items = self._items[id(container)][1]
        return [key for key, _ in items] if isinstance(container, dict) else [*items]

    def _complete(self, value: Any) -> None:
        if id(value) in self._states:
            _, state, changes = self._states.pop(id(value))
            set_state(value, without(state, changes.unknown) if changes.unknown else state)
            for name, default in changes.defaults.items():
                vars(value).setdefault(name, default)
        elif id(value) in self._items:
            # In a cycle, a key may still be waiting for this container. But it needs its state to be hashed.
            keys = self._keys(value) if self._states else []
            for key in keys:
                if id(key) in self._states:
                    self._complete(key)
                elif isinstance(key, tuple):
                    keys += key
            filler_of(type(value))(*self._items.pop(id(value)))


def _is_followed(kind: type) -> bool:
    is_container = issubclass(kind, dict | list | tuple | set | frozenset | deque) or is_sorted(kind)
    return is_container or family_of(kind) in (RECORD, OBJECT)
