"""
The records of `Jobs`: those that its methods return, and those of its state.

These classes are a stored format, so their fields can't change. Users' methods may have them as parameters, and servers
of release 0.3 read them in snapshots.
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
    A job whose attempts have all failed.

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
    A job, as an operator sees it. Each job can be shown like this, whatever its payload is.

    :ivar payload: its first 500 characters, as text.
    :ivar attempt: how many of its `attempts` have begun.
    :ivar due: if it waits, the time from the last entry until it is due. Negative: it is overdue.
    :ivar worker: if it runs, the worker's name.
    :ivar error: if it has failed, the error of its last attempt. `time` is the end of that attempt.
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
    The numbers of jobs in a queue.

    :ivar waiting: all waiting jobs, whether they are due or delayed.
    :ivar ready: the waiting jobs that are due, and only need a worker. The count stops at 1,000.
    :ivar due: the time from the last entry until the first waiting job is due. Negative: it is overdue.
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
    How many jobs were ever put, have finished and have failed, in all queues.

    :ivar queues: how many queues there are now.
    """

    put: int
    finished: int
    failed: int
    queues: int


@dataclass(slots=True)
class _Job(Generic[T]):
    """:ivar attempt: how many attempts have begun."""

    payload: T
    queue: str
    key: str | None
    attempts: int
    backoff: timedelta
    due: timedelta
    attempt: int


@dataclass(slots=True)
class _Run:
    """
    The lease of a running job. After `Jobs.complete`, the job is gone, but its lease stays until the worker is done.
    """

    worker: str
    token: int
    end: timedelta


@dataclass(slots=True)
class _Queue:
    """
    :ivar waiting: a heap of due time and id. It may have cancelled jobs, but not in the first place.
    :ivar alarm: the due time of the first job, if that is in the future. Without jobs, the next step of the roll call.
    :ivar keys: the ids of the waiting and running jobs that have keys.
    :ivar failed: error and time by id, the oldest first.
    :ivar idle: the workers that found nothing to claim, the most recent first.
    """

    waiting: list[tuple[timedelta, int]]
    alarm: timedelta | None
    running: int
    keys: dict[str, int]
    failed: dict[int, tuple[str, datetime]]
    idle: list[str]
