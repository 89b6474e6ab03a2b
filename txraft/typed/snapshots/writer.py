"""Writes the values of a snapshot as pieces of columns. `image` defines the format."""

from __future__ import annotations

import functools
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from itertools import chain, compress, count, islice, repeat
from operator import ne, not_
from typing import Any, cast

import msgspec

from txraft.typed.snapshots.contents import Fields, Shape, shape_of
from txraft.typed.snapshots.scalars import SCALARS, plain_member, with_standard_zones
from txraft.typed.snapshots.set_order import SetOrder
from txraft.typed.snapshots.storable import CONTAINERS, LOCK, MODEL, STATE, TEXT, Storable, has_own_hash, states_of
from txraft.typed.snapshots.unwritable import NotStorable
from txraft.typed.values.class_names import Classes
from txraft.typed.values.encoding import PLAIN, sorted_items
from txraft.typed.values.objects import LOCKS, has_own_state, object_of
from txraft.typed.values.records import ENUM, OBJECT, RECORD, ROW, family_of
from txraft.typed.values.texts import text_of
from txraft.util.real_time import dt, real_class
from txraft.util.records import Record, extras_of, given_in, private_in, record_of

PIECE_BYTES = 64 << 10
PIECE_ITEMS = 4096
FIRST_ITEMS = 256
"""
The number of items in a container's first piece, when the items' size isn't known yet.

Later pieces have about `PIECE_BYTES` bytes, and at most `PIECE_ITEMS` items.
"""

_encode = msgspec.msgpack.Encoder().encode

Omitted = Callable[[type], Collection[str]]

Column = tuple[list[Any], Sequence[list[Any]]]
"""A batch of values in a snapshot: the array to write, and the lists of their items or fields for the child columns."""


class Writer:
    """
    Writes the values of one snapshot.

    :param roots: the values of all attributes.
    :param fields: selects the fields by which the items of a set are ordered. None selects all.
    :param omitted: see `Image.write`.
    """

    _classes: Classes
    _storable: Storable
    _sorted: Callable[[Collection[Any]], Collection[Any]]

    def __init__(self, roots: Iterable[object], fields: Fields | None = None, omitted: Omitted | None = None) -> None:
        self._omitted = omitted
        self._fields = fields or Fields({}, {}, is_whole=True)
        self._shape_of = functools.cache(functools.partial(shape_of, self._fields, None))
        self._order = SetOrder(roots, self._shape_of)
        self._kept: list[object] = []  # Keeps the results of `__getstate__` alive, so that no `id` is reused.
        self._waiting: list[list[Any]] = []  # The columns that the current piece still needs, the next one last.
        # For each column of plain objects whose attributes are being written: their numbers, and the length of
        # `_waiting` below those attributes.
        self._open: list[tuple[range, int]] = []
        self._numbers: dict[int, int] = {}  # The number of each mutable object written so far, by `id`.
        # The columns of containers whose items haven't been written yet, each with its total number of items.
        self._unfilled: deque[tuple[list[Any], int]] = deque()

    def pieces(self, value: object, classes: Classes) -> Iterator[bytes]:
        """Serialize one attribute, and yield it in small pieces, so that no step takes long."""
        self._classes, self._storable = classes, Storable(classes)
        self._sorted = self._order.sorted if classes.is_wide else sorted_items
        yield self._piece([value])
        while self._unfilled:
            containers, left = self._unfilled.popleft()
            kind = type(containers[0])
            streams = [chain.from_iterable(map(self._sorted, containers) if kind is set else containers)]
            if issubclass(kind, dict):
                streams.append(chain.from_iterable(map(kind.values, containers)))
            size = FIRST_ITEMS
            while (columns := [[*islice(stream, size)] for stream in streams])[0]:
                piece = self._piece(*columns)
                yield piece
                size = max(1, min(size * PIECE_BYTES // len(piece), PIECE_ITEMS))
                left -= len(columns[0])
            if left:
                raise NotStorable(containers[0], "it has changed meanwhile, and a query must not change the state")

    def _piece(self, *columns: list[Any]) -> bytes:
        written, waiting, opened = [], self._waiting, self._open
        waiting += reversed(columns)
        while waiting:
            column, parts = self._column(waiting.pop())
            written.append(column)
            waiting += reversed(parts)
            while opened and opened[-1][1] >= len(waiting):
                opened.pop()
        return _encode(written)

    def _column(self, values: list[Any]) -> Column:
        kinds = {*map(type, values)}
        if kinds <= PLAIN:
            try:
                return ["plain", msgspec.Raw(_encode(values))], ()
            except (OverflowError, UnicodeEncodeError):
                pass  # `SCALARS` handles these values.
        real = {kind: real_class(kind) for kind in kinds}
        if len({*real.values()}) > 1:
            return _mixed(values, map(real.__getitem__, map(type, values)))
        kind = real[kinds.pop()]
        if kind in SCALARS:
            if kind in (dt.datetime, dt.time) and self._classes.is_wide:
                values = with_standard_zones(values)
            shared = self._shared(values) if kind is bytearray else None
            return shared or ([kind.__name__, [*map(SCALARS[kind][0], values)]], ())
        if kind is tuple or kind is frozenset:
            items = [*chain.from_iterable(values if kind is tuple else map(self._sorted, values))]
            if kind is frozenset:
                self._require_hashable(items)
            return [kind.__name__, [*map(len, values)]], [items]
        if CONTAINERS.get(kind.__name__) is kind:
            return self._shared(values) or self._containers(kind, values)
        if self._classes.is_wide and kind in LOCKS:
            return [LOCK, LOCKS[kind], len(values)], ()
        if self._classes.is_wide and (text := text_of(kind)):
            return [TEXT, text.name], [[*map(text.to_plain, values)]]
        family, name = family_of(kind), self._name_of(kind, values[0])
        if family == ENUM:
            return [ENUM, name, [*map(plain_member, values)]], ()
        if family == ROW:
            return [ROW, name, [*map(len, values)]], [[*chain.from_iterable(values)]]
        if family == RECORD:
            about = self._describe(kind)
            return self._models(about, name, values) if about.is_model else self._records(about, name, values)
        if family == OBJECT:
            return self._shared(values) or self._objects(kind, name, values)
        return self._shared(values) or self._containers(kind, values)  # One of `sortedcontainers`.

    def _name_of(self, kind: type, example: object) -> str:
        return self._storable.name_of(kind, example)

    def _describe(self, kind: type) -> Record:
        about = record_of(kind)
        names = self._omitted(kind) if self._omitted and not about.is_model else ()
        return about.with_fields([*about.fields.values()], names) if names else about

    def _shared(self, values: list[Any]) -> Column | None:
        """
        Preserve object identity: return a column with back-references if some of these mutable objects are repeated.

        Otherwise, number the objects for later references, and return None.
        """
        known = self._numbers
        first = len(known)
        # Look each object up only once, since a large table misses the processor's cache.
        numbers = [*map(known.setdefault, map(id, values), count(first))]
        added = len(known) - first
        if added == len(values):
            return None
        if not added:
            return ["same", numbers], ()
        # Undo the numbering: the new objects get their numbers when their own column is written.
        deque(map(dict.popitem, repeat(known, added)), 0)
        is_repeated = [*map(ne, numbers, count(first))]
        parts = [[*compress(values, map(not_, is_repeated))], [*compress(values, is_repeated)]]
        return ["mixed", [*map(int, is_repeated)]], parts

    def _unnumbered(self, values: list[Any], cases: Iterable[Hashable]) -> Column:
        """Return a `_mixed` column of objects that have just been numbered. Their own columns number them again."""
        deque(map(dict.popitem, repeat(self._numbers, len(values))), 0)
        return _mixed(values, cases)

    def _containers(self, kind: type, values: list[Any]) -> Column:
        options = self._storable.options_of(kind, values)
        lengths = [*map(len, values)]
        if any(lengths):
            self._unfilled.append((values, sum(lengths)))
        return [kind.__name__, lengths, options], ()

    def _records(self, about: Record, name: str, values: list[Any]) -> Column:
        # `__dict__` shows which attributes an object has, but not which of its slots are unset.
        is_full = all(about.have_slot(values, slot) for slot in about.slots)
        dicts: list[Any] = [*map(vars, values)] if about.has_dict else []
        layouts: Iterable[tuple[str, ...]] = [()]
        if about.has_dict or not is_full:
            layouts = {*(map(tuple, dicts) if is_full else map(about.names_in, values))}
        if len({frozenset(each) - about.cached for each in layouts}) > 1:
            return _mixed(values, (frozenset(about.names_in(each)) - about.cached for each in values))
        names = {*about.names_in(values[0])} - about.cached
        keys = {field: key for key, field in about.fields.items() if field in names}
        others = sorted(names - keys.keys())
        # Omit an attribute that can't be stored, such as a lock, if the class has a `__post_init__` that can recreate
        # it.
        can_store = self._storable.can_store
        lost = [each for each in others if about.has_post_init and not can_store(about.get(values, each))]
        if lost and len(values) > 1:
            cases = [tuple(can_store(about.get([value], each)) for each in lost) for value in values]
            if len({*cases}) > 1:
                return _mixed(values, cases)
        keys |= {each: each for each in others if each not in lost}
        column = [RECORD, name, len(values), not about.is_value, [*about.fields], [*keys.values()], bool(lost)]
        shared = None if about.is_value else self._shared(values)
        return shared or (column, [about.get(values, each, dicts) for each in keys])

    def _models(self, about: Record, name: str, values: list[Any]) -> Column:
        dicts: list[Any] = [*map(vars, values)]
        private = private_in(values)
        layouts, private_layouts = _layouts(about, dicts), _layouts(about, private)
        if len({*layouts}) > 1 or len({*private_layouts}) > 1:
            # `_layouts` returns a single layout if all are the same.
            both = (each if len(each) > 1 else repeat((), len(values)) for each in (layouts, private_layouts))
            return _mixed(values, zip(*both, strict=True))
        if not about.is_value and (shared := self._shared(values)):
            return shared
        names, private_names = layouts[0], private_layouts[0] if private else ()
        choices: dict[frozenset[str], int] = defaultdict(count().__next__)
        chosen = [*map(choices.__getitem__, map(frozenset, given_in(values)))]
        column = [MODEL, name, len(values), not about.is_value, [*about.fields], names, private_names]
        parts = [about.get(values, each, dicts) for each in names]
        parts += ([*map(dict.__getitem__, private, repeat(each))] for each in private_names)
        return [*column, [*map(sorted, choices)], chosen], [*parts, extras_of(values)]

    def _objects(self, kind: type, name: str, values: list[Any]) -> Column:
        """Return the column for plain objects that have just been numbered."""
        self._storable.require_no_constant(values)
        about = object_of(kind)
        if has_own_state(kind):
            self._kept.append(states := states_of(values))
            return [STATE, name, len(values), about.optional], [states]
        # Keep the order of the attributes, which `vars` shows.
        dicts: list[Any] = [*map(vars, values)] if about.has_dict else []
        is_full = all(about.have_slot(values, slot) for slot in about.slots)
        layouts = _layouts(about, dicts if is_full else [*map(about.names_in, values)])
        if len({*layouts}) > 1:
            return self._unnumbered(values, layouts)
        names = (*(about.slots if is_full else ()), *(layouts[0] if layouts else ()))
        if not all(type(each) is str for each in names):
            raise NotStorable(values[0], "the names in its `__dict__` must be strings, so keep other keys in a dict")
        self._open.append((range(len(self._numbers) - len(values), len(self._numbers)), len(self._waiting)))
        return [OBJECT, name, len(values), about.optional, names], [about.get(values, each, dicts) for each in names]

    def _require_hashable(self, items: list[Any]) -> None:
        """
        Reject a frozenset's items if their hashes may depend on data that isn't set yet when the frozenset is restored.

        That includes the fields of a mutable record that has already been written elsewhere.
        """
        kinds = {*map(type, items)} - PLAIN
        for kind in kinds:
            if family_of(kind) == RECORD and has_own_hash(kind):
                for item in items:
                    if type(item) is kind and id(item) in self._numbers:
                        raise NotStorable(item, "it is in a frozenset and elsewhere, so freeze its class, or use a set")
        if kinds:
            self._storable.require_hashable(items, self._is_open)

    def _is_open(self, value: object) -> bool:
        """Return whether the attributes of a plain object are being written."""
        number = self._numbers.get(id(value), -1)
        return any(number in numbers for numbers, _ in self._open)


class ExactWriter(Writer):
    """Writes what `Image.exact_digest` hashes: a snapshot with only the fields and attributes of the active version."""

    def __init__(self, roots: Iterable[object], fields: Fields) -> None:
        super().__init__(roots, fields)
        self._records_by_class: dict[type, Record] = {}

    def _name_of(self, kind: type, example: object) -> str:
        # A standby may have moved the class to a different module.
        return super()._name_of(kind, example).rpartition(":")[2]

    def _containers(self, kind: type, values: list[Any]) -> Column:
        (code, lengths, options), parts = super()._containers(kind, values)
        return [code, lengths, [it.rpartition(":")[2] if type(it) is str else it for it in options]], parts

    def _describe(self, kind: type) -> Record:
        if kind not in self._records_by_class:
            fields = self._fields
            self._records_by_class[kind] = record_of(kind).with_fields(fields.of(kind), fields.new_attributes(kind))
        return self._records_by_class[kind]

    def _models(self, about: Record, name: str, values: list[Any]) -> Column:
        return self._items(about.kind, name, values, is_numbered=False, is_value=about.is_value)

    def _objects(self, kind: type, name: str, values: list[Any]) -> Column:
        return self._items(kind, name, values, is_numbered=True)

    def _items(self, kind: type, name: str, values: list[Any], is_numbered: bool, is_value: bool = False) -> Column:
        """Return the column for models or plain objects, with the same items as their regular digests have."""
        shape = cast(Shape, self._shape_of(kind))
        if cases := shape.cases(values):
            return self._unnumbered(values, cases) if is_numbered else _mixed(values, cases)
        if not (is_numbered or is_value) and (shared := self._shared(values)):
            return shared
        columns = shape.columns(values)
        if has_own_state(kind):
            self._kept.append(columns)
        return [OBJECT, name, len(values)], columns


def _layouts(about: Record, mappings: Sequence[Iterable[str]]) -> list[tuple[str, ...]]:
    """Return the names in each mapping, except those of cached values. If all are the same, return only the first."""
    layouts = [*map(tuple, mappings)]
    if not layouts or layouts.count(layouts[0]) == len(layouts):
        layouts = layouts[:1]
    stored = {each: (*(name for name in each if name not in about.cached),) for each in {*layouts}}
    return [*map(stored.__getitem__, layouts)]


def _mixed(values: list[Any], cases: Iterable[Hashable]) -> Column:
    """Split mixed values into one column per case, such as per type, and record how to restore their order."""
    numbers: dict[Hashable, int] = defaultdict(count().__next__)
    order = [*map(numbers.__getitem__, cases)]
    parts: list[list[Any]] = [[] for _ in numbers]
    deque(map(list.append, map(parts.__getitem__, order), values), 0)
    return ["mixed", order], parts
