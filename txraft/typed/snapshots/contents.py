"""
Reads what a digest covers of a container, a record, a model or a plain object, as a flat sequence of *items*.

| value | its items |
|---|---|
| a dict | each key and its value, in any order, except for an `OrderedDict` |
| a `deque` | its `maxlen`, and its items |
| a record | its fields. If it has other public attributes that a snapshot stores: their header and their values |
| a model | its fields, which of them are set, its extras, and the header and values of its private attributes |
| a plain object | the header and the values of its attributes, or of what `__getstate__` returns |

A *header* is a hash of the attributes' names, which are sorted. Until `Fields.is_whole`, a record has only its fields,
a `deque` only its items, and an `OrderedDict` is an ordinary dict.

**Versions.** A newer class may have more fields and attributes. `Fields` omits those that aren't in the active version,
and records whether they hold any data.
"""

from __future__ import annotations

import functools
import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from enum import Enum
from hashlib import blake2b
from itertools import chain, repeat
from operator import attrgetter, or_
from typing import TYPE_CHECKING, Any, NamedTuple

from txraft.formats.sentences import UNKNOWN_FIELDS
from txraft.typed.snapshots import digest_format as form
from txraft.typed.snapshots.digest_format import DICT, LIST, SET
from txraft.typed.snapshots.storable import Storable, states_of
from txraft.typed.snapshots.unwritable import NotStorable
from txraft.typed.values.objects import attribute_names, has_own_state, is_sorted, object_of
from txraft.typed.values.plain_fields import defaults_of
from txraft.typed.values.records import OBJECT, RECORD, family_of
from txraft.typed.values.types import records_in
from txraft.util.fields import is_model, is_record, names_of
from txraft.util.records import extras_of, given_in, private_factories, private_in, record_of

if TYPE_CHECKING:
    from txraft.typed.versions.schemas import Schema

_CONTAINERS = dict, set, frozenset, list, tuple, deque
_ABSENT: Any = object()

Recorded = Callable[[type], Collection[str] | None]
"""Returns the `attribute_names` that a class has in the active version, or None if that version doesn't list it."""


# -- the fields to hash


class Fields:
    """
    Selects the record fields that go into a digest: those of the active version, so that old and new servers agree.

    A record's class is looked up by its bare name, as in snapshots. This works even if its module was renamed, or if
    the record is stored under the annotation `Any`.

    :param active: the schemas of the active versions, by the path of the part.
    :param own: the schemas of this server's classes, by path.
    :param is_whole: whether to hash what release 0.15 left out: a record's public attributes that aren't fields, the
        order of an `OrderedDict`, and the `maxlen` of a `deque`.
    :param recorded: the attributes of the active version's classes, beyond their fields.
    :ivar are_filled: whether some record has a field that isn't in the active version and may differ from its default.
    """

    def __init__(
        self,
        active: Mapping[str, Schema],
        own: Mapping[str, Schema],
        is_whole: bool = False,
        recorded: Recorded = lambda kind: None,
    ) -> None:
        self.are_filled, self.is_whole, self.recorded = False, is_whole, recorded
        self._is_version_pending = any(own[path].has_newer_version(schema) for path, schema in active.items())
        self._known: dict[str, set[tuple[str, ...]]] = defaultdict(set)
        for schema in active.values():
            parameters = [each.type for method in schema.methods.values() for each in method.parameters]
            types = [*schema.attributes.values(), *parameters]
            declared = ([name, *keys] for kind in types for _, name, keys in records_in(kind))
            for name, *keys in chain(declared, (json.loads(key) for key in schema.constants if key.startswith("["))):
                self._known[name].add(tuple(sorted(keys)))

    def of(self, kind: type) -> tuple[str, ...]:
        """
        Return the fields of a record class that go into a digest, in an order that all versions share.

        :raises TypeError: this server has a newer version, and the active version's schema doesn't list the class.
        """
        own = names_of(kind)
        # Several classes may have this name.
        fitting = [keys for keys in self._known.get(kind.__name__, ()) if own.keys() >= {*keys}]
        if not fitting and self._is_version_pending:
            raise TypeError(f"{UNKNOWN_FIELDS} a {kind.__name__} has, and this server has a later one")
        return tuple(own[key] for key in max(sorted(fitting), key=len, default=sorted(own)))

    def new_attributes(self, kind: type) -> set[str]:
        """Return the `attribute_names` of a class that only this server's newer version has."""
        recorded = self.recorded(kind) if self._is_version_pending and self.is_whole else None
        return set() if recorded is None else {*attribute_names(kind)} - {*recorded}

    def watcher(self, kind: type, names: Sequence[str]) -> Callable[[Sequence[object]], None] | None:
        """
        Return a callback that inspects records, and sets `are_filled` if a field that the digest omits may hold data.

        `names` is the result of `Fields.of`. If it omits no field, return None.
        """
        added = [name for name in names_of(kind).values() if name not in names]

        def watch(records: Sequence[object]) -> None:
            if not self.are_filled:
                self.are_filled = not all(_have_default(kind, records, name) for name in added)

        return watch if added else None


def _have_default(kind: Any, records: Sequence[object], name: str) -> bool:
    """Return whether the newly added field `name` certainly still has its default value in all `records`."""
    if family_of(kind) != RECORD or (about := record_of(kind)).has_post_init:
        return False
    if not about.has_default(name) or name in about.derived:
        return False
    if about.is_model and any(name in each for each in given_in(records)):
        return False
    for record in records:
        if not hasattr(record, name) or not _is_default(getattr(record, name), about.default(name)):
            return False
    return True


def _is_default(value: object, default: object) -> bool:
    if value is default:
        return True
    # `==` may overlook a field of a record.
    is_simple = not (is_record(type(default)) or (isinstance(default, _CONTAINERS) and default))
    return is_simple and type(value) is type(default) and value == default


def outline_of(kind: type) -> str:
    """
    Return a record class's name and field names as JSON, to be stored as a key of `Schema.constants` for `Fields`.
    """
    return json.dumps([kind.__name__, *sorted(names_of(kind))], separators=(",", ":"))


# -- shapes


class Shape:
    """
    Reads the items of the values of one type: a container, unless a subclass says otherwise.

    :ivar tag: identifies the type in a digest.
    :ivar has_columns: whether the methods for many values work, which only `items_of` does for an unknown subclass.
    """

    def __init__(self, tag: bytes, has_columns: bool = True) -> None:
        self.tag, self.has_columns = tag, has_columns

    def items_of(self, value: Any) -> tuple[Iterable[Any], int]:
        """Return a value's items, and their number."""
        return value, len(value)

    def cases(self, values: list[Any]) -> list[Hashable] | None:
        """Return None if `columns` accepts these values together, or else a key for each by which to group them."""
        return None

    def lengths(self, values: list[Any]) -> list[int]:
        """Return the number of items in each value, or of pairs if `tag` is `DICT`."""
        return [*map(len, values)]

    def columns(self, values: list[Any], step: int = 1) -> list[list[Any]]:
        """
        Transpose values into columns: lists of their items, by field or position. See `digest_format.contents_of`.

        :param step: the common length of all containers, or 1 to pool all items. Items at the same position usually
            have the same type. Records and objects ignore it.
        """
        return [items[first::step] for items in self._pools(values) for first in range(step)]

    def _pools(self, values: list[Any]) -> list[list[Any]]:
        return [[*chain.from_iterable(values)]]


class _Dict(Shape):
    def items_of(self, value: Any) -> tuple[Iterable[Any], int]:
        return chain.from_iterable(value.items()), 2 * len(value)

    def _pools(self, values: list[Any]) -> list[list[Any]]:
        return [[*chain.from_iterable(values)], [*chain.from_iterable(map(type(values[0]).values, values))]]


class _OrderedDict(_Dict):
    def lengths(self, values: list[Any]) -> list[int]:
        return [2 * len(each) for each in values]

    def _pools(self, values: list[Any]) -> list[list[Any]]:
        return [[*chain.from_iterable(chain.from_iterable(map(OrderedDict.items, values)))]]


class _Deque(Shape):
    def items_of(self, value: Any) -> tuple[Iterable[Any], int]:
        return chain([value.maxlen], value), 1 + len(value)

    def lengths(self, values: list[Any]) -> list[int]:
        return [1 + len(each) for each in values]

    def _pools(self, values: list[Any]) -> list[list[Any]]:
        return [[*chain.from_iterable(map(chain, zip(map(attrgetter("maxlen"), values)), values))]]


class _Selection(NamedTuple):
    """The attributes to read from an object, with their header, and the value for each that the object doesn't have."""

    header: bytes
    names: tuple[str, ...]
    defaults: tuple[object, ...]


def _header(names: Sequence[str]) -> bytes:
    return blake2b(b"".join(map(form.of_plain, names)), digest_size=8).digest()


def _has_digest(value: object) -> bool:
    """Return whether a class attribute can be hashed. It isn't stored, so it may be anything, such as a `Path`."""
    from txraft.typed.snapshots.digest import digest_of

    try:
        digest_of(value, lambda count: None)
    except TypeError:
        return False
    return True


class _Attributes(Shape):
    """
    Reads the attributes that no class declares as fields. Each object may have different ones.

    :param omitted: the attributes never to read.
    :param defaults: the values that the class gives its attributes.
    """

    def __init__(self, fields: Fields, kind: type, omitted: Collection[str], defaults: Mapping[str, Any]) -> None:
        super().__init__(form.tag_of_record(kind))
        self._fields, self._new = fields, {name: defaults.get(name, _ABSENT) for name in fields.new_attributes(kind)}
        self._omitted = {*omitted, *self._new}
        # A server that has replayed an object's creation has assigned such a default, and one that has restored the
        # object may have left it to the class.
        names = [name for name in fields.recorded(kind) or () if name in defaults]
        self._defaults = {name: defaults[name] for name in names if _has_digest(defaults[name])}
        self._select = functools.lru_cache(4096)(self._selection)

    def _selection(self, layout: tuple[str, ...]) -> _Selection:
        names = (*sorted({*layout, *self._defaults} - self._omitted),)
        return _Selection(_header(names), names, (*map(self._defaults.get, names),))

    def _mappings(self, values: list[Any]) -> list[dict[str, Any]]:
        """Return the attributes of each value by name. The list may be empty if no value has any to read."""
        raise NotImplementedError

    def _watch(self, mappings: list[dict[str, Any]]) -> None:
        for name, default in () if self._fields.are_filled else self._new.items():
            if not all(_is_default(each.get(name, default), default) for each in mappings):
                self._fields.are_filled = True

    def _row(self, mapping: dict[str, Any]) -> tuple[Any, ...]:
        if self._new:
            self._watch([mapping])
        header, names, defaults = self._select((*mapping,))
        return (header, *map(mapping.get, names, defaults)) if names else ()

    def cases(self, values: list[Any]) -> list[Hashable] | None:
        layouts = [*map(tuple, self._mappings(values))]
        if not layouts or layouts.count(layouts[0]) == len(layouts):
            return None
        headers: list[Hashable] = [self._select(each).header for each in layouts]
        return None if headers.count(headers[0]) == len(headers) else headers

    def lengths(self, values: list[Any]) -> list[int]:
        return [self.items_of(values[0])[1]] * len(values)

    def columns(self, values: list[Any], step: int = 1) -> list[list[Any]]:
        self._watch(mappings := self._mappings(values))
        header, names, defaults = self._select((*mappings[0],) if mappings else ())
        columns = [[*map(dict.get, mappings, *map(repeat, each))] for each in zip(names, defaults, strict=True)]
        return [[header] * len(values), *columns] if names else []


class _Object(_Attributes):
    def __init__(self, fields: Fields, kind: type) -> None:
        self._about, self._has_own_state = object_of(kind), has_own_state(kind)
        self._is_simple = self._about.has_dict and not (self._about.slots or self._has_own_state)
        super().__init__(fields, kind, self._about.cached, defaults_of(kind))

    def _mappings(self, values: list[Any]) -> list[dict[str, Any]]:
        if not self._has_own_state:
            return self._about.mappings(values)
        try:
            return [*map(_as_attributes, states_of(values))]
        except NotStorable as error:
            raise TypeError(str(error)) from None

    def items_of(self, value: Any) -> tuple[Iterable[Any], int]:
        row = self._row(vars(value) if self._is_simple else self._mappings([value])[0])
        return row, len(row)

    def _have_only_full_slots(self, values: list[Any]) -> bool:
        """Return whether the slots of these objects can be read directly, which is faster than through mappings."""
        about = self._about
        has_only_slots = not (about.has_dict or self._has_own_state or self._new)
        return has_only_slots and all(about.have_slot(values, name) for name in about.slots)

    def cases(self, values: list[Any]) -> list[Hashable] | None:
        return None if self._have_only_full_slots(values) else super().cases(values)

    def columns(self, values: list[Any], step: int = 1) -> list[list[Any]]:
        header, names, _ = self._select((*self._about.slots,))
        if not (names and self._about.slots.keys() >= {*names} and self._have_only_full_slots(values)):
            return super().columns(values)
        return [[header] * len(values), *(self._about.get(values, name) for name in names)]


def _as_attributes(state: Any) -> dict[str, Any]:
    """Return the result of `__getstate__` as attributes. If it isn't a dict of them, it is one without a name."""
    return state if type(state) is dict and {*map(type, state)} <= {str} else {"": state}


class _Record(_Attributes):
    def __init__(self, fields: Fields, kind: type, storable: Storable | None) -> None:
        self._names = fields.of(kind)
        self._get_all = attrgetter(*self._names) if len(self._names) > 1 else None
        self._watch_fields, self._storable = fields.watcher(kind, self._names), storable
        self._has_others, omitted = False, set[str]()
        if family_of(kind) == RECORD and (fields.is_whole or is_model(kind)):
            about = self._about = record_of(kind)
            omitted = {*about.fields.values(), *about.cached}
            self._slots = [name for name in about.slots if name not in omitted]
            self._has_others = about.has_dict or bool(self._slots)
        # A restore gives a model its new private attributes, so their defaults only matter for `are_filled`.
        factories = private_factories(kind) if is_model(kind) else {}
        defaults = {name: factories[name]() for name in fields.new_attributes(kind) & factories.keys()}
        super().__init__(fields, kind, omitted, defaults)
        self._declares = omitted.issuperset

    def _read_fields(self, record: object) -> Sequence[Any]:
        if self._watch_fields:
            self._watch_fields([record])
        if self._get_all:
            try:
                return self._get_all(record)
            except AttributeError:
                self._get_all = None  # A field is unset, probably in other records too, and exceptions are slow.
        return [getattr(record, name, None) for name in self._names]

    def items_of(self, value: Any) -> tuple[Iterable[Any], int]:
        items = self._read_fields(value)
        if self._has_others and (self._slots or not self._declares(vars(value))):
            for mapping in self._mappings([value]):
                items = *items, *self._row(mapping)
        return items, len(items)

    def _mappings(self, values: list[Any]) -> list[dict[str, Any]]:
        mappings = self._about.mappings(values, self._slots) if self._has_others else []
        if self._declares(chain.from_iterable(mappings)):
            return []
        # A query may cache something in a private attribute.
        names = [name for name in {*chain.from_iterable(mappings)} if not (name[:1] == "_" or self._declares([name]))]
        if not names:
            return []
        if self._can_store([*chain.from_iterable(map(dict.get, mappings, repeat(name)) for name in names)]):
            return mappings
        return [{name: it[name] for name in names if name in it and self._can_store([it[name]])} for it in mappings]

    def _can_store(self, values: list[Any]) -> bool:
        return self._storable is None or self._storable.can_store(values)

    def _selection(self, layout: tuple[str, ...]) -> _Selection:
        return super()._selection((*(name for name in layout if name[:1] != "_"),))

    def _field_columns(self, values: list[Any]) -> list[list[Any]]:
        if self._watch_fields:
            self._watch_fields(values)
        return [[getattr(record, name, None) for record in values] for name in self._names]

    def columns(self, values: list[Any], step: int = 1) -> list[list[Any]]:
        return self._field_columns(values) + super().columns(values)


class _Model(_Record):
    def __init__(self, fields: Fields, kind: type) -> None:
        super().__init__(fields, kind, None)
        new_fields = names_of(kind).keys() - {*self._names}
        self._given = functools.lru_cache(4096)(lambda names: _header(sorted(names - new_fields)))

    _selection = _Attributes._selection

    def _mappings(self, values: list[Any]) -> list[dict[str, Any]]:
        private = private_in(values)
        if self._declares(chain.from_iterable(map(vars, values))):
            return private
        return [*map(or_, map(vars, values), private or repeat({}))]

    def items_of(self, value: Any) -> tuple[Iterable[Any], int]:
        [given], [extras], mappings = given_in([value]), extras_of([value]), self._mappings([value])
        others = self._row(mappings[0] if mappings else {})
        items = *self._read_fields(value), self._given(frozenset(given)), extras or None, *others
        return items, len(items)

    def columns(self, values: list[Any], step: int = 1) -> list[list[Any]]:
        given = [*map(self._given, map(frozenset, given_in(values)))]
        extras = [each or None for each in extras_of(values)]
        return [*self._field_columns(values), given, extras, *_Attributes.columns(self, values)]


def shape_of(fields: Fields, storable: Storable | None, kind: Any) -> Shape | None:
    """
    Return how to read the items of a value of this type, or None for a scalar type.

    :param storable: decides which undeclared attributes of a record count. With None, all public ones do.
    """
    if kind in form.ENCODERS or issubclass(kind, Enum):
        return None
    if kind not in _CONTAINERS and is_record(kind):
        return _Model(fields, kind) if is_model(kind) else _Record(fields, kind, storable)
    if family_of(kind) == OBJECT:
        return _Object(fields, kind)
    if fields.is_whole and kind in (OrderedDict, deque):
        return _Deque(LIST + b"q") if kind is deque else _OrderedDict(LIST + b"o")
    if issubclass(kind, dict):
        return _Dict(DICT, _is_standard(kind))
    if issubclass(kind, _CONTAINERS) or is_sorted(kind):
        return Shape(SET if issubclass(kind, set | frozenset) else LIST, _is_standard(kind))
    return None


def _is_standard(kind: Any) -> bool:
    """Return whether a container type is known to yield exactly `len` items, which a subclass may not do."""
    if issubclass(kind, tuple):
        return kind.__iter__ is tuple.__iter__ and kind.__len__ is tuple.__len__
    return kind in _CONTAINERS or kind in (defaultdict, OrderedDict, Counter) or is_sorted(kind)
