"""
A digest of the key-value store, for the comparison of replicas.

It has what clients can read: keys, values, deadlines and scripts. Their order in memory doesn't count, since that may
depend on the release that wrote a snapshot.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any

import msgspec

METHOD = "kv 1"
"""Change this whenever a state gets another digest. Otherwise, a rolling upgrade raises a false alarm."""

_BATCH = 256
_BYTES_PER_VALUE = 200
"""To hash this many bytes takes as long as to visit one value."""

Progress = Callable[[int], None]

_encode = msgspec.msgpack.Encoder().encode

_ITEMS: dict[bytes, Callable[[Any], Iterable[object]]] = {
    b"hash": lambda value: ((name, value[name]) for name in sorted(value)),
    b"set": sorted,
    # Adding 0.0 turns -0.0 into 0.0.
    b"zset": lambda value: ((member, score + 0.0) for member, score in sorted(value.scores.items())),
}
"""By the name of a type: the items of a collection, in an order that depends only on them."""


def digest_of(
    state: Mapping[bytes, Any], deadlines: Mapping[bytes, int], scripts: Iterable[bytes], progress: Progress
) -> dict[str, bytes]:
    """Return a hash of each part of the store. See `IComparedMachine.digest`."""

    def pair(key: bytes) -> tuple[object, ...]:
        value = state[key]
        if type(value) is bytes:
            return key, value
        progress(len(value))
        return key, value.type_name, _hash(_ITEMS[value.type_name](value), progress)

    progress(len(state) + len(deadlines))
    return {
        "keys and values": _hash(map(pair, sorted(state)), progress),
        "expiry times": _hash(((key, deadlines[key]) for key in sorted(deadlines)), progress),
        "scripts": _hash(sorted(scripts), progress),
    }


def _hash(items: Iterable[object], progress: Progress) -> bytes:
    hashed, remaining = hashlib.blake2b(digest_size=16), iter(items)
    while batch := [*islice(remaining, _BATCH)]:
        data = _encode(batch)
        progress(len(data) // _BYTES_PER_VALUE)
        hashed.update(data)
    return hashed.digest()
