"""
Connects a program to its embedded server: the ordinary client and the ordinary client port, linked in memory.

So logins, limits, quarantine, standby and sessions are implemented only once, in the port and the node. Arguments and
results are copied, because they are passed as bytes. If this server can't serve, the client connects to another server
over TCP, and retries its calls there in the same session.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger

from txraft.client.driver import Driver, Link, Timer
from txraft.client.embedded.own_reads import OwnReads
from txraft.frontend import ConnectionFactory
from txraft.net.addresses import format_address
from txraft.node import RaftNode

CallSoon = Callable[[Callable[[], None]], Timer]

_log = Logger()


class OwnPort:
    """
    In-memory access to the client port of a server in this process.

    :param address: the host:port by which the client knows this server.
    :param accepting: fires when the port accepts connections. Earlier requests wait, as they would in a listen backlog.
    """

    def __init__(self, node: RaftNode, factory: ConnectionFactory, address: str, accepting: Deferred[None]) -> None:
        self._node = node
        self._factory = factory
        self._address = address
        self._accepting = accepting

    def attach(self, driver: Driver, call_next: CallSoon | None = None) -> None:
        """
        Make a client use this port without a socket, and prefer it to the leader's port while this server is ready.

        :param call_next: schedules a function to run as soon as the server's current code has returned. With None, the
            next event loop turn is used.
        """
        over_tcp = driver.connect

        def connect(link: Link, host: str, port: int) -> None:
            if format_address(host, port) == self._address and not self._factory.is_finishing:
                _Pipe(self._factory, link, call_next or driver.call_soon).open(self._accepting)
            else:
                over_tcp(link, host, port)

        driver.connect = connect
        driver.protocol.home = self._address_if_ready
        driver.own_reads = OwnReads(self._node, driver.settings.login)

    def _address_if_ready(self) -> str:
        """
        Return this server's address if it is serving, knows a leader and has caught up; otherwise an empty string.
        """
        raft = self._node.live_raft()
        if raft is None or raft.leader_id is None or raft.is_outside or self._node.why_not_serving() is not None:
            return ""
        return self._address if self._node.succession.is_ready else ""


class _Pipe:
    """
    An in-memory connection between the client and the port. For the port's protocol, this object is the transport.

    Requests reach the port immediately. Replies reach the client only after the server's code has returned, so that the
    program's code never runs while the server is applying entries.
    """

    def __init__(self, factory: ConnectionFactory, link: Link, call_soon: CallSoon) -> None:
        self._factory = factory
        self._link = link
        self._call_soon = call_soon
        self._port: Any = None  # The server-side protocol, once the connection has been accepted.
        self._requests: list[bytes] = []
        self._replies: list[bytes] = []
        self._is_reading = False
        self._is_closing = False
        self._soon: Timer | None = None

    # -- the client's side

    def open(self, accepting: Deferred[None]) -> None:
        """Open the connection asynchronously. The port accepts it once `accepting` has fired."""

        def made() -> None:
            self._soon = None
            accepting.addCallback(self._accept)
            self._link.made(self._send, self._close)

        self._link.abort = self._close
        self._soon = self._call_soon(made)

    def _accept(self, _: None) -> None:
        if not self._is_closing:
            self._port = self._factory.buildProtocol(None)
            self._port.address = "this program"
            self._port.makeConnection(self)
            self.resumeProducing()

    def _send(self, data: bytes) -> None:
        if not self._is_reading or self._requests:
            self._requests.append(data)
        elif not self._is_closing:
            try:
                self._port.dataReceived(data)
            except Exception:
                # Log and close, as a reactor would. The program's call must not raise the server's error.
                _log.failure("closing the connection of this program after an unexpected error")
                self.abortConnection()

    def _close(self) -> None:
        self._is_closing = True
        if self._soon is not None:
            self._soon.cancel()
        port, self._port, self._soon = self._port, None, None
        if port is not None:
            port.connectionLost(connectionDone)

    # -- deferred delivery, after the server's code has returned

    def _schedule_delivery(self) -> None:
        if self._soon is None and self._port is not None:
            self._soon = self._call_soon(self._deliver)

    def _deliver(self) -> None:
        self._soon = None
        if self._requests and self._is_reading:
            requests, self._requests = self._requests, []
            self._send(b"".join(requests))
        replies, self._replies = self._replies, []
        is_over = self._is_closing
        if is_over:
            self._close()
        if replies:
            self._link.received(b"".join(replies))
        if is_over:
            self._link.lost("the server has closed the connection")

    # -- the port's side

    def write(self, data: bytes) -> None:
        """Queue replies for delivery to the client."""
        self._replies.append(data)
        self._schedule_delivery()

    def loseConnection(self) -> None:
        """Close the connection once the queued replies have been delivered."""
        self._is_closing = True
        self._schedule_delivery()

    abortConnection = loseConnection

    def pauseProducing(self) -> None:
        """Buffer further requests instead of passing them to the port."""
        self._is_reading = False

    def resumeProducing(self) -> None:
        """Resume passing requests to the port, starting with the buffered ones."""
        self._is_reading = True
        if self._requests:
            self._schedule_delivery()

    def registerProducer(self, producer: object, streaming: bool) -> None:
        """Do nothing: the client consumes all replies by the next event loop turn, so no backpressure is needed."""

    def unregisterProducer(self) -> None:
        """Do nothing."""
