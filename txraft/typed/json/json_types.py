"""
Values of a type from JSON and from texts. `docs/json.md` has the mapping.

msgspec analyses the types, checks their limits, and makes the values. Its own JSON differs from ours where it would
lose data or can't be described exactly, so `_read` first brings JSON into the form that `msgspec.convert` takes.
"""

from __future__ import annotations

import base64
import contextlib
import datetime as dt
import enum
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
from txraft.typed.json.json_times import TIMES, as_rfc_3339, why_no_time
from txraft.typed.json.json_values import MAX_DIGITS, dumps, loads, name_of, printable, readable
from txraft.typed.values.encoding import MAX_DEPTH
from txraft.typed.values.generics import class_of
from txraft.typed.values.records import record_of
from txraft.typed.values.stand_ins import Source, convert, has_attrs
from txraft.typed.values.types import is_inexact
from txraft.util.duplicates import DuplicateName

_LEAP_YEAR = "(?:[0-9]{2}(?:0[48]|[2468][048]|[13579][26])|(?:0[48]|[2468][048]|[13579][26])00)"
_YEAR = "(?:[1-9][0-9]{3}|0[1-9][0-9]{2}|00[1-9][0-9]|000[1-9])"
_DAY = "(?:(?:0[1-9]|1[0-2])-(?:0[1-9]|1[0-9]|2[0-8])|(?:0[13-9]|1[0-2])-(?:29|30)|(?:0[13578]|1[02])-31)"
_DATE = f"(?:{_YEAR}-{_DAY}|{_LEAP_YEAR}-02-29)"
_TIME = r"(?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](?:\.[0-9]{1,9})?"
_OFFSETS = {True: "(?:[Zz]|[+-](?:[01][0-9]|2[0-3]):[0-5][0-9])", False: ""}
# With an offset, these two days may lie outside of what Python has in UTC.
_IN_RANGE = "(?!(?:0001-01-01|9999-12-31).*[+-])"
_BASE64 = "[A-Za-z0-9+/]"
_NUMBER = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,4})?")
_UNITS: dict[str, Any] = {"ms": Decimal("0.001"), "s": 1, "m": 60, "h": 3600, "d": 86400}
_SPAN = r"([0-9]{1,15}(?:\.[0-9]{1,9})?)(ms|s|m|h|d)"

MAX_SECONDS = 86400 * 999_999_999
"""The longest `timedelta`."""

BYTES = kinds.BytesType | kinds.ByteArrayType | kinds.MemoryViewType
SETS = kinds.SetType | kinds.FrozenSetType
RECORDS = kinds.StructType | kinds.DataclassType | kinds.TypedDictType | kinds.NamedTupleType
DICTS = (kinds.DictType, getattr(kinds, "FrozenDictType", kinds.DictType))
_COMPOUND = (RECORDS, *DICTS, kinds.CollectionType, kinds.TupleType, kinds.AnyType)


class Mismatch(ValueError):
    """
    JSON doesn't fit a type.

    :ivar where: the place inside of the value, such as `.items[2]`. Empty for the value itself.
    """

    def __init__(self, why: str, where: str = "") -> None:
        super().__init__(why)
        self.where = where


class _Refused(Mismatch):
    """The JSON has the form of a type, but breaks another rule. So `fits` still says that it is meant for that type."""


def given_twice(path: Sequence[int | str]) -> Mismatch:
    """Return the error for a `DuplicateName` at this place."""
    return _Refused("it is given twice, with different values", "".join(map(_step, path)))


def from_json(value: object, annotation: Any, kind: kinds.Type) -> Any:
    """
    Return the value of a type that JSON stands for.

    :param value: as from `loads`, or from another parser.
    :param kind: what `msgspec.inspect.type_info` says of the annotation.
    :raises Mismatch: the JSON doesn't fit the type.
    """
    return _made(convert, _read(value, kind, 1), annotation, Source.JSON)


def _made(make: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function that makes values, and so runs the user's code."""
    try:
        return make(*arguments)
    except msgspec.ValidationError as error:
        why, _, where = str(error).partition(" - at `")
        why = why.replace("`", "").replace("Expected", "expected", 1)
        step = re.fullmatch(r"expected float that's a multiple of (\d+\.\d+)", why)
        if step and is_inexact(float(step[1])):
            why += f"; no float is exactly {step[1]}, so the class should use a Decimal or an int instead"
        raise _Refused(printable(why), where.rpartition("$")[2].rstrip("`")) from None
    except BaseException as error:
        # A `__post_init__` may raise anything.
        raise _Refused(printable(f"{type(error).__name__}: {error}")) from None


def alternatives(kind: Any) -> list[Any]:
    """Return the members of a union, or else the type itself, without their metadata."""
    while isinstance(kind, kinds.Metadata):
        kind = kind.type
    return [one for each in kind.types for one in alternatives(each)] if isinstance(kind, kinds.UnionType) else [kind]


def is_plain(kind: kinds.Type) -> bool:
    """Return whether no value of a type is an array or an object. Its text in a query string needs no quotes then."""
    return not any(isinstance(each, _COMPOUND) for each in alternatives(kind))


def is_array(kind: Any) -> bool:
    """Return whether a record is an array in JSON."""
    return isinstance(kind, kinds.NamedTupleType) or getattr(kind, "array_like", False)


def choices_of(kind: Any) -> list[Any] | None:
    """Return the values of an enum or a literal. None for flags, whose members can be combined."""
    if isinstance(kind, kinds.LiteralType):
        return [*kind.values]
    return None if issubclass(kind.cls, enum.Flag) else [member.value for member in kind.cls]


def pattern_of(kind: Any) -> str:
    """Return the regular expression for a type that is a text in JSON. Empty for other types, and for `str`."""
    offset = _OFFSETS.get(getattr(kind, "tz", False), f"{_OFFSETS[True]}?")
    match kind:
        case kinds.DateTimeType():
            return f"{_IN_RANGE}{_DATE}[Tt]{_TIME}{offset}"
        case kinds.TimeType():
            return _TIME + offset
        case kinds.DateType():
            return _DATE
        case kinds.UUIDType():
            return "[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"
        case kinds.DecimalType():
            return r"[+-]?[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]{1,3})?"
    return _base64_pattern(kind.min_length or 0, kind.max_length) if isinstance(kind, BYTES) else ""


def _base64_pattern(least: int, most: int | None) -> str:
    forms = []
    for rest, end in enumerate(["", f"{_BASE64}{{2}}==", f"{_BASE64}{{3}}="]):
        low, high = max(0, -((rest - least) // 3)), None if most is None else (most - rest) // 3
        if high is None or low <= high:
            forms.append(f"(?:{_BASE64}{{4}}){{{low},{'' if high is None else high}}}{end}")
    return f"(?:{'|'.join(forms)})"


# -- reading JSON


class _Fields(dict[str, Any]):
    """The fields of a record. It is hashable, since the record may be a key."""

    __hash__ = object.__hash__  # type: ignore[assignment]


class _OtherKind(Exception):
    """The value isn't meant for this type, but maybe for another member of a union."""


def _read(value: Any, kind: kinds.Type, depth: int) -> Any:
    if depth >= MAX_DEPTH and isinstance(value, list | dict):
        raise Mismatch(f"it is nested in more than {MAX_DEPTH} levels")
    members = alternatives(kind)
    if len(members) > 1:
        exact = kinds.IntType if type(value) is int else kinds.FloatType
        members.sort(key=lambda each: (not isinstance(each, exact), isinstance(each, _LAST)))
    for each in members:
        try:
            if isinstance(each, _COMPOUND):
                return _read_compound(value, each, depth + 1)
            return _read_scalar(value, each)
        except _OtherKind:
            continue
    cause = next((f"; {cause}" for each in members if (cause := _cause(value, each))), "")
    raise Mismatch(f"expected {' or '.join(map(_expected, alternatives(kind)))}, got {_shown(value)}{cause}")


_LAST = kinds.TimeDeltaType | kinds.DecimalType


def _read_scalar(value: Any, kind: Any) -> Any:
    match kind:
        case kinds.StrType() if type(value) is str:
            return _whole_text(value)
        case kinds.NoneType() if value is None:
            return None
        case kinds.BoolType() if type(value) is bool:
            return value
        case kinds.IntType():
            return _integer(value)
        case kinds.FloatType() if _is_number(value):
            return _float(value)
        case kinds.DecimalType() if _is_number(value):
            return Decimal(repr(value) if type(value) is float else value)
        case kinds.TimeDeltaType() if _is_number(value) and -MAX_SECONDS <= value <= MAX_SECONDS:
            return dt.timedelta(microseconds=round(Decimal(value) * 1_000_000))
        case kinds.EnumType() | kinds.LiteralType():
            value, choices = _integer(value) if _is_number(value) else value, choices_of(kind)
            if type(value) is int if choices is None else (type(value), value) in [(type(it), it) for it in choices]:
                return value
        case kinds.DateTimeType() | kinds.TimeType() if type(value) is str:
            value = as_rfc_3339(value, kind)
    if type(value) is not str or not (pattern := pattern_of(kind)) or not re.fullmatch(pattern, value):
        raise _OtherKind
    return base64.b64decode(value) if isinstance(kind, BYTES) else value


def _is_number(value: object) -> bool:
    if type(value) is Decimal:
        return value.is_finite() and abs(value.adjusted()) < MAX_DIGITS
    return type(value) is int or (type(value) is float and math.isfinite(value))


def _integer(value: Any) -> int:
    # In JSON Schema, 5.0 is an integer.
    if not _is_number(value) or value != int(value):
        raise _OtherKind
    return int(value)


def _float(value: Any) -> float:
    number = float(Decimal(value))
    if not math.isfinite(number):
        raise Mismatch(f"{_shown(value)} is too large for a float")
    return number


def _whole_text(text: str) -> str:
    try:
        text.isascii() or text.encode()
    except UnicodeError:
        raise Mismatch("the text isn't valid Unicode") from None
    return text


def _read_compound(value: Any, kind: Any, depth: int) -> Any:
    if isinstance(kind, kinds.AnyType):
        return _read_any(value, kind, depth)
    if isinstance(kind, RECORDS):
        return _read_row(value, kind, depth) if is_array(kind) else _read_record(value, kind, depth)
    if isinstance(kind, DICTS) and isinstance(value, dict):
        return _read_dict(value, kind, depth)
    if isinstance(kind, DICTS) or not isinstance(value, list):
        raise _OtherKind
    types = kind.item_types if isinstance(kind, kinds.TupleType) else [kind.item_type] * len(value)
    if len(types) != len(value):
        raise Mismatch(f"expected {len(types)} items, got {len(value)}")
    items = tuple(_inside(place, _read, item, types[place], depth) for place, item in enumerate(value))
    if isinstance(kind, SETS):
        if len({*map(dumps, items)}) < len(items):
            raise Mismatch("it is a set, but has an item twice")
        for first, second, are_same in _equal_keys(items, kind.item_type):
            if not are_same:
                raise _Refused(f"it differs from item {first}, but a set would keep only one of them", _step(second))
    return items


def _read_any(value: Any, kind: kinds.AnyType, depth: int) -> Any:
    if isinstance(value, list):
        return [_inside(place, _read, item, kind, depth) for place, item in enumerate(value)]
    if isinstance(value, dict):
        return {_whole_text(key): _inside(key, _read, item, kind, depth) for key, item in value.items()}
    if isinstance(value, Decimal | float):
        return _float(value)
    return _whole_text(value) if isinstance(value, str) else value


def _read_dict(value: dict[str, Any], kind: Any, depth: int) -> dict[Any, Any]:
    keys = [_inside(name, _read_key, name, kind.key_type, depth) for name in value]
    items = [_inside(name, _read, item, kind.value_type, depth) for name, item in value.items()]
    names: list[str] = []
    for first, second, are_same in _equal_keys(keys, kind.key_type):
        names = names or [*value]
        one, other = names[first], names[second]
        if not are_same:
            raise _Refused(f"it differs from the key {_shown(one)}, but a dict would keep only one", _step(other))
        if identity(value[one]) != identity(value[other]):
            both = _converted([items[first], items[second]], kind.value_type)
            if not both or identity(both[0]) != identity(both[1]):
                raise _Refused(f"it is the same key as {_shown(one)}, with another value", _step(other))
    return dict(zip(keys, items, strict=True))


def _equal_keys(keys: Sequence[Any], kind: kinds.Type) -> Iterator[tuple[int, int, bool]]:
    """
    Yield the places of two keys that are equal once they have their type, such as a UUID in upper and in lower case.

    The third item says whether the keys also have the same `identity`. `1` and `true` don't, nor do records that differ
    in a field that `==` ignores.
    """
    if len(keys) < 2:
        return
    made = keys if isinstance(kind, kinds.StrType | kinds.IntType) else _converted(keys, kind)
    places: dict[Any, int] = {}
    # If they can't be keys, `msgspec.convert` says so later.
    with contextlib.suppress(Exception):
        if len({*made}) < len(made):
            for place, key in enumerate(made):
                if (first := places.setdefault(key, place)) != place:
                    yield first, place, identity(made[first]) == identity(key)


def _converted(plain: Sequence[Any], kind: kinds.Type) -> list[Any]:
    """Convert results of `_read` to values of their type. Return an empty list if one of them is refused."""
    try:
        return [*_made(convert, plain, list[_annotation(kind)], Source.JSON)]  # type: ignore[misc]
    except Mismatch:
        return []


_CLASSES = (bool, int, float, str, bytes, bytearray, dt.datetime, dt.date, dt.time, dt.timedelta, Decimal, UUID)
_BY_KIND: dict[type, Any] = {type(kinds.type_info(each)): each for each in (*_CLASSES, None, list, set, frozenset)}


def _annotation(kind: Any) -> Any:
    """Return an annotation that makes the same values as a type, and has no limits."""
    match kind:
        case kinds.Metadata():
            return _annotation(kind.type)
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


def _read_key(name: str, kind: kinds.Type, depth: int) -> Any:
    members = alternatives(kind)
    if any(isinstance(each, kinds.StrType | kinds.AnyType) for each in members):
        return _whole_text(name)
    if not any(isinstance(each, kinds.DecimalType) for each in members):
        value = None
        try:
            value = loads(name)
            # Accept an integer key only in its usual spelling, so that two names can't mean the same key.
            if not isinstance(value, str) and (type(value) is not int or name_of(value) == name):
                return _read(value, kind, depth)
        except DuplicateName as error:
            raise given_twice(error.path) from None
        except ValueError:
            # It may be a text, such as a date.
            if isinstance(value, list | dict) and not fits(name, kind):
                raise
    return _read(name, kind, depth)


def _read_row(value: Any, kind: Any, depth: int) -> tuple[Any, ...]:
    tag = [] if getattr(kind, "tag", None) is None else [kind.tag]
    if not isinstance(value, list) or dumps(value[: len(tag)]) != dumps(tag):
        raise _OtherKind
    types = [kinds.AnyType()] * len(tag) + [field.type for field in kind.fields]
    if len(value) > len(types):
        raise Mismatch(f"expected at most {len(types)} items, got {len(value)}")
    return tuple(_inside(place, _read, item, types[place], depth) for place, item in enumerate(value))


def _read_record(value: Any, kind: Any, depth: int) -> Any:
    tag_field = getattr(kind, "tag_field", None)
    if not isinstance(value, dict) or (tag_field and dumps(value.get(tag_field)) != dumps(kind.tag)):
        raise _OtherKind
    types = {field.encode_name: field.type for field in kind.fields}
    for name in value:
        if name not in types and name != tag_field:
            raise Mismatch(f"{kind.cls.__name__} has no field {_shown(name)}; it has {', '.join(types) or 'none'}")
    fields = _Fields(
        {
            name: _inside(name, _read, item, types[name], depth) if name in types else item
            for name, item in value.items()
        }
    )
    if len(fields) < len(types) and not computed_fields(kind.cls) <= fields.keys() and not has_attrs(kind.cls):
        return _completed(fields, kind)
    return fields


def _completed(fields: _Fields, kind: Any) -> Any:
    """Return a dataclass whose `__post_init__` has set the fields that are left out. msgspec would demand them."""
    about, annotations = record_of(class_of(kind.cls)), annotations_of(kind.cls)
    [record] = records = about.make(1)
    for name in about.fields:
        if name in fields:
            about.set(records, name, [_inside(name, _made, msgspec.convert, fields[name], annotations[name])])
        elif about.has_default(name):
            _made(about.set_default, records, name)
        elif name not in computed_fields(kind.cls):
            raise _Refused(f"Object missing required field {name}")
    _made(about.post_init, record)
    for name in about.fields:
        if not hasattr(record, name):
            raise _Refused(f"Object missing required field {name}, which its __post_init__ doesn't set")
    return record


def _inside(step: int | str, read: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return read(*arguments)
    except Mismatch as error:
        error.where = _step(step) + error.where
        raise


def _step(step: int | str) -> str:
    is_field = isinstance(step, str) and step.isidentifier() and len(step) < 60
    return f".{step}" if is_field else f"[{_shown(step)}]"


_EXPECTED: tuple[tuple[Any, str], ...] = (
    (kinds.NoneType, "null"),
    (kinds.BoolType, "true or false"),
    (kinds.IntType | kinds.EnumType, "an integer"),
    (kinds.FloatType, "a number"),
    (kinds.StrType, "a text"),
    (kinds.DecimalType, 'a decimal such as "12.50"'),
    (kinds.TimeDeltaType, "a number of seconds"),
    (kinds.DateType, 'a date such as "2030-12-31"'),
    (kinds.UUIDType, "a UUID with hyphens"),
    (kinds.AnyType, "a value"),
    (DICTS, "an object"),
    (kinds.CollectionType | kinds.TupleType, "an array"),
)


def _expected(kind: Any) -> str:
    if isinstance(kind, kinds.EnumType | kinds.LiteralType) and (choices := choices_of(kind)) is not None:
        return f"one of {', '.join(map(_shown, choices[:20]))}{', ...' if choices[20:] else ''}"
    if isinstance(kind, kinds.DateTimeType | kinds.TimeType):
        day = "2030-12-31T" if isinstance(kind, kinds.DateTimeType) else ""
        return f'a time such as "{day}23:59:00{"Z" if kind.tz or (day and kind.tz is None) else ""}"'
    if isinstance(kind, BYTES):
        is_limited = kind.min_length or kind.max_length is not None
        count = f"{kind.min_length or 0} {'or more' if kind.max_length is None else f'to {kind.max_length}'} "
        return f"{count if is_limited else ''}bytes in base64"
    if isinstance(kind, RECORDS):
        tag = "" if getattr(kind, "tag", None) is None else f" with the {kind.tag_field} {_shown(kind.tag)}"  # type: ignore[union-attr]
        return f"{'an array' if is_array(kind) else 'an object'}{tag} ({kind.cls.__name__})"
    return next((text for classes, text in _EXPECTED if isinstance(kind, classes)), "a value that JSON doesn't have")


def _cause(value: Any, kind: Any) -> str:
    """Return why a value that looks like one of a type is refused. Empty if `_expected` says enough."""
    if isinstance(value, dict) and (field := getattr(kind, "tag_field", None)) and not is_array(kind):
        return f"its {field} is {_shown(value[field])}" if field in value else f"it has no member {_shown(field)}"
    if isinstance(kind, kinds.TimeDeltaType) and _is_number(value):
        return "a duration has at most 999,999,999 days"
    if isinstance(kind, _NUMBERS) and isinstance(value, Decimal) and value.is_finite() and not _is_number(value):
        return f"a number has at most {MAX_DIGITS} digits"
    if type(value) is not str or isinstance(kind, _COMPOUND):
        return ""
    if isinstance(kind, _NUMBERS) and re.fullmatch("[+-]?(?:nan|inf|infinity)", value, re.IGNORECASE):
        return "a number must be finite"
    if isinstance(kind, BYTES):
        return _why_no_bytes(value)
    if " " in value and any(_is_read(each, kind) for each in _as_text("+".join(value.rsplit(" ", 1)))):
        return _PLUS
    if isinstance(kind, TIMES | kinds.DateType):
        return why_no_time(value, kind)
    if any(_is_read(each, kind) for each in _literal(value)):
        return "write it without quotes" if value.islower() or not value.isalpha() else f"write {value.lower()}"
    if isinstance(kind, kinds.EnumType) and value in kind.cls.__members__:
        return f"write the member's value, {_shown(kind.cls[value].value)}, instead of its name"
    return ""


_NUMBERS = kinds.IntType | kinds.FloatType | kinds.DecimalType | kinds.TimeDeltaType
_PLUS = "in a URL, + stands for a space, so write it as %2B"


def _why_no_bytes(text: str) -> str:
    if not re.fullmatch(r"[\w+/= \r\n-]*", text, re.ASCII):
        return ""
    if "\n" in text:
        return "leave out the line breaks"
    if " " in text:
        return _PLUS
    if "-" in text or "_" in text:
        return "use + and / instead of - and _"
    if len(text) % 4:
        return "pad it with = to a multiple of four characters"
    return f"it has {len(text.rstrip('=')) * 3 // 4} bytes" if re.fullmatch(_base64_pattern(0, None), text) else ""


def _is_read(value: object, kind: Any) -> bool:
    try:
        _read_scalar(value, kind)
    except (_OtherKind, Mismatch):
        return False
    return True


def _shown(value: object) -> str:
    if isinstance(value, list | dict):
        return "an array" if isinstance(value, list) else "an object"
    text = str(value) if isinstance(value, Decimal) else readable(dumps(value[:61] if type(value) is str else value))
    return text if len(text) <= 60 else f"{text[:57]}..."


# -- reading texts


def from_text(text: str, kind: kinds.Type, by_hand: bool = False) -> Any:
    """
    Return the JSON that a text from a query string or a shell stands for. The type decides: `20` may be a text.

    :param by_hand: a person has typed it. Also accept `5m`, `yes`, the name of an enum's member, and a text
        without quotes where arrays or objects are possible, too.
    :raises Mismatch: the text must be JSON, and isn't.
    """
    members = [each for each in alternatives(kind) if not isinstance(each, kinds.NoneType)]
    if not is_plain(kind):
        try:
            value = loads(text[1:] if text[:1] == "\ufeff" and not fits(text, kind) else text)
            if not by_hand or fits(value, kind) or not fits(text, kind):
                return value
        except DuplicateName as error:
            raise given_twice(error.path) from None
        except ValueError as error:
            if not by_hand or not any(fits(each, kind) for each in _meanings(text, members)):
                expected = " or ".join(map(_expected, members))
                raise Mismatch(f"expected {expected} as JSON, got {_shown(text)}: {error}") from None
    if any(isinstance(each, kinds.StrType) for each in members) and len(members) == 1:
        return text
    meanings = _meanings(text, members) if by_hand else _as_text(text)
    return next((each for each in meanings if fits(each, kind)), meanings[0] if _NUMBER.fullmatch(text) else text)


def _as_text(text: str) -> list[Any]:
    """Return what a program may mean by a text, the most likely first. For `bytes`, `null` is base64."""
    return [*_literal(text), text, *([None] if text in ("null", "None") else [])]


def _literal(text: str) -> list[Any]:
    """Return the number or the boolean that a text looks like, if any."""
    if _NUMBER.fullmatch(text) and len(text) <= MAX_DIGITS:
        return [int(text) if text.lstrip("+-").isdigit() else Decimal(text)]
    # With a capital, as `requests` and `urlencode` write them.
    return [text in ("true", "True")] if text in ("true", "false", "True", "False") else []


def _meanings(text: str, members: list[Any]) -> list[Any]:
    """Return what a person may mean by a text, the most likely first."""
    found = [*_literal(text), text]
    words = {"true": True, "yes": True, "false": False, "no": False, "null": None, "none": None}
    found += [words[text.lower()]] if text.lower() in words else []
    for each in members:
        if isinstance(each, kinds.EnumType) and text in each.cls.__members__:
            found.append(each.cls[text].value)
        elif isinstance(each, kinds.TimeDeltaType) and re.fullmatch(f"-?(?:{_SPAN})+", text):
            seconds = sum(Decimal(count) * _UNITS[unit] for count, unit in re.findall(_SPAN, text))
            found.append(-seconds if text.startswith("-") else seconds)
    return found


def fits(value: object, kind: kinds.Type) -> bool:
    """Return whether JSON has the form of a type. Limits such as `ge=0` don't count."""
    try:
        _read(value, kind, 1)
    except Mismatch as error:
        return isinstance(error, _Refused)
    return True
