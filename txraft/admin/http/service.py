"""
The admin port of one server, as a Twisted service.

`HttpService` owns a listening port. `AdminResource` dispatches each request to its endpoint and sends the response.
`FileSender` streams a file in chunks, as fast as the client reads and `snapshot_bandwidth` allows.
"""

from __future__ import annotations

import io
import socket
from typing import Any

from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.internet.interfaces import (
    IDelayedCall,
    IHalfCloseableProtocol,
    IPushProducer,
    IReactorTime,
    IStreamServerEndpoint,
)
from twisted.logger import Logger
from twisted.protocols.policies import ProtocolWrapper
from twisted.python.failure import Failure
from twisted.web.http import HTTPChannel, Request
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Site
from twisted.web.server import Request as SiteRequest
from zope.interface import implementer

from txraft import features
from txraft.admin.connections import Connections, PortService
from txraft.admin.http import FILE_TYPE, FREQUENT
from txraft.admin.http.api import api_endpoints, document_endpoint
from txraft.admin.http.endpoints import (
    MAX_BODY_BYTES,
    MAX_DISCARDED_BYTES,
    AnyResponse,
    Endpoint,
    FileResponse,
    Response,
    client_of,
    json_problem,
    text_problem,
    write,
    write_head,
)
from txraft.admin.http.gate import Gate
from txraft.admin.http.original import original_endpoints
from txraft.admin.http.page import page_endpoints
from txraft.admin.http.probes import probe_endpoints
from txraft.admin.operations.operations import Operations
from txraft.admin.operations.watching import CALLER
from txraft.admin.problems import MethodNotAllowed, NotFound, problem_of
from txraft.machine_extras import is_typed
from txraft.net.addresses import parse_address
from txraft.net.http_heads import asks_to_close, split_target
from txraft.net.tcp import Pace
from txraft.util.presence import Presence

MAX_CONNECTIONS = 200
"""At this limit, a new connection evicts one that has no request in progress."""

IDLE_S = 60
"""The server closes a connection after this time without a request."""

PIECE_BYTES = 1 << 18
"""A file is read in pieces of this size, so that memory use doesn't depend on its size."""

STALL_S = 60
"""
A download is aborted if the client reads nothing for this long, because the file can't be deleted while it is sent.
"""

_log = Logger()


def host_names(server_id: str, admin_address: str) -> frozenset[str]:
    """Return the host names that are accepted in the Host header, besides `localhost` and IP addresses."""
    hosts = [parse_address(address, None)[0] for address in (server_id, admin_address) if address]
    return frozenset([*hosts, socket.gethostname().lower()])


@implementer(IHalfCloseableProtocol)
class _Connection(ProtocolWrapper):
    """
    A connection that supports half-close: a client that has stopped sending still gets its responses (RFC 9112 §9.6).
    """

    factory: Any
    presence = Presence.WAITING

    def readConnectionLost(self) -> None:
        """Close the connection after the last response."""
        self.presence = Presence.HALF_CLOSED
        request = self.factory.wrappedFactory.resource.request_of(self)
        if request is None:
            self.loseConnection()
        else:
            # By the time this request finishes, Twisted has started the next one, if the client has sent one.
            request.notifyFinish().addCallbacks(lambda _: self.readConnectionLost(), lambda _: None)

    def writeConnectionLost(self) -> None:
        """Never called, since this side closes both directions at once."""


class HttpService(PortService):
    """Serves a resource on one port."""

    def __init__(self, reactor: Any, resource: AdminResource, endpoint: IStreamServerEndpoint) -> None:
        connections = Connections(AdminSite(resource, reactor), MAX_CONNECTIONS, resource.is_serving)
        connections.protocol = _Connection
        super().__init__(endpoint, reactor, lambda: connections)
        self.resource = resource

    def _drain(self) -> Deferred[None]:
        """
        Abort the downloads, and wait until all other requests are answered.

        The node is stopping too, which resolves every pending change.
        """
        self.resource.cut_files()
        return self.resource.when_idle()


class AdminService(HttpService):
    """Serves the admin port of one server."""

    def __init__(
        self,
        reactor: Any,
        operations: Operations,
        gate: Gate,
        endpoint: IStreamServerEndpoint,
        admin_address: str,
        bandwidth: int,
    ) -> None:
        """
        :param admin_address: the host:port that other servers advertise for this admin port. Empty if they shouldn't
            advertise it.
        :param bandwidth: the limit for each download, in bytes per second. 0 means no limit.
        """
        super().__init__(reactor, AdminResource(operations, gate, reactor, bandwidth), endpoint)
        self._operations = operations
        self._admin_address = admin_address

    def startService(self) -> None:
        """Listen on the port, and tell the other servers its address."""
        super().startService()
        self._operations.node.advertise(admin_address=self._admin_address)


def metrics_service(reactor: Any, operations: Operations, endpoint: IStreamServerEndpoint) -> HttpService:
    """Return the service of `metrics_port`."""
    return HttpService(reactor, MetricsResource(operations, reactor), endpoint)


def service_endpoints(operations: Operations) -> list[Endpoint]:
    """Return the endpoints of the admin port, except for the routes of features."""
    return [
        *api_endpoints(operations),
        document_endpoint(),
        *probe_endpoints(operations),
        *page_endpoints(operations),
        *original_endpoints(operations),
    ]


class AdminResource(Resource):
    """
    The root resource, which authorizes and dispatches every request. `pending` holds the unanswered ones, oldest first.
    """

    isLeaf = True
    known_paths = "see / for the web page, and /v1/openapi.json for the API"
    make_endpoints = staticmethod(service_endpoints)
    _may_add_features = True
    """Whether the routes of features belong to this port, but haven't been loaded yet."""

    def __init__(self, operations: Operations, gate: Gate, clock: IReactorTime, bandwidth: int) -> None:
        """:param bandwidth: the limit for each download, in bytes per second. 0 means no limit."""
        super().__init__()
        self._clock = clock
        self.bandwidth = bandwidth
        self.gate = gate
        self._methods_by_path: dict[bytes, dict[str, Endpoint]] = {}
        self._add(self.make_endpoints(operations))
        self._operations = operations
        if is_typed(operations.node.machine):
            self._add_features()
        self.pending: dict[Request, None] = {}
        self._when_idle: list[Deferred[None]] = []
        self._senders: dict[FileSender, None] = {}
        self._is_stopping = False

    def _add(self, endpoints: list[Endpoint]) -> None:
        for endpoint in endpoints:
            self._methods_by_path.setdefault(endpoint.path.encode(), {})[endpoint.method] = endpoint

    def _add_features(self) -> None:
        if self._may_add_features:
            self._add(api_endpoints(self._operations, features.routes()))
            self._may_add_features = False

    def render(self, request: Request) -> int:
        """Start handling `request`. The response is sent asynchronously."""
        self.pending[request] = None
        served = Deferred.fromCoroutine(self._serve(request))
        served.addErrback(lambda failure: _log.failure("cannot send a response", failure))
        served.addCallback(lambda _: self._forget(request))
        return NOT_DONE_YET

    async def _serve(self, request: Request) -> None:
        disconnected: list[Failure] = []
        request.notifyFinish().addErrback(disconnected.append)
        client, connection = client_of(request), request.channel.transport
        CALLER.set(lambda: Presence.GONE if disconnected else getattr(connection, "presence", Presence.WAITING))
        try:
            response: Any = await maybeDeferred(self._handle, request)
        except Exception as error:
            response = self._render_problem(error, request)
        if request.method == b"POST":
            # Log the path without its parameters, which may contain private data.
            path = request.path.decode("latin-1")[:80]
            code = response.code if isinstance(response, Response) else 200
            if code != 200 or path not in FREQUENT:
                _log.info("{client} asked for {path}: {code}", client=client, path=path, code=code)
        # If the client has disconnected, its request has still been executed. Only the response is dropped.
        if isinstance(response, FileResponse):
            if disconnected or self._is_stopping:
                response.reader.close()
            else:
                await self._send_file(request, response)
        elif not disconnected:
            write(request, response)

    async def _send_file(self, request: Request, file: FileResponse) -> None:
        sender = FileSender(request, file, self._clock, self.bandwidth)
        self._senders[sender] = None
        sender.start()
        await sender.done
        del self._senders[sender]

    def max_body_bytes(self, request: Request, path: bytes) -> int:
        """
        Return the body size limit for a request whose headers have arrived. Only an operator can exceed the default.
        """
        endpoint = self._methods_by_path.get(path, {}).get("POST")
        limit = endpoint.max_body_bytes if endpoint else MAX_BODY_BYTES
        return limit if limit > MAX_BODY_BYTES and self.gate.is_operator(request) else MAX_BODY_BYTES

    def is_serving(self, connection: Any) -> bool:
        """
        Return whether this connection has a pending request.

        An unauthorized request is refused immediately, so it is never pending.
        """
        return self.request_of(connection) is not None

    def request_of(self, connection: Any) -> Request | None:
        """Return the request on this connection that is awaiting its response, or None."""
        waiting = (each for each in self.pending if not each.finished and each.channel is not None)
        return next((each for each in waiting if each.channel.transport is connection), None)

    def cut_files(self) -> None:
        """Abort all current downloads and refuse future ones, because they could delay shutdown for hours."""
        self._is_stopping = True
        for sender in list(self._senders):
            sender.cut("this server is stopping")

    def when_idle(self) -> Deferred[None]:
        """Return a Deferred that fires when no request is pending."""
        if not self.pending:
            return succeed(None)
        waiter: Deferred[None] = Deferred()
        self._when_idle.append(waiter)
        return waiter

    def _forget(self, request: Request) -> None:
        del self.pending[request]
        if not self.pending:
            waiters, self._when_idle = self._when_idle, []
            for waiter in waiters:
                waiter.callback(None)

    def _handle(self, request: Request) -> AnyResponse | Deferred[Any]:
        methods = self._methods_by_path.get(request.path)
        self._check(request, is_open=methods is not None and all(each.is_open for each in methods.values()))
        if methods is None and request.path.startswith(b"/v1/"):
            # A plugin's server loads these routes only if somebody asks for one.
            self._add_features()
            methods = self._methods_by_path.get(request.path)
        if methods is None:
            path = request.path.decode("latin-1")[:80]
            raise NotFound(f"unknown path {path!r}; {self.known_paths}")
        # Twisted leaves out the body of the response to HEAD.
        method = "GET" if request.method == b"HEAD" else request.method.decode("latin-1")
        if method not in methods:
            allowed = (*methods, "HEAD") if "GET" in methods else (*methods,)
            used = request.method.decode("latin-1")[:20]
            raise MethodNotAllowed(f"use {' or '.join(methods)} for this path, not {used!r}", allowed)
        return methods[method].handle(request)

    def _check(self, request: Request, is_open: bool) -> None:
        if not is_open:
            self.gate.check(request)

    def _render_problem(self, error: Exception, request: Request) -> Response:
        problem = problem_of(error)
        if problem.code == "internal_error":
            _log.failure("a request failed", Failure(error))
        methods = self._methods_by_path.get(request.path)
        if methods:
            return next(iter(methods.values())).render_problem(problem)
        return (json_problem if request.path.startswith(b"/v1") else text_problem)(problem)


class MetricsResource(AdminResource):
    """Answers probes and requests for metrics, from any client."""

    known_paths = "this port has only /livez, /readyz and /metrics"
    make_endpoints = staticmethod(probe_endpoints)
    _may_add_features = False

    def __init__(self, operations: Operations, clock: IReactorTime) -> None:
        super().__init__(operations, Gate(frozenset(), operations.is_member, None), clock, bandwidth=0)

    def _check(self, request: Request, is_open: bool) -> None:
        pass


class _Channel(HTTPChannel):
    """
    An `HTTPChannel` that remembers the latest request line, because Twisted sets a request's path only after the body.
    """

    request_line = b""

    def lineReceived(self, line: bytes) -> None:
        count = len(self.requests)
        super().lineReceived(line)
        if len(self.requests) > count:
            self.request_line = line


class _Request(SiteRequest):
    """A request that follows RFC 9112, and buffers only as much of its body as our endpoints accept."""

    _body_bytes = _max_bytes = 0

    def gotLength(self, length: int | None) -> None:
        """
        Set up an in-memory body buffer and its size limit; Twisted would write a long body to a file.

        At this point, only the channel knows the request's path.
        """
        channel: Any = self.channel
        path = split_target(channel.request_line.split(b" ")[1])[1].partition(b"?")[0]
        self.content, self._max_bytes = io.BytesIO(), channel.site.resource.max_body_bytes(self, path)

    def requestReceived(self, command: bytes, path: bytes, version: bytes) -> None:
        """
        Work around two gaps in Twisted's parsing, and then process the request.

        Twisted treats an absolute URL as a path, and recognizes `Connection: close` only in a header without commas.
        """
        host, path = split_target(path)
        if host is not None:
            self.requestHeaders.setRawHeaders(b"Host", [host])
        # With `identity`, a proxy may disagree about where the body ends and the next request starts (§6.3).
        codings = [each.lower() for each in self.requestHeaders.getRawHeaders(b"Transfer-Encoding", [])]
        if b"identity" in codings or asks_to_close(self.requestHeaders.getRawHeaders(b"Connection", [])):
            self.channel.persistent = False
            self.setHeader(b"Connection", b"close")
        super().requestReceived(command, path, version)

    def handleContentChunk(self, data: bytes) -> None:
        """
        Buffer up to one byte over the limit, so that the endpoint detects the excess. Disconnect if the body exceeds
        the limit by more than `MAX_DISCARDED_BYTES`.
        """
        room = max(0, self._max_bytes + 1 - self._body_bytes)
        self._body_bytes += len(data)
        if room:
            super().handleContentChunk(data[:room])
        if self._body_bytes > self._max_bytes + MAX_DISCARDED_BYTES:
            self.channel.forceAbortClient()


class AdminSite(Site):
    """Serves an `AdminResource`, which does the logging."""

    protocol = _Channel  # type: ignore[assignment]
    displayTracebacks = False
    noisy = False

    def __init__(self, resource: AdminResource, reactor: object) -> None:
        super().__init__(
            resource, requestFactory=_Request, parsePOSTFormSubmission=False, timeout=IDLE_S, reactor=reactor
        )

    def log(self, request: Request) -> None:
        """Do nothing: `AdminResource` logs instead, because Twisted skips this call if the client has disconnected."""


@implementer(IPushProducer)
class FileSender:
    """
    Streams one file as the response to a request.

    If the file can't be read to its end, the connection is aborted, so that the client notices the truncation.
    """

    def __init__(self, request: Request, file: FileResponse, clock: IReactorTime, bandwidth: int) -> None:
        self.done: Deferred[None] = Deferred()
        """Fires when the file has been sent or the transfer was aborted. Never fails."""
        self._request = request
        self._file = file
        self._clock = clock
        self._pace = Pace(clock.seconds, bandwidth)
        self._wait: IDelayedCall | None = None
        self._offset = 0
        self._is_reading = False
        self._is_paused = False
        self._is_over = False

    def start(self) -> None:
        """Send the response headers, and start sending the file."""
        self._request.notifyFinish().addErrback(lambda _: self.stopProducing())
        disposition = ("Content-Disposition", f'attachment; filename="{self._file.name}"')
        write_head(self._request, 200, FILE_TYPE, self._file.size, (disposition,))
        self._request.registerProducer(self, True)
        self._send_next()

    def cut(self, why: str) -> None:
        """Abort the download and its connection, and log `why`."""
        if not self._is_over:
            _log.warn("download of {name} was cut at byte {at}: {why}", name=self._file.name, at=self._offset, why=why)
            transport: Any = self._request.channel.transport
            self.stopProducing()
            transport.abortConnection()

    def _send_next(self) -> None:
        is_waiting = self._is_reading or (self._wait is not None and self._wait.active())
        if is_waiting or self._is_paused or self._is_over:
            return
        if self._offset >= self._file.size:
            self._finish()
            return
        wait_s = self._pace.wait_s()
        if wait_s > 0:
            self._wait = self._clock.callLater(wait_s, self._send_next)
            return
        self._is_reading = True
        piece = self._file.reader.read(self._offset, self._pace.piece(PIECE_BYTES))
        piece.addCallbacks(self._send, lambda failure: self.cut(failure.getErrorMessage()))

    def _send(self, data: bytes) -> None:
        self._is_reading = False
        if self._is_over:
            return
        if not data:
            self.cut("the file is shorter than expected")
            return
        self._offset += len(data)
        self._pace.sent(len(data))
        self._request.write(data)
        self._send_next()

    def _finish(self) -> None:
        self._request.unregisterProducer()
        self._request.finish()
        self.stopProducing()

    # -- IPushProducer

    def pauseProducing(self) -> None:
        """Pause, because the client is reading more slowly than we are sending."""
        self._is_paused = True
        self._request.channel.setTimeout(STALL_S)

    def resumeProducing(self) -> None:
        """Resume, because the client has read some data."""
        self._is_paused = False
        self._request.channel.setTimeout(None)
        self._send_next()

    def stopProducing(self) -> None:
        """Stop, because the transfer is over or the client has disconnected."""
        if not self._is_over:
            self._is_over = True
            if self._wait is not None and self._wait.active():
                self._wait.cancel()
            self._file.reader.close()
            self.done.callback(None)
