"""Defines how each Python type is represented in JSON. A `kind` is a type as `msgspec.inspect` describes it."""

from __future__ import annotations

import base64
import enum
import functools
import math
import re
from decimal import Decimal
from typing import Any

from msgspec import inspect as kinds

from txraft.typed.json.json_values import MAX_DIGITS
from txraft.typed.values.encoding import nodes_in
from txraft.typed.values.forms import mark_of
from txraft.typed.values.generics import class_of
from txraft.typed.values.texts import Text, text_of
from txraft.util.fields import is_validated

_LEAP_YEAR = "(?:[0-9]{2}(?:0[48]|[2468][048]|[13579][26])|(?:0[48]|[2468][048]|[13579][26])00)"
_YEAR = "(?:[1-9][0-9]{3}|0[1-9][0-9]{2}|00[1-9][0-9]|000[1-9])"
_DAY = "(?:(?:0[1-9]|1[0-2])-(?:0[1-9]|1[0-9]|2[0-8])|(?:0[13-9]|1[0-2])-(?:29|30)|(?:0[13578]|1[02])-31)"
_DATE = f"(?:{_YEAR}-{_DAY}|{_LEAP_YEAR}-02-29)"
_TIME = r"(?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](?:\.[0-9]{1,9})?"
_OFFSETS = {True: "(?:[Zz]|[+-](?:[01][0-9]|2[0-3]):[0-5][0-9])", False: ""}
# With a UTC offset, times on these two days may fall outside Python's range when converted to UTC.
_IN_RANGE = "(?!(?:0001-01-01|9999-12-31).*[+-])"
_BASE64 = "[A-Za-z0-9+/]"

NUMBER = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,4})?")

MAX_SECONDS = 86400 * 999_999_999
"""The magnitude limit of a `timedelta`, in seconds."""

BYTES = kinds.BytesType | kinds.ByteArrayType | kinds.MemoryViewType
SETS = kinds.SetType | kinds.FrozenSetType
RECORDS = kinds.StructType | kinds.DataclassType | kinds.TypedDictType | kinds.NamedTupleType
DICTS = (kinds.DictType, getattr(kinds, "FrozenDictType", kinds.DictType))
COMPOUND = (RECORDS, *DICTS, kinds.CollectionType, kinds.TupleType, kinds.AnyType)


def alternatives(kind: Any) -> list[Any]:
    """Return the members of a union, or a list with just the type itself, with `Annotated` metadata removed."""
    while type(kind) is kinds.Metadata:
        kind = kind.type
    return [one for each in kind.types for one in alternatives(each)] if type(kind) is kinds.UnionType else [kind]


def texts_of(kind: Any) -> list[Text]:
    """Return the addresses, URLs and secrets among the members of a union, or the type itself if it is one."""
    if type(kind) is kinds.UnionType:
        return [text for each in kind.types for text in texts_of(each)]
    if type(kind) is not kinds.Metadata:
        return []
    return [text] if (text := text_of(mark_of(kind))) else texts_of(kind.type)


def holds_secret(kind: kinds.Type) -> bool:
    """Return whether a type has a `SecretStr` or a `SecretBytes` at any depth, so no message may quote its values."""
    return any(text.is_secret for each in nodes_in(kind) for text in texts_of(each))


def model_of(kind: Any) -> Any:
    """Return the pydantic model or dataclass that a type is, or None."""
    return _as_model(kind.cls) if type(kind) in (kinds.StructType, kinds.DataclassType) else None


@functools.cache
def _as_model(annotation: Any) -> Any:
    return cls if is_validated(cls := class_of(annotation)) else None


def tag_keys_of(kind: Any) -> list[str]:
    """Return the keys under which an argument may have the tag of a union's member. The first is the usual one."""
    if (model := model_of(kind)) is None:
        return [kind.tag_field]
    alias = model.__pydantic_fields__[kind.tag_field].validation_alias
    return [*(each for each in getattr(alias, "choices", [alias]) if isinstance(each, str)), kind.tag_field]


def is_plain(kind: kinds.Type) -> bool:
    """Return whether all values of a type are JSON scalars. In a query string, such a value needs no quotes."""
    return not any(isinstance(each, COMPOUND) for each in alternatives(kind))


def is_array(kind: Any) -> bool:
    """Return whether a record type is written as a JSON array, as a named tuple or an `array_like` struct is."""
    return isinstance(kind, kinds.NamedTupleType) or getattr(kind, "array_like", False)


def choices_of(kind: Any) -> list[Any] | None:
    """Return the values of an enum or a literal type, or None for a `Flag`, whose members can be combined."""
    if isinstance(kind, kinds.LiteralType):
        return [*kind.values]
    return None if issubclass(kind.cls, enum.Flag) else [member.value for member in kind.cls]


def pattern_of(kind: Any) -> str:
    """Return the regular expression for a type with a formatted JSON string, such as a date, or "" for other types."""
    offset = _OFFSETS.get(getattr(kind, "tz", False), f"{_OFFSETS[True]}?")
    match type(kind):
        case kinds.DateTimeType:
            return f"{_IN_RANGE}{_DATE}[Tt]{_TIME}{offset}"
        case kinds.TimeType:
            return _TIME + offset
        case kinds.DateType:
            return _DATE
        case kinds.UUIDType:
            return "[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"
        case kinds.DecimalType:
            return r"[+-]?[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]{1,3})?"
    return _base64_pattern(kind.min_length or 0, kind.max_length) if isinstance(kind, BYTES) else ""


def bytes_in(text: str, least: int = 0, most: int | None = None) -> bytes | None:
    """Decode `least` to `most` bytes in base64 with padding, or return None for any other text."""
    try:
        data = base64.b64decode(text, validate=True)
    except ValueError:
        return None
    # Python accepts some surplus padding.
    is_padded = len(text) == (len(data) + 2) // 3 * 4
    return data if is_padded and least <= len(data) and (most is None or len(data) <= most) else None


def _base64_pattern(least: int, most: int | None) -> str:
    """Return the texts that `bytes_in` accepts as a regular expression, for schemas. Matching it is much slower."""
    forms = []
    for rest, end in enumerate(["", f"{_BASE64}{{2}}==", f"{_BASE64}{{3}}="]):
        low, high = max(0, -((rest - least) // 3)), None if most is None else (most - rest) // 3
        if high is None or low <= high:
            forms.append(f"(?:{_BASE64}{{4}}){{{low},{'' if high is None else high}}}{end}")
    return f"(?:{'|'.join(forms)})"


def is_number(value: object) -> bool:
    """Return whether a parsed JSON value is a finite number of acceptable length. A `bool` doesn't count."""
    if type(value) is Decimal:
        return value.is_finite() and abs(value.adjusted()) < MAX_DIGITS
    return type(value) is int or (type(value) is float and math.isfinite(value))


def readings_of(text: str) -> list[Any]:
    """
    Return the JSON values that an unquoted string may mean, the most likely first: `20` may be 20 or "20".

    The string comes before None, because `null` is also valid base64 for `bytes`.
    """
    return [*literal_in(text), text, *([None] if text in ("null", "None") else [])]


def literal_in(text: str) -> list[Any]:
    """Parse a string as a number or a boolean. Return a list with that value, or an empty list."""
    if NUMBER.fullmatch(text) and len(text) <= MAX_DIGITS:
        return [int(text) if text.lstrip("+-").isdigit() else Decimal(text)]
    # Also accept the capitalized forms, which `requests` and `urlencode` write.
    return [text in ("true", "True")] if text in ("true", "false", "True", "False") else []
