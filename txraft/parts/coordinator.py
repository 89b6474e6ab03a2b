"""`Coordinator`, the state machine that a server runs with `state_machine=coordinator`."""

from __future__ import annotations

from typing import Any

from txraft import Machine, command
from txraft.parts.jobs import Jobs
from txraft.parts.locks import Locks
from txraft.parts.schedule import Schedule


class Coordinator(Machine):
    """
    Locks, job queues and schedules, for programs without a state machine of their own.

    A job's payload may consist of dicts, lists, strings, bytes, numbers and None.
    """

    locks: Locks
    jobs: Jobs[Any] = Jobs(max_jobs=1_000_000)
    schedule: Schedule

    @command
    def set_limits(self, max_jobs: int | None, max_failed: int | None = None) -> None:
        """Change how many jobs each queue of `jobs` can hold, initially one million. See `Jobs.set_limits`."""
        self.jobs.set_limits(max_jobs, max_failed)
