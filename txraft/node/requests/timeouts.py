"""
Handles a plugin's requests that have a `timeout`. In the admission queue, they all count as one caller (one `Line`).

    queued ──(admitted)──▶ submitted ──(the node answers)──▶ finished
       │                       │
       │                       └─ at the deadline: `OutcomeUnknown` for a command, `Overloaded` for a read
       └─ shortly before the deadline: `Overloaded`; without a leader, `NotLeader` at the deadline

Requests stay queued whenever this server is so far behind that it wouldn't answer them in time. They also wait until it
has applied what it missed before its start, unless that wait itself would make them late.

A submitted request keeps its share of the budget until the node answers, even if its caller has timed out or cancelled,
because the state machine still has to run it.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from numbers import Real
from typing import Any

import msgspec
from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IDelayedCall

from txraft.core.leader import Leader
from txraft.core.log import ENTRY_OVERHEAD_BYTES, EntryKind
from txraft.errors import OutcomeUnknown, Overloaded, Refusal, Stopped
from txraft.node.local_server import LocalServer
from txraft.node.meters import Meters
from txraft.node.requests.admission import COMMANDS, Admission, Busy, Charge, Line
from txraft.node.requests.forwarding import Forwarder
from txraft.node.requests.intake import Intake
from txraft.node.requests.keyed_commands import KeyedCommands
from txraft.node.requests.pace import Pace
from txraft.node.requests.proposals import Many
from txraft.node.requests.waiters import OnlyHere, Waiter

UNMEASURED_US = 5000
"""The estimated run time of a command or query before any has been measured."""
RECENT_S, RECENT_COUNT = 0.1, 10
"""
The window of the moving average that estimates a request's run time.

It covers the most recent calls that took `RECENT_S` seconds in total, but at most `RECENT_COUNT` calls.
"""

SHORT_S = 0.6
"""
A request whose timeout is shorter than this is charged proportionally more of the admission budget.

That way, fewer such requests are admitted at a time. Every server fills its own budget, and a command waits for all of
that work, so with a short timeout every request would otherwise be late.
"""

MARGIN_SHARE, MARGIN_S = 0.1, 0.4
"""A queued request is refused when only this fraction of its timeout remains. That margin is capped at `MARGIN_S`."""
SLOW_MARGIN_SHARE = 0.5
"""If the admitted work needs a longer margin than `MARGIN_SHARE`, it can grow to this fraction of the timeout."""

SETTLING_SHARE = 0.7
"""
For a while after a server was too far behind for any request, its lag must fit into this fraction of `forward_timeout`.

Otherwise, all requests that have waited would be admitted just when the estimate says that they can barely succeed.
This applies only to requests that have enough time to wait that long.
"""

_STOPPING = "this server is stopping"
_SPARE_ALARMS = 256
"""Finished requests stay in the timeout heap until they outnumber the pending ones by this many."""


class Late(Busy):
    """A request timed out without any effect, for a reason that may be unrelated to the admission queue."""

    def __init__(self, why: str) -> None:
        Refusal.__init__(self, f"{why}; try another server, or allow more time. `raftctl why` has the details")


def seconds_of(timeout: object) -> float:
    """
    Validate a `timeout` argument, and return it as a float.

    :raises TypeError: it isn't a number.
    :raises ValueError: it isn't positive.
    """
    if not isinstance(timeout, (int, float, Real)) or type(timeout) is bool:
        raise TypeError(f"timeout is {timeout!r}; pass a number of seconds, or None to wait without a limit")
    if not (seconds := float(timeout)) > 0:
        raise ValueError(f"timeout is {timeout!r}; pass more than 0 seconds, or None to wait without a limit")
    return seconds


class _Request(msgspec.Struct, eq=False):
    """
    One call of `propose`, `propose_many`, `read` or `read_many` with a timeout. It also serves as the node's waiter.

    :ivar kind: `COMMANDS` or `QUERIES`.
    :ivar key: a single command's idempotency key; empty if it has none.
    :ivar admit_by: the time after which a queued request is no longer admitted.
    :ivar outcome: the caller's Deferred; None once it has fired or was cancelled.
    :ivar charge: the request's share of the admission budget; None until it is admitted.
    """

    owner: Timeouts
    kind: int
    items: Sequence[bytes]
    is_many: bool
    forward: bool
    timeout_s: float
    deadline: float
    key: bytes
    admit_by: float = inf
    outcome: Deferred[Any] | None = None
    charge: Charge | None = None

    @property
    def size(self) -> int:
        """The amount that counts toward the queue's limit: bytes for commands, or the number of queries."""
        count = len(self.items)
        return sum(map(len, self.items)) + count * ENTRY_OVERHEAD_BYTES if self.kind == COMMANDS else count

    def callback(self, result: Any) -> None:
        assert self.charge is not None
        self.charge.release()
        outcome, self.outcome, self.items = self.outcome, None, ()
        if outcome is not None:
            outcome.callback(result)

    def errback(self, error: Any) -> None:
        if self.charge is not None:
            self.charge.release()
        self.items = ()
        self.fail_caller(error)

    def fail_caller(self, error: Any) -> None:
        outcome, self.outcome = self.outcome, None
        if outcome is not None:
            outcome.errback(error)

    def cancel(self, _: Deferred[Any]) -> None:
        """Withdraw the request if it is still queued. Twisted then fails its Deferred with `CancelledError`."""
        self.outcome = None
        if self.charge is None:
            self.owner.withdraw(self)


class _RecentTimes:
    """Estimates a request's run time from totals that the node measures anyway, at no cost to other requests."""

    def __init__(self, meters: Meters) -> None:
        self._meters = meters
        # By kind: the estimate for one command or query, and the totals from which it was last updated.
        self._each_us = [UNMEASURED_US, UNMEASURED_US]
        self._counts = [0, 0]
        self._seconds = [0.0, 0.0]

    def estimate_us(self, request: _Request) -> int:
        kind, meters = request.kind, self._meters
        count = meters.commands_run if kind == COMMANDS else meters.queries_run
        if count != self._counts[kind]:
            self._update(kind, count, meters.applying.sum_s if kind == COMMANDS else meters.querying_s)
        cost_us = len(request.items) * self._each_us[kind]
        return cost_us if request.timeout_s >= SHORT_S else int(cost_us * SHORT_S / request.timeout_s)

    def _update(self, kind: int, count: int, seconds: float) -> None:
        new_count, new_s = count - self._counts[kind], seconds - self._seconds[kind]
        weight = min(1.0, max(new_s / RECENT_S, new_count / RECENT_COUNT)) if self._counts[kind] else 1.0
        self._each_us[kind] = max(1, int((1 - weight) * self._each_us[kind] + weight * 1e6 * new_s / new_count))
        self._counts[kind], self._seconds[kind] = count, seconds


class Timeouts:
    """
    Passes this server's requests that have a `timeout` through the admission queue, and fails them when it expires.
    """

    def __init__(
        self,
        server: LocalServer,
        admission: Admission,
        pace: Pace,
        meters: Meters,
        intake: Intake,
        forwarder: Forwarder,
        keyed: KeyedCommands,
    ) -> None:
        self._server = server
        self._clock = server.clock
        self._admission = admission
        self._pace = pace
        self._intake = intake
        self._forwarder = forwarder
        self._keyed = keyed
        self._times = _RecentTimes(meters)
        self._line = Line(
            self._admit,
            self._refuse,
            is_ordered=False,
            estimate_us=self._times.estimate_us,
            is_blocked=self._is_blocked,
        )
        # A heap of the queued requests, with the latest deadline first. Some entries are stale.
        self._latest: list[tuple[float, int, _Request]] = []
        self._settled_at = -inf  # See `SETTLING_SHARE`.
        self._queued = [0, 0]  # The sum of `_Request.size`, by kind.
        self._is_stopping = False
        self._alarms: list[tuple[float, int, _Request]] = []  # A heap, with one entry for each pending request.
        self._max_alarms = _SPARE_ALARMS
        self._numbers = count()
        self._timer: IDelayedCall | None = None
        self._timer_at = inf

    def submit(
        self, kind: int, items: Sequence[bytes], is_many: bool, forward: bool, timeout: object, key: bytes = b""
    ) -> Deferred[Any]:
        """Submit commands or queries to the node now if it has capacity, and else queue them. See `Node.propose`."""
        timeout_s = seconds_of(timeout)
        admission = self._admission
        admission.is_used = True
        request = _Request(self, kind, items, is_many, forward, timeout_s, self._clock.seconds() + timeout_s, key)
        if not items:
            request.charge = admission.free
        elif not (self._pace.is_leaderless() or self._is_blocked(request)):
            request.charge = admission.enter(kind, self._times.estimate_us(request))
        try:
            if request.charge is None:
                self._enqueue(request)
            else:
                self._pass_to_node(request)
        except BaseException as error:
            request.errback(error)
            if isinstance(error, Refusal):
                return fail(error)
            raise
        request.outcome = Deferred(request.cancel)
        self._set_alarm(request.admit_by if request.charge is None else request.deadline, request)
        return request.outcome

    def _pass_to_node(self, request: _Request) -> None:
        """
        Submit an admitted request to the node's `Intake`.

        :raises Refusal: nothing was done.
        """
        waiter: Waiter = request
        if not request.forward:
            waiter = OnlyHere().addCallbacks(request.callback, request.errback)
        items = request.items
        if not request.is_many:
            size = longest = len(items[0])
        else:
            size, longest = sum(map(len, items)), max(map(len, items), default=0)
        if request.key:
            self._keyed.submit_for_plugin(items[0], request.key, waiter)
        elif request.kind == COMMANDS:
            whole = Many(len(items), waiter) if request.is_many else waiter
            self._intake.submit(items, EntryKind.COMMAND, size, longest, whole, request.forward)
        else:
            self._intake.submit_read(items, longest, request.is_many, waiter)

    # -- the queue

    def _is_blocked(self, new: _Request | None = None) -> bool:
        """Return whether a new request, or by default the next queued one, must wait for this server to catch up."""
        if not (self._server.is_catching_up or self._server.lag_s):
            return False
        if new is not None:
            return self._must_wait(new.deadline, new.deadline)
        if not self._line.tickets:
            return True  # The last request was abandoned while this server is behind, which is no sign of overload.
        while (latest := self._latest[0][2]) not in self._line.tickets:
            heappop(self._latest)
        return self._must_wait(self._admission.next_key(self._line).deadline, latest.deadline)

    def _must_wait(self, deadline: float, last_deadline: float) -> bool:
        """
        Return whether the request with this `deadline` must wait for this server to catch up.

        During a replay, it waits if it can afford to, because the remaining commands may be far slower than estimated.
        A request that would be late waits only if `last_deadline`, the latest in the queue, would be missed too.
        Otherwise `_admit` refuses it, so that it doesn't block the others.
        """
        server, pace, now = self._server, self._pace, self._clock.seconds()
        if server.is_catching_up or pace.lags_beyond():
            self._settled_at = now + pace.leader_wait_s
        if server.is_catching_up:
            shortest_s, longest_s = server.urgent_range_s
            shortest_s += sum(self._admission.load_us) / 1e6  # The range omits work that isn't committed yet.
            if deadline - now > longest_s or shortest_s > min(last_deadline - now, pace.leader_wait_s):
                # A standby relays its requests instead, and a server that isn't a member refuses them.
                return server.may_answer and server.live is not None and not server.live.is_outside
        may_settle = now < self._settled_at < deadline - pace.leader_wait_s
        return pace.lags_beyond(last_deadline - now, SETTLING_SHARE if may_settle else 1.0)

    def _enqueue(self, request: _Request) -> None:
        """
        Add a request to the admission queue.

        :raises Refusal: waiting wouldn't help, or the queue is full.
        """
        server, size = self._server, request.size
        raft = server.running_raft(max(map(len, request.items)))
        if not isinstance(raft.role, Leader):
            if not request.forward:
                raise server.not_leader(raft)
            if request.kind == COMMANDS and len(request.items) > 1 and server.diversion is None:
                self._forwarder.require_one_message(size)
        if self._is_stopping:
            raise Stopped(_STOPPING)
        key = "max_uncommitted_bytes" if request.kind == COMMANDS else "max_pending_reads"
        if (queued := self._queued[request.kind]) and queued + size > (limit := getattr(server.settings, key)):
            raise Overloaded(key, limit)
        self._queued[request.kind] += size
        request.admit_by = request.deadline - self._margin_s(request)
        if len(self._latest) > 2 * len(self._line.tickets):
            self._latest = sorted(each for each in self._latest if each[2] in self._line.tickets)
        heappush(self._latest, (-request.deadline, next(self._numbers), request))
        self._admission.add(self._line, request.kind, [(request, request, request)])

    def _margin_s(self, request: _Request) -> float:
        """Return how long before its deadline a request must be admitted, so that it is likely to finish in time."""
        # The backlog also shows the work that other servers have admitted.
        ahead_s = max(sum(self._admission.load_us) / 1e6, self._pace.backlog_s())
        needed_s = ahead_s + self._times.estimate_us(request) / 1e6 + self._pace.commit_s()
        usual_s = min(MARGIN_SHARE * request.timeout_s, MARGIN_S)
        return max(usual_s, min(2 * needed_s, SLOW_MARGIN_SHARE * request.timeout_s))

    def _admit(self, requests: list[_Request], charge: Charge) -> None:
        now = self._clock.seconds()
        for request in requests:
            self._queued[request.kind] -= request.size
            request.charge = charge
            try:
                # After a slow command, the queue's timer may fire before an overdue alarm. An earlier request's
                # errback may also have cancelled this one.
                if now >= request.admit_by or request.outcome is None:
                    raise Busy(now - request.deadline + request.timeout_s)
                if self._pace.lags_beyond(request.deadline - now):
                    raise Late(self._pace.why_behind())
                self._pass_to_node(request)
            except Refusal as refusal:
                request.errback(refusal)

    def _refuse(self, requests: list[_Request], refusal: Refusal) -> None:
        for request in requests:
            self._queued[request.kind] -= request.size
            request.errback(refusal)

    def withdraw(self, request: _Request) -> None:
        """Drop a request from the queue, since its caller has given up."""
        self._admission.give_up(self._line, [request])

    def stop_queueing(self) -> None:
        """Refuse the queued requests, and any later ones that would have to wait, so that they don't delay shutdown."""
        self._is_stopping = True
        if self._line.tickets:
            # Requests that only waited for this server's successor to be elected can still be answered.
            self._admission.fill()
        self._admission.refuse(self._line, [*self._line.tickets], Stopped(_STOPPING))

    def end(self, stopped: Stopped) -> None:
        """Refuse the queued requests, and cancel the timer. The node ends the submitted requests itself."""
        self._alarms.clear()
        self._set_timer(inf)
        self._admission.refuse(self._line, [*self._line.tickets], stopped)

    # -- the timer

    def _set_alarm(self, at: float, request: _Request) -> None:
        alarms = self._alarms
        if len(alarms) >= self._max_alarms:
            alarms[:] = [each for each in alarms if each[2].outcome is not None]
            heapify(alarms)
            self._max_alarms = 2 * len(alarms) + _SPARE_ALARMS
        heappush(alarms, (at, next(self._numbers), request))
        if at < self._timer_at:
            self._set_timer(at)

    def _set_timer(self, at: float) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._clock.callLater(max(0, at - self._clock.seconds()), self._on_timer) if at < inf else None

    def _on_timer(self) -> None:
        # Rounding can make the clock show slightly less than the time that the timer was set for.
        alarms, now = self._alarms, max(self._clock.seconds(), self._timer_at)
        while alarms and (alarms[0][0] <= now or alarms[0][2].outcome is None):
            request = heappop(alarms)[2]
            if request.outcome is not None:
                self._expire(request, now)
        self._set_timer(alarms[0][0] if alarms else inf)

    def _expire(self, request: _Request, now: float) -> None:
        is_queued = request.charge is None
        no_leader = self._pace.refusal() if is_queued else None
        if is_queued and no_leader is None and self._is_blocked():
            self._admission.refuse(self._line, [request], Late(self._pace.why_behind()))
        elif is_queued and no_leader is None:
            self.withdraw(request)
        elif now < request.deadline:
            self._set_alarm(request.deadline, request)
        elif no_leader is not None:
            self._admission.refuse(self._line, [request], no_leader)
        elif request.kind == COMMANDS:
            why = f"it has left the queue, but got no result within timeout={request.timeout_s:g}"
            request.fail_caller(OutcomeUnknown(0, why))
        else:
            request.fail_caller(Late(f"this read got no answer within timeout={request.timeout_s:g}"))
