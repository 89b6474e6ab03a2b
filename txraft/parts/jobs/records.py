"""
The records of `Jobs`: those that its methods return, and those that make up its state.

These classes are a stored format, so their fields can't change. Users' methods may take them as parameters, and servers
of release 0.3 read them from snapshots.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Generic, Literal, TypeVar

T = TypeVar("T")


@dataclass(frozen=True)
class Claimed(Generic[T]):
    """
    A job that a worker has claimed.

    :ivar token: identifies this claim. It is higher than those of all earlier claims.
    :ivar attempt: 1 for the first attempt.
    """

    id: int
    token: int
    payload: T
    attempt: int


@dataclass(frozen=True)
class Failed(Generic[T]):
    """
    A job whose attempts have all failed, or that has raised `GiveUp`.

    :ivar error: the error of the last attempt.
    :ivar time: when the last attempt failed.
    """

    id: int
    payload: T
    attempts: int
    error: str
    time: datetime


@dataclass(frozen=True)
class JobInfo:
    """
    A description of a job for operators. It can represent any job, whatever the type of its payload.

    :ivar payload: the first 500 characters of the payload, as text.
    :ivar attempt: how many of the job's `attempts` have started.
    :ivar due: for a waiting job, the time from the last log entry until the job is due. Negative if it is overdue.
    :ivar worker: for a running job, the worker's name.
    :ivar error: for a failed job, the error of its last attempt. `time` is the end of that attempt.
    """

    id: int
    queue: str
    state: Literal["waiting", "running", "failed"]
    payload: str
    key: str | None
    attempt: int
    attempts: int
    due: timedelta | None
    worker: str | None
    error: str | None
    time: datetime | None


@dataclass(frozen=True)
class QueueInfo:
    """
    The job counts of one queue.

    :ivar waiting: all waiting jobs, whether they are due or delayed.
    :ivar ready: the waiting jobs that are due, and only need a worker. The count is capped at 1,000.
    :ivar due: the time from the last log entry until the first waiting job is due. Negative if it is overdue.
    """

    name: str
    waiting: int
    ready: int
    running: int
    failed: int
    due: timedelta | None


@dataclass(frozen=True)
class Totals:
    """
    Cumulative counts over all queues: how many jobs have been put, have finished and have failed.

    :ivar queues: the current number of queues.
    """

    put: int
    finished: int
    failed: int
    queues: int


@dataclass(slots=True)
class _Job(Generic[T]):
    """
    The stored state of one job.

    :ivar attempt: how many attempts have started.
    """

    payload: T
    queue: str
    key: str | None
    attempts: int
    backoff: timedelta
    due: timedelta
    attempt: int


@dataclass(slots=True)
class _Run:
    """The lease of a running job. `Jobs.complete` removes the job, but its lease remains until the worker is done."""

    worker: str
    token: int
    end: timedelta


@dataclass(slots=True)
class _Queue:
    """
    The stored state of one queue.

    :ivar waiting: a heap of (due time, job id). It may contain cancelled jobs, but never at the top.
    :ivar alarm: the due time of the first job, if that is in the future. In a queue without jobs, the time of the next
        step of the roll call (see `txraft.parts.jobs`).
    :ivar keys: the ids of the waiting and running jobs that have keys, by key.
    :ivar failed: the error and time of each failed job, by id, oldest first.
    :ivar idle: the workers that found nothing to claim, most recent first.
    """

    waiting: list[tuple[timedelta, int]]
    alarm: timedelta | None
    running: int
    keys: dict[str, int]
    failed: dict[int, tuple[str, datetime]]
    idle: list[str]
