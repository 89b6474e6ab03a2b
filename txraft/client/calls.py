"""One call of a client, its place in a session, and its request. `txraft.client.call_table` manages all calls."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

import attrs
import msgspec

from txraft.typed.calls.wire import Command, Open, Pack, Query, Request, StaleQuery, Watch, Welcome

COMMAND, QUERY, WATCH, OPEN = range(4)
"""What a call asks for. This isn't an enum, because Python takes much longer to find a member of one."""

Narrow = Callable[[bytes, bytes], bytes]
"""Gets a call and `Result.methods`. Returns the call as the active version has it, or empty bytes."""

MARGIN, MAX_MARGIN_S = 0.1, 0.4
"""A command is withdrawn so early: by this share of its time limit, and by these seconds at most."""
WIDENING = 4
WIDE_S = 10.0
"""A margin that was too short becomes `WIDENING` times as wide, for this long."""


def margin_s(timeout_s: float) -> float:
    """Return how long before its timeout a command is withdrawn, so that the server can confirm that in time."""
    return min(MARGIN * timeout_s, MAX_MARGIN_S)


@attrs.define
class Margin:
    """
    How early a client withdraws its commands, so that those which a busy server admits still get their answers.

    It is only wide after a failure under overload. Otherwise, it would fail a batch that needs 0.8 s and has 1 s.

    :ivar overloaded_at: when a command has last timed out in a server's queue.
    """

    overloaded_at: float = -inf
    _wide_s: float = 0.0
    _wide_until: float = -inf

    def seconds(self, timeout_s: float, now: float) -> float:
        """Return the margin of a command with this timeout."""
        usual_s = margin_s(timeout_s)
        return max(usual_s, min(self._wide_s, WIDENING * usual_s)) if now < self._wide_until else usual_s

    def widen(self, timeout_s: float, now: float) -> None:
        """Withdraw earlier, since a command with this timeout got neither a result nor a refusal in time."""
        if now > self.overloaded_at + WIDE_S:
            return  # No margin helps against a stalled disk or a failover.
        wide_s = min(WIDENING * margin_s(timeout_s), MAX_MARGIN_S)
        if wide_s >= self._wide_s or now >= self._wide_until:
            self._wide_s = wide_s
            self._wide_until = now + WIDE_S


class Goodbye(float):
    """The time limit of a command that ends a lease. It should run even if its caller can't wait any longer."""


class Call(msgspec.Struct, eq=False):
    """
    A call without an outcome, or a pack of such calls.

    A pack is a command that only the session and the connection know. Its members have the callers and the deadlines.

    :ivar seen: for a watch, the digest of the outcome that the caller knows.
    :ivar mark: the one that `body` has; see `txraft.typed.model.numbering`.
    :ivar max_age_ms: for a stale query, its bound; else 0.
    :ivar timeout_s: the client's timeout, or that of `within`.
    :ivar is_unchanged: whether the server has said so, and will tell when it changes. Then no deadline counts.
    :ivar refusals: how often a server has refused it for now.
    :ivar may_have_run: whether an attempt may have been applied, although it has no answer.
    :ivar is_due: whether the timeout of a command is so near that no attempt may wait in a server's queue any more.
    :ivar is_withdrawn: whether the present attempt has its `Forget`, or must get none.
    :ivar is_goodbye: whether it had a `Goodbye` as its limit.
    :ivar is_alone: whether it must not travel in a pack.
    :ivar pack: the pack in which it travels.
    :ivar members: the calls of a pack.
    :ivar wanted: how many of them aren't over.
    """

    id: int
    kind: int
    body: bytes
    deadline: float
    seen: bytes = b""
    narrow: Narrow | None = None
    max_age_ms: int = 0
    timeout_s: float = 0.0
    mark: int = 0
    is_unchanged: bool = False
    session: Session | None = None
    sequence: int = 0
    refusals: int = 0
    may_have_run: bool = False
    is_over: bool = False
    is_alone: bool = False
    pack: Call | None = None
    members: Sequence[Call] = ()
    wanted: int = 0
    is_due: bool = False
    is_withdrawn: bool = False
    is_goodbye: bool = False


@attrs.define(eq=False)
class Session:
    """
    A session on the servers.

    :ivar stop: commands below this sequence have room. It rises later than `lowest`, to look that up less often.
    :ivar unanswered: the calls whose results are still wanted, by sequence, in ascending order.
    """

    id: str
    window: int
    stop: int = 0
    last_sequence: int = 0
    unanswered: dict[int, Call] = attrs.field(factory=dict)

    @property
    def lowest(self) -> int:
        return next(iter(self.unanswered), self.last_sequence + 1)

    @property
    def room(self) -> int:
        """How many more calls may be under way."""
        return self.lowest + self.window - self.last_sequence - 1

    def add(self, call: Call) -> bool:
        """Give a call its place in the session. Return False if there is no room now."""
        # A pack skips a number for each further call. So the window bounds the outcomes that the servers keep.
        last = self.last_sequence + (len(call.members) or 1)
        if last >= self.stop:
            self.stop = self.lowest + self.window
            if self.unanswered and last >= self.stop:
                return False
        call.sequence, self.last_sequence = self.last_sequence + 1, last
        self.unanswered[call.sequence] = call
        call.session = self
        return True


def request_of(call: Call, lowest: int, welcome: Welcome) -> Request:
    """Return the message for a call. `lowest` is that of its session."""
    if call.session is not None:
        return (Pack if call.members else Command)(call.id, call.session.id, call.sequence, lowest, call.body)
    if call.kind is OPEN:
        return Open(call.id)
    if call.kind is WATCH:
        return Watch(call.id, call.body, call.seen)
    # A server of release 0.3 gets an ordinary query, whose result is young enough for any bound.
    if call.max_age_ms and welcome.answers_stale:
        return StaleQuery(call.id, call.body, call.max_age_ms)
    return Query(call.id, call.body)
