"""
Checks of the parts' arguments.

A client's call is checked against the annotations before it is sent. A call from the owner's command is not, so these
functions check types, too. They run in `apply`, and their exceptions are outcomes. So a limit or a message may change
only with the part's revision.
"""

from __future__ import annotations

import reprlib
from datetime import timedelta

MAX_NAME = 256
MAX_DURATION = timedelta(days=366)
MAX_ERROR = 1000
"""How many characters of a job's error are kept."""
MAX_ROWS = 1000
"""How many rows a query lists at most."""

ZERO = timedelta()
LEASE = timedelta(seconds=30)
MIN_LEASE = timedelta(seconds=0.1)


def require_text(what: str, value: object, may_be_empty: bool = False) -> None:
    """Refuse a value that isn't a short text."""
    if not isinstance(value, str):
        raise TypeError(f"{what} is {reprlib.repr(value)}; use a text")
    if len(value) > MAX_NAME or not (value or may_be_empty):
        raise ValueError(f"{what} has {len(value)} characters; use {0 if may_be_empty else 1} to {MAX_NAME}")
    if not value.isascii() and any("\ud800" <= each <= "\udfff" for each in value):
        raise ValueError(f"{what} is {value!a}, which isn't valid Unicode")


def require_number(what: str, value: object, least: int, most: int) -> None:
    """Refuse a value that isn't a whole number in this range."""
    if type(value) is not int:
        raise TypeError(f"{what} is {reprlib.repr(value)}; use a whole number")
    if not least <= value <= most:
        raise ValueError(f"{what} is {value}; use {least} to {most}")


def require_duration(what: str, value: object, least: timedelta = ZERO) -> None:
    """Refuse a value that isn't a duration of at least `least`. The upper limit keeps sums from overflowing."""
    if not isinstance(value, timedelta):
        raise TypeError(f"{what} is {reprlib.repr(value)}; use a timedelta, such as timedelta(seconds=30)")
    if not least <= value <= MAX_DURATION:
        raise ValueError(
            f"{what} is {value.total_seconds():g} seconds; "
            f"use {least.total_seconds():g} seconds to {MAX_DURATION.days} days"
        )


def require_lease(lease: object) -> None:
    """Refuse a value that can't be the duration of a lease."""
    require_duration("lease", lease, MIN_LEASE)
