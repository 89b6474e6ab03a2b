"""`Worker` and `Job`: the client side of `Jobs`."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import inspect
import math
import os
import sys
import traceback
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from datetime import timedelta
from functools import partial
from typing import Any, Generic, Literal, Self, TypeVar

from txraft.client import Remote
from txraft.errors import AnswerNotKept, CommandFailed, Refusal, Unavailable, UpgradePending
from txraft.parts import leases
from txraft.parts.arguments import MAX_ERROR, ZERO
from txraft.parts.jobs.prefetching import Batch, CommandCall, warn_of_refused
from txraft.parts.jobs.records import Claimed
from txraft.parts.jobs.retries import RetryIn, choice_in
from txraft.parts.jobs.state import Done, Jobs, Offer, payload_type
from txraft.parts.jobs.stopping import Cause, StopRequests
from txraft.parts.jobs.texts import valid
from txraft.parts.leases import (
    FRESH_FRACTION,
    GOODBYE_S,
    RENEW_FRACTION,
    TRANSIENT_ERRORS,
    TRUSTED_FRACTION,
    Lease,
    clock,
    log,
)
from txraft.parts.statements import watched
from txraft.typed.calls.narrowing import described
from txraft.typed.model.parts import layout_of
from txraft.util.signals import result_or

T = TypeVar("T")
R = TypeVar("R")

_Answer = tuple[list[int], int, int, Claimed[T] | None, timedelta]
"""The result type of `Jobs.claim_next`."""

TURN_S = 0.1
"""
When a job is due, an idle worker waits this long for each worker ahead of it before it claims the job itself.

The server first waits for `wait_queues.REACTION_S` before it wakes the next worker, so one dead worker delays a job by
0.2 s in total.
"""
MAX_TURNS = 10
"""
Caps the wait of a worker that has many others ahead of it at 10 to 14.5 times `TURN_S`, so at most 1.45 s.

Including the time that the server takes to wake a live worker, hundreds of dead workers delay a job by up to about 2.5
s.
"""
PREFETCHED_S = 0.5
"""How long a prefetched job may wait to start, or a finished job to be reported, before the batch is given back."""
SHORT = 0.2
"""The batch size is chosen so that running the batch takes this fraction of `PREFETCHED_S`."""
GROWTH = 4
"""Limits batch growth: a loop claims at most this multiple of the number of jobs it has run since its last claim."""
CLOSED_S = 0.25
"""How often a blocking loop that is waiting for a job checks whether its client was closed."""
OLD_VERSION_S = 1.0
"""How long a worker falls back to the commands of an earlier revision before it tries the newer ones again."""
MAX_TIMEOUTS = 3
"""An attempt fails after this many consecutive claims that succeeded, but whose payload didn't arrive in time."""
OTHER_CLASS_S = 1.0
"""How long a worker pauses after each claim that its payload type has kept from getting a due job."""

_NO_OFFER: Offer = 0, ()
_INTERRUPTED = "the worker was interrupted during the job's only attempt; check how far it got before you retry it"
_ONE_AT_A_TIME = "write `with job:` in the loop, and run several loops for several jobs at once"


class Job(Generic[T]):
    """
    One attempt at a job. Do the work inside `with job` or `async with job`.

    If the block ends normally, the job is finished. If it raises an exception, the attempt fails: the exception is
    logged, and the loop continues. `KeyboardInterrupt`, `SystemExit` and a cancellation of the worker's task propagate.
    Raise `RetryIn` to choose the time of the next attempt, or `GiveUp` to prevent further attempts.

    :ivar id: the same in each attempt. Use it to make the work idempotent.
    :ivar attempt: 1 for the first attempt.
    :ivar is_last_attempt: whether the job fails permanently if this attempt fails.
    :ivar token: a fencing token. Each later attempt gets a higher one. Pass it and `id` to a command that calls
        `Jobs.complete`.
    """

    def __init__(self, loop: _Loop[T], claimed: Claimed[T], lease: Lease, attempts: int = 0) -> None:
        self.id = claimed.id
        self.payload = claimed.payload
        self.attempt = claimed.attempt
        self.is_last_attempt = claimed.attempt == attempts
        self.token = claimed.token
        # An unknown limit, which is 0, may be 1.
        self._is_only_attempt = claimed.attempt == 1 and attempts <= 1
        self._loop = loop
        self._lease = lease
        self._state: Literal["new", "running", "over"] = "new"
        self._statement: weakref.ref[Any] | None = None

    def __repr__(self) -> str:
        return f"<Job {self.id}, attempt {self.attempt}>"

    @property
    def is_held(self) -> bool:
        """
        Whether it is certain that no other worker has the job.

        This reads only this host's clock, and asks no server.
        """
        return self._state != "over" and self._lease.until(TRUSTED_FRACTION) > 0

    def __enter__(self) -> Self:
        if not self._loop.remote.is_blocking:
            raise RuntimeError("this job comes from `async for`; write `async with job`")
        return self._begin()

    @watched
    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        return self._loop.remote.run(self._loop.end(self, error))

    async def __aenter__(self) -> Self:
        leases.require_may_await(self._loop.remote, "with job")
        return self._begin()

    @watched
    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> bool:
        return await self._loop.end(self, error)

    @property
    def _is_entered(self) -> bool:
        return self._state != "new"

    def _begin(self) -> Self:
        if self._is_entered:
            raise RuntimeError(f"job {self.id} was already used, or its loop has ended; {_ONE_AT_A_TIME}")
        if self._is_only_attempt:
            self._loop._batch.failure = self._loop._jobs.fail, self.id, self.token, _INTERRUPTED
        self._state = "running"
        return self

    def _end(self) -> None:
        self._state = "over"
        if not self._lease.is_inherited:
            self._lease.stop()
        self._statement = None

    def _abandon(self) -> None:
        """Stop renewing the lease, because an exception ended the `with` statement before the outcome was reported."""
        self._end()


class Worker(Generic[T]):
    """What `Jobs.work` returns. Each `for` or `async for` over it runs one job at a time."""

    def __init__(self, jobs: Jobs[T], queue: str, lease: timedelta, batch: int = 1) -> None:
        self._client = Remote.of(jobs)
        self._jobs = jobs
        self._queue = queue
        self._duration = lease
        self._batch_size = batch
        self._is_stopped = False
        proxy: Any = jobs
        self._reader = described(payload_type(layout_of(proxy.txraft_machine).parts[proxy.txraft_path].attributes))
        self._has_warned = False  # Of a payload type that differs from the active one.
        self._loops: list[_Loop[T]] = []

    def stop(self) -> None:
        """
        Make this worker's loops end after their current jobs.

        If you cancel a loop's task after this, its attempt doesn't count, unless the job has `attempts=1`.

        Any thread and any signal handler may call this. With Twisted, only the reactor's thread may.
        """
        self._is_stopped = True
        for loop in [*self._loops]:
            loop.interrupt()

    def __iter__(self) -> Iterator[Job[T]]:
        leases.require_may_block(self._client, "for")
        blocking = self._client.twin()
        loop = _Loop(self, blocking)
        try:
            while job := blocking.run(loop.next()):
                yield job
        finally:
            blocking.close()
            loop.close()
            loop.leave_blocking()

    async def __aiter__(self) -> AsyncIterator[Job[T]]:
        leases.require_may_await(self._client, "for")
        loop = _Loop(self, self._client)
        try:
            while job := await loop.next():
                yield job
        except GeneratorExit:
            # After `break`, this runs from the garbage collector, where `await` may not be allowed.
            loop.close()
            loop.leave_soon()
            raise
        except BaseException:
            await loop.close_and_leave()
            raise
        await loop.close_and_leave()


class _Loop(Generic[T]):
    """
    The state of one `for` or `async for` loop over a `Worker`.

    Reporting a finished `Batch` also prefetches the next one. The client's `Keeper` renews the lease of the current
    job.

    :ivar remote: the client for calls from the application's thread or event loop.
    """

    def __init__(self, worker: Worker[T], remote: Remote) -> None:
        self.remote = remote
        self._worker = worker
        self._jobs, self._queue, self._duration = worker._jobs, worker._queue, worker._duration
        self._pid = os.getpid()
        self._keeper = leases.Keeper.of(worker._client)
        self._start = leases.work_starter()
        self._outage = leases.Outage("a worker")
        self._stop_requests = StopRequests(remote)
        self._job: Job[T] | None = None
        self._batch = Batch(self._jobs, self._queue, self._duration, self._keeper)
        self._patience_s = min(PREFETCHED_S, RENEW_FRACTION * self._duration.total_seconds())
        # When the last claim was sent, and how many jobs the loop held after it.
        self._asked, self._held = 0.0, 0
        # For the latest batch: when the application got its first job, how many jobs have ended, and their mean
        # duration.
        self._began, self._ended, self._pace_s = 0.0, 0, math.inf
        self._is_new_batch = True
        self._has_seen_part = False
        self._may_have_job = False  # Whether the servers may have assigned a job to this loop.
        self._is_idle = False  # Whether the last claim got no job, so that the loop must wait for its turn.
        # Whether the last claim got no job because the active class has a different payload type.
        self._has_payload_mismatch = False
        # Until this time, assume that revision 1 of `Jobs` is active, which has no `claim_next`.
        self._old_until = 0.0 if _has_claim_next(self._jobs) else math.inf
        # Until this time, assume that a revision before 12 is active, which can't check the payload type.
        self._unchecked_until = 0.0
        # The last result of `Jobs._txraft_readable`. An offer of every job is reused until the next deployment.
        self._offer, self._skipped_id = _NO_OFFER, 0
        self._timeouts = 0  # Consecutive claims that succeeded, but whose payload didn't arrive.
        self._goodbyes: list[CommandCall] = []  # Pending commands that end this loop's leases.
        self._interrupt: Callable[[], object] | None = None
        self._is_closed = False
        worker._loops.append(self)
        _unfinished[self] = None
        self._before_stop = remote._background().before_stop if remote.is_asyncio else {}
        self._before_stop[self._leave_before_stop] = None

    @property
    def _is_inherited(self) -> bool:
        return self._pid != os.getpid()

    # -- getting a job

    async def next(self) -> Job[T] | None:
        """Wait for a job. Return None if the worker was stopped."""
        if self._is_inherited:
            raise RuntimeError("this loop belongs to the parent process; start a new loop after the fork")
        if self._job is not None and self._job._state != "over":
            raise RuntimeError(f"the loop asks for the next job, but job {self._job.id} isn't done; {_ONE_AT_A_TIME}")
        if self._worker._client.is_closed:
            raise Unavailable("the client was closed, or its embedded server has stopped")
        if self._batch.failure:
            # The application has caught an interruption, and a claim would return the same job again.
            await self._say_goodbye(*self._batch.goodbyes())
        job = self._batch.take()
        if job is None or job._lease.until(FRESH_FRACTION) <= 0:
            job = await self._fetch_until_stopped()
        self._job = None if self._worker._is_stopped else job
        if job := self._job:
            if self._is_new_batch:
                self._is_new_batch, self._began, self._ended = False, clock(), 0
            self._keeper.keep(job._lease, self._jobs.renew, job.id, job.token, self._duration)
        return job

    def interrupt(self) -> None:
        """Abort the current wait for a job, if the loop is waiting."""
        if interrupt := self._interrupt:
            interrupt()

    async def _fetch_until_stopped(self) -> Job[T] | None:
        self._stop_requests.forget()
        fetching, interrupt = _interruptible(self.remote, self._fetch())
        # Use a new object for each wait, so that `_watch_client` can tell when its wait is over.
        self._interrupt = interrupt = partial(interrupt)
        try:
            if self._worker._is_stopped:
                interrupt()
            elif self.remote.is_blocking and not self.remote._ends_idle_workers:
                self._watch_client(interrupt)
            return await fetching
        except (Exception, asyncio.CancelledError):
            if not self._worker._is_stopped or self._stop_requests.is_task_cancelled:
                raise
            return None
        finally:
            self._interrupt = None

    def _watch_client(self, interrupt: Callable[[], object]) -> None:
        """
        Poll the application's client during a wait for a job, and call `interrupt` once that client is closed.

        This is needed because the loop waits on a blocking client of its own, which closing the application's client
        doesn't affect.
        """
        if self._interrupt is not interrupt:
            return
        if self._worker._client.is_closed:
            self._start("worker", interrupt)
        else:
            self._keeper.call_later(CLOSED_S, partial(self._watch_client, interrupt))

    async def _fetch(self) -> Job[T] | None:
        may_wait = not self.remote._ends_idle_workers
        while not self._worker._is_stopped:
            try:
                if not self._has_seen_part:
                    # Unlike a claim, a watch waits for the switch to a class that adds this part.
                    await self.remote.wait(lambda _: True, self._jobs.turn, self._batch.name, self._queue)
                    self._has_seen_part = True
                if self._is_idle and may_wait:
                    await self._wait_for_turn()
                # If this claim also reports finished jobs, it doesn't start a job that is on its last attempt. An empty
                # response then doesn't prove that the queue has no due job.
                is_report = bool(self._batch.done())
                jobs = await self._claim()
                if jobs and await self._is_fresh(jobs[0]):
                    self._hold(jobs[1:], jobs[0])
                    return jobs[0]
                if not may_wait and (self._has_payload_mismatch or (self._is_idle and not is_report)):
                    break
                if self._has_payload_mismatch:
                    await self.remote.sleep(OTHER_CLASS_S)
            except TRANSIENT_ERRORS as error:
                self._is_idle = False
                await self._outage.pause_before_retry(self.remote, error)
        return None

    async def _wait_for_turn(self) -> None:
        """Wait until a job is due, and the idle workers ahead of this one have had their chance."""
        turn, name, queue = self._jobs.turn, self._batch.name, self._queue
        while ahead := await self.remote.wait(lambda ahead: ahead is not None, turn, name, queue):
            # Stagger the timeouts, so that workers behind many dead ones don't all claim at the same moment.
            patient = self.remote.within(TURN_S * min(ahead, MAX_TURNS + ahead % MAX_TURNS / 2))
            if await patient._wait(lambda ahead: not ahead, turn, (name, queue), {}, if_late=0) == 0:
                return

    async def _read_batch(self, count: int) -> list[Job[T]]:
        """
        Fetch the jobs of the last claim, which has renewed all their leases. Return [] if a payload can't be read.
        """
        try:
            _, found, _ = await self.remote.call(self._jobs._txraft_jobs_of, self._batch.name, self._queue, count)
        except Exception as error:
            if not await self._is_payload_error(error, count):
                raise
            return []
        return [Job(self, each, Lease(self._duration, self._asked), attempts) for each, attempts in found]

    async def _is_payload_error(self, error: Exception, count: int) -> bool:
        """
        Return whether a job's payload caused `error`. If that is unclear, repeat the query to see if it fails again.

        An error that occurs only once comes from the application, for example from a signal handler.
        """
        if isinstance(error, UpgradePending | AnswerNotKept | CommandFailed | TypeError):
            return True
        if isinstance(error, TimeoutError) or not self._may_be_payload_error(error):
            return False
        try:
            await self.remote.within(GOODBYE_S).call(self._jobs._txraft_jobs_of, self._batch.name, self._queue, count)
        except Exception as again:
            return type(again) is type(error)
        return False

    async def _is_fresh(self, job: Job[T]) -> bool:
        """
        Return whether enough of the lease is left to start the job. If too little is left, first try to renew it.

        A new claim wouldn't help: a large payload would take just as long to arrive again.
        """
        if job._lease.until(FRESH_FRACTION) <= 0:
            asked = clock()
            if await self.remote.call(self._jobs.renew, job.id, job.token, self._duration):
                job._lease.extend(asked)
        return job._lease.until(FRESH_FRACTION) > 0

    async def _claim(self) -> list[Job[T]]:
        """Report the finished jobs, and claim and return the next batch, sized by how fast recent jobs ran."""
        fitting = SHORT * self._patience_s / max(self._pace_s, 1e-9)
        count = max(1, int(min(self._worker._batch_size, GROWTH * self._ended, fitting)))
        jobs = await self._claim_up_to(count)
        if self._held and not jobs:
            # If the batch can't be read, claim a single job, which reveals what is wrong with its payload.
            jobs = await self._read_batch(count) or await self._claim_up_to(1)
        return jobs

    async def _claim_up_to(self, count: int) -> list[Job[T]]:
        """Send one claim. Return a list with the claimed job, or [] if the response has a batch or no job."""
        self._asked, self._held = clock(), 0
        self._may_have_job, self._is_idle, self._is_new_batch = True, False, True
        self._goodbyes.clear()
        try:
            refused, self._held, attempts, claimed, _ = await self._send_claim(self._batch.done(), count)
        except _Undeliverable as undeliverable:
            self._batch.confirm()
            await self._give_back_unreadable(*undeliverable.args)
            return []
        self._batch.confirm(refused)
        self._outage.end()
        if self._skipped_id:
            self._warn_once("skips jobs", f"job {self._skipped_id} needs a worker with the servers' class")
        self._has_payload_mismatch, self._timeouts = bool(self._skipped_id and not self._offer[1]), 0
        self._may_have_job, self._is_idle = bool(self._held), not self._held
        return [] if claimed is None else [Job(self, claimed, Lease(self._duration, self._asked), attempts)]

    async def _send_claim(self, done: Done, count: int) -> _Answer[T]:
        """
        Send a claim, and return a result like that of `Jobs.claim_next`.

        :raises _Undeliverable: a job's payload can't be delivered to this worker.
        """
        try:
            return await self._call_claim(done, count, with_payload=True)
        except UpgradePending as error:
            if not await self.remote.is_active(self._jobs.finish):
                raise
            # The active class numbers an enum in the payloads differently, so it refuses each call that returns a
            # payload.
            self._old_until = clock()
            for job_id, token in done:
                await self.remote.call(self._jobs.finish, job_id, token)
            raise _Undeliverable(error) from None
        except Exception as error:
            if not self._may_be_payload_error(error):
                raise
            # Repeat the claim, since the error may have rolled it back.
            _, held, attempts, _, elapsed = await self._call_claim(done, 1, with_payload=False)
            claimed = await self._read_job(error)
            if claimed is None and clock() < self._old_until and not isinstance(error, AnswerNotKept):
                raise
            return [], 0 if claimed is None else max(1, held), attempts, claimed, elapsed

    async def _call_claim(self, done: Done, count: int, with_payload: bool) -> _Answer[T]:
        jobs, arguments = self._jobs, (self._batch.name, self._duration, self._queue)
        if (now := clock()) >= self._old_until:
            try:
                while now >= self._unchecked_until:
                    if self._offer[1] is not None and not await self._renew_offer(count, bool(done)) and not done:
                        return [], 0, 0, None, ZERO
                    claim = self.remote.call(jobs._txraft_claim, *arguments, done, count, with_payload, self._offer)
                    if (answer := await claim) is not None:
                        return answer
                    self._offer = _NO_OFFER
            except UpgradePending:
                self._unchecked_until, self._offer, self._skipped_id = clock() + OLD_VERSION_S, _NO_OFFER, 0
            try:
                # Never `is_watching`: servers of revision 2 would then start jobs for this loop, with a short lease.
                return await self.remote.call(jobs.claim_next, *arguments, done, count, False, with_payload)
            except UpgradePending:
                self._old_until = clock() + OLD_VERSION_S
        if not with_payload:
            # Revision 1 has no rollback, so the first claim has taken effect.
            return [], 0, 0, None, ZERO
        # `done` has several jobs here only if the cluster was restored from a backup of revision 1.
        refused = [job_id for job_id, token in done[:-1] if not await self.remote.call(jobs.finish, job_id, token)]
        if done:
            last_id, last_token = done[-1]
            counted, claimed = await self.remote.call(jobs.finish_and_claim, last_id, last_token, *arguments)
            refused += [] if counted else [last_id]
        else:
            claimed = await self.remote.call(jobs.claim, *arguments)
        return refused, int(claimed is not None), 0, claimed, ZERO

    async def _renew_offer(self, count: int, has_report: bool) -> bool:
        """
        Ask which jobs this loop can read without loss. Return whether to send a claim.

        While no readable job is due, only the first claim is needed, which takes the loop off the idle list.

        :param has_report: whether the claim finishes jobs, and so must not wait until a backlog has been examined.
        """
        arguments = self._worker._reader, self._batch.name, self._queue, count
        while (found := await self.remote.call(self._jobs._txraft_readable, *arguments)) is None and not has_report:
            pass
        self._offer, self._skipped_id = found or ((self._offer[0], ()), 0)
        return self._offer[1] != () or not self._has_payload_mismatch

    def _warn_once(self, effect: str, detail: object) -> None:
        if not self._worker._has_warned:
            self._worker._has_warned = True
            log.warning("a worker %s, since the active class has a different payload type: %s", effect, detail)

    async def _read_job(self, first: Exception) -> Claimed[T] | None:
        """
        Fetch this worker's job with a query after its claim raised `first`, since a query allows a larger result.

        :raises _Undeliverable: the payload causes the error. That can happen if a command of the owning machine put the
            job, since only clients check payloads.
        """
        try:
            claimed = await self.remote.call(self._jobs.job_of, self._batch.name)
        except Unavailable as error:
            self._timeouts += 1
            if self._timeouts < MAX_TIMEOUTS or self.remote.is_closed:
                raise
            raise _Undeliverable(error) from None
        except Exception as error:
            if isinstance(error, AnswerNotKept) or type(error) is type(first):
                raise _Undeliverable(error) from None
            if isinstance(first, AnswerNotKept) and self._may_be_payload_error(error):
                return await self._read_job(error)
            raise
        if not isinstance(first, AnswerNotKept | CommandFailed | TypeError):
            # The error occurred only once, so it came from the application, for example from a signal handler.
            raise first
        return claimed

    def _may_be_payload_error(self, error: Exception) -> bool:
        if isinstance(error, Refusal):
            return isinstance(error, AnswerNotKept)
        # Any other error may come from the payload's class.
        return self._stop_requests.cause_of(error) is Cause.TROUBLE

    async def _give_back_unreadable(self, error: Exception) -> None:
        """
        Release a claimed job whose payload this worker can't read.

        Normally the attempt fails. If the active class has a different payload type, the job is instead given back to
        its queue, and the attempt doesn't count.
        """
        self._has_payload_mismatch = not await self.remote.is_active(self._jobs.put)
        if not self._has_payload_mismatch:
            log.error("a worker can't read the payload of a job: %s", _text_of(error))
        else:
            self._warn_once("is waiting", error)
        problem = None if self._has_payload_mismatch else f"the payload can't be delivered: {_text_of(error)}"
        await self.remote.call(self._jobs.leave, self._batch.name, self._queue, problem)
        self._may_have_job, self._timeouts = False, 0

    def _hold(self, waiting: list[Job[T]], current: Job[T] | None = None) -> None:
        # Measure the hold time from the response, or else a slow cluster would get each batch back immediately. But
        # nothing renews the leases of prefetched jobs, so give them back no later than their renewal time.
        renewal_s = self._asked + RENEW_FRACTION * self._duration.total_seconds() - clock()
        self._batch.hold(waiting, current, self._held, min(self._patience_s, renewal_s))

    # -- ending a job

    async def end(self, job: Job[T], error: BaseException | None) -> bool:
        """Report the outcome of a `with job` block to the servers. Return whether to suppress the error."""
        if self._is_inherited:
            return False
        cause = None if error is None else self._stop_requests.cause_of(error)
        self._stop_requests.forget()
        self._ended += 1
        self._pace_s = (clock() - self._began) / self._ended
        try:
            if error is None:
                await self._finish(job)
            elif cause is Cause.TROUBLE:
                await self._fail(job, error)
                self._batch.failure = None
                return True
            elif cause is Cause.CTRL_C or (cause is Cause.CANCELLED and self._worker._is_stopped):
                await self._say_goodbye(*self._batch.goodbyes())
            elif not isinstance(error, GeneratorExit):
                await self._say_goodbye((self._jobs.fail, job.id, job.token, _text_of(error)))
            return False
        finally:
            job._end()
            if self._is_closed and self._goodbyes:
                self.leave_soon()

    async def _fail(self, job: Job[T], error: BaseException) -> None:
        choice = choice_in(error)
        if choice is not error:
            log.error("job %d has failed in attempt %d", job.id, job.attempt, exc_info=error)
        if choice is None:
            await self._retry_until_answered(self._jobs.fail, job.id, job.token, _text_of(error))
            return
        delay = choice.delay if isinstance(choice, RetryIn) else None
        reason = valid(result_or("", partial(str, choice))[:MAX_ERROR]) or _text_of(choice)
        if delay is None or job.is_last_attempt:
            log.warning("job %d gives up in attempt %d: %s", job.id, job.attempt, reason)
        else:
            log.info("job %d has ended attempt %d: %s", job.id, job.attempt, reason)
        await self._retry_until_answered(self._jobs._txraft_fail, job.id, job.token, reason, delay)

    async def _finish(self, job: Job[T]) -> None:
        if self._batch.finish(job, may_wait=not (self._worker._is_stopped or self._is_closed)):
            return
        finishing = self._batch.finishing()
        assert finishing is not None
        answer = await self._retry_until_answered(*finishing, while_open=self._prefetch)
        if answer is None:
            warn_of_refused([job.id])
        else:
            self._batch.confirm(answer if isinstance(answer, list) else [] if answer else [job.id])

    async def _prefetch(self) -> bool:
        self._hold(await self._claim())
        return True

    async def _retry_until_answered(
        self, command: Callable[..., Any], *arguments: object, while_open: Callable[[], Awaitable[bool]] | None = None
    ) -> Any:
        """
        Retry a command until the cluster responds, and return its result. Give up with None if the worker was stopped.

        :param while_open: a replacement for the command, used unless the worker is stopped or the loop is closed. It
            has the command's effect, and also prefetches jobs.
        """
        try:
            while True:
                try:
                    if while_open is None or self._worker._is_stopped or self._is_closed:
                        return await self.remote.call(command, *arguments)
                    return await while_open()
                except TRANSIENT_ERRORS as error:
                    if self._worker._is_stopped:
                        self._goodbyes.append((command, *arguments))
                        return None
                    await self._outage.pause_before_retry(self.remote, error)
        except GeneratorExit:
            raise
        except BaseException:
            # For example Ctrl-C, or a closed client. Still try to report the attempt, or the job would run again.
            await self._say_goodbye((command, *arguments))
            raise

    async def _say_goodbye(self, *calls: CommandCall) -> None:
        """Try briefly to send commands that end leases. Any that fail are retried when the loop ends."""
        self._goodbyes += calls
        await self._leave(self.remote)

    # -- ending the loop

    def close(self) -> None:
        """Close this loop. The caller must then call a `leave` method, which returns unstarted jobs to the queue."""
        self._is_closed = True
        self._worker._loops.remove(self)
        self._before_stop.pop(self._leave_before_stop)
        if self._is_inherited:
            return
        self._batch.close()
        # If the job is still running, another thread or task may be working on it, so don't give it back.
        if self._job is None or self._job._state != "running":
            self._goodbyes += self._batch.goodbyes()
            if self._job is not None:
                self._job._end()
        else:
            self._goodbyes += filter(None, [self._batch.give_back()])

    async def close_and_leave(self) -> None:
        """
        Close this loop, and give back its jobs through the application's client.

        If that client fails or is closed, use a background thread instead.
        """
        self.close()
        try:
            await self._leave(self.remote)
        except BaseException:
            self.leave_soon()
            raise
        # This happens at the end of `asyncio.run`, which cancels the loop's task after the client was closed.
        if self.remote.is_closed:
            self.leave_soon()
        else:
            _unfinished.pop(self, None)

    def leave_soon(self) -> None:
        """
        Send the pending commands that end leases from a new thread. During shutdown, `_leave_at_exit` does it instead.
        """
        if not self._goodbyes:
            _unfinished.pop(self, None)
        elif not sys.is_finalizing():
            with contextlib.suppress(RuntimeError):
                leases.start_thread("worker", self.leave_blocking, is_daemon=not self._may_have_job)

    def leave_blocking(self) -> None:
        """Send the pending commands that end leases, and block until they are answered."""
        try:
            if self._goodbyes:
                leases.with_blocking_client(self._worker._client, self._leave)
        finally:
            _unfinished.pop(self, None)

    async def _leave(self, remote: Remote) -> None:
        # Send them in order, and stop at a failure: `leave` before `finish` would let the job run again.
        with contextlib.suppress(Refusal):
            while self._goodbyes and not self._is_inherited:
                goodbye = self._goodbyes[0]
                await remote._for_goodbye(GOODBYE_S).call(*goodbye)
                self._goodbyes = [each for each in self._goodbyes if each is not goodbye]

    async def _leave_before_stop(self) -> None:
        """
        Give back the batch before the application's embedded server stops.

        After `break`, the loop's own cleanup would run too late.
        """
        if calls := self._release_calls():
            await self._say_goodbye(*calls)

    def leave_at_exit(self) -> None:
        """At interpreter exit, report the finished jobs and give back the prefetched ones, if the loop has any."""
        if not self._is_inherited and self._may_have_job:
            self._goodbyes += self._release_calls()
            self.leave_blocking()

    def _release_calls(self) -> list[CommandCall]:
        """Return the commands that release the jobs of a loop that may never resume. A running job isn't released."""
        if self._is_closed:
            return []
        is_getting_a_job = self._interrupt is not None and not self._is_idle
        if is_getting_a_job or (self._job is not None and self._job._state != "over"):
            return [*filter(None, [self._batch.give_back()])]
        if not self._batch.is_pending:
            return []
        self._is_idle = self._may_have_job = False
        return self._batch.goodbyes()


class _Undeliverable(Exception):
    """The worker has claimed a job, but can't read its payload. The argument is the underlying error."""


_unfinished: dict[_Loop[Any], None] = {}
"""The loops that may still have jobs to report or give back at exit."""


@atexit.register
def _leave_at_exit() -> None:
    for loop in [*_unfinished]:
        loop.leave_at_exit()


def _interruptible(remote: Remote, work: Coroutine[Any, Any, R]) -> tuple[Awaitable[R], Callable[[], object]]:
    """Return an awaitable for the result of `work`, and a function that aborts it immediately."""
    if remote.is_blocking:
        return work, remote.close
    if remote.is_asyncio:
        task = asyncio.create_task(work)
        return task, partial(task.get_loop().call_soon_threadsafe, task.cancel)
    # Imported here, so that programs that don't use Twisted don't load it.
    from twisted.internet.defer import Deferred

    deferred = Deferred.fromCoroutine(work)
    return deferred, deferred.cancel


def _has_claim_next(jobs: Any) -> bool:
    """Return whether `jobs.claim_next` is txraft's command. A subclass may have used that name for something else."""
    method = getattr(getattr(jobs, "claim_next", None), "method", None)
    return method is not None and "with_payload" in inspect.signature(method).parameters


def _text_of(error: BaseException) -> str:
    """Format an exception as a short, encodable string, to be stored as a job's error."""
    return valid("".join(traceback.format_exception_only(error)).strip()[:MAX_ERROR])
