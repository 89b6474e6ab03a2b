"""Tells a job's own failure from a request to stop the worker. In asyncio, both may be a `CancelledError`."""

from __future__ import annotations

import asyncio
import enum
import signal
import sys

from txraft.client import Remote


class Cause(enum.Enum):
    """Why the body of `with job` has raised an exception. If there are several causes, the highest value counts."""

    TROUBLE = 0
    """The job itself has failed. The attempt fails, and the loop goes on."""
    EXIT = 1
    """The loop ends. The attempt fails, since the job may be the cause: it may call `sys.exit`, or exceed a timeout."""
    CANCELLED = 2
    """Like `EXIT`, unless the worker was told to stop."""
    CTRL_C = 3
    """The loop ends, and the attempt doesn't count."""


class Orders:
    """Notices when one loop is asked to stop, by Ctrl-C or by a cancellation."""

    def __init__(self, remote: Remote) -> None:
        self._is_twisted = not (remote.is_blocking or remote.is_asyncio)
        # `asyncio.run` turns Ctrl-C into a cancellation. Only its runner can tell the two apart. The signal's handler
        # is a method of that runner.
        self._runner = getattr(getattr(signal.getsignal(signal.SIGINT), "func", None), "__self__", None)
        self.forget()

    def forget(self) -> None:
        """
        Ignore the requests to stop that have come so far. The program may have caught them.

        Call this before an `await`. A cancellation that hasn't been delivered yet is raised there, and so isn't lost.
        """
        self._task = _current_task()
        self._cancellations = 0 if self._task is None else self._task.cancelling()
        self._interrupts = self._count_interrupts()

    @property
    def is_task_cancelled(self) -> bool:
        """Whether the current task of asyncio has been told to end."""
        task = _current_task()
        return task is not None and task.cancelling() > (self._cancellations if task is self._task else 0)

    def cause_of(self, error: BaseException) -> Cause:
        """Return why a job has raised this exception."""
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
        # If the timeout has no timer any more, its `with` has ended. So that `with` was inside of the job.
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
