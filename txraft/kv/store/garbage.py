"""Frees large values in slices, because freeing a million keys or members at once would delay a heartbeat."""

from __future__ import annotations

from typing import Any
from weakref import WeakSet

from txraft.kv.store.containers import Collection

SLICE_ITEMS = 1000
"""How many keys or members are freed in one step. A smaller collection is freed at once."""

_ITEM_BYTES = 32
"""
A lower bound on the accounted size of a key or member, divided by the number of dicts and lists that hold it.

It converts the state's growth in bytes into a number of items to free.
"""


class Garbage:
    """
    A queue of dicts and lists that the state no longer uses. `free` empties them, so nothing else may use them.

    :ivar images: the images of the snapshots that are being written. They share collections with the state.
    """

    def __init__(self) -> None:
        self.images: WeakSet[Any] = WeakSet()
        self._parts: list[Any] = []
        self._used_bytes = 0

    def __len__(self) -> int:
        """Return how many items are left to free."""
        return sum(map(len, self._parts))

    def __bool__(self) -> bool:
        return bool(self._parts)

    def add(self, parts: list[Any], before_bytes: int, used_bytes: int) -> None:
        """
        Queue deleted containers to be freed incrementally.

        `before_bytes` and `used_bytes` are the state's size before and after the deletion. This first frees enough
        older garbage to match the state's growth, because a single entry may copy and delete a large value repeatedly.
        """
        self.free(before_bytes, 0)
        self._parts += filter(None, parts)
        self._used_bytes = used_bytes

    def parts_of(self, value: object) -> list[Any]:
        """
        Return the containers to pass to `add` for a removed value.

        The list is empty if the reference should simply be dropped, because the value is small or an image may share
        it.
        """
        if isinstance(value, Collection) and len(value) > SLICE_ITEMS and not self.images:
            return value.parts()
        return []

    def free(self, used_bytes: int, at_least: int = SLICE_ITEMS) -> None:
        """Free a slice of items, at least as many as the state gained since the last call, so garbage can't pile up."""
        left = max(at_least, (used_bytes - self._used_bytes) // _ITEM_BYTES)
        self._used_bytes = used_bytes
        while left > 0 and self._parts:
            part = self._parts.pop()
            nested: list[Any] = []
            if isinstance(part, dict):
                while left > 0 and part:
                    value = part.popitem()[1]
                    left -= 1
                    if type(value) is not bytes and isinstance(value, Collection):
                        # This dict was a whole keyspace that has been replaced, and the value is one of its
                        # collections.
                        parts = self.parts_of(value)
                        nested += parts
                        left -= 0 if parts else len(value)
            else:
                count = min(len(part), left)
                if isinstance(part, list):
                    del part[len(part) - count :]
                else:
                    # For a slice, a `SortedList` would search the position of each item.
                    for _ in range(count):
                        part.pop()
                left -= count
            self._parts += filter(None, [part, *nested])
