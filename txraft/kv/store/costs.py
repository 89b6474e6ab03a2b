"""
The costs of commands in a script or transaction, in the units of `txraft.kv.store.budget`.

The cost of most commands depends on the lengths of the request and the reply. Some commands copy or search whole
values, however short the request is. Their cost is known before they run, so a write is either charged and executed, or
not executed at all.

There is no rollback. So `Forecast` adds up the costs of a transaction's non-script writes before the first one runs. It
tracks the sizes of the values through the transaction, and may overestimate but never underestimates.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import NamedTuple

from txraft.kv.store.calls import SLICE_MEMBERS
from txraft.kv.store.containers import SortedSet
from txraft.kv.store.values import Keyspace, PairsResult, parse_integer

_COPIED_BYTES = 64
"""Copying this many bytes of a string costs one step."""
_MEMBER_WORK, _MEMBER_BYTES = 40, 64
"""The steps and bytes charged for copying a member to another collection. The member's text is shared, not copied."""
_ELEMENT_WORK, _ELEMENT_BYTES = 8, 64
"""The steps and bytes charged for each element of a reply, in addition to its text."""

_STORES = frozenset((b"sdiffstore", b"sinterstore", b"sunionstore"))
COPYING = _STORES | {b"append", b"copy", b"setrange"}
"""The writes that copy whole values."""
_ADDING = frozenset(b"hincrby hincrbyfloat hmset hset hsetnx sadd smove zadd zincrby".split())
_SCANS = frozenset((b"hscan", b"sscan", b"zscan"))
_INTERSECTIONS = frozenset((b"sinter", b"sintercard", b"sinterstore"))

_SEARCHES = _SCANS | {b"hrandfield", b"keys", b"memory", b"object", b"randomkey", b"sdiff", b"spop", b"srandmember"}
PRICED = COPYING | _SEARCHES | _INTERSECTIONS | {b"sunion"}
"""The commands whose cost depends on the state."""


class Size(NamedTuple):
    """The size of a value: the length of a string, or the members of a collection. An estimate may have both."""

    length: int = 0
    members: int = 0

    @property
    def work(self) -> int:
        """The cost of copying the value, in steps."""
        return self.length // _COPIED_BYTES + self.members * _MEMBER_WORK

    @property
    def memory(self) -> int:
        """The memory that a copy of the value needs, in bytes."""
        return self.length + self.members * _MEMBER_BYTES


class Forecast:
    """
    An upper bound on the cost of a sequence of writes, starting from the current state.

    :ivar sources: the keys whose values the writes copy or move, `copies` times in total.
    """

    def __init__(self, keys: Keyspace) -> None:
        self._keys = keys
        self._sizes: dict[bytes, Size] = {}
        self.work = self.memory = self.copies = 0
        self.sources: set[bytes] = set()

    def size_of(self, key: bytes) -> Size:
        """Return an upper bound on the size of the key's value after the writes added so far."""
        return self._sizes.get(key) or _size_of(self._keys.get(key))

    def growth(self, watched: Iterable[bytes]) -> Size:
        """Return an upper bound on how much the writes enlarge the values of the `watched` keys, in total."""
        pairs = [(self._sizes[key], _size_of(self._keys.get(key))) for key in self._sizes if key in watched]
        length = sum(max(new.length - old.length, 0) for new, old in pairs)
        return Size(length, sum(max(new.members - old.members, 0) for new, old in pairs))

    def add(self, fields: Sequence[bytes]) -> None:
        """Add the cost of one write, given as its name and arguments. See `Keyspace.fields_of`."""
        name = fields[0]
        if len(fields) < 3:
            return
        if name in (b"append", b"setrange"):
            self._add_edit(fields)
        elif name in _STORES:
            self._add_store(name, fields[1], fields[2:])
        elif name in (b"copy", b"rename", b"renamenx"):
            size = self._read(fields[1])
            self._grow_to(fields[2], size)
            if name == b"copy":
                self.work, self.memory = self.work + size.work, self.memory + size.memory
        elif name in (b"mset", b"msetnx"):
            for key, value in zip(fields[1::2], fields[2::2], strict=False):
                self._grow_to(key, Size(len(value)))
        elif name in _ADDING:
            key = fields[2] if name == b"smove" else fields[1]
            self._grow_to(key, Size(0, self.size_of(key).members + len(fields) - 2))
        elif name in (b"set", b"set if", b"getset", b"setex", b"psetex", b"incrbyfloat"):
            self._grow_to(fields[1], Size(5000 if name == b"incrbyfloat" else max(map(len, fields[2:]))))

    def _read(self, key: bytes) -> Size:
        self.sources.add(key)
        self.copies += 1
        return self.size_of(key)

    def _grow_to(self, key: bytes, size: Size) -> None:
        """Raise the key's estimated size to `size`. Never lower it, because the write may fail or be conditional."""
        old = self.size_of(key)
        self._sizes[key] = Size(max(old.length, size.length), max(old.members, size.members))

    def _add_edit(self, fields: Sequence[bytes]) -> None:
        """
        Add the cost of APPEND or SETRANGE, which both build a new string.

        `fields` holds the name, the length limit, the key, the offset (only for SETRANGE) and the text.
        """
        limit, key, text = parse_integer(fields[1]) or 0, fields[2], fields[-1]
        old = self._read(key).length
        start = old if fields[0] == b"append" else parse_integer(fields[-2]) or 0
        end = start + len(text)
        # Beyond the limit, SETRANGE fails. So does APPEND, unless `old` is an overestimate.
        length = max(old, min(end, limit))
        self._grow_to(key, Size(length))
        self.work += length // _COPIED_BYTES
        self.memory += length - old

    def _add_store(self, name: bytes, destination: bytes, sources: Sequence[bytes]) -> None:
        counts = [self._read(key).members for key in dict.fromkeys(sources)]
        made = Size(0, sum(counts) if name == b"sunionstore" else min(counts) if name == b"sinterstore" else counts[0])
        self._grow_to(destination, made)
        self.work += made.work * 2 + _combining_work(name, counts)
        self.memory += made.memory


def _size_of(value: object) -> Size:
    if value is None:
        return Size()
    return Size(len(value)) if isinstance(value, bytes) else Size(0, len(value))  # type: ignore[arg-type]


def _combining_work(name: bytes, counts: Sequence[int]) -> int:
    """Return the cost in steps of the lookups for a union, difference or intersection of sets of these sizes."""
    if name.startswith(b"sunion"):
        return _MEMBER_WORK * sum(counts)
    first = min(counts) if name in _INTERSECTIONS else counts[0]
    lookups = first + sum(min(first, count) for count in counts[1:])
    # A query that runs in slices copies the other sets.
    copied = sum(counts) if first > SLICE_MEMBERS and name not in _STORES else 0
    return 20 * lookups + 4 * copied


def search_work(keys: Keyspace, fields: Sequence[bytes]) -> int:
    """Return the cost in steps of a command that may examine more members than it returns, or 0 for other commands."""
    name, arguments = fields[0], fields[1:]
    if name not in PRICED or name in COPYING or not arguments:
        return 0
    if name == b"keys":
        return _matching_work(keys.names(), arguments[0])
    if name == b"randomkey":
        return 2 * keys.count
    if name in _SCANS:
        value = keys.get(arguments[0])
        names = () if isinstance(value, bytes) else value.scores if isinstance(value, SortedSet) else value or ()
        options = zip(arguments[2::2], arguments[3::2], strict=False)
        patterns = [pattern for option, pattern in options if option.upper() == b"MATCH"]
        return _matching_work(names, patterns[-1] if patterns else b"*")
    if name in _SEARCHES and name != b"sdiff":
        # The first argument is a seed or a subcommand.
        members = _size_of(keys.get(arguments[1])).members if len(arguments) > 1 else 0
        if name in (b"memory", b"object"):
            return 100 * min(members, 1000)
        return 2000 + (2 * members if name == b"hrandfield" else members // 32)
    if name == b"sintercard":
        arguments = arguments[1 : 1 + max(parse_integer(arguments[0]) or 0, 0)] or arguments
    return _combining_work(name, [_size_of(keys.get(key)).members for key in dict.fromkeys(arguments)])


def _matching_work(names: Iterable[bytes], pattern: bytes) -> int:
    lengths = list(map(len, names))
    if pattern == b"*":
        return 30 * len(lengths)
    # Only the parts of a pattern that follow a star require a search through the text.
    per_byte = min(2 + len(pattern) // 2, 80) if b"*" in pattern[:-1] else 0
    return 500 * len(pattern) + 50 * len(lengths) + per_byte * sum(lengths)


def reply_cost(result: object) -> tuple[int, int]:
    """Return the cost of building a result in steps, and the result's size in bytes."""
    if type(result) is bytes:
        return len(result) // _COPIED_BYTES, len(result)
    if not isinstance(result, dict | list):
        return 0, _ELEMENT_BYTES
    if isinstance(result, dict):
        count, length = 2 * len(result), sum(map(len, result)) + sum(map(len, result.values()))
    elif isinstance(result, PairsResult):
        count, length = 2 * len(result), sum(map(len, result[::2]))
    elif set(map(type, result)) <= {bytes}:
        count, length = len(result), sum(map(len, result))
    else:
        costs = list(map(reply_cost, result))
        return 50 * len(costs) + sum(map(itemgetter(0), costs)), sum(map(itemgetter(1), costs))
    return count * _ELEMENT_WORK, count * _ELEMENT_BYTES + length
