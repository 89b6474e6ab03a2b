"""
Track all calls of one client, from their start to their outcome. This module does no I/O and doesn't choose servers.

A call waits in a queue until the server has capacity for it, and is then in flight. After a lost connection or a
transient refusal, it returns to its queue. Commands belong to a session, so the cluster executes each only once; see
docs/sessions.md. A query runs again whenever it is resent, so `CallTable.abandon` limits how often a move to another
server repeats it.

A busy server holds requests in its own queue; see `txraft.frontend.admission`. A command must not stay there after its
caller has stopped waiting, so the client *withdraws* it by sending `Forget`: when the caller gives up, shortly before
the timeout, and before moving to another server. Only the server's refusal proves that a withdrawn command wasn't
executed.
"""

from __future__ import annotations

import copy
import logging
import random
from collections import deque
from collections.abc import Callable, Container, Iterable
from heapq import heappop, heappush, heapreplace
from itertools import count, islice
from math import inf

import attrs

from txraft.client.calls import (
    COMMAND,
    MAX_MARGIN_S,
    OPEN,
    QUERY,
    WATCH,
    Margin,
    Narrow,
    PendingCall,
    Session,
    request_of,
)
from txraft.client.packing import CallCosts, close_pack, exhaust, make_pack, must_unpack, rest_of, unpack
from txraft.client.server_choice import MAX_PAUSE_S, pause_s
from txraft.errors import (
    AnswerNotKept,
    CommandTooLarge,
    KeyReused,
    NotAllowed,
    OutcomeUnknown,
    ProtocolError,
    Refusal,
    SessionExpired,
    TooManyKeys,
    Unavailable,
    UpgradePending,
    ValidationError,
)
from txraft.typed.calls import packs
from txraft.typed.calls.methods import name_of_call
from txraft.typed.calls.wire import (
    JOINABLE,
    MAX_JOINED_BYTES,
    MAX_PENDING,
    MAX_PENDING_BYTES,
    NO_KEYS,
    Cause,
    Command,
    Forget,
    Key,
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
from txraft.typed.model.numbering import SUSPECT, Numbering, compared_methods, marked, moved_methods

_REPLIES: tuple[tuple[type[Reply], ...], ...] = (
    (Result, Refused),
    (Result, Refused),
    (Result, Refused, Unchanged),
    (Opened, Refused),
)
"""The reply types that are valid for a call, indexed by its kind."""

_ERRORS = {Reason.NOT_ALLOWED: NotAllowed, Reason.UPGRADE_PENDING: UpgradePending}

_NOT_AGAIN = (
    "no answer in time, and another server hasn't answered this query either. It isn't sent a third time, because a "
    "slow query would block each server in turn"
)

_KEY_TOO_OLD = "the call isn't retried, because its key may expire first; raise the servers' idempotency_age"

_log = logging.getLogger("txraft.client")


@attrs.define
class InFlight:
    """
    The calls that have been sent to the current server. Each connection starts with a new instance.

    :ivar pending: the unanswered requests, except for watches.
    :ivar watches: the watches that are waiting for a result.
    :ivar forgotten: the withdrawn calls whose `Forget` hasn't been sent yet.
    :ivar costs: the server's estimates of how long calls take; None until the server allows packs.
    :ivar marks: the mark for each method's calls to this server; see `txraft.typed.model.numbering`.
    :ivar moved: the methods in which a value has moved, according to the server's last `Welcome`. See
        `moved_methods`. `active_marks` has the marks in that `Welcome`.
    """

    pending: dict[int, PendingCall] = attrs.field(factory=dict)
    pending_bytes: int = 0
    watches: dict[int, PendingCall] = attrs.field(factory=dict)
    forgotten: list[PendingCall] = attrs.field(factory=list)
    costs: CallCosts | None = None
    marks: dict[str, int] = attrs.field(factory=dict)
    moved: dict[str, str] = attrs.field(factory=dict)
    active_marks: dict[str, int] = attrs.field(factory=dict)

    def add(self, call: PendingCall) -> None:
        # A withdrawal applies to one attempt only. An attempt near its deadline is withdrawn immediately, so it runs
        # only if the server can admit it without queueing.
        call.is_withdrawn = False
        if call.kind is WATCH:
            self.watches[call.id] = call
        else:
            self.pending[call.id] = call
            self.pending_bytes += len(call.body)
            if call.is_due or call.wanted < len(call.members):
                self.withdraw(call)

    def remove(self, call: PendingCall) -> None:
        if call.kind is WATCH:
            del self.watches[call.id]
        else:
            del self.pending[call.id]
            self.pending_bytes -= len(call.body)

    def has_room(self, size: int) -> bool:
        is_full = len(self.pending) >= MAX_PENDING or self.pending_bytes + size > MAX_PENDING_BYTES
        return not (self.pending and is_full)

    def withdraw(self, call: PendingCall) -> None:
        """
        Withdraw a call or pack: queue a `Forget` message, which asks the server to drop it. Do nothing if it isn't in
        flight, or is already withdrawn.
        """
        if not call.is_withdrawn and (call.id in self.pending or call.id in self.watches):
            call.is_withdrawn = True
            self.forgotten.append(call)

    def take_forgets(self, is_leaving: bool) -> bytes:
        """
        Return the encoded `Forget` frames for the calls withdrawn since this was last called.

        :param is_leaving: first withdraw all commands, because the server would otherwise admit them immediately when
            the connection closes.
        """
        for call in self.pending.values() if is_leaving else ():
            if call.kind is COMMAND and not call.is_goodbye:
                self.withdraw(call)
        forgotten, self.forgotten = self.forgotten, []
        return b"".join([encode(Forget(call.id, _cause_of(call, is_leaving))) for call in forgotten])


def _cause_of(call: PendingCall, is_leaving: bool) -> Cause:
    if call.is_goodbye:
        return Cause.MUST_RUN
    if call.is_over or call.is_due:
        return Cause.GIVEN_UP
    if is_leaving:
        return Cause.MOVES
    # This is a pack of which only some callers have given up. If it may be in the log, it can't be split.
    return Cause.MUST_RUN if call.may_have_run else Cause.MOVES


def _should_split(pack: PendingCall, refused: Refused) -> bool:
    """Return whether to resend the calls of a refused pack individually and immediately."""
    if refused.reason is Reason.OVERLOADED:
        # The pack was withdrawn because one caller gave up. Sent alone, the others can't lose their place again.
        return pack.wanted < len(pack.members)
    # The individual calls may be accepted, for example if the leader has a lower `max_command_bytes`.
    return refused.reason is Reason.REFUSED


def _not_readable(refusal: bytes) -> AnswerNotKept:
    # `UpgradePending` would suggest that the command can be sent again with a new key.
    return AnswerNotKept(f"a command with this key was executed, but this time {refusal[1:].decode()}")


class CallTable:
    """
    A client's unfinished calls, and their session. `ClientProtocol` explains the arguments.

    :ivar by_id: all unfinished calls, oldest first.
    :ivar commands: the commands waiting to be sent; `queries` holds the other calls. Commands that already have a
        sequence number in the session come first.
    :ivar refused: the calls that a server has refused transiently. Call `retry` at the time `retry_at`.
    :ivar outcomes: the (call id, outcome) pairs that haven't been delivered to the driver yet.
    :ivar needs_leader: False as long as the client has made only stale queries.
    :ivar problem: the most recent reason why calls got no answer, which timeout errors quote.
    :ivar why_closed: the reason passed to `close`; empty until then.
    :ivar numbering: replaced by a driver that has the machine's class. See `txraft.typed.model.numbering`.
    """

    def __init__(self, rng: random.Random, timeout_s: float) -> None:
        self.by_id: dict[int, PendingCall] = {}
        self.commands: deque[PendingCall] = deque()
        self.queries: deque[PendingCall] = deque()
        self.in_flight = InFlight()
        self.refused: list[PendingCall] = []
        self.retry_at = inf
        self.outcomes: list[tuple[int, bytes | Exception]] = []
        self.needs_leader = False
        self.problem = ""
        self.why_closed = ""
        self.numbering = Numbering()
        self._rng = rng
        self._timeout_s = float(timeout_s)
        self._margin = Margin()
        # A heap of (time to check the deadline, call id). Most calls finish too soon to need a timer, so calls with ids
        # above `_planned_id` get theirs only at `_plan_at`, the earliest time at which one of them may be due.
        self._timers: list[tuple[float, int]] = []
        self._planned_id = 0
        self._plan_at = inf
        self._ids = count(1)
        self._session: Session | None = None
        self._is_opening = False
        # The ids of the unanswered queries and watches that were resent after a move to another server.
        self._repeats: set[int] = set()
        # The queries that a second server also left unanswered, with that server's address. Kept until the next
        # `Welcome`.
        self._suspects: dict[PendingCall, str] = {}

    # -- starting and ending calls

    def begin(
        self,
        kind: int,
        body: bytes,
        now: float,
        narrow: Narrow | None,
        seen: bytes = b"",
        max_age_ms: int = 0,
        timeout_s: float | None = None,
        name: str = "",
        key: Key | None = None,
    ) -> int:
        """
        Start a `COMMAND`, `QUERY` or `WATCH`, and return its id. See `ClientProtocol.command`, `query` and `watch`.

        :param max_age_ms: if not 0, the connected server answers the query from its own state. A client that makes only
            such calls stays with its current server until that server refuses a call.
        :param name: the method's full name, which saves decoding it from `body`.
        """
        call_id = next(self._ids)
        timeout_s = timeout_s or self._timeout_s
        deadline = now + timeout_s
        if deadline - MAX_MARGIN_S < self._plan_at:
            self._plan_at = deadline - MAX_MARGIN_S
        call = self.by_id[call_id] = PendingCall(call_id, kind, body, deadline, seen, narrow, max_age_ms, timeout_s)
        if key is not None:
            call.key, call.began, call.is_alone = key, now, True
        if (marks := self.in_flight.marks) and (mark := marks.get(name or name_of_call(body))):
            call.body, call.mark = marked(body, mark), mark
        if not max_age_ms:
            self.needs_leader = True
        if self.why_closed:
            self._stop_waiting(call, self.why_closed)
        else:
            (self.commands if kind is COMMAND else self.queries).append(call)
        return call_id

    def make_goodbye(self, call_id: int) -> None:
        """
        Mark a newly started command as one that a busy server must run even if its caller stops waiting. See `Goodbye`.
        """
        if (call := self.by_id.get(call_id)) is not None and call.kind is COMMAND:
            call.is_goodbye = call.is_alone = True

    def note_due(self, call_id: int) -> None:
        """
        Handle a call that is about to time out. If it is a command, ask the server to drop it from its queue, so that
        the reply tells the caller whether it ran.
        """
        call = self.by_id.get(call_id)
        if call is None or call.kind is not COMMAND or call.is_due or call.is_goodbye:
            return
        call.is_due = call.is_alone = True
        sent = call.pack or call
        # A pack's last call is usually due last, so iterating in reverse exits early for the other calls.
        if all(each.is_due or each.is_over for each in reversed(sent.members)):
            sent.is_due = True
            self.in_flight.withdraw(sent)

    def give_up(self, call_id: int) -> None:
        """Drop an unfinished call without delivering an outcome. A command is withdrawn, but may still be executed."""
        if call_id in self.by_id:
            self._forget(self.by_id[call_id])

    def give_up_all_but(self, call_ids: Container[int]) -> None:
        """Give up all calls except `call_ids`. This cleans up calls whose ids an interrupted driver never recorded."""
        for call_id in [each for each in self.by_id if each not in call_ids]:
            self.give_up(call_id)

    def expire(self, call_id: int, why: str) -> None:
        """Fail an unfinished call now, as if it had timed out, with the message `why`."""
        if call_id in self.by_id:
            self._stop_waiting(self.by_id[call_id], why)

    def end_late(self, call_id: int, timeout_s: float, problem: str) -> None:
        """
        Fail a call whose own, shorter timeout has expired.

        A watch fails with `TimeoutError` instead of `Unavailable`, because an unchanged result isn't a cluster failure.
        """
        if call_id in self.by_id and self.by_id[call_id].kind is WATCH:
            self._end(self.by_id[call_id], TimeoutError("the query didn't return the awaited result in time"))
        self.expire(call_id, f"no answer within {timeout_s:g} s; last problem: {problem}")

    def close(self, why: str) -> bytes:
        """
        Fail all current and future calls with the message `why`, and return the final frames to send to the server.

        A script may send commands and exit without waiting for them. So the frames resend the calls of withdrawn packs
        that were still wanted, because the refusals of those packs will arrive too late for a retry.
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

    def requests(self, welcome: Welcome, is_leaving: bool, now: float) -> list[bytes]:
        """
        Dequeue as many calls as may be in flight, and return their frames. Call this only if a queue isn't empty.

        :param is_leaving: whether the client is only waiting for outstanding answers before it moves to another server.
        """
        if self.commands and self._session is None and not self._is_opening and not welcome.no_commands:
            self._is_opening = True
            self.queries.append(PendingCall(next(self._ids), OPEN, b"", inf))
        queue = self.commands or self.queries
        if len(self.commands) + len(self.queries) > 1 or self.in_flight.pending or queue[0].members:
            return [] if is_leaving else self._many_requests(welcome, now)
        # The fast path of `_many_requests`, for a client that makes one call at a time.
        if not self._prepare(queue[0], welcome, now) or (call := queue.popleft()).is_over:
            return []
        self.in_flight.add(call)
        return [encode(request_of(call, call.session.lowest if call.session else 0, welcome))]

    def _many_requests(self, welcome: Welcome, now: float) -> list[bytes]:
        """
        The general case of `requests`, for any number of queued calls.

        If there is no capacity for the oldest call, the others wait too. Otherwise, a steady stream of queries would
        starve the commands.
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
                if not self._prepare(call, welcome, now):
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

    def _pack_first(self, costs: CallCosts, welcome: Welcome) -> PendingCall:
        """Combine the commands at the head of the queue into a pack, if at least two fit. Return the new head."""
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

    def _prepare(self, call: PendingCall, welcome: Welcome, now: float) -> bool:
        """
        Prepare a call for sending, and assign a command its sequence number. Return False if the call must wait.

        A call that can't be sent at all is failed, and True is returned so that the caller dequeues it.
        """
        if call.is_over:
            return True
        if call.kind is OPEN:
            # No caller waits for an OPEN. If the user may no longer write, drop it; the commands then fail below.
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
        if call.key is not None:
            if not welcome.key_age_ms:
                self._fail(call, UpgradePending(NO_KEYS.format(welcome.address)))
            elif call.may_have_run and now - call.began > welcome.key_age_ms / 1000 / 2:
                # The other half is a margin for the time until the retry is applied.
                self._end(call, OutcomeUnknown(0, _KEY_TOO_OLD))
            return True
        if call.session is not self._session and call.may_have_run:
            self._fail(call, SessionExpired(call.session.id if call.session else ""))
            return True
        return call.session is self._session or self._session.add(call)

    # -- replies

    def take(self, reply: Result | Refused | Unchanged | Opened, now: float) -> None:
        """
        Process the server's reply to a request. After `Reason.NOT_LEADER`, the client must disconnect from that server.

        :raises ProtocolError: the reply doesn't match any request.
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
            if not (reply.methods and (self._send_narrowed(call, reply, now) or self._await_switch(call, reply, now))):
                self._end(call, _not_readable(reply.outcome) if reply.has_run else reply.outcome)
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

    def _take_outcomes(self, pack: PendingCall, outcomes: list[bytes]) -> None:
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
                # This call wasn't executed. If resent alone, its refusal includes the advice and the methods needed to
                # narrow it.
                call.is_alone = True
            elif outcome.startswith(packs.NOT_KEPT):
                self._end(call, AnswerNotKept(outcome[1:].decode(errors="replace")))
            else:
                self._end(call, outcome)
        self._send_again(members)

    def _send_narrowed(self, call: PendingCall, refusal: Result, now: float) -> bool:
        """
        Re-encode a call for the active version of the class, which has rejected its original form, and queue it again.

        Return False if the call can't be expressed in that version. If a type is the cause, the refusal then names it.
        """
        narrow, call.narrow = call.narrow, None
        plain, name = marked(call.body, call.mark), name_of_call(call.body)
        if move := moved_methods(self.numbering.machine, refusal.meanings).get(name):
            refusal.outcome = f"?{name} wasn't called: {move}. Use the servers' class, or deploy yours there".encode()
            return False
        if call.is_over or not self.numbering.learn(plain, refusal.version, refusal.marks or {}, refusal.meanings):
            return False
        mark, body = self.numbering.mark_of(plain), narrow(plain, refusal.methods) if narrow is not None else b""
        if name not in self.in_flight.moved:
            self.in_flight.marks[name] = mark
        if not body and mark == call.mark:
            return False
        body, call.mark = marked(body or plain, mark), mark
        # This is now a different command, so it needs a new sequence number. The original wasn't executed.
        if call.session is not None:
            call.session.unanswered.pop(call.sequence, None)
        call.body, call.session = body, None
        call.may_have_run &= call.key is not None  # Outside a session, an earlier attempt may still arrive.
        self._unconfirm(call, now)
        self._send_again([call])
        return True

    def _await_switch(self, call: PendingCall, refusal: Result, now: float) -> bool:
        """
        Keep retrying a new watch that the active version has rejected, while the client's class has a higher version.

        Workers and locks wait for a new part in the same way, by watching one of its queries. Return False if the call
        must fail instead. Without a higher version, no switch will add the query: it was removed, or is misspelt.
        """
        numbering, is_new_watch = self.numbering, call.kind is WATCH and not (call.seen or call.is_over)
        if not (is_new_watch and numbering.is_ahead_of({"": refusal.version} | (refusal.parts or {}))):
            return False
        if (name := name_of_call(call.body)) not in numbering.awaited:
            numbering.awaited |= {name}
            _log.warning("waiting for the switch to this program's class: %s", refusal.outcome[1:].decode())
        # A watch's timeout only limits how long no server answers.
        call.deadline = now + MAX_PAUSE_S + call.timeout_s
        self._repeats.discard(call.id)
        self._retry_later(call, now)
        return True

    def _take_refusal(self, call: PendingCall, refused: Refused, now: float) -> None:
        if refused.reason is Reason.NOT_LEADER:
            return  # `send_all_again` follows.
        if refused.reason is Reason.RESULT_LOST and call.kind is not OPEN:
            self._end(call, AnswerNotKept(refused.text))
        elif refused.reason is Reason.KEY_REUSED:
            self._end(call, KeyReused())
        elif refused.reason is Reason.TOO_MANY_KEYS:
            self._fail(call, TooManyKeys(refused.wait_ms))
        elif refused.reason in _ERRORS:
            self._fail(call, _ERRORS[refused.reason](refused.text))
        elif refused.reason is Reason.OVERLOADED and call.is_due:
            self._margin.overloaded_at = now
            self._fail(call, Unavailable(refused.text))
        elif call.members and not call.may_have_run and _should_split(call, refused):
            members = unpack(call)
            for member in members:
                member.is_alone = True
            self._send_again(members)
        elif refused.reason is Reason.REFUSED and call.kind is not OPEN:
            self._fail(call, ValidationError(*refused.invalid) if refused.invalid else Refusal(refused.text))
        else:
            if refused.reason is Reason.SESSION_EXPIRED and call.session is self._session:
                self._session = None
            call.may_have_run |= refused.reason is Reason.OUTCOME_UNKNOWN
            self.problem = refused.text
            self._retry_later(call, now)

    # -- types that the servers number differently

    def compare_types(self, welcome: Welcome) -> None:
        """Choose each method's mark for this server, and apply it to the calls that are waiting to be sent."""
        in_flight, machine = self.in_flight, self.numbering.machine
        in_flight.moved, in_flight.active_marks = moved_methods(machine, welcome.meanings), welcome.marks
        self.numbering.adopt(welcome.marks, in_flight.moved)
        # If a different class may answer, each method is suspect until a refusal has shown that nothing has moved.
        unsure = compared_methods(machine) if welcome.is_provisional else ()
        marks = {name: in_flight.marks.get(name, SUSPECT) for name in unsure} | dict.fromkeys(in_flight.moved, SUSPECT)
        before, in_flight.marks = in_flight.marks, {**self.numbering.marks, **marks}
        if in_flight.marks != before:
            self._mark([*self.commands, *self.queries])

    def _mark(self, unsent: Iterable[PendingCall]) -> None:
        """
        Give each of these calls, and each call of these packs, its method's mark.

        A command that may have run must be resent unchanged. If its types have moved, and no migration's mark stops it,
        its result could come from either class, so it fails with `OutcomeUnknown`.
        """
        in_flight = self.in_flight
        for each in [it for it in unsent if in_flight.marks and it.kind is not OPEN and not it.is_over]:
            is_fixed = each.kind is COMMAND and each.may_have_run
            for call in each.members or [each]:
                mark = in_flight.marks.get(name := name_of_call(call.body), 0)
                if not is_fixed:
                    call.body, call.mark = marked(marked(call.body, call.mark), mark), mark
                elif name in in_flight.moved and call.mark == in_flight.active_marks.get(name, 0):
                    self._end(call, OutcomeUnknown(0, in_flight.moved[name]))
            if each.members and not is_fixed:
                each.body = packs.encode_pack([call.body for call in each.members])

    # -- sending again

    def _retry_later(self, call: PendingCall, now: float) -> None:
        """Schedule a refused call for `retry`. The first of the refused calls sets the pause for all of them."""
        # But a watch that is waiting for the switch must not hold up other calls.
        if not self.refused or self.refused[-1].kind is WATCH:
            self.retry_at = min(self.retry_at, now + pause_s(self._rng, call.refusals))
        call.refusals += 1
        self.refused.append(call)

    def retry(self) -> None:
        """Requeue the calls that a server has refused transiently."""
        refused, self.refused, self.retry_at = self.refused, [], inf
        self._mark(refused)
        self._send_again(refused)

    def send_all_again(self, now: float) -> None:
        """Requeue all unfinished calls for the next server, because the connection has ended."""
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

    def _send_again(self, calls: Iterable[PendingCall]) -> None:
        """Put calls back into the queues."""
        again = dict.fromkeys(call.pack or call for call in calls if not call.is_over)
        self.queries.extend(call for call in again if call.kind is not COMMAND)
        commands = [*(call for call in again if call.kind is COMMAND), *self.commands]
        # Retries go first, because a new command may have to wait for one of them to free space in the session window.
        commands.sort(key=lambda call: call.session is None or call.session is not self._session)
        # Keep the same deque object, because `_many_requests` may be iterating over it.
        self.commands.clear()
        self.commands += commands

    # -- a query that may block its server

    def abandon(self, address: str) -> None:
        """
        Prepare for a *move*, in which the client chooses to leave this server because it is silent or another server is
        better.

        The server may be running a slow query, which would stall every server that it is resent to. The client can't
        tell which query is responsible, so moves resend each query only once. While a server has such a resent query:

        - The client doesn't move early. It leaves only when the connection times out.
        - If no other calls are waiting, it stays even beyond that timeout, because only this server can still answer.
        - If it leaves for the sake of other calls, the query fails, unless a slow command explains the silence. The
          next server knows whether there was one, because every server runs all commands. See `fail_stalling_queries`.

        Only the first point applies to a watch, which must survive any number of server failures. After a lost
        connection or a refusal, all calls are resent.

        Keeping the old connection open for the query would avoid resending it, but every driver would then have to
        manage a third socket, besides the current connection and the scout's.
        """
        for call in [*self.in_flight.pending.values(), *self.in_flight.watches.values()]:
            if call.kind is QUERY and call.id in self._repeats:
                self._suspects[call] = address
            elif call.kind in (QUERY, WATCH) and not call.is_over:
                self._repeats.add(call.id)

    def fail_stalling_queries(self, welcome: Welcome) -> None:
        """
        Fail the queries that may have stalled two servers, so that they aren't sent to the new server.

        They are kept if the new server's `welcome` reports that it was stalled too, which points to a slow command
        instead.
        """
        if not welcome.was_stalled:
            for call, address in self._suspects.items():
                self._end(call, Unavailable(f"{address}: {_NOT_AGAIN}"))
        self._suspects.clear()

    @property
    def forbids_early_move(self) -> bool:
        """
        Whether the client must stay with this server until the connection times out, because a query or watch in flight
        was already resent after the client left another server. See `abandon`.
        """
        in_flight, repeats = self.in_flight, self._repeats
        return not (in_flight.pending.keys().isdisjoint(repeats) and in_flight.watches.keys().isdisjoint(repeats))

    @property
    def forbids_timeout(self) -> bool:
        """
        Whether the connection must not time out, because all remaining calls are queries that were already resent after
        the client left another server. See `abandon`.
        """
        calls = self.by_id.values()
        return self.forbids_early_move and all(call.kind is QUERY and call.id in self._repeats for call in calls)

    # -- deadlines and outcomes

    def end_late_calls(self, now: float, problem: Callable[[], str]) -> float:
        """Fail the calls whose deadline has passed, and return the time of the next check. Errors quote `problem()`."""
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
        """Create timers for the new calls. Discard the timers of finished calls if those are the majority."""
        if len(self._timers) > 2 * len(self.by_id):
            self._timers = sorted(timer for timer in self._timers if timer[1] in self.by_id)
        for call in reversed(self.by_id.values()):
            if call.id <= self._planned_id:
                break
            heappush(self._timers, (call.deadline - MAX_MARGIN_S, call.id))
        self._planned_id = next(reversed(self.by_id), 0)
        self._plan_at = inf

    def _check_deadline(self, call: PendingCall, now: float, problem: Callable[[], str]) -> float:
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

    def _unconfirm(self, call: PendingCall, now: float) -> None:
        """
        Note that the server is no longer monitoring this watch for changes. If the watch's timeout was suspended,
        restart it from now.
        """
        if call.is_unchanged and not call.is_over:
            call.deadline = now + call.timeout_s
        call.is_unchanged = False

    def _stop_waiting(self, call: PendingCall, why: str) -> None:
        sent = call.pack or call
        if sent.may_have_run or sent.id in self.in_flight.pending:
            call.may_have_run = True
        self._fail(call, Unavailable(why))

    def _fail(self, call: PendingCall, error: Refusal) -> None:
        """
        Fail a call whose last attempt did nothing. If an earlier attempt of a command may have run, report
        `OutcomeUnknown`.
        """
        is_unknown = call.may_have_run and call.kind is COMMAND
        self._end(call, OutcomeUnknown(0, str(error)) if is_unknown else error)

    def _end(self, call: PendingCall, outcome: bytes | Exception) -> None:
        if call.members:
            for member in unpack(call):
                # Each caller gets its own copy of the exception, or the tracebacks would accumulate.
                self._end(member, copy.copy(outcome))
        elif not call.is_over:
            self._forget(call)
            self.outcomes.append((call.id, outcome))

    def _forget(self, call: PendingCall) -> None:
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
