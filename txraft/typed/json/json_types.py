"""
Converts JSON to Python values of an annotated type. `docs/json.md` defines the mapping.

msgspec analyses the types, checks their constraints, and builds the values. Our mapping differs from msgspec's JSON
where that would lose data or couldn't be described exactly by a schema. `_read` therefore first normalizes the JSON
into the form that `msgspec.convert` accepts.

The JSON of a pydantic model or dataclass isn't normalized, but left to pydantic; see `json_models`.

The converter of an attrs field receives a value that already has the field's type. If the converter raises `TypeError`
or `AttributeError`, as `date.fromisoformat` would, the value is used unconverted.
"""

from __future__ import annotations

import contextlib
import functools
import math
import re
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from typing import Any, Literal, Union
from uuid import UUID

import msgspec
from msgspec import inspect as kinds

from txraft.typed.json.computed_fields import annotations_of, computed_fields
from txraft.typed.json.identities import identity
from txraft.typed.json.json_forms import (
    COMPOUND,
    DICTS,
    MAX_SECONDS,
    RECORDS,
    SETS,
    alternatives,
    bytes_in,
    choices_of,
    is_array,
    is_number,
    model_of,
    pattern_of,
    tag_keys_of,
    texts_of,
)
from txraft.typed.json.json_mismatches import Mismatch, Refused, as_step, cause_of, expected, given_twice, got, shown
from txraft.typed.json.json_models import model_from_json
from txraft.typed.json.json_times import as_rfc_3339
from txraft.typed.json.json_values import dumps, loads, name_of, printable
from txraft.typed.values.encoding import MAX_DEPTH, nodes_in
from txraft.typed.values.forms import mark_of
from txraft.typed.values.generics import class_of
from txraft.typed.values.stand_ins import MADE, Source, convert, has_attrs
from txraft.typed.values.texts import text_of
from txraft.typed.values.types import is_inexact
from txraft.util.duplicates import DuplicateName
from txraft.util.masking import SECRET
from txraft.util.real_time import dt
from txraft.util.records import record_of


def from_json(value: object, annotation: Any, kind: kinds.Type) -> Any:
    """
    Convert parsed JSON to a value of the annotated type.

    :param value: the result of `loads`, or of another JSON parser.
    :param kind: the result of `msgspec.inspect.type_info` for the annotation.
    :raises Mismatch: the JSON doesn't match the type.
    """
    return _made(convert, _read(value, kind, _BUILDING), annotation, Source.JSON)


def fits(value: object, kind: kinds.Type) -> bool:
    """Return whether a JSON value has the right shape for a type, ignoring validators and constraints like `ge=0`."""
    try:
        _read(value, kind, _PROBING)
    except Mismatch as error:
        return isinstance(error, Refused)
    return True


def _made(make: Callable[..., Any], *arguments: Any) -> Any:
    """Call `make`, which builds values and so may run the user's code. Turn any exception into `Refused`."""
    try:
        return make(*arguments)
    except msgspec.ValidationError as error:
        why, _, where = str(error).partition(" - at `")
        why = why.replace("`", "").replace("Expected", "expected", 1)
        step = re.fullmatch(r"expected float that's a multiple of (\d+\.\d+)", why)
        if step and is_inexact(float(step[1])):
            why += f"; no float is exactly {step[1]}, so the class should use a Decimal or an int instead"
        raise Refused(printable(why), where.rpartition("$")[2].rstrip("`")) from None
    except BaseException as error:
        # A `__post_init__` may raise anything.
        raise Refused(printable(f"{type(error).__name__}: {error}")) from None


class _Fields(dict[str, Any]):
    """The field values of a record, as a dict that is hashable because the record may be a dict key."""

    __hash__ = object.__hash__  # type: ignore[assignment]


class _Walk:
    """
    Where `_read` is in a value, and what for.

    :ivar builds_models: False if only the shape matters. A validator must not run then, because it would run twice.
    """

    def __init__(self, builds_models: bool, depth: int = 1) -> None:
        self.builds_models, self.depth = builds_models, depth

    @functools.cached_property
    def deeper(self) -> _Walk:
        return _Walk(self.builds_models, self.depth + 1)


_BUILDING, _PROBING = _Walk(builds_models=True), _Walk(builds_models=False)


class _WrongJsonKind(Exception):
    """The JSON value is of the wrong kind for this type, but may match another member of a union."""


def _read(value: Any, kind: kinds.Type, walk: _Walk) -> Any:
    if _AS_IT_IS.get(type(kind)) is type(value) and (type(value) is not str or value.isascii()):
        return value
    if walk.depth >= MAX_DEPTH and isinstance(value, list | dict):
        raise Mismatch(f"it is nested in more than {MAX_DEPTH} levels")
    members = alternatives(kind)
    if len(members) > 1:
        exact = kinds.IntType if type(value) is int else kinds.FloatType
        members.sort(key=lambda each: (not isinstance(each, exact), isinstance(each, _LAST), bool(model_of(each))))
    for each in members:
        try:
            if type(each) in _COMPOUND:
                return _read_compound(value, each, walk.deeper)
            scalar = _read_scalar(value, each)
            return scalar if each is kind or type(scalar) not in (str, bytes) else _read_text(scalar, kind)
        except _WrongJsonKind:
            continue
    cause = next((f"; {cause}" for each in members if (cause := cause_of(value, each, _is_read))), "")
    raise Mismatch(f"expected {expected(alternatives(kind))}, got {got(value, kind)}{cause}")


_AS_IT_IS = {kinds.StrType: str, kinds.IntType: int, kinds.BoolType: bool}
"""The most common types, with the JSON values that need no conversion."""
_LAST = kinds.TimeDeltaType | kinds.DecimalType
_COMPOUND = {each for each in vars(kinds).values() if isinstance(each, type) and issubclass(each, COMPOUND)}
"""A set is much quicker than `isinstance`, because these classes have a metaclass."""


def _read_scalar(value: Any, kind: Any) -> Any:
    match type(kind):
        case kinds.StrType if type(value) is str:
            return _valid_unicode(value)
        case kinds.NoneType if value is None:
            return None
        case kinds.BoolType if type(value) is bool:
            return value
        case kinds.IntType:
            return _integer(value)
        case kinds.FloatType if is_number(value):
            return _float(value)
        case kinds.DecimalType if is_number(value):
            return Decimal(repr(value) if type(value) is float else value)
        case kinds.TimeDeltaType if is_number(value) and -MAX_SECONDS <= value <= MAX_SECONDS:
            return dt.timedelta(microseconds=round(Decimal(value) * 1_000_000))
        case kinds.EnumType | kinds.LiteralType:
            value, choices = _integer(value) if is_number(value) else value, choices_of(kind)
            if type(value) is int if choices is None else (type(value), value) in [(type(it), it) for it in choices]:
                return value
        case kinds.DateTimeType | kinds.TimeType if type(value) is str:
            value = as_rfc_3339(value, kind)
        case kinds.BytesType | kinds.ByteArrayType | kinds.MemoryViewType if type(value) is str:
            if (data := bytes_in(value, kind.min_length or 0, kind.max_length)) is None:
                raise _WrongJsonKind
            return data
    if type(value) is not str or not (pattern := pattern_of(kind)) or not re.fullmatch(pattern, value):
        raise _WrongJsonKind
    return value


def _read_text(plain: str | bytes, kind: kinds.Type) -> Any:
    """Check a string if `kind` has addresses or URLs, because `convert` wouldn't say where it is. Wrap a secret."""
    texts = [each for each in texts_of(kind) if each.plain is type(plain)]
    for text in texts:
        if text.is_secret:
            return _Fields({SECRET: plain})
        with contextlib.suppress(ValueError):
            text.from_plain(plain)
            return plain
    if texts:
        raise Refused(f"it isn't a valid {' or '.join(each.name.rpartition('.')[2] for each in texts)}")
    return plain


def _integer(value: Any) -> int:
    # In JSON Schema, 5.0 is an integer.
    if not is_number(value) or value != int(value):
        raise _WrongJsonKind
    return int(value)


def _float(value: Any) -> float:
    number = float(Decimal(value))
    if not math.isfinite(number):
        raise Mismatch(f"{shown(value)} is too large for a float")
    return number


def _valid_unicode(text: str) -> str:
    try:
        text.isascii() or text.encode()
    except UnicodeError:
        raise Mismatch("the text isn't valid Unicode") from None
    return text


def _read_compound(value: Any, kind: Any, walk: _Walk) -> Any:
    if isinstance(kind, kinds.AnyType):
        return _read_any(value, kind, walk)
    if model_of(kind):
        return _read_model(value, kind, walk)
    if isinstance(kind, RECORDS):
        return _read_row(value, kind, walk) if is_array(kind) else _read_record(value, kind, walk)
    if isinstance(kind, DICTS) and isinstance(value, dict):
        return _read_dict(value, kind, walk)
    if isinstance(kind, DICTS) or not isinstance(value, list):
        raise _WrongJsonKind
    types = kind.item_types if isinstance(kind, kinds.TupleType) else [kind.item_type] * len(value)
    if len(types) != len(value):
        raise Mismatch(f"expected {len(types)} items, got {len(value)}")
    items = tuple(_inside(place, _read, item, types[place], walk) for place, item in enumerate(value))
    if isinstance(kind, SETS):
        if len({*map(dumps, value if _has_models(kind) else items)}) < len(items):
            raise Mismatch("it is a set, but has an item twice")
        for first, second, are_same in _equal_keys(items, kind.item_type):
            if not are_same:
                raise Refused(f"it differs from item {first}, but a set would keep only one of them", as_step(second))
    return items


def _has_models(kind: kinds.Type) -> bool:
    """Return whether `_read` builds models for a type. `dumps` can't compare those, because it masks their secrets."""
    return any(map(model_of, nodes_in(kind)))


def _read_model(value: Any, kind: Any, walk: _Walk) -> _Fields:
    tag = {}
    if getattr(kind, "tag_field", None):
        given = [value[key] for key in tag_keys_of(kind) if key in value] if isinstance(value, dict) else []
        if dumps(given[:1]) != dumps([kind.tag]):
            raise _WrongJsonKind
        tag = {kind.tag_field: kind.tag}
    if walk.builds_models:
        return _Fields({**tag, MADE: model_from_json(value, kind)})
    if getattr(model_of(kind), "__pydantic_root_model__", False):
        _read(value, kind.fields[0].type, walk)
    elif not isinstance(value, dict):
        raise _WrongJsonKind
    return _Fields({**tag, MADE: identity(value)})


def _read_any(value: Any, kind: kinds.AnyType, walk: _Walk) -> Any:
    if isinstance(value, list):
        return [_inside(place, _read, item, kind, walk) for place, item in enumerate(value)]
    if isinstance(value, dict):
        return {_valid_unicode(key): _inside(key, _read, item, kind, walk) for key, item in value.items()}
    if isinstance(value, Decimal | float):
        return _float(value)
    return _valid_unicode(value) if isinstance(value, str) else value


def _read_dict(value: dict[str, Any], kind: Any, walk: _Walk) -> dict[Any, Any]:
    keys = [_inside(name, _read_key, name, kind.key_type, walk) for name in value]
    items = [_inside(name, _read, item, kind.value_type, walk) for name, item in value.items()]
    names: list[str] = []
    for first, second, are_same in _equal_keys(keys, kind.key_type):
        names = names or [*value]
        one, other = names[first], names[second]
        if not are_same:
            raise Refused(f"it differs from the key {shown(one)}, but a dict would keep only one", as_step(other))
        if identity(value[one]) != identity(value[other]):
            both = _converted([items[first], items[second]], kind.value_type)
            if not both or identity(both[0]) != identity(both[1]):
                raise Refused(f"it is the same key as {shown(one)}, with another value", as_step(other))
    return dict(zip(keys, items, strict=True))


def _equal_keys(keys: Sequence[Any], kind: kinds.Type) -> Iterator[tuple[int, int, bool]]:
    """
    Yield `(first index, second index, is_same)` for each pair of JSON keys that collide after conversion to `kind`.

    For example, a UUID in upper case collides with the same UUID in lower case. `is_same` says whether the keys also
    have the same canonical encoding (`identity`). `1` and `true` don't, nor do records that differ in a field that `==`
    ignores.
    """
    if len(keys) < 2:
        return
    made = keys if isinstance(kind, kinds.StrType | kinds.IntType) else _converted(keys, kind)
    places: dict[Any, int] = {}
    # If the values aren't hashable, `msgspec.convert` reports that later.
    with contextlib.suppress(Exception):
        if len({*made}) < len(made):
            for place, key in enumerate(made):
                if (first := places.setdefault(key, place)) != place:
                    yield first, place, identity(made[first]) == identity(key)


def _converted(plain: Sequence[Any], kind: kinds.Type) -> list[Any]:
    """Convert results of `_read` to values of the type `kind`. Return [] if any of them is rejected."""
    try:
        return [*_made(convert, plain, list[_annotation(kind)], Source.JSON)]  # type: ignore[misc]
    except Mismatch:
        return []


_CLASSES = (bool, int, float, str, bytes, bytearray, dt.datetime, dt.date, dt.time, dt.timedelta, Decimal, UUID)
_BY_KIND: dict[type, Any] = {type(kinds.type_info(each)): each for each in (*_CLASSES, None, list, set, frozenset)}


def _annotation(kind: Any) -> Any:
    """Turn a type of `msgspec.inspect` back into an annotation, without constraints such as `ge=0`."""
    match kind:
        case kinds.Metadata():
            return mark_of(kind) if text_of(mark_of(kind)) else _annotation(kind.type)
        case kinds.UnionType():
            return Union[tuple(map(_annotation, kind.types))]  # noqa: UP007
        case kinds.LiteralType():
            return Literal[kind.values]
        case kinds.TupleType():
            return tuple[*map(_annotation, kind.item_types)]  # type: ignore[misc]
        case kinds.VarTupleType():
            return tuple[_annotation(kind.item_type), ...]  # type: ignore[misc]
        case kinds.CollectionType():
            return _BY_KIND[type(kind)][_annotation(kind.item_type)]
    if isinstance(kind, DICTS):
        return dict[_annotation(kind.key_type), _annotation(kind.value_type)]  # type: ignore[misc]
    return getattr(kind, "cls", None) or _BY_KIND.get(type(kind), Any)


def _read_key(name: str, kind: kinds.Type, walk: _Walk) -> Any:
    members = alternatives(kind)
    if any(isinstance(each, kinds.StrType | kinds.AnyType) for each in members):
        return _read_text(_valid_unicode(name), kind)
    if not any(isinstance(each, kinds.DecimalType) for each in members):
        value = None
        try:
            value = loads(name)
            # Accept an integer key only in its canonical form, so that two strings can't denote the same key.
            if not isinstance(value, str) and (type(value) is not int or name_of(value) == name):
                return _read(value, kind, walk)
        except DuplicateName as error:
            raise given_twice(error.path) from None
        except ValueError:
            # The key may be a plain string instead of JSON, such as a date.
            if isinstance(value, list | dict) and not fits(name, kind):
                raise
    return _read(name, kind, walk)


def _read_row(value: Any, kind: Any, walk: _Walk) -> tuple[Any, ...]:
    tag = [] if getattr(kind, "tag", None) is None else [kind.tag]
    if not isinstance(value, list) or dumps(value[: len(tag)]) != dumps(tag):
        raise _WrongJsonKind
    types = [kinds.AnyType()] * len(tag) + [field.type for field in kind.fields]
    if len(value) > len(types):
        raise Mismatch(f"expected at most {len(types)} items, got {len(value)}")
    return tuple(_inside(place, _read, item, types[place], walk) for place, item in enumerate(value))


def _read_record(value: Any, kind: Any, walk: _Walk) -> Any:
    tag_field = getattr(kind, "tag_field", None)
    if not isinstance(value, dict) or (tag_field and dumps(value.get(tag_field)) != dumps(kind.tag)):
        raise _WrongJsonKind
    types = {field.encode_name: field.type for field in kind.fields}
    for name in value:
        if name not in types and name != tag_field:
            raise Mismatch(f"{kind.cls.__name__} has no field {shown(name)}; it has {', '.join(types) or 'none'}")
    fields = _Fields(
        {name: _inside(name, _read, item, types[name], walk) if name in types else item for name, item in value.items()}
    )
    if len(fields) < len(types) and not computed_fields(kind.cls) <= fields.keys() and not has_attrs(kind.cls):
        return _completed(fields, kind)
    return fields


def _completed(fields: _Fields, kind: Any) -> Any:
    """Build a dataclass object, letting its `__post_init__` set the missing fields that msgspec would require."""
    about, annotations = record_of(class_of(kind.cls)), annotations_of(kind.cls)
    [record] = records = about.make(1)
    for name in about.fields:
        if name in fields:
            about.set(records, name, [_inside(name, _made, msgspec.convert, fields[name], annotations[name])])
        elif about.has_default(name):
            _made(about.set_default, records, name)
        elif name not in computed_fields(kind.cls):
            raise Refused(f"Object missing required field {name}")
    _made(about.post_init, record)
    for name in about.fields:
        if not hasattr(record, name):
            raise Refused(f"Object missing required field {name}, which its __post_init__ doesn't set")
    return record


def _inside(step: int | str, read: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return read(*arguments)
    except Mismatch as error:
        error.where = as_step(step) + error.where
        raise


def _is_read(value: object, kind: Any) -> bool:
    try:
        _read_scalar(value, kind)
    except (_WrongJsonKind, Mismatch):
        return False
    return True
