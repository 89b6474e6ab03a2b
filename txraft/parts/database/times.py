"""Reads the dates and times that `raftctl import` accepts. msgspec itself knows only RFC 3339 and Unix times."""

from __future__ import annotations

import datetime as dt
import re

FIRST_JULIAN_DAY, LAST_JULIAN_DAY = 1_721_426, 5_373_484
"""The numbers that are Julian days: the years 1 to 9999. As Unix times, they would all be in early 1970."""
FIRST_UNIX_S, LAST_UNIX_S, DAY_S = -62_135_596_800, 253_402_300_799, 86_400

_EPOCH, _EPOCH_JULIAN_DAY = dt.datetime(1970, 1, 1, tzinfo=dt.UTC), 2_440_587.5
_ISO = re.compile(r"(\d{4}-\d\d-\d\d)?[T ]?(?:(\d\d:\d\d)(:\d\d(?:\.\d+)?)?(?:(Z)| ?([-+]\d\d):?(\d\d)?)?)?", re.A)


def in_rfc_3339(value: object, kind: str) -> object:
    """Respell a stored value for a field of the `kind` "date", "time" or "datetime". Anything unknown is unchanged."""
    if isinstance(value, str) and (found := _ISO.fullmatch(value)):
        day, minutes, seconds, utc, offset, offset_minutes = found.groups()
        # msgspec would round up to the next second, and .NET's last time to the year 10000.
        seconds = seconds[:10] if seconds and seconds.startswith(":59.999999") else seconds
        zone = f"{offset}:{offset_minutes or '00'}" if offset else utc or ""
        if kind == "datetime" and day:
            return f"{day}T{minutes or '00:00'}{seconds or ':00'}{zone}"
        return f"{minutes}{seconds or ':00'}{zone}" if kind == "time" and minutes and not day else value
    if not isinstance(value, int | float) or not FIRST_UNIX_S <= value <= LAST_UNIX_S:
        return value
    if kind == "time":
        return (_EPOCH + dt.timedelta(seconds=value)).time().isoformat() if 0 <= value < DAY_S else value
    if FIRST_JULIAN_DAY <= value <= LAST_JULIAN_DAY:
        # Like SQLite, round to milliseconds, because the float isn't more precise.
        since = dt.timedelta(milliseconds=round((value - _EPOCH_JULIAN_DAY) * DAY_S * 1000))
    else:
        since = dt.timedelta(seconds=value)
    return ((_EPOCH + since).date() if kind == "date" else _EPOCH + since).isoformat()
