"""
`Jobs`: the replicated state of job queues. `working` is the client's side.

A job waits, runs or has failed. A finished job is forgotten.

Each queue has one heap of its waiting jobs, by due time. So nothing moves when jobs become due, however many they are.
A timer for the first job only makes the leader append an entry, at which the workers' watches see the new time.

A put wakes the watches of all idle workers, but only one should answer with a write. So a queue lists its idle workers,
the most recent first, and `turn` tells each how many are ahead. The list needs no leases: a dead worker only delays the
next one a little, and sinks as the others come back.
"""

from __future__ import annotations

import copy
import heapq
import inspect
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from txraft import Machine, command, helper, query
from txraft.errors import QueueFull
from txraft.parts import timers
from txraft.parts.arguments import (
    LEASE,
    MAX_ERROR,
    MAX_ROWS,
    ZERO,
    require_duration,
    require_lease,
    require_number,
    require_text,
)

if TYPE_CHECKING:
    from txraft.parts.jobs.working import Worker

T = TypeVar("T")
Old = TypeVar("Old")

ATTEMPTS = 10
BACKOFF = timedelta(seconds=1)
MAX_BACKOFF = timedelta(hours=1)
"""The pause between attempts doubles up to this."""

MAX_ATTEMPTS = 1_000_000
MAX_JOBS = 1_000_000_000
MAX_FAILED = 100_000
MAX_IDLE = 1000
"""How many idle workers a queue lists. Further ones share the last place."""
MAX_READY = 1000
"""Up to how many due jobs `overview` counts."""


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

    :ivar error: that of the last attempt.
    :ivar time: when the last attempt failed.
    """

    id: int
    payload: T
    attempts: int
    error: str
    time: datetime


@dataclass(frozen=True)
class QueueInfo:
    """
    The numbers of jobs in a queue.

    :ivar waiting: all that wait, for a worker or for their time.
    :ivar ready: those of them that wait only for a worker. The count stops at 1,000.
    :ivar due: when the first waiting job is due, from the time of the last entry. Negative: it is overdue.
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
    """The lease of a running job."""

    worker: str
    token: int
    end: timedelta


@dataclass(slots=True)
class _Queue:
    """
    :ivar waiting: a heap of due time and id.
    :ivar alarm: the due time of the first job, if that is in the future.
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


class Jobs(Machine, Generic[T]):
    """
    Queues of jobs with payloads of the type `T`. Commands and clients use `put`, and workers use `work`.

    A job is recorded once, and run at least once. Queues have names, and the default one has the name "". Every command
    may be repeated after `OutcomeUnknown`, except `put`.

    :param max_jobs: how many jobs may wait or run in each queue. None: any number.
    :param max_failed: how many failed jobs each queue keeps, 10,000 by default. It drops the oldest.
    """

    max_jobs: int | None = None
    max_failed: int = 10_000

    _jobs: dict[int, _Job[T]]
    _queues: dict[str, _Queue]
    _runs: dict[int, _Run]
    _workers: dict[str, int]  # The job that each worker runs.
    _ends: list[tuple[timedelta, int]]  # Timers: end and job of each lease.
    _alarms: list[tuple[timedelta, str]]  # Timers: alarm and name of each queue that has one.
    _last_id: int
    _last_token: int
    _finished: int
    _failed: int

    def __init__(self, max_jobs: int | None = None, max_failed: int | None = None) -> None:
        # A subclass may have other defaults.
        self.set_limits(self.max_jobs if max_jobs is None else max_jobs, max_failed)

    # -- producers

    @command
    def put(
        self,
        payload: T,
        *,
        queue: str = "",
        delay: timedelta = ZERO,
        key: str | None = None,
        attempts: int = ATTEMPTS,
        backoff: timedelta = BACKOFF,
    ) -> int:
        """
        Add a job with a copy of the payload, and return its id.

        :param delay: how long the job waits at least, in the cluster's elapsed time.
        :param key: if a job with this key waits or runs in the queue, add nothing and return the id of that job.
        :param attempts: after so many failed attempts, the job has failed.
        :param backoff: the pause after the first failed attempt. It doubles after each further one, up to an hour.
        :raises QueueFull: the queue has `max_jobs` jobs. See `require_space`.
        """
        require_valid_job(queue, attempts, backoff)
        require_duration("delay", delay)
        if key is not None:
            require_text("key", key)
            if queue in self._queues and key in self._queues[queue].keys:
                return self._queues[queue].keys[key]
        if self.max_jobs is not None:
            self.require_space(1, queue)
        # A copy, since the owner's command may pass a part of its state, and change that later.
        job = _Job(copy.deepcopy(payload), queue, key, attempts, backoff, self.elapsed + delay, 0)
        self._last_id += 1
        self._jobs[self._last_id] = job
        self._enqueue(self._last_id)
        return self._last_id

    @query
    def require_space(self, count: int = 1, queue: str = "") -> None:
        """
        Check that `count` more jobs fit into a queue. In a command of yours, call this before you change anything.

        :raises QueueFull: they don't.
        """
        require_number("count", count, 0, MAX_JOBS)
        found = self._queues.get(queue)
        size = len(found.waiting) + found.running if found else 0
        if count and self.max_jobs is not None and size + count > self.max_jobs:
            name = f"the queue {queue!r}" if queue else "the queue"
            raise QueueFull(f"{name} has {size} jobs, and max_jobs is {self.max_jobs}; try later, or add workers")

    def set_limits(self, max_jobs: int | None, max_failed: int | None = None) -> None:
        """
        Change the limits of all queues. Jobs above `max_jobs` stay.

        Call this in a command of yours. Clients can't, since only you know whether your commands expect `QueueFull`.

        :param max_jobs: None: any number.
        :param max_failed: None: unchanged.
        """
        if max_jobs is not None:
            require_number("max_jobs", max_jobs, 1, MAX_JOBS)
        if max_failed is not None:
            require_number("max_failed", max_failed, 0, MAX_FAILED)
            self.max_failed = max_failed
        self.max_jobs = max_jobs

    def migrate_from(self, old: Jobs[Old], convert: Callable[[Old], T]) -> None:
        """
        In a `@migration`, take over the jobs of an old part, with payloads of another type.

            self.mails.migrate_from(old.mails, lambda address: Mail(address, subject=""))

        Waiting, running and failed jobs keep their ids, due times and leases. The limits are taken over, too.

        :param convert: returns the new payload for an old one.
        """
        for name in inspect.get_annotations(Jobs):
            setattr(self, name, getattr(old, name))
        jobs: dict[int, _Job[Any]] = old._jobs
        self._jobs = {job_id: replace(job, payload=convert(job.payload)) for job_id, job in jobs.items()}

    # -- workers

    @helper
    def work(self, queue: str = "", *, lease: timedelta = LEASE) -> Worker[T]:
        """
        Return the jobs of a queue as they become due, for `for` or `async for`.

            for job in shop.mails.work():
                with job:
                    send(job.payload, key=job.id)

        The loop waits for jobs, and also for the cluster while that is down. A thread renews the lease of a job.

        :param lease: how long a job stays with this worker after it has died.
        """
        # Here, so that a server doesn't load the clients' side.
        from txraft.parts.jobs.working import Worker

        require_text("queue", queue, may_be_empty=True)
        require_lease(lease)
        return Worker(self, queue, lease)

    @command
    def claim(self, worker: str, lease: timedelta = LEASE, queue: str = "") -> Claimed[T] | None:
        """
        Begin an attempt at the job that has been due for longest. Return None if none is due. `work` does this for you.

        :param worker: a unique name of the caller. If this worker already runs a job, it gets that job again.
        """
        _require_valid_claim(worker, lease, queue)
        if worker in self._workers:
            self._extend(self._workers[worker], lease)
        else:
            found = self._queue(queue)
            if worker in found.idle:
                found.idle.remove(worker)
            if not found.waiting or found.waiting[0][0] > self.elapsed:
                found.idle = [worker, *found.idle[: MAX_IDLE - 1]]
                return None
            self._start(queue, worker, lease)
        return self.job_of(worker)

    @query
    def job_of(self, worker: str) -> Claimed[T] | None:
        """Return the job that a worker runs. Ask this if `claim` raises `AnswerNotKept`, as for a large payload."""
        if (job_id := self._workers.get(worker)) is None:
            return None
        job = self._jobs[job_id]
        return Claimed(job_id, self._runs[job_id].token, job.payload, job.attempt)

    @command
    def renew(self, id: int, token: int, lease: timedelta = LEASE) -> bool:
        """Keep a job for at least `lease` from now. Return False if the token no longer has it."""
        require_lease(lease)
        if not self._is_valid(id, token):
            return False
        self._extend(id, lease)
        return True

    @command
    def finish(self, id: int, token: int) -> bool:
        """Forget a job that is done. Return False, and change nothing, if the token no longer has the job."""
        if not self._is_valid(id, token):
            return False
        self._stop(id)
        self._tidy(self._jobs.pop(id).queue)
        self._finished += 1
        return True

    @command
    def finish_and_claim(
        self, id: int, token: int, worker: str, lease: timedelta = LEASE, queue: str = ""
    ) -> tuple[bool, Claimed[T] | None]:
        """Return the results of `finish` and `claim`, which so take only one entry."""
        _require_valid_claim(worker, lease, queue)
        return self.finish(id, token), self.claim(worker, lease, queue)

    @command
    def fail(self, id: int, token: int, error: str) -> bool:
        """End an attempt that has failed. Return False, and change nothing, if the token no longer has the job."""
        if not self._is_valid(id, token):
            return False
        job = self._jobs[id]
        doubled = min(job.backoff, MAX_BACKOFF) * 2 ** min(job.attempt - 1, 32)
        self._end_attempt(id, error[:MAX_ERROR], self.elapsed + max(job.backoff, min(doubled, MAX_BACKOFF)))
        return True

    @command
    def leave(self, worker: str, queue: str = "", error: str | None = None) -> None:
        """
        Forget a worker. If it has a job, that gets its place back, and the attempt doesn't count.

        :param error: let the attempt fail with this error instead.
        """
        job_id = self._workers.get(worker)
        if job_id is not None and error is not None:
            self.fail(job_id, self._runs[job_id].token, error)
        elif job_id is not None:
            self._stop(job_id)
            self._jobs[job_id].attempt -= 1
            self._enqueue(job_id)
        if queue in self._queues and worker in self._queues[queue].idle:
            self._queues[queue].idle.remove(worker)
            self._tidy(queue)

    @query
    def turn(self, worker: str, queue: str = "") -> int | None:
        """
        Return None while no job is due. An idle worker watches this.

        0 means that the worker should `claim` now. Otherwise, about so many other workers could take each due job
        first, and this one should claim only if they don't.
        """
        if worker in self._workers:
            # The answer to its claim was lost.
            return 0
        found = self._queues.get(queue)
        if found is None or not found.waiting:
            return None
        ahead = found.idle.index(worker) if worker in found.idle else len(found.idle)
        ready = _count_due(found.waiting, self.elapsed, ahead + 1)
        return ahead // ready if ready else None

    # -- operators

    @query
    def overview(self, limit: int = 100) -> list[QueueInfo]:
        """Return up to `limit` queues, the oldest first. A queue exists while it has jobs or workers."""
        require_number("limit", limit, 0, MAX_ROWS)
        return [
            QueueInfo(
                name,
                len(queue.waiting),
                _count_due(queue.waiting, self.elapsed, MAX_READY),
                queue.running,
                len(queue.failed),
                queue.waiting[0][0] - self.elapsed if queue.waiting else None,
            )
            for name, queue in islice(self._queues.items(), limit)
        ]

    @query
    def totals(self) -> Totals:
        """Return the counters of all queues."""
        return Totals(self._last_id, self._finished, self._failed, len(self._queues))

    @query
    def failed(self, queue: str = "", limit: int = 100, after: int = 0) -> list[Failed[T]]:
        """Return up to `limit` failed jobs of a queue, by id. For the next page, pass the last id as `after`."""
        require_number("limit", limit, 0, MAX_ROWS)
        failures = self._failures(queue)
        ids = heapq.nsmallest(limit, (each for each in failures if each > after))
        return [Failed(each, self._jobs[each].payload, self._jobs[each].attempt, *failures[each]) for each in ids]

    @command
    def retry(self, id: int) -> bool:
        """
        Put a failed job back with all its attempts, even if the queue is full.

        Return False if there is no such failed job, or if another job has its key now.
        """
        if not self._has_failed(id):
            return False
        job = self._jobs[id]
        queue = self._queues[job.queue]
        if job.key in queue.keys:
            return False
        del queue.failed[id]
        job.attempt, job.due = 0, self.elapsed
        self._enqueue(id)
        return True

    @command
    def drop(self, id: int) -> bool:
        """Forget a failed job. Return False if there is no such failed job."""
        if not self._has_failed(id):
            return False
        name = self._jobs.pop(id).queue
        del self._queues[name].failed[id]
        self._tidy(name)
        return True

    @command
    def retry_all(self, queue: str = "") -> int:
        """`retry` all failed jobs of a queue. Return how many were put back."""
        return sum(map(self.retry, [*self._failures(queue)]))

    @command
    def drop_all(self, queue: str = "") -> int:
        """Forget all failed jobs of a queue. Return their number."""
        return sum(map(self.drop, [*self._failures(queue)]))

    # -- the engine calls these

    def wake_at(self) -> timedelta | None:
        return min([each[0][0] for each in (self._ends, self._alarms) if each], default=None)

    def wake(self) -> None:
        for _, job_id in timers.due(self._ends, self.elapsed):
            error = f"the lease ended: the worker {self._runs[job_id].worker} has died, or can't reach the cluster"
            # No back-off: the job has already waited for the lease.
            self._end_attempt(job_id, error, self._jobs[job_id].due)
        for _, name in timers.due(self._alarms, self.elapsed):
            self._tidy(name)

    def check(self) -> None:
        places = [(job_id, self._jobs[job_id].queue) for job_id in self._runs]
        for name, queue in self._queues.items():
            running = [job_id for job_id in self._runs if self._jobs[job_id].queue == name]
            active = [*running, *(job_id for _, job_id in queue.waiting)]
            keys = [(self._jobs[each].key, each) for each in active if self._jobs[each].key is not None]
            assert sorted(keys) == sorted(queue.keys.items()), f"the keys of {name!r} aren't those of its jobs"
            assert queue.running == len(running), f"{name!r} miscounts its running jobs"
            assert active or queue.failed or queue.idle, f"{name!r} is empty, but is kept"
            places += [(job_id, name) for job_id in (*active[len(running) :], *queue.failed)]
        assert sorted(places) == sorted((each, job.queue) for each, job in self._jobs.items()), "a job is misplaced"
        assert all(0 <= job.attempt <= job.attempts for job in self._jobs.values()), "a job had too many attempts"
        assert self._workers == {run.worker: each for each, run in self._runs.items()}, "a worker has the wrong job"
        assert self._ends == sorted((run.end, each) for each, run in self._runs.items()), "a lease has no timer"
        alarms = [(queue.alarm, name) for name, queue in self._queues.items() if queue.alarm is not None]
        assert self._alarms == sorted(alarms), "a queue has no timer"

    # -- the moves of a job

    def _queue(self, name: str) -> _Queue:
        if name not in self._queues:
            self._queues[name] = _Queue([], None, 0, {}, {}, [])
        return self._queues[name]

    def _failures(self, queue: str) -> dict[int, tuple[str, datetime]]:
        return self._queues[queue].failed if queue in self._queues else {}

    def _has_failed(self, job_id: int) -> bool:
        return job_id in self._jobs and job_id in self._failures(self._jobs[job_id].queue)

    def _is_valid(self, job_id: int, token: int) -> bool:
        return job_id in self._runs and self._runs[job_id].token == token

    def _enqueue(self, job_id: int) -> None:
        job = self._jobs[job_id]
        queue = self._queue(job.queue)
        if job.key is not None:
            queue.keys[job.key] = job_id
        heapq.heappush(queue.waiting, (job.due, job_id))
        self._tidy(job.queue)

    def _start(self, name: str, worker: str, lease: timedelta) -> None:
        """Let the first job of a queue run."""
        queue = self._queues[name]
        _, job_id = heapq.heappop(queue.waiting)
        queue.running += 1
        self._jobs[job_id].attempt += 1
        self._last_token += 1
        run = self._runs[job_id] = _Run(worker, self._last_token, self.elapsed + lease)
        self._workers[worker] = job_id
        timers.add(self._ends, (run.end, job_id))
        self._tidy(name)

    def _extend(self, job_id: int, lease: timedelta) -> None:
        run = self._runs[job_id]
        timers.remove(self._ends, (run.end, job_id))
        # Never shorter: the worker may rely on an earlier answer.
        run.end = max(run.end, self.elapsed + lease)
        timers.add(self._ends, (run.end, job_id))

    def _stop(self, job_id: int) -> None:
        """Take a running job out of its queue. The caller decides what becomes of it."""
        job, run = self._jobs[job_id], self._runs.pop(job_id)
        del self._workers[run.worker]
        timers.remove(self._ends, (run.end, job_id))
        queue = self._queues[job.queue]
        queue.running -= 1
        if job.key is not None:
            del queue.keys[job.key]

    def _end_attempt(self, job_id: int, error: str, due: timedelta) -> None:
        """Let a running job wait until `due`, or let it fail if this was its last attempt."""
        self._stop(job_id)
        job = self._jobs[job_id]
        if job.attempt < job.attempts:
            job.due = due
            self._enqueue(job_id)
            return
        self._failed += 1
        failures = self._queues[job.queue].failed
        failures[job_id] = error, self.now
        for oldest in [*islice(failures, max(0, len(failures) - self.max_failed))]:
            self.drop(oldest)

    def _tidy(self, name: str) -> None:
        """Set a queue's timer after a change. Forget the queue if it is empty."""
        queue = self._queues[name]
        alarm = queue.waiting[0][0] if queue.waiting and queue.waiting[0][0] > self.elapsed else None
        if alarm != queue.alarm:
            if queue.alarm is not None:
                timers.remove(self._alarms, (queue.alarm, name))
            if alarm is not None:
                timers.add(self._alarms, (alarm, name))
            queue.alarm = alarm
        if not (queue.waiting or queue.running or queue.failed or queue.idle):
            del self._queues[name]


def require_valid_job(queue: str, attempts: int, backoff: timedelta) -> None:
    """Refuse wrong arguments of `Jobs.put`."""
    require_text("queue", queue, may_be_empty=True)
    require_number("attempts", attempts, 1, MAX_ATTEMPTS)
    require_duration("backoff", backoff)


def _require_valid_claim(worker: str, lease: timedelta, queue: str) -> None:
    require_text("worker", worker)
    require_lease(lease)
    require_text("queue", queue, may_be_empty=True)


def _count_due(heap: list[tuple[timedelta, int]], time: timedelta, most: int) -> int:
    """Return how many jobs of a heap are due at this time, or `most` if there are more. Cost: that of the result."""
    count, places = 0, [0]
    while places and count < most:
        place = places.pop()
        if place < len(heap) and heap[place][0] <= time:
            count += 1
            places += 2 * place + 1, 2 * place + 2
    return count
