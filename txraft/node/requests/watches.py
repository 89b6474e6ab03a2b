"""
Watches: queries that get a new answer when the state has changed.

After entries were applied, this server re-evaluates the queries on its own state machine. It starts with the least
recently evaluated ones, and pauses after each time slice. So watches can't use all of its CPU time, however many there
are. Under load, a watch may skip intermediate answers, but never the latest one.

A query runs once per state, however many clients are watching it or starting to, because a query doesn't know its
caller. Only a mutable answer, such as a plugin's list, is computed separately for each caller. Callers that have seen
the same answer form one watch, so a write that doesn't affect them costs the same for one caller as for a thousand.

A slow query runs in a forked child, once for all its watches; see `txraft.node.requests.slow_queries`. After that, the
query isn't run for a while, even if its clients ask again. So the number of forks doesn't grow with the number of
writes. While the server has a `Diversion`, every query is treated as slow, but goes to the diversion instead of a
child. For a query that is slow but can't be interrupted, see `txraft.node.requests.blocking_watches`.

A server that has lost contact with the leader would watch an outdated state. So it regularly asks the leader for the
read index, as for any read. If it gets no response, it fails all watches, and the clients move to another server.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from copy import deepcopy
from functools import partial
from sys import getsizeof
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.python.failure import Failure

from txraft.errors import Refusal
from txraft.machine_extras import MachineExtras, Unfinished
from txraft.node.local_server import LocalServer, Phase
from txraft.node.requests.blocking_watches import BlockingWatches
from txraft.node.requests.reads import answer_of
from txraft.node.requests.slow_queries import Run, SlowQueries
from txraft.node.requests.wait_queues import WaitQueue
from txraft.util.presence import Presence, with_presence
from txraft.util.slices import in_slices

SLICE_S = 0.002
"""The approximate time that this server spends on evaluating watches in one reactor turn."""
REST = 4
"""The pause after a time slice, or after a slow query, is this many times as long as that work took."""
MIN_SLOW_REST_S = 1.0
DIVERTED_REST_S = 0.02

CONFIRM_S = 2.0
"""How often this server confirms with the leader that its state is current."""

SHARED_BYTES = 16 << 20
SHARED_S = 2.0
"""
The size and age limits of the cache of query answers.

The age limit matters for a query that also reads something besides the state, such as a clock.
"""

_IMMUTABLE = frozenset([bytes, str, int, float, bool, type(None)])


@attrs.define(eq=False)
class _Watch:
    """
    A watched query, with the clients that have seen the same answer and are waiting for a different one.

    :ivar key: identifies the query together with the answer that its clients have seen. Equal watches are merged.
    :ivar index: the applied index at which the query was last evaluated.
    :ivar waiters: the applied index at which each waiter started. A waiter must not get an answer from an earlier
        state.
    :ivar place: for a job or a lock, the `WaitQueue` in which the watch was last suspended, and its client's name
        there.
    """

    key: Hashable
    request: bytes
    is_news: Callable[[object], bool]
    index: int
    waiters: dict[Deferred[Any], int]
    place: tuple[WaitQueue, str] | None = None


@attrs.define(eq=False)
class _Slow:
    """
    A watched slow query that is running in a forked child, or pausing after a run. It holds the query's watches.

    :ivar rest: the timer that ends the pause; None while the child is running.
    :ivar answer: the newest answer, from the state at `index`. `index` is 0 until there is an answer.
    """

    watches: dict[Hashable, _Watch] = attrs.Factory(dict)
    rest: IDelayedCall | None = None
    answer: object = None
    index: int = 0

    def update(self, answer: object, index: int) -> None:
        if index >= self.index:
            self.answer = answer
            self.index = index


class Watches:
    """Evaluates the queries that clients watch when the state changes, and delivers the answers that are new."""

    def __init__(
        self,
        server: LocalServer,
        query: Callable[[bytes], object],
        read: Callable[[], Deferred[Any]],
        slow_queries: SlowQueries,
        extras: MachineExtras,
        blocking: BlockingWatches,
    ) -> None:
        """:param read: fires when this server's state is current, and fails like `RaftNode.read`."""
        self._server = server
        self._clock = server.clock
        self._query = query
        self._read = read
        # The least recently evaluated watch comes first. A `WaitQueue` represents all its suspended watches.
        self.waiting: OrderedDict[Hashable, Any] = OrderedDict()
        self._asleep: dict[Hashable, _Watch] = {}
        self._slow_queries = slow_queries
        self._extras = extras
        self.blocking = blocking
        self._is_typed = extras.running_class is not None
        self._slow: dict[bytes, _Slow] = {}
        self._evaluation: IDelayedCall | None = None
        self._rest_until = 0.0
        self._confirmation: IDelayedCall | None = None
        self._is_confirming = False
        self._shared: dict[bytes, object] = {}
        self._volatile: set[bytes] = set()  # The cached requests whose queries have read a clock or random values.
        self._shared_index = 0
        self._shared_bytes = 0
        self._shared_until = 0.0

    def __len__(self) -> int:
        places = self.waiting, self._asleep, *(each.watches for each in self._slow.values())
        return sum(len(watch.waiters) for place in places for watch in place.values() if type(watch) is _Watch)

    def shared_query(self, request: bytes, is_first: bool = False) -> object:
        """
        Query the state machine, or return the cached answer if this request just ran on the same state.

        :param is_first: whether a watch is starting, so that an answer which depends on a clock is too old.
        """
        raft = self._server.raft
        now = self._clock.seconds()
        assert raft is not None
        is_current = self._shared_index == raft.applied_index and now < self._shared_until
        if is_current and request in self._shared and not (is_first and request in self._volatile):
            return self._shared[request]
        if not is_current or self._shared_bytes > SHARED_BYTES:
            self._shared.clear()
            self._volatile.clear()
            self._shared_index = raft.applied_index
            self._shared_bytes = 0
            self._shared_until = now + SHARED_S
        if (unfinished := self.blocking.for_child(request)) is not None:
            return unfinished
        count = self._extras.txraft_volatile_queries
        try:
            answer = self._query(request)
        finally:
            self.blocking.record_run(request, now, self._clock.seconds())
        if type(answer) in _IMMUTABLE:
            if self._extras.txraft_volatile_queries != count:
                self._volatile.add(request)
            self._shared[request] = answer
            self._shared_bytes += getsizeof(request) + getsizeof(answer)
        return answer

    def index_of_known(self, request: bytes, is_news: Callable[[object], bool]) -> int | None:
        """
        Return the applied index of a query's cached answer if the caller already has that answer; else None.

        The caller can then pass the index to `wait`, and skip the watch's first read. For a slow query, that would cost
        a fork. A typed query that reads a clock would have a new answer each time, although nothing has changed.

        For a query that is held or needs a child (see `BlockingWatches`), return 0, so that the watch starts by waiting
        for its turn.
        """
        if self.blocking.is_held(request):
            return 0
        raft, shared = self._server.raft, self._shared.get(request)
        is_unchanged = self._is_typed and raft is not None and raft.applied_index == self._shared_index
        if is_unchanged and shared is not None and not is_news(shared):
            return self._shared_index
        slow = self._slow.get(request)
        if slow is None or not slow.index or isinstance(slow.answer, Exception) or is_news(slow.answer):
            return 0 if slow is None and self.blocking.needs_child(request) else None
        return slow.index

    def record_answer(self, request: bytes, answer: object) -> int | None:
        """
        Cache a slow query's answer for other watches. Return its applied index for `wait`, or None if it wasn't slow.

        Call this in the callback of a watch's initial read.
        """
        run = self._slow_queries.delivering
        if run is None:
            return None
        if request not in self._slow:
            self._slow[request] = _Slow()
            self._pause_query(request, run)
        self._slow[request].update(answer, run.index)
        return run.index

    def wait(self, request: bytes, is_news: Callable[[object], bool], index: int | None = None) -> Deferred[Any]:
        """
        Wait until a query has an answer that the caller hasn't seen yet. Cancel the Deferred to end the watch.

        Call this in the callback of `RaftNode.read` for the same request. The state must not change in between, unless
        `index` is the applied index of the caller's answer.

        Fails with `NotLeader` if this server has lost contact with the leader, with `Stopped`, or with the exception of
        the query or of `is_news`.

        :param is_news: returns whether an answer is new to the caller. Functions with an equal `txraft_seen` attribute
            must behave the same, since only one of them is called.
        """
        raft = self._server.live
        assert raft is not None
        if index is None and self._server.diverts_reads:
            # The caller's answer came from another server, and may be older than this server's state.
            index = 0
        key = request, getattr(is_news, "txraft_seen", object())
        waiter: Deferred[Any] = Deferred(partial(self._forget, key, request))
        index = raft.applied_index if index is None else index
        watch = _Watch(key, request, is_news, index, {waiter: raft.applied_index})
        if index < raft.applied_index or not self._try_suspend(watch):
            self._add(watch)
        if self._confirmation is None and not self._is_confirming:
            self._confirmation = self._clock.callLater(CONFIRM_S, self._confirm)
        return waiter

    def _add(self, new: _Watch) -> None:
        slow = self._slow.get(new.request)
        raft = self._server.live
        watch = (self.waiting if slow is None else slow.watches).setdefault(new.key, new)
        watch.waiters |= new.waiters
        watch.index = min(watch.index, new.index)
        if slow is None and raft is not None and new.index < raft.applied_index:
            self.waiting.move_to_end(watch.key, last=False)
            self.update(raft.applied_index)

    def _forget(self, key: Hashable, request: bytes, waiter: Deferred[Any]) -> None:
        if key in self._asleep:
            self._asleep[key].waiters.pop(waiter, None)
            if not self._asleep[key].waiters:
                self._leave_queue(key)
        for place in (self.waiting, self._slow[request].watches if request in self._slow else {}):
            if key in place:
                place[key].waiters.pop(waiter, None)
                if not place[key].waiters:
                    del place[key]

    def update(self, applied_index: int) -> None:
        """Schedule an evaluation of the watches that haven't seen the state at `applied_index`."""
        if self.waiting and self._evaluation is None and self._needs_evaluation(applied_index):
            delay_s = max(0.0, self._rest_until - self._clock.seconds())
            self._evaluation = self._clock.callLater(delay_s, self._evaluate)

    def _needs_evaluation(self, applied_index: int) -> bool:
        return bool(self.waiting) and next(iter(self.waiting.values())).index < applied_index

    def _evaluate(self) -> None:
        """Evaluate watched queries on the new state for up to `SLICE_S`, and schedule the rest after a pause."""
        self._evaluation = None
        raft = self._server.live
        if raft is None:
            return
        began = now = self._clock.seconds()
        while self._needs_evaluation(raft.applied_index) and now - began < SLICE_S:
            self._evaluate_first(raft.applied_index)
            now = self._clock.seconds()
        self._server.query_s += now - began
        self._rest_until = now + REST * (now - began)
        self.update(raft.applied_index)

    def _evaluate_first(self, applied_index: int) -> None:
        """
        Evaluate the least recently evaluated watch.

        Each call delivers a new answer to only one of the watch's waiters, so that the time slice can end in between.
        """
        watch = next(iter(self.waiting.values()))
        if type(watch) is WaitQueue:
            watch.index = applied_index
            self.waiting.move_to_end(watch.front)
            watch.check()
        elif watch.request in self._slow:
            self._add(self.waiting.pop(watch.key))
        elif self.blocking.is_held(watch.request):
            self._slow[watch.request] = _Slow({watch.key: self.waiting.pop(watch.key)})
            self._pause_query(watch.request, None)
        elif (diversion := self._server.diversion) is not None and self._server.diverts_reads:
            done = self._begin_slow(watch, applied_index)
            try:
                diversion.submit(None, (watch.request,), False, done)
            except Refusal as refusal:
                done.errback(refusal)
        elif type(answer := answer_of(self.shared_query, watch.request)) is Unfinished:
            done = self._begin_slow(watch, applied_index)
            self._slow_queries.finish(answer, (watch.request,), False, done)
        elif not self._deliver_if_new(next(iter(watch.waiters)), watch, answer):
            watch.index = applied_index
            self.waiting.move_to_end(watch.key)
            if watch.place is not None and self._try_suspend(watch):
                del self.waiting[watch.key]

    def _deliver_if_new(self, waiter: Deferred[Any], watch: _Watch, answer: object) -> bool:
        """Deliver `answer` to `waiter` if it is new or is an error, and return whether it was."""
        try:
            is_news = isinstance(answer, Exception) or watch.is_news(answer)
        except Exception as error:
            # Deliver the error. Otherwise this watch would stay first, and no other watch would be evaluated again.
            answer = error
            is_news = True
        if is_news:
            self._forget(watch.key, watch.request, waiter)
            waiter.errback(answer) if isinstance(answer, Exception) else waiter.callback(answer)
        return is_news

    # -- wait queues

    def _try_suspend(self, watch: _Watch) -> bool:
        """
        Suspend a watch for a job or a lock while no waiting client can have it. Return whether it was suspended.

        Call this only if the watch's clients already have the current answer.
        """
        if watch.key in self._asleep or (place := self._extras.place_of(watch.request)) is None:
            return False
        front, name = place
        queue = self.waiting.get(front) or WaitQueue(front, self._clock, self._wake_sleeper, watch.index)
        if name in queue.sleepers or front({name: None}.keys())[0]:
            return False
        self.waiting[front] = queue
        self._asleep[watch.key] = watch
        queue.sleepers[name] = watch.key
        watch.place = (queue, name)
        return True

    def _wake_sleeper(self, key: Hashable) -> None:
        self._add(self._leave_queue(key))

    def _leave_queue(self, key: Hashable) -> _Watch:
        watch = self._asleep.pop(key)
        assert watch.place is not None
        queue, name = watch.place
        del queue.sleepers[name]
        if not queue.sleepers:
            self.waiting.pop(queue.front).cancel_timer()
        return watch

    # -- slow queries

    def _begin_slow(self, watch: _Watch, applied_index: int) -> Deferred[Any]:
        """Suspend a watch while a child or a `Diversion` runs its query. Return the Deferred for the answer."""
        slow = self._slow[watch.request] = _Slow({watch.key: self.waiting.pop(watch.key)})
        done: Deferred[Any] = Deferred()
        with_presence(done, lambda: Presence.WAITING if slow.watches else Presence.GONE)
        return done.addBoth(self._finished, watch.request, slow, applied_index)

    def _finished(self, outcome: object, request: bytes, slow: _Slow, first_index: int) -> None:
        if self._slow.get(request) is not slow:
            return
        run = self._slow_queries.delivering
        answer = outcome.value if isinstance(outcome, Failure) else outcome
        index = run.index if run is not None else first_index
        slow.update(answer, index)
        self._pause_query(request, run)
        in_slices(self._clock, self._deliver(slow, answer, index))

    def _deliver(self, slow: _Slow, answer: object, index: int) -> Iterator[None]:
        is_mutable = type(answer) not in _IMMUTABLE and not isinstance(answer, Exception)
        if is_mutable and not self._server.diverts_reads:
            return  # Only a diverted answer is known to be copyable. After the pause, each waiter gets its own answer.
        waiters = [(watch, waiter) for watch in slow.watches.values() for waiter in watch.waiters]
        for watch, waiter in waiters:
            # Since the last step, the waiter may have been cancelled, or the pause may have ended.
            if self._slow.get(watch.request) is slow and waiter in watch.waiters and index >= watch.waiters[waiter]:
                if not self._deliver_if_new(waiter, watch, deepcopy(answer) if is_mutable else answer):
                    watch.index = index
                yield

    def _pause_query(self, request: bytes, run: Run | None) -> None:
        if run is not None:
            self.blocking.record_child_run(request, run.work_s)
        seconds = run.seconds if run is not None else 0.0
        rest_s = DIVERTED_REST_S if self._server.diverts_reads else max(MIN_SLOW_REST_S, REST * seconds)
        self._slow[request].rest = self._clock.callLater(rest_s, self._wake, request)

    def _wake(self, request: bytes) -> None:
        for watch in self._slow.pop(request).watches.values():
            self._add(watch)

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
        self._evaluation = None
        self._confirmation = None
        # Drop the cache, because a snapshot may now replace the state with a different one at the same index.
        self._shared.clear()
        ended = [self._leave_queue(key) for key in [*self._asleep]]
        ended += self.waiting.values()
        self.waiting.clear()
        while self._slow:
            slow = self._slow.popitem()[1]
            ended += slow.watches.values()
            slow.watches.clear()
            if slow.rest is not None:
                slow.rest.cancel()
        steps = (waiter.errback(error) for watch in ended for waiter in watch.waiters if not waiter.called)  # type: ignore[func-returns-value]
        if self._server.phase is Phase.RUNNING:
            in_slices(self._clock, steps)
        else:
            list(steps)  # There may be no further reactor turn.
