"""Shares the reactor's time among all clients, so that no request prevents heartbeats from being sent."""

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
"""The limit on concurrent searches, such as KEYS, because each search may need a list of all keys."""
_SLICE_S = 0.01


class Turn:
    """
    The time slice that all clients share in each reactor turn. Work that doesn't fit is queued for later turns.

    Small requests with short replies skip the check, because it would cost as much as the request itself.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._deadline: float | None = None
        self._waiting: deque[Callable[[], None]] = deque()

    def is_over(self) -> bool:
        """Return whether this reactor turn's time slice is used up. The first call in a turn starts the slice."""
        now = self._clock.seconds()
        if self._deadline is None:
            self._deadline = now + _SLICE_S
            self._clock.callLater(0, self._next)
        return now >= self._deadline

    def wait(self, work: Callable[[], None]) -> None:
        """Queue `work` to be called in a later reactor turn."""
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
        """
        Call `ask(requests)` once fewer than `SEARCHES` searches are running.

        The Deferred fires with the list of results, after each result that is a generator has been run to completion.
        """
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
