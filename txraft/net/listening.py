"""Opens the TCP ports of a server: for other servers, for operators and for clients."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any, cast

import attrs
from twisted.application.service import Service
from twisted.internet.defer import Deferred, execute
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IListeningPort, IProtocolFactory, IStreamServerEndpoint
from zope.interface import implementer

from txraft.net.accounts import recognize_windows
from txraft.net.addresses import addresses_to_bind, format_address
from txraft.net.crowds import limit_turns
from txraft.net.open_files import LimitedFactory, Peers

BACKLOG = 4096
"""The listen backlog: how many new connections can queue at a port. The OS may allow fewer (`somaxconn`)."""


def unchanged(factory: IProtocolFactory) -> IProtocolFactory:
    """Return `factory` unchanged. This is the default `secure` wrapper, for ports without TLS."""
    return factory


@implementer(IStreamServerEndpoint)
@attrs.define(eq=False, repr=False, slots=False)
class ReservedPort(Service):
    """
    A TCP port that is bound when the service starts, but accepts connections only after `listen`.

    This detects a port conflict before the node creates its data directory, although the node listens only afterwards.

    :param secure: wraps the protocol factory to add TLS, or a check of the peer's account.
    :param peers: who connects to this port.
    """

    _reactor: Any
    _host: str
    _port: int
    secure: Callable[[IProtocolFactory], IProtocolFactory] = unchanged
    _peers: Peers = Peers.OPERATORS
    _socket: socket.socket | None = None

    def privilegedStartService(self) -> None:
        """
        Bind the port.

        :raises CannotListenError: it is in use, or this user may not bind it.
        """
        try:
            self._socket = self._bind()
        except OSError as error:
            raise CannotListenError(self._host, self._port, error) from error

    def _bind(self) -> socket.socket:
        # Client ports interpret an address as Twisted's `listenTCP` does, which is what plugins expect: a name resolves
        # to IPv4 if possible, and `::` also accepts IPv4 if that is the system's default. The other ports listen on one
        # address family only.
        is_for_clients = self._peers is Peers.CLIENTS
        found = addresses_to_bind(self._host or "0.0.0.0", self._port)
        preferred = [each for each in found if is_for_clients and each[0] == socket.AF_INET]
        family, address = (preferred or found)[0]
        bound = socket.socket(family)
        try:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6 and not is_for_clients:
                bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            recognize_windows(bound)
            bound.bind(address)
            bound.listen(BACKLOG)
        except OSError:
            bound.close()
            raise
        return bound

    def startService(self) -> None:
        """Bind the port, unless `privilegedStartService` has already done so."""
        super().startService()
        if self._socket is None:
            self.privilegedStartService()

    def listen(self, protocolFactory: IProtocolFactory) -> Deferred[IListeningPort]:
        """Accept connections, including those that arrived since the port was bound."""
        return execute(self._adopt, protocolFactory)

    def _adopt(self, factory: IProtocolFactory) -> IListeningPort:
        reserved, self._socket = self._socket, None
        assert reserved is not None, f"{format_address(self._host, self._port)} is not bound, or served already"
        with reserved:
            # The reactor uses a duplicate of this socket.
            reserved.setblocking(False)
            limited = LimitedFactory(self.secure(factory), self._peers)
            port: Any = self._reactor.adoptStreamPort(reserved.fileno(), reserved.family, limited)
            # Twisted shuts its own sockets down before it closes them, but not adopted ones. Then the port would stay
            # in use if the program has forked other processes, such as those of a pool.
            port._shouldShutdown = True
            if self._peers is not Peers.SERVERS:
                limit_turns(port)
            return cast(IListeningPort, port)

    def stopService(self) -> Deferred[Any] | None:
        """Close the port if `listen` was never called. Otherwise, its caller closes it."""
        super().stopService()
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        return None
