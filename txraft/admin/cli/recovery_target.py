"""Parses a recovery target, as in `--before`: a log index, an age, or a time. A time without a zone is local."""

from __future__ import annotations

import re
import time
import zoneinfo
from datetime import UTC, datetime, timedelta, timezone, tzinfo

import attrs

from txraft.admin.cli.mistakes import checking_argument
from txraft.admin.tables import timestamp
from txraft.util.durations import UNITS_MS

EXAMPLES = "51234, 1h, '10 minutes ago', 12:00, 'yesterday 14:30' or 2030-01-01T12:00:00Z"

_INDEX = re.compile(r"\d+|\d{1,3}(?:[,_]\d{3})+", re.ASCII)
_AMOUNT = re.compile(rf"(\d+(?:\.\d+)?|an? ) ?({'|'.join(UNITS_MS)})(?![a-z])(?:,? (?:and )?)?", re.ASCII)
_MONTHS = "january february march april may june july august september october november december"
_WEEKDAYS = "monday tuesday wednesday thursday friday saturday sunday"
_NUMBERS = {
    name[:length]: number
    for names in (_MONTHS, _WEEKDAYS)
    for number, name in enumerate(names.split(), 1)
    for length in (3, 4, None)
}
_MONTH, _WEEKDAY = ("|".join(name for name in _NUMBERS if name in names) for names in (_MONTHS, _WEEKDAYS))
_PIECES = (
    r"\b(?P<place>[a-z]+/[a-z][\w/+-]*)",
    r"\b(?P<year>\d{4})[-/.](?P<month>\d\d?)[-/.](?P<day>\d\d?)(?:t|_|\b)",
    r"\b(?P<day>\d\d?)\.(?P<month>\d\d?)\.(?P<year>\d{4})\b",
    rf"(?<![\w:.+-])(?P<day>\d\d?)(?:st|nd|rd|th|\.)?[-/ ](?P<month>{_MONTH})\b(?:[-/](?P<year>\d{{4}})\b:?|\.)?",
    rf"\b(?P<month>{_MONTH})\.? (?P<day>\d\d?)(?:st|nd|rd|th)?(?![\w:])",
    r"(?<![\w:+-])(?P<hour>\d\d?)(?=:| ?[ap]\.?m)"
    r"(?::(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?(?: ?(?P<half>[ap])\.?m\.?)?(?!\d)",
    # Go, Java and JavaScript add the zone's name to the offset.
    r"(?<!\w)(?P<offset>(?:utc|gmt)?[-+]\d\d?(?::?[0-5]\d)?|z|utc|gmt)\b(?: [a-z]{2,3}t$|[ \[]utc| \([a-z ]+\))?",
    r"\b(?P<year>\d{4})\b",
    rf"\b(?P<weekday>today|yesterday|{_WEEKDAY})\b",
    rf"\b(?!{_MONTH}|last|next)(?P<abbreviation>[a-z]{{3,5}})\b",
)
"""
A pattern for each component of a date and time, such as the day or the zone.

Programs print the components in any order, so each pattern in turn extracts and removes its component from the text.
"""
_ABBREVIATED = "Europe/London Europe/Paris Europe/Athens America/New_York America/Denver America/Los_Angeles Asia/Tokyo"
"""
The time zones whose abbreviations are accepted on any host. Other abbreviations, such as CST and IST, are ambiguous.
"""
_COMPACT = re.compile(r"^(\d{4})(\d\d)(\d\d)t(\d\d)(\d\d)(\d\d)")


@attrs.frozen
class RecoveryTarget:
    """A position in the log, given as an index or as a time in ms since 1970. `text` is what the user typed."""

    text: str
    index: int | None = None
    time_ms: int | None = None

    def reading(self, option: str) -> str:
        """Return the sentence that tells the user how the value of an option, such as "--since", was understood."""
        if self.time_ms is None:
            return f"{option} {self.text} means entry {self.index}."
        local, utc = show_local(self.time_ms), timestamp(self.time_ms, UTC)
        return f"{option} {self.text} means {local}{'' if local == utc else f', which is {utc}'}."


def show_local(time_ms: int) -> str:
    """Format a time in this host's zone, such as `2030-01-01T13:00:00.000+01:00`. `parse_target` accepts the result."""
    return timestamp(time_ms, None)


def target_argument(text: str) -> RecoveryTarget:
    """An argparse type: parse the value of an option such as `--before`. An age counts back from now."""
    with checking_argument(repr(text)):
        return parse_target(text, time.time())


def parse_target(text: str, now_s: float) -> RecoveryTarget:
    """
    Parse a log index, an age such as "1h", or a time. A time without a date means its most recent occurrence.

    :param now_s: the current time, in seconds since 1970.
    :raises ValueError: `text` is none of these, or is ambiguous. The message is phrased to be printed after `text`.
    """
    text = " ".join(text.split())
    if _INDEX.fullmatch(text):
        index = int(re.sub("[,_]", "", text)[:40])
        if not 0 < index < 1 << 63:
            raise ValueError("is not the index of an entry; use a number from 1, as `raftctl log` prints it")
        return RecoveryTarget(text, index=index)
    seconds = _seconds(text.lower().strip("'\"`").replace("\N{MINUS SIGN}", "-").replace("noon", "12pm"), now_s)
    if not 0 <= seconds < 32_503_680_000:
        raise ValueError("is not between the years 1970 and 3000")
    return RecoveryTarget(text, time_ms=round(seconds * 1000))


def _seconds(text: str, now_s: float) -> float:
    if text == "now":
        return now_s
    if re.fullmatch(r"@\d+(\.\d+)?", text):
        return float(text[1:])
    age = text.removeprefix("-").removesuffix(" ago")
    if age and not _AMOUNT.sub("", age):
        amounts = [(1 if count[0] == "a" else float(count), unit) for count, unit in _AMOUNT.findall(age)]
        return now_s - sum(count * (UNITS_MS[unit] / 1000) for count, unit in amounts)
    found = _pieces_of(_COMPACT.sub(r"\1-\2-\3t\4:\5:\6", text))
    offset, name = _offset(found["offset"]) if "offset" in found else None, found.get("abbreviation", "")
    for zone in _zones(found.get("place", ""), offset, name):
        try:
            when = _to_datetime(found, datetime.fromtimestamp(now_s, zone))
            # In some zones, the clocks change at midnight. A date without an hour is still unambiguous.
            first, second = when.timestamp(), when.replace(fold="hour" in found).timestamp()
            meant = [datetime.fromtimestamp(each, UTC).astimezone(zone) for each in sorted({first, second})]
        except (ValueError, OverflowError) as error:
            raise ValueError(f"is not a time: {error}") from None
        meant = [each for each in meant if offset in (None, each.utcoffset()) and name in ("", f"{each:%Z}".lower())]
        if len(meant) > 1 or (meant and first > second):
            choices = " or ".join(timestamp(round(each * 1000), zone) for each in sorted((first, second)))
            raise ValueError(
                f"{'occurs twice' if first < second else 'is skipped'} when the clocks change; write {choices}"
            )
        if meant:
            return meant[0].timestamp()
    raise ValueError(
        "has a time zone that is unknown, ambiguous, or not in use on that day; write an offset such as +01:00, or a "
        "name such as Europe/Paris"
    )


def _pieces_of(text: str) -> dict[str, str]:
    """Split a date and time into its components, keyed by the group names in `_PIECES`."""
    found: dict[str, str] = {}
    for pattern in _PIECES:
        if (piece := re.search(pattern, text, re.ASCII)) and found.keys().isdisjoint(piece.groupdict()):
            found |= {name: value for name, value in piece.groupdict().items() if value}
            text = f"{text[: piece.start()]} {text[piece.end() :]}"
    is_whole = "day" in found or ("year" not in found and ("hour" in found or "weekday" in found))
    if not is_whole or re.sub(r"\b(at|on)\b|[][ ,@()]", "", text):
        raise ValueError(f"is neither an index nor a time; write it like {EXAMPLES}")
    return found


def _offset(text: str) -> timedelta:
    """Parse "utc", or an offset such as "+01:00"."""
    offset = re.search(r"([-+])(\d\d??):?(\d\d)?$", text)
    if offset is None:
        return timedelta()
    if int(offset[2]) > 23:
        raise ValueError("has an offset of a day or more; write one like +01:00")
    return int(offset[1] + "1") * timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0))


def _zones(place: str, offset: timedelta | None, abbreviation: str) -> list[tzinfo | None]:
    """Return the time zones that the user may mean, the likeliest first. None is this host's zone."""
    if not place and not abbreviation:
        return [None if offset is None else timezone(offset)]
    wanted = (place or _ABBREVIATED).lower().split()
    zones = [zoneinfo.ZoneInfo(each) for each in sorted(zoneinfo.available_timezones()) if each.lower() in wanted]
    return [*zones] if place else [None, *zones]


def _to_datetime(found: dict[str, str], now: datetime) -> datetime:
    """
    Build a datetime in the zone of `now` from the parsed components. Without a year or day, use the most recent match.
    """
    hour, minute, second = (int(found.get(name, 0)) for name in ("hour", "minute", "second"))
    if "half" in found:
        if not 1 <= hour <= 12:
            raise ValueError("with am or pm, the hour must be in 1..12")
        hour = hour % 12 + 12 * (found["half"] == "p")
    # Truncate to whole milliseconds, like the timestamps in the log.
    microsecond, weekday = int(f"{found.get('fraction', '')}000"[:3]) * 1000, found.get("weekday")
    when = now.replace(hour=hour, minute=minute, second=second, microsecond=microsecond, fold=0)
    if "day" in found:
        month, day = _NUMBERS.get(found["month"]) or int(found["month"]), int(found["day"])
        when = when.replace(int(found.get("year", now.year - ((month, day) > (now.month, now.day)))), month, day)
        if weekday and _NUMBERS.get(weekday) != when.isoweekday():
            raise ValueError(f"{when:%Y-%m-%d is a %A}")
        return when
    if weekday in ("today", "yesterday"):
        return when - timedelta(days=weekday == "yesterday")
    when -= timedelta(days=when.timestamp() > now.timestamp())
    return when - timedelta(days=(when.isoweekday() - _NUMBERS[weekday]) % 7 if weekday else 0)
