"""A simulated forker: child processes that exist only as simulated time."""

from __future__ import annotations

import random

from twisted.internet.defer import Deferred
from zope.interface import implementer

from txraft.errors import ChildFailed
from txraft.node.forking import IForker, Job
from txraft.testing.world.server import Server

DEATHS = 0.15
"""Share of child processes that crash, or hang until they are killed."""

HANG_S = 0.5
"""Longest time until a hanging child is killed. A write that takes longer also makes a child hang."""


@implementer(IForker)
class FakeForker:
    """Runs a child's job at once, because a child sees the memory at the time of the fork. It reports the end later."""

    def __init__(self, server: Server, rng: random.Random) -> None:
        self._server = server
        self._rng = rng

    def run(self, job: Job) -> Deferred[bytes | None]:
        server = self._server
        assert server.clock is not None, server.server_id
        done: Deferred[bytes | None] = Deferred(lambda _: told.cancel() if told.active() else None)
        outcome = self._outcome_of(job)
        failure = outcome if isinstance(outcome, ChildFailed) else None
        seconds = server.seconds_for_snapshot()
        if seconds > HANG_S:
            failure, seconds = failure or ChildFailed("it was silent and was killed"), 0.0
        if failure is None:
            told = server.clock.callLater(seconds, _tell, done, outcome)
        else:
            told = server.clock.callLater(seconds + self._rng.uniform(0, HANG_S), _tell, done, failure)
        return done

    def _outcome_of(self, job: Job) -> ChildFailed | bytes | None:
        if self._rng.random() < DEATHS:
            return ChildFailed("it was silent and was killed")
        server = self._server
        # The job's time doesn't block the parent.
        seconds, server.chunk_seconds = server.chunk_seconds, 0.0
        try:
            return job(lambda: None)
        except Exception as error:
            return ChildFailed(f"{type(error).__name__}: {error}", raised=type(error).__name__)
        finally:
            server.chunk_seconds = seconds


def _tell(done: Deferred[bytes | None], outcome: ChildFailed | bytes | None) -> None:
    """Report the end of a child, unless it was cancelled. A timer that waits for the end of a pause still runs then."""
    if done.called:
        return
    if isinstance(outcome, ChildFailed):
        done.errback(outcome)
    else:
        done.callback(outcome)
