"""
Argument validation for the parts' commands and queries.

A client's call is checked against the annotations before it is sent, but a direct call from a command of the owning
machine is not, so these functions also check types. They run in `apply`, where an exception becomes the command's
replicated outcome. A limit or a message may therefore change only with the part's revision.
"""

from __future__ import annotations

import reprlib
from datetime import timedelta

MAX_NAME = 256
MAX_DURATION = timedelta(days=366)
MAX_ERROR = 1000
"""The maximum stored length of a job's error message, in characters."""
MAX_ROWS = 1000
"""The maximum number of rows that a listing query returns."""

ZERO = timedelta()
LEASE = timedelta(seconds=30)
MIN_LEASE = timedelta(seconds=0.1)


def require_text(what: str, value: object, may_be_empty: bool = False) -> None:
    """Raise unless `value` is a valid Unicode string of at most `MAX_NAME` characters. `what` names the argument."""
    if not isinstance(value, str):
        raise TypeError(f"{what} is {reprlib.repr(value)}; use a text")
    if len(value) > MAX_NAME or not (value or may_be_empty):
        raise ValueError(f"{what} has {len(value)} characters; use {0 if may_be_empty else 1} to {MAX_NAME}")
    if not value.isascii() and any("\ud800" <= each <= "\udfff" for each in value):
        raise ValueError(f"{what} is {value!a}, which isn't valid Unicode")


def require_number(what: str, value: object, least: int, most: int) -> None:
    """Raise unless `value` is an integer from `least` to `most`, inclusive. `what` names the argument."""
    if type(value) is not int:
        raise TypeError(f"{what} is {reprlib.repr(value)}; use a whole number")
    if not least <= value <= most:
        raise ValueError(f"{what} is {value}; use {least} to {most}")


def require_duration(what: str, value: object, least: timedelta = ZERO) -> None:
    """Raise unless `value` is a timedelta from `least` to `MAX_DURATION`. The upper limit prevents overflow in sums."""
    if not isinstance(value, timedelta):
        raise TypeError(f"{what} is {reprlib.repr(value)}; use a timedelta, such as timedelta(seconds=30)")
    if not least <= value <= MAX_DURATION:
        raise ValueError(
            f"{what} is {value.total_seconds():g} seconds; "
            f"use {least.total_seconds():g} seconds to {MAX_DURATION.days} days"
        )


def require_lease(lease: object) -> None:
    """Raise unless `lease` is a valid lease duration."""
    require_duration("lease", lease, MIN_LEASE)
