"""
Machines that you can use as attributes of yours: `Locks`, `Jobs`, `Schedule` and `Database`.

`Coordinator` has the first three.

Their state and their commands are a format that later releases must read: tests/parts/test_format.py has a frozen log
and snapshot. `txraft.typed.model.revisions` says how they may change.

The leases of locks and jobs expire by the cluster's elapsed time. Each holder also watches its lease on its own clock
(`leases`).
"""

import importlib
from typing import TYPE_CHECKING

from txraft.errors import ConstraintError, DatabaseError, InvalidStatement, JobLost, LockLost, LockTimeout, QueueFull
from txraft.parts.coordinator import Coordinator
from txraft.parts.database.state import Database
from txraft.parts.jobs import Claimed, Failed, JobInfo, Jobs, QueueInfo, Totals, on_failed
from txraft.parts.locks import Holder, LockInfo, Locks, Run
from txraft.parts.schedule import Schedule, ScheduleInfo, Slot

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
    "Run",
    "Schedule",
    "ScheduleInfo",
    "Slot",
    "Totals",
    "Worker",
    "on_failed",
]

_OF_CLIENTS = {"Hold": "locks.holding", "Job": "jobs.working", "Worker": "jobs.working"}
"""Imported on demand, so that a server doesn't load the clients and their threads."""

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _OF_CLIENTS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"{__name__}.{_OF_CLIENTS[name]}"), name)
