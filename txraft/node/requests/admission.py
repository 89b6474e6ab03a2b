"""
Admission control: a queue in front of the log, which keeps an overloaded server responsive. It does no I/O.

The typed port, the HTTP port and a plugin's requests with a `timeout` (`timeouts`) share this queue.

Raft commits much faster than Python applies, and a committed entry can't be dropped or overtaken. So:

1. A server admits only a small *budget* of work at a time, measured as the estimated run time of the requests that it
   has admitted but not yet answered.
2. Each caller has its own queue (a `Line`), and callers take turns according to the time that they have used (weighted
   fair queueing). So a quiet caller's cheap call, such as a lease renewal, goes first. A caller with several waiting
   requests gets a larger share of the time, since it may represent many threads or HTTP clients. That slows down a busy
   caller, but doesn't delay a quiet one.
3. A request that its caller abandons is dropped from the queue.
4. For each abandoned request, one turn goes to the caller's newest request instead of its oldest. Otherwise, each
   request would be admitted just before its caller times out.
5. While the last server with the old code transfers its state to a standby, commands wait here and queries overtake
   them. When that server gives up leadership, the commands are refused, and their callers retry them at its successor.
6. A server answers from its own state. While it is too far behind to do so in time, a command would run, but its caller
   wouldn't learn that. So the lines of callers that can't move to another server are *blocked* until it has caught up.

Times with `_us` are whole microseconds, so that their sums don't drift.

These rules have less obvious reasons:

- "Nothing was done" must be true. Only the queue that removes a request answers its `Forget`, and the client must also
  know that no earlier attempt can have run. Requests of a client that can't withdraw them are never queued.
- A command never stays queued after its caller has left, since it could then run long after that caller's next
  commands. It is either dropped or admitted immediately, as after a disconnect.
- A stopping server keeps using the queue. Admitting everything would stall the other servers' clients, and outlast
  `forward_timeout`.
- Work that bypasses the queue raises the budget instead of using it. Otherwise a backlog from older clients would
  starve all the others.
- A blocked request waits only if it would probably be late, since waiting puts it behind other servers' entries. Under
  load, waiting for the end of a replay can double the time until the answer. Each request is judged by its own deadline
  when its turn comes, and one that can wait also holds those behind it.
- A short replay raises the budget immediately, like any backlog of that length. A budget that grew only with the age of
  the admitted requests would leave the others queued until it is too late for them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import Any, Protocol

import msgspec
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from txraft.errors import Overloaded, Refusal, Stopped
from txraft.node.meters import Meters
from txraft.node.requests.pace import Pace

BUDGET_US = 50_000
"""The base admission budget: the estimated run time of unanswered requests. Twice the commit latency is added."""
MIN_ADMITTED = 2
"""This many requests are admitted even beyond the budget, so that one can commit while the other runs."""
GROUPS = 3
"""
The requests that fill the admission budget are submitted in at least this many groups.

A group is answered as a whole, so with fewer groups the state machine would be idle in between.
"""
ROUND_US = 2_000_000
"""A slow request waits for at most about this much of other callers' work, even if its fair turn would come later."""
TURN_US = 1000
"""In one turn, a caller's cheap requests are admitted until their estimated run times add up to this."""
EXTRA_SHARES = 7
"""
The maximum number of extra time shares for callers that have several waiting requests.

Each caller has one share, and claims another for each further waiting request. If all callers together claim more than
this, they divide the extra shares. So any number of batching callers delay a sequential caller by only seven turns.
"""
EXTRA_US = 1_200_000
"""
The approximate limit on how long `EXTRA_SHARES` may delay each call of a sequential caller.

Seven turns of slow requests could otherwise exceed its timeout.
"""

REORDER_S = 1.0
"""
An ordered caller's requests are admitted in order, until the caller abandons one that has waited this long.

After that, newer requests may overtake older ones. If the abandoned request is a query, only queries may.
"""
OLDEST_EVERY = 10
"""Even while a caller's newest requests are preferred, at least one in this many turns goes to its oldest."""
GIVEN_UP_S = 0.2
"""An abandoned request counts as a sign of overload only if it had waited in the queue for at least this long."""

TICK_S = 0.02
"""How often a non-empty queue checks whether there is a leader, and whether commands are being held back."""
STOP_SHARE = 0.9
"""A stopping server admits work for this fraction of `stop_timeout`. The rest is a margin for estimation errors."""

QUERIES, COMMANDS = range(2)


class Busy(Overloaded):
    """A request waited too long in the admission queue, and was dropped without any effect."""

    bound, limit = "", 0  # This overload isn't caused by a configured limit.

    def __init__(self, waited_s: float) -> None:
        why = f"the server has too much work, and this call has waited in its queue for {waited_s:.1f} s"
        Refusal.__init__(self, f"{why}; make fewer calls, or allow more time. `raftctl status` shows the load")


class Switching(Busy):
    """A command was refused without any effect, because the cluster is switching to changed code."""

    def __init__(self) -> None:
        Refusal.__init__(self, "the cluster takes no commands while it switches to changed code; try again soon")


class CallTimes(Protocol):
    """Estimates the run time of a state machine's calls, for admission control."""

    def estimate_us(self, call: bytes) -> int:
        """Return the estimated run time of an encoded command, pack or query, in microseconds."""

    def average_us(self, calls: list[bytes]) -> int:
        """Return the average estimated run time of `calls`, in microseconds."""

    def busiest(self) -> str:
        """Return the name of the method that has recently used the most time, or an empty string."""


class _NoTimes:
    """The default `CallTimes`. It estimates zero for every call, so the budget is never exhausted."""

    def estimate_us(self, call: bytes) -> int:
        return 0

    def average_us(self, calls: list[bytes]) -> int:
        return 0

    def busiest(self) -> str:
        return ""


class Charge(msgspec.Struct, eq=False):
    """The portion of the admission budget that `count` admitted requests hold until they are released."""

    admission: Admission
    kind: int
    each_us: int
    count: int

    def take_one(self) -> Charge:
        """Split off and return a separate charge for one of the requests."""
        if not self.count:
            return self
        self.count -= 1
        return Charge(self.admission, self.kind, self.each_us, 1)

    def release(self, count: int = 1) -> None:
        """
        Return the budget of `count` requests, which have been answered or moved to a forked child.

        This does nothing once all requests are released.
        """
        if self.count:
            self.count -= count
            admission = self.admission
            admission.load_us[self.kind] -= count * self.each_us
            admission.counts[self.kind] -= count
            if admission.lines:
                admission.schedule_fill()


class Ticket(msgspec.Struct, eq=False):
    """
    A request in the admission queue. `request` is the client port's own object for it.

    :ivar call: the value from which the request's run time is estimated. For a port, this is the encoded call.
    :ivar kind: `QUERIES` or `COMMANDS`.
    """

    request: Any
    call: Any
    kind: int
    arrived_at: float


class Line:
    """
    One caller's queue of requests that are waiting for admission. The caller chooses each request's key.

    :param admit: called to submit admitted requests, all of one kind, to the node. It must later release their charge.
    :param refuse: called to fail requests that were dropped.
    :param is_ordered: whether the requests' order matters. False if they don't all come from one program.
    :param estimate_us: returns the estimated run time of a ticket's `call`. With None, `Admission.times` is used.
    :param is_blocked: returns whether the next request must wait for this server to catch up, regardless of the budget.
    :ivar used_us: the virtual time at which this line's next turn begins.
    :ivar turn: this line's entry in the heap of turns; None if it has none.
    :ivar claim: how many of the `EXTRA_SHARES` this line asks for.
    :ivar may_reorder: whether each abandoned request gives one turn to the newest request instead of the oldest.
    :ivar may_reorder_commands: whether such a turn may go to a command.
    :ivar newest_turns: how many turns are still owed to the newest requests.
    """

    def __init__(
        self,
        admit: Callable[[list[Any], Charge], None],
        refuse: Callable[[list[Any], Refusal], None],
        is_ordered: bool = True,
        estimate_us: Callable[[Any], int] | None = None,
        is_blocked: Callable[[], bool] = lambda: False,
    ) -> None:
        self.estimate_us, self.is_blocked = estimate_us, is_blocked
        self.admit, self.refuse, self.is_ordered = admit, refuse, is_ordered
        self.tickets: OrderedDict[Hashable, Ticket] = OrderedDict()
        self.used_us = 0.0
        self.turn: tuple[float, int, Line] | None = None
        self.claim = 0
        self.may_reorder = self.may_reorder_commands = False
        self.newest_turns = 0
        self.turns = 0

    @property
    def is_newest_next(self) -> bool:
        return self.newest_turns > 0 and self.turns % OLDEST_EVERY != 0

    def next_key(self, only_queries: bool) -> Any:
        """Return the key of the request that this line should admit next, or None if none is eligible."""
        if self.is_newest_next:
            key = self._first_of(reversed(self.tickets), only_queries or not self.may_reorder_commands)
            if key is not None:
                return key
        return self._first_of(self.tickets, only_queries)

    def _first_of(self, keys: Iterable[Hashable], only_queries: bool) -> Hashable | None:
        for key in keys:
            if not only_queries or self.tickets[key].kind == QUERIES:
                return key
        return None


class Admission:
    """
    Decides when client requests are submitted to the node. A port first tries `enter`, and falls back to `add`.

    :ivar is_used: whether any caller of this server uses the queue. If not, the status and the metrics omit it.
    :ivar times: the run time estimator. A real server of a typed class sets it. A simulation may set one that is
        reproducible from its seed.
    :ivar load_us: the estimated run time of the admitted requests, indexed by kind. `counts` has their number.
    :ivar free: an empty charge for requests that bypass the queue, because their callers can't withdraw them or have
        disconnected.
    :ivar lines: the callers' queues that have a waiting request.
    :ivar given_up: how many requests were abandoned after waiting. `given_up_at` is when that last happened.
    """

    def __init__(self, clock: IReactorTime, pace: Pace, meters: Meters | None = None) -> None:
        self.is_used = False
        self.times: CallTimes = _NoTimes()
        self.load_us = [0, 0]
        self.counts = [0, 0]
        self.free = Charge(self, COMMANDS, 0, 0)
        self.lines: dict[Line, None] = {}
        self.given_up = 0
        self.given_up_at = -inf
        self._clock, self.pace = clock, pace
        self._meters = meters or Meters()
        self._budget_us = BUDGET_US
        self._claims = 0  # The sum of all `Line.claim` values.
        self._virtual_us = 0.0
        # A heap, ordered by the virtual time at which each turn would end. Some entries are stale.
        self._turns: list[tuple[float, int, Line]] = []
        self._arrivals = count()
        self._is_held = False
        self._leaderless_since = inf
        self._timer: IDelayedCall | None = None
        self._is_due = False
        self._stop_at = inf
        self._on_drained: Callable[[], None] | None = None

    @property
    def waiting(self) -> int:
        """How many requests are in the queue. A pack counts as one."""
        return sum(len(line.tickets) for line in self.lines)

    @property
    def backlog_s(self) -> float:
        """The age, in seconds, of the oldest admitted request that is only waiting for the state machine."""
        return self.pace.backlog_s()

    @property
    def is_switching(self) -> bool:
        """Whether commands are refused because the cluster is switching to changed code. See `Pace.is_switching`."""
        return self.pace.is_switching()

    def busiest(self) -> str:
        """Return the name of the method that has recently used the most time, or an empty string."""
        return self.times.busiest()

    def drain(self, timeout_s: float, then: Callable[[], None]) -> None:
        """Empty the queue for shutdown: admit what can be answered in `timeout_s`, refuse the rest, and call `then`."""
        if not self.lines:
            then()
            return
        self._stop_at = self._clock.seconds() + STOP_SHARE * timeout_s
        self._on_drained = then
        self.schedule_fill()

    def refuse_all(self, refusal: Refusal) -> None:
        """Drop all waiting requests and fail them with `refusal`, because the server has stopped answering."""
        for line in [*self.lines]:
            self.refuse(line, [*line.tickets], refusal)

    # -- the interface for client ports

    def enter(self, kind: int, each_us: int, count: int = 1) -> Charge | None:
        """Try to admit `count` requests immediately. Return their charge, or None if they must be queued with `add`."""
        load_us, counts = self.load_us, self.counts
        cost_us = count * each_us
        is_full = load_us[QUERIES] + load_us[COMMANDS] + cost_us > self._budget_us
        if self.lines or (is_full and sum(counts) + count > MIN_ADMITTED):
            return None
        if kind == COMMANDS and self.pace.is_switching():
            return None
        load_us[kind] += cost_us
        counts[kind] += count
        return Charge(self, kind, each_us, count)

    def add(self, line: Line, kind: int, requests: Iterable[tuple[Hashable, Any, Any]]) -> None:
        """Queue requests for admission. Each is a tuple of its key in `line`, the port's object, and `Ticket.call`."""
        now = self._clock.seconds()
        for key, request, call in requests:
            line.tickets[key] = Ticket(request, call, kind, now)
        if line not in self.lines:
            self.lines[line] = None
            line.may_reorder = line.may_reorder_commands = not line.is_ordered
            line.newest_turns = 0
        if line.turn is None:
            line.used_us = max(line.used_us, self._virtual_us)
            self._reschedule(line)
        self.schedule_fill()

    def next_key(self, line: Line) -> Any:
        """Return the key of the request that a non-empty line will admit next."""
        return line.next_key(self._is_held) or line.next_key(False)

    def give_up(self, line: Line, keys: Iterable[Hashable]) -> None:
        """
        Handle requests that their caller has abandoned: drop and refuse those that are still waiting.

        Also call this for requests that were already admitted, since they count toward `Line.newest_turns`.
        """
        now, dropped, longest_s = self._clock.seconds(), [], 0.0
        for key in keys:
            if (ticket := line.tickets.pop(key, None)) is not None:
                dropped.append(ticket.request)
                longest_s = max(longest_s, waited_s := now - ticket.arrived_at)
                if waited_s >= REORDER_S:
                    line.may_reorder = True
                    line.may_reorder_commands |= ticket.kind == COMMANDS
                # Without a leader, or while requests are held back, callers time out regardless of load, so that isn't
                # an overload.
                if waited_s >= GIVEN_UP_S and not (self._is_held or self.pace.is_leaderless() or line.is_blocked()):
                    self.given_up, self.given_up_at = self.given_up + 1, now
            line.newest_turns += line.may_reorder
        self._reschedule(line)
        if dropped:
            line.refuse(dropped, Switching() if self.is_switching else Busy(longest_s))

    def admit_now(self, line: Line, keys: Iterable[Hashable]) -> None:
        """
        Admit these commands in order, regardless of load. Their callers have disconnected, and expect them to run.
        """
        if tickets := self._remove_tickets(line, keys):
            self._pass_to_port(line, tickets, self.free)

    def refuse(self, line: Line, keys: Iterable[Hashable], refusal: Refusal) -> None:
        """
        Drop the given requests if they are still waiting, and fail them with `refusal`. They don't count as abandoned.
        """
        if tickets := self._remove_tickets(line, keys):
            line.refuse([each.request for each in tickets], refusal)

    def _remove_tickets(self, line: Line, keys: Iterable[Hashable]) -> list[Ticket]:
        tickets = [line.tickets.pop(key) for key in keys if key in line.tickets]
        self._reschedule(line)
        return tickets

    # -- scheduling

    def _reschedule(self, line: Line) -> None:
        """Recompute a line's position in the fair-queueing schedule, after its requests have changed."""
        line.turn = None
        claim = min(max(0, len(line.tickets) - 1), EXTRA_SHARES)
        self._claims += claim - line.claim
        line.claim = claim
        if not line.tickets:
            self.lines.pop(line, None)
            if not self.lines:
                self._reset_when_empty()
        elif (key := line.next_key(self._is_held)) is not None:
            # A quiet caller waits only as long as if all shares were equal, and is charged for its smaller share after
            # its turn. Otherwise, a single call of 0.2 s would wait for eight such calls of a batching caller. A caller
            # that reconnects for each call is never charged, so it leaves less time for batching callers.
            shares = self._shares(line)
            shares = max(shares, (self._all_shares() - shares) / max(1, len(self.lines) - 1))
            end_us = line.used_us + self._weight(shares, self._cost_us(line, line.tickets[key]))
            line.turn = end_us, next(self._arrivals), line
            heappush(self._turns, line.turn)

    def _cost_us(self, line: Line, ticket: Ticket) -> int:
        return (line.estimate_us or self.times.estimate_us)(ticket.call)

    def _shares(self, line: Line) -> float:
        return 1 + line.claim * EXTRA_SHARES / max(self._claims, EXTRA_SHARES)

    def _all_shares(self) -> int:
        return len(self.lines) + min(self._claims, EXTRA_SHARES)

    def _weight(self, shares: float, cost_us: int) -> float:
        """
        Return the fair-queueing virtual time to charge for a request: its estimated run time divided by its caller's
        number of shares, with a cap for slow requests.

        Each other caller's `Line` may use this much virtual time before the request's turn.
        """
        weight_us = cost_us / shares
        if weight_us <= BUDGET_US:
            return weight_us
        if self._claims:
            weight_us = min(weight_us, EXTRA_US / min(self._claims, EXTRA_SHARES))
        return min(weight_us, max(BUDGET_US, ROUND_US / self._all_shares()))

    def _reset_when_empty(self) -> None:
        """Reset the scheduler, because the queue has become empty, and complete a pending `drain`."""
        self._turns.clear()
        self._leaderless_since = inf
        self._budget_us = self._usual_budget_us()
        self._fill_after(TICK_S)
        if self._on_drained is not None:
            # Defer the call, because the last requests haven't reached the node yet.
            self._clock.callLater(0, self._on_drained)
            self._on_drained = None

    def schedule_fill(self) -> None:
        """
        Schedule `fill` for the end of this reactor turn, so that the requests that then fit are submitted together.
        """
        if not self._is_due:
            self._fill_after(0)

    def _fill_after(self, seconds: float) -> None:
        """Reschedule the next `fill` to run in `seconds`. If the queue is empty, only cancel the timer."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = self._clock.callLater(seconds, self.fill) if self.lines else None
        self._is_due = not seconds

    def fill(self) -> None:
        """Admit waiting requests, in fair order, until the budget is used up."""
        self._fill_after(TICK_S)
        self._expire()
        if self._stop_at < inf:
            self._refuse_beyond_stop()
        # Raise the budget with the backlog. Otherwise, work that bypasses the queue, here or on another server, would
        # leave the queued callers almost no time.
        self._budget_us = max(self._usual_budget_us(), int(1e6 * self.pace.share_of_backlog_s()))
        is_held = self.pace.are_commands_held()
        if is_held != self._is_held or len(self._turns) > 2 * len(self.lines) + 100:
            self._is_held = is_held
            self._turns.clear()
            for line in self.lines:
                self._reschedule(line)
        if self.pace.is_leaderless():
            return
        admitted: dict[Line, list[tuple[Ticket, int]]] = {}
        blocked = []
        while self._turns and self._has_capacity():
            turn = heappop(self._turns)
            if (line := turn[2]).turn is turn and line.is_blocked():
                blocked.append(line)
            elif line.turn is turn:
                self._take_turn(line, admitted.setdefault(line, []))
        for line in blocked:
            line.used_us = max(line.used_us, self._virtual_us)
            self._reschedule(line)
        for line, tickets in admitted.items():
            self._admit(line, tickets)

    def _usual_budget_us(self) -> int:
        return BUDGET_US + int(2e6 * self.pace.commit_s())

    def _has_capacity(self) -> bool:
        if self._is_held:
            return self.load_us[QUERIES] < self._budget_us or self.counts[QUERIES] < MIN_ADMITTED
        return sum(self.load_us) < self._budget_us or sum(self.counts) < MIN_ADMITTED

    def _take_turn(self, line: Line, admitted: list[tuple[Ticket, int]]) -> None:
        left_us = TURN_US
        shares = self._shares(line)
        while left_us > 0 and (key := line.next_key(self._is_held)) is not None and not line.is_blocked():
            line.newest_turns -= line.is_newest_next
            line.turns += 1
            ticket = line.tickets.pop(key)
            # Estimate as late as possible, since the request's method may have been measured for the first time while
            # it waited.
            cost_us = self._cost_us(line, ticket)
            admitted.append((ticket, cost_us))
            self.load_us[ticket.kind] += cost_us
            self.counts[ticket.kind] += 1
            left_us -= cost_us
            line.used_us += self._weight(shares, cost_us)
        # The global virtual time trails the lines' virtual times. So a caller that starts waiting now neither starves
        # the others, nor waits for a whole round of them.
        self._virtual_us += max(0.0, line.used_us - self._virtual_us) * shares / self._all_shares()
        self._reschedule(line)

    def _admit(self, line: Line, charged: list[tuple[Ticket, int]]) -> None:
        """Pass admitted requests to their client port, in groups of one kind that each get their own `Charge`."""
        first = group_us = 0
        for stop, (ticket, cost_us) in enumerate(charged, 1):
            group_us += cost_us
            is_last = stop == len(charged) or charged[stop][0].kind != ticket.kind
            if is_last or group_us >= self._budget_us / GROUPS:
                each_us, rest_us = divmod(group_us, stop - first)
                self.load_us[ticket.kind] -= rest_us
                charge = Charge(self, ticket.kind, each_us, stop - first)
                self._pass_to_port(line, [each for each, _ in charged[first:stop]], charge)
                first, group_us = stop, 0

    def _pass_to_port(self, line: Line, tickets: list[Ticket], charge: Charge) -> None:
        """Have the port submit a group of requests, adding their average queueing time to the latency metrics."""
        arrived_at = sum([each.arrived_at for each in tickets]) / len(tickets)
        self._meters.queued_s = max(0.0, self._clock.seconds() - arrived_at)
        try:
            line.admit([each.request for each in tickets], charge)
        finally:
            self._meters.queued_s = 0.0

    def _refuse_beyond_stop(self) -> None:
        """
        Refuse the requests that couldn't be answered before shutdown, so that their callers can try another server.
        """
        ahead_us = max(sum(self.load_us), 1e6 * self.backlog_s) + 1e6 * self.pace.commit_s()
        left_us = 1e6 * (self._stop_at - self._clock.seconds()) - ahead_us
        if self.pace.is_leaderless():
            left_us = -inf  # A server that is stopping doesn't wait for a new leader.
        for line in [*self.lines]:
            late = []
            for key, ticket in line.tickets.items():
                if (cost_us := self._cost_us(line, ticket)) <= left_us and not line.is_blocked():
                    left_us -= cost_us
                else:
                    late.append(key)
            self.refuse(line, late, Stopped("this server is stopping"))

    def _expire(self) -> None:
        """Refuse the requests that have waited too long for a leader."""
        if (refusal := self.pace.refusal()) is None:
            self._leaderless_since = inf
            return
        now = self._clock.seconds()
        self._leaderless_since = min(self._leaderless_since, now)
        if self._leaderless_since <= (late_at := now - self.pace.leader_wait_s):
            for line in [*self.lines]:
                if late := [key for key, ticket in line.tickets.items() if ticket.arrived_at <= late_at]:
                    self.refuse(line, late, refusal)
