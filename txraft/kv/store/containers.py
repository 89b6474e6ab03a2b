"""
The collections that a key can hold: `Hash`, `PlainSet` and `SortedSet`.

All servers must keep the members in the same order, because the order is visible in results and snapshots. So a set is
stored as a dict, since a Python set has a different order in each process.

Each collection tracks its `size`: the bytes of its members, plus Python's approximate overhead on a 64-bit host.
Servers refuse writes based on this number, so the constants below may change only with the version of the machine.
Modify a collection only through the methods below. See `Keyspace` for `image` and `counted`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate, filterfalse, islice, repeat
from typing import Any, TypeVar

from sortedcontainers import SortedList

_EMPTY_BYTES = 300


class Hash(dict[bytes, bytes]):
    """Fields and their values, in the order in which the fields were added."""

    __slots__ = ("_names", "counted", "image", "size")
    type_name = b"hash"
    member_bytes = 170

    def __init__(self) -> None:
        self.image, self.counted, self.size = 0, 0, _EMPTY_BYTES
        # A cached list of the field names. `at` builds it, and removing a field discards it.
        self._names: list[bytes] | None = None

    def put_all(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Set these fields to these values."""
        for name, value in pairs:
            old = self.get(name)
            self[name] = value
            self.size += len(value) + (len(name) + self.member_bytes if old is None else -len(old))
            if old is None and self._names is not None:
                self._names.append(name)

    def remove_all(self, names: Iterable[bytes]) -> int:
        """Remove these fields, and return how many of them existed."""
        sizes = [len(name) + len(value) for name in names if (value := self.pop(name, None)) is not None]
        if sizes:
            self.size -= sum(sizes) + len(sizes) * self.member_bytes
            self._names = None
        return len(sizes)

    def at(self, places: Sequence[int]) -> list[bytes]:
        """Return the field names at these positions. The first call after a removal takes linear time."""
        if self._names is None:
            self._names = list(self)
        return list(map(self._names.__getitem__, places))

    def copy(self) -> Hash:
        copied = Hash()
        copied.update(self)
        copied.counted, copied.size = self.counted, self.size
        return copied

    def parts(self) -> list[Any]:
        """Return the dicts and lists that hold the members, for `Garbage`."""
        return [self, self._names or []]


_BLOCK = 1024


class PlainSet(dict[bytes, int]):
    """
    A Redis set, with its members in insertion order.

    SPOP needs the n-th member, which a dict can't find quickly. So a large set also stores its members in numbered
    blocks, in the same order, and each member's dict value is its block number. No result depends on the block
    boundaries.
    """

    __slots__ = ("_blocks", "counted", "image", "size")
    type_name = b"set"
    member_bytes = 90

    def __init__(self) -> None:
        self.image, self.counted, self.size = 0, 0, _EMPTY_BYTES
        self._blocks: dict[int, dict[bytes, int]] | None = None

    def add_all(self, members: Iterable[bytes]) -> int:
        """Add these members. Return how many of them are new."""
        before, rest = len(self), iter(members)
        while some := list(islice(rest, _BLOCK)):
            if self._blocks is None and len(self) >= _BLOCK:
                self._blocks = {0: dict(self)}
            number = next(reversed(self._blocks)) if self._blocks else 0
            if self._blocks and len(self._blocks[number]) >= _BLOCK:
                number += 1
            new = dict.fromkeys(filterfalse(self.__contains__, some), number)
            self.update(new)
            self.size += sum(map(len, new)) + len(new) * self.member_bytes
            if self._blocks is not None and new:
                self._blocks.setdefault(number, {}).update(new)
        return len(self) - before

    def remove_all(self, members: Iterable[bytes]) -> int:
        """Remove these members, and return how many of them existed."""
        before, blocks = len(self), self._blocks
        for member in members:
            number = self.pop(member, None)
            if number is None:
                continue
            self.size -= len(member) + self.member_bytes
            if blocks is not None:
                del blocks[number][member]
                if not blocks[number]:
                    del blocks[number]
        return before - len(self)

    def at(self, places: Sequence[int]) -> list[bytes]:
        """Return the members at these positions. Cost: one C-level step per block, plus half a block per position."""
        if len(places) * _BLOCK > 2 * len(self):
            return list(map(list(self).__getitem__, places))
        blocks = [self] if self._blocks is None else list(self._blocks.values())
        starts = list(accumulate(map(len, blocks), initial=0))
        found = []
        for place in places:
            number = bisect_right(starts, place) - 1
            found.append(next(islice(blocks[number], place - starts[number], None)))
        return found

    def copy(self) -> PlainSet:
        copied = PlainSet()
        copied.update(self)
        copied.counted, copied.size = self.counted, self.size
        if self._blocks is not None:
            copied._blocks = {number: block.copy() for number, block in self._blocks.items()}
        return copied

    def parts(self) -> list[Any]:
        """Return the dicts and lists that hold the members, for `Garbage`."""
        return [self, *(self._blocks or {}).values()]


class SortedSet:
    """A Redis sorted set. `scores` maps members to scores, and `order` is a sorted list of (score, member)."""

    __slots__ = ("counted", "image", "order", "scores", "size")
    type_name = b"zset"
    member_bytes = 200

    def __init__(self, pairs: Sequence[tuple[float, bytes]] = ()) -> None:
        self.image, self.counted, self.size = 0, 0, 3 * _EMPTY_BYTES
        self.scores: dict[bytes, float] = {}
        self.order: Any = SortedList()
        if pairs:
            self.order.update(pairs)
            self.scores = {member: score for score, member in pairs}
            self.size += sum(map(len, self.scores)) + len(pairs) * self.member_bytes

    def __len__(self) -> int:
        return len(self.scores)

    def put(self, member: bytes, score: float) -> None:
        """Add a member, or change its score."""
        old = self.scores.get(member)
        if old is None:
            self.size += len(member) + self.member_bytes
        else:
            self.order.remove((old, member))
        self.scores[member] = score
        self.order.add((score, member))

    def remove_all(self, members: Iterable[bytes]) -> int:
        """Remove these members, and return how many of them existed."""
        before = len(self)
        for member in members:
            score = self.scores.pop(member, None)
            if score is not None:
                self.order.remove((score, member))
                self.size -= len(member) + self.member_bytes
        return before - len(self)

    def remove_range(self, start: int, stop: int) -> None:
        """Remove the members in `order[start:stop]`."""
        if start == 0 or stop == len(self):
            # For a slice, `SortedList` would search the position of each item, or sort the rest again.
            removed = list(map(self.order.pop, repeat(-1 if start else 0, stop - start)))
        else:
            removed = self.order[start:stop]
            del self.order[start:stop]
        for _, member in removed:
            del self.scores[member]
            self.size -= len(member) + self.member_bytes

    def copy(self) -> SortedSet:
        copied = SortedSet()
        copied.scores, copied.order = self.scores.copy(), self.order.copy()
        copied.counted, copied.size = self.counted, self.size
        return copied

    def parts(self) -> list[Any]:
        """Return the dicts and lists that hold the members, for `Garbage`."""
        return [self.scores, self.order]


Collection = Hash | PlainSet | SortedSet
Container = TypeVar("Container", Hash, PlainSet, SortedSet)
