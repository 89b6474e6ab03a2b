"""
One client's HTTP connection. twisted.web parses the requests, and `txraft.frontend.Connection` owns the socket.

A connection has one request at a time. The next one is parsed when the client has taken the last response, so no client
can pile up work or responses. Each response is one write.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

from twisted.internet.interfaces import IPushProducer
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure
from twisted.web import http
from zope.interface import implementer

from txraft.api.exchange import BaseExchange
from txraft.api.problems import MEDIA_TYPE, Kind, Problem
from txraft.errors import Quarantined, Stopped
from txraft.frontend import Connection, ConnectionFactory, User

TICK_S = 5
"""How often a connection looks at the times below. Each may be exceeded by so much."""

REQUEST_S = 30
"""How long a request may take to arrive, from its first byte."""

ANSWER_S = 30
"""How long a request may wait for its answer, unless `query_timeout` lets a slow query take longer."""

IDLE_S = 75
"""How long a client may take to read a response and begin its next request. Load balancers often allow 60 s."""

KEEP_ALIVE_S = 15
"""A quiet stream gets a comment after this time, so that proxies keep it open."""

LONG_BODY_BYTES = 64 << 10
MAX_LONG_BODIES = 128
"""So many requests may have a long body at the same time. All connections together could fill the memory."""

MAX_DISCARDED_BYTES = 16 << 20
"""So much of a body that is too long is read. A client that is cut off while it sends may never see the response."""

_MAX_CHECKED, _MAX_CHECKED_BYTES = 32, 512
_OF_FRAMING = frozenset([b"Content-Length", b"Transfer-Encoding", b"Connection", b"Expect"])
"""The headers that twisted.web itself acts on."""

_MAY_BE_DONE = frozenset([200, 409, 410, 500, 504])
"""Each other status tells the client that nothing was done."""

_LINE_BREAKS = re.compile("\x85|\u2028|\u2029".encode())
"""JSON allows these in a text. But requests and httpx end a line there, so an event has them as escapes."""

_SAFETY = b"Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\nCross-Origin-Resource-Policy: same-origin\r\n"


@lru_cache(16)
def _head(status: int, media_type: str, now_s: int) -> bytes:
    lines = b"HTTP/1.1 %d %b\r\nDate: %b\r\nContent-Type: %b\r\n"
    phrase = http.RESPONSES.get(status, b"Error")
    return lines % (status, phrase, http.datetimeToString(now_s), media_type.encode()) + _SAFETY


class Exchange(BaseExchange, http.Request):
    """
    A request on a connection of this server.

    :ivar is_passed: whether it was passed to another server, or has waited for one.
    :ivar is_in_doubt: whether an earlier attempt to pass it on may have been executed.
    :ivar waiting: when it began to wait for a server that serves, and when there last was a leader; else None.
    """

    is_streaming = is_passed = is_in_doubt = False
    waiting: tuple[float, float] | None = None
    _last_result = b""

    def __init__(self, channel: _Channel, queued: object = False) -> None:
        super().__init__(channel)
        self.connection = channel.connection
        self.server, self.headers = self.connection.host, {}
        self._pieces: list[bytes] = []
        self._size = 0

    # -- called by twisted.web

    def parseCookies(self) -> None:
        """Nothing here uses cookies."""

    def gotLength(self, length: int | None) -> None:
        limit = self.connection.limits.request_bytes
        if length and length > limit and (length > MAX_DISCARDED_BYTES or self.getHeader(b"expect")):
            self.connection.end_with(self._too_large())

    def handleContentChunk(self, data: bytes) -> None:
        self._size += len(data)
        if self._size <= self.connection.limits.request_bytes:
            self._pieces.append(data)
            if self._size > LONG_BODY_BYTES:
                self.connection.note_long_body()
        elif self._size > MAX_DISCARDED_BYTES:
            self.connection.end_with(self._too_large())

    def requestReceived(self, command: bytes, path: bytes, version: bytes) -> None:
        self.method, self.uri, self.clientproto = command, path, version
        self.body, self._pieces = b"".join(self._pieces), []
        self.connection.begin(self, self._too_large() if self._size > len(self.body) else None)

    def _too_large(self) -> Problem:
        limit = self.connection.limits.request_bytes
        return Problem(Kind.TOO_LARGE, f"the body has more than {limit} bytes; send less, or raise max_command_bytes")

    # -- for handlers

    @property
    def is_behind(self) -> bool:
        return self.connection.is_behind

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
        """Respond with the problem for an exception, unless another server can answer."""
        if self.is_over or self.connection.pass_on(self, error):
            return
        # The client's next connection may reach another server.
        self.connection.is_last |= isinstance(error, Quarantined | Stopped)
        super().fail(error)

    def respond(
        self, body: bytes, status: int = 200, media_type: str = "application/json", headers: Mapping[str, str] = {}
    ) -> None:
        """A line break ends the JSON, for the sake of a shell's prompt."""
        if self.is_over:
            return
        if self.is_streaming:
            self.send_event(b"event: problem\ndata: %b\n\n" % body)
            self.connection.end(self, b"0\r\n\r\n" if self.chunked else b"")
        elif self.is_in_doubt and status not in _MAY_BE_DONE:
            why = f"a server may have executed the command, and a further attempt has failed with the status {status}"
            self.fail(Problem(Kind.OUTCOME_UNKNOWN, why))
        else:
            head = self.connection.head(status, media_type, headers)
            content = b"" if self.method == b"HEAD" else body + b"\n"
            self.connection.end(self, b"%bContent-Length: %d\r\n\r\n%b" % (head, len(body) + 1, content))

    def send_result(self, result: bytes) -> None:
        """A watch that goes on at another server begins with the present result, which the client may have."""
        self.waiting = None
        if result != self._last_result:
            self._last_result = result
            self.send_event(b"data: %b\n\n" % result)

    def send_event(self, event: bytes) -> None:
        """Send a server-sent event. The first one begins the response."""
        if self.is_over:
            return
        if not event.isascii():
            event = _LINE_BREAKS.sub(lambda found: b"\\u%04x" % ord(found[0].decode()), event)
        head = b""
        if not self.is_streaming:
            self.is_streaming, self.chunked = True, self.clientproto == b"HTTP/1.1"
            # Without the first header, nginx would keep events back.
            headers = {"X-Accel-Buffering": "no", **({"Transfer-Encoding": "chunked"} if self.chunked else {})}
            self.connection.is_last = True
            head = self.connection.head(200, "text/event-stream; charset=utf-8", headers) + b"\r\n"
        self.connection.send_part(head + (b"%x\r\n%b\r\n" % (len(event), event) if self.chunked else event))


@implementer(IPushProducer)
class _Wire:
    """What twisted.web takes for its transport. It pauses this when many bytes wait behind the present request."""

    disconnecting = is_paused = False

    def __init__(self, connection: HttpConnection) -> None:
        self._connection = connection

    def write(self, data: bytes) -> None:
        """twisted.web itself writes only "100 Continue", and a "400 Bad Request" without a body."""
        if data.startswith(b"HTTP/1.1 400"):
            why = "this isn't valid HTTP/1.1, has a URL that isn't percent-encoded, or has too many headers"
            self._connection.end_with(Problem(Kind.BAD_REQUEST, why))
        else:
            self._connection.send(data)

    def loseConnection(self) -> None:
        self._connection.close()

    def pauseProducing(self) -> None:
        self.is_paused = True
        self._connection.regulate()

    def resumeProducing(self) -> None:
        if self.is_paused:
            self.is_paused = False
            self._connection.regulate()

    def stopProducing(self) -> None:
        """Never called."""

    def registerProducer(self, producer: object, streaming: bool) -> None:
        """The connection itself knows whether the client is behind."""

    def unregisterProducer(self) -> None:
        """See `registerProducer`."""

    def getPeer(self) -> None:
        """The connection has the addresses."""

    getHost = getPeer


class _Channel(http.HTTPChannel):
    requestFactory: Any = Exchange

    def __init__(self, connection: HttpConnection) -> None:
        super().__init__()
        self.connection = connection
        self._checked: dict[bytes, tuple[bytes, bytes]] = {}

    def headerReceived(self, line: bytes) -> bool:
        """A client repeats most of its headers, and twisted.web needs to check each only once. That saves a fifth."""
        header = self._checked.get(line)
        if header is None:
            if not super().headerReceived(line):
                return False
            name, _, value = line.partition(b":")
            header = name.title(), value.strip(b" \t")
            if len(self._checked) < _MAX_CHECKED and len(line) < _MAX_CHECKED_BYTES and header[0] not in _OF_FRAMING:
                self._checked[line] = header
        self.requests[-1].headers.setdefault(header[0], []).append(header[1])
        return True

    def rawDataReceived(self, data: bytes) -> None:
        super().rawDataReceived(data)
        if len(data) > self.MAX_LENGTH and self.connection.has_request:
            # twisted.web keeps what follows a body, but looks at its size only when more comes. It would grow for ever.
            super().rawDataReceived(b"")

    def lineLengthExceeded(self, line: bytes) -> None:
        why = f"a line has more than {self.MAX_LENGTH} bytes; send long arguments with POST"
        self.connection.end_with(Problem(Kind.HEADERS_TOO_LARGE, why))


class HttpConnection(Connection):
    """
    :param handle: gets each complete request. It may raise what `problem_of` knows.
    :param pass_on: gets each request that fails, and the error. Returns whether it goes on with the request.
    :param uploading: the port's connections whose request has a long body.
    :ivar is_last: whether to close this connection after the present response.
    :ivar known_host: the last Host header that was checked.
    :ivar credentials: the Authorization header with which the client became `user`.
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
        self.is_last = False
        self.known_host: bytes | None = None
        self.credentials: bytes | None = None
        self._handle, self.pass_on, self._uploading = handle, pass_on, uploading
        self._wire, self._channel = _Wire(self), _Channel(self)
        self._channel.makeConnection(self._wire)
        self._exchange: Exchange | None = None
        self._is_parsing = self._is_arriving = False
        self._waited_s = 0

    def dataReceived(self, data: bytes) -> None:
        if self._exchange is None and not self._is_arriving:
            self._is_arriving, self._waited_s = True, 0
        self._parse(self._channel.dataReceived, data)

    def _parse(self, step: Callable[[Any], object], argument: object) -> None:
        if not self.is_connected:
            return
        self._is_parsing = True
        try:
            step(argument)
        except ValueError:
            # Such as a Content-Length with thousands of digits.
            self.end_with(Problem(Kind.BAD_REQUEST, "this isn't valid HTTP/1.1"))
        finally:
            self._is_parsing = False

    @property
    def has_request(self) -> bool:
        """Whether a request is complete, so that further bytes must wait."""
        return self._exchange is not None

    @property
    def is_passing(self) -> bool:
        """Whether the present request may need another server for its response."""
        return self._exchange is not None and self._exchange.is_passed and not self._exchange.is_over

    def is_busy(self) -> bool:
        return self._wire.is_paused

    def close(self) -> None:
        self._wire.disconnecting = True
        super().close()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """A command that the node has is still executed."""
        self.is_connected = False
        self._uploading.discard(self)
        if self._exchange is not None:
            self.end(self._exchange, b"")
        super().connectionLost(reason)

    # -- one exchange

    def note_long_body(self) -> None:
        """Count the body that is arriving, until its response."""
        if self in self._uploading or len(self._uploading) < MAX_LONG_BODIES:
            self._uploading.add(self)
        else:
            self.end_with(Problem(Kind.NOT_DONE, f"this server has {MAX_LONG_BODIES} long requests, its limit"))

    def begin(self, exchange: Exchange, problem: Problem | None) -> None:
        """A request is complete."""
        if self.is_connected:
            self._exchange, self._is_arriving, self._waited_s = exchange, False, 0
            self.is_last |= not self._channel.persistent
            if problem is None:
                exchange.attempt(self._handle, exchange)
            else:
                exchange.fail(problem)

    def head(self, status: int, media_type: str, headers: Mapping[str, str]) -> bytes:
        """Return the first lines of a response."""
        head = _head(status, media_type, int(time.time()))
        for name, value in headers.items():
            head += f"{name}: {value}\r\n".encode()
        return head + b"Connection: close\r\n" if self.is_last else head

    def send_part(self, data: bytes) -> None:
        """Send a part of a stream."""
        self._waited_s = 0
        self.send(data)

    def end(self, exchange: Exchange, data: bytes) -> None:
        """Send the last bytes of a response."""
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
            # A client may send a thousand requests at once that need no node. Each gets a reactor turn of its own.
            self.callLater(0, self._go_on)
        else:
            self._go_on()

    def _go_on(self) -> None:
        exchange = self._exchange
        if exchange is not None and exchange.is_over and not self.is_behind:
            self._exchange = None
            self._parse(self._channel.requestDone, exchange)

    def caught_up(self) -> None:
        super().caught_up()
        exchange = self._exchange
        if exchange is not None and not exchange.is_over and exchange.on_caught_up is not None:
            exchange.attempt(exchange.on_caught_up)
        self._go_on()

    def note_users(self) -> None:
        """Each request is judged by the users of its moment, so the connection stays open."""
        exchange = self._exchange
        if exchange is not None and exchange.on_users is not None:
            exchange.attempt(exchange.on_users)

    # -- other ends

    def end_with(self, problem: Problem) -> None:
        """Respond to what isn't a complete request, and close the connection."""
        self.is_last, body = True, problem.encode() + b"\n"
        head = self.head(problem.kind.status, MEDIA_TYPE, problem.headers)
        self.send(b"%bContent-Length: %d\r\n\r\n%b" % (head, len(body), body))
        self.close()

    def refuse(self) -> None:
        """There are too many connections, or the server stops."""
        why = "is stopping" if self.factory.is_finishing else f"has {self.factory.accepted} connections, its limit"
        self.end_with(Problem(Kind.NOT_DONE, f"this server {why}"))

    def finish(self) -> None:
        """Close the connection after the response that is due. A stream ends now."""
        exchange, self.is_last = self._exchange, True
        if exchange is not None and exchange.is_streaming:
            exchange.fail(Problem(Kind.NOT_DONE, "this server is stopping"))
        if exchange is None or exchange.is_over:
            super().finish()

    def idle(self) -> None:
        """Look at the times. This costs a request less than a timer of its own."""
        self.setTimeout(TICK_S)
        waited_s, exchange = self._waited_s, self._exchange
        self._waited_s += TICK_S
        if self.is_behind or not self.is_connected:
            if waited_s >= IDLE_S:
                self.drop(f"it hasn't read its response in {IDLE_S} s")
        elif exchange is None:
            if self._is_arriving and waited_s >= REQUEST_S:
                self.end_with(Problem(Kind.TOO_SLOW, f"the request was incomplete after {REQUEST_S} s"))
            elif waited_s >= IDLE_S:
                self.close()
        elif exchange.is_streaming:
            if waited_s >= KEEP_ALIVE_S:
                exchange.send_event(b":\n\n")
        elif waited_s >= (limit_s := max(ANSWER_S, self.host.settings.query_timeout // 1000 + 5)):
            kind = Kind.OUTCOME_UNKNOWN if exchange.is_submitted else Kind.NOT_DONE
            exchange.fail(Problem(kind, f"the cluster gave no answer in {limit_s} s; see `raftctl why`"))
