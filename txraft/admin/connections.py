"""Connection handling for the admin port and the manhole's ports: the listening service, and the connection limit."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from twisted.application.service import Service
from twisted.internet.defer import Deferred, gatherResults, maybeDeferred, succeed
from twisted.internet.interfaces import IAddress, IListeningPort, IReactorTime, IStreamServerEndpoint
from twisted.internet.protocol import Factory
from twisted.protocols.policies import ProtocolWrapper, WrappingFactory

from txraft.net.tcp import describe_address
from txraft.util.refusals import Refusals

CLOSE_S = 1.0
"""When the server stops, a connection has this much time to send its remaining data."""


def peer_name(address: IAddress | None) -> str:
    """Return a client's address as host:port, for the log."""
    return describe_address(address)[1]


class Connections(WrappingFactory):
    """
    Wraps a factory to allow at most `max_connections` at a time, and to be able to close all of them.

    At the limit, a new connection evicts an idle one, so that unauthenticated clients can't lock operators out.

    :param is_in_use: returns whether a connection is authenticated and is doing work for its client.
    """

    noisy = False

    def __init__(self, factory: Factory[Any], max_connections: int, is_in_use: Callable[[Any], bool]) -> None:
        super().__init__(factory)
        self._max_connections = max_connections
        self._is_in_use = is_in_use
        self._replaced: set[ProtocolWrapper] = set()
        """Evicted connections that are still closing."""
        self._all_closed: Deferred[None] | None = None
        self._refusals = Refusals()

    def buildProtocol(self, addr: IAddress | None) -> Any:
        return super().buildProtocol(addr) if self._all_closed is None and self._make_room() else None

    def refusing_at(self) -> int:
        """Return the connection limit if new connections are currently being refused because of it, or else 0."""
        # Counting the connections in use is slow, so do it only after a refusal.
        is_full = (
            self._refusals.has_refused_recently(False)
            and sum(map(self._is_in_use, self.protocols)) >= self._max_connections
        )
        return self._max_connections if self._refusals.has_refused_recently(is_full) else 0

    def _make_room(self) -> bool:
        """
        Return whether another connection can be accepted, evicting an idle connection if necessary.

        The evicted connection is the oldest idle one from the host with the most idle connections, so a flood from one
        host doesn't affect others.
        """
        if len(self.protocols) - len(self._replaced) < self._max_connections:
            return True
        idle = [each for each in self.protocols if each not in self._replaced and not self._is_in_use(each)]
        if not idle:
            self._refusals.record()
            return False
        hosts = [getattr(each.getPeer(), "host", None) for each in idle]
        [(greediest, _)] = Counter(hosts).most_common(1)
        oldest = idle[hosts.index(greediest)]
        self._replaced.add(oldest)
        oldest.abortConnection()
        return True

    def unregisterProtocol(self, p: ProtocolWrapper) -> None:
        super().unregisterProtocol(p)
        self._replaced.discard(p)
        if self._all_closed is not None and not self.protocols:
            self._all_closed.callback(None)

    def finish(self, clock: IReactorTime) -> Deferred[None]:
        """Close all connections. The Deferred fires when they are closed."""
        closed: Deferred[None] = Deferred()
        self._all_closed = closed
        for protocol in list(self.protocols):
            protocol.loseConnection()
        if not self.protocols:
            if not closed.called:
                closed.callback(None)
            return closed
        cut = clock.callLater(CLOSE_S, self._cut)

        def cancel_cut(_: None) -> None:
            if cut.active():
                cut.cancel()

        return closed.addCallback(cancel_cut)

    def _cut(self) -> None:
        """Abort the remaining connections, discarding their unsent data."""
        for protocol in list(self.protocols):
            protocol.abortConnection()


class PortService(Service):
    """
    A service that listens on one port. It calls `make_connections` only at startup, when the data directory exists.
    """

    def __init__(
        self, endpoint: IStreamServerEndpoint, clock: IReactorTime, make_connections: Callable[[], Connections]
    ) -> None:
        self._endpoint = endpoint
        self._clock = clock
        self._make_connections = make_connections
        self._port: IListeningPort | None = None

    def startService(self) -> None:
        """Listen on the port. Raises the errors of `make_connections`."""
        super().startService()
        self._connections = self._make_connections()
        self._endpoint.listen(self._connections).addCallback(self._listens)

    def refusing_at(self) -> int:
        """See `Connections.refusing_at`."""
        return 0 if self._port is None else self._connections.refusing_at()

    def _listens(self, port: IListeningPort) -> None:
        self._port = port

    def stopService(self) -> Deferred[Any]:
        """Stop listening, and close all connections when `_drain` has fired."""
        super().stopService()
        port, self._port = self._port, None
        if port is None:
            return gatherResults([])
        closed = maybeDeferred(port.stopListening)
        return gatherResults([closed, self._drain().addCallback(lambda _: self._connections.finish(self._clock))])

    def _drain(self) -> Deferred[None]:
        return succeed(None)
