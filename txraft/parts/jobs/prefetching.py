"""
`Batch`: the jobs that a worker loop has prefetched, and those that it has finished but not yet reported.

A loop without `batch` has a batch of one job. The servers record a loop's jobs under a worker name. If a batch takes
too long, the keeper thread (see `leases.Keeper`) reports the finished jobs, and gives back those that haven't started.
The loop then switches to a new name. Otherwise, that command could arrive late, and give back the jobs of the next
batch.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Iterable
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from txraft.parts import leases
from txraft.parts.leases import GOODBYE_S, RETRY_S, TRANSIENT_ERRORS, log

if TYPE_CHECKING:
    from txraft.parts.jobs.state import Done, Jobs
    from txraft.parts.jobs.working import Job

T = TypeVar("T")

CommandCall = tuple[Any, ...]
"""A command and its arguments."""


class Batch(Generic[T]):
    """
    The jobs that the servers have assigned to one worker loop. The loop and the keeper thread share this object.

    :ivar name: the worker name under which the servers know the loop.
    :ivar failure: while the outcome of a started job with `attempts=1` is unreported, the command that fails it. Such a
        job must never run again, so `goodbyes` sends this command instead of giving the job back.
    """

    def __init__(self, jobs: Jobs[T], queue: str, lease: timedelta, keeper: leases.Keeper) -> None:
        self.name = _new_name()
        self.failure: CommandCall | None = None
        self._jobs, self._queue, self._lease, self._keeper = jobs, queue, lease, keeper
        self._lock = leases.real_lock()
        self._waiting: deque[Job[T]] = deque()
        self._current: int | None = None  # The id of the job that the application is working on.
        self._is_single = True  # Whether the servers have assigned only one job to `name`.
        self._done: list[tuple[int, int]] = []
        self._reported: Done = ()  # Finished jobs that the keeper has reported, but that aren't confirmed yet.
        # False if the loop has reported the same jobs too, so that one of the reports will be refused.
        self._is_reported_once = True
        self._old_name: str | None = None  # The previous worker name. The servers may still have jobs assigned to it.
        self._timer: leases.Timer | None = None
        self._round: object = None  # Identifies the current give-back timer; None if there is nothing to give back.
        self._is_closed = False

    @property
    def is_pending(self) -> bool:
        """Whether any job needs to be given back or reported, apart from the application's current job."""
        return self._round is not None or bool(self._reported)

    # -- the application's thread

    def hold(self, waiting: Iterable[Job[T]], current: Job[T] | None, held: int, patience_s: float) -> None:
        """
        Queue prefetched jobs for the loop, and give them back if they haven't started within `patience_s`.

        :param current: the job that is handed to the application now. It isn't among `waiting`.
        :param held: how many jobs the servers have assigned to `name`. Some may not have been delivered.
        """
        with self._lock:
            self._waiting.extend(waiting)
            self._current, self._is_single = None if current is None else current.id, held == 1
            if not self._waiting and held <= 1:
                return
            self._round = this_round = object()
        self._timer = self._keeper.call_later(patience_s, partial(self.give_back, this_round))

    def take(self) -> Job[T] | None:
        """Remove and return the next prefetched job, or None if there is none."""
        with self._lock:
            if not self._waiting:
                return None
            job = self._waiting.popleft()
            self._current = job.id
            if self._is_single:
                self._disarm()
            return job

    def finish(self, job: Job[T], may_wait: bool) -> bool:
        """
        Record that a job is done, and return whether reporting that to the servers can be deferred.

        If not, the caller must now report the jobs that `done()` returns.
        """
        with self._lock:
            self._done.append((job.id, job.token))
            self._current = self.failure = None
            if may_wait and self._waiting:
                return True
            self._disarm()
            return False

    def done(self) -> Done:
        """
        Discard the prefetched jobs, and return the finished jobs to report. Call `confirm` once the servers respond.
        """
        with self._lock:
            self._disarm()
            self._is_reported_once = False
            return (*self._reported, *self._done)

    def finishing(self) -> CommandCall | None:
        """Return the command that reports the finished jobs without claiming more, or None if no job is finished."""
        done = self.done()
        if len(done) > 1:
            return self._jobs._txraft_report, self.name, done
        return (self._jobs.finish, *done[0]) if done else None

    def confirm(self, refused: Iterable[int] = ()) -> None:
        """
        Record that the servers have received the report of `done()`. `refused` has the ids of the jobs they rejected.
        """
        with self._lock:
            done, self._done, self._reported = self._done, [], ()
        if refused:
            # Don't warn about jobs that the keeper has also reported. They may have been refused only because its
            # report arrived first.
            warn_of_refused({*refused} & {job_id for job_id, _ in done})

    def goodbyes(self) -> list[CommandCall]:
        """
        Return the commands that report the finished jobs, and then give back all others, including the current job.
        """
        finishing = self.finishing()
        with self._lock:
            names, self.name, self._old_name = [self.name, self._old_name], _new_name(), None
            failure, self.failure = self.failure, None
        leaving = [(self._jobs.leave, name, self._queue) for name in names if name is not None]
        return [*filter(None, [finishing, failure]), *leaving]

    def close(self) -> None:
        """Stop the keeper thread from retrying a failed command."""
        self._is_closed = True

    def _disarm(self) -> None:
        self._waiting.clear()
        self._round = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # -- any thread

    def give_back(self, of_round: object = None) -> CommandCall | None:
        """
        Report the finished jobs, and give back all others except the current job.

        Return the command that was sent, without waiting for its result, or None if there was nothing to send.

        :param of_round: identifies the timer that calls this. If that timer was replaced or cancelled, do nothing.
        """
        new_name = _new_name()
        with self._lock:
            if self._round is None or of_round not in (None, self._round):
                return None
            self._disarm()
            name = self._old_name = self.name
            self.name, done, self._done = new_name, tuple(self._done), []
            self._reported, self._is_reported_once = done, True
            call: CommandCall = self._jobs._txraft_report, name, done, self._current
            if not done and self._current is None:
                call = self._jobs.leave, name, self._queue
        self._send(call, done, leases.clock() + self._lease.total_seconds())
        return call

    def _send(self, call: CommandCall, done: Done, until: float, is_repeated: bool = False) -> None:
        """
        Send a command, and retry it after transient errors up to `until`, when the leases may have expired anyway.
        """

        def answered(refused: list[int] | None, error: Exception | None) -> None:
            if error is None:
                with self._lock:
                    is_only = self._reported is done and self._is_reported_once and not is_repeated
                    if self._reported is done:
                        self._reported = ()
                if is_only and refused:
                    warn_of_refused(refused)
            elif isinstance(error, TRANSIENT_ERRORS) and not self._is_closed and leases.clock() < until:
                self._keeper.call_later(RETRY_S, partial(self._send, call, done, until, True))

        self._keeper.remote._for_goodbye(GOODBYE_S)._send(call[0], call[1:], answered)


def warn_of_refused(ids: Iterable[int]) -> None:
    """Log a warning for each job whose completion the servers have rejected."""
    for job_id in sorted(ids):
        log.warning("job %d may run again: its lease has ended, or the answer to its finish was lost", job_id)


def _new_name() -> str:
    return f"{leases.process_name()}/{secrets.token_hex(8)}"
