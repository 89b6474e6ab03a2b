"""`Coordinator`, the machine of `state_machine=coordinator`."""

from __future__ import annotations

from typing import Any

from txraft import Machine
from txraft.parts.jobs import Jobs
from txraft.parts.locks import Locks
from txraft.parts.schedule import Schedule


class Coordinator(Machine):
    """
    Locks, job queues and schedules, for programs without a machine of their own.

    A payload is made of dicts, lists, texts, bytes, numbers and None.
    """

    locks: Locks
    jobs: Jobs[Any]
    schedule: Schedule
