"""
One client's HTTP connection. `txraft.api.parsing` parses the requests, and `txraft.frontend.Connection` owns the
socket.

A connection handles one request at a time. The next request is parsed only after the client has read the previous
response, so a client can't make work or responses accumulate. Each response is sent in one write.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from functools import lru_cache

from twisted.internet.interfaces import IHalfCloseableProtocol
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure
from twisted.web import http
from zope.interface import implementer

from txraft.api.exchange import FEEDS, LAST_EVENT_ID, BaseExchange
from txraft.api.parsing import MAX_HEAD_BYTES, Request, take_head
from txraft.api.problems import MEDIA_TYPE, Kind, Problem
from txraft.errors import Quarantined, Stopped
from txraft.frontend import Connection, ConnectionFactory, User
from txraft.frontend.admission import COMMANDS, admission_of
from txraft.util.presence import Presence

TICK_S = 5
"""How often a connection checks the timeouts below. Each timeout may be exceeded by up to this long."""

REQUEST_S = 30
"""The timeout for receiving a complete request, measured from its first byte."""

ANSWER_S = 30
"""The timeout for answering a request. It is extended if `query_timeout` allows a slow query to take longer."""

GAVE_UP_S = 1.0
"""
The grace period after a request during which a half-close doesn't mean that the client has given up on the request.

Such a client may still be reading, or may not need the response.
"""
BUSY_GAVE_UP_S = 0.1
"""
The shorter half-close grace period that replaces `GAVE_UP_S` while the server has a backlog of at least `GAVE_UP_S` of
admitted work.

Otherwise, clients with a short timeout would flood the Raft log with commands that they no longer wait for.
"""

IDLE_S = 75
"""How long a client may take to read a response and begin its next request. Load balancers often allow 60 s."""

KEEP_ALIVE_S = 15
"""An idle event stream is sent a comment after this time, so that proxies keep it open."""

LONG_BODY_BYTES = 64 << 10
MAX_LONG_BODIES = 128
"""The maximum number of concurrent requests with a body over `LONG_BODY_BYTES`. This bounds the total memory use."""

MAX_DISCARDED_BYTES = 16 << 20
"""
Up to this much of an oversized body is read and discarded.

A client that is disconnected while it is still sending may never see the error response.
"""

MAX_LINGERING = 16
"""
How many connections beyond the port's limit may stay open for up to `TICK_S`, so that their clients can read the 503
response.
"""

_MAY_HAVE_RUN_STATUSES = frozenset([200, 409, 410, 500, 504])
"""The statuses after which a command may have been executed. Any other status means that nothing was done."""

_LINE_BREAKS = re.compile("\x85|\u2028|\u2029".encode())
"""Unicode line breaks, which must be escaped in events. JSON allows them, but requests and httpx split lines there."""

_SAFETY = b"Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\nCross-Origin-Resource-Policy: same-origin\r\n"


@lru_cache(16)
def _head(status: int, media_type: str, now_s: int) -> bytes:
    lines = b"HTTP/1.1 %d %b\r\nDate: %b\r\nContent-Type: %b\r\n"
    phrase = http.RESPONSES.get(status, b"Error")
    return lines % (status, phrase, http.datetimeToString(now_s), media_type.encode()) + _SAFETY


class Exchange(BaseExchange):
    """
    A request that arrived on one of this server's own HTTP connections.

    :ivar is_forwarded: whether the request was forwarded to another server, or has waited for a server to forward it
        to.
    :ivar may_have_run: whether an earlier attempt to forward the request may have been executed.
    :ivar waiting: while the request waits for a server that can serve it, the time at which the wait started and the
        last time at which there was a leader; else None.
    """

    is_streaming = is_forwarded = may_have_run = False
    may_wait = True
    waiting: tuple[float, float] | None = None
    _last_result = b""

    def __init__(self, connection: HttpConnection, request: Request) -> None:
        self.connection, self.server = connection, connection.host
        self.method, self.uri, self.headers = request.method, request.uri, request.headers
        self.body, self._has_chunks = b"".join(request.pieces), request.is_http_1_1
        self._is_feed = self.uri.startswith(FEEDS) and self.method == b"GET"

    @property
    def is_behind(self) -> bool:
        return self.is_over or self.connection.is_behind

    def presence(self) -> Presence:
        return Presence.HALF_CLOSED if self.connection.has_half_closed and not self.is_over else super().presence()

    def denial(self) -> str:
        return self.connection.txraft_denial()

    def known_user(self, credentials: bytes) -> User | None:
        return self.connection.user if credentials == self.connection.credentials else None

    def log_in(self, credentials: bytes, name: str, password: bytes, then: Callable[[User | None], None]) -> None:
        def end(is_right: bool) -> None:
            connection.credentials = credentials if is_right else None
            self.attempt(then, connection.user if is_right else None)

        connection = self.connection
        connection.credentials = None
        connection.log_in(name, password).addCallback(end).addErrback(connection.abort)

    def fail(self, error: BaseException | None) -> None:
        """Respond with the error for an exception, unless the request can be forwarded to another server instead."""
        if self.is_over or self.connection.pass_on(self, error):
            return
        # Close the connection, because the client's next connection may reach a different server.
        self.connection.is_last |= isinstance(error, Quarantined | Stopped)
        super().fail(error)

    def respond(
        self, body: bytes, status: int = 200, media_type: str = "application/json", headers: Mapping[str, str] = {}
    ) -> None:
        """
        Send the response. A newline is appended to the JSON, so that a shell prompt starts on a new line after it.
        """
        if self.is_over:
            return
        if self.is_streaming:
            self.send_event(b"event: problem\ndata: %b\n\n" % body)
            self.end_stream()
        elif self._is_feed and status >= 503:
            # After an error status, `EventSource` would never reconnect. Some clients forget an id that isn't repeated.
            last_id = self.headers.get(LAST_EVENT_ID, [b""])[0]
            self.send_event(b"retry: 1000\n%b\n" % (b"id: %b\n" % last_id if last_id.isdigit() else b""))
            self.respond(body)
        elif self.may_have_run and status not in _MAY_HAVE_RUN_STATUSES:
            why = f"a server may have executed the command, and a retry failed with status {status}"
            self.fail(Problem(Kind.OUTCOME_UNKNOWN, why))
        else:
            head = self.connection.head(status, media_type, headers)
            head += b"Content-Length: %d\r\n\r\n" % (len(body) + 1)
            self.connection.end(self, head if self.method == b"HEAD" else b"".join((head, body, b"\n")))

    def send_result(self, result: bytes) -> None:
        """
        Send a watch result as an event, unless it equals the previous one.

        A watch that resumes at another server starts with the current result, which the client may already have. A feed
        resumes after the last id that was sent.
        """
        self.waiting = None
        if self._is_feed:
            if result:
                self.headers[LAST_EVENT_ID] = [(b"\n" + result).rpartition(b"\nid: ")[2].partition(b"\n")[0]]
                self.send_event(result)
        elif result != self._last_result:
            self._last_result = result
            self.send_event(b"data: %b\n\n" % result)
        if self.connection.has_half_closed:
            self.end_stream()

    def send_event(self, event: bytes) -> None:
        """Send a server-sent event. The first one begins the response."""
        if self.is_over:
            return
        if not event.isascii():
            event = _LINE_BREAKS.sub(lambda found: b"\\u%04x" % ord(found[0].decode()), event)
        head = b""
        if not self.is_streaming:
            self.is_streaming = True
            # Without the first header, nginx would buffer the events.
            headers = {"X-Accel-Buffering": "no", **({"Transfer-Encoding": "chunked"} if self._has_chunks else {})}
            self.connection.is_last = True
            head = self.connection.head(200, "text/event-stream; charset=utf-8", headers) + b"\r\n"
        self.connection.send_part(head + (b"%x\r\n%b\r\n" % (len(event), event) if self._has_chunks else event))

    def end_stream(self) -> None:
        """End the response after its last event."""
        self.connection.end(self, b"0\r\n\r\n" if self._has_chunks else b"")


@implementer(IHalfCloseableProtocol)
class HttpConnection(Connection):
    """
    An HTTP/1.1 connection from one client of the API port.

    :param handle: called with each complete request. It may raise any exception that `problem_of` converts.
    :param pass_on: called with each failed request and its error. Returns whether it takes over the request.
    :param uploading: the port's connections whose current request has a long body.
    :ivar is_last: whether to close this connection after the current response.
    :ivar has_half_closed: whether the client has closed its side of the connection.
    :ivar known_host: the last Host header that was checked.
    :ivar credentials: the Authorization header with which the client logged in as `user`.
    """

    how_to_log_in = "this cluster has users; send your user and password, as with `curl --user`"
    may_pause = False

    def __init__(
        self,
        factory: ConnectionFactory,
        address: str,
        handle: Callable[[Exchange], None],
        pass_on: Callable[[Exchange, BaseException | None], bool],
        uploading: set[Connection],
    ) -> None:
        super().__init__(factory, address)
        self.is_last = self.has_half_closed = False
        self.known_host: bytes | None = None
        self.credentials: bytes | None = None
        self._handle, self.pass_on, self._uploading = handle, pass_on, uploading
        self._buffer = bytearray()
        self._arriving: Request | None = None
        self._exchange: Exchange | None = None
        self._is_parsing = self._is_lingering = False
        self._waited_s = 0

    def dataReceived(self, data: bytes) -> None:
        if self._is_lingering:
            return
        if self._exchange is None and not self._is_arriving and data.strip(b"\r\n"):
            self._waited_s = 0
        self._buffer += data
        self._parse()

    def readConnectionLost(self) -> None:
        """
        Handle a half-close: the client won't send any more, but may still be waiting for responses (RFC 9112 §9.6).

        This is indistinguishable from a client that has disconnected, so a watch ends as soon as it has sent a result.
        """
        self.has_half_closed = True
        if self._exchange is not None and self._exchange.is_streaming:
            self._exchange.end_stream()
        self._leave_queue(is_gone=False)
        self._parse()

    def writeConnectionLost(self) -> None:
        """Never called, since this side closes both directions at once."""

    @property
    def _is_arriving(self) -> bool:
        return self._arriving is not None or bool(self._buffer)

    @property
    def is_forwarding(self) -> bool:
        """Whether the current request is being forwarded, so that its response may depend on another server."""
        return self._exchange is not None and self._exchange.is_forwarded and not self._exchange.is_over

    def is_busy(self) -> bool:
        return self._exchange is not None and len(self._buffer) > MAX_HEAD_BYTES

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Release the connection's resources. A command that was already submitted to the node is still executed."""
        self.is_connected = False
        self._leave_queue(is_gone=True)
        self._uploading.discard(self)
        self._buffer.clear()
        if self._arriving is not None:
            self._arriving.pieces.clear()
        if self._exchange is not None:
            self.end(self._exchange, b"")
        super().connectionLost(reason)

    def _leave_queue(self, is_gone: bool) -> None:
        """
        Remove the current request from the admission queue, because the client has half-closed or (`is_gone`)
        disconnected.

        A command must not stay queued and then run much later. So it is admitted immediately if the client closed right
        after sending it, and is dropped if the client seems to have given up waiting.
        """
        exchange = self._exchange
        if exchange is None or exchange.is_over or exchange.queued_in is None:
            return
        (line, since), admission = exchange.queued_in, admission_of(self.host)
        stayed_s = self.host.reactor.seconds() - since
        has_given_up = stayed_s >= (GAVE_UP_S if admission.backlog_s < GAVE_UP_S else BUSY_GAVE_UP_S)
        if not has_given_up and exchange in line.tickets and line.tickets[exchange].kind == COMMANDS:
            admission.admit_now(line, [exchange])
        elif has_given_up or is_gone:
            exchange.queued_in = None
            admission.give_up(line, [exchange])

    # -- one exchange

    def _parse(self) -> None:
        """Start handling the next request, if it has fully arrived and the previous exchange has finished."""
        if self._exchange is None and self.is_connected:
            try:
                request = self._take_request()
            except Problem as problem:
                self.end_with(problem)
                return
            if request is not None:
                self._begin(request)
            elif self.has_half_closed and self._is_arriving:
                self.end_with(Problem(Kind.BAD_REQUEST, "the connection has ended in the middle of the request"))
            elif self.has_half_closed:
                self.close()
        self.regulate()

    def _take_request(self) -> Request | None:
        """
        Consume buffered input, and return the next request once it is complete; until then, return None.

        :raises Problem: the request is malformed or exceeds a limit, and the connection must be closed.
        """
        request, limit = self._arriving, self.limits.request_bytes
        if request is None:
            request = self._arriving = take_head(self._buffer) if self._buffer else None
            if request is None:
                return None
            expected = request.headers.get(b"Expect")
            if request.length and request.length > limit and (request.length > MAX_DISCARDED_BYTES or expected):
                raise self._too_large()
            if expected and expected[0].lower() == b"100-continue" and request.is_http_1_1:
                self.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.take_body(self._buffer)
        if request.size > limit:
            request.pieces.clear()
            if request.size > MAX_DISCARDED_BYTES:
                raise self._too_large()
        elif request.size > LONG_BODY_BYTES and self not in self._uploading:
            self._admit_long_body(request)
        return request if request.is_complete else None

    def _admit_long_body(self, request: Request) -> None:
        """
        Reserve one of the `MAX_LONG_BODIES` slots for this request, or discard its body if no slot is free.

        :raises Problem: no slot was free. This is raised only once the whole body has arrived, because most clients
            don't read a response before they finish sending.
        """
        request.is_refused |= len(self._uploading) >= MAX_LONG_BODIES
        if not request.is_refused:
            self._uploading.add(self)
            return
        request.pieces.clear()
        if request.is_complete:
            raise Problem(Kind.NOT_DONE, f"this server has reached its limit of {MAX_LONG_BODIES} large requests")

    def _too_large(self) -> Problem:
        limit = self.limits.request_bytes
        return Problem(Kind.TOO_LARGE, f"the body has more than {limit} bytes; send less, or raise max_command_bytes")

    def _begin(self, request: Request) -> None:
        exchange = self._exchange = Exchange(self, request)
        self._arriving, self._waited_s, self._is_parsing = None, 0, True
        self.is_last |= request.is_last
        if request.size > self.limits.request_bytes:
            exchange.fail(self._too_large())
        else:
            exchange.attempt(self._handle, exchange)
        self._is_parsing = False

    def head(self, status: int, media_type: str, headers: Mapping[str, str]) -> bytes:
        """Return the status line and headers of a response, without the terminating blank line."""
        head = _head(status, media_type, int(time.time()))
        for name, value in headers.items():
            head += f"{name}: {value}\r\n".encode()
        return head + b"Connection: close\r\n" if self.is_last else head

    def send_part(self, data: bytes) -> None:
        """Send part of a streaming response, and reset the keep-alive timer."""
        self._waited_s = 0
        self.send(data)

    def end(self, exchange: Exchange, data: bytes) -> None:
        """Send the last bytes of a response and finish the exchange. Then close, or continue with the next request."""
        if exchange.is_over:
            return
        exchange.is_over, self._waited_s = True, 0
        self._uploading.discard(self)
        exchange.body = b""
        if exchange.on_over is not None:
            exchange.on_over()
        self.send(data)
        if self.is_last:
            self.close()
        elif self._is_parsing:
            # A client may pipeline a thousand requests that are answered synchronously, so handle each in its own
            # reactor turn.
            self.callLater(0, self._start_next_request)
        else:
            self._start_next_request()

    def _start_next_request(self) -> None:
        exchange = self._exchange
        if exchange is not None and exchange.is_over and not self.is_behind:
            self._exchange = None
            self._parse()

    def caught_up(self) -> None:
        super().caught_up()
        exchange = self._exchange
        if exchange is not None and not exchange.is_over and exchange.on_caught_up is not None:
            exchange.attempt(exchange.on_caught_up)
        self._start_next_request()

    def note_users(self) -> None:
        """
        Notify the current exchange that the cluster's users have changed.

        The connection stays open, because each request is checked against the current users.
        """
        exchange = self._exchange
        if exchange is not None and not exchange.is_over and (denial := self.txraft_denial()):
            exchange.fail(Problem(Kind.OUTCOME_UNKNOWN if exchange.is_submitted else Kind.FORBIDDEN, denial))
        elif exchange is not None and exchange.on_users is not None:
            exchange.attempt(exchange.on_users)

    # -- errors, shutdown and timeouts

    def end_with(self, problem: Problem) -> None:
        """
        Send an error response when there is no complete request, and close the connection, unless it is kept open so
        that the client can read a 503 (see `MAX_LINGERING`).
        """
        self.is_last, body = True, problem.encode() + b"\n"
        head = self.head(problem.kind.status, MEDIA_TYPE, problem.headers)
        self.send(b"%bContent-Length: %d\r\n\r\n%b" % (head, len(body), body))
        if not self._is_lingering:
            self.close()

    def refuse(self) -> None:
        """Reject this connection with 503, because there are too many connections or the server is stopping."""
        factory = self.factory
        why = "is stopping" if factory.is_finishing else f"has reached its limit of {factory.accepted} connections"
        self._is_lingering = not factory.is_finishing and len(factory.connections) - factory.accepted <= MAX_LINGERING
        self.end_with(Problem(Kind.NOT_DONE, f"this server {why}"))

    def finish(self) -> None:
        """Close the connection after the pending response. An event stream is ended immediately."""
        exchange, self.is_last = self._exchange, True
        if exchange is not None and exchange.is_streaming:
            exchange.fail(Problem(Kind.NOT_DONE, "this server is stopping"))
        if exchange is None or exchange.is_over:
            super().finish()

    def idle(self) -> None:
        """Check the connection's timeouts, every `TICK_S`. This is cheaper than a separate timer for each request."""
        self.setTimeout(TICK_S)
        waited_s, exchange = self._waited_s, self._exchange
        self._waited_s += TICK_S
        if self.is_behind or not self.is_connected:
            if waited_s >= IDLE_S:
                self.drop(f"it hasn't read its response in {IDLE_S} s")
        elif exchange is None:
            if self._is_arriving and waited_s >= REQUEST_S:
                self.end_with(Problem(Kind.TOO_SLOW, f"the request was incomplete after {REQUEST_S} s"))
            elif waited_s >= IDLE_S or self._is_lingering:
                self.close()
        elif exchange.is_streaming:
            if waited_s >= KEEP_ALIVE_S:
                exchange.send_event(b":\n\n")
        elif waited_s >= (limit_s := max(ANSWER_S, self.host.settings.query_timeout // 1000 + 5)):
            self._leave_queue(is_gone=True)
            kind = Kind.OUTCOME_UNKNOWN if exchange.is_submitted else Kind.NOT_DONE
            exchange.fail(Problem(kind, f"the cluster gave no answer in {limit_s} s; see `raftctl why`"))
