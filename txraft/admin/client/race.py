"""Runs several requests concurrently, so that an unresponsive admin port doesn't delay a responsive one."""

from collections.abc import Coroutine
from typing import Any, Generic, TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

K = TypeVar("K")


class Race(Generic[K]):
    """
    A set of concurrent attempts, each with a key. The caller staggers them, picks the winner, and then calls `close`.

    :ivar attempts: every attempt from `start` until `take`, even if it has finished.
    :ivar outcomes: the result or `Failure` of each finished attempt, in order of completion.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self.attempts: dict[K, Deferred[None]] = {}
        self.outcomes: dict[K, Any] = {}
        self._clock = clock
        self._waiter: Deferred[None] = Deferred()

    def start(self, key: K, attempt: Coroutine[Any, Any, object]) -> None:
        """Run another attempt. Its key must not be in `attempts`."""
        self.attempts[key] = Deferred.fromCoroutine(attempt).addBoth(self._on_ended, key)

    def _on_ended(self, outcome: object, key: K) -> None:
        self.outcomes[key] = outcome
        if not self._waiter.called:
            self._waiter.callback(None)

    async def wait(self, timeout_s: float) -> None:
        """Wait until another attempt finishes, or until the timeout expires. A timeout doesn't raise."""
        self._waiter = Deferred()
        await self._waiter.addTimeout(timeout_s, self._clock, lambda *_: None)

    async def first_ended(self, timeout_s: float) -> K | None:
        """Return the key of the earliest outcome, or None if no attempt has ended by the timeout."""
        if not self.outcomes:
            await self.wait(timeout_s)
        return next(iter(self.outcomes), None)

    def take(self, key: K) -> Any:
        """Remove an attempt that has ended, and return its result or `Failure`."""
        del self.attempts[key]
        return self.outcomes.pop(key)

    def close(self) -> None:
        """Cancel the attempts that are still running."""
        for attempt in [*self.attempts.values()]:
            attempt.cancel()
