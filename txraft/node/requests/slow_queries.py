"""
Slow queries: a query that the machine has interrupted runs again in a forked child, while the server continues.

The child sees the state at the time of its fork. That is the state of the first attempt, or a later one if the query
had to wait for a child. Either was this server's state between the call and its answer, so a linearizable read stays
linearizable, and a stale read keeps its age bound. Callers that share a child also share its clocks and random values.

If the server stops serving, `end` kills the children and fails all waiting queries. So no such query gets a result,
even if the server is serving again by then. Snapshots and digests have their own children, and never wait for these.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from math import inf
from typing import Any

import attrs
import msgspec
from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IDelayedCall
from twisted.python.failure import Failure

from txraft.errors import ChildFailed, DatabaseError, DatabaseFailed, Refusal, Stopped
from txraft.machine_extras import Unfinished
from txraft.node.forking import Bounded, IForker
from txraft.node.local_server import LocalServer
from txraft.node.requests.waiters import PortWaiter, Waiter, tell
from txraft.util.presence import Presence, presence_of, with_presence

MAX_CHILDREN = 2
MAX_WAITING = 100
"""At most `MAX_CHILDREN` different queries run at a time, and at most `MAX_WAITING` more wait for a child."""

PRESENCE_S = 0.1
"""How often the server checks whether the callers of slow queries are still connected."""

STAYED_CHECKS = 10
"""
A client that half-closes its connection after this many presence checks is assumed to have abandoned its query.

Some clients half-close right after sending, and still read the reply. A tunnel or a lost packet delays that signal, but
by fewer checks.
"""

MAX_BYTES = 1 << 30
"""The memory limit of a slow query's child process, on top of what it shares with the server."""

Work = Callable[[float], bytes]
"""A function that computes a slow query's result in the child. Its argument is the time limit in seconds."""


@attrs.define(eq=False)
class Run:
    """
    One run of a slow query, shared by all callers that have requested it.

    :ivar index: the applied index of the state that the child process sees.
    :ivar seconds: how long the child has run.
    :ivar work_s: how long the queries took in the child, without the fork; infinite if they didn't finish.
    :ivar stayed: for each waiter, how many of the periodic presence checks found its client still connected.
    """

    key: Hashable
    work: Work
    statement: str
    limit_s: float
    timer: IDelayedCall | None = None
    child: Deferred[Any] | None = None
    waiters: list[Deferred[bytes]] = attrs.Factory(list)
    stayed: Counter[Deferred[bytes]] = attrs.Factory(Counter)
    index: int = 0
    began: float = 0.0
    seconds: float = 0.0
    work_s: float = inf


class SlowQueries:
    """
    Runs queries that would block the reactor for too long in forked children, a few at a time.

    :ivar delivering: the run whose result is being passed to a callback; else None. The server's state may be newer
        than that result.
    """

    def __init__(
        self,
        server: LocalServer,
        forker: IForker | None,
        in_context: Callable[..., Any],
        why_not_serving: Callable[[], Refusal | None],
        read_clocks: Callable[[], object],
    ) -> None:
        """
        :param in_context: see `State.run`.
        :param read_clocks: `Clocks.read`. It is called before a fork, so that no later query sees an earlier time.
        """
        self._server = server
        self._clock = server.clock
        self._forker = forker
        self._in_context = in_context
        self._why_not_serving = why_not_serving
        self._read_clocks = read_clocks
        self._limit_s = server.settings.query_timeout / 1000
        self._running: list[Run] = []
        self._waiting: list[Run] = []
        self._check: IDelayedCall | None = None
        self.delivering: Run | None = None

    @property
    def can_fork(self) -> bool:
        return self._forker is not None

    @property
    def backlog(self) -> int:
        """How many runs are waiting for a child."""
        return len(self._waiting)

    def finish(self, first: Unfinished, requests: Sequence[bytes], is_many: bool, waiter: Waiter) -> None:
        """
        Complete a read in a forked child, after one of its queries was interrupted as too slow.

        All `requests` run again on one state, and `waiter` is answered as `Reads.add` describes. `first` is the
        `Unfinished` answer of the interrupted query.
        """
        machine = first.machine
        if isinstance(waiter, PortWaiter):
            waiter.txraft_release()

        def work(limit_s: float) -> bytes:
            began = self._clock.seconds()
            answers = [machine.finish_query(each, limit_s) for each in requests]
            return msgspec.msgpack.encode((answers, self._clock.seconds() - began))

        def finished(result: bytes) -> None:
            assert self.delivering is not None
            answers, self.delivering.work_s = msgspec.msgpack.decode(result)
            deliver(answers)

        def deliver(answers: Sequence[bytes | Exception]) -> None:
            seconds = self.delivering.seconds / len(requests) if self.delivering else 0.0
            ended = [machine.query_ended(*pair, seconds) for pair in zip(requests, answers, strict=True)]
            tell(waiter.callback, ended if is_many else ended[0])

        def failed(failure: Failure) -> None:
            if isinstance(failure.value, DatabaseError):
                deliver([failure.value] * len(requests))
            else:
                tell(waiter.errback, failure.value)

        if self._forker is None and len(requests) == 1:
            # Without a fork, deliver the first attempt's answer. The method may have caught the interruption, and
            # returned a result.
            deliver([bytes(first)])
        else:
            done = with_presence(self.run(work, first.statement, tuple(requests)), partial(presence_of, waiter))
            done.addCallbacks(finished, failed)

    def run(self, work: Work, statement: str, key: Hashable = None, min_limit_s: float = 0) -> Deferred[bytes]:
        """
        Run a slow query's `work` in a forked child, and fire with its result.

        Fails with `DatabaseError` if a limit is exceeded, or with a `Refusal`. If the child has failed, that failure is
        the error's `__cause__`. The Deferred can be cancelled.

        :param key: calls with the same key share a child, unless that child has an older state. None disables sharing.
        :param min_limit_s: allow this much time, even if `query_timeout` is lower.
        """
        if self._forker is None:
            why = "was interrupted, and this server can't fork to finish it; add an index or a LIMIT"
            return fail(_error(why, statement))
        index = self._server.raft.applied_index if self._server.raft else 0
        fitting = [*(each for each in self._running if each.index == index), *self._waiting]
        run = next((each for each in fitting if key is not None and each.key == key), None)
        if run is None:
            if len(self._waiting) >= MAX_WAITING:
                why = f"is slow, and {MAX_WAITING} others already wait for one of {MAX_CHILDREN} child processes"
                return fail(_error(f"{why}; try again later, or add an index", statement))
            run = Run(key, work, statement, max(self._limit_s, min_limit_s))
            run.timer = self._clock.callLater(run.limit_s, self._expire, run)
            self._waiting.append(run)
        waiter: Deferred[bytes] = Deferred(partial(self._cancel, run))
        run.waiters.append(waiter)
        if self._check is None:
            self._check = self._clock.callLater(PRESENCE_S, self._drop_absent)
        self._begin_next()
        return waiter

    def end(self, refusal: Refusal) -> None:
        """Fail all slow queries, because this server's state must not answer them."""
        runs = [*self._running, *self._waiting]
        self._waiting = []
        for run in runs:
            self._end(run, refusal)

    def _begin_next(self) -> None:
        while self._waiting and len(self._running) < MAX_CHILDREN:
            run = self._waiting.pop(0)
            raft = self._server.raft
            if (refusal := self._why_not_serving()) is not None or raft is None or not raft.is_restored:
                self._end(run, refusal or Stopped("this server is restoring its state from a snapshot"))
                continue
            assert self._forker is not None
            self._running.append(run)
            run.index = raft.applied_index
            run.began = self._clock.seconds()
            self._read_clocks()
            run.child = self._forker.run(Bounded(partial(self._in_context, run.work, run.limit_s), MAX_BYTES))
            run.child.addBoth(self._child_ended, run)

    def _child_ended(self, result: bytes | Failure | None, run: Run) -> None:
        if run.child is None:
            return
        run.child = None
        if isinstance(result, Failure):
            problem = _problem_of(result.value, run.statement)
            problem.__cause__ = result.value
            self._end(run, problem)
        else:
            self._end(run, result or b"")

    def _expire(self, run: Run) -> None:
        limit = f"{run.limit_s:g} s ({'more than ' * (run.limit_s > self._limit_s)}query_timeout)"
        waited_s = run.limit_s - (self._clock.seconds() - run.began)
        busy = f"while other slow queries occupied all {MAX_CHILDREN} child processes"
        if run.child is None:
            why = f"is slow, and has waited for {limit} {busy}; try again later, or add an index"
        else:
            waiting = f", of which it waited for {waited_s:.0f} s {busy}" if waited_s >= 1 else ""
            why = f"was interrupted after {limit}{waiting}; raise query_timeout, or add an index or a LIMIT"
        self._end(run, _error(why, run.statement))

    def _drop_absent(self) -> None:
        """Fail the waiters whose clients have disconnected. A run is cancelled when it has no waiters left."""
        self._check = self._clock.callLater(PRESENCE_S, self._drop_absent)
        for run in [*self._waiting, *self._running]:
            for waiter in [*run.waiters]:
                # An earlier callback may have ended this waiter.
                if not waiter.called and self._has_left(run, waiter):
                    self._cancel(run, waiter)
                    waiter.errback(_error("was ended, since its client has closed the connection,", run.statement))

    def _has_left(self, run: Run, waiter: Deferred[bytes]) -> bool:
        presence = presence_of(waiter)
        if presence in (Presence.WAITING, Presence.BEHIND):
            run.stayed[waiter] += 1
            return False
        # A client that half-closed its connection from the start may still read the reply. Keep it unless it delays
        # others.
        delays = run.child is not None and len(self._running) + len(self._waiting) > MAX_CHILDREN
        return presence is Presence.GONE or run.stayed[waiter] >= STAYED_CHECKS or delays

    def _cancel(self, run: Run, waiter: Deferred[bytes]) -> None:
        run.waiters.remove(waiter)
        if not run.waiters:
            self._end(run, b"")

    def _end(self, run: Run, result: bytes | Exception) -> None:
        for runs in (self._running, self._waiting):
            if run in runs:
                runs.remove(run)
        if run.timer is not None and run.timer.active():
            run.timer.cancel()
        if self._check is not None and not self._running and not self._waiting:
            self._check.cancel()
            self._check = None
        child, run.child = run.child, None
        if child is not None:
            child.cancel()
        run.seconds = self._clock.seconds() - run.began if run.index else 0.0
        outer, self.delivering = self.delivering, run if run.index else None
        while run.waiters:
            waiter = run.waiters.pop(0)
            waiter.errback(result) if isinstance(result, Exception) else waiter.callback(result)
        self.delivering = outer
        if self._waiting:
            # Defer the next fork: the caller may be in the middle of a change, and the waiters' answers should go out
            # first.
            self._clock.callLater(0, self._begin_next)


def _error(why: str, statement: str) -> DatabaseError:
    return DatabaseError(f"the query {why} for `{statement}`")


def _problem_of(error: BaseException | None, statement: str) -> Exception:
    """Return the error for the client of a slow query whose child process has failed."""
    raised = error.raised if isinstance(error, ChildFailed) else ""
    if raised == DatabaseFailed.__name__:
        # This server is about to stop, so the client should try another one.
        return Stopped(str(error))
    if raised == MemoryError.__name__:
        why = f"needs more than {MAX_BYTES >> 20} MiB of memory, or more than this host has available"
        return _error(f"{why}; sort and return fewer rows, or add an index", statement)
    return DatabaseError(f"the child process of a slow query has failed ({error}), for `{statement}`")
