"""
The snapshot format of the key-value machine: a header, followed by key-value pairs.

Everything other than a string value is encoded as one or more *parts*; see `_Part`.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import IntEnum
from itertools import chain, repeat
from struct import Struct
from typing import Any

import attrs
from zope.interface import implementer

from txraft.interfaces import IRestoring
from txraft.kv.store.budget import MAX_WORK
from txraft.kv.store.containers import Collection, Container, Hash, PlainSet, SortedSet
from txraft.kv.store.deadlines import Clock, Deadlines
from txraft.kv.store.entries import pack_fields, unpack_fields
from txraft.kv.store.lua_states import sha1_hex
from txraft.kv.store.values import KEY_BYTES
from txraft.kv.store.versions import check_version

_MAGIC = re.compile(rb"txraft kv (\d)\n")  # with the active version
_SNAPSHOT_HEAD = Struct(">QQ")  # last applied index, number of pairs
_PAIR = Struct(">II")  # length of key, length of value
_MAGIC_BYTES = 12
_HEAD_BYTES = _MAGIC_BYTES + _SNAPSHOT_HEAD.size
SNAPSHOT_CHUNK_BYTES = 128 * 1024


_TYPED = 2**31
"""A flag that is added to the length of a non-string value. Earlier versions reject such a snapshot as incomplete."""


class _Part(IntEnum):
    """
    The type tag of a non-string value in a snapshot, which is followed by fields. These numbers are stored on disk.

    A large collection is split into several pairs with the same key, so that each step stays short.
    """

    HASH = 1  # field, value, field, value...
    SET = 2  # members
    SORTED_SET = 3  # each field: a double, then the member
    # The remaining parts hold metadata, not the values of keys.
    WATCHED = 4  # a watched key: one field, the index as uint64
    CLOCK = 5  # one field, see `_CLOCK`. The key is empty, as it is for DEADLINES
    DEADLINES = 6  # each field: the expiry time as uint64, then the key
    SCRIPTS = 7  # the source of each script. The key is empty
    LIMIT = 8  # one field, `kv_max_state_bytes` as uint64. The key is empty
    MAX_STEPS = 9  # the same for `kv_max_script_steps`, if it is below `MAX_WORK`


_PART_FIELDS = 2000
_PART_BYTES = 64 * 1024
_SCORE = Struct(">d")
_NUMBER = Struct(">Q")
_CLOCK = Struct(">QQq")  # the attributes of `Clock`


def _parts_of(value: Collection) -> Iterator[bytes]:
    """Generate the encoded parts of a collection."""
    if isinstance(value, SortedSet):
        return _packed(_Part.SORTED_SET, ((_SCORE.pack(score) + member,) for score, member in value.order))
    if isinstance(value, Hash):
        return _packed(_Part.HASH, value.items())
    return _packed(_Part.SET, zip(value))


def _packed(kind: _Part, items: Iterable[tuple[bytes, ...]]) -> Iterator[bytes]:
    """Encode the fields of `items` as parts of type `kind`. Each part is small, so it is quick to write and read."""
    fields: list[bytes] = []
    size = 0
    for item in items:
        fields += item
        size += len(item[0]) + len(item[-1])
        if size >= _PART_BYTES or len(fields) >= _PART_FIELDS:
            yield pack_fields(kind, fields)
            fields, size = [], 0
    if fields:
        yield pack_fields(kind, fields)


def other_parts(
    clock: Clock, deadlines: list[tuple[int, bytes]], scripts: list[bytes], limit: int, max_steps: int
) -> Iterator[bytes]:
    """
    Yield the encoded snapshot parts that have no key: the clock, the deadlines, the scripts and the limits.

    Version 1 has none of these, version 2 has no limits, and version 3 has no step limit.
    """
    if clock.began_elapsed_ms:
        yield pack_fields(_Part.CLOCK, [_CLOCK.pack(*attrs.astuple(clock))])
    yield from _packed(_Part.DEADLINES, ((_NUMBER.pack(end_ms) + key,) for end_ms, key in deadlines))
    yield from _packed(_Part.SCRIPTS, zip(scripts))
    if limit:
        yield pack_fields(_Part.LIMIT, [_NUMBER.pack(limit)])
    if max_steps != MAX_WORK:
        yield pack_fields(_Part.MAX_STEPS, [_NUMBER.pack(max_steps)])


def chunks_of(
    version: int,
    applied_index: int,
    state: Mapping[bytes, Any],
    watched: Mapping[bytes, int],
    others: Iterable[bytes],
) -> Iterator[bytes]:
    """Yield a snapshot's chunks: a header, each key with its value, then metadata. No chunk ends inside a pair."""
    pack = _PAIR.pack
    parts = [b"txraft kv %d\n" % version, _SNAPSHOT_HEAD.pack(applied_index, len(state))]
    size = 0
    for key, value in state.items():
        if type(value) is bytes:
            parts += (pack(len(key), len(value)), key, value)
            size += _PAIR.size + len(key) + len(value)
            if size >= SNAPSHOT_CHUNK_BYTES:
                yield b"".join(parts)
                parts, size = [], 0
            continue
        for part in _parts_of(value):
            parts += (pack(len(key), len(part) + _TYPED), key, part)
            size += len(part)
            if size >= SNAPSHOT_CHUNK_BYTES:
                yield b"".join(parts)
                parts, size = [], 0
    watches = ((key, pack_fields(_Part.WATCHED, [_NUMBER.pack(index)])) for key, index in watched.items())
    for key, part in chain(watches, zip(repeat(b""), others)):
        parts += (pack(len(key), len(part) + _TYPED), key, part)
        size += len(key) + len(part)
        if size >= SNAPSHOT_CHUNK_BYTES:
            yield b"".join(parts)
            parts, size = [], 0
    yield b"".join(parts)


@implementer(IRestoring)
class Restoring:
    """
    Decodes a snapshot chunk by chunk into its own attributes. See `IRestoring`.

    A chunk may end anywhere, but the start of an incomplete pair is copied again for each new chunk.

    :param restored: called with this object when it is complete.
    :ivar version: the active version.
    """

    def __init__(self, restored: Callable[[Restoring], None]) -> None:
        self._restored = restored
        self.version = 0
        self.applied_index = 0
        self.used_bytes = 0
        self.max_bytes = 0
        self.max_steps = MAX_WORK
        self.state: dict[bytes, Any] = {}
        self.watched: dict[bytes, int] = {}
        self.clock = Clock()
        self.deadlines = Deadlines()
        self.scripts: OrderedDict[bytes, bytes] = OrderedDict()
        self._rest = b""
        self._head: tuple[int, int] | None = None

    def add(self, chunk: bytes) -> None:
        data, start = self._rest + chunk, 0
        if self._head is None:
            if len(data) < _HEAD_BYTES:
                self._rest = data
                return
            self._head, start = _SNAPSHOT_HEAD.unpack_from(data, _MAGIC_BYTES), _HEAD_BYTES
            magic = _MAGIC.match(data)
            if magic is None:
                raise ValueError("not a snapshot of the kv machine")
            self.version = int(magic[1])
            check_version(self.version)
        self._rest = data[self._add_pairs(data, start) :]

    def _add_pairs(self, data: bytes, start: int) -> int:
        """Add the complete pairs in `data` from `start`. Return where the first incomplete one starts."""
        state, unpack, pair_bytes, size = self.state, _PAIR.unpack_from, _PAIR.size, len(data)
        while start + pair_bytes <= size:
            key_bytes, value_bytes = unpack(data, start)
            middle = start + pair_bytes + key_bytes
            stop = middle + value_bytes
            if stop > size:
                stop -= _TYPED
                if value_bytes < _TYPED or stop > size:
                    break
                self._add_part(data[middle - key_bytes : middle], data[middle:stop])
            else:
                state[data[middle - key_bytes : middle]] = data[middle:stop]
                self.used_bytes += KEY_BYTES + key_bytes + value_bytes
            start = stop
        return start

    def _add_part(self, key: bytes, part: bytes) -> None:
        kind, fields = part[:1], unpack_fields(part)
        if kind == bytes([_Part.HASH]):
            with self._collection(key, Hash) as pairs:
                pairs.put_all(zip(fields[::2], fields[1::2], strict=True))
        elif kind == bytes([_Part.SET]):
            with self._collection(key, PlainSet) as members:
                members.add_all(fields)
        elif kind == bytes([_Part.SORTED_SET]):
            with self._collection(key, SortedSet) as scored:
                for field in fields:
                    scored.put(field[_SCORE.size :], _SCORE.unpack_from(field)[0])
        elif kind == bytes([_Part.LIMIT]):
            self.max_bytes = _NUMBER.unpack(fields[0])[0]
        elif kind == bytes([_Part.MAX_STEPS]):
            self.max_steps = _NUMBER.unpack(fields[0])[0]
        elif kind == bytes([_Part.WATCHED]):
            self.watched[key] = _NUMBER.unpack(fields[0])[0]
        elif kind == bytes([_Part.CLOCK]):
            self.clock = Clock(*_CLOCK.unpack(fields[0]))
        elif kind == bytes([_Part.DEADLINES]):
            for field in fields:
                self.deadlines.set(field[_NUMBER.size :], _NUMBER.unpack_from(field)[0])
        elif kind == bytes([_Part.SCRIPTS]):
            self.scripts.update((sha1_hex(field), field) for field in fields)
        else:
            raise ValueError(f"unknown type {kind!r} of the value of {key[:40]!r}; use a newer version of txraft")

    @contextmanager
    def _collection(self, key: bytes, kind: type[Container]) -> Iterator[Container]:
        """Yield the collection at `key`, creating it if necessary, and afterwards add its growth to `used_bytes`."""
        value = self.state.get(key)
        if value is None:
            value = self.state[key] = kind()
            self.used_bytes += KEY_BYTES + len(key)
        if type(value) is not kind:
            raise ValueError(f"two types for the value of {key[:40]!r}")
        yield value
        self.used_bytes += value.size - value.counted
        value.counted = value.size

    def finish(self) -> None:
        if self._head is None:
            raise ValueError("not a snapshot of the kv machine")
        self.applied_index, number = self._head
        if self._rest or len(self.state) != number:
            raise ValueError(f"snapshot has {len(self.state)} of {number} keys, then {self._rest[:40]!r}")
        self._restored(self)
