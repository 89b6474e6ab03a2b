"""`RetryIn` and `GiveUp`: the exceptions with which a job decides about its next attempt."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from txraft.parts.arguments import require_duration


class RetryIn(Exception):
    """
    Raise this inside `with job` to end the attempt, and to start the next one after `delay` instead of the back-off.

    The attempt counts as failed, so after its last attempt the job fails permanently.

    :param delay: up to 366 days, in the cluster's elapsed time.
    :raises TypeError: `delay` isn't a timedelta.
    :raises ValueError: `delay` is negative or too long.
    """

    def __init__(self, delay: timedelta) -> None:
        require_duration("the delay of RetryIn", delay)
        super().__init__(delay)
        # Unlike a timedelta, a number reaches the worker if a command that the job calls raises this exception.
        self._delay_s = delay.total_seconds()

    @property
    def delay(self) -> timedelta:
        """The minimum time before the next attempt."""
        return timedelta(seconds=self._delay_s)

    def __str__(self) -> str:
        return f"the job asked for a retry in {self._delay_s:.15g} seconds"


class GiveUp(Exception):
    """
    Raise `GiveUp(reason)` inside `with job` to fail the job permanently, however many attempts it has left.

    The job moves to the dead letter queue with `reason` as its error, and the `on_failed` methods run.
    """


def choice_in(error: BaseException) -> RetryIn | GiveUp | None:
    """
    Return the `RetryIn` or `GiveUp` that a job has raised, or None for an ordinary failure.

    A task group wraps the exceptions of its tasks. Among those, `GiveUp` takes precedence, and then the longest delay.
    """
    return max(_choices(error), key=lambda it: it.delay if isinstance(it, RetryIn) else timedelta.max, default=None)


def _choices(error: BaseException) -> Iterator[RetryIn | GiveUp]:
    if isinstance(error, RetryIn | GiveUp):
        yield error
    elif isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _choices(each)
