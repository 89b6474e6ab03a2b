"""
Ready-made state machines that you can use as attributes of your own: `Locks`, `Jobs`, `Schedule` and `Database`.

`Coordinator` combines the first three.

Their state and their commands are a stored format that later releases must be able to read; tests/parts/test_format.py
checks this against a frozen log and snapshot. `txraft.typed.model.revisions` describes how they may change.

The leases of locks and jobs expire by the cluster's elapsed time. Each holder also tracks its lease on its local clock
(see `leases`).
"""

from typing import TYPE_CHECKING

from txraft.errors import ConstraintError, DatabaseError, InvalidStatement, JobLost, LockLost, LockTimeout, QueueFull
from txraft.parts.coordinator import Coordinator
from txraft.parts.database.state import Database
from txraft.parts.jobs import Claimed, Failed, GiveUp, JobInfo, Jobs, QueueInfo, RetryIn, Totals, on_failed
from txraft.parts.locks import Holder, LockInfo, Locks, Run
from txraft.parts.schedule import Schedule, ScheduleInfo, Slot
from txraft.util.exports import export_on_demand

if TYPE_CHECKING:
    from txraft.parts.jobs.working import Job, Worker
    from txraft.parts.locks.holding import Hold

__all__ = [
    "Claimed",
    "ConstraintError",
    "Coordinator",
    "Database",
    "DatabaseError",
    "Failed",
    "GiveUp",
    "Hold",
    "Holder",
    "InvalidStatement",
    "Job",
    "JobInfo",
    "JobLost",
    "Jobs",
    "LockInfo",
    "LockLost",
    "LockTimeout",
    "Locks",
    "QueueFull",
    "QueueInfo",
    "RetryIn",
    "Run",
    "Schedule",
    "ScheduleInfo",
    "Slot",
    "Totals",
    "Worker",
    "on_failed",
]

# Imported on demand, so that a server doesn't load the clients and their threads.
export_on_demand(
    __name__, {"txraft.parts.jobs.working": "Job Worker", "txraft.parts.locks.holding": "Hold"}, as_if_imported=False
)
