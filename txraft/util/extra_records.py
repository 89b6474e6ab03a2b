"""
Extra records: those of `logging` that the program hasn't enabled, but that a server under `twistd` shows.

Making a record can raise an exception, as `extra={"name": ...}` does. So the treatment of extra records decides the
outcome of a command, and may only change at an entry of the log.
"""

from contextvars import ContextVar
from enum import Enum, auto


class ExtraRecords(Enum):
    """How `txraft.util.log_levels` treats extra records. An embedded server makes none."""

    OFF = auto()
    """They aren't made, as before release 0.6."""
    RAISING = auto()
    """Their level counts as enabled, and their exceptions reach the caller, as in release 0.6."""
    GUARDED = auto()
    """Only the user's are made. Their level counts as disabled, and their exceptions are only logged."""


extra_records = ContextVar("extra_records", default=ExtraRecords.GUARDED)
