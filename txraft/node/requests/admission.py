"""
The queue before the log, which keeps a busy server useful. It has no I/O.

The typed port, the HTTP port and a plugin's requests with a `timeout` (`timeouts`) share it.

Raft commits much faster than Python applies, and a committed entry can't be dropped or overtaken. So:

1. A server admits only a little work at a time, by the estimated time of the requests that it hasn't answered yet.
2. Callers take turns, by the time that they have used (weighted fair queueing). A cheap call of a quiet caller, such as
   the renewal of a lease, therefore goes first. A caller with several waiting requests gets a larger share of the time,
   since it may stand for many threads or HTTP clients. That slows down a busy caller, but doesn't delay a quiet one.
3. A request that its caller gives up is dropped from the queue.
4. For each request that is given up, one turn goes to the caller's newest request instead of its oldest. Otherwise,
   each request would be admitted just before its caller leaves.
5. While the last server with the old code passes its state on, commands wait here and queries pass them. When it gives
   up the leadership, the commands are refused, and their callers take them to its successor.

Times with `_us` are whole microseconds, so that their sums don't drift.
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
"""How much work may be admitted, in addition to twice the time to commit."""
MIN_ADMITTED = 2
"""So many requests are admitted however slow they are, so that one commits while the other runs."""
GROUPS = 3
"""A group is answered as a whole. So the budget is admitted in at least so many groups, or the machine would pause."""
ROUND_US = 2_000_000
"""A slow request waits for about this much work of other callers at most, although its fair turn would come later."""
TURN_US = 1000
"""A turn admits cheap requests until they take this long together."""
EXTRA_SHARES = 7
"""
A line has one share of the time, and claims another for each further request, up to this many.

If all lines together claim more, they divide these. So any number of batches delays a loop by only seven turns.
"""
EXTRA_US = 1_200_000
"""The extra shares delay each call of a loop by about this long at most, since seven slow turns outlast a timeout."""

REORDER_S = 1.0
"""
An ordered line keeps its order until its caller gives up a request that has waited for this long.

If that is a query, only queries lose their order.
"""
OLDEST_EVERY = 10
"""At least one turn in so many goes to the oldest request."""
GIVEN_UP_S = 0.2
"""A request that is given up sooner doesn't show that the server is too busy."""

TICK_S = 0.02
"""While requests wait, the queue looks this often whether there is a leader, and whether commands are held."""
STOP_SHARE = 0.9
"""A server that stops plans work for this share of `stop_timeout`. The rest is for errors of the estimates."""

QUERIES, COMMANDS = range(2)


class Busy(Overloaded):
    """A request was given up in the queue. Nothing was done."""

    bound, limit = "", 0  # No key sets this limit.

    def __init__(self, waited_s: float) -> None:
        why = f"the server has too much work, and this call has waited in its queue for {waited_s:.1f} s"
        Refusal.__init__(self, f"{why}; make fewer calls, or allow more time. `raftctl status` shows the load")


class Switching(Busy):
    """A command came while the cluster switched to changed code. Nothing was done."""

    def __init__(self) -> None:
        Refusal.__init__(self, "the cluster takes no commands while it switches to changed code; try again soon")


class CallTimes(Protocol):
    """How long the calls of a machine take."""

    def estimate_us(self, call: bytes) -> int:
        """Return the time of a command, a pack or a query."""

    def average_us(self, calls: list[bytes]) -> int:
        """Return the same for each of several calls, on average."""

    def busiest(self) -> str:
        """Return the name of the method that has lately taken most of the time, or an empty string."""


class _NoTimes:
    """Calls take no time, so none waits."""

    def estimate_us(self, call: bytes) -> int:
        return 0

    def average_us(self, calls: list[bytes]) -> int:
        return 0

    def busiest(self) -> str:
        return ""


class Charge(msgspec.Struct, eq=False):
    """The part of the budget that `count` admitted requests use."""

    admission: Admission
    kind: int
    each_us: int
    count: int

    def take_one(self) -> Charge:
        """Return a charge of its own for one of the requests."""
        if not self.count:
            return self
        self.count -= 1
        return Charge(self.admission, self.kind, self.each_us, 1)

    def release(self, count: int = 1) -> None:
        """So many of the requests are answered, or have moved to a child process. Further releases do nothing."""
        if self.count:
            self.count -= count
            admission = self.admission
            admission.load_us[self.kind] -= count * self.each_us
            admission.counts[self.kind] -= count
            if admission.lines:
                admission.go_on()


class Ticket(msgspec.Struct, eq=False):
    """
    A request in the queue. `request` is the port's own object for it.

    :ivar call: what the request's time is estimated from. For a port, that is the encoded call.
    :ivar kind: `QUERIES` or `COMMANDS`.
    """

    request: Any
    call: Any
    kind: int
    arrived_at: float


class Line:
    """
    The requests of one caller that wait, by the caller's own keys.

    :param admit: gives the node requests of one kind, and must release their charge.
    :param refuse: answers requests that were dropped.
    :param is_ordered: False if the requests don't come from one program.
    :param estimate_us: returns the time of a ticket's `call`. None: `Admission.times` knows it.
    :ivar used_us: the virtual time at which its next turn begins.
    :ivar turn: its entry in the heap of turns; None if it has none.
    :ivar claim: how many of the `EXTRA_SHARES` it asks for.
    :ivar may_reorder: whether a request that is given up earns the newest request a turn.
    :ivar may_reorder_commands: whether that turn may go to a command.
    :ivar newest_turns: how many turns are due to its newest requests.
    """

    def __init__(
        self,
        admit: Callable[[list[Any], Charge], None],
        refuse: Callable[[list[Any], Refusal], None],
        is_ordered: bool = True,
        estimate_us: Callable[[Any], int] | None = None,
    ) -> None:
        self.estimate_us = estimate_us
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
        """Return the key of the request whose turn it is, or None."""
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
    Decides when the requests of one server's callers reach the node. A port tries `enter`, and else calls `add`.

    :ivar is_used: whether any caller of this server uses the queue. If not, the status and the metrics omit it.
    :ivar times: a real server of a typed class sets this. A simulation may set times that repeat with its seed.
    :ivar load_us: the admitted work, by kind, like `counts`.
    :ivar free: the charge of requests that pass the queue, because their callers can't withdraw them or have left.
    :ivar lines: those with a request.
    :ivar given_up: how many requests were given up after they had waited, and `given_up_at` when the last one was.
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
        self._clock, self._pace = clock, pace
        self._meters = meters or Meters()
        self._budget_us = BUDGET_US
        self._claims = 0  # The sum of `Line.claim`.
        self._virtual_us = 0.0
        self._turns: list[tuple[float, int, Line]] = []  # A heap, by when the turn would end. Some entries are stale.
        self._arrivals = count()
        self._is_held = False
        self._hopeless_since = inf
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
        """For how long the oldest admitted request has waited for the state machine."""
        return self._pace.backlog_s()

    @property
    def is_switching(self) -> bool:
        """See `Pace.is_switching`."""
        return self._pace.is_switching()

    def busiest(self) -> str:
        """See `CallTimes`."""
        return self.times.busiest()

    def drain(self, timeout_s: float, then: Callable[[], None]) -> None:
        """The server stops. Admit in turn what it can answer in this time, refuse the rest, and call `then`."""
        if not self.lines:
            then()
            return
        self._stop_at = self._clock.seconds() + STOP_SHARE * timeout_s
        self._on_drained = then
        self.go_on()

    def refuse_all(self, refusal: Refusal) -> None:
        """The server has stopped answering. Drop and refuse all requests that wait."""
        for line in [*self.lines]:
            self.refuse(line, [*line.tickets], refusal)

    # -- what the ports do

    def enter(self, kind: int, each_us: int, count: int = 1) -> Charge | None:
        """Admit requests at once, and return their charge. Return None if they must wait."""
        load_us, counts = self.load_us, self.counts
        cost_us = count * each_us
        is_full = load_us[QUERIES] + load_us[COMMANDS] + cost_us > self._budget_us
        if self.lines or (is_full and sum(counts) + count > MIN_ADMITTED):
            return None
        if kind == COMMANDS and self._pace.is_switching():
            return None
        load_us[kind] += cost_us
        counts[kind] += count
        return Charge(self, kind, each_us, count)

    def add(self, line: Line, kind: int, requests: Iterable[tuple[Hashable, Any, Any]]) -> None:
        """Let requests wait. Each comes as its key in the line, the port's object, and `Ticket.call`."""
        now = self._clock.seconds()
        for key, request, call in requests:
            line.tickets[key] = Ticket(request, call, kind, now)
        if line not in self.lines:
            self.lines[line] = None
            line.may_reorder = line.may_reorder_commands = not line.is_ordered
            line.newest_turns = 0
        if line.turn is None:
            line.used_us = max(line.used_us, self._virtual_us)
            self._plan(line)
        self.go_on()

    def give_up(self, line: Line, keys: Iterable[Hashable]) -> None:
        """Drop and refuse the requests that still wait. Call this also for those that were admitted."""
        now, dropped, longest_s = self._clock.seconds(), [], 0.0
        for key in keys:
            if (ticket := line.tickets.pop(key, None)) is not None:
                dropped.append(ticket.request)
                longest_s = max(longest_s, waited_s := now - ticket.arrived_at)
                if waited_s >= REORDER_S:
                    line.may_reorder = True
                    line.may_reorder_commands |= ticket.kind == COMMANDS
                # Without a leader, or while commands are held, callers give up however little work there is.
                if waited_s >= GIVEN_UP_S and not (self._is_held or self._pace.lacks_leader()):
                    self.given_up, self.given_up_at = self.given_up + 1, now
            line.newest_turns += line.may_reorder
        self._plan(line)
        if dropped:
            line.refuse(dropped, Switching() if self.is_switching else Busy(longest_s))

    def admit_now(self, line: Line, keys: Iterable[Hashable]) -> None:
        """Admit these commands in this order, whatever the load. Their callers have left, and expect them to run."""
        if tickets := self._take_out(line, keys):
            self._pass_to_port(line, tickets, self.free)

    def refuse(self, line: Line, keys: Iterable[Hashable], refusal: Refusal) -> None:
        """Drop and refuse the requests that still wait, although their callers haven't given up."""
        if tickets := self._take_out(line, keys):
            line.refuse([each.request for each in tickets], refusal)

    def _take_out(self, line: Line, keys: Iterable[Hashable]) -> list[Ticket]:
        tickets = [line.tickets.pop(key) for key in keys if key in line.tickets]
        self._plan(line)
        return tickets

    # -- turns

    def _plan(self, line: Line) -> None:
        """Give a line its place among the turns, after a change of its requests."""
        line.turn = None
        claim = min(max(0, len(line.tickets) - 1), EXTRA_SHARES)
        self._claims += claim - line.claim
        line.claim = claim
        if not line.tickets:
            self.lines.pop(line, None)
            if not self.lines:
                self._rest()
        elif (key := line.next_key(self._is_held)) is not None:
            # A quiet caller waits only as long as among equals. It pays for its smaller share after its turn.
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
        """Return the virtual time that a request uses. Each other line may use as much before its turn."""
        weight_us = cost_us / shares
        if weight_us <= BUDGET_US:
            return weight_us
        if self._claims:
            weight_us = min(weight_us, EXTRA_US / min(self._claims, EXTRA_SHARES))
        return min(weight_us, max(BUDGET_US, ROUND_US / self._all_shares()))

    def _rest(self) -> None:
        """The queue is empty."""
        self._turns.clear()
        self._hopeless_since = inf
        self._budget_us = self._usual_budget_us()
        self._fill_after(TICK_S)
        if self._on_drained is not None:
            # Not at once, since the last requests have yet to reach the node.
            self._clock.callLater(0, self._on_drained)
            self._on_drained = None

    def go_on(self) -> None:
        """Admit further requests after this reactor turn, so that those for which it makes room travel together."""
        if not self._is_due:
            self._fill_after(0)

    def _fill_after(self, seconds: float) -> None:
        """Replace the timer. An empty queue needs none."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = self._clock.callLater(seconds, self.fill) if self.lines else None
        self._is_due = not seconds

    def fill(self) -> None:
        """Admit requests until the budget is used."""
        self._fill_after(TICK_S)
        self._expire()
        if self._stop_at < inf:
            self._refuse_beyond_stop()
        # Work that passes the queue, here or at another server, would otherwise leave these callers almost no time.
        self._budget_us = max(self._usual_budget_us(), int(1e6 * self._pace.share_of_backlog_s()))
        is_held = self._pace.are_commands_held()
        if is_held != self._is_held or len(self._turns) > 2 * len(self.lines) + 100:
            self._is_held = is_held
            self._turns.clear()
            for line in self.lines:
                self._plan(line)
        if self._pace.lacks_leader():
            return
        admitted: dict[Line, list[tuple[Ticket, int]]] = {}
        while self._turns and self._has_room():
            turn = heappop(self._turns)
            if (line := turn[2]).turn is turn:
                self._take_turn(line, admitted.setdefault(line, []))
        for line, tickets in admitted.items():
            self._admit(line, tickets)

    def _usual_budget_us(self) -> int:
        return BUDGET_US + int(2e6 * self._pace.commit_s())

    def _has_room(self) -> bool:
        if self._is_held:
            return self.load_us[QUERIES] < self._budget_us or self.counts[QUERIES] < MIN_ADMITTED
        return sum(self.load_us) < self._budget_us or sum(self.counts) < MIN_ADMITTED

    def _take_turn(self, line: Line, admitted: list[tuple[Ticket, int]]) -> None:
        left_us = TURN_US
        shares = self._shares(line)
        while left_us > 0 and (key := line.next_key(self._is_held)) is not None:
            line.newest_turns -= line.is_newest_next
            line.turns += 1
            ticket = line.tickets.pop(key)
            # Only now, since its method may have run for the first time while it waited.
            cost_us = self._cost_us(line, ticket)
            admitted.append((ticket, cost_us))
            self.load_us[ticket.kind] += cost_us
            self.counts[ticket.kind] += 1
            left_us -= cost_us
            line.used_us += self._weight(shares, cost_us)
        # The virtual time follows the lines without passing them. So a caller that begins to wait now neither starves
        # the others, nor waits for a whole round of them.
        self._virtual_us += max(0.0, line.used_us - self._virtual_us) * shares / self._all_shares()
        self._plan(line)

    def _admit(self, line: Line, charged: list[tuple[Ticket, int]]) -> None:
        """Pass requests to their port, in groups."""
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
        """Let the port submit a group. The node's histograms then include the group's average time in the queue."""
        arrived_at = sum([each.arrived_at for each in tickets]) / len(tickets)
        self._meters.queued_s = max(0.0, self._clock.seconds() - arrived_at)
        try:
            line.admit([each.request for each in tickets], charge)
        finally:
            self._meters.queued_s = 0.0

    def _refuse_beyond_stop(self) -> None:
        """Refuse the requests that would get no answer before the stop, so that their callers can go elsewhere."""
        ahead_us = max(sum(self.load_us), 1e6 * self.backlog_s) + 1e6 * self._pace.commit_s()
        left_us = 1e6 * (self._stop_at - self._clock.seconds()) - ahead_us
        if self._pace.lacks_leader():
            left_us = -inf  # A server that is stopping doesn't wait for a new leader.
        for line in [*self.lines]:
            late = []
            for key, ticket in line.tickets.items():
                if (cost_us := self._cost_us(line, ticket)) <= left_us:
                    left_us -= cost_us
                else:
                    late.append(key)
            self.refuse(line, late, Stopped("this server is stopping"))

    def _expire(self) -> None:
        """Refuse the requests that have waited too long for a leader."""
        if (refusal := self._pace.refusal()) is None:
            self._hopeless_since = inf
            return
        now = self._clock.seconds()
        self._hopeless_since = min(self._hopeless_since, now)
        if self._hopeless_since <= (late_at := now - self._pace.leader_wait_s):
            for line in [*self.lines]:
                if late := [key for key, ticket in line.tickets.items() if ticket.arrived_at <= late_at]:
                    self.refuse(line, late, refusal)
