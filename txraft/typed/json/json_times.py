"""Accepts the time formats that other languages write by default, such as `2030-01-01 12:00+0100`."""

from __future__ import annotations

import datetime as dt
import re
from typing import Any

from msgspec import inspect as kinds

TIMES = kinds.DateTimeType | kinds.TimeType

_DAY = r"(?P<day>\d{4}-\d\d-\d\d)"
_CLOCK = (
    r"(?P<minute>\d\d:\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?"
    r"(?: ?(?P<offset>[Zz]|[+-]\d\d(?::?\d\d)?)(?:\[[\w/:+-]+\])?)?"
)
_DATETIME, _TIME = re.compile(f"{_DAY}[Tt ]{_CLOCK}", re.ASCII), re.compile(_CLOCK, re.ASCII)


def _parts(text: str, kind: Any) -> re.Match[str] | None:
    return (_TIME if isinstance(kind, kinds.TimeType) else _DATETIME).fullmatch(text)


def as_rfc_3339(text: str, kind: Any) -> str:
    """Normalize a string with a `datetime` or a `time` to RFC 3339. Return any other string unchanged."""
    if not (found := _parts(text, kind)):
        return text
    day = "" if isinstance(kind, kinds.TimeType) else f"{found['day']}T"
    # Truncate to microseconds, because msgspec would round the nanoseconds, possibly even into the next year.
    fraction = f".{found['fraction'][:6]}" if found["fraction"] else ""
    offset = found["offset"] or ""
    if len(offset) > 1:
        offset = f"{offset[:3]}:{offset[3:].lstrip(':') or '00'}"
    return f"{day}{found['minute']}:{found['second'] or '00'}{fraction}{offset}"


def why_no_time(text: str, kind: Any) -> str:
    """
    Return a hint about why a string that looks like a date or time is rejected, or "" if it doesn't look like one.
    """
    is_date, found = isinstance(kind, kinds.DateType), _parts(text, kind)
    if found and is_date:
        return "leave out the time of day"
    if not found and not re.fullmatch(_DAY, text, re.ASCII):
        return ""
    if not found and not is_date:
        return "the time of day is missing"
    if found and kind.tz is not None and kind.tz != bool(found["offset"]):
        return "add an offset, such as Z or +01:00" if kind.tz else "the type has no time zone; leave out the offset"
    try:
        if not isinstance(kind, kinds.TimeType):
            dt.date.fromisoformat(text[:10])
    except ValueError:
        return "the calendar has no such day"
    if not found or found["minute"][:2] > "23" or found["minute"][3:] > "59" or (found["second"] or "") > "59":
        return "the time must be between 00:00:00 and 23:59:59"
    if text.startswith(("0001-01-01", "9999-12-31")):
        return "on the first and the last day of the calendar, write the time in UTC, with Z"
    return "an offset lies between -23:59 and +23:59"
