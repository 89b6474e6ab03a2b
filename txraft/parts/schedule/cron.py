"""
Computes the times that match a cron expression, using the cronsim library.

The results depend on the library's version and on this host's time zone files, so nothing here may run in `apply`.
"""

from __future__ import annotations

import re
import zoneinfo
from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from functools import partial
from itertools import islice

from cronsim import CronSim

NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * SUN",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

_MONTHS = "JANUARY FEBRUARY MARCH APRIL MAY JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER"
_WEEKDAYS = "SUNDAY MONDAY TUESDAY WEDNESDAY THURSDAY FRIDAY SATURDAY"
_WHOLE_NAME = re.compile("|".join(f"{_MONTHS} {_WEEKDAYS}".split()))
_RANGE = re.compile(r"(?<![^,])(\w+)-(\w+)(?:/([1-9][0-9]?))?(?![^,])", re.ASCII)


def _field(first: int, last: int, names: str = "") -> dict[str, int]:
    """Map each spelling of a cron field's values, such as "1", "01" or "JAN", to its number."""
    numbers = {text: value for value in range(first, last + 1) for text in (str(value), f"{value:02}")}
    return numbers | {name[:3]: value for value, name in enumerate(names.split(), first)}


_FIELDS = (
    *(_field(0, last) for last in (59, 59, 23)),
    _field(1, 31),
    _field(1, 12, _MONTHS),
    _field(0, 6, _WEEKDAYS) | {"7": 7},
)
"""The value spellings for second, minute, hour, day, month and weekday. Sunday is both 0 and 7."""


def slots_of(cron: str, zone: str, after: datetime, now: datetime, most: int) -> tuple[list[datetime], datetime]:
    """
    Return the times that match `cron` in the interval (`after`, `now`], and the first matching time after `now`.

    Only the last `most` times of the interval are returned. All are in UTC. The cost doesn't depend on how long ago
    `after` is.

    :raises ValueError: the expression or the zone can't be used, or there is no slot after `now`.
    """
    place = _zone(zone)
    # Search backwards only to find a starting point. Around a daylight saving change, the library may give different
    # times in the two directions.
    start = after
    if next(_times(cron, after.astimezone(place)), now) < now:
        earlier = islice(_times(cron, now.astimezone(place), reverse=True), most + 1, None)
        start = max(after, next(earlier, after))
    past: list[datetime] = []
    for time in _times(cron, start.astimezone(place)):
        if time > now:
            return past[-most:], time
        # When daylight saving time ends, an hour repeats. The library may then start with a time from that hour's first
        # pass.
        if time > (past[-1] if past else after):
            past.append(time)
    raise ValueError(f"cron is {cron!r}, which matches no day of the next 50 years")


def _times(cron: str, start: datetime, reverse: bool = False) -> Iterator[datetime]:
    expression = _for_library(cron)
    try:
        times = CronSim(expression, start, reverse)
    except Exception as error:
        # Not only `CronSimError`: some odd expressions fail an assertion of the library.
        raise ValueError(
            f"cron is {cron!r}: {str(error).lower() or 'bad field'}; "
            "write minute, hour, day, month and weekday, such as '30 2 * * MON-FRI'"
        ) from None
    return (time.astimezone(UTC) for time in times)


def _for_library(cron: str) -> str:
    """Rewrite a cron expression for cronsim, which doesn't support nicknames, full names or wrap-around ranges."""
    if (nickname := cron.strip().lower()).startswith("@"):
        if nickname not in NICKNAMES:
            raise ValueError(f"cron is {cron!r}, which is unknown; use {', '.join(NICKNAMES)}, five fields, or `every`")
        return NICKNAMES[nickname]
    texts = _WHOLE_NAME.sub(lambda name: name[0][:3], cron.upper()).split()
    if len(texts) not in (5, 6):
        return cron
    fields = zip(_FIELDS[-len(texts) :], texts, strict=True)
    return " ".join(_RANGE.sub(partial(_unwrapped, values), text) for values, text in fields)


def _unwrapped(values: dict[str, int], found: re.Match[str]) -> str:
    """Turn a range that wraps around into a list, such as FRI-MON into 5,6,0,1. Return other ranges unchanged."""
    first, last = values.get(found[1]), values.get(found[2])
    if first is None or last is None or first <= last:
        return found[0]
    highest = 6 if "SUN" in values else max(values.values())
    listed = [*range(first, highest + 1), *range(min(values.values()), last + 1)]
    return ",".join(map(str, listed[:: int(found[3] or 1)]))


def _zone(name: str) -> tzinfo:
    if name.upper() == "UTC":
        return UTC
    try:
        # Some systems have this name for their own zone, which may differ between servers.
        if name == "localtime":
            raise KeyError(name)
        return zoneinfo.ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(f"zone is {name!r}, which is unknown; use a name such as 'Europe/Berlin'") from None
