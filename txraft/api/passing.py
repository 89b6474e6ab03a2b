"""
A standby passes each request to the leader, which answers it like one of its own. So each ready server is useful.

The standby reads HTTP and checks the origin. The leader checks the user, and reads the arguments with the active class.
It never passes a request on. If it can't serve, it declines, and the standby begins again. By then, the standby
itself may serve.

A quarantined server does the same. A standby is one while it waits for a snapshot.

A request whose tunnel closes may have been executed. The standby can't tell a command from a query, since only the
active class knows. So it repeats only GET, HEAD, watches, and requests with an idempotency key.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from itertools import count
from typing import Any

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from txraft.api.connection import ANSWER_S, Exchange
from txraft.api.exchange import BaseExchange
from txraft.api.problems import Kind, Problem
from txraft.errors import NotLeader, OutcomeUnknown, Quarantined, Stopped
from txraft.frontend import Host, User
from txraft.frontend.tunnels import IDLE_TICKS, Tunnel
from txraft.util.presence import Presence

MIN_PAUSE_S, MAX_PAUSE_S = 0.002, 0.2
"""While no server serves, a request looks for one after a pause. The pause doubles each time."""

MAX_PASSED = 2000
"""How many requests of one standby a server may have at a time."""


class _Message(msgspec.Struct, array_like=True):
    """:ivar id: the request's number in this tunnel."""

    id: int


class _Request(_Message, tag="request"):
    """
    :ivar address: the client's IP address, which wrong passwords slow down.
    :ivar parts: `api_parts` of the standby.
    :ivar needs_login: the standby has users, so it may have let this client in without a certificate.
    """

    method: bytes
    uri: bytes
    headers: dict[bytes, list[bytes]]
    body: bytes
    address: str
    parts: frozenset[str]
    needs_login: bool


class _Next(_Message, tag="next", omit_defaults=True):
    """
    The client has read a watch's last result.

    :ivar is_half_closed: instead, the client has closed its side. Release 0.5 ignores this field, which does no harm.
    """

    is_half_closed: bool = False


class _Cancel(_Message, tag="cancel"):
    """The client has left, or has got an error."""


class _Response(_Message, tag="response"):
    """The end of a request. For a watch that has begun, it is the problem for the last event."""

    body: bytes
    status: int
    media_type: str
    headers: dict[str, str]


class _Result(_Message, tag="result"):
    """The next result of a watch."""

    body: bytes


class _Declined(_Message, tag="declined"):
    """The server can't go on with a request. It has done nothing, unless `is_in_doubt`."""

    why: str
    is_in_doubt: bool = False


_encode = msgspec.msgpack.Encoder().encode
_from_standby = msgspec.msgpack.Decoder(_Request | _Next | _Cancel).decode
_from_leader = msgspec.msgpack.Decoder(_Response | _Result | _Declined).decode


# -- on the standby


class Passer:
    """
    Finds a server for the requests that this server's state must not answer.

    :param begin: begins to answer a request on this server. On standby, that fails, and the error comes to `take`.
    """

    def __init__(self, host: Host, parts: frozenset[str], begin: Callable[[Exchange], None]) -> None:
        self._host, self._parts, self._begin = host, parts, begin
        self._routes: dict[str, _Route] = {}

    def take(self, exchange: Exchange, error: BaseException | None) -> bool:
        """Go on with a request that has failed because this server is on standby. Return False for other errors."""
        host = self._host
        if not isinstance(error, Quarantined | OutcomeUnknown | Stopped):
            return False
        # During a switch, the last server with the old code refuses only commands.
        refusal = host.why_not_serving() or (error if isinstance(error, Quarantined) else None)
        if isinstance(refusal, Quarantined):
            leader_id = refusal.leader_id
        elif refusal is not None and exchange.is_passed and host.tunnels.are_usable:
            # The last server with the old code stops right after the switch, for which this request has waited.
            leader_id = host.tunnels.other_leader_id
        else:
            return False
        if leader_id is not None and host.tunnels.is_too_old(leader_id):
            return False
        exchange.is_passed = True
        exchange.on_over = exchange.on_caught_up = exchange.on_users = None
        exchange.is_submitted = exchange.may_have_run
        if isinstance(error, OutcomeUnknown):
            self.begin_again(exchange, str(error), may_have_run=True)
        elif leader_id is None or not self._route_to(leader_id).send(exchange, self._parts):
            self.begin_again(exchange, str(refusal))
        return True

    def _route_to(self, leader_id: str) -> _Route:
        route = self._routes.get(leader_id)
        if route is None or route.tunnel.is_closed:
            route = self._routes[leader_id] = _Route(self._host.tunnels.open(leader_id), self.begin_again)
        return route

    def begin_again(self, exchange: Exchange, why: str, may_have_run: bool = False) -> None:
        """
        Begin a request again after a pause, or fail it because of `why`.

        :param may_have_run: whether the last attempt may have been executed.
        """
        exchange.on_over = exchange.on_caught_up = None
        may_have_run &= exchange.method == b"POST" and not exchange.is_streaming
        if may_have_run and b"Idempotency-Key" not in exchange.headers:
            exchange.fail(Problem(Kind.OUTCOME_UNKNOWN, why))
            return
        exchange.is_submitted = exchange.may_have_run = exchange.may_have_run or may_have_run
        pause_s = self._pause_s(exchange)
        if pause_s is None:
            exchange.connection.is_last = True
            exchange.fail(Problem(Kind.NOT_DONE, why))
            return
        again = self._host.reactor.callLater(pause_s, exchange.attempt, self._begin, exchange)
        exchange.on_over = lambda: again.active() and again.cancel()

    def _pause_s(self, exchange: Exchange) -> float | None:
        """
        Return for how long a request pauses now, or None if it has waited enough.

        A switch may include the transfer of a snapshot, so a request waits as for any answer. Without a leader, it
        waits as long as at a follower. A server that stops must respond before it cuts its connections.
        """
        settings, now = self._host.settings, float(self._host.reactor.seconds())
        since, hopeful_at = exchange.waiting or (exchange.queued_in[1] if exchange.queued_in else now, now)
        is_stopping = exchange.connection.factory.is_finishing
        if not is_stopping and self._host.without_leader() is None:
            hopeful_at = now
        exchange.waiting = since, hopeful_at
        patience_ms = settings.stop_timeout / 2 if is_stopping else settings.forward_timeout
        if now >= min(since + ANSWER_S - 1, hopeful_at + patience_ms / 1000):
            return None
        return min(max(MIN_PAUSE_S, now - since), MAX_PAUSE_S)


class _Route:
    """The requests that this standby has passed to one server. See `Passer.begin_again` for `again`."""

    def __init__(self, tunnel: Tunnel, again: Callable[[Exchange, str, bool], None]) -> None:
        self.tunnel, self._again = tunnel, again
        self._exchanges: dict[int, Exchange] = {}
        self._half_closed: set[int] = set()
        self._ids, self._idle_ticks = count(), 0
        tunnel.on_message, tunnel.on_tick, tunnel.on_closed = self._receive, self._tick, self._closed

    def send(self, exchange: Exchange, parts: frozenset[str]) -> bool:
        """Pass a request on. Return False if the tunnel can't take it now."""
        self._idle_ticks = 0
        if not self.tunnel.has_space:
            return False
        id_, connection = next(self._ids), exchange.connection
        address, needs_login = connection.address.rsplit(":", 1)[0], connection.host.logins.present() is None
        request = exchange.method, exchange.uri, exchange.headers, exchange.body
        self.tunnel.send(_encode(_Request(id_, *request, address, parts, needs_login)))
        self._exchanges[id_] = exchange
        exchange.is_submitted = exchange.method == b"POST"
        exchange.on_over = partial(self._cancel, id_)
        return True

    def _cancel(self, id_: int) -> None:
        if self._exchanges.pop(id_, None) is not None:
            self.tunnel.send(_encode(_Cancel(id_)))

    def _receive(self, data: bytes) -> None:
        message = _from_leader(data)
        exchange = self._exchanges.get(message.id)
        if exchange is None:
            return
        if isinstance(message, _Result):
            exchange.send_result(message.body)
            exchange.on_caught_up = partial(self._ask_next, exchange, message.id)
            if not exchange.is_behind:
                exchange.on_caught_up()
            return
        del self._exchanges[message.id]
        if isinstance(message, _Declined):
            self._again(exchange, f"{self.tunnel.peer_id}: {message.why}", message.is_in_doubt)
        else:
            exchange.respond(message.body, message.status, message.media_type, message.headers)

    def _ask_next(self, exchange: Exchange, id_: int) -> None:
        exchange.on_caught_up = None
        self.tunnel.send(_encode(_Next(id_)))

    def _tick(self) -> None:
        half_closed = {id_ for id_, each in self._exchanges.items() if each.connection.has_sent_all}
        for id_ in sorted(half_closed - self._half_closed):
            self.tunnel.send(_encode(_Next(id_, is_half_closed=True)))
        self._half_closed = half_closed
        self._idle_ticks = 0 if self._exchanges else self._idle_ticks + 1
        if self._idle_ticks >= IDLE_TICKS:
            self.tunnel.close()

    def _closed(self) -> None:
        exchanges, self._exchanges = self._exchanges, {}
        for exchange in exchanges.values():
            self._again(exchange, f"this server has lost its link to {self.tunnel.peer_id}", True)


# -- on the server that serves


class PassedExchange(BaseExchange):
    """A request that a standby has passed to this server."""

    def __init__(self, host: Host, request: _Request, tunnel: Tunnel, pending: dict[int, PassedExchange]) -> None:
        self.server, self.parts, self.needs_login = host, request.parts, request.needs_login
        self.method, self.uri, self.headers, self.body = request.method, request.uri, request.headers, request.body
        self._id, self._address, self._tunnel, self._pending = request.id, request.address, tunnel, pending
        self._login: Deferred[Any] | None = None
        self._is_behind = self.is_half_closed = False
        pending[request.id] = self

    @property
    def is_behind(self) -> bool:
        return self._is_behind

    def presence(self) -> Presence:
        return Presence.HALF_CLOSED if self.is_half_closed and not self.is_over else super().presence()

    def log_in(self, credentials: bytes, name: str, password: bytes, then: Callable[[User | None], None]) -> None:
        self._login = self.server.logins.login(self._address, name, password)
        self._login.addCallbacks(partial(self.attempt, then), self._not_logged_in)

    def _not_logged_in(self, failure: Failure) -> None:
        if not failure.check(CancelledError):
            self.fail(failure.value)

    def fail(self, error: BaseException | None) -> None:
        if isinstance(error, NotLeader | Stopped | OutcomeUnknown):
            self.end(_Declined(self._id, str(error), isinstance(error, OutcomeUnknown)))
        else:
            super().fail(error)

    def respond(
        self, body: bytes, status: int = 200, media_type: str = "application/json", headers: Mapping[str, str] = {}
    ) -> None:
        self.end(_Response(self._id, body, status, media_type, {**headers}))

    def send_result(self, result: bytes) -> None:
        self._is_behind = True
        self._tunnel.send(_encode(_Result(self._id, result)))

    def catch_up(self) -> None:
        """The client has read the last result."""
        self._is_behind = False
        if self.on_caught_up is not None:
            self.attempt(self.on_caught_up)

    def end(self, last: _Message | None = None) -> None:
        """Send the last message, if the standby still wants one. A command that the node has is still executed."""
        if self.is_over:
            return
        self.is_over, self.body = True, b""
        del self._pending[self._id]
        if self.on_over is not None:
            self.on_over()
        if self._login is not None and not self._login.called:
            self._login.cancel()
        if last is not None:
            self._tunnel.send(_encode(last))


class Receiver:
    """
    Takes the requests of one standby.

    :param handle: gets each request.
    """

    def __init__(self, host: Host, handle: Callable[[PassedExchange], None], tunnel: Tunnel) -> None:
        self._host, self._handle, self._tunnel = host, handle, tunnel
        self._pending: dict[int, PassedExchange] = {}
        tunnel.on_message, tunnel.on_tick, tunnel.on_closed = self._receive, self._tick, self._closed

    def _receive(self, data: bytes) -> None:
        message = _from_standby(data)
        if isinstance(message, _Request):
            if len(self._pending) < MAX_PASSED and self._tunnel.has_space:
                self._handle(PassedExchange(self._host, message, self._tunnel, self._pending))
            else:
                self._tunnel.send(_encode(_Declined(message.id, "too many requests of this standby are pending")))
        elif (exchange := self._pending.get(message.id)) is not None:
            if isinstance(message, _Next) and message.is_half_closed:
                exchange.is_half_closed = True
            elif isinstance(message, _Next):
                exchange.catch_up()
            else:
                exchange.end()

    def _tick(self) -> None:
        """End the watches of users that are gone. Each result checks that, too."""
        for exchange in list(self._pending.values()):
            if exchange.on_users is not None:
                exchange.attempt(exchange.on_users)

    def _closed(self) -> None:
        for exchange in list(self._pending.values()):
            exchange.end()
