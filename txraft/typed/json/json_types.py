"""
Values of a type from JSON and from texts. `docs/json.md` has the mapping.

msgspec analyses the types, checks their limits, and makes the values. Its own JSON differs from ours where it would
lose data or can't be described exactly, so `_read` first brings JSON into the form that `msgspec.convert` takes.
"""

from __future__ import annotations

import base64
import datetime as dt
import enum
import math
import re
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import msgspec
from msgspec import inspect as kinds

from txraft.typed.json.json_values import MAX_DIGITS, dumps, loads, name_of, printable, readable
from txraft.typed.values.encoding import MAX_DEPTH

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


def from_json(value: object, annotation: Any, kind: kinds.Type) -> Any:
    """
    Return the value of a type that JSON stands for.

    :param value: as from `loads`, or from another parser.
    :param kind: what `msgspec.inspect.type_info` says of the annotation.
    :raises Mismatch: it stands for none.
    """
    plain = _read(value, kind, 1)
    try:
        return msgspec.convert(plain, annotation)
    except msgspec.ValidationError as error:
        why, _, where = str(error).partition(" - at `")
        why = why.replace("`", "").replace("Expected", "expected", 1)
        raise Mismatch(printable(why), where.rpartition("$")[2].rstrip("`")) from None
    except BaseException as error:
        # A `__post_init__` may raise anything.
        raise Mismatch(printable(f"{type(error).__name__}: {error}")) from None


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
    raise Mismatch(f"expected {' or '.join(map(_expected, alternatives(kind)))}, got {_shown(value)}")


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
    if type(value) is not str or not (pattern := pattern_of(kind)) or not re.fullmatch(pattern, value):
        raise _OtherKind
    if isinstance(kind, BYTES):
        return base64.b64decode(value)
    # msgspec would round nanoseconds, even into the next year.
    return re.sub(r"(?<=:\d\d\.\d{6})\d+", "", value)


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
    if isinstance(kind, SETS) and len({*map(dumps, items)}) < len(items):
        raise Mismatch("it is a set, but has an item twice")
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
    return {
        _inside(name, _read_key, name, kind.key_type, depth): _inside(name, _read, item, kind.value_type, depth)
        for name, item in value.items()
    }


def _read_key(name: str, kind: kinds.Type, depth: int) -> Any:
    members = alternatives(kind)
    if any(isinstance(each, kinds.StrType | kinds.AnyType) for each in members):
        return _whole_text(name)
    if not any(isinstance(each, kinds.DecimalType) for each in members):
        try:
            value = loads(name)
            # One key has one name.
            if not isinstance(value, str) and (type(value) is not int or name_of(value) == name):
                return _read(value, kind, depth)
        except ValueError:
            pass  # It may be a text, such as a date.
    return _read(name, kind, depth)


def _read_row(value: Any, kind: Any, depth: int) -> tuple[Any, ...]:
    tag = [] if getattr(kind, "tag", None) is None else [kind.tag]
    if not isinstance(value, list) or dumps(value[: len(tag)]) != dumps(tag):
        raise _OtherKind
    types = [kinds.AnyType()] * len(tag) + [field.type for field in kind.fields]
    if len(value) > len(types):
        raise Mismatch(f"expected at most {len(types)} items, got {len(value)}")
    return tuple(_inside(place, _read, item, types[place], depth) for place, item in enumerate(value))


def _read_record(value: Any, kind: Any, depth: int) -> _Fields:
    tag_field = getattr(kind, "tag_field", None)
    if not isinstance(value, dict) or (tag_field and dumps(value.get(tag_field)) != dumps(kind.tag)):
        raise _OtherKind
    types = {field.encode_name: field.type for field in kind.fields}
    for name in value:
        if name not in types and name != tag_field:
            raise Mismatch(f"{kind.cls.__name__} has no field {_shown(name)}; it has {', '.join(types) or 'none'}")
    return _Fields(
        {
            name: _inside(name, _read, item, types[name], depth) if name in types else item
            for name, item in value.items()
        }
    )


def _inside(step: int | str, read: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return read(*arguments)
    except Mismatch as error:
        is_field = isinstance(step, str) and step.isidentifier() and len(step) < 60
        error.where = (f".{step}" if is_field else f"[{_shown(step)}]") + error.where
        raise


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


def _shown(value: object) -> str:
    if isinstance(value, list | dict):
        return "an array" if isinstance(value, list) else "an object"
    text = str(value) if isinstance(value, Decimal) else readable(dumps(value[:61] if type(value) is str else value))
    return text if len(text) <= 60 else f"{text[:57]}..."


# -- reading texts


def from_text(text: str, kind: kinds.Type, by_hand: bool = False) -> Any:
    """
    Return the JSON that a text from a query string or a shell stands for. The type decides: `20` may be a text.

    :param by_hand: a person has typed it. Also accept `5m`, `yes`, `None`, the name of an enum's member, a time
        without seconds, and a text without quotes where arrays or objects are possible, too.
    :raises Mismatch: the text must be JSON, and isn't.
    """
    members = [each for each in alternatives(kind) if not isinstance(each, kinds.NoneType)]
    if not is_plain(kind):
        try:
            value = loads(text)
            if not by_hand or fits(value, kind) or not fits(text, kind):
                return value
        except ValueError as error:
            if not by_hand or not any(fits(each, kind) for each in _meanings(text, members)):
                expected = " or ".join(map(_expected, members))
                raise Mismatch(f"expected {expected} as JSON, got {_shown(text)}: {error}") from None
    if any(isinstance(each, kinds.StrType) for each in members) and len(members) == 1:
        return text
    meanings = _meanings(text, members) if by_hand else [*_literal(text), text]
    return next((each for each in meanings if fits(each, kind)), meanings[0] if _NUMBER.fullmatch(text) else text)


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
        elif isinstance(each, kinds.DateTimeType | kinds.TimeType):
            found.append(re.sub(r"(^|T)(\d\d:\d\d)(?=$|[Zz+-])", r"\1\2:00", text.replace(" ", "T", 1)))
    return found


def fits(value: object, kind: kinds.Type) -> bool:
    """Return whether JSON has the form of a type. Limits such as `ge=0` don't count."""
    try:
        _read(value, kind, 1)
    except Mismatch:
        return False
    return True
