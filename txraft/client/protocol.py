"""
A client without I/O: it decides what to send to which server, and when.

A driver owns the connection and the clock. It tells this object what happened, and then does what `ready` returns:

    call_id = protocol.command(b"...", now)
    ready = protocol.ready(now)     # connect to ready.connect, send ready.data, look at ready.outcomes
    ...                             # and call `ready` again after each event, and at ready.wake_at

One server gets all calls: the leader, if possible. If that server is a follower, or is cut off from the leader, a
`Scout` tries another one. The client moves only when that one has answered, so a server that is out of reach delays no
call. A scout also asks another server if this one falls silent; see `txraft.client.silence`. After a move or a lost
connection, all calls without an outcome are sent again. Commands belong to a session, so the cluster executes each of
them once. See docs/sessions.md. A query runs again each time, so moves repeat it only once; see `_Repeats`.

Commands that wait together travel as a pack (`txraft.typed.calls.packs`), once the server has sent `Costs`. Drivers
don't notice that: each call keeps its id, its deadline and its outcome.
"""

from __future__ import annotations

import copy
import random
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from itertools import count, islice, repeat
from math import inf

import attrs
import msgspec

from txraft.client.scout import Scout
from txraft.client.server_choice import MIN_AVOID_S, REFUSED_S, ServerChoice, pause_s
from txraft.client.silence import SPREAD_S, Patience, Silence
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
from txraft.net.addresses import parse_address
from txraft.net.client_tls import TlsFault, tls_fault
from txraft.net.lookups import why_no_address
from txraft.typed.calls import packs
from txraft.typed.calls.methods import name_of_call
from txraft.typed.calls.wire import (
    JOINABLE,
    MAX_JOINED_BYTES,
    MAX_OVERHEAD_BYTES,
    MAX_PENDING,
    MAX_PENDING_BYTES,
    MAX_RESULT_BYTES,
    VERSION,
    Command,
    Costs,
    Forget,
    Hello,
    Open,
    Opened,
    Pack,
    Query,
    Reader,
    Reason,
    Refused,
    Reply,
    Request,
    Result,
    StaleQuery,
    Unchanged,
    Watch,
    Welcome,
    encode,
    encode_all,
)
from txraft.typed.model.numbering import Numbering, marked

TIMEOUT_S = 30.0
"""How long a call may take, unless the user says otherwise."""

CONNECT_S = 2.0
"""How long an attempt to connect may take."""
SILENCE_S = 4.0
"""How long a server may send nothing while an answer to `Hello` is missing. Then the client asks another one."""
LATE_S, MAX_EXCUSES = 0.02, 3
"""A client that notices one of these timeouts so late is overloaded itself. It waits longer, at most so many times."""

MIN_CHECK_S, CHECK_S = 0.1, 2.0
"""
How often the client says `Hello` while requests are pending. A server answers it at once, even without a leader.

The pause doubles each time, up to `CHECK_S`. So a client that connected during an election soon learns of the leader.
"""
REFRESH_S = 30.0
"""How often it does so otherwise, to learn about new servers."""

DRAIN_S = 0.5
"""How long a client waits for a follower's answers before it repeats the calls at a better server."""

_WRONG_PORT = " (is this its client_port? If the servers encrypt, pass tls_dir. Or has it reached max_clients?)"

_NOT_AGAIN = (
    "no answer in time, and another server hasn't answered this query either. It isn't sent a third time, because a "
    "slow query would block each server in turn"
)

_TLS_ADVICE = {
    TlsFault.UNTRUSTED_SERVER: ". The files in tls_dir are of another cluster, or have expired",
    TlsFault.REFUSED_CLIENT: ". The server refuses the certificate in tls_dir, and its log says why",
    TlsFault.EXPLAINED: "",
}

COMMAND, QUERY, WATCH, OPEN = range(4)
"""What a call asks for. This isn't an enum, because Python takes much longer to find a member of one."""

_REPLIES: tuple[tuple[type[Reply], ...], ...] = (
    (Result, Refused),
    (Result, Refused),
    (Result, Refused, Unchanged),
    (Opened, Refused),
)
"""Which replies a call may get, by its kind."""

_each: Callable[[Iterable[object]], None] = deque[object](maxlen=0).extend
"""Exhausts an iterator, much faster than a loop."""

Narrow = Callable[[bytes, bytes], bytes]
"""Gets a call and `Result.methods`. Returns the call as the active version has it, or empty bytes."""


@attrs.define(eq=False)
class _Session:
    """
    A session on the servers.

    :ivar stop: commands below this sequence have room. It rises later than `lowest`, to look that up less often.
    :ivar unanswered: the calls whose results are still wanted, by sequence, in ascending order.
    """

    id: str
    window: int
    stop: int = 0
    last_sequence: int = 0
    unanswered: dict[int, _Call] = attrs.field(factory=dict)

    @property
    def lowest(self) -> int:
        return next(iter(self.unanswered), self.last_sequence + 1)

    @property
    def room(self) -> int:
        """How many more calls may be under way."""
        return self.lowest + self.window - self.last_sequence - 1

    def add(self, call: _Call) -> bool:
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


class _Call(msgspec.Struct, eq=False):
    """
    A call without an outcome, or a pack of such calls.

    A pack is a command that only the session and the connection know. Its members have the callers and the deadlines.

    :ivar seen: for a watch, the digest of the outcome that the caller knows.
    :ivar mark: the one that `body` has; see `txraft.typed.model.numbering`.
    :ivar max_age_ms: for a stale query, its bound; else 0.
    :ivar is_unchanged: whether the server has said so, and will tell when it changes. Then no deadline counts.
    :ivar refusals: how often a server has refused it for now.
    :ivar may_have_run: whether an attempt may have been applied, although it has no answer.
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
    mark: int = 0
    is_unchanged: bool = False
    session: _Session | None = None
    sequence: int = 0
    refusals: int = 0
    may_have_run: bool = False
    is_over: bool = False
    is_alone: bool = False
    pack: _Call | None = None
    members: Sequence[_Call] = ()
    wanted: int = 0


@attrs.define
class _Costs:
    """
    How long a server expects calls to take, in microseconds.

    :ivar by_start: the same as `by_name`, by the bytes of a call up to the end of the name. Those are quicker to get.
    """

    by_name: dict[str, int]
    by_start: dict[bytes, float] = attrs.field(factory=dict)

    def first_of(self, calls: Iterable[_Call], max_bytes: int) -> list[_Call]:
        """Return as many of the first calls as may be in one pack."""
        members, by_start = [], self.by_start
        start, call_us = b"/", inf
        left_us: float = packs.MAX_PACK_US
        overhead = packs.OVERHEAD_BYTES
        left_bytes = max_bytes - overhead
        for call in calls:
            # A call that has a place in a session may be in the log, so it must keep that place.
            if call.session is not None or call.is_over or call.is_alone:
                break
            body = call.body
            if not body.startswith(start):
                # Not in the headers of the array and the name, where a length can look like a slash.
                start = body[: body.find(b"/", 3) + 1]
                call_us = by_start.get(start) or by_start.setdefault(start, self._of(body))
            left_us -= call_us
            left_bytes -= len(body) + overhead
            if left_us < 0 or left_bytes < 0:
                break
            members.append(call)
        return members

    def _of(self, body: bytes) -> float:
        """A method that has never run may take any time."""
        try:
            return self.by_name.get(name_of_call(body), inf)
        except ValueError:
            return inf


@attrs.define(eq=False)
class _Connection:
    """
    A connection to one server, or the attempt to make one.

    :ivar hello_at: when to say `Hello` next; infinite while an answer is missing.
    :ivar check_s: how long after the last `Hello` to say it again, if requests are pending.
    :ivar dead_at: when to give the server up, unless it sends something.
    :ivar excuses: how often `dead_at` was postponed since the last `Welcome`.
    :ivar overdue_at: when the server should have sent something; infinite if it owes nothing.
    :ivar sent_at: when the last request was sent.
    :ivar silence: None until an answer is overdue, and again when the server has sent something.
    :ivar is_made: whether it is more than an attempt.
    :ivar welcome: the newest answer to `Hello`. Before the first one, no requests are sent.
    :ivar pending: the requests without an answer, except for watches.
    :ivar watches: the watches without a result.
    :ivar forgotten: the watches that the server doesn't know to be over.
    :ivar wants_better: whether another server should be tried.
    :ivar leave_at: when to go to the scout's server at the latest. While this is finite, no requests are sent.
    :ivar costs: None until the server allows packs.
    """

    address: str
    dead_at: float
    overdue_at: float
    sent_at: float
    silence: Silence | None = None
    hello_at: float = inf
    check_s: float = MIN_CHECK_S / 2
    excuses: int = 0
    is_made: bool = False
    welcome: Welcome | None = None
    reader: Reader[Reply] = attrs.field(factory=lambda: Reader(Reply, MAX_RESULT_BYTES + MAX_OVERHEAD_BYTES))
    pending: dict[int, _Call] = attrs.field(factory=dict)
    pending_bytes: int = 0
    watches: dict[int, _Call] = attrs.field(factory=dict)
    forgotten: list[int] = attrs.field(factory=list)
    wants_better: bool = False
    scout: Scout | None = None
    leave_at: float = inf
    costs: _Costs | None = None

    @property
    def own_address(self) -> str:
        """The server's address as the other servers know it, if it has said that."""
        return (self.welcome and self.welcome.address) or self.address

    def add(self, call: _Call) -> None:
        if call.kind is WATCH:
            self.watches[call.id] = call
        else:
            self.pending[call.id] = call
            self.pending_bytes += len(call.body)

    def remove(self, call: _Call) -> None:
        if call.kind is WATCH:
            del self.watches[call.id]
        else:
            del self.pending[call.id]
            self.pending_bytes -= len(call.body)

    def has_room(self, size: int) -> bool:
        is_full = len(self.pending) >= MAX_PENDING or self.pending_bytes + size > MAX_PENDING_BYTES
        return not (self.leave_at < inf or (self.pending and is_full))


class _Repeats(set[int]):
    """
    The ids of the queries and watches that a move has repeated, until a server answers them.

    A move is the client's own decision to leave a server, because that server is silent or another one is better. The
    server may be running a slow query, which would then stall each further server, too. The client can't tell which
    query that is, so a move repeats each query only once. While a server has such a query:

    - The client doesn't move early. Only `SILENCE_S` without a byte makes it leave.
    - It even stays longer if nothing else waits, because only this server can still answer.
    - If it leaves for the sake of other calls, the query fails.

    Only the first point holds for a watch, which must outlive any number of failed servers. After a lost connection or
    a refusal, all calls are sent again.
    """

    def forbid_early_move(self, connection: _Connection) -> bool:
        """Return whether the server has one of these calls."""
        return not (connection.pending.keys().isdisjoint(self) and connection.watches.keys().isdisjoint(self))

    def forbid_timeout(self, connection: _Connection, calls: Iterable[_Call]) -> bool:
        """Return whether the server has one of these queries, and `calls` has nothing else."""
        return self.forbid_early_move(connection) and all(call.kind is QUERY and call.id in self for call in calls)

    def note_move(self, connection: _Connection) -> list[_Call]:
        """Add the calls that a move from this server repeats. Return the queries that must fail instead."""
        queries = [call for call in connection.pending.values() if call.kind is QUERY]
        failed = [call for call in queries if call.id in self]
        self.update(call.id for call in [*queries, *connection.watches.values()] if not call.is_over)
        return failed


class Ready(msgspec.Struct):
    """
    What the driver does next, in this order.

    :ivar disconnect: close the connection, or end the attempt to connect. Report nothing about it any more.
    :ivar connect: the host and port to connect to, or None.
    :ivar data: send it on the current connection.
    :ivar outcomes: the result or the error of each call that is over, by the call's id.
    :ivar wake_at: call `ready` again at this time, if nothing happens before. May be infinite.
    :ivar scout: the one that should be under way. Close an earlier one's connection, unless it can serve for `connect`.
    """

    disconnect: bool
    connect: tuple[str, int] | None
    data: bytes
    outcomes: Sequence[tuple[int, bytes | Exception]]
    wake_at: float
    scout: Scout | None


class ClientProtocol:
    """
    A client without its connection. All times are seconds, on a clock that nobody can set.

    :param servers: some of the cluster's servers, as `host:port,host:port`. The client learns the others.
    :param rng: for pauses, and for the order in which servers are tried.
    :param timeout_s: how long each call may take.
    :param login: the user and the password; empty if the cluster has no users.
    :raises ValueError: `servers` isn't a list of addresses.
    :raises TypeError: it isn't a text.
    """

    def __init__(
        self, servers: str, rng: random.Random, timeout_s: float = TIMEOUT_S, login: tuple[str, str] = ("", "")
    ) -> None:
        self._choice = ServerChoice(servers, rng)
        self._rng = rng
        self._patience = Patience()
        self._crowded_until = -inf
        self._timeout_s = timeout_s
        self._hello = encode(Hello(VERSION, True, *login, packs=True, scouts=True))
        self._ids = count(1)
        # All have the same timeout, so the first one has the earliest deadline.
        self._calls: dict[int, _Call] = {}
        # What to send next. Commands that have a place in the session come first.
        self._commands: deque[_Call] = deque()
        self._queries: deque[_Call] = deque()
        # What a server has refused for now, and when to send it again.
        self._refused: list[_Call] = []
        self._retry_at = inf
        self._repeats = _Repeats()
        self._session: _Session | None = None
        self._is_opening = False
        self._needs_leader = False  # Until a call that isn't a stale query.
        self._connection: _Connection | None = None
        self._must_disconnect = False
        self._problem = ""
        self._outcomes: list[tuple[int, bytes | Exception]] = []
        self._why_closed = ""
        self.home: Callable[[], str] = str
        """Returns the address of the server in this process while that is ready. It is preferred to the leader."""
        self.max_excuses = MAX_EXCUSES
        """A driver without an event loop sets this to 0."""
        self.numbering = Numbering()
        """A driver that has the machine's class replaces this."""

    # -- what the driver reports

    def command(self, command: bytes, now: float, narrow: Narrow | None = None) -> int:
        """Begin to carry out a command. Return the call's id."""
        return self.begin(COMMAND, command, now, narrow)

    def query(self, request: bytes, now: float, narrow: Narrow | None = None) -> int:
        """Begin a linearizable read. Return the call's id."""
        return self.begin(QUERY, request, now, narrow)

    def stale_query(self, request: bytes, max_age_ms: int, now: float, narrow: Narrow | None = None) -> int:
        """
        Begin a read that the connected server answers from its own state. Return the call's id.

        A client that makes only such calls doesn't go to the leader. It stays with a server until that one refuses.
        """
        return self.begin(QUERY, request, now, narrow, b"", max_age_ms)

    def watch(self, request: bytes, seen: bytes, now: float, narrow: Narrow | None = None) -> int:
        """
        Begin a linearizable read that ends when its outcome isn't the one that the caller has seen.

        It may take any time. But it fails like other calls if no server can say for `timeout_s` whether the outcome is
        still the same.

        An outcome is never older than those of earlier calls, also if another server gave them.

        :param seen: the `digest` of the outcome that the caller knows; empty if it knows none.
        """
        return self.begin(WATCH, request, now, narrow, seen)

    def begin(
        self, kind: int, body: bytes, now: float, narrow: Narrow | None, seen: bytes = b"", max_age_ms: int = 0
    ) -> int:
        """Do what one of the four methods above does. `kind` is `COMMAND`, `QUERY` or `WATCH`."""
        call_id = next(self._ids)
        call = self._calls[call_id] = _Call(call_id, kind, body, now + self._timeout_s, seen, narrow, max_age_ms)
        if self.numbering.marks:
            call.mark = self.numbering.mark_of(body)
            call.body = marked(body, call.mark)
        if not max_age_ms:
            self._needs_leader = True
        if self._why_closed:
            self._stop_waiting(call, self._why_closed)
        else:
            (self._commands if kind is COMMAND else self._queries).append(call)
        return call_id

    def give_up(self, call_id: int) -> None:
        """Forget a call, if it isn't over. If it is a command, it may still be carried out."""
        if call_id in self._calls:
            self._forget(self._calls[call_id])

    def give_up_all_but(self, call_ids: Container[int]) -> None:
        """Forget the calls whose ids the driver never got, because an exception has interrupted it."""
        for call_id in [each for each in self._calls if each not in call_ids]:
            self.give_up(call_id)

    def expire(self, call_id: int, why: str) -> None:
        """End a call before its timeout, if it isn't over. Its outcome is the error of a timeout, which says `why`."""
        if call_id in self._calls:
            self._stop_waiting(self._calls[call_id], why)

    def end_late(self, call_id: int, timeout_s: float) -> None:
        """End a call that had a shorter timeout of its own. For a watch, that is no failure of the cluster."""
        if call_id in self._calls and self._calls[call_id].kind is WATCH:
            self._end(self._calls[call_id], TimeoutError("the query hasn't had the result in time"))
        self.expire(call_id, f"no answer within {timeout_s:g} s; last problem: {self._last_problem()}")

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return bool(self._why_closed)

    @property
    def is_connected(self) -> bool:
        """Whether the driver may still report about its connection."""
        return self._connection is not None

    @property
    def knows_members(self) -> bool:
        """Whether a server has named the servers of the cluster."""
        return bool(self._choice.members)

    def learn_from(self, other: ClientProtocol) -> None:
        """Know the servers that another client of the same cluster knows. That one may run in another thread."""
        self.numbering, connection = other.numbering, other._connection
        self._choice.learn_from(other._choice)
        if connection and (welcome := connection.welcome):
            # The leader may be out of reach. But a server in this process stands still while the program blocks.
            is_embedded = other.home is not str
            may_follow = is_embedded or ((scout := connection.scout) and scout.welcome)
            self._choice.prefer(welcome.leader if welcome.leader and may_follow else connection.address)

    def close(self, now: float, why: str = "the client was closed") -> None:
        """End the connection and all calls, also later ones. `ready` returns their errors, which say `why`."""
        self._why_closed = why
        for call in list(self._calls.values()):
            self._stop_waiting(call, why)
        if self._connection is not None:
            self._leave(why, now)

    def connected(self, now: float) -> None:
        """The connection that `Ready.connect` asked for is made."""
        assert self._connection is not None
        self._connection.is_made = True
        self._connection.hello_at, self._connection.dead_at = now, inf

    def disconnected(self, why: str, now: float, cause: BaseException | None = None) -> None:
        """The connection is lost, or couldn't be made. `why` is for people, and the type of `cause` adds advice."""
        connection = self._connection
        if (fault := tls_fault(cause)) is not None:
            why += _TLS_ADVICE[fault]
        elif connection is not None and connection.is_made and connection.welcome is None:
            # Other servers' port, `rpc_port`, closes it without a word. So does a server without room.
            why += _WRONG_PORT
        elif connection is not None and connection.welcome is not None:
            # After a crash, all clients connect at once. Witnesses would double the handshakes that they wait for.
            self._crowded_until = now + SILENCE_S
        is_refused = connection is not None and not connection.is_made
        self._lose(why, now, REFUSED_S if is_refused else MIN_AVOID_S)

    def interrupted(self, now: float) -> None:
        """An exception has interrupted the driver, so data may be lost. Connect to the same server again."""
        if self._connection is not None:
            self._choice.prefer(self._connection.address)
            self._leave("the last call was interrupted", now)

    def received(self, data: bytes, now: float) -> None:
        """Take bytes from the server."""
        connection = self._connection
        assert connection is not None
        if connection.dead_at < inf:
            connection.dead_at = now + SILENCE_S
        if connection.silence is not None:
            self._end_silence(connection, connection.silence, now)
        reason = ""
        try:
            for reply in connection.reader.feed(data):
                why = self._take(connection, reply, now)
                reason = reason or why
        except ProtocolError as error:
            self._lose(f"this isn't txraft's port for typed classes: {error}", now)
            return
        if reason:
            self._leave(reason, now)
        elif connection.pending or connection.dead_at < inf:
            # The longer a call waits at a server that answers, the less often the client checks.
            connection.overdue_at = now + max(self._patience.seconds, now - connection.sent_at)
        else:
            connection.overdue_at = inf

    # -- what the driver does

    def ready(self, now: float) -> Ready:
        """Return what to do now."""
        connection = self._connection
        is_busy = self._calls or self._commands or self._queries or self._refused or self._must_disconnect
        if connection and not (is_busy or connection.forgotten or connection.scout) and now < connection.hello_at < inf:
            # After most results, the next `Hello` is all that is left to do.
            ready, self._outcomes = Ready(False, None, b"", self._outcomes, connection.hello_at, None), []
            return ready
        if connection is not None and now >= connection.dead_at:
            self._time_out(connection, now)
        deadline = self._end_late_calls(now) if self._calls else inf
        connect = None
        if (connection := self._connection) is not None and now >= connection.overdue_at:
            self._begin_silence(connection, now)
        if connection is not None and (connection.wants_better or connection.silence):
            deadline = min(deadline, self._look_around(connection, now))
            if now >= connection.leave_at:
                connect, deadline = self._move(connection, now), self._end_late_calls(now)
        if now >= self._retry_at:
            refused, self._refused, self._retry_at = self._refused, [], inf
            self._send_again(refused)
        if self._connection is None and self._calls and now >= self._choice.connect_at:
            connect = self._connect(self._choice.next_address(now), now)
        if (connection := self._connection) is not None:
            data = self._fill(connection, now)
            wake_at = min(self._retry_at, deadline, connection.dead_at, connection.hello_at, connection.overdue_at)
        else:
            data, wake_at = b"", min(self._retry_at, deadline, self._choice.connect_at if self._calls else inf)
        scout = connection.scout if connection else None
        ready = Ready(self._must_disconnect, connect, data, self._outcomes, wake_at, scout)
        # Last, so that Ctrl-C loses no outcome.
        self._must_disconnect, self._outcomes = False, []
        return ready

    # -- the connection

    def _connect(self, address: str, now: float) -> tuple[str, int]:
        self._connection = _Connection(address, now + CONNECT_S, now + self._patience.seconds, now)
        return parse_address(address, None)

    def _look_around(self, connection: _Connection, now: float) -> float:
        """Try other servers, and set `leave_at` if the client should move. Return when to go on with that."""
        if self._repeats.forbid_early_move(connection):
            connection.leave_at = inf
            return inf
        return self._scout(connection, now) if connection.wants_better else self._ask_witness(connection, now)

    def _scout(self, connection: _Connection, now: float) -> float:
        """Look for a better server, and set `leave_at` when one has answered. Return when to go on with that."""
        assert connection.welcome is not None
        choice, is_cut_off = self._choice, connection.welcome.is_cut_off
        if (scout := connection.scout) is not None:
            if (welcome := scout.welcome) is None or scout.is_lost:
                dead_at = scout.dead_at + (SILENCE_S if scout.is_made else 0)
                if now < dead_at and not scout.is_lost:
                    return dead_at
                is_refused = now < scout.dead_at and not scout.is_made
                choice.avoid(scout.address, now, REFUSED_S if is_refused else MIN_AVOID_S)
            elif not (welcome.is_cut_off or self._why_unfit(scout.address, welcome, now)):
                drain_s = DRAIN_S if connection.pending and not is_cut_off else 0
                connection.leave_at = min(connection.leave_at, now + drain_s)
                return connection.leave_at
            connection.scout, connection.leave_at, connection.wants_better = None, inf, is_cut_off
        if not (self._calls and connection.wants_better):
            return inf
        if now >= choice.scout_at and (address := choice.next_scouted(connection.address, now)):
            connection.scout = Scout(address, self._hello, now + CONNECT_S)
        return connection.scout.dead_at if connection.scout else choice.scout_at

    def _move(self, connection: _Connection, now: float) -> tuple[str, int]:
        """Go to the server that has answered the scout."""
        assert connection.scout is not None
        self._abandon(connection)
        if connection.wants_better:
            # A move is no problem, and must not hide one.
            problem = self._problem
            self._leave("", now)
            self._problem = problem
        else:
            self._desert(connection, now)
        return self._connect(connection.scout.address, now)

    def _time_out(self, connection: _Connection, now: float) -> None:
        """Give up a silent server, unless the answer may wait in this client's own event loop."""
        late_s = now - connection.dead_at
        if self._repeats.forbid_timeout(connection, self._calls.values()):
            # Look again soon, since another call may begin.
            connection.dead_at = now + MIN_CHECK_S
        elif late_s < LATE_S or connection.excuses == self.max_excuses:
            # Perhaps all servers are overloaded. Then early questions would only add to that.
            self._patience.learn(SILENCE_S, now)
            self._abandon(connection)
            self._lose(self._silence(), now)
        else:
            # A connection takes several turns of that loop.
            connection.dead_at, connection.excuses = now + min(10 * late_s, CONNECT_S), connection.excuses + 1

    def _abandon(self, connection: _Connection) -> None:
        """The client is about to leave a server that may still be working on its queries."""
        for call in self._repeats.note_move(connection):
            self._end(call, Unavailable(f"{connection.address}: {_NOT_AGAIN}"))

    def _lose(self, why: str, now: float, avoid_s: float = MIN_AVOID_S) -> None:
        """The server can't be used now. If this is the first time, don't go back to it for `avoid_s`."""
        assert self._connection is not None
        self._choice.avoid(self._connection.address, now, avoid_s)
        self._leave(why, now)

    def _leave(self, why: str, now: float) -> None:
        """End the connection. The next server gets all calls that have no outcome."""
        connection, self._connection = self._connection, None
        assert connection is not None
        self._must_disconnect = True
        self._problem = f"{connection.address}: {why}"
        self._choice.left(now)
        for call in connection.pending.values():
            call.may_have_run = True
        for call in connection.watches.values():
            self._unconfirm(call, now)
        self._is_opening = False
        self._commands.clear()
        self._queries.clear()
        self._refused, self._retry_at = [], inf
        self._send_again(self._calls.values())

    # -- a silent server

    def _begin_silence(self, connection: _Connection, now: float) -> None:
        """An answer is overdue. Say `Hello`, unless one is under way."""
        connection.overdue_at = inf
        may_ask = now >= self._crowded_until if connection.welcome is None else connection.welcome.term is not None
        if may_ask and connection.silence is None:
            connection.silence = Silence(now, now + self._patience.seconds + self._rng.uniform(0, SPREAD_S))
            if connection.hello_at < inf:
                connection.hello_at = now

    def _end_silence(self, connection: _Connection, silence: Silence, now: float) -> None:
        connection.silence = None
        # The first answer has also waited for the look-up, the handshakes and the login.
        if connection.welcome is not None:
            self._patience.learn(now - silence.since, now)
        if not connection.wants_better:
            connection.scout, connection.leave_at = None, inf

    def _ask_witness(self, connection: _Connection, now: float) -> float:
        """Ask another server about the silent one, and set `leave_at` if it gives a reason. Return when to go on."""
        silence, scout = connection.silence, connection.scout
        assert silence is not None
        connection.leave_at = inf
        if now < silence.ask_at:
            return silence.ask_at
        if scout is not None and scout.welcome is not None and not scout.is_lost:
            return self._hear_witness(connection, silence, scout, scout.welcome, now)
        if scout is not None:
            # A witness may be slow because all clients ask it now, and new attempts would make that worse. But before
            # a greeting, the witness may be the silent server itself, under another name.
            dead_at = scout.dead_at + (SILENCE_S if scout.is_made and connection.welcome else 0)
            if self.max_excuses and now > dead_at + LATE_S:
                dead_at = scout.dead_at = now + silence.witness_s  # This client is overloaded itself.
            if now < dead_at and not scout.is_lost:
                return dead_at
            self._choice.avoid(scout.address, now, REFUSED_S if scout.is_lost else MIN_AVOID_S)
            silence.witness_s *= 1 if scout.is_lost else 4
            connection.scout = None
            return silence.pause(self._rng, now)
        may_desert = self._calls and connection.address != self.home()
        if may_desert and (address := self._choice.next_witness(connection.own_address, now)):
            connection.scout = Scout(address, self._hello, now + silence.witness_s)
        return connection.scout.dead_at if connection.scout else inf

    def _hear_witness(
        self, connection: _Connection, silence: Silence, scout: Scout, welcome: Welcome, now: float
    ) -> float:
        """Do what `_ask_witness` does, when the scout has an answer."""
        if welcome is silence.heard:
            scout.ask_again(now + SILENCE_S)
            return scout.dead_at
        if welcome.is_cut_off or self._why_unfit(scout.address, welcome, now):
            connection.scout = None
            return silence.pause(self._rng, now)
        address = connection.own_address if connection.is_made else ""
        connection.leave_at = silence.leave_at(connection.welcome, welcome, address)
        if connection.leave_at < inf:
            return connection.leave_at
        silence.heard = welcome
        return silence.pause(self._rng, now)

    def _desert(self, connection: _Connection, now: float) -> None:
        """Leave a silent server before its timeout."""
        if connection.welcome is not None:
            self._choice.deserted = self._choice.deserted or connection.address
        self._lose(self._silence(), now)

    # -- replies. These methods return why to leave this server; empty to stay.

    def _take(self, connection: _Connection, reply: Reply, now: float) -> str:
        # Most replies are results, and `isinstance` is only fast if it finds the exact type.
        if not isinstance(reply, Result):
            if isinstance(reply, Welcome):
                return self._welcomed(connection, reply, now)
            if isinstance(reply, Costs):
                connection.costs = _Costs(reply.call_us)
                return ""
        call = connection.pending.get(reply.id) or connection.watches.get(reply.id)
        if call is None or type(reply) not in _REPLIES[call.kind]:
            raise ProtocolError(f"unexpected {type(reply).__name__} for request {reply.id}")
        if isinstance(reply, Result):
            if call.members:
                self._take_outcomes(call, packs.outcomes_in(reply.outcome))
                connection.remove(call)
            else:
                connection.remove(call)
                if not (reply.methods and self._send_narrowed(call, reply, now)):
                    self._end(call, reply.outcome)
            self._choice.moves = 0
            return ""
        if isinstance(reply, Refused):
            connection.remove(call)
            self._unconfirm(call, now)
            return self._take_refusal(call, reply, now)
        self._choice.moves = 0
        if isinstance(reply, Unchanged):
            call.is_unchanged = True
            self._repeats.discard(call.id)
            return ""
        connection.remove(call)
        self._session, self._is_opening = _Session(reply.session, reply.window), False
        return ""

    def _take_outcomes(self, pack: _Call, outcomes: list[bytes]) -> None:
        """Give each call of a pack its outcome."""
        members = pack.members
        if len(outcomes) != len(members):
            raise ProtocolError(f"{len(outcomes)} outcomes for the {len(members)} calls of request {pack.id}")
        self._close_pack(pack)
        # Results begin with `=` and exceptions with `!`, which both sort before the other kinds.
        if pack.wanted == len(members) and max(outcomes) < b"?":
            ids = [call.id for call in members]
            self._outcomes += zip(ids, outcomes, strict=True)
            _each(map(self._calls.pop, ids))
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

    def _send_narrowed(self, call: _Call, refusal: Result, now: float) -> bool:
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

    def _why_unfit(self, address: str, welcome: Welcome, now: float) -> str:
        if welcome.version != VERSION:
            return f"the server speaks version {welcome.version} of the protocol, and this client {VERSION}"
        if not self._choice.accept(address, welcome, now):
            return f"this server doesn't belong to the cluster {self._choice.cluster_id}"
        return ""

    def _welcomed(self, connection: _Connection, welcome: Welcome, now: float) -> str:
        if why := self._why_unfit(connection.address, welcome, now):
            return why
        before, connection.welcome = connection.welcome, welcome
        connection.dead_at, connection.excuses = inf, 0
        connection.hello_at = now + (connection.check_s if connection.pending or connection.watches else REFRESH_S)
        has_better = self._choice.find_better(connection.address, self.home(), now) or welcome.is_cut_off
        if not self._needs_leader:
            has_better = self._choice.find_deserted(connection.address, now)
        connection.wants_better = has_better and not welcome.no_queries
        if not connection.wants_better or (before and before.leader != welcome.leader):
            connection.scout, connection.leave_at = None, inf
        return ""

    def _take_refusal(self, call: _Call, refused: Refused, now: float) -> str:
        if refused.reason is Reason.NOT_LEADER:
            self._choice.prefer(refused.leader)
            return refused.text or "not the leader"
        if refused.reason is Reason.RESULT_LOST and call.kind is not OPEN:
            self._end(call, AnswerNotKept(refused.text))
        elif refused.reason is Reason.REFUSED and call.members and not call.may_have_run:
            # Its calls alone may be welcome, for example if the leader has a lower `max_command_bytes`.
            members = self._unpack(call)
            for member in members:
                member.is_alone = True
            self._send_again(members)
        elif refused.reason is Reason.REFUSED and call.kind is not OPEN:
            self._fail(call, Refusal(refused.text))
        else:
            if refused.reason is Reason.SESSION_EXPIRED and call.session is self._session:
                self._session = None
            call.may_have_run |= refused.reason is Reason.OUTCOME_UNKNOWN
            self._problem = refused.text
            if not self._refused:
                self._retry_at = now + pause_s(self._rng, call.refusals)
            call.refusals += 1
            self._refused.append(call)
        return ""

    # -- calls

    def _fill(self, connection: _Connection, now: float) -> bytes:
        """Return what to send now: all calls for which there is room."""
        frames: list[bytes] = []
        if now >= self._patience.until:
            self._patience.reset()
        if connection.welcome is not None and (self._commands or self._queries):
            can_open = self._session is None and not self._is_opening and not connection.welcome.no_commands
            if self._commands and can_open:
                self._is_opening = True
                self._queries.append(_Call(next(self._ids), OPEN, b"", inf))
            frames = self._requests(connection, connection.welcome)
            if frames:
                connection.sent_at = now
                if now + connection.check_s < connection.hello_at < inf:
                    connection.hello_at = now + connection.check_s
        if connection.forgotten:
            frames += [encode(Forget(call_id)) for call_id in connection.forgotten]
            connection.forgotten.clear()
        if now >= connection.hello_at:
            connection.hello_at, connection.dead_at = inf, now + SILENCE_S
            connection.check_s = min(2 * connection.check_s, CHECK_S)
            frames.append(self._hello)
        if frames and now + self._patience.seconds < connection.overdue_at:
            connection.overdue_at = now + self._patience.seconds
        return b"".join(frames)

    def _requests(self, connection: _Connection, welcome: Welcome) -> list[bytes]:
        """
        Return the frames with all calls for which there is room.

        If the oldest call has none, the others wait, too. Otherwise, a client that always has more queries would never
        send a command.
        """
        queue = self._commands or self._queries
        if len(self._commands) + len(self._queries) == 1 and not (connection.pending or queue[0].members):
            return self._lone_request(queue, connection, welcome)
        frames: list[bytes] = []
        together: list[Command | Query] = []
        lowest = self._session.lowest if self._session is not None else 0
        queues = self._queries, self._commands
        if self._queries and self._commands and self._commands[0].id < self._queries[0].id:
            queues = queues[::-1]
        for queue in queues:
            while queue and connection.has_room(len((call := queue[0]).body)):
                if call.members and _must_unpack(call, welcome):
                    self._send_again(self._unpack(queue.popleft()))
                    continue
                if len(queue) > 1 and connection.costs is not None and queue is self._commands:
                    call = self._pack_first(connection, connection.costs, welcome)
                if not self._prepare(call, welcome):
                    break
                queue.popleft()
                if call.is_over:
                    continue
                connection.add(call)
                request = _request(call, lowest, welcome)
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

    def _lone_request(self, queue: deque[_Call], connection: _Connection, welcome: Welcome) -> list[bytes]:
        """Do what `_requests` does, more quickly, for a client that makes one call at a time."""
        if not self._prepare(queue[0], welcome) or (call := queue.popleft()).is_over:
            return []
        connection.add(call)
        return [encode(_request(call, call.session.lowest if call.session else 0, welcome))]

    def _pack_first(self, connection: _Connection, costs: _Costs, welcome: Welcome) -> _Call:
        """Replace the first commands that wait by a pack, if at least two fit into one. Return the first command."""
        queue, session = self._commands, self._session
        if session is None or welcome.no_commands:
            return queue[0]
        max_bytes = min(packs.MAX_PACK_BYTES, welcome.max_command_bytes, MAX_PENDING_BYTES - connection.pending_bytes)
        members = costs.first_of(islice(queue, max(0, min(packs.MAX_PACK_CALLS, session.room))), max_bytes)
        if len(members) < 2:
            return queue[0]
        body = packs.encode_pack([call.body for call in members])
        pack = _Call(next(self._ids), COMMAND, body, inf, is_alone=True, members=members, wanted=len(members))
        # In one step, which Ctrl-C can't interrupt. A member that didn't know its pack would be sent twice.
        _each(map(setattr, members, repeat("pack"), repeat(pack)))
        for _ in members:
            queue.popleft()
        queue.appendleft(pack)
        return pack

    def _unpack(self, pack: _Call) -> Sequence[_Call]:
        """End a pack, and return its calls."""
        members = pack.members
        self._close_pack(pack)
        for call in members:
            call.pack = None
        return members

    def _close_pack(self, pack: _Call) -> None:
        # Without its members, the pack is in no cycle that would wait for the garbage collector.
        pack.is_over, pack.members = True, ()
        if pack.session is not None:
            pack.session.unanswered.pop(pack.sequence, None)

    def _prepare(self, call: _Call, welcome: Welcome) -> bool:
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

    def _send_again(self, calls: Iterable[_Call]) -> None:
        """Put calls back into the queues."""
        again = dict.fromkeys(call.pack or call for call in calls if not call.is_over)
        self._queries.extend(call for call in again if call.kind is not COMMAND)
        commands = [*(call for call in again if call.kind is COMMAND), *self._commands]
        # A new command may have to wait until one of the others has its result.
        commands.sort(key=lambda call: call.session is None or call.session is not self._session)
        # The same queue, since `_requests` may be emptying it.
        self._commands.clear()
        self._commands += commands

    def _end_late_calls(self, now: float) -> float:
        """Return the earliest deadline of the other calls."""
        while self._calls:
            call = next(iter(self._calls.values()))
            if call.deadline > now:
                return call.deadline
            if call.is_unchanged:
                self._extend(call, now)
            else:
                self._stop_waiting(
                    call, f"no answer within {self._timeout_s:g} s; last problem: {self._last_problem()}"
                )
        return inf

    def _last_problem(self) -> str:
        if self._problem or self._connection is None:
            return self._problem or "none"
        return f"{self._connection.address}: {self._silence()}"

    def _silence(self) -> str:
        """Return why to give up a server that sends nothing."""
        connection = self._connection
        assert connection is not None
        if not connection.is_made:
            return why_no_address(*parse_address(connection.address, None)) or "no answer in time"
        return f"no answer in time{_WRONG_PORT if connection.welcome is None else ''}"

    def _unconfirm(self, call: _Call, now: float) -> None:
        """The server doesn't watch this call any more. Its deadline counts from now on."""
        if call.is_unchanged and not call.is_over:
            self._extend(call, now)
        call.is_unchanged = False

    def _extend(self, call: _Call, now: float) -> None:
        """Give a call the whole timeout again. The calls stay in the order of their deadlines."""
        del self._calls[call.id]
        call.deadline = now + self._timeout_s
        self._calls[call.id] = call

    def _stop_waiting(self, call: _Call, why: str) -> None:
        sent = call.pack or call
        if sent.may_have_run or (self._connection is not None and sent.id in self._connection.pending):
            call.may_have_run = True
        self._fail(call, Unavailable(why))

    def _fail(self, call: _Call, error: Refusal) -> None:
        """End a call of which the last attempt did nothing. An earlier attempt may still be carried out."""
        is_unknown = call.may_have_run and call.kind is COMMAND
        self._end(call, OutcomeUnknown(0, str(error)) if is_unknown else error)

    def _end(self, call: _Call, outcome: bytes | Exception) -> None:
        if call.members:
            for member in self._unpack(call):
                # Each caller raises its own, or the tracebacks would add up.
                self._end(member, copy.copy(outcome))
        elif not call.is_over:
            self._forget(call)
            self._outcomes.append((call.id, outcome))

    def _forget(self, call: _Call) -> None:
        del self._calls[call.id]
        call.is_over = True
        self._repeats.discard(call.id)
        if call.session is not None:
            call.session.unanswered.pop(call.sequence, None)
        elif call.pack is not None:
            call.pack.wanted -= 1
            if not call.pack.wanted:
                self._close_pack(call.pack)
        connection = self._connection
        if connection and (call.id in connection.watches or (call.kind is QUERY and call.id in connection.pending)):
            connection.forgotten.append(call.id)


def _must_unpack(pack: _Call, welcome: Welcome) -> bool:
    """
    Whether the calls of a pack must be sent without it.

    A pack that may be in the log is repeated byte for byte, also with the calls that nobody waits for. Their callers
    know that the outcome is unknown. In any other pack, such a caller was told that nothing was done.
    """
    is_unfit = pack.wanted < len(pack.members) or len(pack.body) > welcome.max_command_bytes
    return is_unfit and not pack.may_have_run


def _request(call: _Call, lowest: int, welcome: Welcome) -> Request:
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
