"""Distinguishes a job's own failure from a request to stop the worker. In asyncio, both may be a `CancelledError`."""

from __future__ import annotations

import asyncio
import enum
import signal
import sys

from txraft.client import Remote


class Cause(enum.Enum):
    """Why the body of `with job` raised an exception. If there are several causes, the highest value wins."""

    TROUBLE = 0
    """The job itself has failed. The attempt fails, and the worker loop continues."""
    EXIT = 1
    """The loop ends. The attempt fails, since the job may be the cause: it may have called `sys.exit`, or timed out."""
    CANCELLED = 2
    """The task or Deferred was cancelled. Treated like `EXIT`, or like `CTRL_C` if `Worker.stop` was called."""
    CTRL_C = 3
    """The user pressed Ctrl-C. The loop ends, and the attempt doesn't count, unless the job has `attempts=1`."""


class StopRequests:
    """Detects requests to stop one worker loop, by Ctrl-C or by a cancellation."""

    def __init__(self, remote: Remote) -> None:
        self._is_twisted = not (remote.is_blocking or remote.is_asyncio)
        # `asyncio.run` turns Ctrl-C into a cancellation, and only its runner can tell the two apart. The SIGINT handler
        # is a method of that runner.
        self._runner = getattr(getattr(signal.getsignal(signal.SIGINT), "func", None), "__self__", None)
        self.forget()

    def forget(self) -> None:
        """
        Ignore the stop requests received so far, since the application may have caught them.

        Call this before an `await`. A cancellation that hasn't been delivered yet is raised there, and so isn't lost.
        """
        self._task = _current_task()
        self._cancellations = 0 if self._task is None else self._task.cancelling()
        self._interrupts = self._count_interrupts()

    @property
    def is_task_cancelled(self) -> bool:
        """Whether the current asyncio task has been cancelled since the last call of `forget`."""
        task = _current_task()
        return task is not None and task.cancelling() > (self._cancellations if task is self._task else 0)

    def cause_of(self, error: BaseException) -> Cause:
        """Classify an exception that a job's body raised."""
        if isinstance(error, KeyboardInterrupt):
            return Cause.CTRL_C
        if isinstance(error, asyncio.CancelledError):
            if not self.is_task_cancelled:
                # The job has awaited something that was cancelled.
                return Cause.TROUBLE
            return Cause.CTRL_C if self._count_interrupts() > self._interrupts else Cause.CANCELLED
        if isinstance(error, Exception):
            # Twisted doesn't say whose Deferred was cancelled.
            is_order = self._is_twisted and isinstance(error, sys.modules["twisted.internet.defer"].CancelledError)
            return Cause.CANCELLED if is_order else Cause.TROUBLE
        if isinstance(error, BaseExceptionGroup):
            return max(map(self.cause_of, error.exceptions), key=lambda cause: cause.value)
        gevent = sys.modules.get("gevent")
        # If the timeout no longer has a timer, its `with` block has ended, so that block was inside the job.
        if gevent is not None and isinstance(error, gevent.Timeout) and error.timer is gevent.Timeout().timer:
            return Cause.TROUBLE
        return Cause.EXIT

    def _count_interrupts(self) -> int:
        return getattr(self._runner, "_interrupt_count", 0)


def _current_task() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None  # No loop runs in this thread.
