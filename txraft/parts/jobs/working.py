"""`Worker` and `Job`: the client's side of `Jobs`."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import inspect
import math
import os
import secrets
import sys
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from datetime import timedelta
from functools import partial
from typing import Any, Generic, Literal, Self, TypeVar

from txraft.client import Remote
from txraft.errors import AnswerNotKept, CommandFailed, Refusal, Unavailable, UpgradePending
from txraft.parts import leases
from txraft.parts.arguments import MAX_ERROR
from txraft.parts.jobs.state import Claimed, Jobs
from txraft.parts.jobs.stopping import Cause, Orders
from txraft.parts.jobs.texts import valid
from txraft.parts.leases import FRESH, GOODBYE_S, PASSING, RENEWED, TRUSTED, Lease, clock, log

T = TypeVar("T")
R = TypeVar("R")

TURN_S = 0.1
"""How long an idle worker lets each one ahead of it take a due job."""
MAX_TURNS = 10
PREFETCHED_S = 0.5
"""How long a job that was claimed with the last finish may wait for the loop. Then other workers should get it."""
CLOSED_S = 0.25
"""How often a blocking loop that waits for a job looks whether its client was closed."""
OLD_VERSION_S = 1.0
"""How long a worker uses the commands of revision 1 before it tries those of revision 2 again."""
MAX_TIMEOUTS = 3
"""If the cluster answers so many claims, but the payload never arrives in time, the attempt fails."""
OTHER_CLASS_S = 1.0
"""A worker whose class has another payload type than the active one pauses so long after each claim."""

_ONE_AT_A_TIME = "write `with job:` in the loop, and run several loops for several jobs at once"


class Job(Generic[T]):
    """
    One attempt at a job. Do the work inside of `with job` or `async with job`.

    At the end, the job is finished. After an exception, the attempt has failed: the exception is logged, and the loop
    goes on. `KeyboardInterrupt`, `SystemExit` and a cancellation of the worker's task pass through.

    :ivar id: the same in each attempt. Use it to make the work idempotent.
    :ivar attempt: 1 for the first attempt.
    :ivar is_last_attempt: whether the job fails for good if this attempt does. False while a server runs txraft 0.3.
    :ivar token: a fencing token. Each later attempt gets a higher one. Pass it and `id` to a command that calls
        `Jobs.complete`.
    """

    def __init__(self, loop: _Loop[T], claimed: Claimed[T], lease: Lease, attempts: int = 0) -> None:
        self.id = claimed.id
        self.payload = claimed.payload
        self.attempt = claimed.attempt
        self.is_last_attempt = claimed.attempt == attempts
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

    def _end(self) -> None:
        self._state = "over"
        if not self._lease.is_inherited:
            self._lease.stop()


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
        Let the loops end after their current jobs. If you cancel a loop's task after this, its attempt doesn't count.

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
            loop.close()
            loop.leave_blocking()

    async def __aiter__(self) -> AsyncIterator[Job[T]]:
        leases.require_may_await(self._client, "for")
        loop = _Loop(self, self._client)
        try:
            while job := await loop.next():
                yield job
        except GeneratorExit:
            # After `break`, the garbage collector gets here, and may not allow `await`.
            loop.close()
            loop.leave_soon()
            raise
        except BaseException:
            await loop.close_and_leave()
            raise
        await loop.close_and_leave()


class _Loop(Generic[T]):
    """
    One loop over a `Worker`. The servers know it by a name, under which it has one job at most.

    The finish of a job also prefetches the next one. The client's `Keeper` renews the lease of the current job. It also
    gives the prefetched job back if the program doesn't come for it.

    :ivar remote: for the program's thread or event loop.
    """

    def __init__(self, worker: Worker[T], remote: Remote) -> None:
        self.remote = remote
        self._worker = worker
        self._jobs, self._queue, self._duration = worker._jobs, worker._queue, worker._duration
        self._name = _new_name()
        self._pid = os.getpid()
        self._keeper = leases.Keeper.of(worker._client)
        self._start = leases.starter()
        self._outage = leases.Outage("a worker")
        self._orders = Orders(remote)
        self._job: Job[T] | None = None
        self._prefetched: Job[T] | None = None
        self._prefetched_lock = leases.real_lock()
        self._prefetched_timer: leases.Timer | None = None
        self._may_have_job = False  # Whether the servers may have a job under this name.
        self._is_idle = False  # Whether the servers list this worker as idle.
        self._has_other_class = False  # Whether the last claim has shown that the active class has other payloads.
        # Up to this time, revision 1 of `Jobs` counts as active.
        self._old_until = 0.0 if _has_claim_next(self._jobs) else math.inf
        self._timeouts = 0  # How often in a row a claim has worked, and its payload hasn't arrived.
        self._goodbyes: list[tuple[Any, ...]] = []  # Commands and their arguments that the servers must still get.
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
            raise RuntimeError("this loop belongs to the process that has forked this one; begin a loop after the fork")
        if self._job is not None and self._job._state != "over":
            raise RuntimeError(f"the loop asks for the next job, but job {self._job.id} isn't done; {_ONE_AT_A_TIME}")
        if self._worker._client.is_closed:
            raise Unavailable("the client was closed")
        job = self._take_prefetched()
        if job is None or job._lease.until(FRESH) <= 0:
            job = await self._fetch_until_stopped()
        self._job = None if self._worker._is_stopped else job
        if job := self._job:
            self._keeper.keep(job._lease, self._jobs.renew, job.id, job.token, self._duration)
        return job

    def interrupt(self) -> None:
        """End the wait for a job, if there is one."""
        if interrupt := self._interrupt:
            interrupt()

    async def _fetch_until_stopped(self) -> Job[T] | None:
        self._orders.forget()
        fetching, interrupt = _interruptible(self.remote, self._fetch())
        # A new object for each wait, so that `_watch_client` can tell when its own is over.
        self._interrupt = interrupt = partial(interrupt)
        try:
            if self._worker._is_stopped:
                interrupt()
            elif self.remote.is_blocking and not self.remote._ends_idle_workers:
                self._watch_client(interrupt)
            return await fetching
        except (Exception, asyncio.CancelledError):
            if not self._worker._is_stopped or self._orders.is_task_cancelled:
                raise
            return None
        finally:
            self._interrupt = None

    def _watch_client(self, interrupt: Callable[[], object]) -> None:
        """End a wait when the program closes its client. The loop's own twin would go on."""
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
                if self._is_idle and may_wait:
                    await self._wait_for_turn()
                _, job = await self._claim(None)
                if job is not None and await self._is_fresh(job):
                    return job
                if (self._is_idle or self._has_other_class) and not may_wait:
                    break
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

    async def _is_fresh(self, job: Job[T]) -> bool:
        """Return whether enough of the lease is left to begin. A large payload would be as slow in each new claim."""
        if job._lease.until(FRESH) <= 0:
            asked = clock()
            if await self.remote.call(self._jobs.renew, job.id, job.token, self._duration):
                job._lease.asked = asked
        return job._lease.until(FRESH) > 0

    async def _claim(self, done: Job[T] | None) -> tuple[bool, Job[T] | None]:
        """Finish a job if there is one, and claim another. Return whether the finish counted, and the new job."""
        asked = clock()
        self._may_have_job, self._is_idle = True, False
        self._goodbyes.clear()
        try:
            counted, attempts, claimed = await self._send_claim(done)
        except _Undeliverable as undeliverable:
            await self._leave_unread(*undeliverable.args)
            return True, None
        self._outage.end()
        self._has_other_class, self._timeouts = False, 0
        self._may_have_job, self._is_idle = claimed is not None, claimed is None
        return counted, None if claimed is None else Job(self, claimed, Lease(self._duration, asked), attempts)

    async def _send_claim(self, done: Job[T] | None) -> tuple[bool, int, Claimed[T] | None]:
        """Return what `Jobs.claim_next` does. :raises _Undeliverable:"""
        try:
            return await self._call_claim(done, with_payload=True)
        except Exception as error:
            if not self._may_be_of_payload(error):
                raise
            # The claim is repeated, since the error may have rolled it back.
            _, attempts, _ = await self._call_claim(done, with_payload=False)
            claimed = await self._read_job(error)
            if claimed is None and clock() < self._old_until and not isinstance(error, AnswerNotKept):
                raise
            return True, attempts, claimed

    async def _call_claim(self, done: Job[T] | None, with_payload: bool) -> tuple[bool, int, Claimed[T] | None]:
        jobs, arguments = self._jobs, (self._name, self._duration, self._queue)
        if clock() >= self._old_until:
            finished = None if done is None else (done.id, done.token)
            try:
                return await self.remote.call(jobs.claim_next, *arguments, finished, with_payload)
            except UpgradePending:
                self._old_until = clock() + OLD_VERSION_S
        if not with_payload:
            # Revision 1 has no rollback, so the first claim has counted.
            return True, 0, None
        if done is None:
            return True, 0, await self.remote.call(jobs.claim, *arguments)
        counted, claimed = await self.remote.call(jobs.finish_and_claim, done.id, done.token, *arguments)
        return counted, 0, claimed

    async def _read_job(self, first: Exception) -> Claimed[T] | None:
        """
        Ask for this worker's job after an error. A query may have a larger result than a command.

        :raises _Undeliverable: the payload is to blame. Nothing checks one that the owner's command puts.
        """
        try:
            claimed = await self.remote.call(self._jobs.job_of, self._name)
        except Unavailable as error:
            self._timeouts += 1
            if self._timeouts < MAX_TIMEOUTS or self.remote.is_closed:
                raise
            raise _Undeliverable(error) from None
        except Exception as error:
            if isinstance(error, AnswerNotKept) or type(error) is type(first):
                raise _Undeliverable(error) from None
            if isinstance(first, AnswerNotKept) and self._may_be_of_payload(error):
                return await self._read_job(error)
            raise
        if not isinstance(first, AnswerNotKept | CommandFailed | TypeError):
            # It came only once, so it is the program's, such as that of a signal handler.
            raise first
        return claimed

    def _may_be_of_payload(self, error: Exception) -> bool:
        if isinstance(error, Refusal):
            return isinstance(error, AnswerNotKept)
        # Any other error may come from the payload's class.
        return self._orders.cause_of(error) is Cause.TROUBLE

    async def _leave_unread(self, error: Exception) -> None:
        """Give back a job whose payload this worker can't get. The attempt counts only if the job is to blame."""
        was_known, self._has_other_class = self._has_other_class, not await self.remote.is_active(self._jobs.put)
        if not self._has_other_class:
            log.error("a worker can't read the payload of a job: %s", _text_of(error))
        elif not was_known:
            log.warning("a worker waits, since the active class has another payload type, as in a migration: %s", error)
        problem = None if self._has_other_class else f"the payload can't be delivered: {_text_of(error)}"
        await self.remote.call(self._jobs.leave, self._name, self._queue, problem)
        self._may_have_job, self._timeouts = False, 0

    # -- the prefetched job

    def _put_aside(self, job: Job[T]) -> None:
        """Keep a job for the next step of the loop, but not for long."""
        self._prefetched = job
        patience_s = job._lease.asked + min(PREFETCHED_S, RENEWED * job._lease.seconds) - clock()
        self._prefetched_timer = self._keeper.call_later(patience_s, partial(self._give_back, job))

    def _take_prefetched(self) -> Job[T] | None:
        if self._prefetched_timer is not None:
            self._prefetched_timer.cancel()
        with self._prefetched_lock:
            job, self._prefetched, self._prefetched_timer = self._prefetched, None, None
        return job

    def _give_back(self, job: Job[T]) -> None:
        """This runs in the keeper's thread."""
        # A new name, or the `leave` could hit the next job of this loop.
        new_name = _new_name()
        with self._prefetched_lock:
            if self._prefetched is not job:
                return
            name, self._name, self._prefetched = self._name, new_name, None
        self._goodbyes.append((self._jobs.leave, name, self._queue))
        self._keeper.send(self._jobs.leave, name, self._queue)

    # -- ending a job

    async def end(self, job: Job[T], error: BaseException | None) -> bool:
        """Tell the servers how the body of `with job` has ended. Return whether to suppress the error."""
        if self._is_inherited:
            return False
        cause = None if error is None else self._orders.cause_of(error)
        self._orders.forget()
        try:
            if error is None:
                await self._finish(job)
            elif cause is Cause.TROUBLE:
                log.error("job %d has failed in attempt %d", job.id, job.attempt, exc_info=error)
                await self._insist(self._jobs.fail, job.id, job.token, _text_of(error))
                return True
            elif cause is Cause.CTRL_C or (cause is Cause.CANCELLED and self._worker._is_stopped):
                await self._say_goodbye(self._jobs.leave, self._name, self._queue)
            elif not isinstance(error, GeneratorExit):
                await self._say_goodbye(self._jobs.fail, job.id, job.token, _text_of(error))
            return False
        finally:
            job._end()
            if self._is_closed and self._goodbyes:
                self.leave_soon()

    async def _finish(self, job: Job[T]) -> None:
        async def finish_and_claim() -> bool:
            counted, prefetched = await self._claim(job)
            if prefetched is not None:
                self._put_aside(prefetched)
            return counted

        if not await self._insist(self._jobs.finish, job.id, job.token, while_open=finish_and_claim):
            log.warning("job %d may run again: its lease has ended, or the answer to its finish was lost", job.id)

    async def _insist(
        self, command: Callable[..., bool], *arguments: object, while_open: Callable[[], Awaitable[bool]] | None = None
    ) -> bool:
        """
        Repeat a command until the cluster answers, and return the answer. Return False if the worker was stopped.

        :param while_open: does the same and more. It replaces the command while the loop may go on.
        """
        try:
            while True:
                try:
                    if while_open is None or self._worker._is_stopped or self._is_closed:
                        return await self.remote.call(command, *arguments)
                    return await while_open()
                except PASSING as error:
                    if self._worker._is_stopped:
                        self._goodbyes.append((command, *arguments))
                        return False
                    await self._outage.endure(self.remote, error)
        except GeneratorExit:
            raise
        except BaseException:
            # Such as Ctrl-C, or a closed client. The attempt is over, so it shouldn't be repeated.
            await self._say_goodbye(command, *arguments)
            raise

    async def _say_goodbye(self, command: Callable[..., object], *arguments: object) -> None:
        """Try a command for a short time. If that fails, the end of the loop tries again."""
        self._goodbyes.append(goodbye := (command, *arguments))
        with contextlib.suppress(Refusal):
            await self.remote.within(GOODBYE_S).call(command, *arguments)
            self._goodbyes = [each for each in self._goodbyes if each is not goodbye]

    # -- ending the loop

    def close(self) -> None:
        """End this loop. One of the `leave` methods must follow, which takes back a job that hasn't begun."""
        self._is_closed = True
        self._worker._loops.remove(self)
        self._before_stop.pop(self._leave_before_stop)
        if self._is_inherited:
            return
        self._take_prefetched()
        # Another thread or task may still work on the job.
        if self._job is None or self._job._state != "running":
            self._goodbyes.append((self._jobs.leave, self._name, self._queue))
            if self._job is not None:
                self._job._end()

    async def close_and_leave(self) -> None:
        """End this loop, and tell the servers with the program's client, or else without it."""
        self.close()
        try:
            await self._leave(self.remote)
        except BaseException:
            self.leave_soon()
            raise
        # As at the end of `asyncio.run`, which cancels what is left of the loop after the client has gone.
        if self.remote.is_closed:
            self.leave_soon()
        else:
            _unfinished.pop(self, None)

    def leave_soon(self) -> None:
        """Tell the servers in a thread. If the program is already ending, `_leave_at_exit` does it."""
        if not self._goodbyes:
            _unfinished.pop(self, None)
        elif not sys.is_finalizing():
            with contextlib.suppress(RuntimeError):
                leases.start_thread("worker", self.leave_blocking, is_daemon=not self._may_have_job)

    def leave_blocking(self) -> None:
        """Tell the servers, and wait for that."""
        try:
            if self._goodbyes:
                leases.with_twin(self._worker._client, self._leave)
        finally:
            _unfinished.pop(self, None)

    async def _leave(self, remote: Remote) -> None:
        # In order, and none after a failure: `leave` before `finish` would let the job run again.
        with contextlib.suppress(Refusal):
            while self._goodbyes and not self._is_inherited:
                goodbye = self._goodbyes[0]
                await remote.within(GOODBYE_S).call(*goodbye)
                self._goodbyes = [each for each in self._goodbyes if each is not goodbye]

    async def _leave_before_stop(self) -> None:
        """Give back a prefetched job before the program's own server stops. After `break`, the loop ends only later."""
        if self._take_prefetched() is not None:
            name, self._name, self._may_have_job = self._name, _new_name(), False
            await leases.say_goodbye(self.remote, self._jobs.leave, name, self._queue)

    def leave_at_exit(self) -> None:
        """Give back a prefetched job of a loop that nothing has ended."""
        if not self._is_inherited and self._may_have_job:
            if self._take_prefetched() is not None:
                self._goodbyes.append((self._jobs.leave, self._name, self._queue))
            self.leave_blocking()


class _Undeliverable(Exception):
    """The worker has a job, but can't get its payload. The argument is the error that says why."""


_unfinished: dict[_Loop[Any], None] = {}
"""The loops that may still have something to tell the servers."""


@atexit.register
def _leave_at_exit() -> None:
    for loop in [*_unfinished]:
        loop.leave_at_exit()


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


def _has_claim_next(jobs: Any) -> bool:
    """Return False if a subclass has used this name for something else."""
    method = getattr(getattr(jobs, "claim_next", None), "method", None)
    return method is not None and "with_payload" in inspect.signature(method).parameters


def _new_name() -> str:
    return f"{leases.process_name()}/{secrets.token_hex(8)}"


def _text_of(error: BaseException) -> str:
    """Return an error as a short text that can be encoded."""
    return valid("".join(traceback.format_exception_only(error)).strip()[:MAX_ERROR])
