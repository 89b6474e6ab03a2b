"""A simulated writer for logs and snapshots, without a thread."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.errors import NoSpace
from txraft.storage.writer import MAX_WAIT_S, IWriter


@attrs.define
class _Job:
    call: Callable[[], Any]
    done: Deferred[Any]
    afterwards: Callable[[], None]


@implementer(IWriter)
class FakeWriter:
    """
    Runs jobs in simulated time, one at a time and in order.

    :param seconds: returns the duration of the next job. The job runs halfway through that time, and its result is
        reported at the end, so a crash can happen between the two.
    """

    def __init__(self, clock: IReactorTime, seconds: Callable[[], float] = lambda: 0.0) -> None:
        self._clock = clock
        self._seconds = seconds
        self._jobs: deque[_Job] = deque()
        self._call: IDelayedCall | None = None
        self._job_seconds = 0.0
        self._is_untouched = False  # True until the current job has run.
        self.has_failed = False
        """Whether a job has failed for a reason other than a full disk."""

    @property
    def busy_seconds(self) -> float:
        """Total duration of the current job, or 0 without one."""
        return self._job_seconds if self._jobs else 0.0

    def run(self, job: Callable[..., Any], *args: Any, afterwards: Callable[[], None] | None = None) -> Deferred[Any]:
        done: Deferred[Any] = Deferred()
        self._jobs.append(_Job(lambda: job(*args), done, afterwards or (lambda: None)))
        if self._call is None:
            self._begin()
        return done

    def wait(self) -> None:
        """
        If the only pending job is short, finish it now, without any simulated time passing. See `IWriter`.

        A job with a duration of 0 is left to its timer.
        """
        if len(self._jobs) == 1 and 0 < self._job_seconds < MAX_WAIT_S and self._is_untouched:
            assert self._call is not None
            self._call.cancel()
            self._report(self._result())

    def _begin(self) -> None:
        half = self._seconds() / 2
        self._job_seconds = 2 * half
        self._is_untouched = True
        self._call = self._clock.callLater(half, self._carry_out, half)

    def _result(self) -> Any:
        self._is_untouched = False
        try:
            return self._jobs[0].call()
        except Exception:
            return Failure()

    def _carry_out(self, half: float) -> None:
        self._call = self._clock.callLater(half, self._report, self._result())

    def _report(self, result: Any) -> None:
        job = self._jobs[0]
        self.has_failed |= isinstance(result, Failure) and not result.check(NoSpace)
        job.done.callback(result)  # A Failure calls the errbacks.
        if not isinstance(result, Failure):
            job.afterwards()
        self._jobs.popleft()
        self._call = None
        if self._jobs:
            self._begin()

    def stop(self) -> Deferred[None]:
        return self.run(lambda: None)

    def crash(self) -> None:
        """Drop all jobs, because the process has died. Their Deferreds never fire."""
        self._jobs.clear()
        if self._call is not None and self._call.active():
            self._call.cancel()
        self._call = None
