"""
How a program reaches its embedded server: the ordinary client and the ordinary client port, joined in memory.

So logins, limits, quarantine, standby and sessions are implemented only once, in the port and the node. Arguments and
results are copied, because they travel as bytes. If this server can't serve, the client goes to another one over TCP,
and repeats its calls there in the same session.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger

from txraft.client.driver import Driver, Link, Timer
from txraft.frontend import ConnectionFactory
from txraft.net.addresses import format_address
from txraft.node import RaftNode
from txraft.server.embedded.own_reads import OwnReads

CallSoon = Callable[[Callable[[], None]], Timer]

_log = Logger()


class OwnPort:
    """
    The client port of a server in this process.

    :param address: host:port, as the client knows this server.
    :param accepting: fires when the port accepts connections. Earlier requests wait, as they do in the system's queue.
    """

    def __init__(self, node: RaftNode, factory: ConnectionFactory, address: str, accepting: Deferred[None]) -> None:
        self._node = node
        self._factory = factory
        self._address = address
        self._accepting = accepting

    def attach(self, driver: Driver, call_next: CallSoon | None = None) -> None:
        """
        Let a client use this port without a socket, and prefer it to the leader's while this server is ready.

        :param call_next: calls a function as soon as the server's running code has returned. None: in the next turn.
        """
        over_tcp = driver.connect

        def connect(link: Link, host: str, port: int) -> None:
            if format_address(host, port) == self._address and not self._factory.is_finishing:
                _Pipe(self._factory, link, call_next or driver.call_soon).open(self._accepting)
            else:
                over_tcp(link, host, port)

        driver.connect = connect
        driver.protocol.home = self._address_if_ready
        driver.own_reads = OwnReads(self._node, driver.login)

    def _address_if_ready(self) -> str:
        """Return this server's address if it serves, knows a leader and has caught up. Else return an empty string."""
        raft = self._node.live_raft()
        if raft is None or raft.leader_id is None or raft.is_outside or self._node.why_not_serving() is not None:
            return ""
        return self._address if self._node.succession.is_ready else ""


class _Pipe:
    """
    One connection in memory. For the port's protocol, this object is the transport.

    Requests reach the port at once. Replies reach the client when the server's code has returned, so that the
    program's code never runs while the server applies entries.
    """

    def __init__(self, factory: ConnectionFactory, link: Link, call_soon: CallSoon) -> None:
        self._factory = factory
        self._link = link
        self._call_soon = call_soon
        self._port: Any = None  # The port's side, from when it accepts the connection.
        self._requests: list[bytes] = []
        self._replies: list[bytes] = []
        self._is_reading = False
        self._is_closing = False
        self._soon: Timer | None = None

    # -- the client's side

    def open(self, accepting: Deferred[None]) -> None:
        """Connect after this call has returned."""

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

    # -- after the server's code

    def _go_on_soon(self) -> None:
        if self._soon is None and self._port is not None:
            self._soon = self._call_soon(self._go_on)

    def _go_on(self) -> None:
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
        """Send replies."""
        self._replies.append(data)
        self._go_on_soon()

    def loseConnection(self) -> None:
        """Close the connection after the replies that were sent."""
        self._is_closing = True
        self._go_on_soon()

    abortConnection = loseConnection

    def pauseProducing(self) -> None:
        """Keep further requests back."""
        self._is_reading = False

    def resumeProducing(self) -> None:
        """Pass on requests again."""
        self._is_reading = True
        if self._requests:
            self._go_on_soon()

    def registerProducer(self, producer: object, streaming: bool) -> None:
        """Do nothing: the client takes all replies by the next turn, so the port never has to wait."""

    def unregisterProducer(self) -> None:
        """Do nothing."""
