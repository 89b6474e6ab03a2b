"""
What the commands of a script or transaction cost, in the units of `txraft.kv.store.budget`.

Most commands cost by the length of the request and of the reply. Some copy or search whole values, however short the
request is. Their cost is known before they run, so a write is either paid for and executed, or not executed.

Nothing rolls back. So `Forecast` adds up the plain writes of a transaction before the first one runs. It follows the
sizes of the values through the transaction, and may estimate too much but never too little.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import NamedTuple

from txraft.kv.store.calls import SLICE_MEMBERS
from txraft.kv.store.containers import SortedSet
from txraft.kv.store.values import Keyspace, PairsResult, parse_integer

_COPIED_BYTES = 64
"""So many bytes of a string are copied in one step."""
_MEMBER_WORK, _MEMBER_BYTES = 40, 64
"""A member that is copied to another collection. Its text is shared."""
_ELEMENT_WORK, _ELEMENT_BYTES = 8, 64
"""An element of a reply, beside its text."""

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
        """The work of copying the value."""
        return self.length // _COPIED_BYTES + self.members * _MEMBER_WORK

    @property
    def memory(self) -> int:
        """The memory of a copy."""
        return self.length + self.members * _MEMBER_BYTES


class Forecast:
    """
    The cost of some writes that run in order, from the present state on.

    :ivar sources: the keys whose values the writes copy or move, `copies` times in all.
    """

    def __init__(self, keys: Keyspace) -> None:
        self._keys = keys
        self._sizes: dict[bytes, Size] = {}
        self.work = self.memory = self.copies = 0
        self.sources: set[bytes] = set()

    def size_of(self, key: bytes) -> Size:
        """Return at least the size that the value has after the writes up to now."""
        return self._sizes.get(key) or _size_of(self._keys.get(key))

    def growth(self, watched: Iterable[bytes]) -> Size:
        """Return at least how much larger the writes make the values of these keys."""
        pairs = [(self._sizes[key], _size_of(self._keys.get(key))) for key in self._sizes if key in watched]
        length = sum(max(new.length - old.length, 0) for new, old in pairs)
        return Size(length, sum(max(new.members - old.members, 0) for new, old in pairs))

    def add(self, fields: Sequence[bytes]) -> None:
        """Add a write, see `Keyspace.fields_of`."""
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
        """A write may fail or be conditional, and then the old value stays."""
        old = self.size_of(key)
        self._sizes[key] = Size(max(old.length, size.length), max(old.members, size.members))

    def _add_edit(self, fields: Sequence[bytes]) -> None:
        """APPEND and SETRANGE make a new string. Their fields: the longest length, key, perhaps offset, and text."""
        limit, key, text = parse_integer(fields[1]) or 0, fields[2], fields[-1]
        old = self._read(key).length
        start = old if fields[0] == b"append" else parse_integer(fields[-2]) or 0
        end = start + len(text)
        # Beyond the limit, SETRANGE fails. So does APPEND, unless `old` is too high.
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
    """Return the work of looking up members for a union, difference or intersection of sets of these sizes."""
    if name.startswith(b"sunion"):
        return _MEMBER_WORK * sum(counts)
    first = min(counts) if name in _INTERSECTIONS else counts[0]
    lookups = first + sum(min(first, count) for count in counts[1:])
    # A query that runs in slices copies the other sets.
    copied = sum(counts) if first > SLICE_MEMBERS and name not in _STORES else 0
    return 20 * lookups + 4 * copied


def search_work(keys: Keyspace, fields: Sequence[bytes]) -> int:
    """Return the work of a command that may look at more members than it returns. For others, return 0."""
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
    # Only what lies between two stars is searched for.
    per_byte = min(2 + len(pattern) // 2, 80) if b"*" in pattern[:-1] else 0
    return 500 * len(pattern) + 50 * len(lengths) + per_byte * sum(lengths)


def reply_cost(result: object) -> tuple[int, int]:
    """Return the work of making a result, and its size in bytes."""
    if type(result) is bytes:
        return len(result) // _COPIED_BYTES, len(result)
    if not isinstance(result, dict | list):
        return 0, _ELEMENT_BYTES
    if isinstance(result, dict):
        count, length = 2 * len(result), sum(map(len, result)) + sum(map(len, result.values()))
    elif isinstance(result, PairsResult):
        count, length = 4 * len(result), sum(map(len, map(itemgetter(0), result)))
    elif set(map(type, result)) <= {bytes}:
        count, length = len(result), sum(map(len, result))
    else:
        costs = list(map(reply_cost, result))
        return 50 * len(costs) + sum(map(itemgetter(0), costs)), sum(map(itemgetter(1), costs))
    return count * _ELEMENT_WORK, count * _ELEMENT_BYTES + length
