"""
The key order for SCAN. A scan returns each key at least once if the key exists during the whole scan.

Keys are sorted by CRC. A cursor consists of the next CRC and the log index at which the scan started. So a new leader
can continue a scan, using a sorted list that is at least as new as that index. Keys with the same CRC are always
returned together.

Cost: the first call sorts all keys in slices if anything was applied since the last sort (0.5 µs per key). Every other
call is a binary search. The sorted list stays in memory, with 8 bytes per key.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import NamedTuple
from zlib import crc32

from txraft.kv.store.calls import Steps

SLICE_KEYS = 1000
"""
How many keys a query processes per step. A state with fewer keys is searched in one step.

One SCAN call never examines more keys than this, whatever its COUNT. In Redis, too, COUNT is only a hint.
"""

_HASH_BITS = 32
_INDEX_MASK = 2**31 - 1


class Page(NamedTuple):
    """One page of SCAN, whose keys may since have been removed. `cursor` is for the next page, or 0 at the end."""

    keys: list[bytes]
    cursor: int


class ScanOrder:
    """A cached list of all keys as of some log index, sorted by CRC, plus any newer list that is being sorted."""

    def __init__(self) -> None:
        self._sorted: tuple[int, list[bytes]] | None = None
        self._sorting: tuple[int, Steps] | None = None

    def page(self, cursor: int, count: int) -> Page | None:
        """Return about `count` keys from `cursor` on, or None if they must be sorted first. See `checked_cursor`."""
        began, position = divmod(cursor, 1 << _HASH_BITS)
        if self._sorted is None or _is_before(self._sorted[0], began):
            return None
        keys = self._sorted[1]
        start = bisect_left(keys, position, key=crc32)
        stop = start + min(max(count, 1), SLICE_KEYS)
        if stop < len(keys):
            stop = bisect_right(keys, crc32(keys[stop - 1]), lo=stop - 1, key=crc32)
        return Page(keys[start:stop], began << _HASH_BITS | crc32(keys[stop]) if stop < len(keys) else 0)

    def sort_slice(self, keys: Iterable[bytes], applied_index: int) -> None:
        """
        Do one slice of the work of building a newer sorted list.

        All scans share this work. A sort that has started is always completed, so that no scan waits forever.
        """
        if self._sorting is None:
            self._sorting = (applied_index & _INDEX_MASK, _sorted_by_crc(list(keys)))
        index, steps = self._sorting
        try:
            next(steps)
        except StopIteration as end:
            self._sorted, self._sorting = (index, end.value), None

    def take_sorted(self) -> list[bytes]:
        """Forget the sorted list, and return it for `Garbage`."""
        taken, self._sorted = self._sorted, None
        return taken[1] if taken else []


def checked_cursor(cursor: int, applied_index: int) -> int:
    """Return `cursor` if it is valid. If it is 0 or not from this store, stamp it with `applied_index` as its start."""
    began, position = divmod(cursor, 1 << _HASH_BITS)
    now = applied_index & _INDEX_MASK
    return cursor if cursor and not _is_before(now, began) else now << _HASH_BITS | position


def _sorted_by_crc(keys: Sequence[bytes]) -> Steps:
    """Sort the keys by CRC in slices, and return the list. Buckets are used because one big sort would block."""
    bits = max(len(keys) // 256, 1).bit_length()
    buckets: list[list[bytes]] = [[] for _ in range(1 << bits)]
    shift = _HASH_BITS - bits
    for start in range(0, len(keys), SLICE_KEYS):
        for key in keys[start : start + SLICE_KEYS]:
            buckets[crc32(key) >> shift].append(key)
        yield
    order: list[bytes] = []
    for bucket in buckets:
        order += sorted(bucket, key=crc32)
        yield
    return order


def _is_before(index: int, other: int) -> bool:
    """Return whether `index` comes before `other`, where both are log indexes modulo 2**31."""
    return (index - other) & _INDEX_MASK > _INDEX_MASK // 2
