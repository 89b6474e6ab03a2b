"""
Watches: queries that get a new answer when the state has changed.

After entries were applied, this server evaluates the queries again on its own state machine. It begins with those that
it evaluated least recently, and pauses after each slice of time. So watches can't take all of its time, however many
there are. Under load, a watch may skip intermediate answers, but never the last one.

A slow query runs in a child, for all its watches at once; see `txraft.node.requests.slow_queries`. Then that query
isn't run for a while, even if its clients ask again. So the number of forks doesn't grow with the number of writes.
While the server has a `Diversion`, each query is treated like that, but goes there instead of to a child.

A server that has lost the leader would watch an old state. So it regularly asks the leader for the read index, as for
any read. If it gets no answer, it ends all watches, and the clients go to another server.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.python.failure import Failure

from txraft.errors import Refusal
from txraft.machine_extras import Unfinished
from txraft.node.local_server import LocalServer
from txraft.node.requests.pending import answer_of
from txraft.node.requests.slow_queries import SlowQueries
from txraft.util.presence import Presence, with_presence

SLICE_S = 0.002
"""About how long this server evaluates queries in one turn."""
REST = 4
"""The pause after a slice, or after the run of a slow query, is this many times as long as that work took."""
MIN_SLOW_REST_S, DIVERTED_REST_S = 1.0, 0.02

CONFIRM_S = 2.0
"""How often this server confirms with the leader that its state is current."""


@attrs.define(eq=False)
class _Watch:
    """
    :ivar index: the applied index at which the query was last evaluated.
    :ivar min_index: the applied index when the watch began. An answer from an earlier state would go back in time.
    """

    request: bytes
    is_news: Callable[[object], bool]
    index: int
    min_index: int


@attrs.define(eq=False)
class _Slow:
    """
    A slow query whose child is running, or that pauses after a run. Its watches wait here meanwhile.

    :ivar rest: None while the child runs.
    :ivar answer: the newest answer, from the state at `index`. `index` is 0 until there is an answer.
    """

    watches: dict[Deferred[Any], _Watch] = attrs.Factory(dict)
    rest: IDelayedCall | None = None
    answer: object = None
    index: int = 0

    def update(self, answer: object, index: int) -> None:
        if index >= self.index:
            self.answer, self.index = answer, index


class Watches:
    """The watches of one server."""

    def __init__(
        self,
        server: LocalServer,
        query: Callable[[bytes], object],
        read: Callable[[], Deferred[Any]],
        slow_queries: SlowQueries,
    ) -> None:
        """:param read: fires when the state isn't outdated, and fails like `RaftNode.read`."""
        self._server, self._clock, self._query, self._read = server, server.clock, query, read
        # The query that was evaluated least recently comes first.
        self.waiting: OrderedDict[Deferred[Any], _Watch] = OrderedDict()
        self._slow_queries = slow_queries
        self._slow: dict[bytes, _Slow] = {}
        self._evaluation: IDelayedCall | None = None
        self._rest_until = 0.0
        self._confirmation: IDelayedCall | None = None
        self._is_confirming = False

    def __len__(self) -> int:
        return len(self.waiting) + sum(len(each.watches) for each in self._slow.values())

    def index_of_known(self, request: bytes, is_news: Callable[[object], bool]) -> int | None:
        """
        Return the index for `wait` if this query is slow and the caller knows its last answer. That saves a fork.
        Return None if the caller must read first.
        """
        slow = self._slow.get(request)
        if slow is None or not slow.index or isinstance(slow.answer, Exception) or is_news(slow.answer):
            return None
        return slow.index

    def record_answer(self, request: bytes, answer: object) -> int | None:
        """Call this in the callback of the read with which a watch begins. Return the index for `wait`."""
        run = self._slow_queries.delivering
        if run is None:
            return None
        if request not in self._slow:
            self._slow[request] = _Slow()
            self._rest(request, run.seconds)
        self._slow[request].update(answer, run.index)
        return run.index

    def wait(self, request: bytes, is_news: Callable[[object], bool], index: int | None = None) -> Deferred[Any]:
        """
        Wait for an answer that the caller doesn't know yet. Cancel the Deferred to end the watch.

        Call this in the callback of `RaftNode.read` for the same request. The state must not change in between, unless
        `index` says which state the caller knows.

        Fails with `NotLeader` if this server has lost the leader, with `Stopped`, or with the exception of the query
        or of `is_news`.

        :param is_news: whether the caller wants this answer.
        """
        raft = self._server.live
        assert raft is not None
        if index is None and self._server.diversion is not None:
            # The caller's answer came from another server, and may be older than this server's state.
            index = 0
        waiter: Deferred[Any] = Deferred(partial(self._forget, request))
        self._add(waiter, _Watch(request, is_news, raft.applied_index if index is None else index, raft.applied_index))
        if self._confirmation is None and not self._is_confirming:
            self._confirmation = self._clock.callLater(CONFIRM_S, self._confirm)
        return waiter

    def _add(self, waiter: Deferred[Any], watch: _Watch) -> None:
        if watch.request in self._slow:
            self._slow[watch.request].watches[waiter] = watch
            return
        self.waiting[waiter] = watch
        if (raft := self._server.live) is not None and watch.index < raft.applied_index:
            self.waiting.move_to_end(waiter, last=False)
            self.update(raft.applied_index)

    def _forget(self, request: bytes, waiter: Deferred[Any]) -> None:
        if self.waiting.pop(waiter, None) is None and request in self._slow:
            self._slow[request].watches.pop(waiter, None)

    def update(self, applied_index: int) -> None:
        """The state machine has applied everything up to this index."""
        if self.waiting and self._evaluation is None and self._is_outdated(applied_index):
            delay_s = max(0.0, self._rest_until - self._clock.seconds())
            self._evaluation = self._clock.callLater(delay_s, self._evaluate)

    def _is_outdated(self, applied_index: int) -> bool:
        return bool(self.waiting) and next(iter(self.waiting.values())).index < applied_index

    def _evaluate(self) -> None:
        """Evaluate queries for one slice."""
        self._evaluation = None
        raft = self._server.live
        if raft is None:
            return
        began = now = self._clock.seconds()
        while self._is_outdated(raft.applied_index) and now - began < SLICE_S:
            self._evaluate_first(raft.applied_index)
            now = self._clock.seconds()
        self._rest_until = now + REST * (now - began)
        self.update(raft.applied_index)

    def _evaluate_first(self, applied_index: int) -> None:
        waiter, watch = next(iter(self.waiting.items()))
        if watch.request in self._slow:
            self._add(waiter, self.waiting.pop(waiter))
        elif (diversion := self._server.diversion) is not None:
            done = self._begin_slow(waiter, watch.request, applied_index)
            try:
                diversion.submit(None, (watch.request,), False, done)
            except Refusal as refusal:
                done.errback(refusal)
        elif type(answer := answer_of(self._query, watch.request)) is Unfinished:
            done = self._begin_slow(waiter, watch.request, applied_index)
            self._slow_queries.finish(answer, (watch.request,), False, done)
        elif not self._has_ended(waiter, watch, answer):
            watch.index = applied_index
            self.waiting.move_to_end(waiter)

    def _has_ended(self, waiter: Deferred[Any], watch: _Watch, answer: object) -> bool:
        """End the watch if `answer` is new or is an error, and deliver it. Return whether the watch has ended."""
        try:
            is_news = isinstance(answer, Exception) or watch.is_news(answer)
        except Exception as error:
            # Otherwise this watch would stay the first, and no other one would be evaluated again.
            answer, is_news = error, True
        if is_news:
            self._forget(watch.request, waiter)
            waiter.errback(answer) if isinstance(answer, Exception) else waiter.callback(answer)
        return is_news

    # -- slow queries

    def _begin_slow(self, waiter: Deferred[Any], request: bytes, applied_index: int) -> Deferred[Any]:
        """Set a watch aside, and return the Deferred that takes the answer to its query."""
        slow = self._slow[request] = _Slow({waiter: self.waiting.pop(waiter)})
        done: Deferred[Any] = Deferred()
        with_presence(done, lambda: Presence.WAITING if slow.watches else Presence.GONE)
        return done.addBoth(self._finished, request, slow, applied_index)

    def _finished(self, outcome: object, request: bytes, slow: _Slow, first_index: int) -> None:
        if self._slow.get(request) is not slow:
            return
        run, answer = self._slow_queries.delivering, outcome.value if isinstance(outcome, Failure) else outcome
        index, seconds = (run.index, run.seconds) if run is not None else (first_index, 0.0)
        slow.update(answer, index)
        self._rest(request, seconds)
        for waiter, watch in [*slow.watches.items()]:
            # An earlier callback may have ended it.
            if waiter in slow.watches and index >= watch.min_index and not self._has_ended(waiter, watch, answer):
                watch.index = index

    def _rest(self, request: bytes, seconds: float) -> None:
        rest_s = max(MIN_SLOW_REST_S, REST * seconds) if self._server.diversion is None else DIVERTED_REST_S
        self._slow[request].rest = self._clock.callLater(rest_s, self._wake, request)

    def _wake(self, request: bytes) -> None:
        for waiter, watch in self._slow.pop(request).watches.items():
            self._add(waiter, watch)

    # -- the leader

    def _confirm(self) -> None:
        self._confirmation = None
        if len(self):
            self._is_confirming = True
            self._read().addCallbacks(self._confirmed, self._not_confirmed)

    def _confirmed(self, _: object) -> None:
        self._is_confirming = False
        self._confirmation = self._clock.callLater(CONFIRM_S, self._confirm)

    def _not_confirmed(self, failure: Failure) -> None:
        self._is_confirming = False
        assert isinstance(failure.value, Exception)
        self.end(failure.value)

    def end(self, error: Exception) -> None:
        """Fail all watches."""
        for call in (self._evaluation, self._confirmation):
            if call is not None:
                call.cancel()
        self._evaluation = self._confirmation = None
        while self._slow:
            slow = self._slow.popitem()[1]
            self.waiting.update(slow.watches)
            slow.watches.clear()
            if slow.rest is not None:
                slow.rest.cancel()
        while self.waiting:
            self.waiting.popitem()[0].errback(error)
