"""
The policy for "extra records": `logging` records that the program hasn't enabled, but that a `twistd` server shows.

Creating a record can raise an exception, as `extra={"name": ...}` does. So the policy can affect the outcome of a
command, and may change only at a log entry, where all servers change it together.
"""

from contextvars import ContextVar
from enum import Enum, auto


class ExtraRecords(Enum):
    """How `txraft.util.log_levels` treats `logging` records below the program's level. Embedded servers create none."""

    OFF = auto()
    """Extra records aren't created, as before release 0.6."""
    RAISING = auto()
    """
    Extra records are created as in release 0.6: their level counts as enabled, and their exceptions reach the caller.
    """
    GUARDED = auto()
    """
    Extra records are created only for the user's code. Their level counts as disabled, and exceptions are only logged.
    """


extra_records = ContextVar("extra_records", default=ExtraRecords.GUARDED)
