"""
The connections of the kv machine's clients. `txraft.kv.server.service` makes them.

Clients may send requests without waiting for replies. Replies have the order of the requests.

Consecutive requests of one kind become a batch, with one Deferred: a proposal of many commands, or a read of many
queries. While a connection has pending writes, its next reads wait, and the other way round. So each request sees the
effects of those before it.

No request may keep the reactor from sending heartbeats. So long replies are formatted in parts, as fast as the client
reads them, and reads of collections stop while the client leaves too much unread. Searches such as KEYS run in
slices. All clients share the time of each turn, see `Turn`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from types import GeneratorType
from typing import Any

import attrs
from twisted.internet.defer import (
    CancelledError,
    Deferred,
    DeferredList,
    DeferredSemaphore,
    succeed,
)
from twisted.internet.interfaces import (
    IDelayedCall,
    IHalfCloseableProtocol,
    IPushProducer,
    IReactorTime,
)
from twisted.internet.protocol import Protocol, connectionDone
from twisted.internet.task import Cooperator
from twisted.logger import Logger
from twisted.protocols.policies import TimeoutMixin
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.errors import CommandTooLarge, FatalError, Refusal
from txraft.kv.server.auth import (
    NO_LOGIN_NOW,
    WRONG_PASSWORD,
    check,
    is_early,
    login_of,
    may_change_user,
    without_login,
)
from txraft.kv.server.connection import Session, blocked, missing_command
from txraft.kv.server.dispatch import LOCAL, SCRIPTS_ARE_OFF, queue_command, unknown_command, wrong_count
from txraft.kv.server.lines import INVALID, LINES
from txraft.kv.server.parser import BrokenStream, Request, RequestSplitter, split_inline
from txraft.kv.server.transactions import InOrder, is_script_query, pack_loads, sources_in
from txraft.kv.store.calls import Steps
from txraft.kv.store.commands import COMMANDS, Command, Kind, Limits, WrongRequest, check_key, check_value, find_command
from txraft.kv.store.entries import GET_PREFIX, LAST_OP_OF_VERSION_1, Op, Query, SetFlag, pack_fields, pack_set_with
from txraft.kv.store.lua_states import sha1_hex
from txraft.kv.store.resp import Formats, Raw, format_results, simple_results
from txraft.kv.store.scripts import NAMES as SCRIPT_NAMES
from txraft.kv.store.values import Refused
from txraft.net.tcp import tune, write_now
from txraft.sessions.users import ANYBODY, User

WRITE_BYTES = 128 * 1024
"""How much of the replies is formatted at a time. If the client doesn't read them, the rest needs no memory."""
_PART_BYTES = 64 * 1024

MERGE_REQUESTS = 1024
MERGE_BYTES = 256 * 1024
"""A batch that waits takes in the requests after it, until it reaches one of these limits."""

VANISHED_S = 60
"""A client that hasn't answered for this long, not even on the level of TCP, is disconnected."""

MAX_SCRIPTS = 8
"""How many scripts of one client are in the log at a time. A short one may return many MB."""

UNREAD_S = 5
"""How long a client with `unread_bytes` of replies may read nothing before it is disconnected."""

SEARCHES = 4
"""How many searches run at the same time. Each may need a list of all keys."""
_SLICE_S = 0.01

LARGE_READ = 4096
"""Data of this size from one client may have to wait for the next turn of the reactor."""


_LOCAL = Kind.LOCAL  # An attribute of an Enum costs each request as much as a call.
_SCRIPT = bytes([Query.SCRIPT])
_ALONE = (Kind.SEARCH, Kind.IN_ORDER)
"""Requests of these kinds are the only ones at the node for their connection."""


class _Batch:
    """
    Consecutive requests of one kind and protocol, and later their replies.

    `received_bytes` is about the size of the requests on the wire. For local commands, `requests` has their results.
    `unread_bytes` is about the size of the results, if the client was behind when they came.
    """

    __slots__ = (
        "_results",
        "_step",
        "formats",
        "is_answered",
        "is_done",
        "kind",
        "max_requests",
        "received_bytes",
        "requests",
        "scripts",
        "unread_bytes",
    )

    def __init__(self, kind: Kind, formats: Formats) -> None:
        self.kind = kind
        self.formats = formats
        self.requests: list[Any] = []
        self.max_requests = 1 if kind in _ALONE else MERGE_REQUESTS
        self.scripts = 0
        self.received_bytes = 0
        self.unread_bytes = 0
        self.is_answered = False
        self.is_done = False
        # How many results to format at a time, for about `_PART_BYTES`. The last ones show how large they are.
        self._step = 2

    def answer(self, results: Sequence[object]) -> None:
        """Take the results of all requests."""
        assert len(results) == len(self.requests), (len(results), len(self.requests))
        self._results: Iterator[object] = iter(results)
        self.requests = []
        self.is_answered = True

    @property
    def is_costly(self) -> bool:
        """Whether it has reads that may take long, or need much memory, however short their requests are."""
        return self.kind is Kind.READ and max(self.requests)[0] >= Query.CALL

    def split_off(self, count: int) -> _Batch:
        """Return a new batch that takes over the first requests."""
        first = _Batch(self.kind, self.formats)
        first.requests, self.requests = self.requests[:count], self.requests[count:]
        return first

    def next_replies(self) -> bytes:
        """Return the next few replies. Sets `is_done` if they are the last ones."""
        results = list(islice(self._results, self._step))
        try:
            replies = b"".join(format_results(self.formats, results))
        except KeyError:
            self._results = simple_results(self.formats, chain(results, self._results))
            return self.next_replies()
        self.is_done = len(results) < self._step
        if not self.is_done:
            self._step = min(_PART_BYTES * len(results) // (len(replies) + 1) + 1, 64)
        return replies


_SAMPLE = 1000


def _memory_of(result: object) -> int:
    """Return about how many bytes a result needs. Of a large one, this looks at some elements only."""
    if type(result) is bytes:
        return 32 + len(result)
    if isinstance(result, dict):
        some = sum(map(_memory_of, chain.from_iterable(islice(result.items(), _SAMPLE))))
        return 32 + some * max(len(result), _SAMPLE) // _SAMPLE
    if isinstance(result, list | tuple):
        step = len(result) // _SAMPLE + 1
        return 32 + step * sum(map(_memory_of, result[::step]))
    return 32


class Turn:
    """
    Limits how long all clients together keep the reactor in one turn. What exceeds it waits for the next turns.

    Small requests with short replies don't ask, as this costs as much as one of them.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._deadline: float | None = None
        self._waiting: deque[Callable[[], None]] = deque()

    def is_over(self) -> bool:
        """Return whether the clients have had their time in this turn. The first call begins it."""
        now = self._clock.seconds()
        if self._deadline is None:
            self._deadline = now + _SLICE_S
            self._clock.callLater(0, self._next)
        return now >= self._deadline

    def wait(self, work: Callable[[], None]) -> None:
        """Call `work` in a later turn."""
        self.is_over()
        self._waiting.append(work)

    def _next(self) -> None:
        self._deadline = None
        while self._waiting and not self.is_over():
            self._waiting.popleft()()


class Searches:
    """Runs the searches of all clients in slices, so that other work is done between them."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._places = DeferredSemaphore(SEARCHES)
        self._cooperator = Cooperator(self._slice, lambda run: clock.callLater(0, run))

    def _slice(self) -> Callable[[], bool]:
        deadline = self._clock.seconds() + _SLICE_S
        return lambda: self._clock.seconds() >= deadline

    def run(self, ask: Callable[[Sequence[bytes]], Deferred[Any]], requests: Sequence[bytes]) -> Deferred[Any]:
        """Call `ask(requests)` when it is its turn. Fires with the list of results, after all their steps."""
        return self._places.run(lambda: ask(requests).addCallback(self._finish))

    def _finish(self, results: Sequence[object]) -> Sequence[object] | Deferred[Any]:
        if not any(isinstance(result, GeneratorType) for result in results):
            return results
        finished: list[object] = []

        def steps() -> Steps:
            for result in results:
                if isinstance(result, GeneratorType):
                    result = yield from result
                finished.append(result)

        return self._cooperator.coiterate(steps()).addCallback(lambda _: finished)


@attrs.frozen
class Bounds:
    """
    Limits for one connection.

    `request_bytes` is the longest incomplete request. At `pipeline` pending requests or `pipeline_bytes` of them, the
    server stops reading from the connection. One last read may exceed these two. A client that leaves `unread_bytes` of
    replies unread is disconnected, and so is a client that sends nothing for `idle_s`, if that isn't 0.
    """

    request_bytes: int
    pipeline: int
    pipeline_bytes: int
    unread_bytes: int = 256 * 1024 * 1024
    idle_s: float = 0


OnMade = Callable[["KeyValueProtocol", Session], bool]
OnLost = Callable[["KeyValueProtocol", Session], None]


_PLAIN_WORDS = frozenset((b"get", b"set", b"del"))


def parse_plain_line(limits: Limits, line: bytes) -> tuple[Kind, bytes]:
    """
    Return kind and bytes of `get KEY`, `set KEY VALUE` or `del KEY`.

    The value is the rest of the line, including spaces.

    :raises WrongRequest: the line is invalid, or key or value is too long.
    """
    word, _, rest = line.partition(b" ")
    if word == b"set":
        key, space, value = rest.partition(b" ")
        if not key or not space:
            raise WrongRequest(INVALID)
        check_key(limits, key)
        return Kind.WRITE, pack_set_with(key, check_value(limits, value), SetFlag.RETURN_OLD)
    if word not in (b"get", b"del") or not rest or b" " in rest:
        raise WrongRequest(INVALID)
    check_key(limits, rest)
    if word == b"get":
        return Kind.READ, GET_PREFIX + rest
    return Kind.WRITE, pack_fields(Op.DELETE, [rest])


@implementer(IPushProducer, IHalfCloseableProtocol)
class KeyValueProtocol(Protocol, TimeoutMixin):
    """
    The connection of one client.

    :param searches: shared by all connections. So is `turn`.
    :param on_made: called when the client has connected. Returns False if there are too many clients.
    :param on_lost: called when the connection is closed.
    """

    # Twisted declares ITransport or None, which lacks most methods of a TCP transport.
    transport: Any
    _log = Logger()

    def __init__(
        self,
        session: Session,
        bounds: Bounds,
        clock: IReactorTime,
        searches: Searches,
        turn: Turn,
        on_made: OnMade,
        on_lost: OnLost,
    ) -> None:
        self._session = session
        self._bounds = bounds
        self._searches = searches
        self._turn = turn
        self._clock = clock
        self._on_made = on_made
        self._on_lost = on_lost
        self._limits = session.limits
        self._node = session.context.node
        self._splitter = RequestSplitter(bounds.request_bytes)
        # All batches with missing replies, in order. The last of them also wait for the node.
        self._batches: deque[_Batch] = deque()
        self._waiting: deque[_Batch] = deque()
        # The last waiting batch, which takes in more requests.
        self._open: _Batch | None = None
        self._kind_at_node = Kind.LOCAL
        self._batches_at_node = self._scripts_at_node = 0
        # The work that waits until the client has read replies.
        self._stalled: Callable[[], None] | None = None
        # Of the requests without an answer from the node.
        self._requests = 0
        self._received_bytes = 0
        # Of the replies that came while the client was behind.
        self._unread_bytes = 0
        self._is_submitting = False
        self._is_connected = False
        self._is_reading = True
        # The transport has as many replies as it wants to keep for the client.
        self._is_behind = False
        # The client has left `unread_bytes` of replies unread. It must read some before it sends more.
        self._is_full = False
        # Data that waits for a later turn, whether replies do, and those that are formatted already.
        self._unparsed = b""
        self._is_waiting = False
        self._formatted: list[bytes] = []
        # What the client has sent after a login that isn't decided yet, or before this server knows the users.
        self._held: list[Request] | None = None
        self._held_problem: BrokenStream | None = None
        self._login: Deferred[Any] | None = None
        self._has_ended = False

    def callLater(self, period: float, func: Callable[[], None]) -> IDelayedCall:
        """Used by TimeoutMixin."""
        return self._clock.callLater(period, func)

    # -- called by the transport

    def connectionMade(self) -> None:
        self._is_connected = True
        tune(self.transport, VANISHED_S, may_pause=True)
        self.setTimeout(self._bounds.idle_s or None)
        self.transport.registerProducer(self, True)
        if not self._on_made(self, self._session):
            self._end_with(ValueError("max number of clients reached"))
            self._submit()
            self._deliver()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._is_connected = False
        self.setTimeout(None)
        self._batches.clear()
        self._waiting.clear()
        if self._login is not None:
            self._login.cancel()
        self._session.context.notifier.leave(self._session)
        self._on_lost(self, self._session)

    def readConnectionLost(self) -> None:
        """The client has sent its last request, but still reads replies."""
        if self._held is not None:
            self._has_ended = True
            return
        self._session.is_closing = True
        self._deliver()

    def writeConnectionLost(self) -> None:
        """Nothing to do: the server never closes only this direction."""

    def pauseProducing(self) -> None:
        """The client must first read what the transport has for it."""
        self._is_behind = True

    def resumeProducing(self) -> None:
        """The client has read everything, or almost."""
        self._is_behind = False
        if self._is_full:
            self.resetTimeout()
        self._deliver()

    def stopProducing(self) -> None:
        """Nothing to do: `connectionLost` follows."""

    def dataReceived(self, data: bytes) -> None:
        if self._session.is_closing:
            return
        if self.timeOut is not None:
            self.resetTimeout()
        if self._unparsed or self._held is not None:
            # TLS may deliver data after `pauseProducing`.
            self._unparsed += data
            self._regulate()
            return
        if len(data) >= LARGE_READ and self._turn.is_over():
            self._unparsed = data
            self._turn.wait(self._parse_later)
            self._regulate()
            return
        requests: list[Request] = []
        problem: BrokenStream | None = None
        try:
            self._splitter.split(data, requests)
        except BrokenStream as error:
            problem = error
        self._take_all(requests, problem)
        if self._batches and not self._batches[-1].is_answered:
            self._batches[-1].received_bytes += len(data)
            self._received_bytes += len(data)
        self._go_on()

    def _go_on(self) -> None:
        """Carry out what was taken, and send replies."""
        self._submit()
        if self._batches and not self._batches[0].is_answered:
            self._regulate()
        else:
            self._deliver()

    def _parse_later(self) -> None:
        data, self._unparsed = self._unparsed, b""
        if self._is_connected:
            self.dataReceived(data)

    def timeoutConnection(self) -> None:
        """The client has sent nothing for `idle_s`, or has read nothing for `UNREAD_S` although it must."""
        if self._is_full:
            self._drop_slow_reader()
        elif self._batches or self._session.subscriptions:
            self.setTimeout(self._bounds.idle_s)
        else:
            self.finish()

    def _drop_slow_reader(self) -> None:
        self.drop(f"it leaves {self._unread_bytes} bytes unread, and kv_max_unread_bytes={self._bounds.unread_bytes}")

    def drop(self, reason: str) -> None:
        """Close the connection now. See `Subscriber`."""
        self._log.warn("closing the connection of {address}: {reason}", address=self._session.address, reason=reason)
        self._session.is_closing = True
        self.transport.abortConnection()

    def finish(self) -> None:
        """Take no more requests. Close after the last reply, or at once if the client doesn't read replies."""
        self._session.is_closing = True
        if self._is_behind and self._is_connected:
            self.transport.abortConnection()
        else:
            self._deliver()

    # -- users

    def note_users(self) -> None:
        """The users of the cluster have changed, or this server knows them now."""
        session, logins = self._session, self._session.context.logins
        assert logins is not None
        now = logins.present(session.user)
        if session.user is None or (now is not None and now.has_rights_of(session.user)):
            self._become(now)
            if self._held is not None:
                self._release()
        else:
            # The client connects again, and gets its present rights.
            self.finish()

    def _become(self, user: User | None) -> None:
        self._session.become(user)
        self._limits = self._session.limits

    def _take_checked(self, requests: Sequence[Request]) -> None:
        """Add requests to batches like `_take`, but only those that the client's user may send."""
        session, logins = self._session, self._session.context.logins
        assert logins is not None
        for place, request in enumerate(requests):
            is_plain = not isinstance(request, list) and self._is_plain(request)
            try:
                arguments = self._split(request)
            except BrokenStream as error:
                self._end_with(error)
                return
            if not arguments:
                continue
            login = login_of(arguments)
            formats = LINES if is_plain else session.formats
            if not logins.is_ready and (login or not is_early(arguments)):
                if logins.problem is not None:
                    self._add(Kind.LOCAL, formats, logins.problem)
                    continue
                self._held = list(requests[place:])
                return
            refused = check(session, arguments) if logins.is_ready else None
            if login and not (session.transaction or session.subscriptions):
                self._held = list(requests[place + 1 :])
                host = session.address.rpartition(":")[0]
                self._login = logins.login(host, *login)
                self._login.addCallback(self._logged_in, arguments).addErrback(self._login_failed)
                return
            if refused or login:
                if session.transaction is not None:
                    session.transaction.is_broken = True
                self._add(Kind.LOCAL, formats, refused or NO_LOGIN_NOW)
                continue
            self._take((request if is_plain else arguments,))
            if session.is_closing:
                return
            if arguments[0].upper() == b"RESET":
                self._become(logins.present())

    def _logged_in(self, user: User | None, arguments: list[bytes]) -> None:
        self._login = None
        if user is None:
            self._reply(WRONG_PASSWORD)
        else:
            self._become(user)
            if len(arguments) > 3:
                self._take((without_login(arguments),))
            else:
                self._reply(True)
        # Later, since the client may have sent thousands of logins at once.
        self.callLater(0, self._release)

    def _login_failed(self, failure: Failure) -> None:
        if not failure.check(CancelledError):
            self._abort(failure)

    def _release(self) -> None:
        """Take the requests that have waited, unless they wait for another login by now."""
        if self._login is not None:
            return
        (held, problem), self._held, self._held_problem = (self._held or [], self._held_problem), None, None
        if not self._is_connected:
            return
        if not self._session.is_closing:
            self._take_all(held, problem)
        # Also if `finish` was called meanwhile: the reply to the login is still to be sent.
        self._go_on()
        if self._held is None and self._unparsed:
            self._parse_later()
        if self._held is None and self._has_ended:
            self.readConnectionLost()

    # -- requests

    def _take_all(self, requests: Sequence[Request], problem: BrokenStream | None) -> None:
        """Take requests, and end the connection if there is a problem after them."""
        user = self._session.user
        if user is ANYBODY or (user is not None and not user.is_limited and not any(map(may_change_user, requests))):
            self._take(requests)
        else:
            self._take_checked(requests)
        if self._held is not None:
            self._held_problem = problem
        elif problem is not None and not self._session.is_closing:
            self._end_with(problem)

    def _split(self, request: Request) -> list[bytes]:
        """
        Return the arguments of a request, also of a line.

        :raises BrokenStream: the quotes are unbalanced.
        """
        if isinstance(request, list):
            return request
        return request.split(b" ", 2) if self._is_plain(request) else split_inline(request)

    def _is_plain(self, line: bytes) -> bool:
        """Return whether a line is one of raftcore's. All others are Redis commands."""
        return line.partition(b" ")[0] in _PLAIN_WORDS and self._session.transaction is None

    def _take(self, requests: Sequence[Request]) -> None:
        """Add requests to batches, up to one that ends the connection."""
        for request in requests:
            try:
                if isinstance(request, list):
                    self._take_command(request)
                elif self._is_plain(request):
                    self._take_plain_line(request)
                elif arguments := split_inline(request):
                    self._take_command(arguments)
            except WrongRequest as error:
                self._reply(error.reply)
            except BrokenStream as error:
                self._end_with(error)
            if self._session.is_closing:
                return

    def _take_plain_line(self, line: bytes) -> None:
        if self._session.block is not None:
            self._add(Kind.LOCAL, LINES, blocked(self._session, [line[:3]]))
            return
        try:
            kind, request = parse_plain_line(self._limits, line)
        except WrongRequest as error:
            self._add(Kind.LOCAL, LINES, error.reply)
        else:
            self._add(kind, LINES, request)

    def _take_command(self, arguments: list[bytes]) -> None:
        session = self._session
        if session.transaction is not None or session.block is not None:
            decide = blocked if session.transaction is None else queue_command
            result = decide(session, arguments)
            if result is not None:
                self._reply(result)
                return
        command = COMMANDS.get(arguments[0]) or find_command(arguments[0])
        if command is None:
            self._reply(missing_command(session, arguments[0]) or unknown_command(arguments))
        elif len(arguments) not in command.counts:
            self._reply(wrong_count(session, command, len(arguments)))
        elif command.kind is _LOCAL:
            result = LOCAL[command.name](session, arguments)
            if isinstance(result, InOrder):
                if not result.is_read or result.scripts:
                    self._check_versions()
                self._add(Kind.IN_ORDER, session.formats, result)
            else:
                self._reply(result)
        else:
            request = command.handler(self._limits, arguments)
            if request[0] > LAST_OP_OF_VERSION_1 and command.kind is Kind.WRITE:
                self._check_versions(command.since)
                if command.name in SCRIPT_NAMES:
                    self._take_script(command, arguments, request)
                    return
            self._add(command.kind, session.formats, request)

    def _take_script(self, command: Command, arguments: list[bytes], request: bytes) -> None:
        """Add the command of a script. If the script can't write, it becomes a query."""
        formats = self._session.formats
        if not self._session.context.allows_scripts:
            self._reply(SCRIPTS_ARE_OFF)
        elif not is_script_query(self._limits.user, command.name):
            self._add(Kind.WRITE, formats, request)
            self._count_script()
        elif sources := self._not_stored(sources_in(command.name, arguments)):
            query = InOrder(lambda: _SCRIPT + request, lambda result: result, is_read=True, scripts=sources)
            self._add(Kind.IN_ORDER, formats, query)
        else:
            self._add(Kind.READ, formats, _SCRIPT + request)

    def _not_stored(self, sources: Sequence[bytes]) -> list[bytes]:
        stored = self._session.context.machine.scripts
        return [source for source in dict.fromkeys(sources) if sha1_hex(source) not in stored]

    def _count_script(self) -> None:
        """The last request is a script."""
        batch = self._waiting[-1]
        batch.scripts += 1
        if batch.scripts == MAX_SCRIPTS:
            batch.max_requests = 0

    def _check_versions(self, needed: int = 2) -> None:
        """
        Check that all servers know the commands of this version of the state machine.

        :raises WrongRequest: that version isn't active yet.
        """
        machine = self._session.context.machine
        # A new cluster puts it in force before the first command.
        if 0 < machine.version_in_force < needed:
            outdated = self._node.upgrades.outdated()
            advice = f"upgrade {', '.join(outdated)}" if outdated else "try again soon"
            text = f"ERR not supported until all servers run this version of txraft; {advice}"
            raise WrongRequest(Refused(text.encode()))

    def _reply(self, result: object) -> None:
        """Add the result of a command that this server has answered alone."""
        # HELLO has changed `formats` by now, and its reply already has the new protocol.
        self._add(Kind.LOCAL, self._session.formats, result)

    def _add(self, kind: Kind, formats: Formats, item: object) -> None:
        """Add a request for the node, or the result of a local command."""
        batch = self._open
        if (
            batch is None
            or batch.kind is not kind
            or batch.formats is not formats
            or len(batch.requests) >= batch.max_requests
        ):
            batch = self._open = _Batch(kind, formats)
            self._batches.append(batch)
            self._waiting.append(batch)
        batch.requests.append(item)
        self._requests += 1

    def _end_with(self, error: Exception) -> None:
        """Send this error as the last reply, then close."""
        self._reply(Refused(b"ERR " + str(error).encode()))
        self._session.is_closing = True

    # -- to the node and back

    def _submit(self) -> None:
        """Give the node all batches that don't have to wait."""
        # If the node answers at once, this loop continues with the next batch. Recursion could be too deep.
        self._is_submitting = True
        waiting = self._waiting
        while waiting:
            batch = waiting[0]
            if batch.kind is Kind.LOCAL:
                self._settle(batch, batch.requests)
            else:
                kind = Kind.SEARCH if batch.is_costly else batch.kind
                if self._batches_at_node and (kind is not self._kind_at_node or kind in _ALONE):
                    break
                if self._scripts_at_node + batch.scripts > MAX_SCRIPTS:
                    break
                if self._unread_bytes >= self._bounds.unread_bytes:
                    self._stalled = self._stalled or self._go_on
                    break
                self._scripts_at_node += batch.scripts
                self._kind_at_node = kind
                self._batches_at_node += 1
                self._start(batch)
            waiting.popleft()
        # What comes after a message must also be sent after it.
        is_open = waiting and waiting[-1] is self._batches[-1] and waiting[-1].received_bytes < MERGE_BYTES
        self._open = waiting[-1] if is_open else None
        self._is_submitting = False

    def _start(self, batch: _Batch) -> None:
        if batch.kind is Kind.WRITE:
            outcome = self._node.propose_many(batch.requests)
        elif batch.kind is Kind.READ:
            # The node would evaluate all in one turn. So it only confirms that its state is current, see `_read_on`.
            is_sliced = batch.is_costly and (len(batch.requests) > 1 or batch.requests[0].startswith(_SCRIPT))
            outcome = self._node.read_many([] if is_sliced else batch.requests)
        elif batch.kind is Kind.IN_ORDER:
            outcome = self._ask_in_order(*batch.requests)
        else:
            outcome = self._searches.run(self._search, batch.requests)
        outcome.addBoth(self._ended, batch)

    def _ask_in_order(self, request: InOrder) -> Deferred[Any]:
        asked: Deferred[Any]
        if not request.is_read:
            asked = self._node.propose(request.make())
        elif (query := request.make())[0] < Query.TRANSACTION:
            asked = self._node.read(query)
        else:
            sources = self._not_stored(request.scripts)
            # If this fails, EVALSHA answers NOSCRIPT, and the client sends the script again.
            asked = self._node.propose(pack_loads(sources)) if sources else succeed(None)
            asked.addBoth(lambda _: self._node.read_many([])).addCallback(lambda _: self._query_in_turn(query))
        return asked.addCallbacks(lambda result: [request.finish(result)], request.fail)

    def _query_in_turn(self, query: bytes) -> Deferred[Any]:
        """Evaluate a query as soon as a turn has time for it. The node has confirmed its state, as for `_read_on`."""
        ready: Deferred[Any] = Deferred()
        ready.addCallback(lambda _: self._node.failure or self._query(query))
        if self._turn.is_over():
            self._turn.wait(partial(ready.callback, None))
        else:
            ready.callback(None)
        return ready

    def _search(self, requests: Sequence[bytes]) -> Deferred[Any]:
        return self._node.read_many(requests) if self._is_connected else succeed([])

    def _ended(self, outcome: Sequence[object] | Failure, batch: _Batch) -> None:
        """Take the node's answer. This is one callback, because each costs as much as a tenth of a request."""
        try:
            if isinstance(outcome, Failure):
                self._failed(outcome, batch)
            else:
                self._answered(outcome, batch)
        except Exception:
            self._abort(Failure())

    def _answered(self, results: Sequence[object], batch: _Batch) -> None:
        if not self._is_connected:
            return
        if batch.kind is Kind.READ and GeneratorType in map(type, results):
            # These look at large collections.
            self._searches.run(lambda _: succeed(results), ()).addBoth(self._ended, batch)
            return
        if len(results) < len(batch.requests):
            self._settle_first(batch, results)
            self._read_on(batch)
            return
        self._settle(batch, results, is_counted=batch.scripts > 0)
        self._batches_at_node -= 1
        self._scripts_at_node -= batch.scripts
        if not self._is_submitting:
            self._submit()
            self._deliver()

    def _read_on(self, batch: _Batch) -> None:
        """
        Evaluate the reads of a costly batch, while this turn lasts and the client's unread replies are below the limit.

        The node has confirmed its state since the requests came. Every later state is linearizable for them, too.
        """
        if not self._is_connected:
            return
        if self._node.failure is not None:
            self._ended(Failure(self._node.failure), batch)
            return
        results: list[object] = []
        room = self._bounds.unread_bytes - self._unread_bytes
        for request in batch.requests:
            if room <= 0 or self._turn.is_over():
                break
            results.append(result := self._query(request))
            if type(result) is GeneratorType or len(results) == len(batch.requests):
                self._ended(results, batch)
                return
            room -= _memory_of(result)
        self._settle_first(batch, results)
        if room > 0:
            self._turn.wait(partial(self._read_on, batch))
        else:
            self._stalled = partial(self._read_on, batch)
        self._deliver()

    def _query(self, request: bytes) -> object:
        try:
            return self._node.query(request)
        except Exception as error:
            self._log.failure("unexpected error for a request")
            return error

    def _settle_first(self, batch: _Batch, results: Sequence[object]) -> None:
        """The replies to the first requests of `batch` can be sent now."""
        if results:
            first = batch.split_off(len(results))
            self._batches.insert(self._batches.index(batch), first)
            self._settle(first, results, is_counted=True)

    def _settle(self, batch: _Batch, results: Sequence[object], is_counted: bool = False) -> None:
        """The replies of `batch` can be sent now. They count as unread if `is_counted`, or if the client is behind."""
        self._requests -= len(batch.requests)
        self._session.context.requests += len(batch.requests)
        self._received_bytes -= batch.received_bytes
        if self._is_behind or is_counted:
            batch.unread_bytes = sum(map(_memory_of, results))
            self._unread_bytes += batch.unread_bytes
        batch.answer(results)

    def _failed(self, failure: Failure, batch: _Batch) -> None:
        if failure.check(CommandTooLarge) and len(batch.requests) > 1:
            self._start_one_by_one(batch)
            return
        if not failure.check(Refusal, FatalError):
            self._log.failure("unexpected error for a request", failure)
        self._answered([failure.value] * len(batch.requests), batch)

    def _start_one_by_one(self, batch: _Batch) -> None:
        """Try the requests of a batch one by one. The node refuses a whole batch if one command is too large."""
        send = self._node.propose if batch.kind is Kind.WRITE else self._node.read
        outcomes = DeferredList([send(request) for request in batch.requests], consumeErrors=True)
        outcomes.addCallback(lambda pairs: [result if good else result.value for good, result in pairs])
        outcomes.addBoth(self._ended, batch)

    def _abort(self, failure: Failure) -> None:
        self._log.failure(
            "closing the connection of {address} after an unexpected error", failure, address=self._session.address
        )
        if self._is_connected:
            self.transport.abortConnection()

    # -- replies and messages

    def push(self, messages: Sequence[Raw]) -> None:
        """
        Send messages after the replies to all requests up to now. See `Subscriber`.

        If the client has left too much unread, disconnect it. That it can't send requests doesn't stop the messages.
        """
        if not self._is_connected or self._session.is_closing:
            return
        if self._unread_bytes >= self._bounds.unread_bytes:
            self._drop_slow_reader()
            return
        batch = _Batch(Kind.LOCAL, self._session.formats)
        batch.requests += messages
        batch.unread_bytes = sum(map(_memory_of, messages))
        self._unread_bytes += batch.unread_bytes
        batch.answer(messages)
        self._batches.append(batch)
        self._open = None
        self._deliver()

    def _deliver(self) -> None:
        """Send the replies that are ready, in order, as long as the client reads them and this turn lasts."""
        if not self._is_connected or self._is_waiting:
            return
        replies, self._formatted = self._formatted, []
        size = sum(map(len, replies))
        batches = self._batches
        while batches and (batch := batches[0]).is_answered and not self._is_behind:
            part = batch.next_replies()
            replies.append(part)
            size += len(part)
            if batch.is_done:
                self._unread_bytes -= batches.popleft().unread_bytes
            if size >= WRITE_BYTES:
                # This is more than the transport wants to keep. It calls `pauseProducing`, and later `resumeProducing`.
                self.transport.write(b"".join(replies))
                replies, size = [], 0
            if batches and batches[0].is_answered and self._turn.is_over():
                # Not in pieces: a client that sends a request for each reply would from then on send small batches.
                self._formatted = replies
                self._is_waiting = True
                self._turn.wait(self._deliver_later)
                break
        if size and not self._is_waiting:
            write_now(self.transport, b"".join(replies))
        if self._stalled is not None and self._unread_bytes < self._bounds.unread_bytes:
            self._turn.wait(self._stalled)
            self._stalled = None
        if self._session.is_closing and not batches:
            self._close()
        else:
            self._regulate()

    def _deliver_later(self) -> None:
        self._is_waiting = False
        self._deliver()

    def _close(self) -> None:
        self._is_connected = False
        # Otherwise, the transport would wait for its producer before it closes.
        self.transport.unregisterProducer()
        self.transport.loseConnection()

    def _regulate(self) -> None:
        """Stop or resume reading from the client, depending on the limits."""
        bounds = self._bounds
        if self._is_full is not (self._unread_bytes >= bounds.unread_bytes):
            self._is_full = not self._is_full
            self.setTimeout(UNREAD_S if self._is_full else bounds.idle_s or None)
        may_read = (
            not self._is_full
            and not self._unparsed
            and not self._is_waiting
            and not self._session.is_closing
            and self._requests < bounds.pipeline
            and self._received_bytes < bounds.pipeline_bytes
        )
        if may_read is self._is_reading or not self._is_connected:
            return
        self._is_reading = may_read
        if may_read:
            self.transport.resumeProducing()
        else:
            self.transport.pauseProducing()
