"""
Converts an attribute's stored value to its new type. The old classes are gone, so everything is matched by name.

Commands may store any value, whatever the annotation says. So a value is checked against its type only if that type has
changed.
"""

from __future__ import annotations

import contextlib
import enum
import functools
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sized
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect as kinds

from txraft.dev.carry_over.choices import CollectionOf, MappingOf, Plain, choices_of
from txraft.dev.carry_over.classless import (
    Stored,
    StoredMember,
    StoredModel,
    StoredObject,
    StoredRecord,
    StoredRow,
    StoredSortedDict,
    StoredSortedList,
    StoredSortedSet,
    StoredText,
)
from txraft.dev.carry_over.objects import repair_of
from txraft.typed.model.initial_state import empty_of
from txraft.typed.snapshots.conversion import item_types, member_of
from txraft.typed.snapshots.unwritable import shown
from txraft.typed.values.class_names import Classes
from txraft.typed.values.encoding import type_info
from txraft.typed.values.generics import class_of
from txraft.typed.values.objects import has_own_state, is_sorted, object_of, set_state, sorted_class
from txraft.typed.values.records import ENUM, OBJECT, RECORD, ROW, Incomplete, family_of, field_types
from txraft.typed.values.texts import Text, text_named
from txraft.typed.values.types import Description, describe, reads
from txraft.typed.versions.stored_classes import ClassRecord
from txraft.util.fields import fields_of
from txraft.util.records import private_factories, record_of

_COLLECTIONS: dict[type, Any] = {
    kinds.ListType: list,
    kinds.SetType: set,
    kinds.FrozenSetType: frozenset,
    kinds.VarTupleType: tuple,
    kinds.TupleType: tuple,
}
_NUMBERS: dict[type, Any] = {kinds.IntType: int, kinds.FloatType: float, kinds.DecimalType: Decimal}
_MAPPINGS = kinds.DictType, kinds.TypedDictType, MappingOf
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_CLASSES = kinds.DataclassType | kinds.StructType | kinds.NamedTupleType | Plain

_Field = tuple[str, Any, Any, Description]
"""A field's attribute name, annotation, `type_info` and schema description."""


class Unfit(Exception):
    """A stored value doesn't fit its new type. The arguments are the message and, optionally, the field's name."""

    def __str__(self) -> str:
        return "".join(f"in {field}, " for field in self.args[1:]) + str(self.args[0])


class Constants(NamedTuple):
    """
    The old schema's enum values and field defaults (see `Schema`), and the names of those that the edit has changed.
    """

    values: Mapping[str, Any]
    changed: set[str]


class Conversion:
    """
    Converts the stored value of one attribute to its new type.

    :param old: the attribute's old type.
    :param old_classes: the old code's description of each class that the new code still has.
    :param made: the objects converted so far, by the stored object's `id`, and for a container also by `id` and new
        type. So an object that is referenced from two places stays a single object.
    :ivar dropped: how many records lose a value, by the name of the removed field.
    :ivar filled: the value that old records get for a new field without a default, or in place of an empty value that
        doesn't fit.
    :ivar incomplete: the converted records, to be passed to `complete_all`.
    """

    def __init__(
        self,
        classes: Classes,
        old: Description,
        old_classes: Mapping[type, ClassRecord],
        constants: Constants,
        made: Mapping[Any, Any],
    ) -> None:
        self._records, self._old_containers = old_classes, {*_heads_in(old)}
        self._initial: dict[int, Any] = {}
        # The steps that run the user's code, which may read any object.
        self._late: list[Callable[[], object]] = []
        self._classes, self._old, (self._constants, self._changed) = classes, old, constants
        self._old_classes = defaultdict[str, list[dict[str, Description]]](list)
        for name, fields in _fields_in(old):
            self._old_classes[name].append(fields)
        self.made = dict(made)
        self.dropped = Counter[str]()
        self.filled: dict[str, object] = {}
        self.incomplete: list[Incomplete] = []

    def run(self, value: Any, annotation: Any, initial: object) -> Any:
        """
        Return `value` converted to the type `annotation`.

        :param initial: the attribute's new initial value, which has a new container's `maxlen` or `default_factory`.
        :raises Unfit: the new type can't hold the value.
        """
        self._initial = {id(value): initial}
        made = self._value(value, type_info(annotation), not reads(describe(annotation), self._old))
        for step in self._late:
            try:
                step()
            except Unfit:
                raise
            except Exception as error:
                raise Unfit(f"restoring it raises {type(error).__name__}: {error}") from None
        return made

    def _value(self, value: Any, kind: Any, must_fit: bool) -> Any:
        """
        Convert one value to `kind`, a `msgspec.inspect` type or None if untyped. With `must_fit`, a mismatch is
        `Unfit`.
        """
        choices = choices_of(kind)
        must_fit &= not any(each is None or isinstance(each, kinds.AnyType | kinds.CustomType) for each in choices)
        if isinstance(value, Stored) and id(value) in self.made:
            return self.made[id(value)]
        if isinstance(value, StoredMember):
            return self._member(value, choices, must_fit)
        if isinstance(value, StoredText):
            return self._text(value, choices, must_fit)
        if isinstance(value, StoredRecord | StoredRow):
            return self._object(value, choices, must_fit, id(value))
        if isinstance(value, tuple | frozenset):
            # All empty tuples are one object. The lists that they become must not be.
            return self._collection(value, choices, must_fit, memo_key=None)
        if not isinstance(value, _CONTAINERS):
            return self._scalar(value, choices, must_fit)
        return self._container(value, choices, must_fit)

    def _container(self, value: Any, choices: list[Any], must_fit: bool) -> Any:
        """
        Convert a stored container, caching the result per target type so that shared references stay shared.
        Conversions to different target types return the same object only if they produce the same items.
        """
        deciding: Any = (_CLASSES, *_COLLECTIONS, *_MAPPINGS, CollectionOf) if must_fit else _CLASSES
        memo_key = id(value), *(getattr(it, "cls", None) or repr(it) for it in choices if isinstance(it, deciding))
        if memo_key not in self.made:
            made = (self._dict if isinstance(value, dict) else self._collection)(value, choices, must_fit, memo_key)
            first = self.made.setdefault(id(value), made)
            self.made[memo_key] = first if first is made or _has_same_items(first, made) else made
        return self.made[memo_key]

    def _scalar(self, value: Any, choices: list[Any], must_fit: bool) -> Any:
        if any(_allows(each, value) for each in choices):
            return value
        for each in choices:
            if must_fit and isinstance(each, Text) and type(value) is each.plain:
                with contextlib.suppress(ValueError):
                    return each.from_plain(value)
            # A literal may have become an enum with the same values.
            is_new = isinstance(each, kinds.EnumType) and (must_fit or not self._old_members(each.cls.__name__))
            if is_new and isinstance(value, str | int) and (member := member_of(each.cls, value)) is not None:
                return member
            if must_fit and type(each) in _NUMBERS and type(value) in _NUMBERS.values():
                with contextlib.suppress(ArithmeticError, ValueError):
                    number = _NUMBERS[type(each)](Decimal(str(value)))
                    if Decimal(str(number)) == Decimal(str(value)):
                        return number
        if must_fit and value is not msgspec.UNSET:
            raise _unfit(value)
        return value

    def _text(self, value: StoredText, choices: list[Any], must_fit: bool) -> Any:
        text = text_named(value.name)
        if text is not None and (text in choices or not must_fit):
            return text.from_plain(value.plain)
        try:
            return self._scalar(value.plain, choices, must_fit=True)
        except Unfit:
            raise _unfit(value) from None  # The text may be a secret.

    def _old_members(self, title: str) -> dict[str, Any]:
        """Return an enum's old values by member name; empty if no old annotation used that enum."""
        prefix = f"{title}."
        return {key.removeprefix(prefix): each for key, each in self._constants.items() if key.startswith(prefix)}

    def _member(self, value: StoredMember, choices: list[Any], must_fit: bool) -> Any:
        # Match by name first, because with `auto()`, inserting a member changes the values of all later ones.
        old = {
            name: it for name, it in self._old_members(value.title).items() if f"{value.title}.{name}" in self._changed
        }
        names = value.value if isinstance(value.value, list) else [key for key in old if old[key] == value.value]
        namesake: Any = self._classes.find(ENUM, value.name)
        declared: list[Any] = [each.cls for each in choices if isinstance(each, kinds.EnumType)]
        enums = [namesake] if namesake in declared or (namesake and not must_fit) else declared
        for kind in enums:
            members = kind.__members__
            for name in filter(members.__contains__, names):
                return members[name]
            moved = {members[name] for name in old.keys() & members.keys() if members[name].value != old[name]}
            member = member_of(kind, value.value)
            # Match a renamed member by its numeric value only if the enum is otherwise unchanged.
            is_same = namesake in (None, kind) and len(members) == len(self._old_members(value.title))
            is_sure = isinstance(value.value, str) or (
                is_same if names else not (moved and issubclass(kind, enum.Flag))
            )
            if member is not None and member not in moved and is_sure:
                return member
        if enums:
            raise Unfit(f"it has {value.title}.{[*names, value.value][0]}, which is gone")
        return self._scalar(value.value, choices, must_fit)

    def _dict(self, value: Any, choices: list[Any], must_fit: bool, memo_key: object) -> Any:
        kind = next((each for each in choices if isinstance(each, _MAPPINGS)), None)
        if kind is None and any(isinstance(each, _CLASSES) for each in choices):
            typed = [name for name, [old, *_] in self._old_classes.items() if value.keys() <= old.keys()]
            if value and (typed or must_fit):
                return self._object(StoredRecord([*typed, "dict"][0], [*value], value), choices, must_fit, memo_key)
        if kind is None and must_fit:
            raise _unfit(value)
        for field in getattr(kind, "fields", ()) if must_fit else ():
            if field.required and field.name not in value:
                raise Unfit(f"a stored dict lacks the new key {field.name!r}. Make it `NotRequired` to keep this data")
        wanted = self._class_of(value, kind, must_fit)
        self.made[memo_key] = made = wanted()
        if isinstance(made, defaultdict):
            made.default_factory = self._factory_for(value)
        pairs = {} if is_sorted(wanted) else made
        fields = {each.name: each.type for each in getattr(kind, "fields", ())}
        for key, item in value.items():
            new_key = self._value(key, getattr(kind, "key_type", None), must_fit)
            pairs[new_key] = self._value(item, fields.get(key, getattr(kind, "value_type", None)), must_fit)
        if pairs is not made:
            self._late.append(functools.partial(made.update, pairs))
        _whole(pairs, value)
        return made

    def _class_of(self, value: Any, kind: Any, must_fit: bool) -> Any:
        """Return the class that a stored container gets under the annotation `kind`."""
        is_stand_in = isinstance(value, StoredSortedDict | StoredSortedList | StoredSortedSet)
        name = value.name if is_stand_in else type(value).__name__
        own = sorted_class(name) if is_stand_in else type(value)
        if must_fit and hasattr(kind, "container"):
            return kind.container
        # A `defaultdict` or a `deque` that was stored under a plainer annotation keeps its class.
        is_undeclared = own not in (list, set, frozenset, tuple) and name not in self._old_containers
        if own and (is_undeclared or not must_fit):
            return own
        return dict if isinstance(value, dict) else _COLLECTIONS.get(type(kind), list)

    def _factory_for(self, value: Any) -> Any:
        """Return the `default_factory` of the `defaultdict` that a stored dict becomes."""
        source = value if isinstance(value, defaultdict) else self._initial.get(id(value))
        if not isinstance(source, defaultdict):
            raise Unfit("a stored dict has no default_factory")
        if isinstance(factory := source.default_factory, Stored):
            return self._classes.find(RECORD, factory.name) or self._classes.find(OBJECT, factory.name)
        return factory

    def _collection(self, value: Any, choices: list[Any], must_fit: bool, memo_key: object) -> Any:
        kind = next((each for each in choices if type(each) in (*_COLLECTIONS, CollectionOf)), None)
        if must_fit and kind is None and isinstance(value, tuple):
            return self._object(StoredRow("tuple", value), choices, must_fit, memo_key)
        if must_fit and (kind is None or len(getattr(kind, "item_types", value)) != len(value)):
            raise _unfit(value)
        wanted = self._class_of(value, kind, must_fit)
        bounded = value if isinstance(value, deque) else self._initial.get(id(value))
        made: Any = deque(maxlen=getattr(bounded, "maxlen", None)) if wanted is deque else wanted()
        if wanted not in (tuple, frozenset):
            self.made[memo_key] = made
        items = [self._value(item, its_kind, must_fit) for item, its_kind in zip(value, item_types(kind), strict=False)]
        if wanted in (tuple, frozenset):
            return _whole(wanted(items), value)
        if is_sorted(wanted):
            self._late.append(lambda: (made.update(items), _whole(made, value)))
            return made
        if wanted is deque and len(items) > (made.maxlen or len(items)):
            raise Unfit(f"the new deque holds only {made.maxlen} items")
        (made.update if isinstance(made, set) else made.extend)(items)
        return _whole(made, value)

    # -- records and named tuples

    def _object(self, value: StoredRecord | StoredRow, choices: list[Any], must_fit: bool, memo_key: object) -> Any:
        annotation = self._class_for(value, choices, must_fit)
        kind: Any = class_of(annotation)
        if family_of(kind) == OBJECT and isinstance(value, StoredRecord):
            return self._plain(value, kind, memo_key)
        if family_of(kind) == OBJECT or getattr(value, "state", None):
            raise _unfit(value)
        old, new = self._old_fields(value, kind), _fields_of(annotation)
        if isinstance(value, StoredRow):
            if len(fields := [*(old or new)]) != len(value.items):
                raise _unfit(value)
            value = StoredRecord(value.name, fields, dict(zip(fields, value.items, strict=True)))
        about = record_of(kind) if family_of(kind) == RECORD else None
        if about is not None:
            [self.made[memo_key]] = made = about.make(1)
        values = self._field_values(value, old, new, must_fit)
        for key in value.values.keys() - {*value.fields, *new}:
            if about is not None and (about.has_dict or key in about.slots):
                values[key] = self._value(value.values[key], None, False)
            elif not is_empty(value.values[key]):
                self.dropped[f"{value.title}.{key}"] += 1
        unset = {*value.fields} - value.values.keys()
        added = {name: its for key, (name, its, *_) in new.items() if key not in unset and name not in values}
        if about is None:
            lacking = added.keys() - kind._field_defaults.keys()
            return kind(**values, **{name: self._empty(kind, name, added[name]) for name in lacking})
        for name in {*about.fields.values()} - values.keys():
            about.unset(made, name)
        for name, item in values.items():
            about.set(made, name, [item])
        self._add_fields(kind, made, added)
        if about.is_model:
            self._complete_model(made[0], value, {*values})
        self.incomplete.append((about, made, [*values]))
        about.derive(made, [*values], may_fail=True)
        self.filled |= {
            f"{kind.__name__}.{name}": getattr(made[0], name, None) for name in added if name in value.values
        }
        return made[0]

    def _complete_model(self, model: Any, value: StoredRecord, kept: set[str]) -> None:
        """Give a pydantic model what it has beside its fields. `value` may have been a different kind of record."""
        kind, data = model.__class__, value.data if isinstance(value, StoredModel) else {}
        private = {name: make() for name, make in private_factories(kind).items()}
        for name, item in data.get("private", {}).items():
            if name in kind.__private_attributes__:
                private[name] = self._value(item, None, False)
        extras = self._value(data.get("extras") or {}, None, False)
        if kind.model_config.get("extra") != "allow":
            self.dropped.update(f"{value.title}.{name}" for name in extras)
            extras = None
        given = {*data.get("given", kept)} & {*kept, *(extras or ())}
        record_of(kind).set_model_data([model], [given], [extras], [private if kind.__private_attributes__ else None])

    def _plain(self, value: StoredRecord, kind: type, memo_key: object) -> Any:
        """Convert a stored object or record to the plain class `kind`."""
        about, states = object_of(kind), value.state if isinstance(value, StoredObject) else []
        [self.made[memo_key]] = [made] = about.make(1)
        # Scalars come first, since a cycle may lead to a set that hashes this object.
        for name, item in value.values.items():
            if not isinstance(item, (Stored, *_CONTAINERS)) and (about.has_dict or name in about.slots):
                about.set([made], name, [item])
        values = {name: self._value(item, None, False) for name, item in value.values.items()}
        for state in states:
            if not has_own_state(kind) and not isinstance(state, dict):
                raise _unfit(value)
            self._late.append(functools.partial(self._restore, made, self._value(state, None, False), value.title))
        if not states:
            self._repair(made, values, value.title)
        return made

    def _restore(self, made: Any, state: object, title: str) -> None:
        set_state(made, state)
        about = object_of(made.__class__)
        self._repair(made, {name: about.get([made], name)[0] for name in about.names_in(made)}, title)

    def _repair(self, made: Any, values: dict[str, Any], title: str) -> None:
        """Give a plain object these attributes, as far as its class has them, and empty values for its new ones."""
        kind = made.__class__
        about, old = (
            object_of(kind),
            self._records.get(kind) or ClassRecord(OBJECT, initial={name: [] for name in values}),
        )
        repair = repair_of(values, old, kind)
        for name in repair.unknown:
            raise Unfit(f"the new field {kind.__name__}.{name} has no default. Give it one to keep this data")
        self.dropped.update(f"{title}.{name}" for name, item in repair.dropped.items() if not is_empty(item))
        self.filled |= {f"{kind.__name__}.{name}": item for name, item in repair.filled.items()}
        for name in repair.dropped.keys() & about.names_in(made):
            object.__delattr__(made, name)
        for name, item in (
            {key: it for key, it in values.items() if key not in repair.dropped} | repair.filled
        ).items():
            about.set([made], name, [item])

    def _field_values(
        self, value: StoredRecord, old: Mapping[str, Description], new: Mapping[str, _Field], must_fit: bool
    ) -> dict[str, Any]:
        """Return the converted values of the surviving fields, by attribute name. Count lost values in `dropped`."""
        values, may_be_renamed = {}, bool(new.keys() - {*value.fields})
        for key, item in value.values.items():
            title = f"{value.title}.{key}"
            if key in new:
                name, _, info, description = new[key]
                try:
                    values[name] = self._value(item, info, must_fit and not reads(description, old.get(key, "any")))
                except Unfit as error:
                    if not is_empty(item):
                        raise Unfit(error.args[0], *(error.args[1:] or [title.lstrip("_")])) from None
            elif key in value.fields and not is_empty(item) and (may_be_renamed or not self._is_default(title, item)):
                self.dropped[title] += 1
        return values

    def _is_default(self, title: str, item: object) -> bool:
        with contextlib.suppress(TypeError, ValueError, OverflowError, KeyError):
            plain = item.value if isinstance(item, StoredMember) else item
            return bool(self._constants[title] == msgspec.msgpack.decode(msgspec.msgpack.encode(plain)))
        return False

    def _old_fields(self, value: StoredRecord | StoredRow, kind: type) -> dict[str, Description]:
        """
        Return the old types of a stored object's fields, if an annotation recorded them. Several classes may share a
        name.
        """
        new = _fields_of(kind).keys()
        for each in sorted(self._old_classes.get(value.title, ()), key=lambda old: (len(new ^ old), [*new] != [*old])):
            if len(each) == len(value.items) if isinstance(value, StoredRow) else each.keys() >= {*value.fields}:
                return each
        bases = (each for base in kind.__mro__[1:] for each in self._old_classes.get(base.__name__, ()))
        return next(bases, {})

    def _add_fields(self, kind: Any, made: list[Any], added: Mapping[str, Any]) -> None:
        about = record_of(kind)
        for field in (each for each in fields_of(kind) if each.name in added):
            if not (field.has_default or field.is_computed):
                about.set(made, field.name, [self._empty(kind, field.name, added[field.name])])
            elif not field.is_derived:
                about.set_default(made, field.name)

    def _class_for(self, value: Stored, choices: list[Any], must_fit: bool) -> Any:
        """
        Return the new class for a stored object: the one with the same name, or else the only new class that fits.
        """
        declared = {class_of(each.cls): each.cls for each in choices if isinstance(each, _CLASSES)}
        families = (ROW, RECORD) if isinstance(value, StoredRow) else (RECORD, ROW, OBJECT)
        # A record may have become a plain class, which always has a full name.
        found = (self._classes.find(it, value.name if it != OBJECT else _with_colon(value.name)) for it in families)
        namesake: Any = next(filter(None, found), None)
        if namesake is not None and (not must_fit or any(each in declared for each in namesake.__mro__)):
            return declared.get(namesake, namesake)
        renamed = [each for kind, each in declared.items() if kind.__name__ not in self._old_classes]
        if len(renamed) != 1:
            raise _unfit(value)
        return renamed[0]

    def _empty(self, kind: type, name: str, annotation: Any) -> object:
        title = f"{kind.__name__}.{name}"
        if (empty := empty_of(annotation)) is None:
            raise Unfit(f"the new field {title} has no default. Give it one to keep this data")
        self.filled[title] = empty()
        return empty()


def _with_colon(name: str) -> str:
    return name if ":" in name else f":{name}"


def _heads_in(kind: Description) -> Iterator[str]:
    """Yield the names in a type description, such as "deque"."""
    if isinstance(kind, str):
        yield kind.partition("(")[0]
    for each in kind if isinstance(kind, list) else ():
        yield from _heads_in(each)


def is_empty(value: object) -> bool:
    """Return whether a stored value is None, or an empty string or container. 0 and False don't count as empty."""
    return value is None or (isinstance(value, Sized) and not len(value))


def _allows(kind: Any, scalar: object) -> bool:
    if isinstance(kind, kinds.LiteralType):
        return isinstance(scalar, str | int | None) and scalar in kind.values
    # msgspec calls the type of a `datetime` `DateTimeType`, and so on.
    return type(kind).__name__.removesuffix("Type").lower() == type(scalar).__name__.removesuffix("Type").lower()


def _has_same_items(one: Any, other: Any) -> bool:
    """
    Return whether two containers have the same type and items.

    Numbers and tuples are compared by type and value, since `==` equates 1 with `Decimal(1)`, and other items by
    identity.
    """

    def key(item: Any) -> object:
        if isinstance(item, tuple | frozenset):
            return contents(item)
        return (type(item), item) if type(item) in _NUMBERS.values() else id(item)

    def contents(container: Any) -> object:
        return type(container), [*map(key, container.items() if isinstance(container, dict) else container)]

    return type(one) is type(other) and isinstance(one, _CONTAINERS) and contents(one) == contents(other)


def _whole(made: Any, value: Any) -> Any:
    if len(made) != len(value):
        raise Unfit("the new type would merge equal items")
    return made


def _unfit(value: object) -> Unfit:
    is_plain = not isinstance(value, Stored | dict | list | tuple | set | frozenset | deque)
    name = value.title if isinstance(value, Stored) else type(value).__name__
    return Unfit(f"the new type can't hold {shown(value) if is_plain else f'the stored {name}'}")


@functools.cache
def _fields_of(annotation: Any) -> dict[str, _Field]:
    """Return the fields of a record or named tuple class, by the names under which they are stored."""
    kind: Any = class_of(annotation)
    names = record_of(kind).fields if family_of(kind) == RECORD else {name: name for name in kind._fields}
    try:
        types = field_types(annotation)
        return {key: (name, types[name], type_info(types[name]), describe(types[name])) for key, name in names.items()}
    except (TypeError, NameError):
        # A class that no annotation refers to may have fields of unsupported types.
        return {key: (name, Any, None, "any") for key, name in names.items()}


def _fields_in(kind: Description) -> Iterator[tuple[str, dict[str, Description]]]:
    """Yield the name and the field types of each record or named tuple class in a type description, recursively."""
    match kind:
        case ["record" | "row", name, *fields]:
            yield name.partition(" ")[0], {field: inner for field, inner, _ in fields}
            yield from _fields_in(["", *(inner for _, inner, _ in fields)])
        case [_, *inner]:
            for each in inner:
                yield from _fields_in(each)
