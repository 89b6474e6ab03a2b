"""
Parses durations such as `1h30m`. Each unit means the same in raft.conf, in command-line flags and in call arguments.

raft.conf uses these units with its own grammar, which accepts only a single amount.
"""

from __future__ import annotations

import re
from datetime import timedelta
from decimal import Decimal

UNITS_MS = {
    unit: length
    for units, length in (
        ("ms msec millisecond milliseconds", 1),
        ("s sec secs second seconds", 1000),
        ("m min mins minute minutes", 60_000),
        ("h hr hrs hour hours", 3_600_000),
        ("d day days", 86_400_000),
        ("w week weeks", 604_800_000),
    )
    for unit in units.split()
}
"""The length of each unit, in milliseconds."""

UNLIMITED_MS = 10**15
"""The maximum age that represents `max_age=None`, meaning no limit."""

_AMOUNT = rf"(\d{{1,30}}(?:\.\d{{0,30}})?|\.\d{{1,30}})({'|'.join(UNITS_MS)})(?![a-z])"


def parse_duration(text: str) -> Decimal | None:
    """Return the seconds in a text such as `1.5s` or `1h30m`, or None if it isn't a duration."""
    if not re.fullmatch(f"(?:{_AMOUNT})+", text):
        return None
    return Decimal(sum(Decimal(count) * UNITS_MS[unit] for count, unit in re.findall(_AMOUNT, text))) / 1000


def max_age_ms_of(max_age: object) -> int:
    """Return the `max_age` of a stale read in milliseconds. Raise `TypeError` or `ValueError` if it is invalid."""
    if max_age is None:
        return UNLIMITED_MS
    seconds = max_age.total_seconds() if isinstance(max_age, timedelta) else max_age
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"max_age is {max_age!r}; pass seconds, a timedelta or None")
    if not seconds >= 0.001:
        raise ValueError(f"max_age is {max_age!r}; pass at least 0.001 s. For the newest state, leave out `stale`")
    return round(min(seconds * 1000, UNLIMITED_MS))
