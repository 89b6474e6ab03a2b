"""
Watches: queries that get a new answer when the state has changed.

After entries were applied, this server evaluates the queries again on its own state machine. It begins with those that
it evaluated least recently, and rests after each slice. So watches can't take all of its time, however many there are.
Under load, a watch skips answers, but never the last one.

A server that has lost the leader would watch an old state. So it asks regularly how far its state must be, as for any
read. If it gets no answer, it ends all watches, and the clients go to another server.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.python.failure import Failure

from txraft.node.local_server import LocalServer
from txraft.node.requests.pending import answer_of

SLICE_S = 0.002
"""About how long this server evaluates queries in one turn."""
REST = 4
"""How many times longer than a slice the pause after it is."""

CONFIRM_S = 2.0
"""How often this server makes sure that its state isn't outdated."""


@attrs.define(eq=False)
class _Watch:
    """:ivar index: the applied index at which the query was last evaluated."""

    request: bytes
    is_news: Callable[[object], bool]
    index: int


class Watches:
    """The watches of one server."""

    def __init__(
        self, server: LocalServer, query: Callable[[bytes], object], read: Callable[[], Deferred[Any]]
    ) -> None:
        """:param read: fires when the state isn't outdated, and fails like `RaftNode.read`."""
        self._server, self._clock, self._query, self._read = server, server.clock, query, read
        # The query that was evaluated least recently comes first.
        self.waiting: OrderedDict[Deferred[Any], _Watch] = OrderedDict()
        self._evaluation: IDelayedCall | None = None
        self._rest_until = 0.0
        self._confirmation: IDelayedCall | None = None
        self._is_confirming = False

    def __len__(self) -> int:
        return len(self.waiting)

    def wait(self, request: bytes, is_news: Callable[[object], bool]) -> Deferred[Any]:
        """
        Wait for an answer that the caller doesn't know yet. Cancel the Deferred to end the watch.

        Call this in the callback of `RaftNode.read` for the same request. The state must not change in between.

        Fails with `NotLeader` if this server has lost the leader, with `Stopped`, or with the exception of the query
        or of `is_news`.

        :param is_news: whether the caller wants this answer.
        """
        raft = self._server.live_raft()
        assert raft is not None
        waiter: Deferred[Any] = Deferred(self.waiting.__delitem__)
        self.waiting[waiter] = _Watch(request, is_news, raft.applied_index)
        if self._confirmation is None and not self._is_confirming:
            self._confirmation = self._clock.callLater(CONFIRM_S, self._confirm)
        return waiter

    def note(self, applied_index: int) -> None:
        """The state machine has applied everything up to this index."""
        if self.waiting and self._evaluation is None and self._is_outdated(applied_index):
            delay_s = max(0.0, self._rest_until - self._clock.seconds())
            self._evaluation = self._clock.callLater(delay_s, self._evaluate)

    def _is_outdated(self, applied_index: int) -> bool:
        return bool(self.waiting) and next(iter(self.waiting.values())).index < applied_index

    def _evaluate(self) -> None:
        """Evaluate queries for one slice."""
        self._evaluation = None
        raft = self._server.live_raft()
        if raft is None:
            return
        began = now = self._clock.seconds()
        while self._is_outdated(raft.applied_index) and now - began < SLICE_S:
            self._evaluate_first(raft.applied_index)
            now = self._clock.seconds()
        self._rest_until = now + REST * (now - began)
        self.note(raft.applied_index)

    def _evaluate_first(self, applied_index: int) -> None:
        waiter, watch = next(iter(self.waiting.items()))
        answer = answer_of(self._query, watch.request)
        try:
            is_news = not isinstance(answer, Exception) and watch.is_news(answer)
        except Exception as error:
            # Otherwise this watch would stay the first, and no other one would be evaluated again.
            answer = error
        if isinstance(answer, Exception):
            del self.waiting[waiter]
            waiter.errback(answer)
        elif is_news:
            del self.waiting[waiter]
            waiter.callback(answer)
        else:
            watch.index = applied_index
            self.waiting.move_to_end(waiter)

    def _confirm(self) -> None:
        self._confirmation = None
        if self.waiting:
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
        while self.waiting:
            self.waiting.popitem()[0].errback(error)
