"""
`Jobs`: the replicated state of job queues. `working` is the client's side.

A job waits, runs or has failed. A finished job is forgotten.

Each queue has one heap of its waiting jobs, by due time. So nothing moves when jobs become due, however many they are.
Only the first job has a timer. It makes the leader append an entry, so that the workers' watches see the new time.

A cancelled job stays in that heap until it comes first, or until the heap is rebuilt. Searching the heap for it would
take too long.

All idle workers watch `turn`, but after a put only one of them should claim, since each claim is a write. So a queue
lists its idle workers, the most recent first, and `turn` tells each how many are ahead of it. The list needs no leases:
a dead worker only delays the next one a little, and moves down as the others become idle again. A queue without jobs
holds a roll call from time to time: `turn` answers as if one job were due. If no worker claims then, the queue is
forgotten.

A job is prefetched if the worker's loop gets it before it asks: with a finish, or in a batch. The servers can't know
whether such a job has begun. So a last attempt is never prefetched, and a lease that expires uses an attempt. The one
exception is a job's first lost lease in a batch, where another job may have killed the worker. Each job has its own
lease and token, also in a batch.

Revision 2 made that exception for each prefetched job, also in its last attempt. Its `put` also started jobs for idle
workers, with a short lease. That code stays, for its entries and for a cluster that still has a server of 0.4.

The classes in `records` are a stored format, and can't change. So what revision 2 adds is in attributes of its own,
which stay empty while revision 1 is active. `txraft.typed.model.revisions` explains revisions, and the names with two
underscores.

A subclass may override a public method, so code that calls such a method must keep calling it. If a subclass overrides
how jobs are claimed, each job goes through its method.

Each change of a container or a record is first recorded for undoing, since a machine with a `Database` rolls back a
command that raises.
"""

from __future__ import annotations

import copy
import heapq
import inspect
from collections.abc import Callable, Iterable, KeysView
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar

from txraft import Machine, command, helper, query
from txraft.errors import JobLost, QueueFull
from txraft.parts import changes, timers
from txraft.parts.arguments import (
    LEASE,
    MAX_DURATION,
    MAX_ERROR,
    MAX_NAME,
    MAX_ROWS,
    MIN_LEASE,
    ZERO,
    require_duration,
    require_lease,
    require_number,
    require_text,
)
from txraft.parts.jobs.records import Claimed, Failed, JobInfo, QueueInfo, Totals, _Job, _Queue, _Run
from txraft.parts.jobs.texts import shown, size_of, valid
from txraft.typed.calls.round_trip import arrives_equal
from txraft.typed.model.hooks import Hook, call_hooks

if TYPE_CHECKING:
    from txraft.parts.jobs.working import Worker

T = TypeVar("T")
Old = TypeVar("Old")
F = TypeVar("F", bound=Callable[..., object])

State = Literal["waiting", "running", "failed"]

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

QUIET = timedelta(seconds=50)
ROLL_CALL = timedelta(seconds=10)
"""
A roll call begins when a queue has had neither a job nor a claim for `QUIET`. Its workers have this long to claim.
"""

MAX_BATCH = 1000
MAX_DELIVERY_BYTES = 1 << 20
"""How many bytes of payloads `_txraft_jobs_of` returns at most."""
FIRST_LEASE = timedelta(seconds=10)
"""In revision 2, the lease of a job that `put` starts."""

CANCELLED_SHARE = 8
"""A heap is rebuilt when more than one in this many of its jobs are cancelled."""
SMALL_INDEX = 1000
"""A rollback keeps the order of a dict with at most this many items, since that is cheap. See `Jobs.__remove`."""


class Jobs(Machine, Generic[T]):
    """
    Queues of jobs with payloads of the type `T`. Commands and clients use `put`, and workers use `work`.

    A job is recorded once, and run at least once. Queues have names, and the default one has the name "". Every command
    may be repeated after `OutcomeUnknown`, except `put`.

    :param max_jobs: how many jobs may wait or run in each queue. None: any number.
    :param max_failed: how many failed jobs each queue keeps, 10,000 by default. It drops the oldest.
    """

    _txraft_revision = 3
    _txraft_added = "cancel", "claim_next", "complete", "listing", "migrate_from"

    max_jobs: int | None = None
    max_failed: int = 10_000

    _jobs: dict[int, _Job[T]]
    _queues: dict[str, _Queue]
    _runs: dict[int, _Run]
    _workers: dict[str, int]  # The first job of each worker.
    _ends: list[tuple[timedelta, int]]  # Timers: end and job of each lease.
    _alarms: list[tuple[timedelta, str]]  # Timers: alarm and name of each queue that has one.
    _last_id: int
    _last_token: int
    _finished: int
    _failed: int

    # Since revision 2.
    __prefetched: set[int]  # Running jobs whose lease may expire without using an attempt.
    __singles: set[int]  # Jobs whose prefetched lease has expired once. They join no further batch.
    __cancelled: dict[str, int]  # By queue: how many cancelled jobs its heap still has.
    __quiet: dict[str, timedelta]  # By queue: since when it has had neither a job nor a claim.
    __has_roll_calls: bool  # False while there may be queues of revision 1 that lack their timer.
    __skipped_ids: int
    __batches: dict[str, list[int]]  # By worker: its jobs after the first one.
    # For revision 2: the idle workers for which `put` may start a job. Each has its queue, the time until which this
    # holds, and the duration of the job's first lease.
    __watchers: dict[str, tuple[str, timedelta, timedelta]]

    def __init__(self, max_jobs: int | None = None, max_failed: int | None = None) -> None:
        # A subclass may have other defaults.
        self.set_limits(self.max_jobs if max_jobs is None else max_jobs, max_failed)

    # -- producers

    @command
    @arrives_equal("payload")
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
        :param attempts: how often the job is tried before it has failed for good.
        :param backoff: the pause after the first failed attempt. With exponential back-off, it doubles after each
            further one, up to an hour.
        :raises QueueFull: the queue has `max_jobs` jobs. See `require_space`.
        :raises TypeError: a client passes a payload that would arrive as another value.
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
        kept = payload if type(payload) in (str, int, bytes) else copy.deepcopy(payload)
        job = _Job(kept, queue, key, attempts, backoff, self.elapsed + delay, 0)
        vars(self)["_last_id"] += 1  # Quicker than an assignment, which `Machine.__setattr__` checks.
        self._txraft_undo.item(self._jobs, self._last_id)
        self._jobs[self._last_id] = job
        self._enqueue(self._last_id)
        if self.__watchers and not delay and self._txraft_revision == 2:
            self.__start_for_watcher(self._last_id, queue)
        return self._last_id

    @command
    def cancel(self, id: int | None = None, *, key: str | None = None, queue: str = "") -> bool:
        """
        Forget a waiting job. Pass its id, or its key and its queue.

        Return False, and change nothing, if no such job is waiting. The job may be running, or have finished or failed.
        """
        if (id is None) == (key is None):
            raise ValueError("pass either the id of a job, or its key, as in cancel(key='order 7')")
        if key is not None:
            require_text("key", key)
            require_text("queue", queue, may_be_empty=True)
            id = self._queues[queue].keys.get(key) if queue in self._queues else None
        elif type(id) is not int:
            raise TypeError(f"id is {shown(id)!r}; use the number that put has returned, or write key=...")
        if id is None or self.__state_of(id) != "waiting":
            return False
        self.__withdraw(id)
        return True

    @query
    def require_space(self, count: int = 1, queue: str = "") -> None:
        """
        Check that `count` more jobs fit into a queue. In a command of yours, call this before you change anything.

        :raises QueueFull: the queue would have more than `max_jobs` jobs.
        """
        require_number("count", count, 0, MAX_JOBS)
        size = self.__count_waiting(queue) + self._queues[queue].running if queue in self._queues else 0
        if count and self.max_jobs is not None and size + count > self.max_jobs:
            name = f"the queue {queue!r}" if queue else "the queue"
            raise QueueFull(f"{name} has {size} jobs, and max_jobs is {self.max_jobs}; try later, or add workers")

    def set_limits(self, max_jobs: int | None, max_failed: int | None = None) -> None:
        """
        Change the limits of all queues. Jobs above `max_jobs` stay.

        Call this in a command of yours. Clients can't call it, since a lower limit could make your commands raise
        `QueueFull` where they don't expect it.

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
    def work(self, queue: str = "", *, lease: timedelta = LEASE, batch: int = 1) -> Worker[T]:
        """
        Return the jobs of a queue as they become due, for `for` or `async for`.

            for job in shop.mails.work():
                with job:
                    send(job.payload, key=job.id)

        The loop waits for jobs, and also for the cluster while that is down. A thread renews the lease of a job.

        :param lease: if this worker dies, its attempt ends within this time, so that another worker can get the job.
        :param batch: while jobs are short, claim and finish up to this many in one entry. That is much quicker. But if
            a worker dies, up to this many jobs may be done and not yet reported, and they run again.
        """
        # Imported here, so that a server doesn't load the clients' code.
        from txraft.parts.jobs.working import Worker

        require_text("queue", queue, may_be_empty=True)
        require_lease(lease)
        require_number("batch", batch, 1, MAX_BATCH)
        return Worker(self, queue, lease, batch)

    @command
    def claim(self, worker: str, lease: timedelta = LEASE, queue: str = "") -> Claimed[T] | None:
        """
        Begin an attempt at the job that has been due for longest. Return None if none is due. `work` does this for you.

        :param worker: a unique name of the caller. If this worker already runs a job, it gets that job again.
        """
        _require_valid_claim(worker, lease, queue)
        if (job_id := self.__job_id_of(worker)) is not None:
            self._extend(job_id, lease)
        elif self.__first_due(queue) is None:
            self.__list_as_idle(worker, queue)
        else:
            self._start(queue, worker, lease)
        return self.job_of(worker)

    @query
    def job_of(self, worker: str) -> Claimed[T] | None:
        """Return the job that a worker runs. Ask this if `claim` raises `AnswerNotKept`, as for a large payload."""
        if (job_id := self.__job_id_of(worker)) is None:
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
        # A worker renews only a job that has begun.
        self.__discard(self.__prefetched, id)
        return True

    @command
    def finish(self, id: int, token: int) -> bool:
        """Forget a job that is done. Return False, and change nothing, if the token no longer has the job."""
        if not self._is_valid(id, token):
            return False
        if id in self._jobs:
            self.__finish(id)
        self.__end_lease(id)
        return True

    def complete(self, id: int, token: int) -> T:
        """
        Finish a job from a command of yours, and return its payload. So the rest of that command runs exactly once.

            @command
            def paid(self, id: int, token: int) -> None:
                order = self.charges.complete(id, token)

        The end of the worker's `with job` then has nothing left to do.

        :raises JobLost: the token no longer has the job, or has already completed it. Nothing was changed.
        """
        if not self._is_valid(id, token) or id not in self._jobs:
            raise JobLost(f"the token {token} doesn't have job {id}: its lease has ended, or the job has")
        payload = self.__finish(id)
        if self._txraft_revision < 2:
            self.__end_lease(id)
        # A rollback brings the job back, so the caller must not change the original.
        return copy.deepcopy(payload) if self._txraft_undo.depth else payload

    @command
    def finish_and_claim(
        self, id: int, token: int, worker: str, lease: timedelta = LEASE, queue: str = ""
    ) -> tuple[bool, Claimed[T] | None]:
        """
        Finish a job and claim the next one in a single entry. Return the results of `finish` and `claim`.

        The new job is prefetched: the worker may die before it begins the job. That must not use up a job's last
        attempt. So if the next job has only one attempt left, this command returns None for it, and only `claim` starts
        it.
        """
        _require_valid_claim(worker, lease, queue)
        is_finished = self.finish(id, token)
        if self._txraft_revision < 2 or (worker in self._workers and self.__job_id_of(worker) is not None):
            return is_finished, self.claim(worker, lease, queue)
        if (first := self.__first_due(queue)) is not None and not self.__may_prefetch(first):
            self.__list_as_idle(worker, queue)
            return is_finished, None
        if (claimed := self.claim(worker, lease, queue)) is not None and self._txraft_revision == 2:
            self.__add(self.__prefetched, claimed.id)
        return is_finished, claimed

    @command
    def claim_next(
        self,
        worker: str,
        lease: timedelta = LEASE,
        queue: str = "",
        done: tuple[tuple[int, int], ...] = (),
        count: int = 1,
        is_watching: bool = False,
        with_payload: bool = True,
    ) -> tuple[list[int], int, int, Claimed[T] | None, timedelta]:
        """
        Finish jobs, and claim up to `count`, including those that the worker still has. `work` does this for you.

        Return five values: the ids whose finish was refused, the number of jobs that the worker has, the first job's
        limit of attempts, that job, and `elapsed`. The job is None if the worker gets a batch of several prefetched
        jobs.

        :param done: the id and the token of each job to finish.
        :param is_watching: has an effect only in revision 2, where it lets `put` start a job for this worker while it
            is idle.
        :param with_payload: False: return None for the job, so that a bad payload can't make the answer fail. Then get
            the job from `job_of`.
        """
        require_number("count", count, 1, MAX_BATCH)
        if self._txraft_revision < 2 or self.__has_own_claims():
            count, is_watching = 1, False
        refused = []
        if len(done) > 1:
            _require_valid_claim(worker, lease, queue)
            refused = self.__finish_all(done[:-1])
        if done:
            is_finished, claimed = self.finish_and_claim(*done[-1], worker, lease, queue)
            if not is_finished:
                refused.append(done[-1][0])
        else:
            claimed = self.claim(worker, lease, queue)
        if claimed is None:
            if is_watching and self._txraft_revision == 2:
                self.__list_as_watcher(worker, lease, queue)
            return refused, 0, 0, None, self.elapsed
        held = self.__fill_batch(worker, lease, queue, count) if count > 1 or worker in self.__batches else 1
        is_included = with_payload and 1 in (held, count)
        return refused, held, self._jobs[claimed.id].attempts, claimed if is_included else None, self.elapsed

    @query
    def _txraft_jobs_of(
        self, worker: str, queue: str = "", count: int = 1
    ) -> tuple[int | None, list[tuple[Claimed[T], int]], timedelta]:
        """
        Return what a worker has to do: the result of `turn`, its jobs, and when the first of their leases expires.

        There are up to `count` jobs, each with its limit of attempts.

        The list ends before a payload that would make it larger than 1 MiB, or that can't be encoded. When such a job
        is the worker's first, `claim` and `job_of` return it.
        """
        require_number("count", count, 1, MAX_BATCH)
        found, ends, left = [], [], MAX_DELIVERY_BYTES
        for job_id in self.__job_ids_of(worker)[:count]:
            job, run = self._jobs[job_id], self._runs[job_id]
            if (size := size_of(job.payload)) is None or (left := left - size) < 0:
                break
            found.append((Claimed(job_id, run.token, job.payload, job.attempt), job.attempts))
            ends.append(run.end)
        return self.turn(worker, queue), found, min(ends, default=ZERO)

    @command
    def _txraft_report(self, worker: str, done: tuple[tuple[int, int], ...] = (), keep: int | None = None) -> list[int]:
        """
        End a batch early: finish jobs as `claim_next` does, and give the others back.

        Return the ids whose finish was refused.

        :param keep: the id of a job that stays with the worker.
        """
        refused = self.__finish_all(done)
        for job_id in self.__leases_of(worker):
            if job_id != keep:
                self.__give_back(job_id)
        return refused

    @command
    def fail(self, id: int, token: int, error: str) -> bool:
        """End an attempt that has failed. Return False, and change nothing, if the token no longer has the job."""
        if not self._is_valid(id, token):
            return False
        if id not in self._jobs:
            self.__end_lease(id)
            return False
        job = self._jobs[id]
        doubled = min(job.backoff, MAX_BACKOFF) * 2 ** min(job.attempt - 1, 32)
        self._end_attempt(id, error[:MAX_ERROR], self.elapsed + max(job.backoff, min(doubled, MAX_BACKOFF)))
        return True

    @command
    def leave(self, worker: str, queue: str = "", error: str | None = None) -> None:
        """
        Forget a worker. Its jobs return to their places in the queue, and their attempts don't count.

        :param error: let the attempt at its first job fail with this error instead.
        """
        for later in self.__leases_of(worker)[1:]:
            self.__give_back(later)
        job_id = self._workers.get(worker)
        if job_id is not None and error is not None:
            self.fail(job_id, self._runs[job_id].token, error)
        elif job_id is not None:
            self.__give_back(job_id)
        if queue in self._queues and worker in self._queues[queue].idle:
            self.__unlist(worker, self._queues[queue])
            self._tidy(queue)

    @query
    def turn(self, worker: str, queue: str = "") -> int | None:
        """
        Tell an idle worker when to claim a job, so that not all workers claim at once. None means: keep waiting.

        0 means that the worker should `claim` now. A higher number says about how many idle workers are ahead of this
        one for each due job. The worker should then wait a little, and claim only if the others haven't.
        """
        if worker in self._workers:
            # The answer to its claim was lost, or the `put` of revision 2 has started a job for it.
            return 0
        if not self.__count_turns(queue, 1):
            return None
        idle = self._queues[queue].idle
        ahead = idle.index(worker) if worker in idle else len(idle)
        return ahead // self.__count_turns(queue, ahead + 1)

    # -- operators

    @query
    def overview(self, limit: int = 100) -> list[QueueInfo]:
        """Return up to `limit` queues, the oldest first. A queue exists while it has jobs or workers."""
        require_number("limit", limit, 0, MAX_ROWS)
        return [
            QueueInfo(
                name,
                self.__count_waiting(name),
                self.__count_due(queue, MAX_READY),
                queue.running,
                len(queue.failed),
                queue.waiting[0][0] - self.elapsed if queue.waiting else None,
            )
            for name, queue in islice(self._queues.items(), limit)
        ]

    @query
    def totals(self) -> Totals:
        """Return the counters of all queues."""
        return Totals(self._last_id - self.__skipped_ids, self._finished, self._failed, len(self._queues))

    @query
    def listing(
        self,
        queue: str | None = None,
        state: Literal["waiting", "running", "failed"] | None = None,
        limit: int = 100,
        after: int = 0,
    ) -> list[JobInfo]:
        """
        Return up to `limit` jobs, by id. For the next page, pass the last id as `after`.

        The time grows with the number of matching jobs, whatever the limit is. So use this only for operations and
        tests.

        :param queue: None: all queues.
        :param state: None: all states.
        """
        require_number("limit", limit, 0, MAX_ROWS)
        if state not in (None, "waiting", "running", "failed"):
            raise ValueError(f"state is {state!r}; use 'waiting', 'running', 'failed' or None")
        ids = (each for each in self._txraft_ids(queue, state) if each > after and each in self._jobs)
        return [*map(self.__info, heapq.nsmallest(limit, ids))]

    @query
    def failed(self, queue: str = "", limit: int = 100, after: int = 0) -> list[Failed[T]]:
        """
        Return up to `limit` failed jobs of a queue, by id. They are its dead letter queue.

        For the next page, pass the last id as `after`.

        This raises an exception if one of them has a payload that can't be delivered. `listing` shows such jobs, too.
        """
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
        return self.__state_of(id) == "failed" and self.__retry(id, keeps_order=True)

    @command
    def drop(self, id: int, *, force: bool = False) -> bool:
        """
        Forget a failed job. Return False if there is no such failed job.

        :param force: also forget a job that waits or runs. The worker of a running job goes on, but can't finish or
            complete it.
        """
        state = self.__state_of(id)
        if state == "failed":
            self.__drop(id, keeps_order=True)
        elif state is None or not force:
            return False
        elif state == "waiting":
            self.__withdraw(id)
        else:
            self.__end_lease(id)
            self.__take_out(id)
            self._tidy(self.__forget(id).queue)
        return True

    @command
    def retry_all(self, queue: str = "") -> int:
        """`retry` all failed jobs of a queue. Return how many were put back."""
        if type(self).retry is not Jobs.retry:
            return sum(map(self.retry, [*self._failures(queue)]))
        self._txraft_undo.content(failures := self._failures(queue))
        return sum(self.__retry(each, keeps_order=False) for each in [*failures])

    @command
    def drop_all(self, queue: str = "") -> int:
        """Forget all failed jobs of a queue. Return their number."""
        return self.__drop_oldest(queue, len(self._failures(queue)))

    # -- the engine calls these

    def wake_at(self) -> timedelta | None:
        if not self.__has_roll_calls and self._queues and self._txraft_revision >= 2:
            return self.elapsed
        if self._ends and self._alarms:
            return min(self._ends[0][0], self._alarms[0][0])
        first = self._ends or self._alarms
        return first[0][0] if first else None

    def wake(self) -> None:
        # One by one, since a hook may end or renew other jobs.
        while self._ends and self._ends[0][0] <= self.elapsed:
            self.__expire(self._ends[0][1])
        for _, name in timers.due(self._alarms, self.elapsed):
            self._tidy(name)
        if not self.__has_roll_calls and self._txraft_revision >= 2:
            self.__has_roll_calls = True
            for name in [*self._queues]:
                self._tidy(name)

    def _txraft_place(self, method: str) -> tuple[str, str] | None:
        """If idle workers watch this query, return its parameters for the queue and the client."""
        return ("queue", "worker") if method in ("turn", "_txraft_jobs_of") and type(self).turn is Jobs.turn else None

    def _txraft_front(self, queue: str, workers: KeysView[str]) -> tuple[set[str], list[str]]:
        """Return the workers for which `turn` is 0, and the idle ones. See `txraft.machine_extras.Front`."""
        idle = self._queues[queue].idle if queue in self._queues else []
        turns = self.__count_turns(queue, len(idle) + 1)
        return {*workers} if turns > len(idle) else {*idle[:turns], *(workers & self._workers.keys())}, idle

    def _raise_counters(self, floor: int) -> None:
        """
        Skip the ids and tokens that the cluster may have issued before a restore. See
        `txraft.typed.versions.token_floor`.
        """
        if self._txraft_revision >= 2:
            self.__skipped_ids += max(0, floor - self._last_id)
        self._last_id, self._last_token = max(self._last_id, floor), max(self._last_token, floor)

    def check(self) -> None:
        runs = [job_id for job_id in self._runs if job_id in self._jobs]
        places = [(job_id, self._jobs[job_id].queue) for job_id in runs]
        for name, queue in self._queues.items():
            running = [job_id for job_id in runs if self._jobs[job_id].queue == name]
            waiting = [job_id for _, job_id in queue.waiting if job_id in self._jobs]
            keys = [(self._jobs[each].key, each) for each in running + waiting if self._jobs[each].key is not None]
            assert sorted(keys) == sorted(queue.keys.items()), f"the keys of {name!r} aren't those of its jobs"
            assert queue.running == len(running), f"{name!r} miscounts its running jobs"
            assert self.__count_waiting(name) == len(waiting), f"{name!r} miscounts its cancelled jobs"
            assert not queue.waiting or queue.waiting[0][1] in self._jobs, f"a cancelled job comes first in {name!r}"
            has_jobs = bool(running or waiting or queue.failed)
            assert has_jobs or queue.idle, f"{name!r} is empty, but is kept"
            assert has_jobs or queue.alarm is not None or not self.__has_roll_calls, f"{name!r} would never end"
            assert not (has_jobs and name in self.__quiet), f"{name!r} has jobs, but counts as quiet"
            places += [(job_id, name) for job_id in (*waiting, *queue.failed)]
        assert sorted(places) == sorted((each, job.queue) for each, job in self._jobs.items()), "a job is misplaced"
        assert all(0 <= job.attempt <= job.attempts for job in self._jobs.values()), "a job had too many attempts"
        held = sorted((each, worker) for worker in self._workers for each in self.__leases_of(worker))
        assert held == sorted((each, run.worker) for each, run in self._runs.items()), "a worker has the wrong job"
        assert all(later and worker in self._workers for worker, later in self.__batches.items()), "a batch is left"
        for worker, (name, _, _) in self.__watchers.items():
            assert name in self._queues and worker in self._queues[name].idle, f"{worker} watches, but isn't idle"
        assert self._ends == sorted((run.end, each) for each, run in self._runs.items()), "a lease has no timer"
        alarms = [(queue.alarm, name) for name, queue in self._queues.items() if queue.alarm is not None]
        assert self._alarms == sorted(alarms), "a queue has no timer"
        assert self.__prefetched <= {*runs} - self.__singles, "a job is wrongly marked as prefetched"
        assert self.__singles <= self._jobs.keys(), "a job has left its mark behind"
        assert {*self.__cancelled, *self.__quiet} <= self._queues.keys(), "a queue has left something behind"

    # -- looking

    def _failures(self, queue: str) -> dict[int, tuple[str, datetime]]:
        return self._queues[queue].failed if queue in self._queues else {}

    def __state_of(self, job_id: int) -> State | None:
        if job_id not in self._jobs:
            return None
        if job_id in self._runs:
            return "running"
        return "failed" if job_id in self._failures(self._jobs[job_id].queue) else "waiting"

    def _is_valid(self, job_id: int, token: int) -> bool:
        return job_id in self._runs and self._runs[job_id].token == token

    def __has_own_claims(self) -> bool:
        """
        Return whether a subclass overrides claiming, such as to limit how many jobs run. Batches must not bypass that.
        """
        own = type(self)
        return (own.claim, own.finish_and_claim, own.job_of) != (Jobs.claim, Jobs.finish_and_claim, Jobs.job_of)

    def __job_id_of(self, worker: str) -> int | None:
        """Return the first job of a worker that no command has completed."""
        job_id = self._workers.get(worker)
        if job_id is None or job_id in self._jobs:
            return job_id
        return next(iter(self.__job_ids_of(worker)), None)

    def __job_ids_of(self, worker: str) -> list[int]:
        return [*filter(self._jobs.__contains__, self.__leases_of(worker))]

    def __leases_of(self, worker: str) -> list[int]:
        """Return the ids of a worker's jobs in their order, also of those that a command has completed."""
        return [self._workers[worker], *self.__batches.get(worker, ())] if worker in self._workers else []

    def __first_due(self, name: str) -> int | None:
        queue = self._queues.get(name)
        return queue.waiting[0][1] if queue and queue.waiting and queue.waiting[0][0] <= self.elapsed else None

    def __may_prefetch(self, job_id: int) -> bool:
        """Return whether a waiting or running job may be prefetched. From revision 3 on, its last attempt may not."""
        if self._txraft_revision == 2:
            return job_id not in self.__singles
        job = self._jobs[job_id]
        attempt = job.attempt if job_id in self._runs else job.attempt + 1
        return attempt < job.attempts

    def __may_join_batch(self, job_id: int) -> bool:
        return job_id not in self.__singles and self.__may_prefetch(job_id)

    def __count_waiting(self, name: str) -> int:
        return len(self._queues[name].waiting) - self.__cancelled.get(name, 0)

    def __count_turns(self, name: str, most: int) -> int:
        """Return how many idle workers should claim now, up to `most`. A roll call needs one."""
        if name in self.__quiet and self.elapsed >= self.__quiet[name] + QUIET:
            return 1
        return self.__count_due(self._queues[name], most) if name in self._queues else 0

    def __count_due(self, queue: _Queue, most: int) -> int:
        """Return how many jobs are due, or `most` if there are more. Cost: the result and the cancelled jobs."""
        heap, time, count, places = queue.waiting, self.elapsed, 0, [0]
        while places and count < most:
            place = places.pop()
            if place < len(heap) and heap[place][0] <= time:
                count += heap[place][1] in self._jobs
                places += 2 * place + 1, 2 * place + 2
        return count

    def _txraft_failing(self, only: str | None) -> list[str]:
        """Return the names of all queues that have failed jobs, the oldest first. `only` chooses one queue."""
        return [name for name in (self._queues if only is None else [only]) if self._failures(name)]

    def _txraft_ids(self, name: str | None, state: State | None) -> Iterable[int]:
        """Return the ids of the jobs with this queue and state, and those of some cancelled jobs. None: any."""
        queues = [*self._queues.values()] if name is None else [self._queues[name]] if name in self._queues else []
        by_state: dict[State, Iterable[int]] = {
            "waiting": (job_id for queue in queues for _, job_id in queue.waiting),
            "running": (each for each in self._runs if each in self._jobs and name in (None, self._jobs[each].queue)),
            "failed": (job_id for queue in queues for job_id in queue.failed),
        }
        return chain(*by_state.values()) if state is None else by_state[state]

    def __info(self, job_id: int) -> JobInfo:
        job, state = self._jobs[job_id], self.__state_of(job_id)
        assert state is not None
        error, time = self._failures(job.queue).get(job_id, (None, None))
        return JobInfo(
            *(job_id, job.queue, state, shown(job.payload), job.key, job.attempt, job.attempts),
            due=job.due - self.elapsed if state == "waiting" else None,
            worker=self._runs[job_id].worker if state == "running" else None,
            error=None if error is None else valid(str(error)),
            time=time,
        )

    # -- the moves of a job

    def _enqueue(self, job_id: int) -> None:
        job, undo = self._jobs[job_id], self._txraft_undo
        queue = self._queue(job.queue)
        if job.key is not None:
            undo.item(queue.keys, job.key)
            queue.keys[job.key] = job_id
        undo.heappush(queue.waiting, (job.due, job_id))
        self._tidy(job.queue)

    def __withdraw(self, job_id: int) -> None:
        """Forget a waiting job."""
        job, undo = self.__forget(job_id), self._txraft_undo
        queue = self._queues[job.queue]
        if job.key is not None:
            self.__remove(queue.keys, job.key)
        cancelled = self.__cancelled.get(job.queue, 0) + 1
        if self._txraft_revision < 2 or cancelled * CANCELLED_SHARE > len(queue.waiting):
            undo.fields(queue, "waiting")
            queue.waiting = [each for each in queue.waiting if each[1] in self._jobs]
            heapq.heapify(queue.waiting)
            cancelled = 0
        self.__skip_cancelled(job.queue, cancelled)
        self._tidy(job.queue)

    def __skip_cancelled(self, name: str, count: int) -> None:
        """Pop cancelled jobs from the top of a queue's heap. `count` is how many cancelled jobs the whole heap has."""
        heap, undo = self._queues[name].waiting, self._txraft_undo
        while count and heap[0][1] not in self._jobs:
            undo.heappop(heap)
            count -= 1
        if count:
            undo.item(self.__cancelled, name)
            self.__cancelled[name] = count
        elif name in self.__cancelled:
            self.__remove(self.__cancelled, name)

    def _start(self, name: str, worker: str, lease: timedelta) -> None:
        """Start the first job of a queue, as this worker's only job."""
        queue = self._queues[name]
        while worker in self._workers:
            self.__end_lease(self._workers[worker])
        if worker in queue.idle:
            self.__unlist(worker, queue)
        self._txraft_undo.item(self._workers, worker)
        elapsed = self.elapsed
        self._workers[worker] = self.__begin_attempt(name, worker, elapsed + lease)
        # Save the call in the usual case: while another job is due, the queue stays, and needs no timer.
        if not queue.waiting or queue.alarm is not None or queue.waiting[0][0] > elapsed:
            self._tidy(name)

    def __begin_attempt(self, name: str, worker: str, end: timedelta) -> int:
        """Give the first job of a queue a lease, and return its id. The caller adds it to the worker's jobs."""
        queue, undo = self._queues[name], self._txraft_undo
        _, job_id = undo.heappop(queue.waiting)
        if name in self.__cancelled:
            self.__skip_cancelled(name, self.__cancelled[name])
        if undo.depth:
            undo.fields(queue, "running")
            undo.fields(self._jobs[job_id], "attempt")
            undo.item(self._runs, job_id)
            undo.call(timers.remove, self._ends, (end, job_id))
        queue.running += 1
        self._jobs[job_id].attempt += 1
        # A plain assignment would go through `Machine.__setattr__`, which is slow.
        token = vars(self)["_last_token"] = self._last_token + 1
        self._runs[job_id] = _Run(worker, token, end)
        timers.add(self._ends, (end, job_id))
        return job_id

    def __start_for_watcher(self, job_id: int, name: str) -> None:
        """
        In revision 2, start a new job at once if it is first in its queue, and the first idle worker is a watcher.
        """
        queue = self._queues[name]
        if not queue.idle or queue.waiting[0][1] != job_id or (worker := queue.idle[0]) not in self.__watchers:
            return
        watched, until, lease = self.__watchers[worker]
        if watched == name and self.elapsed < until and worker not in self._workers:
            self._start(name, worker, lease)
            self.__add(self.__prefetched, job_id)

    def __fill_batch(self, worker: str, lease: timedelta, name: str, count: int) -> int:
        """Renew the jobs of a worker that has claimed one, and add due ones up to `count`. Return how many it has."""
        held = self.__job_ids_of(worker)
        for job_id in held[1:]:
            self._extend(job_id, lease)
        if not held or not self.__may_join_batch(held[0]):
            return len(held)
        added: list[int] = []
        end = self.elapsed + lease
        for _ in range(count - len(held)):
            if (first := self.__first_due(name)) is None or not self.__may_join_batch(first):
                break
            added.append(self.__begin_attempt(name, worker, end))
        if added:
            changes.put(self, self.__batches, worker, self.__batches.get(worker, []) + added)
            # The first job counts as prefetched, too. It may be done, and not yet reported, when a later one kills the
            # worker.
            for job_id in held + added:
                if job_id not in self.__prefetched:
                    self.__add(self.__prefetched, job_id)
            self._tidy(name)
        return len(held) + len(added)

    def _extend(self, job_id: int, lease: timedelta) -> None:
        run = self._runs[job_id]
        # Never shorten a lease: the worker may rely on an earlier answer.
        end = max(run.end, self.elapsed + lease)
        self.__set_timer(self._ends, job_id, run.end, end)
        self._txraft_undo.fields(run, "end")
        run.end = end

    def __end_lease(self, job_id: int) -> None:
        run = self._runs[job_id]
        self.__remove(self._runs, job_id)
        if run.worker in self.__batches:
            self.__leave_batch(run.worker, job_id)
        else:
            self.__remove(self._workers, run.worker)
        if self._txraft_undo.depth:
            self._txraft_undo.call(timers.add, self._ends, (run.end, job_id))
        timers.remove(self._ends, (run.end, job_id))

    def __leave_batch(self, worker: str, job_id: int) -> None:
        later, undo = self.__batches[worker], self._txraft_undo
        if self._workers[worker] == job_id:
            undo.item(self._workers, worker)
            self._workers[worker] = job_id = later[0]
        place = later.index(job_id)
        undo.call(later.insert, place, job_id)
        del later[place]
        if not later:
            self.__remove(self.__batches, worker)

    def __take_out(self, job_id: int) -> None:
        """Take a running job out of its queue. The caller decides what becomes of it, and of its lease."""
        job = self._jobs[job_id]
        queue = self._queues[job.queue]
        if self._txraft_undo.depth:
            self._txraft_undo.fields(queue, "running")
        queue.running -= 1
        if job.key is not None:
            self.__remove(queue.keys, job.key)
        self.__discard(self.__prefetched, job_id)

    def __finish(self, job_id: int) -> T:
        """Forget a running job that is done, but not its lease. Return its payload."""
        self.__take_out(job_id)
        job = self.__forget(job_id)
        queue = self._queues[job.queue]
        # While a job is due, the queue stays, and has no timer.
        if not queue.waiting or queue.alarm is not None:
            self._tidy(job.queue)
        vars(self)["_finished"] += 1
        return job.payload

    def __finish_all(self, done: Iterable[tuple[int, int]]) -> list[int]:
        """Return the ids whose finish was refused."""
        return [job_id for job_id, token in done if not self.finish(job_id, token)]

    def __give_back(self, job_id: int) -> None:
        """End a lease. Its job returns to its place in the queue, and the attempt doesn't count."""
        self.__end_lease(job_id)
        if job_id in self._jobs:
            self.__take_out(job_id)
            self._txraft_undo.fields(self._jobs[job_id], "attempt")
            self._jobs[job_id].attempt -= 1
            self._enqueue(job_id)

    def __expire(self, job_id: int) -> None:
        """End a lease whose time is over."""
        if job_id not in self._jobs:
            self.__end_lease(job_id)
        elif job_id in self.__prefetched:
            self.__give_back(job_id)
            # The job may have begun after all, and have killed its worker. Next time, that must count.
            self.__add(self.__singles, job_id)
        else:
            error = f"the lease ended: the worker {self._runs[job_id].worker} has died, or can't reach the cluster"
            # No back-off: the job has already waited for the lease.
            self._end_attempt(job_id, error, self._jobs[job_id].due)

    def _end_attempt(self, job_id: int, error: str, due: timedelta) -> None:
        """Let a running job wait until `due`, or let it fail if this was its last attempt."""
        self.__end_lease(job_id)
        self.__take_out(job_id)
        job, undo = self._jobs[job_id], self._txraft_undo
        if job.attempt < job.attempts:
            undo.fields(job, "due")
            job.due = due
            self._enqueue(job_id)
            return
        self._failed += 1
        self.__discard(self.__singles, job_id)
        failures, attempts = self._queues[job.queue].failed, job.attempt
        undo.item(failures, job_id)
        failures[job_id] = error, self.now
        self.__drop_oldest(job.queue, len(failures) - self.max_failed)
        # Call the hooks last, since they may use this part. Each gets a copy of the payload, because the job may be
        # retried.
        call_hooks(self, job.queue, lambda: Failed(job_id, copy.deepcopy(job.payload), attempts, error, self.now))

    def __retry(self, job_id: int, keeps_order: bool) -> bool:
        """:param keeps_order: False: the caller has recorded the order of the queue's failed jobs."""
        job = self._jobs[job_id]
        queue = self._queues[job.queue]
        if job.key in queue.keys:
            return False
        self.__remove(queue.failed, job_id, keeps_order)
        self._txraft_undo.fields(job, "attempt", "due")
        job.attempt, job.due = 0, self.elapsed
        self._enqueue(job_id)
        return True

    def __drop(self, job_id: int, keeps_order: bool) -> None:
        """Forget a failed job. See `__retry` for `keeps_order`."""
        name = self.__forget(job_id).queue
        self.__remove(self._queues[name].failed, job_id, keeps_order)
        self._tidy(name)

    def __drop_oldest(self, name: str, count: int) -> int:
        failures = self._failures(name)
        oldest = [*islice(failures, max(0, count))]
        if count <= 1 or type(self).drop is not Jobs.drop:
            return sum(map(self.drop, oldest))
        # Record the dict once. Recording each removal would take quadratic time.
        self._txraft_undo.content(failures)
        for each in oldest:
            self.__drop(each, keeps_order=False)
        return count

    def __forget(self, job_id: int) -> _Job[T]:
        job = self._jobs[job_id]
        self.__remove(self._jobs, job_id)
        if self.__singles:
            self.__discard(self.__singles, job_id)
        return job

    # -- queues and idle workers

    def _queue(self, name: str) -> _Queue:
        if name not in self._queues:
            if not self._queues and self._txraft_revision >= 2:
                self.__has_roll_calls = True
            self._txraft_undo.item(self._queues, name)
            self._queues[name] = _Queue([], None, 0, {}, {}, [])
        return self._queues[name]

    def __list_as_idle(self, worker: str, name: str) -> None:
        while worker in self._workers:
            self.__end_lease(self._workers[worker])
        queue = self._queue(name)
        if worker in queue.idle:
            self.__unlist(worker, queue)
        self.__forget_watchers(queue.idle[MAX_IDLE - 1 :])
        self._txraft_undo.fields(queue, "idle")
        queue.idle = [worker, *queue.idle[: MAX_IDLE - 1]]
        if name in self.__quiet:
            self.__remove(self.__quiet, name)
        self._tidy(name)

    def __list_as_watcher(self, worker: str, lease: timedelta, name: str) -> None:
        if name in self._queues and worker in self._queues[name].idle:
            # Until the next roll call. A worker that has been silent for longer is more likely to be dead.
            watcher = name, self.elapsed + QUIET + ROLL_CALL, min(lease, FIRST_LEASE)
            changes.put(self, self.__watchers, worker, watcher)

    def __unlist(self, worker: str, queue: _Queue) -> None:
        self._txraft_undo.content(queue.idle)
        queue.idle.remove(worker)
        self.__forget_watchers([worker])

    def __forget_watchers(self, workers: list[str]) -> None:
        for worker in workers:
            if worker in self.__watchers:
                self.__remove(self.__watchers, worker)

    def _tidy(self, name: str) -> None:
        """Set a queue's timer after a change. Forget the queue if it has neither jobs nor workers."""
        queue = self._queues[name]
        alarm = queue.waiting[0][0] if queue.waiting and queue.waiting[0][0] > self.elapsed else None
        is_kept = bool(queue.waiting or queue.running or queue.failed)
        if not is_kept and queue.idle and self._txraft_revision >= 2:
            alarm = self.__roll_call(name)
            is_kept = alarm is not None
        else:
            is_kept = is_kept or bool(queue.idle)
            if name in self.__quiet:
                self.__remove(self.__quiet, name)
        if alarm != queue.alarm:
            self.__set_timer(self._alarms, name, queue.alarm, alarm)
            self._txraft_undo.fields(queue, "alarm")
            queue.alarm = alarm
        if not is_kept:
            self.__forget_watchers(queue.idle)
            self.__remove(self._queues, name, keeps_order=True)

    def __roll_call(self, name: str) -> timedelta | None:
        """
        Return when the roll call of a queue without jobs begins or ends. None: it is over, and no worker has claimed.
        """
        self._txraft_undo.item(self.__quiet, name)
        begin = self.__quiet.setdefault(name, self.elapsed) + QUIET
        if self.elapsed < begin + ROLL_CALL:
            return begin if self.elapsed < begin else begin + ROLL_CALL
        self.__remove(self.__quiet, name)
        return None

    # -- changes that a rollback can undo

    def __set_timer(
        self, among: list[tuple[timedelta, Any]], owner: object, old: timedelta | None, new: timedelta | None
    ) -> None:
        """Move a timer. None: there was none, or there shall be none."""
        if old is not None:
            changes.remove_timer(self, among, (old, owner))
        if new is not None:
            changes.add_timer(self, among, (new, owner))

    def __add(self, marked: set[int], job_id: int) -> None:
        """Add a job that isn't in the set."""
        if self._txraft_undo.depth:
            self._txraft_undo.call(marked.remove, job_id)
        marked.add(job_id)

    def __discard(self, marked: set[int], job_id: int) -> None:
        if job_id in marked:
            if self._txraft_undo.depth:
                self._txraft_undo.call(marked.add, job_id)
            marked.remove(job_id)

    def __remove(self, mapping: dict[Any, Any], key: object, keeps_order: bool | None = None) -> None:
        """
        Remove an item of a dict.

        :param keeps_order: whether a rollback must put the item back in its place, which takes time in proportion to
            the dict's size. None: nothing reads the order, so restore it only in a small dict. All servers decide
            alike.
        """
        if not self._txraft_undo.depth:
            del mapping[key]
        elif len(mapping) <= SMALL_INDEX if keeps_order is None else keeps_order:
            changes.pop(self, mapping, key)
        else:
            self._txraft_undo.item(mapping, key)
            del mapping[key]


def on_failed(part: str, *, queue: str | None = None) -> Callable[[F], F]:
    """
    Call a method of your machine when a job has failed for good. It runs in the same entry as the failure.

        @on_failed("charges")
        def give_up(self, job: Failed[int]) -> None:
            self.orders[job.payload].state = "unpaid"

    The method runs on each server, like a command. If it raises an exception, the servers log that, and the job has
    still failed. It isn't called for a job that is cancelled or dropped.

    :param part: the attribute that has the `Jobs`, or a path to it, such as "schedule.jobs".
    :param queue: only for the jobs of this queue. None: for all.
    :raises TypeError: `part` isn't a text. If the machine has no such part, no server starts with it.
    """
    if queue is not None:
        require_text("queue", queue, may_be_empty=True)
    return Hook("on_failed", Jobs, part, queue).mark


def require_valid_job(queue: str, attempts: int, backoff: timedelta) -> None:
    """Refuse wrong arguments of `Jobs.put`."""
    require_text("queue", queue, may_be_empty=True)
    require_number("attempts", attempts, 1, MAX_ATTEMPTS)
    require_duration("backoff", backoff)


def _require_valid_claim(worker: str, lease: timedelta, queue: str) -> None:
    # A fast path for valid arguments, which saves three function calls.
    is_typed = type(worker) is type(queue) is str and type(lease) is timedelta and MIN_LEASE <= lease <= MAX_DURATION
    if is_typed and worker and len(both := worker + queue) <= MAX_NAME and both.isascii():
        return
    require_text("worker", worker)
    require_lease(lease)
    require_text("queue", queue, may_be_empty=True)
