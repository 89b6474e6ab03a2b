"""
A digest of a typed machine's attributes, for the comparison of replicas.

Values that Python calls equal have the same digest, in every process and on every version of Python. So the order of a
set or a dict doesn't count, 1 equals 1.0, and it doesn't matter which objects are shared. Of a record, only the name of
its class and its fields count: a query may have cached something else in it. Snapshots keep all these differences, so
their bytes can't be compared instead. The digest is stricter than `==` in a few cases: `True` differs from 1, a
`Decimal` from an equal float, and fields with `compare=False` count.

**Trees.** The digest of a container is made of those of its items. It is remembered, so a shared container is visited
once. Nothing here is recursive, and no step takes long without a call of `progress`.

**Cycles.** `==` never ends on a cycle. Two such values count as equal if `==` would never find a difference, however
far it followed the references. To decide that, the containers that lead to a cycle are collected as a graph, and the
nodes that can't be told apart are merged. The resulting graph is the same for all equal values.

**Versions.** A later class may have more fields. `Fields` leaves out those that the active version lacks, and
notes whether they hold anything.
"""

from __future__ import annotations

import datetime as dt
import functools
import json
import re
import zoneinfo
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from hashlib import blake2b
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import msgspec

from txraft.typed.values.records import RECORD, family_of, is_record, names_of, record_of

if TYPE_CHECKING:
    from txraft.typed.values.types import Description
    from txraft.typed.versions.schemas import Schema

METHOD = "typed 2"
"""Names the digest algorithm. Change it if any value's digest changes, or a rolling upgrade raises a false alarm."""

Progress = Callable[[int], None]
_T = TypeVar("_T")

_encode = msgspec.msgpack.Encoder().encode
_PLAIN = frozenset({type(None), bool, int, str, bytes})
_CONTAINERS = dict, set, frozenset, list, tuple, deque
_SHORT_BYTES = 64
_LONG_BYTES = 1000
_BYTES_PER_VALUE = 200
"""For progress reports: hashing this many bytes takes as long as visiting one value."""
_BATCH = 1024
_FEW_ITEMS = 16
"""A container with up to this many plain items is visited again, since that is cheaper than remembering its digest."""

_LIST, _SET, _DICT = b"l", b"s", b"d"
_HOLE = b"\xc1"
"""Stands for an item that leads to a cycle. No value of msgpack begins with this byte."""


def digest_of(value: object, progress: Progress, fields: Fields | None = None) -> bytes:
    """
    Return the digest of a value. See `IComparedMachine.digest` for `progress`.

    :param fields: None if all fields of records count.
    :raises TypeError: a part of the value has an unknown type, or see `Fields.of`.
    """
    walk = _Walk(progress, fields or Fields({}, {}))
    found = walk.digest(value)
    return found if isinstance(found, bytes) else _of_graph(walk.nodes, found, progress)


# -- the fields that count


class Fields:
    """
    Selects the record fields that go into a digest: those of the active version, so that old and new servers agree.

    A record's class is looked up by its bare name, as in snapshots. This works even if its module was renamed, or if
    the record is stored under the annotation `Any`.

    :param active: the schemas of the active versions, by the path of the part.
    :param own: the schemas of this server's classes, by path.
    :ivar are_filled: whether a record has a field that the active version lacks, and that may differ from its default.
    """

    def __init__(self, active: Mapping[str, Schema], own: Mapping[str, Schema]) -> None:
        self.are_filled = False
        self._is_later = any(own[path].is_ahead_of(schema) for path, schema in active.items())
        self._known: dict[str, set[tuple[str, ...]]] = defaultdict(set)
        for schema in active.values():
            parameters = [each.type for method in schema.methods.values() for each in method.parameters]
            declared = chain.from_iterable(map(_records_in, [*schema.attributes.values(), *parameters]))
            for name, *keys in chain(declared, (json.loads(key) for key in schema.constants if key.startswith("["))):
                self._known[name].add(tuple(sorted(keys)))

    def of(self, kind: type) -> tuple[str, ...]:
        """
        Return the fields of a record class that go into a digest, in an order that all versions share.

        :raises TypeError: this server has a later version, and the active version's schema doesn't list the class.
        """
        own = names_of(kind)
        # Several classes may have this name.
        fitting = [keys for keys in self._known.get(kind.__name__, ()) if own.keys() >= {*keys}]
        if not fitting and self._is_later:
            raise TypeError(
                f"the active version doesn't say which fields a {kind.__name__} has, and this server has a later one"
            )
        return tuple(own[key] for key in max(sorted(fitting), key=len, default=sorted(own)))

    def reader(self, kind: type) -> Callable[[Any], tuple[Iterable[Any], int]]:
        """
        Return a function that takes a record, and returns the field values to hash and how many there are.

        `Fields.of` selects the fields. The function sets `are_filled` if an omitted field may differ from its default.
        """
        names = self.of(kind)
        added = [name for name in names_of(kind).values() if name not in names]

        def read(record: object) -> tuple[Iterable[Any], int]:
            if added and not self.are_filled:
                self.are_filled = not all(_has_default(record, name) for name in added)
            return [getattr(record, name, None) for name in names], len(names)

        return read


def _has_default(record: Any, name: str) -> bool:
    """Return whether a newly added field surely still has its default, as after restoring a snapshot without it."""
    kind: Any = type(record)
    if family_of(kind) != RECORD or (about := record_of(kind)).has_post_init:
        return False
    if not about.has_default(name) or name in about.derived or not hasattr(record, name):
        return False
    value, default = getattr(record, name), about.default(name)
    # `==` may overlook a field of a record.
    is_simple = not (is_record(type(default)) or (isinstance(default, _CONTAINERS) and default))
    return value is default or (is_simple and type(value) is type(default) and value == default)


def outline_of(kind: type) -> str:
    """Return the name and the fields of a record's class, as a key for `Schema.constants`. `Fields` reads it there."""
    return json.dumps([kind.__name__, *sorted(names_of(kind))], separators=(",", ":"))


def _records_in(kind: Description) -> Iterator[list[str]]:
    """Yield the name and the fields of each record in a type."""
    match kind:
        case ["one of", *_]:
            pass
        case ["record" | "row", name, *fields]:
            yield [name.partition(" ")[0], *(key for key, _, _ in fields)]
            for _, inner, _ in fields:
                yield from _records_in(inner)
        case [_, *inners]:
            for inner in inners:
                yield from _records_in(inner)


# -- trees


class _Node(NamedTuple):
    """
    A container from which a reference cycle can be reached. Such containers are hashed together, as a graph.

    :ivar label: the container's digest, in which `_HOLE` replaces each item that also leads to a cycle.
    :ivar edges: for each such item, its position in the container and its node's number. A set has only one position.
    """

    label: bytes
    edges: list[tuple[bytes, int]]


class _Walk:
    """
    Computes the digest of one value by visiting everything in it, without recursion.

    :ivar nodes: the containers that lead to a cycle, by their numbers.
    """

    def __init__(self, progress: Progress, fields: Fields) -> None:
        self.nodes: dict[int, _Node] = {}
        self._progress = progress
        self._shape_of = functools.cache(functools.partial(_shape_of, fields))

    def digest(self, value: object) -> bytes | int:
        """Return the value's digest. If the value contains a reference cycle, return its key in `nodes` instead."""
        progress, shape_of = self._progress, self._shape_of
        # Digests by `id`. A container that is still being visited has its `id` here instead.
        known: dict[int, bytes | int] = {}
        kept = []  # Keeps containers alive. A property may return a new object, whose `id` must not be reused.
        outer = []
        # The container that is being visited, its remaining items, and the digests of the items so far.
        container, tag, is_flat, has_holes = None, _LIST, True, False
        items: Iterator[Any] = iter([value])
        found: list[Any] = []
        while True:
            for item in items:
                kind: Any = type(item)
                if kind in _PLAIN or (shape := shape_of(kind)) is None:
                    data = _of_plain(item) if kind in _PLAIN else _of_scalar(item)
                    if len(data) > _LONG_BYTES:
                        progress(len(data) // _BYTES_PER_VALUE)
                        data, is_flat = _joined(b"t", [data]), False
                    found.append(data)
                    continue
                if (result := known.get(id(item))) is not None:
                    found.append(result)
                    is_flat, has_holes = False, has_holes or type(result) is int
                    continue
                outer.append((container, tag, has_holes, items, found))
                container, (tag, parts_of), is_flat, has_holes, found = item, shape, True, False, []
                known[id(item)] = id(item)
                parts, count = parts_of(item)
                progress(count)
                items = iter(parts if count <= _BATCH else _counted(parts, progress))
                break
            else:
                if not outer:
                    return found[0]  # type: ignore[no-any-return]
                if has_holes:
                    result = id(container)
                    self.nodes[result] = self._node(tag, found)
                else:
                    result = known[id(container)] = _of_container(tag, found, progress)
                if is_flat and len(found) <= _FEW_ITEMS:
                    del known[id(container)]
                else:
                    kept.append(container)
                container, tag, had_holes, items, found = outer.pop()
                found.append(result)
                is_flat, has_holes = False, has_holes or had_holes

    def _node(self, tag: bytes, found: list[Any]) -> _Node:
        edges, items = [], []
        for index, item in enumerate(_counted(found, self._progress)):
            items.append(_HOLE if type(item) is int else item)
            if tag is not _DICT:
                if type(item) is int:
                    edges.append((_encode(None if tag is _SET else index), item))
            elif index % 2 and type(key := found[index - 1]) is int:
                # An edge is named by its key's digest, but a key with a cycle has none. So the pair becomes a node of
                # its own. Its number is negative, unlike any `id`.
                number = -1 - len(self.nodes)
                self.nodes[number] = self._node(_LIST, [key, item])
                edges.append((_HOLE, number))
            elif index % 2 and type(item) is int:
                edges.append((key, item))
        return _Node(_of_container(tag, items, self._progress), edges)


_Shape = tuple[bytes, Callable[[Any], tuple[Iterable[Any], int]]]
"""How to hash a type of container: its tag, and a function that returns a container's items and their number."""


def _shape_of(fields: Fields, kind: type) -> _Shape | None:
    """Return how to visit the items or fields of a value of this type, or None if it has none."""
    if issubclass(kind, Enum):
        return None
    if is_record(kind):
        return b"r" + _encode(kind.__name__), fields.reader(kind)
    if issubclass(kind, dict):
        return _DICT, lambda pairs: (chain.from_iterable(pairs.items()), 2 * len(pairs))
    if issubclass(kind, set | frozenset | list | tuple | deque):
        return _SET if issubclass(kind, set | frozenset) else _LIST, lambda items: (items, len(items))
    return None


def _of_container(tag: bytes, items: list[bytes], progress: Progress) -> bytes:
    """Return the digest of a container from those of its items. In a dict, keys and values alternate."""
    if tag is _DICT:
        return _unordered(tag, map(bytes.__add__, each := iter(items), each), len(items) // 2, progress)
    if tag is _SET:
        return _unordered(tag, items, len(items), progress)
    if len(items) <= _BATCH:
        return _joined(tag, items)
    return _joined(tag + b"+", [_joined(tag, batch) for batch in _batches(items, progress)])


def _unordered(tag: bytes, items: Iterable[bytes], count: int, progress: Progress) -> bytes:
    """Combine the digests of items into one digest that doesn't depend on their order."""
    if count <= _BATCH:
        return _joined(tag, sorted(items))
    # A sum of hashes doesn't depend on the order either. Unlike a long sort, it can report progress.
    total = sum(map(int.from_bytes, map(blake2b.digest, map(blake2b, _counted(items, progress)))))
    return _joined(tag + b"+", [b"%x" % total])


def _joined(tag: bytes, items: Iterable[bytes]) -> bytes:
    """
    Combine the digests of items, in order, into one digest.

    Each digest is one msgpack value, so the boundaries between neighbours are unambiguous.
    """
    data = b"".join(items)
    if len(data) > _SHORT_BYTES:
        return _encode((tag, True, _hash(data)))
    return _encode((tag, data))


def _hash(data: bytes) -> bytes:
    return blake2b(data, digest_size=16).digest()


def _batches(items: Iterable[_T], progress: Progress) -> Iterator[list[_T]]:
    remaining = iter(items)
    while batch := [*islice(remaining, _BATCH)]:
        progress(len(batch))
        yield batch


def _counted(items: Iterable[_T], progress: Progress) -> Iterable[_T]:
    """Return the same items, and show progress while they are used."""
    if type(items) is list and len(items) <= _BATCH:
        progress(len(items))
        return items
    return chain.from_iterable(_batches(items, progress))


# -- values without parts


def _of_plain(value: Any) -> bytes:
    try:
        return _encode(value)
    except OverflowError:
        return _encode(("integer", hex(value)))
    except UnicodeError:
        return _encode(("text", value.encode(errors="surrogatepass")))


def _of_scalar(value: Any) -> bytes:
    if isinstance(value, float):
        return _of_plain(int(value)) if value.is_integer() else _encode(float(value) if value == value else ("NaN",))
    if isinstance(value, Enum):
        inner = value.value
        return _of_plain(inner) if type(inner) in _PLAIN else digest_of(inner, lambda count: None)
    if isinstance(value, Decimal | Fraction):
        return _of_ratio(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return _encode(bytes(value))
    if isinstance(value, int | str):
        return _of_plain(int.__int__(value) if isinstance(value, int) else str.__str__(value))
    if isinstance(value, dt.datetime | dt.time | dt.date | dt.timedelta):
        return _of_time(value)
    if value is msgspec.UNSET:
        return _encode(("unset",))
    if isinstance(value, complex):
        return _joined(b"c", map(_of_scalar, (value.real, value.imag))) if value.imag else _of_scalar(value.real)
    if isinstance(value, re.Pattern):
        return _joined(b"p", map(_of_plain, (value.pattern, value.flags)))
    # Such as a UUID. This raises a TypeError that names an unknown type.
    return _encode(value)


def _of_time(value: dt.date | dt.time | dt.timedelta) -> bytes:
    if isinstance(value, dt.timedelta):
        return _encode(("duration", value.days, value.seconds, value.microseconds))
    if isinstance(value, dt.datetime | dt.time) and isinstance(zone := value.tzinfo, zoneinfo.ZoneInfo):  # noqa: SIM102
        if zone.key not in (None, "UTC"):
            # The offset isn't state: it comes from this host's time zone files, and another host may have newer ones.
            return _encode(("local", value.replace(tzinfo=None).isoformat(), value.fold, zone.key))
    if isinstance(value, dt.datetime) and value.utcoffset() is not None:
        since = value - dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
        return _encode(("instant", since.days, since.seconds, since.microseconds))
    return _encode(value.isoformat())


def _of_ratio(value: Decimal | Fraction) -> bytes:
    """
    Return the digest of a `Decimal` or a `Fraction`.

    A whole number gets the digest of the equal `int`, because a restore may turn a command's 0 into `Decimal(0)`.
    """
    if isinstance(value, Decimal) and (not value.is_finite() or abs(value.adjusted()) > 1000):
        return _encode(("decimal", str(value).upper()))
    numerator, denominator = value.as_integer_ratio()
    return _of_plain(numerator) if denominator == 1 else _encode(("ratio", hex(numerator), hex(denominator)))


# -- cycles


def _of_graph(nodes: Mapping[int, _Node], root: int, progress: Progress) -> bytes:
    """Return the digest of a value with reference cycles, from the graph of its containers."""
    names = _names(nodes, progress)
    chosen = {name: number for number, name in _counted(names.items(), progress)}
    if len(chosen) < len(nodes):
        # The names depend on how many equal nodes there are. So keep one of each kind, and begin again.
        merged = {}
        for number in _counted(chosen.values(), progress):
            label, edges = nodes[number]
            merged[number] = _Node(label, [(place, chosen[names[to]]) for place, to in _counted(edges, progress)])
        return _of_graph(merged, chosen[names[root]], progress)

    def whole(number: int) -> bytes:
        label, edges = nodes[number]
        progress(len(edges))
        return names[number] + label + _unordered(_SET, (at + names[to] for at, to in edges), len(edges), progress)

    return _joined(b"g", [names[root], _unordered(_SET, map(whole, nodes), len(nodes), progress)])


def _names(nodes: Mapping[int, _Node], progress: Progress) -> dict[int, bytes]:
    """
    Return a canonical name for each node of a cyclic value's graph, so that equal values get equal digests.

    Two nodes have the same name exactly if they are equal. No name depends on the nodes' numbers.

    Nodes with the same label begin as one group. When some nodes get a new name, the groups that refer to them may
    split. The largest piece keeps its name. So a node is renamed at most log n times, as in Hopcroft's algorithm.
    """
    names = {number: node.label for number, node in _counted(nodes.items(), progress)}
    groups = _groups(names, progress)
    referrers = defaultdict(list)
    for number in _counted(chain.from_iterable(groups.values()), progress):
        for place, to in _counted(nodes[number].edges, progress):
            referrers[to].append((place, number))
    renamed: Collection[int] = [*referrers]
    step = 0
    while renamed:
        news = defaultdict(list)
        for to in _counted(renamed, progress):
            for place, number in _counted(referrers.get(to, ()), progress):
                news[number].append(place + names[to])
        pieces: dict[bytes, dict[bytes, list[int]]] = defaultdict(lambda: defaultdict(list))
        for number, heard in _counted(news.items(), progress):
            pieces[names[number]][_unordered(_SET, heard, len(heard), progress)].append(number)
        step, renamed = step + 1, []
        for name, by_news in _counted(pieces.items(), progress):
            for heard_of, piece in _split(groups[name], by_news, progress):
                new_name = _joined(b"n", [_encode(step), name, heard_of])
                groups[new_name] = piece
                names.update((number, new_name) for number in _counted(piece, progress))
                renamed += piece
    return names


def _groups(names: Mapping[int, bytes], progress: Progress) -> dict[bytes, set[int]]:
    """Group the graph's nodes that have the same hash in `names`. Usually few share one, since records have ids."""
    first: dict[bytes, int] = {}
    groups: dict[bytes, set[int]] = defaultdict(set)
    for number, name in _counted(names.items(), progress):
        if first.setdefault(name, number) != number:
            groups[name].update((first[name], number))
    return groups


def _split(group: set[int], pieces: dict[bytes, list[int]], progress: Progress) -> Iterator[tuple[bytes, set[int]]]:
    """
    Split a group of graph nodes that have turned out to differ: keep the largest piece in it, and yield the others.

    :param pieces: the nodes with an edge to a node that `_names` has just given a new hash, grouped by a digest of
        those edges. The group's remaining nodes form one more piece.
    """
    largest = max(_counted(pieces, progress), key=lambda news: (len(pieces[news]), news))
    rest = len(group) - sum(map(len, pieces.values()))
    # The cost must not depend on the size of the rest, unless that is small.
    kept = {*pieces.pop(largest)} if len(pieces[largest]) > rest else None
    for news, piece in _counted(pieces.items(), progress):
        group.difference_update(piece)
        yield news, {*piece}
    if kept is not None and rest:
        yield b"", group - kept
        group &= kept
