"""
TLS for a server: it encrypts connections, checks certificates, and warns before one expires.

`Tls` wraps what accepts connections, and what dials them. The handshake of TLS checks whether a certificate is valid.
When a server says its id, `txraft.net.connections` checks whether the certificate is that server's.

This module needs pyOpenSSL and `cryptography`, so import it only where TLS is configured.
"""

from __future__ import annotations

import datetime
import os
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from OpenSSL import SSL, crypto
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import (
    IAddress,
    IDelayedCall,
    IHandshakeListener,
    IOpenSSLClientConnectionCreator,
    IOpenSSLServerConnectionCreator,
    IProtocolFactory,
    IStreamClientEndpoint,
)
from twisted.internet.protocol import Protocol, connectionDone
from twisted.logger import Logger
from twisted.protocols.policies import WrappingFactory
from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol
from twisted.python.failure import Failure
from zope.interface import implementer, providedBy
from zope.interface.declarations import Provides

from txraft.net.certificates import is_by_raftctl, names_in, server_id_in
from txraft.net.client_tls import own_files
from txraft.net.connections import LinkLogger
from txraft.net.credentials import Credentials, client_credentials, how_to_renew, read_credentials
from txraft.net.records import QuickConnection, new_connection
from txraft.net.refused import refused_name
from txraft.net.tcp import TLS_HANDSHAKE, certificate_of, write_now
from txraft.util.watched import Watched

__all__ = ["Credentials", "Tls", "client_credentials", "client_endpoints", "read_credentials"]

HANDSHAKE_S = 5.0
"""Timeout of the handshake."""

PLAIN_S = 2.0
"""The same, if the other side may not encrypt yet. Such a server may wait for more data before it answers."""

WARN_BEFORE = datetime.timedelta(days=30)
"""A server warns this long before its certificate expires, or later for a short-lived one of another tool."""

_PACKET_BYTES = 1200
"""A read of at least a full packet is probably a part of a long message."""

MAX_WAITING = 64
MAX_WAITING_CLIENTS = 1000
"""
How many connections may wait that haven't shown yet whether they are encrypted, and how many during their handshake.

Clients may connect in advance, or all at once when a server has started.
"""

_WHY_INVALID = {
    9: "isn't valid yet: set the clocks of both hosts",
    10: "has expired: renew it with `raftctl certs`",
    26: "is a client's, but a server needs one of its own",
}
"""By OpenSSL's number of the error. All other errors mean that somebody else has made the certificate."""


_WHY_NO_CLIENT = (
    ("did not return a certificate", "it shows no certificate: make one with `raftctl certs --client NAME`"),
    ("wrong version", "it doesn't encrypt: give it a certificate of `raftctl certs --client NAME`"),
    ("http request", "it sends plain HTTP: use https and a certificate of `raftctl certs --operator NAME`"),
    ("unsupported protocol", "it doesn't know TLS 1.3"),
    ("unknown ca", "it doesn't accept this server's certificate: give it the cluster's ca.pem"),
)
"""A part of OpenSSL's text, and what it means if the other side is a client or an operator."""


_log = Logger()


def client_endpoints(directory: str, reactor: Any) -> Callable[[IStreamClientEndpoint], IStreamClientEndpoint]:
    """
    Return a function that makes a client's endpoint encrypt, with the files in `directory` as they are then.

    :raises ValueError: a file can't be used. The message names it.
    """
    directory = os.path.abspath(directory)
    watched = Watched(partial(own_files, directory), lambda: Tls(client_credentials(directory), reactor))
    return lambda endpoint: watched.current().endpoint(endpoint)


class HandshakeFailed(SSL.Error):
    """There was no handshake, or it showed a certificate that is refused. The text says why."""

    def __init__(self, sentence: str) -> None:
        # Twisted expects what OpenSSL gives: a list of (library, function, text).
        super().__init__([("txraft", "", sentence)])


@implementer(IOpenSSLClientConnectionCreator, IOpenSSLServerConnectionCreator)
class Tls:
    """
    Encrypts a server's connections.

    :param reactor: the one that has the connections.
    :param accept_plain: also accept connections without TLS, and dial servers without it if they don't understand it.
    :ivar valid_until: when the server's certificate expires, or one that it depends on. None for a client.
    :ivar refused: the names in `refused.txt`.
    """

    def __init__(self, credentials: Credentials, reactor: Any, accept_plain: bool = False) -> None:
        self.accept_plain = accept_plain
        self.reactor = reactor
        self.connections: dict[_EncryptedConnection, None] = {}
        """All open connections, in the order in which they were opened."""
        self.refused: frozenset[str] = frozenset()
        self.use(credentials)

    def use(self, credentials: Credentials) -> None:
        """Use these credentials for new connections. Existing ones stay open, unless their owner is refused now."""
        self._certificate = credentials.certificate
        self.valid_until = credentials.valid_until
        before, self.refused = self.refused, credentials.refused
        if self.refused != before:
            _log.info("refused.txt locks out {names}", names=", ".join(sorted(self.refused)) or "nobody")
        self._context = credentials.context(self._check)
        self._password_context = credentials.context(self._check, needs_certificate=False)
        # This one doesn't even ask for a certificate, since a browser would prompt its user for one.
        self._one_way_context = credentials.context(self._check)
        self._one_way_context.set_verify(SSL.VERIFY_NONE)
        for connection in list(self.connections):
            certificate = certificate_of(connection)
            if certificate is not None and refused_name(names_in(certificate), self.refused):
                connection.abortConnection()

    def close_anonymous(self) -> None:
        """Close the connections of clients without a certificate. Call this when they need no password any more."""
        for connection in list(self.connections):
            if connection.factory.takes_passwords and certificate_of(connection) is None:
                connection.abortConnection()

    def _check(
        self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, is_valid: int
    ) -> bool:
        """
        Fail with a sentence if a certificate is refused, or OpenSSL has found it invalid. This ends the handshake.

        A handshake that began before `use` has the old context, but the new names count for it, too.
        """
        if not is_valid:
            whose = "its certificate" if depth == 0 else "the certificate of its authority"
            raise HandshakeFailed(f"{whose} {_WHY_INVALID.get(error, 'is not from an authority in our ca.pem')}")
        if (
            depth == 0
            and self.refused
            and (name := refused_name(names_in(certificate.to_cryptography()), self.refused))
        ):
            raise HandshakeFailed(f"refused.txt in our tls_dir names {name}")
        return True

    def warnings(self) -> list[str]:
        """Return a sentence if this server's certificate expires soon, or has expired."""
        certificate, end = self._certificate, self.valid_until
        if certificate is None or end is None:
            return []
        # Tools that renew by themselves do so after two thirds of the lifetime, which may be only a day.
        advice = how_to_renew(certificate, server_id_in(certificate))
        lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
        notice = WARN_BEFORE if is_by_raftctl(certificate) else min(WARN_BEFORE, lifetime / 4)
        if end - datetime.datetime.now(datetime.UTC) > notice:
            return []
        until = f"is valid until {end:%Y-%m-%d %H:%M} UTC only"
        if end < certificate.not_valid_after_utc:
            return [f"the authority of this server's certificate {until}: replace the authority"]
        return [f"the certificate of this server {until}: renew it with {advice}, and copy the files to tls_dir"]

    def clientConnectionForTLS(self, tlsProtocol: TLSMemoryBIOProtocol) -> SSL.Connection:
        """Called by Twisted for each connection that this server dials."""
        return new_connection(self._context)

    def serverConnectionForTLS(self, tlsProtocol: TLSMemoryBIOProtocol) -> SSL.Connection:
        """Called by Twisted for each connection that this server accepts."""
        factory: Any = tlsProtocol.factory
        if not factory.is_mutual:
            return new_connection(self._one_way_context)
        return new_connection(self._password_context if factory.takes_passwords else self._context)

    def client_listener(
        self,
        factory: IProtocolFactory,
        needs_login: Callable[[], bool] | None = None,
        is_mutual: bool = True,
        silence_s: float = 0,
    ) -> IProtocolFactory:
        """
        Do the same as `listener`, for a port of clients. `factory` gets each connection after its handshake.

        :param needs_login: while it returns True, clients need no certificate, because the port asks for a password.
            None: they always need one.
        :param is_mutual: False: no client is asked for a certificate.
        :param silence_s: with `accept_plain`, a client that sends nothing for so long doesn't encrypt. It may wait for
            the server's greeting. 0: clients always speak first.
        """
        encrypted = _Encrypted(self, False, _AfterHandshake(factory, MAX_WAITING_CLIENTS, needs_login), self.reactor)
        encrypted.takes_passwords, encrypted.is_mutual = needs_login is not None, is_mutual
        return (
            _EitherFactory(factory, encrypted, MAX_WAITING_CLIENTS, self.reactor, silence_s)
            if self.accept_plain
            else encrypted
        )

    def listener(self, factory: IProtocolFactory) -> IProtocolFactory:
        """Return a factory that accepts encrypted connections for `factory`, which bounds and logs handshakes."""
        encrypted = _Encrypted(self, False, factory, self.reactor)
        return _EitherFactory(factory, encrypted, MAX_WAITING, self.reactor) if self.accept_plain else encrypted

    def endpoint(
        self, endpoint: IStreamClientEndpoint, when_refused: Callable[[], object] = lambda: None
    ) -> IStreamClientEndpoint:
        """
        Return an endpoint that connects with TLS.

        :param when_refused: called when the other side has ended a connection before its handshake.
        """
        return _EncryptedEndpoint(endpoint, self, when_refused)

    def dialler(self, make_endpoint: Callable[[str], IStreamClientEndpoint]) -> Callable[[str], IStreamClientEndpoint]:
        """Return a function like `make_endpoint`, whose endpoints connect with TLS."""
        without_tls: set[str] = set()
        """Addresses where the last handshake failed, if `accept_plain`. The next attempt goes without TLS."""

        def refused(address: str) -> None:
            if self.accept_plain:
                without_tls.add(address)

        def endpoint(address: str) -> IStreamClientEndpoint:
            if address in without_tls:
                without_tls.remove(address)
                return make_endpoint(address)
            return self.endpoint(make_endpoint(address), partial(refused, address))

        return endpoint


class _EncryptedConnection(TLSMemoryBIOProtocol):
    """
    A connection with TLS. Twisted's own class delays writes, but ours are combined already.

    Data takes the short way of `txraft.net.records`. Twisted handles the handshake, alerts, errors and the end.
    """

    factory: _Encrypted
    transport: Any
    _timeout: IDelayedCall | None = None
    _quick: QuickConnection | None = None
    """None until the handshake is complete, and from the first write that Twisted has had to handle after that."""
    _is_established = False

    def makeConnection(self, transport: Any) -> None:
        self.factory.tls.connections[self] = None
        _keep_declarations(*providedBy(transport))
        super().makeConnection(transport)
        self._timeout = self.factory.clock.callLater(self.factory.handshake_s, self._check_handshake)

    def write(self, bytes: bytes) -> None:
        if (quick := self._quick) is not None and not (self.disconnecting or self.transport.disconnecting):
            records, bytes = quick.encrypt(bytes)
            write_now(self.transport, records)
            if not bytes:
                return
        # Twisted may keep this for later, and nothing must overtake it.
        self._quick = None
        super().write(bytes)

    def dataReceived(self, bytes: bytes) -> None:
        if (quick := self._quick) is not None and not (self.disconnecting or self.transport.disconnecting):
            data, is_all = quick.decrypt(bytes)
            if data:
                self.wrappedProtocol.dataReceived(data)
            if is_all:
                return
            super().dataReceived(b"")
        else:
            super().dataReceived(bytes)
            self._note_handshake()
        # On a thin line, one record can take longer than an election timeout.
        if len(bytes) >= _PACKET_BYTES and (on_bytes := getattr(self.wrappedProtocol, "on_bytes", None)):
            on_bytes()

    def _note_handshake(self) -> None:
        connection = self.getHandle()
        if not self._is_established and isinstance(connection, QuickConnection) and connection.get_peer_finished():
            self._is_established = True
            self._quick = connection

    def _check_handshake(self) -> None:
        if self.getHandle().get_peer_finished() is None:
            self.failVerification(Failure(HandshakeFailed(f"no answer within {self.factory.handshake_s:g} s")))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.factory.tls.connections.pop(self, None)
        self._quick = None
        if self._timeout is not None and self._timeout.active():
            self._timeout.cancel()
        if not self.disconnecting and self.getHandle().get_peer_finished() is None:
            self.factory.when_refused()
        super().connectionLost(reason)


@cache
def _keep_declarations(*interfaces: Any) -> list[object]:
    """
    Keep the declarations that Twisted makes for each connection over a transport with these interfaces.

    zope.interface reuses one only while it exists, and to make them anew takes half as long as a handshake.
    """
    return [Provides(_EncryptedConnection, *each) for each in (*zip(interfaces), interfaces)]


class _Encrypted(TLSMemoryBIOFactory):
    """
    :ivar when_refused: called when the other side has ended a connection before its handshake.
    :ivar takes_passwords: the handshake needs no certificate of the client.
    """

    protocol = _EncryptedConnection
    takes_passwords = False
    is_mutual = True

    def __init__(
        self,
        tls: Tls,
        is_client: bool,
        factory: IProtocolFactory,
        clock: Any,
        when_refused: Callable[[], object] = lambda: None,
    ) -> None:
        super().__init__(tls, is_client, factory, clock)
        self.tls = tls
        self.clock = clock
        self.handshake_s = PLAIN_S if is_client and tls.accept_plain else HANDSHAKE_S
        self.when_refused = when_refused

    def buildProtocol(self, addr: IAddress | None) -> Any:
        protocol = self.wrappedFactory.buildProtocol(addr)
        return None if protocol is None else self.protocol(self, protocol)


@implementer(IStreamClientEndpoint)
class _EncryptedEndpoint:
    def __init__(self, endpoint: IStreamClientEndpoint, tls: Tls, when_refused: Callable[[], object]) -> None:
        self._endpoint = endpoint
        self._tls = tls
        self._when_refused = when_refused

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[Any]:
        factory = _Encrypted(self._tls, True, protocolFactory, self._tls.reactor, self._when_refused)
        connected: Deferred[Any] = self._endpoint.connect(factory)
        return connected.addCallback(lambda protocol: protocol.wrappedProtocol)


class _Entrance(WrappingFactory):
    """
    Keeps connections away from the wrapped factory until they have shown something, and bounds their number.

    If there are too many, the oldest is closed. A real client soon gets in, so strangers can't keep it out.
    """

    noisy = False

    def __init__(self, factory: IProtocolFactory, max_waiting: int) -> None:
        super().__init__(factory)
        self.max_waiting = max_waiting
        self.waiting: dict[_Waiting, None] = {}

    def doStop(self) -> None:
        super().doStop()
        self.close_waiting()

    def close_waiting(self) -> None:
        """Close all connections that wait."""
        for connection in list(self.waiting):
            connection.transport.abortConnection()


class _Waiting(Protocol):
    """A connection at the entrance."""

    transport: Any

    def __init__(self, entrance: _Entrance, address: Any) -> None:
        self._entrance = entrance
        self._address = address

    def connectionMade(self) -> None:
        waiting = self._entrance.waiting
        waiting[self] = None
        if len(waiting) > self._entrance.max_waiting:
            oldest = next(iter(waiting))
            del waiting[oldest]
            oldest.transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._entrance.waiting.pop(self, None)

    def successor(self, factory: IProtocolFactory) -> Any:
        """Return the protocol that takes this connection over, or None if the factory refuses it."""
        self._entrance.waiting.pop(self, None)
        protocol = factory.buildProtocol(self._address)
        if protocol is None:
            self.transport.abortConnection()
        return protocol


class _EitherFactory(_Entrance):
    """Accepts connections with and without TLS. The first byte of a connection shows which it is."""

    def __init__(
        self, plain: IProtocolFactory, encrypted: _Encrypted, max_waiting: int, clock: Any, silence_s: float = 0
    ) -> None:
        super().__init__(plain, max_waiting)
        self.encrypted, self.clock, self.silence_s = encrypted, clock, silence_s

    def buildProtocol(self, addr: IAddress | None) -> Any:
        return _FirstByte(self, addr)

    def close_waiting(self) -> None:
        super().close_waiting()
        if isinstance(self.encrypted.wrappedFactory, _Entrance):
            self.encrypted.wrappedFactory.close_waiting()


class _FirstByte(_Waiting):
    """A connection until its first byte has arrived, or it has been silent for too long."""

    _entrance: _EitherFactory
    _timer: Any = None

    def connectionMade(self) -> None:
        super().connectionMade()
        if self._entrance.silence_s:
            self._timer = self._entrance.clock.callLater(self._entrance.silence_s, self._end_silence)

    def _end_silence(self) -> None:
        # A reactor that has been busy must get the chance to read first.
        self._timer = self._entrance.clock.callLater(0, self.dataReceived, b"")

    def _stop_timer(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._stop_timer()
        super().connectionLost(reason)

    def dataReceived(self, data: bytes) -> None:
        self._stop_timer()
        is_encrypted = data.startswith(TLS_HANDSHAKE)
        protocol = self.successor(self._entrance.encrypted if is_encrypted else self._entrance.wrappedFactory)
        if protocol is not None:
            self.transport.protocol = protocol
            protocol.makeConnection(self.transport)
            if data:
                protocol.dataReceived(data)


class _AfterHandshake(_Entrance):
    """
    Passes connections on when their handshake is complete, so that the wrapped factory sees no strangers.

    Logs why a handshake has failed, once for each address.
    """

    def __init__(self, factory: IProtocolFactory, max_waiting: int, needs_login: Callable[[], bool] | None) -> None:
        super().__init__(factory, max_waiting)
        self.needs_login = needs_login
        self.logger = LinkLogger()

    def buildProtocol(self, addr: IAddress | None) -> Any:
        return _Handshake(self, addr)


@implementer(IHandshakeListener)
class _Handshake(_Waiting):
    """A connection during its handshake."""

    _entrance: _AfterHandshake

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        error: Any = reason.value
        if isinstance(error, SSL.Error) and error.args and isinstance(error.args[0], list):
            text = ", ".join(str(each[-1]) for each in error.args[0])
            is_ours = isinstance(error, HandshakeFailed)
            why = next(
                (why for part, why in _WHY_NO_CLIENT if part in text), text if is_ours else f"OpenSSL says: {text}"
            )
            self._log_refusal(why)

    def _log_refusal(self, why: str) -> None:
        self._entrance.logger.log(f"from client {getattr(self._address, 'host', '')}", f"refused, as {why}")

    def handshakeCompleted(self) -> None:
        """Called by Twisted. Data of the client follows."""
        needs_login = self._entrance.needs_login
        if needs_login is not None and not needs_login() and certificate_of(self.transport) is None:
            self._log_refusal("it shows no certificate, and the cluster asks for no password: see `raftctl user`")
            self.transport.abortConnection()
            return
        protocol = self.successor(self._entrance.wrappedFactory)
        if protocol is not None:
            self.transport.wrappedProtocol = protocol
            protocol.makeConnection(self.transport)
