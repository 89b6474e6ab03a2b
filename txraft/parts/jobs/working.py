"""`Worker` and `Job`: the client's side of `Jobs`."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import sys
import threading
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Literal, Self, TypeVar

from txraft.client import Remote
from txraft.errors import AnswerNotKept, Unavailable
from txraft.parts import leases
from txraft.parts.arguments import MAX_ERROR
from txraft.parts.leases import FRESH, PASSING, RENEWED, TRUSTED, Lease, clock, log

if TYPE_CHECKING:
    from txraft.parts.jobs.state import Claimed, Jobs

T = TypeVar("T")
R = TypeVar("R")

TURN_S = 0.1
"""How long an idle worker lets each one ahead of it take a due job."""
MAX_TURNS = 10
SPARE_S = 0.5
"""How long a job that was claimed with the last finish may wait for the loop. Then other workers should get it."""
OTHER_CLASS_S = 1.0
"""A worker whose class has another payload type than the active one pauses so long after each claim."""

_ONE_AT_A_TIME = "write `with job:` in the loop, and run several loops for several jobs at once"


class Job(Generic[T]):
    """
    One attempt at a job. Do the work inside of `with job` or `async with job`.

    At the end, the job is finished. After an exception, the attempt has failed: the exception is logged, and the loop
    goes on. `KeyboardInterrupt`, `SystemExit` and a cancellation pass through.

    :ivar id: the same in each attempt. Use it to make the work idempotent.
    :ivar attempt: 1 for the first attempt.
    :ivar token: a fencing token. Each later attempt gets a higher one.
    """

    def __init__(self, loop: _Loop[T], claimed: Claimed[T], lease: Lease) -> None:
        self.id = claimed.id
        self.payload = claimed.payload
        self.attempt = claimed.attempt
        self.token = claimed.token
        self._loop = loop
        self._lease = lease
        self._state: Literal["new", "running", "over"] = "new"

    def __repr__(self) -> str:
        return f"<Job {self.id}, attempt {self.attempt}>"

    @property
    def is_held(self) -> bool:
        """Whether it is certain that no other worker has the job. This asks no server, but this machine's clock."""
        return self._state != "over" and self._lease.until(TRUSTED) > 0

    def __enter__(self) -> Self:
        if not self._loop.remote.is_blocking:
            raise RuntimeError("this job comes from `async for`; write `async with job`")
        return self._begin()

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        return self._loop.remote.run(self._loop.end(self, error))

    async def __aenter__(self) -> Self:
        leases.require_may_await(self._loop.remote, "with job")
        return self._begin()

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> bool:
        return await self._loop.end(self, error)

    def _begin(self) -> Self:
        if self._state != "new":
            raise RuntimeError(f"job {self.id} was already used, or its loop has ended; {_ONE_AT_A_TIME}")
        self._state = "running"
        return self


class Worker(Generic[T]):
    """What `Jobs.work` returns. Each `for` or `async for` over it runs one job at a time."""

    def __init__(self, jobs: Jobs[T], queue: str, lease: timedelta) -> None:
        self._client = Remote.of(jobs)
        self._jobs = jobs
        self._queue = queue
        self._duration = lease
        self._is_stopped = False
        self._loops: list[_Loop[T]] = []

    def stop(self) -> None:
        """
        Let the loops end after their current jobs.

        Any thread and any signal handler may call this. With Twisted, only the reactor's thread may.
        """
        self._is_stopped = True
        for loop in [*self._loops]:
            loop.interrupt()

    def __iter__(self) -> Iterator[Job[T]]:
        leases.require_may_block(self._client, "for")
        twin = self._client.twin()
        loop = _Loop(self, twin)
        try:
            while job := twin.run(loop.next()):
                yield job
        finally:
            twin.close()
            leases.with_twin(self._client, loop.close())

    async def __aiter__(self) -> AsyncIterator[Job[T]]:
        leases.require_may_await(self._client, "for")
        loop = _Loop(self, self._client)
        try:
            while job := await loop.next():
                yield job
        except GeneratorExit:
            # After `break`, the garbage collector gets here, and may not allow `await`. It may also run after the
            # end of the program, when no thread can start.
            leave = partial(leases.with_twin, self._client, loop.close())
            with contextlib.suppress(RuntimeError):
                if not sys.is_finalizing():
                    leases.start_thread("worker", leave, is_daemon=not loop.may_have_job)
            raise
        except BaseException:
            await loop.close()(self._client)
            raise
        await loop.close()(self._client)


class _Loop(Generic[T]):
    """
    One loop over a `Worker`. The servers know it by a name, under which it has one job at most.

    The finish of a job also claims the next one, the spare. A thread renews the lease of the current job. It also gives
    the spare back if the program doesn't come for it.

    :ivar remote: for the program's thread or event loop.
    :ivar may_have_job: whether the servers may have a job under this name.
    """

    def __init__(self, worker: Worker[T], remote: Remote) -> None:
        self.remote = remote
        self.may_have_job = False
        self._worker = worker
        self._jobs, self._queue, self._duration = worker._jobs, worker._queue, worker._duration
        self._name = _new_name()
        self._outage = leases.Outage("a worker")
        self._job: Job[T] | None = None
        self._spare: Job[T] | None = None
        self._spare_lock = threading.Lock()
        self._is_idle = False  # Whether the servers list this worker as idle.
        self._has_other_class = False  # Whether the last claim has shown that the active class has other payloads.
        self._interrupt: Callable[[], object] | None = None
        self._is_closed = threading.Event()
        leases.start_thread("worker", self._keep)
        worker._loops.append(self)

    @property
    def _is_inherited(self) -> bool:
        return self._job is not None and self._job._lease.is_inherited

    # -- getting a job

    async def next(self) -> Job[T] | None:
        """Wait for a job. Return None if the worker was stopped."""
        if self._is_inherited:
            raise RuntimeError("this loop belongs to the process that has forked this one; begin a loop after the fork")
        if self._job is not None and self._job._state != "over":
            raise RuntimeError(f"the loop asks for the next job, but job {self._job.id} isn't done; {_ONE_AT_A_TIME}")
        if self._worker._client.is_closed:
            raise Unavailable("the client was closed")
        with self._spare_lock:
            job, self._spare = self._spare, None
        if job is None or job._lease.until(FRESH) <= 0:
            job = await self._fetch_until_stopped()
        self._job = None if self._worker._is_stopped else job
        return self._job

    def interrupt(self) -> None:
        """End the wait for a job, if there is one."""
        if interrupt := self._interrupt:
            interrupt()

    async def _fetch_until_stopped(self) -> Job[T] | None:
        fetching, interrupt = _interruptible(self.remote, self._fetch())
        self._interrupt = interrupt
        try:
            if self._worker._is_stopped:
                interrupt()
            return await fetching
        except (Exception, asyncio.CancelledError):
            task = asyncio.current_task() if self.remote.is_asyncio else None
            if not self._worker._is_stopped or (task is not None and task.cancelling()):
                raise
            return None
        finally:
            self._interrupt = None

    async def _fetch(self) -> Job[T] | None:
        while not self._worker._is_stopped:
            try:
                if self._is_idle:
                    await self._wait_for_turn()
                _, job = await self._claim(None)
                if job is not None and job._lease.until(FRESH) > 0:
                    return job
                if self._has_other_class:
                    await self.remote.sleep(OTHER_CLASS_S)
            except PASSING as error:
                self._is_idle = False
                await self._outage.endure(self.remote, error)
        return None

    async def _wait_for_turn(self) -> None:
        """Wait until a job is due, and the idle workers ahead of this one have had their chance."""
        turn, name, queue = self._jobs.turn, self._name, self._queue
        while ahead := await self.remote.wait(lambda ahead: ahead is not None, turn, name, queue):
            patient = self.remote.within(TURN_S * min(ahead, MAX_TURNS))
            try:
                ahead = await patient.wait(lambda ahead: not ahead, turn, name, queue)
            except TimeoutError:
                return
            if ahead == 0:
                return

    async def _claim(self, done: Job[T] | None) -> tuple[bool, Job[T] | None]:
        """Finish a job if there is one, and claim another. Return whether the finish counted, and the new job."""
        asked = clock()
        self.may_have_job, self._is_idle = True, False
        try:
            counted, claimed = await self._send_claim(done)
        except TypeError as error:
            await self._leave_unread(error)
            return True, None
        self._outage.end()
        self._has_other_class = False
        self.may_have_job, self._is_idle = claimed is not None, claimed is None
        return counted, None if claimed is None else Job(self, claimed, Lease(self._duration, asked))

    async def _leave_unread(self, error: TypeError) -> None:
        """Give back a job whose payload this worker can't read. The attempt counts only if the job is to blame."""
        was_known, self._has_other_class = self._has_other_class, not await self.remote.is_active(self._jobs.put)
        if not self._has_other_class:
            # Nothing checks the type of a payload that the owner's command puts.
            log.error("a worker can't read the payload of a job: %s", error)
        elif not was_known:
            log.warning("a worker waits, since the active class has another payload type, as in a migration: %s", error)
        problem = None if self._has_other_class else _text_of(error)
        await self.remote.call(self._jobs.leave, self._name, self._queue, problem)

    async def _send_claim(self, done: Job[T] | None) -> tuple[bool, Claimed[T] | None]:
        jobs, arguments = self._jobs, (self._name, self._duration, self._queue)
        try:
            if done is None:
                return True, await self.remote.call(jobs.claim, *arguments)
            return await self.remote.call(jobs.finish_and_claim, done.id, done.token, *arguments)
        except AnswerNotKept:
            # The payload is too large for the result of a command, but not for that of a query.
            return True, await self.remote.call(jobs.job_of, self._name)

    # -- ending a job

    async def end(self, job: Job[T], error: BaseException | None) -> bool:
        """Tell the servers how the body of `with job` has ended. Return whether to suppress the error."""
        if self._is_inherited:
            return False
        try:
            if error is None:
                await self._finish(job)
            elif isinstance(error, Exception) and not _is_cancellation(error):
                log.error("job %d has failed in attempt %d", job.id, job.attempt, exc_info=error)
                await self._insist(lambda: self.remote.call(self._jobs.fail, job.id, job.token, _text_of(error)))
                return True
            elif isinstance(error, KeyboardInterrupt):
                await leases.say_goodbye(self.remote, self._jobs.leave, self._name, self._queue)
                self.may_have_job = False
            elif not isinstance(error, GeneratorExit):
                # This counts, since the job itself may be the cause: it may call `sys.exit`, or exceed a timeout.
                await leases.say_goodbye(self.remote, self._jobs.fail, job.id, job.token, _text_of(error))
                self.may_have_job = False
            return False
        finally:
            job._state = "over"

    async def _finish(self, job: Job[T]) -> None:
        async def attempt() -> bool:
            if self._worker._is_stopped:
                return await self.remote.call(self._jobs.finish, job.id, job.token)
            counted, self._spare = await self._claim(job)
            return counted

        try:
            counted = await self._insist(attempt)
        except GeneratorExit:
            raise
        except BaseException:
            # Such as Ctrl-C. The work is done, so it shouldn't be repeated.
            await leases.say_goodbye(self.remote, self._jobs.finish, job.id, job.token)
            raise
        if not counted:
            log.warning("job %d may run again: its lease has ended, or the answer to its finish was lost", job.id)

    async def _insist(self, attempt: Callable[[], Coroutine[Any, Any, bool]]) -> bool:
        """Repeat a call until the cluster answers, and return the answer. Return False if the worker was stopped."""
        while True:
            try:
                return await attempt()
            except PASSING as error:
                if self._worker._is_stopped:
                    return False
                await self._outage.endure(self.remote, error)

    def close(self) -> Callable[[Remote], Coroutine[Any, Any, None]]:
        """End this loop. Return a function that tells the servers, which takes back a job that hasn't begun."""
        self._is_closed.set()
        self._worker._loops.remove(self)
        is_running = self._job is not None and self._job._state == "running"
        if self._job is not None:
            self._job._state = "over"

        async def leave(remote: Remote) -> None:
            # Another thread or task, or the parent process, may still work on the job.
            if not (is_running or self._is_inherited):
                await leases.say_goodbye(remote, self._jobs.leave, self._name, self._queue)

        return leave

    # -- the thread

    def _keep(self) -> None:
        client, seconds = self._worker._client, self._duration.total_seconds()
        while not self._is_closed.wait(min(SPARE_S, RENEWED * seconds) / 2):
            job = self._job
            # Also after the lease has ended by this clock. If the cluster was down, so was its clock.
            if job and job._state != "over" and not job._lease.is_refused and job._lease.until(RENEWED) <= 0:
                job._lease.renew(client, None, self._jobs.renew, job.id, job.token, self._duration)
            self._return_spare(min(SPARE_S, RENEWED * seconds))
            if self.remote.is_blocking and client.is_closed:
                self.interrupt()

    def _return_spare(self, patience_s: float) -> None:
        with self._spare_lock:
            if self._spare is None or clock() < self._spare._lease.asked + patience_s:
                return
            # A new name, or the `leave` could hit the next job of this loop.
            name, self._name, self._spare = self._name, _new_name(), None
        leases.with_twin(self.remote, lambda twin: leases.say_goodbye(twin, self._jobs.leave, name, self._queue))


def _interruptible(remote: Remote, work: Coroutine[Any, Any, R]) -> tuple[Awaitable[R], Callable[[], object]]:
    """Return something to await for the result of `work`, and a function that lets it fail at once."""
    if remote.is_blocking:
        return work, remote.close
    if remote.is_asyncio:
        task = asyncio.create_task(work)
        return task, partial(task.get_loop().call_soon_threadsafe, task.cancel)
    # Other programs than Twisted's don't need Twisted's modules.
    from twisted.internet.defer import Deferred

    deferred = Deferred.fromCoroutine(work)
    return deferred, deferred.cancel


def _is_cancellation(error: Exception) -> bool:
    """Return whether this is Twisted's `CancelledError`. Unlike that of asyncio, it is an `Exception`."""
    defer = sys.modules.get("twisted.internet.defer")
    return defer is not None and isinstance(error, defer.CancelledError)


def _new_name() -> str:
    return f"{leases.process_name()}/{secrets.token_hex(8)}"


def _text_of(error: BaseException) -> str:
    """Return an error as a short text that can be encoded."""
    text = "".join(traceback.format_exception_only(error)).strip()
    return text[:MAX_ERROR].encode(errors="backslashreplace").decode()
