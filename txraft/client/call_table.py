"""
All calls of one client, from their start to their outcome. There is no I/O here, and no choice of a server.

A call waits in a queue until the server has room for it, and is then in flight. After a lost connection or a refusal
for now, it returns to its queue. Commands belong to a session, so the cluster executes each of them once; see
docs/sessions.md. A query runs again each time, so `CallTable.abandon` limits how often moves repeat it.

A busy server lets requests wait in its own queue, see `txraft.frontend.admission`. A command must not stay there after
its caller has left, so the client *withdraws* it with `Forget`: when it is given up, shortly before its timeout, and
before a move. Only the server's refusal shows that it did nothing.
"""

from __future__ import annotations

import copy
import random
from collections import deque
from collections.abc import Callable, Container, Iterable
from heapq import heappop, heappush, heapreplace
from itertools import count, islice
from math import inf

import attrs

from txraft.client.calls import COMMAND, MAX_MARGIN_S, OPEN, QUERY, WATCH, Call, Margin, Narrow, Session, request_of
from txraft.client.packing import CallCosts, close_pack, exhaust, make_pack, must_unpack, rest_of, unpack
from txraft.client.server_choice import pause_s
from txraft.errors import (
    AnswerNotKept,
    CommandTooLarge,
    NotAllowed,
    OutcomeUnknown,
    ProtocolError,
    Refusal,
    SessionExpired,
    Unavailable,
)
from txraft.typed.calls import packs
from txraft.typed.calls.wire import (
    JOINABLE,
    MAX_JOINED_BYTES,
    MAX_PENDING,
    MAX_PENDING_BYTES,
    Cause,
    Command,
    Forget,
    Opened,
    Query,
    Reason,
    Refused,
    Reply,
    Result,
    Unchanged,
    Welcome,
    encode,
    encode_all,
)
from txraft.typed.model.numbering import Numbering, marked

_REPLIES: tuple[tuple[type[Reply], ...], ...] = (
    (Result, Refused),
    (Result, Refused),
    (Result, Refused, Unchanged),
    (Opened, Refused),
)
"""Which replies a call may get, by its kind."""

_NOT_AGAIN = (
    "no answer in time, and another server hasn't answered this query either. It isn't sent a third time, because a "
    "slow query would block each server in turn"
)


@attrs.define
class InFlight:
    """
    The calls that the present server has. Each connection begins with a new one.

    :ivar pending: the requests without an answer, except for watches.
    :ivar watches: the watches without a result.
    :ivar forgotten: the calls that are withdrawn, and whose `Forget` has yet to be sent.
    :ivar costs: None until the server allows packs.
    """

    pending: dict[int, Call] = attrs.field(factory=dict)
    pending_bytes: int = 0
    watches: dict[int, Call] = attrs.field(factory=dict)
    forgotten: list[Call] = attrs.field(factory=list)
    costs: CallCosts | None = None

    def add(self, call: Call) -> None:
        # A withdrawal belongs to one attempt. A late attempt runs only if the server has room for it at once.
        call.is_withdrawn = False
        if call.kind is WATCH:
            self.watches[call.id] = call
        else:
            self.pending[call.id] = call
            self.pending_bytes += len(call.body)
            if call.is_due or call.wanted < len(call.members):
                self.withdraw(call)

    def remove(self, call: Call) -> None:
        if call.kind is WATCH:
            del self.watches[call.id]
        else:
            del self.pending[call.id]
            self.pending_bytes -= len(call.body)

    def has_room(self, size: int) -> bool:
        is_full = len(self.pending) >= MAX_PENDING or self.pending_bytes + size > MAX_PENDING_BYTES
        return not (self.pending and is_full)

    def withdraw(self, call: Call) -> None:
        """Withdraw the present attempt of a call or a pack, if there is one."""
        if not call.is_withdrawn and (call.id in self.pending or call.id in self.watches):
            call.is_withdrawn = True
            self.forgotten.append(call)

    def take_forgets(self, is_leaving: bool) -> bytes:
        """
        Return the frames for the calls that were withdrawn since the last time.

        :param is_leaving: withdraw all commands, or the server would admit them at once when the connection ends.
        """
        for call in self.pending.values() if is_leaving else ():
            if call.kind is COMMAND and not call.is_goodbye:
                self.withdraw(call)
        forgotten, self.forgotten = self.forgotten, []
        return b"".join([encode(Forget(call.id, _cause_of(call, is_leaving))) for call in forgotten])


def _cause_of(call: Call, is_leaving: bool) -> Cause:
    if call.is_goodbye:
        return Cause.MUST_RUN
    if call.is_over or call.is_due:
        return Cause.GIVEN_UP
    if is_leaving:
        return Cause.MOVES
    # This is a pack, and only some of its callers have left. If it may be in the log, it can't be taken apart.
    return Cause.MUST_RUN if call.may_have_run else Cause.MOVES


def _is_better_apart(pack: Call, refused: Refused) -> bool:
    """Return whether to send the calls of a refused pack one by one, without a pause."""
    if refused.reason is Reason.OVERLOADED:
        # It was withdrawn for a caller that has left. Alone, the others can't lose their place in the queue again.
        return pack.wanted < len(pack.members)
    # They may be welcome, for example if the leader has a lower `max_command_bytes`.
    return refused.reason is Reason.REFUSED


class CallTable:
    """
    The calls without an outcome, and their session. `ClientProtocol` explains the arguments.

    :ivar by_id: all calls, the oldest first.
    :ivar commands: what to send next, like `queries`. Commands that have a place in the session come first.
    :ivar refused: what a server has refused for now. Call `retry` at the time `retry_at`.
    :ivar outcomes: those that the driver has yet to get, by the call's id.
    :ivar needs_leader: False until a call that isn't a stale query.
    :ivar problem: the last reason why calls got no answer, for the error of a timeout.
    :ivar why_closed: empty until `close`.
    :ivar numbering: a driver that has the machine's class replaces this.
    """

    def __init__(self, rng: random.Random, timeout_s: float) -> None:
        self.by_id: dict[int, Call] = {}
        self.commands: deque[Call] = deque()
        self.queries: deque[Call] = deque()
        self.in_flight = InFlight()
        self.refused: list[Call] = []
        self.retry_at = inf
        self.outcomes: list[tuple[int, bytes | Exception]] = []
        self.needs_leader = False
        self.problem = ""
        self.why_closed = ""
        self.numbering = Numbering()
        self._rng = rng
        self._timeout_s = float(timeout_s)
        self._margin = Margin()
        # A heap of when to check a call's deadline, with its id. Most calls end too soon to need a timer. So the calls
        # after `_planned_id` get theirs only at `_plan_at`, when the first of them may be due.
        self._timers: list[tuple[float, int]] = []
        self._planned_id = 0
        self._plan_at = inf
        self._ids = count(1)
        self._session: Session | None = None
        self._is_opening = False
        # The ids of the queries and watches that a move has repeated, until a server answers them.
        self._repeats: set[int] = set()
        # Until the next `Welcome`: the queries that a second server has left unanswered, with that server's address.
        self._suspects: dict[Call, str] = {}

    # -- what callers do

    def begin(
        self,
        kind: int,
        body: bytes,
        now: float,
        narrow: Narrow | None,
        seen: bytes = b"",
        max_age_ms: int = 0,
        timeout_s: float | None = None,
    ) -> int:
        """Begin a `COMMAND`, a `QUERY` or a `WATCH`, and return its id. See `ClientProtocol.command` and its kin."""
        call_id = next(self._ids)
        timeout_s = timeout_s or self._timeout_s
        deadline = now + timeout_s
        if deadline - MAX_MARGIN_S < self._plan_at:
            self._plan_at = deadline - MAX_MARGIN_S
        call = self.by_id[call_id] = Call(call_id, kind, body, deadline, seen, narrow, max_age_ms, timeout_s)
        if self.numbering.marks:
            call.mark = self.numbering.mark_of(body)
            call.body = marked(body, call.mark)
        if not max_age_ms:
            self.needs_leader = True
        if self.why_closed:
            self._stop_waiting(call, self.why_closed)
        else:
            (self.commands if kind is COMMAND else self.queries).append(call)
        return call_id

    def make_goodbye(self, call_id: int) -> None:
        """Never let a server drop this command, which has just begun."""
        if (call := self.by_id.get(call_id)) is not None and call.kind is COMMAND:
            call.is_goodbye = call.is_alone = True

    def note_due(self, call_id: int) -> None:
        """The timeout of a call is near. If it is a command, withdraw it, so that its caller learns whether it ran."""
        call = self.by_id.get(call_id)
        if call is None or call.kind is not COMMAND or call.is_due or call.is_goodbye:
            return
        call.is_due = call.is_alone = True
        sent = call.pack or call
        # The last call of a pack is usually due last, so this ends early for the others.
        if all(each.is_due or each.is_over for each in reversed(sent.members)):
            sent.is_due = True
            self.in_flight.withdraw(sent)

    def give_up(self, call_id: int) -> None:
        """Forget a call, if it isn't over. A command is withdrawn, but may still be executed."""
        if call_id in self.by_id:
            self._forget(self.by_id[call_id])

    def give_up_all_but(self, call_ids: Container[int]) -> None:
        """Forget the calls whose ids the driver never got, because an exception has interrupted it."""
        for call_id in [each for each in self.by_id if each not in call_ids]:
            self.give_up(call_id)

    def expire(self, call_id: int, why: str) -> None:
        """End a call before its timeout, if it isn't over. Its outcome is the error of a timeout, which says `why`."""
        if call_id in self.by_id:
            self._stop_waiting(self.by_id[call_id], why)

    def end_late(self, call_id: int, timeout_s: float, problem: str) -> None:
        """End a call that had a shorter timeout of its own. For a watch, that is no failure of the cluster."""
        if call_id in self.by_id and self.by_id[call_id].kind is WATCH:
            self._end(self.by_id[call_id], TimeoutError("the query hasn't had the result in time"))
        self.expire(call_id, f"no answer within {timeout_s:g} s; last problem: {problem}")

    def close(self, why: str) -> bytes:
        """
        End all calls, also later ones, with an error that says `why`. A script may send commands, and exit.

        Return the last frames for the server: the wanted calls of withdrawn packs, whose refusals will come too late.
        """
        self.why_closed = why
        frames = []
        for call in self.in_flight.pending.values():
            call.is_withdrawn = True
            if call.wanted < len(call.members) and not (call.may_have_run or call.is_due):
                frames.append(encode(rest_of(call, next(self._ids))))
        for call in list(self.by_id.values()):
            self._stop_waiting(call, why)
        return b"".join(frames)

    # -- sending

    def requests(self, welcome: Welcome, is_leaving: bool) -> list[bytes]:
        """
        Return the frames with all calls for which there is room. Call this only if a queue has a call.

        :param is_leaving: whether the client only waits for its last answers, and then moves to another server.
        """
        if self.commands and self._session is None and not self._is_opening and not welcome.no_commands:
            self._is_opening = True
            self.queries.append(Call(next(self._ids), OPEN, b"", inf))
        queue = self.commands or self.queries
        if len(self.commands) + len(self.queries) > 1 or self.in_flight.pending or queue[0].members:
            return [] if is_leaving else self._many_requests(welcome)
        # The same, more quickly, for a client that makes one call at a time.
        if not self._prepare(queue[0], welcome) or (call := queue.popleft()).is_over:
            return []
        self.in_flight.add(call)
        return [encode(request_of(call, call.session.lowest if call.session else 0, welcome))]

    def _many_requests(self, welcome: Welcome) -> list[bytes]:
        """
        Do what `requests` does, for any number of calls.

        If the oldest call has no room, the others wait, too. Otherwise, a client that always has more queries would
        never send a command.
        """
        in_flight = self.in_flight
        frames: list[bytes] = []
        together: list[Command | Query] = []
        lowest = self._session.lowest if self._session is not None else 0
        queues = self.queries, self.commands
        if self.queries and self.commands and self.commands[0].id < self.queries[0].id:
            queues = queues[::-1]
        for queue in queues:
            while queue and in_flight.has_room(len((call := queue[0]).body)):
                if call.members and must_unpack(call, welcome):
                    self._send_again(unpack(queue.popleft()))
                    continue
                if len(queue) > 1 and in_flight.costs is not None and queue is self.commands:
                    call = self._pack_first(in_flight.costs, welcome)
                if not self._prepare(call, welcome):
                    break
                queue.popleft()
                if call.is_over:
                    continue
                in_flight.add(call)
                request = request_of(call, lowest, welcome)
                if welcome.joins and isinstance(request, JOINABLE):
                    together.append(request)
                else:
                    frames.append(encode(request))
            else:
                if queue:
                    break
        if len(together) == 1:
            frames.append(encode(together[0]))
        elif together:
            size = sum([len(request.body) for request in together])
            frames.append(encode_all(together, size, min(MAX_JOINED_BYTES, welcome.max_command_bytes)))
        return frames

    def _pack_first(self, costs: CallCosts, welcome: Welcome) -> Call:
        """Replace the first commands that wait by a pack, if at least two fit into one. Return the first command."""
        queue, session = self.commands, self._session
        if session is None or welcome.no_commands:
            return queue[0]
        free_bytes = MAX_PENDING_BYTES - self.in_flight.pending_bytes
        max_bytes = min(packs.MAX_PACK_BYTES, welcome.max_command_bytes, free_bytes)
        max_calls = max(0, min(packs.MAX_PACK_CALLS, session.room))
        members = costs.first_of(islice(queue, max_calls), max_bytes, queue[0].timeout_s)
        if len(members) < 2:
            return queue[0]
        pack = make_pack(next(self._ids), members)
        for _ in members:
            queue.popleft()
        queue.appendleft(pack)
        return pack

    def _prepare(self, call: Call, welcome: Welcome) -> bool:
        """Return False if the call must wait. Ends the call if it can't be sent at all."""
        if call.is_over:
            return True
        if call.kind is OPEN:
            # No caller waits for it. If the user has lost the right since its first attempt, the commands fail below.
            if welcome.no_commands:
                call.is_over, self._is_opening = True, False
            return True
        if refusal := welcome.no_commands if call.kind is COMMAND else welcome.no_queries:
            self._fail(call, NotAllowed(refusal))
            return True
        if len(call.body) > welcome.max_command_bytes:
            self._fail(call, CommandTooLarge(len(call.body), "max_command_bytes", welcome.max_command_bytes))
            return True
        if call.kind is not COMMAND:
            return True
        if self._session is None:
            return False
        if call.session is not self._session and call.may_have_run:
            self._fail(call, SessionExpired(call.session.id if call.session else ""))
            return True
        return call.session is self._session or self._session.add(call)

    # -- replies

    def take(self, reply: Result | Refused | Unchanged | Opened, now: float) -> None:
        """
        Take the server's reply to a request. After `Reason.NOT_LEADER`, the client must leave that server.

        :raises ProtocolError: the reply fits no request.
        """
        in_flight = self.in_flight
        call = in_flight.pending.get(reply.id) or in_flight.watches.get(reply.id)
        if call is None or type(reply) not in _REPLIES[call.kind]:
            raise ProtocolError(f"unexpected {type(reply).__name__} for request {reply.id}")
        if isinstance(reply, Result):
            if call.members:
                self._take_outcomes(call, packs.outcomes_in(reply.outcome))
                in_flight.remove(call)
                return
            in_flight.remove(call)
            if not (reply.methods and self._send_narrowed(call, reply, now)):
                self._end(call, reply.outcome)
        elif isinstance(reply, Refused):
            in_flight.remove(call)
            self._unconfirm(call, now)
            self._take_refusal(call, reply, now)
        elif isinstance(reply, Unchanged):
            call.is_unchanged = True
            self._repeats.discard(call.id)
        else:
            in_flight.remove(call)
            self._session = Session(reply.session, reply.window)
            self._is_opening = False

    def _take_outcomes(self, pack: Call, outcomes: list[bytes]) -> None:
        """Give each call of a pack its outcome."""
        members = pack.members
        if len(outcomes) != len(members):
            raise ProtocolError(f"{len(outcomes)} outcomes for the {len(members)} calls of request {pack.id}")
        close_pack(pack)
        # Results begin with `=` and exceptions with `!`, which both sort before the other kinds.
        if pack.wanted == len(members) and max(outcomes) < b"?":
            ids = [call.id for call in members]
            self.outcomes += zip(ids, outcomes, strict=True)
            exhaust(map(self.by_id.pop, ids))
            return
        for call, outcome in zip(members, outcomes, strict=True):
            call.pack = None
            if outcome.startswith(b"?"):
                # It did nothing. Alone, it gets the advice and the methods that a narrower call needs.
                call.is_alone = True
            elif outcome.startswith(packs.NOT_KEPT):
                self._end(call, AnswerNotKept(outcome[1:].decode(errors="replace")))
            else:
                self._end(call, outcome)
        self._send_again(members)

    def _send_narrowed(self, call: Call, refusal: Result, now: float) -> bool:
        """Send a call again that the active version has refused. Return False if that version has no such call."""
        narrow, call.narrow = call.narrow, None
        plain = marked(call.body, call.mark)
        if call.is_over or not self.numbering.learn(plain, refusal.version, refusal.marks or {}):
            return False
        mark, body = self.numbering.mark_of(plain), narrow(plain, refusal.methods) if narrow is not None else b""
        if not body and mark == call.mark:
            return False
        body, call.mark = marked(body or plain, mark), mark
        # This is another command, so it needs another sequence. The first one did nothing.
        if call.session is not None:
            call.session.unanswered.pop(call.sequence, None)
        call.body, call.session, call.may_have_run = body, None, False
        self._unconfirm(call, now)
        self._send_again([call])
        return True

    def _take_refusal(self, call: Call, refused: Refused, now: float) -> None:
        if refused.reason is Reason.NOT_LEADER:
            return  # `send_all_again` follows.
        if refused.reason is Reason.RESULT_LOST and call.kind is not OPEN:
            self._end(call, AnswerNotKept(refused.text))
        elif refused.reason is Reason.OVERLOADED and call.is_due:
            self._margin.overloaded_at = now
            self._fail(call, Unavailable(refused.text))
        elif call.members and not call.may_have_run and _is_better_apart(call, refused):
            members = unpack(call)
            for member in members:
                member.is_alone = True
            self._send_again(members)
        elif refused.reason is Reason.REFUSED and call.kind is not OPEN:
            self._fail(call, Refusal(refused.text))
        else:
            if refused.reason is Reason.SESSION_EXPIRED and call.session is self._session:
                self._session = None
            call.may_have_run |= refused.reason is Reason.OUTCOME_UNKNOWN
            self.problem = refused.text
            if not self.refused:
                self.retry_at = now + pause_s(self._rng, call.refusals)
            call.refusals += 1
            self.refused.append(call)

    # -- sending again

    def retry(self) -> None:
        """Send the calls again that a server has refused for now."""
        refused, self.refused, self.retry_at = self.refused, [], inf
        self._send_again(refused)

    def send_all_again(self, now: float) -> None:
        """The connection has ended. The next server gets all calls that have no outcome."""
        for call in self.in_flight.pending.values():
            call.may_have_run = True
        for call in self.in_flight.watches.values():
            self._unconfirm(call, now)
        self.in_flight = InFlight()
        self._is_opening = False
        self.commands.clear()
        self.queries.clear()
        self.refused, self.retry_at = [], inf
        self._send_again(self.by_id.values())

    def _send_again(self, calls: Iterable[Call]) -> None:
        """Put calls back into the queues."""
        again = dict.fromkeys(call.pack or call for call in calls if not call.is_over)
        self.queries.extend(call for call in again if call.kind is not COMMAND)
        commands = [*(call for call in again if call.kind is COMMAND), *self.commands]
        # A new command may have to wait until one of the others has its result.
        commands.sort(key=lambda call: call.session is None or call.session is not self._session)
        # The same queue, since `_many_requests` may be emptying it.
        self.commands.clear()
        self.commands += commands

    # -- a query that may block its server

    def abandon(self, address: str) -> None:
        """
        Prepare a move: the client's own decision to leave this server, because it is silent or another one is better.

        The server may be running a slow query, which would then stall each further server, too. The client can't tell
        which query that is, so a move repeats each query only once. While a server has such a query:

        - The client doesn't move early. Only a timeout of the connection makes it leave.
        - It even stays longer if nothing else waits, because only this server can still answer.
        - If it leaves for the sake of other calls, the query fails, unless a slow command explains the silence. The
          next server knows that, since each server runs all commands. See `judge_suspects`.

        Only the first point holds for a watch, which must outlive any number of failed servers. After a lost connection
        or a refusal, all calls are sent again.
        """
        for call in [*self.in_flight.pending.values(), *self.in_flight.watches.values()]:
            if call.kind is QUERY and call.id in self._repeats:
                self._suspects[call] = address
            elif call.kind in (QUERY, WATCH) and not call.is_over:
                self._repeats.add(call.id)

    def judge_suspects(self, welcome: Welcome) -> None:
        """Fail the queries that may have blocked two servers, before the server that has just greeted gets them."""
        if not welcome.was_stalled:
            for call, address in self._suspects.items():
                self._end(call, Unavailable(f"{address}: {_NOT_AGAIN}"))
        self._suspects.clear()

    @property
    def forbids_early_move(self) -> bool:
        """Whether the server has a query or a watch that a move has repeated."""
        in_flight, repeats = self.in_flight, self._repeats
        return not (in_flight.pending.keys().isdisjoint(repeats) and in_flight.watches.keys().isdisjoint(repeats))

    @property
    def forbids_timeout(self) -> bool:
        """Whether the server has a query that a move has repeated, and the client has no other kind of call."""
        calls = self.by_id.values()
        return self.forbids_early_move and all(call.kind is QUERY and call.id in self._repeats for call in calls)

    # -- deadlines and outcomes

    def end_late_calls(self, now: float, problem: Callable[[], str]) -> float:
        """End the calls whose deadline has passed, and return when to call this again. Errors quote `problem`."""
        if now >= self._plan_at:
            self._plan_timers()
        timers = self._timers
        # A timer stays in the heap during its check, so that Ctrl-C can't lose it.
        while timers:
            check_at, call_id = timers[0]
            if call_id not in self.by_id:
                heappop(timers)
            elif check_at > now:
                return min(check_at, self._plan_at)
            else:
                heapreplace(timers, (self._check_deadline(self.by_id[call_id], now, problem), call_id))
        return self._plan_at

    def _plan_timers(self) -> None:
        """Give the new calls their timers, and drop those of ended calls if they are the majority."""
        if len(self._timers) > 2 * len(self.by_id):
            self._timers = sorted(timer for timer in self._timers if timer[1] in self.by_id)
        for call in reversed(self.by_id.values()):
            if call.id <= self._planned_id:
                break
            heappush(self._timers, (call.deadline - MAX_MARGIN_S, call.id))
        self._planned_id = next(reversed(self.by_id), 0)
        self._plan_at = inf

    def _check_deadline(self, call: Call, now: float, problem: Callable[[], str]) -> float:
        """Withdraw a command whose deadline is near, or end a call that is late. Return when to check it again."""
        if now < (due_at := call.deadline - self._margin.seconds(call.timeout_s, now)):
            return due_at
        if now < call.deadline:
            self.note_due(call.id)
        elif call.is_unchanged:
            call.deadline = now + call.timeout_s
        else:
            if call.is_due and (call.pack or call).id in self.in_flight.pending:
                self._margin.widen(call.timeout_s, now)
            self._stop_waiting(call, f"no answer within {call.timeout_s:g} s; last problem: {problem()}")
        return call.deadline

    def _unconfirm(self, call: Call, now: float) -> None:
        """The server doesn't watch this call any more. Its deadline counts from now on."""
        if call.is_unchanged and not call.is_over:
            call.deadline = now + call.timeout_s
        call.is_unchanged = False

    def _stop_waiting(self, call: Call, why: str) -> None:
        sent = call.pack or call
        if sent.may_have_run or sent.id in self.in_flight.pending:
            call.may_have_run = True
        self._fail(call, Unavailable(why))

    def _fail(self, call: Call, error: Refusal) -> None:
        """End a call of which the last attempt did nothing. An earlier attempt may still be carried out."""
        is_unknown = call.may_have_run and call.kind is COMMAND
        self._end(call, OutcomeUnknown(0, str(error)) if is_unknown else error)

    def _end(self, call: Call, outcome: bytes | Exception) -> None:
        if call.members:
            for member in unpack(call):
                # Each caller raises its own, or the tracebacks would add up.
                self._end(member, copy.copy(outcome))
        elif not call.is_over:
            self._forget(call)
            self.outcomes.append((call.id, outcome))

    def _forget(self, call: Call) -> None:
        del self.by_id[call.id]
        call.is_over = True
        self._repeats.discard(call.id)
        sent = call.pack or call
        if sent.id in self.in_flight.pending or call.kind is WATCH:
            self.in_flight.withdraw(sent)
        if call.session is not None:
            call.session.unanswered.pop(call.sequence, None)
        elif call.pack is not None:
            call.pack.wanted -= 1
            if not call.pack.wanted:
                close_pack(call.pack)
