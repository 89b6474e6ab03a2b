"""Shares the reactor's time among all clients, so that no request keeps it from sending heartbeats."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from types import GeneratorType
from typing import Any

from twisted.internet.defer import Deferred, DeferredSemaphore
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import Cooperator

from txraft.kv.store.calls import Steps

SEARCHES = 4
"""How many searches run at the same time. Each may need a list of all keys."""
_SLICE_S = 0.01


class Turn:
    """
    Limits how long all clients together keep the reactor in one turn. What exceeds it waits for the next turns.

    Small requests with short replies don't ask, as this costs as much as one of them.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._deadline: float | None = None
        self._waiting: deque[Callable[[], None]] = deque()

    def is_over(self) -> bool:
        """Return whether the clients have had their time in this turn. The first call begins it."""
        now = self._clock.seconds()
        if self._deadline is None:
            self._deadline = now + _SLICE_S
            self._clock.callLater(0, self._next)
        return now >= self._deadline

    def wait(self, work: Callable[[], None]) -> None:
        """Call `work` in a later turn."""
        self.is_over()
        self._waiting.append(work)

    def _next(self) -> None:
        self._deadline = None
        while self._waiting and not self.is_over():
            self._waiting.popleft()()


class Searches:
    """Runs the searches of all clients in slices, so that other work is done between them."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._places = DeferredSemaphore(SEARCHES)
        self._cooperator = Cooperator(self._slice, lambda run: clock.callLater(0, run))

    def _slice(self) -> Callable[[], bool]:
        deadline = self._clock.seconds() + _SLICE_S
        return lambda: self._clock.seconds() >= deadline

    def run(self, ask: Callable[[Sequence[bytes]], Deferred[Any]], requests: Sequence[bytes]) -> Deferred[Any]:
        """Call `ask(requests)` when it is its turn. Fires with the list of results, after all their steps."""
        return self._places.run(lambda: ask(requests).addCallback(self._finish))

    def _finish(self, results: Sequence[object]) -> Sequence[object] | Deferred[Any]:
        if not any(isinstance(result, GeneratorType) for result in results):
            return results
        finished: list[object] = []

        def steps() -> Steps:
            for result in results:
                if isinstance(result, GeneratorType):
                    result = yield from result
                finished.append(result)

        return self._cooperator.coiterate(steps()).addCallback(lambda _: finished)
