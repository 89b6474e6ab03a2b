"""
The order of SCAN. A scan returns each key at least once if the key exists during the whole scan.

Keys are sorted by CRC. A cursor consists of the next CRC and the index at which the scan began. So a new leader can
continue a scan: it needs a sorted list that is at least as new as that index. Keys with the same CRC are always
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
How many keys a query looks at in one step. A smaller state is searched at once.

One SCAN never looks at more keys, whatever its COUNT. In Redis, too, COUNT is only a hint.
"""

_HASH_BITS = 32
_INDEX_MASK = 2**31 - 1


class Page(NamedTuple):
    """Some keys, which may have been removed since. `cursor` leads to the next ones; 0: there are none."""

    keys: list[bytes]
    cursor: int


class ScanOrder:
    """All keys at some index of the log, sorted by CRC. And those that are being sorted, for a later index."""

    def __init__(self) -> None:
        self._sorted: tuple[int, list[bytes]] | None = None
        self._sorting: tuple[int, Steps] | None = None

    def page(self, cursor: int, count: int) -> Page | None:
        """Return about `count` keys from a `checked_cursor` on, or None if the keys must be sorted first."""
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
        Take one more step towards a newer sorted list.

        All scans share the work. A list that is begun is always completed, so that no scan waits forever.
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
    """Return `cursor`. If it is 0 or not a cursor of this store, its scan begins at `applied_index`."""
    began, position = divmod(cursor, 1 << _HASH_BITS)
    now = applied_index & _INDEX_MASK
    return cursor if cursor and not _is_before(now, began) else now << _HASH_BITS | position


def _sorted_by_crc(keys: Sequence[bytes]) -> Steps:
    """Return the keys sorted by CRC. They go into buckets first, as sorting all of them is one long step."""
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
    """Compare two indexes that are modulo 2**31."""
    return (index - other) & _INDEX_MASK > _INDEX_MASK // 2
