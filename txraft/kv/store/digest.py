"""
Computes a digest of the key-value store, for comparing replicas.

The digest covers what clients can read: keys, values, deadlines and scripts. It ignores their order in memory, which
may depend on the release that wrote a snapshot.
"""

from __future__ import annotations

import hashlib
import heapq
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import islice
from typing import Any

import msgspec

METHOD = "kv 1"
"""The digest algorithm's name. Change it whenever a state's digest changes, or rolling upgrades raise false alarms."""

_BATCH = 256
_RUN = 1 << 17
_BYTES_PER_VALUE = 200
"""For progress reports: hashing this many bytes takes about as long as visiting one value."""

Progress = Callable[[int], None]

_encode = msgspec.msgpack.Encoder().encode


def _sorted(names: Collection[bytes], progress: Progress) -> Iterable[bytes]:
    """
    Sort `names` in chunks, reporting progress after each chunk.

    Sorting millions of names in one call takes so long that the forked child would be killed as unresponsive.
    """
    if len(names) <= _RUN:
        return sorted(names)
    runs, remaining = [], iter(names)
    while run := sorted(islice(remaining, _RUN)):
        progress(len(run))
        runs.append(run)
    return heapq.merge(*runs)


_ITEMS: dict[bytes, Callable[[Any, Progress], Iterable[object]]] = {
    b"hash": lambda value, progress: ((name, value[name]) for name in _sorted(value, progress)),
    b"set": _sorted,
    # Adding 0.0 turns -0.0 into 0.0.
    b"zset": lambda value, progress: ((name, value.scores[name] + 0.0) for name in _sorted(value.scores, progress)),
}
"""For each collection type's name, a function that yields a collection's items in a canonical order."""


def digest_of(
    state: Mapping[bytes, Any], deadlines: Mapping[bytes, int], scripts: Iterable[bytes], progress: Progress
) -> dict[str, bytes]:
    """Return a hash of each part of the store. See `IComparedMachine.digest`."""

    def pair(key: bytes) -> tuple[object, ...]:
        value = state[key]
        if type(value) is bytes:
            return key, value
        progress(len(value))
        return key, value.type_name, _hash(_ITEMS[value.type_name](value, progress), progress)

    progress(len(state) + len(deadlines))
    return {
        "keys and values": _hash(map(pair, _sorted(state, progress)), progress),
        "expiry times": _hash(((key, deadlines[key]) for key in _sorted(deadlines, progress)), progress),
        "scripts": _hash(sorted(scripts), progress),
    }


def _hash(items: Iterable[object], progress: Progress) -> bytes:
    hashed, remaining = hashlib.blake2b(digest_size=16), iter(items)
    while batch := [*islice(remaining, _BATCH)]:
        data = _encode(batch)
        progress(max(len(data) // _BYTES_PER_VALUE, len(batch) // 4))
        hashed.update(data)
    return hashed.digest()
