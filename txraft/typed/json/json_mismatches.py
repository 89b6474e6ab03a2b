"""Errors for JSON that doesn't match a type. They say what was expected, where, and what to write instead."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from typing import Any

from msgspec import inspect as kinds

from txraft.typed.json.json_forms import (
    BYTES,
    COMPOUND,
    DICTS,
    RECORDS,
    bytes_in,
    choices_of,
    holds_secret,
    is_array,
    is_number,
    literal_in,
    readings_of,
    tag_keys_of,
)
from txraft.typed.json.json_times import TIMES, why_no_time
from txraft.typed.json.json_values import MAX_DIGITS, dumps, readable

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
_NUMBERS = kinds.IntType | kinds.FloatType | kinds.DecimalType | kinds.TimeDeltaType
_PLUS = "in a URL, + stands for a space, so write it as %2B"


class Mismatch(ValueError):
    """
    A JSON value doesn't match the expected type.

    :ivar where: the path to the mismatch within the value, such as `.items[2]`. Empty for the value itself.
    """

    def __init__(self, why: str, where: str = "") -> None:
        super().__init__(why)
        self.where = where


class Refused(Mismatch):
    """
    The JSON has the right shape for a type, but violates another rule, such as `ge=0`.

    `json_types.fits`, which checks only the shape, still returns True for such a value.
    """


def given_twice(path: Sequence[int | str]) -> Mismatch:
    """Return the error for a JSON object that has the same key twice. `path` leads to that key."""
    return Refused("it is given twice, with different values", "".join(map(as_step, path)))


def as_step(step: int | str) -> str:
    """Return an index or a key as a piece of `Mismatch.where`: `[2]`, `.name` or `["two words"]`."""
    is_field = isinstance(step, str) and step.isidentifier() and len(step) < 60
    return f".{step}" if is_field else f"[{shown(step)}]"


def shown(value: object) -> str:
    """Format a JSON value for an error message, in at most 60 characters."""
    if isinstance(value, list | dict):
        return "an array" if isinstance(value, list) else "an object"
    text = str(value) if isinstance(value, Decimal) else readable(dumps(value[:61] if type(value) is str else value))
    return text if len(text) <= 60 else f"{text[:57]}..."


def got(value: object, kind: kinds.Type) -> str:
    """Like `shown`, for a value that doesn't match the type `kind`. It isn't quoted if it may be a secret."""
    if (isinstance(value, str | Decimal) or is_number(value)) and holds_secret(kind):
        return "a text" if isinstance(value, str) else "a number"
    return shown(value)


def expected(members: Iterable[Any]) -> str:
    """Describe the JSON that these types accept, for an error message, such as "an integer or null"."""
    return " or ".join(map(_form_of, members))


def _form_of(kind: Any) -> str:
    if isinstance(kind, kinds.EnumType | kinds.LiteralType) and (choices := choices_of(kind)) is not None:
        return f"one of {', '.join(map(shown, choices[:20]))}{', ...' if choices[20:] else ''}"
    if isinstance(kind, kinds.DateTimeType | kinds.TimeType):
        day = "2030-12-31T" if isinstance(kind, kinds.DateTimeType) else ""
        return f'a time such as "{day}23:59:00{"Z" if kind.tz or (day and kind.tz is None) else ""}"'
    if isinstance(kind, BYTES):
        is_limited = kind.min_length or kind.max_length is not None
        count = f"{kind.min_length or 0} {'or more' if kind.max_length is None else f'to {kind.max_length}'} "
        return f"{count if is_limited else ''}bytes in base64"
    if isinstance(kind, RECORDS):
        tag = "" if getattr(kind, "tag", None) is None else f" with the {tag_keys_of(kind)[0]} {shown(kind.tag)}"  # type: ignore[union-attr]
        return f"{'an array' if is_array(kind) else 'an object'}{tag} ({kind.cls.__name__})"
    return next((text for classes, text in _EXPECTED if isinstance(kind, classes)), "a value that JSON doesn't have")


def cause_of(value: Any, kind: Any, is_read: Callable[[object, Any], bool]) -> str:
    """
    Return a hint for an error message about why a type rejects an almost valid value, or "" if none is needed.

    :param is_read: returns whether a type accepts a value. It is used to try corrected spellings of `value`.
    """
    if isinstance(value, dict) and getattr(kind, "tag_field", None) and not is_array(kind):
        field = tag_keys_of(kind)[0]
        return f"its {field} is {shown(value[field])}" if field in value else f"it has no member {shown(field)}"
    if isinstance(kind, kinds.TimeDeltaType) and is_number(value):
        return "a duration has at most 999,999,999 days"
    if isinstance(kind, _NUMBERS) and isinstance(value, Decimal) and value.is_finite() and not is_number(value):
        return f"a number has at most {MAX_DIGITS} digits"
    if type(value) is not str or isinstance(kind, COMPOUND):
        return ""
    if isinstance(kind, _NUMBERS) and re.fullmatch("[+-]?(?:nan|inf|infinity)", value, re.IGNORECASE):
        return "a number must be finite"
    if isinstance(kind, BYTES):
        return _why_no_bytes(value)
    if " " in value and any(is_read(each, kind) for each in readings_of("+".join(value.rsplit(" ", 1)))):
        return _PLUS
    if isinstance(kind, TIMES | kinds.DateType):
        return why_no_time(value, kind)
    if any(is_read(each, kind) for each in literal_in(value)):
        return "write it without quotes" if value.islower() or not value.isalpha() else f"write {value.lower()}"
    if isinstance(kind, kinds.EnumType) and value in kind.cls.__members__:
        return f"write the member's value, {shown(kind.cls[value].value)}, instead of its name"
    return ""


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
    return "" if (data := bytes_in(text)) is None else f"it has {len(data)} bytes"
