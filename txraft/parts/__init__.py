"""
Ready-made state machines to use as attributes of your own: `Locks`, `Jobs`, `Schedule`, `Feed` and `Database`.

`Coordinator` combines the first three. What operators can do with a part is in its `admin` package.

Their state and their commands are a stored format that later releases must be able to read; tests/parts/test_format.py
checks this against a frozen log and snapshot. `txraft.typed.model.revisions` describes how they may change.

The leases of locks and jobs expire by the cluster's elapsed time. Each holder also tracks its lease on its local clock
(see `leases`).
"""

from typing import TYPE_CHECKING

from txraft.errors import (
    ConstraintError,
    DatabaseError,
    EventsLost,
    InvalidStatement,
    JobLost,
    LockLost,
    LockTimeout,
    QueueFull,
)
from txraft.util.exports import export_on_demand

if TYPE_CHECKING:
    from txraft.parts.coordinator import Coordinator
    from txraft.parts.database.state import Database
    from txraft.parts.feed.following import Follower
    from txraft.parts.feed.state import Feed
    from txraft.parts.jobs.records import Claimed, Failed, JobInfo, QueueInfo, Totals
    from txraft.parts.jobs.retries import GiveUp, RetryIn
    from txraft.parts.jobs.state import Jobs, on_failed
    from txraft.parts.jobs.working import Job, Worker
    from txraft.parts.locks.holding import Hold
    from txraft.parts.locks.state import Holder, LockInfo, Locks, Run
    from txraft.parts.schedule.state import Schedule, ScheduleInfo, Slot

__all__ = [
    "Claimed",
    "ConstraintError",
    "Coordinator",
    "Database",
    "DatabaseError",
    "EventsLost",
    "Failed",
    "Feed",
    "Follower",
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

_REPLICATED = {
    "txraft.parts.coordinator": "Coordinator",
    "txraft.parts.database.state": "Database",
    "txraft.parts.feed.state": "Feed",
    "txraft.parts.jobs.records": "Claimed Failed JobInfo QueueInfo Totals",
    "txraft.parts.jobs.retries": "GiveUp RetryIn",
    "txraft.parts.jobs.state": "Jobs on_failed",
    "txraft.parts.locks.state": "Holder LockInfo Locks Run",
    "txraft.parts.schedule.state": "Schedule ScheduleInfo Slot",
}
_OF_CLIENTS = {
    "txraft.parts.feed.following": "Follower",
    "txraft.parts.jobs.working": "Job Worker",
    "txraft.parts.locks.holding": "Hold",
}

# Imported on demand, because raftctl's commands in this package need no part, and a server needs no client. The parts
# load together, so that a command which names another one doesn't import anything.
export_on_demand(__name__, _REPLICATED | _OF_CLIENTS, as_if_imported=False, together=_REPLICATED)
