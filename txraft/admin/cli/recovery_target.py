"""Parses a recovery target, as in `--before`: a log index, an age, or a time. A time without a zone is local."""

from __future__ import annotations

import re
import time
import zoneinfo
from datetime import UTC, datetime, timedelta, tzinfo

import attrs

from txraft.admin.cli.mistakes import checking_argument
from txraft.admin.tables import timestamp
from txraft.util.durations import parse_duration

EXAMPLES = "51234, 1h, '10 minutes ago', 12:00, 'yesterday 14:30' or 2030-01-01T12:00:00Z"

_INDEX = re.compile(r"\d+|\d{1,3}(?:[,_]\d{3})+", re.ASCII)
_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
# `fromisoformat` alone would read "12.30" as noon, and "2030-01-01+05:00" as five in the morning.
_TIME = re.compile(
    rf"(?:(?P<date>\d{{4}}-\d\d-\d\d)|(?P<day>today|yesterday|{'|'.join(_WEEKDAYS)}))?[ t]?"
    r"(?:(?P<hour>[01]?\d|2[0-3])(?=:| ?[ap]m\b)(?P<rest>:\d\d(?::\d\d(?:[.,]\d+)?)?)? ?(?P<half>[ap]m\b)?"
    r" ?(?P<offset>z|[-+]\d\d(?::?[0-5]\d)?)?)?"
    r"(?(offset)| ?(?P<place>utc|gmt|[a-z]+/[\w/+-]+)?)",
    re.ASCII,
)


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
    seconds = _seconds(text.lower(), now_s)
    if not 0 <= seconds < 32_503_680_000:
        raise ValueError("is not between the years 1970 and 3000")
    return RecoveryTarget(text, time_ms=round(seconds * 1000))


def _seconds(text: str, now_s: float) -> float:
    if text == "now":
        return now_s
    if re.fullmatch(r"@\d+(\.\d+)?", text):
        return float(text[1:])
    # Remove the spaces around units, as in "3 h 20 min ago", but never between digits.
    age_s = parse_duration(re.sub(r" (?=[a-z])|(?<=[a-z]) ", "", text.removesuffix(" ago")))
    if age_s is not None:
        return now_s - float(age_s)
    found = _TIME.fullmatch(text)
    if not found or not (found["date"] or found["day"] or found["hour"]):
        raise ValueError(f"is neither an index nor a time; write it like {EXAMPLES}")
    try:
        zone = _zone(found)
        when = _to_datetime(found, datetime.fromtimestamp(now_s, zone))
        # In some zones, the clocks change at midnight. A date without an hour is still unambiguous.
        first, second = when.timestamp(), when.replace(fold=bool(found["hour"])).timestamp()
    except (ValueError, OverflowError) as error:
        raise ValueError(f"is not a time ({error}); write it like {EXAMPLES}") from None
    if first != second:
        choices = " or ".join(timestamp(round(each * 1000), zone) for each in sorted((first, second)))
        raise ValueError(
            f"{'occurs twice' if first < second else 'is skipped'} when the clocks change; write {choices}"
        )
    return first


def _zone(found: re.Match[str]) -> tzinfo | None:
    """Return the time zone in a match of `_TIME`. None is this host's zone."""
    if found["offset"]:
        return datetime.fromisoformat(f"1970-01-01T00:00{found['offset'].upper()}").tzinfo
    if not found["place"]:
        return None
    for name in zoneinfo.available_timezones():
        if name.lower() == found["place"]:
            return zoneinfo.ZoneInfo(name)
    raise ValueError("unknown time zone")


def _to_datetime(found: re.Match[str], now: datetime) -> datetime:
    """Build a datetime in the zone of `now` from a match of `_TIME`. Without a date, use the most recent match."""
    hour, day = int(found["hour"] or 0), found["day"]
    if found["half"]:
        if not 1 <= hour <= 12:
            raise ValueError("with am or pm, the hour must be in 1..12")
        hour = hour % 12 + 12 * (found["half"] == "pm")
    when = datetime.fromisoformat(f"{found['date'] or now.date()}T{hour:02}{found['rest'] or ''}")
    # Truncate to whole milliseconds, like the timestamps in the log.
    when = when.replace(microsecond=when.microsecond // 1000 * 1000, tzinfo=now.tzinfo)
    if found["date"] or day in ("today", "yesterday"):
        return when - timedelta(days=day == "yesterday")
    when -= timedelta(days=when.timestamp() > now.timestamp())
    return when - timedelta(days=(when.weekday() - _WEEKDAYS.index(day)) % 7 if day else 0)
