"""
Machines that you can use as attributes of yours: `Locks`, `Jobs` and `Schedule`. `Coordinator` has all three.

They use only txraft's public names, as a part of yours would. Their state and their commands are a format that later
releases must read: tests/parts/test_format.py has a frozen log and snapshot.
"""

from txraft.errors import LockLost, LockTimeout, QueueFull
from txraft.parts.coordinator import Coordinator
from txraft.parts.holding import Hold
from txraft.parts.jobs import Claimed, Failed, Jobs, QueueInfo, Totals
from txraft.parts.locks import Holder, LockInfo, Locks
from txraft.parts.schedule import Schedule, ScheduleInfo, Slot
from txraft.parts.working import Job, Worker

__all__ = [
    "Claimed",
    "Coordinator",
    "Failed",
    "Hold",
    "Holder",
    "Job",
    "Jobs",
    "LockInfo",
    "LockLost",
    "LockTimeout",
    "Locks",
    "QueueFull",
    "QueueInfo",
    "Schedule",
    "ScheduleInfo",
    "Slot",
    "Totals",
    "Worker",
]
