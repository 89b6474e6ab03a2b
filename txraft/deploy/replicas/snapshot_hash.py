"""
Hashes a snapshot of any format while a child writes it, so that equal states get equal hashes as often as possible.

The hash ignores the order of the bytes, since a set or a protobuf map is serialized in a different order in each
process. It consists of several sums. For each sum, every byte is looked up in a shuffled table, and Adler-32 adds up
the results. Both steps run at about 1 GB per second. Two snapshots with different bytes have a chance of about 1 in 300
of getting the same sum from one table.

This hash can show a difference, but can't prove equality, because it stays the same if an item moves from one list to
another. Only a second, ordinary hash shows that two snapshots are equal.
"""

from __future__ import annotations

import hashlib
import os
import re
import socket
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import cache

import msgspec

_SUMS = 4
_STEP_BYTES = 1 << 16
_SLEEP_S = 0.25

_EDGE_BYTES = 256
"""
How many bytes at the start and end of a snapshot are searched for metadata, such as a format header or a host name.
"""

_OPAQUE = rb"""(?x)
    \A\x80[\x02-\x05] | \x80[\x04\x05]\x95 | \x80[\x02\x03][]}(c] | gA[SW]V                  # pickle, also in Base64
    | \A\([dl]p[01]\n | \Accopy_reg\n | \A[{\xfb][\xda\xe9\xfa]                              # pickle as text, marshal
    | \x1f\x8b\x08 | H4sI | \Ax[\x01\x5e\x9c\xda] | BZh[1-9]1AY | \xfd7zXZ | \A\x5d\0\0      # gzip, zlib, bzip2, xz
    | \x28\xb5\x2f\xfd | \x04\x22\x4d\x18 | sNaPpY | PK\x03\x04 | SQLite\ format             # zstd, LZ4, Snappy, files
"""
"""Matches the formats in which equal states can have different bytes, depending on item order or on shared objects."""

_OPAQUE_CHUNKS = 3
"""How many leading chunks are tested against `_OPAQUE`. One isn't enough, since a header may come first."""


class SnapshotHash(msgspec.Struct, frozen=True):
    """
    The hashes of one snapshot, by which replicas are compared if their machine has no `digest` method.

    :ivar value: the hash that ignores the order of the bytes.
    :ivar exact: the ordinary hash.
    :ivar problem: why the snapshot can't be compared; empty if it can.
    :ivar cost_ms: the CPU time of the child process.
    """

    value: bytes
    exact: bytes
    problem: str
    cost_ms: int


class SnapshotHasher:
    """
    Hashes a snapshot's chunks while a child process writes them. It implements `Tap`, the snapshot writer's hook for
    observing chunks, and its result is an encoded `SnapshotHash`.

    :param delay_s: how long the child sleeps before it calls the machine's `snapshot`. The delay doesn't affect the
        state, which stays as it was at the fork.
    """

    def __init__(self, delay_s: float, sleep: Callable[[float], None], cpu_s: Callable[[], float]) -> None:
        self.received: bytes | None = None
        self._delay_s = delay_s
        self._sleep = sleep
        self._cpu_s = cpu_s
        self._began_s = 0.0
        self._size = 0
        self._sums = [0] * _SUMS
        self._heads: list[bytes] = []
        self._tail = b""
        self._exact = hashlib.sha256()

    def read(self, make_chunks: Callable[[], Iterable[bytes]], alive: Callable[[], None]) -> Iterator[bytes]:
        self._began_s = self._cpu_s()
        for _ in range(round(self._delay_s / _SLEEP_S)):
            self._sleep(_SLEEP_S)
            alive()
        for chunk in make_chunks():
            if len(self._heads) < _OPAQUE_CHUNKS:
                self._heads.append(bytes(chunk[:_EDGE_BYTES]))
            # Hash the chunk boundaries too, since an item may move from the end of one chunk to the start of the next.
            self._exact.update(len(chunk).to_bytes(8))
            for start in range(0, len(chunk), _STEP_BYTES):
                self._add(bytes(chunk[start : start + _STEP_BYTES]))
                alive()
            yield chunk

    def _add(self, data: bytes) -> None:
        self._exact.update(data)
        self._size += len(data)
        self._tail = (self._tail + data[-_EDGE_BYTES:])[-_EDGE_BYTES:]
        # Discard the upper half of Adler-32, which depends on the order of the bytes.
        self._sums = [zlib.adler32(data.translate(_table(at)), each) & 0xFFFF for at, each in enumerate(self._sums)]

    def summary(self) -> bytes:
        problem = ""
        if any(re.search(_OPAQUE, head) for head in self._heads):
            problem = "its snapshots are pickled or compressed"
        elif _names_this_process(b" ".join([*self._heads[:1], self._tail])):
            problem = "its snapshots have the name of its host, or a process id"
        value = msgspec.msgpack.encode([self._size, *self._sums])
        cost_s = self._cpu_s() - self._began_s
        return msgspec.msgpack.encode(SnapshotHash(value, self._exact.digest()[:16], problem, int(cost_s * 1000)))


@cache
def _table(number: int) -> bytes:
    """Return a shuffled `bytes.translate` table for the order-independent hash. The table depends only on `number`."""
    return bytes(sorted(range(256), key=lambda byte: hashlib.sha256(bytes([number, byte])).digest()))


def _names_this_process(text: bytes) -> bool:
    """
    Return whether `text` contains this host's name or a process id, which makes snapshots useless for a comparison.

    The hash ignores the order of the bytes, so the hosts db-12 and db-21 would agree, and would outvote a healthy third
    server. Short names are ignored, since they occur by chance.
    """
    names = socket.gethostname().partition(".")[0], str(os.getpid()), str(os.getppid())
    return any(re.search(rb"\b%b\b" % re.escape(os.fsencode(name)), text) for name in names if len(name) > 2)
