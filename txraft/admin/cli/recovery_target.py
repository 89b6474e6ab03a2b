"""Parses a recovery target, as in `--before`: a log index, an age, or a time. A time without a zone is local."""

from __future__ import annotations

import re
import time
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo

import attrs

from txraft.admin.cli.mistakes import checking_argument

EXAMPLES = "51234, 1h, '10 minutes ago', 12:00, 'yesterday 14:30' or 2030-01-01T12:00:00Z"

_UNITS = {
    name: seconds
    for seconds, names in {
        0.001: "ms",
        1: "s sec secs second seconds",
        60: "m min mins minute minutes",
        3600: "h hr hrs hour hours",
        86_400: "d day days",
        604_800: "w week weeks",
    }.items()
    for name in names.split()
}
_INDEX = re.compile(r"\d+|\d{1,3}(?:[,_]\d{3})+", re.ASCII)
_AMOUNT = re.compile(rf"(\d+(?:\.\d+)?|an? ) ?({'|'.join(_UNITS)})(?![a-z])(?:,? (?:and )?)?", re.ASCII)
_TIME = re.compile(
    r"""
    (?: (?P<day> today | yesterday | \d{4}[-/]\d\d?[-/]\d\d? ) (?: $ | t | ,?\ (?:at\ )? ) )?
    (?:
        (?P<hour> \d\d? ) (?= : | \ ?[ap]m )
        (?: :(?P<minute> \d\d ) (?: :(?P<second> \d\d ) (?: [.,](?P<fraction> \d+ ) )? )? )?
        \ ?(?P<half> [ap]m )?
    )?
    \ ?(?P<zone> [a-z]{1,5} | (?:utc|gmt)? [-+] \d\d? (?: :?[0-5]\d )? )?
    """,
    re.ASCII | re.VERBOSE,
)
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
        local, utc = show_local(self.time_ms), _show(self.time_ms, UTC)
        return f"{option} {self.text} means {local}{'' if local == utc else f', which is {utc}'}."


def show_local(time_ms: int) -> str:
    """Return a time in this host's zone, such as `2030-01-01T13:00:00.000+01:00`. `parse_target` reads it back."""
    return _show(time_ms, None)


def _show(time_ms: int, zone: tzinfo | None) -> str:
    try:
        when = (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)).astimezone(zone)
    except (OverflowError, ValueError):
        return f"{time_ms} ms"
    return when.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def target_argument(text: str) -> RecoveryTarget:
    """Parse the value of a flag such as `--before`, as a `type` for argparse. An age counts back from now."""
    with checking_argument(repr(text)):
        return parse_target(text, time.time())


def parse_target(text: str, now_s: float) -> RecoveryTarget:
    """
    Parse a log index, an age such as "1h", or a time. A time without a date means its most recent occurrence.

    :param now_s: the present time, in seconds since 1970.
    :raises ValueError: the text is none of these, or has two meanings. Print the message after the text.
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
    age = text.removeprefix("-").removesuffix(" ago")
    if age and not _AMOUNT.sub("", age):
        return now_s - sum((1 if count[0] == "a" else float(count)) * _UNITS[u] for count, u in _AMOUNT.findall(age))
    found = _TIME.fullmatch(_COMPACT.sub(r"\1-\2-\3t\4:\5:\6", text))
    if found is None or not (found["day"] or found["hour"]):
        raise ValueError(f"is neither an index nor a time; write it like {EXAMPLES}")
    name = found["zone"] or ""
    zone = _zone(name)
    try:
        when = _on_the_clock(found, datetime.fromtimestamp(now_s, zone).date()).replace(tzinfo=zone)
        if when.timestamp() > now_s and not found["day"]:
            when -= timedelta(days=1)
    except (ValueError, OverflowError) as error:
        raise ValueError(f"is not a time: {error}") from None
    return when.timestamp() if zone else _local(when, name, is_whole_day=not found["hour"])


def _zone(name: str) -> tzinfo | None:
    """Return the time zone for "utc" or an offset such as "+01:00". None means this host's zone."""
    if name in ("z", "utc", "gmt"):
        return UTC
    offset = re.search(r"([-+])(\d\d??):?(\d\d)?$", name)
    if offset is None:
        return None
    if int(offset[2]) > 23:
        raise ValueError("has an offset of a day or more; write one like +01:00")
    return timezone(int(offset[1] + "1") * timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0)))


def _on_the_clock(found: re.Match[str], today: date) -> datetime:
    days = {None: today, "today": today, "yesterday": today - timedelta(days=1)}
    day = days.get(found["day"]) or date(*map(int, re.split("[-/]", found["day"])))
    hour, minute, second = (int(found[name] or 0) for name in ("hour", "minute", "second"))
    if found["half"]:
        if not 1 <= hour <= 12:
            raise ValueError("with am or pm, the hour must be in 1..12")
        hour = hour % 12 + 12 * (found["half"] == "pm")
    # Stamps are cut to whole ms, too.
    return datetime(day.year, day.month, day.day, hour, minute, second, int(f"{found['fraction'] or ''}000"[:3]) * 1000)


def _local(when: datetime, name: str, is_whole_day: bool) -> float:
    """
    Convert a local time to seconds since 1970. Raise `ValueError` if daylight saving time makes it ambiguous.

    `name` is the zone's abbreviation that the user typed, such as "cet", or empty.
    """
    first, second = when.timestamp(), when.replace(fold=1).timestamp()
    # In some zones, the clocks change at midnight. The day has only one beginning all the same.
    meant = [first] if is_whole_day else sorted({first, second})
    meant = [each for each in meant if name in ("", time.localtime(each).tm_zone.lower())]
    if not meant:
        raise ValueError(f"has {name.upper()!r}, which is not this host's zone then; write an offset, such as +01:00")
    if len(meant) > 1:
        choices = " or ".join(show_local(round(each * 1000)) for each in meant)
        raise ValueError(
            f"{'occurs twice' if first < second else 'is skipped'} when the clocks change; write {choices}"
        )
    return meant[0]
