"""
TLS for a server: encrypts connections, verifies certificates, and warns before its own certificate expires.

`Tls` wraps listening factories and client endpoints. The TLS handshake checks that a certificate is valid. Later, when
a server states its id, `txraft.net.connections` checks that the certificate belongs to that server.

This module needs pyOpenSSL and `cryptography`, so import it only where TLS is configured.
"""

from __future__ import annotations

import datetime
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any

from cryptography import x509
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

from txraft.net.certificates import names_in, operator_in, server_ids_in
from txraft.net.client_tls import own_files
from txraft.net.connections import LinkLogger
from txraft.net.credentials import Credentials, client_credentials, how_to_renew, read_credentials
from txraft.net.records import QuickConnection, new_connection
from txraft.net.refused import refused_name
from txraft.net.tcp import TLS_HANDSHAKE, certificate_of, describe_address, write_now
from txraft.net.trust import LOWEST_ONLY
from txraft.util.watched import Watched

__all__ = ["Credentials", "Tls", "client_credentials", "client_endpoints", "read_credentials"]

HANDSHAKE_S = 5.0
"""Timeout of the TLS handshake."""

PLAIN_S = 2.0
"""A shorter handshake timeout for dialling a server that may not use TLS yet, and so may wait instead of answering."""

WARN_BEFORE = datetime.timedelta(days=30)
"""How early a server warns that a long-lived certificate will expire. See `expires_soon`."""

_PACKET_BYTES = 1200
"""A read of at least this size is a full packet, and so probably part of a long message."""

MAX_WAITING = 64
MAX_WAITING_CLIENTS = 1000
"""
The limits on pending connections: `MAX_WAITING` for the RPC port, and this one for client ports.

A limit applies separately to connections that haven't sent their first byte and to those in their TLS handshake. The
limit for clients is higher, since they may connect in advance, or all together when a server has started.
"""

_WHY_INVALID = {
    9: "isn't valid yet: set the clocks of both hosts",
    10: "has expired: renew it with `raftctl certs`",
    26: "is a client certificate, but a server needs a server certificate",
}
"""Explanations by OpenSSL's verification error code. Any other code is reported as an untrusted issuer."""

_UNPARSABLE = (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType)
"""What `cryptography` raises for a certificate that only OpenSSL can parse, such as one with a name in Latin-1."""

_WHY_NO_CLIENT = (
    ("did not return a certificate", "it presented no certificate: make one with `raftctl certs --client NAME`"),
    ("wrong version", "it doesn't encrypt: give it a certificate from `raftctl certs --client NAME`"),
    ("http request", "it sends plain HTTP: use https and a certificate from `raftctl certs --operator NAME`"),
    ("unsupported protocol", "it doesn't support TLS 1.3"),
    ("unknown ca", f"it doesn't accept this server's certificate: give it the cluster's ca.pem. {LOWEST_ONLY}"),
)
"""Pairs of a substring of an OpenSSL error message and its explanation when the peer is a client or an operator."""


_log = Logger()


def client_endpoints(directory: str, reactor: Any) -> Callable[[IStreamClientEndpoint], IStreamClientEndpoint]:
    """
    Return a function that wraps a client's endpoint in TLS. Each call uses the current files in `directory`.

    :raises ValueError: a file can't be used. The message names it.
    """
    directory = os.path.abspath(directory)
    watched = Watched(partial(own_files, directory), lambda: Tls(client_credentials(directory), reactor))
    return lambda endpoint: watched.current().endpoint(endpoint)


def expires_soon(certificate: x509.Certificate) -> bool:
    """
    Return True during the last `WARN_BEFORE` of a certificate, or the last quarter of its lifetime if that is shorter.

    Tools that renew automatically do so after two thirds of the lifetime, which may be only a day. The log, the verdict
    and the alert `TxraftDegraded` all follow this rule, through `Tls.warnings`.
    """
    end = certificate.not_valid_after_utc
    return end - datetime.datetime.now(datetime.UTC) <= min(WARN_BEFORE, (end - certificate.not_valid_before_utc) / 4)


class HandshakeFailed(SSL.Error):
    """The TLS handshake timed out, or the peer's certificate was refused. The message says why."""

    def __init__(self, sentence: str) -> None:
        # Twisted expects pyOpenSSL's format: a list of (library, function, text).
        super().__init__([("txraft", "", sentence)])


@implementer(IOpenSSLClientConnectionCreator, IOpenSSLServerConnectionCreator)
class Tls:
    """
    Adds TLS to a server's incoming and outgoing connections.

    :param reactor: the reactor that runs the connections.
    :param accept_plain: also accept connections without TLS, and fall back to plaintext when dialling a server that
        doesn't use TLS.
    :ivar valid_until: the earliest expiry time in the server's certificate chain. None for a client.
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
        """
        Use these credentials for new connections. Existing ones stay open, unless `refused.txt` now lists their peer.
        """
        self._chain, self._why_untrusted = credentials.verified, credentials.why_untrusted
        self.valid_until = min((each.not_valid_after_utc for each in self._chain), default=None)
        before, self.refused = self.refused, credentials.refused
        if self.refused != before:
            _log.info("refused.txt locks out {names}", names=", ".join(sorted(self.refused)) or "nobody")
        self._context = credentials.context(self._check)
        self._password_context = credentials.context(self._check, needs_certificate=False)
        # This context doesn't even request a client certificate, since a browser would prompt its user for one.
        self._one_way_context = credentials.context(self._check)
        self._one_way_context.set_verify(SSL.VERIFY_NONE)
        for connection in list(self.connections):
            certificate = certificate_of(connection)
            if certificate is not None and refused_name(names_in(certificate), self.refused):
                connection.abortConnection()

    def close_anonymous(self) -> None:
        """
        Close the connections of clients without a certificate. Call this when the cluster stops requiring passwords.
        """
        for connection in list(self.connections):
            if connection.factory.takes_passwords and certificate_of(connection) is None:
                connection.abortConnection()
        self.close_non_members()

    def close_non_members(self) -> None:
        """Close the client connections that use a removed server's certificate. Call this when the members change."""
        for connection in list(self.connections):
            if why := connection.why_not_member():
                host, _ = describe_address(connection.getPeer())
                _log.warn("link from client {host}: closed, as {why}", host=host, why=why)
                connection.server_ids = ()
                connection.abortConnection()

    def _check(
        self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, is_valid: int
    ) -> bool:
        """
        OpenSSL's verify callback: raise `HandshakeFailed` if a certificate is invalid or listed in `refused.txt`, or if
        a client presents the certificate of a server that isn't a member.

        A handshake that started before `use` has the old context, but is still checked against the new list.
        """
        if not is_valid:
            whose = "its certificate" if depth == 0 else "the certificate of its authority"
            why = _WHY_INVALID.get(error)
            with suppress(*_UNPARSABLE):
                why = why or self._why_untrusted(certificate.to_cryptography())
            raise HandshakeFailed(f"{whose} {why or 'is not from an authority in our ca.pem'}")
        if (
            depth == 0
            and self.refused
            and (name := refused_name(names_in(certificate.to_cryptography()), self.refused))
        ):
            raise HandshakeFailed(f"refused.txt in our tls_dir names {name}")
        if depth == 0 and (client := connection.get_app_data()) and client.factory.admits is not None:
            # A server can parse its own certificate, so one that only OpenSSL can parse is a client's.
            with suppress(*_UNPARSABLE):
                parsed = certificate.to_cryptography()
                client.server_ids = () if operator_in(parsed) else server_ids_in(parsed)
            if why := client.why_not_member():
                raise HandshakeFailed(why)
        return True

    def warnings(self) -> list[str]:
        """Return a warning for each certificate in this server's chain that has expired or expires soon."""
        found = []
        for certificate in filter(expires_soon, self._chain):
            until = f"is valid until {certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC only"
            if certificate == self._chain[0]:
                advice = f"renew it with {how_to_renew(certificate)}, and copy the files to tls_dir"
                found.append(f"the certificate of this server {until}: {advice}")
            else:
                found.append(f"the authority of this server's certificate {until}: replace the authority")
        return found

    def clientConnectionForTLS(self, tlsProtocol: TLSMemoryBIOProtocol) -> SSL.Connection:
        """Called by Twisted for each connection that this server dials."""
        return new_connection(self._context)

    def serverConnectionForTLS(self, tlsProtocol: TLSMemoryBIOProtocol) -> SSL.Connection:
        """Called by Twisted for each connection that this server accepts."""
        factory: Any = tlsProtocol.factory
        if not factory.is_mutual:
            return new_connection(self._one_way_context)
        connection = new_connection(self._password_context if factory.takes_passwords else self._context)
        connection.set_app_data(tlsProtocol)
        return connection

    def client_listener(
        self,
        factory: IProtocolFactory,
        needs_login: Callable[[], bool] | None = None,
        is_mutual: bool = True,
        silence_s: float = 0,
        is_member: Callable[[str], bool] | None = None,
    ) -> IProtocolFactory:
        """
        Like `listener`, but for a client port. `factory` gets each connection only after its TLS handshake.

        :param needs_login: while it returns True, clients need no certificate, because the port asks for a password. If
            it is None, they always need a certificate.
        :param is_mutual: if False, clients aren't asked for a certificate.
        :param silence_s: with `accept_plain`, treat a client that sends nothing for this long as unencrypted, since it
            may be waiting for the server's greeting. 0 means that clients always speak first.
        :param is_member: a server's certificate counts only while this returns True for one of its ids. See
            `close_non_members`. If it is None, `factory` must check that.
        """
        encrypted = _Encrypted(self, False, _AfterHandshake(factory, MAX_WAITING_CLIENTS, needs_login), self.reactor)
        encrypted.takes_passwords, encrypted.is_mutual = needs_login is not None, is_mutual
        if is_member is not None:
            encrypted.admits = lambda server_id: is_member(server_id) or (needs_login is not None and needs_login())
        return (
            _EitherFactory(factory, encrypted, MAX_WAITING_CLIENTS, self.reactor, silence_s)
            if self.accept_plain
            else encrypted
        )

    def listener(self, factory: IProtocolFactory) -> IProtocolFactory:
        """Wrap `factory` so that it accepts TLS connections. `factory` itself must limit and log pending handshakes."""
        encrypted = _Encrypted(self, False, factory, self.reactor)
        return _EitherFactory(factory, encrypted, MAX_WAITING, self.reactor) if self.accept_plain else encrypted

    def endpoint(
        self, endpoint: IStreamClientEndpoint, when_refused: Callable[[], object] = lambda: None
    ) -> IStreamClientEndpoint:
        """
        Return an endpoint that connects with TLS.

        :param when_refused: called if the peer closes a connection before the TLS handshake is complete.
        """
        return _EncryptedEndpoint(endpoint, self, when_refused)

    def dialler(self, make_endpoint: Callable[[str], IStreamClientEndpoint]) -> Callable[[str], IStreamClientEndpoint]:
        """Return a function like `make_endpoint`, whose endpoints connect with TLS."""
        without_tls: set[str] = set()
        """
        With `accept_plain`, the addresses whose last TLS handshake failed. Their next attempt is made without TLS.
        """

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
    A TLS connection. Unlike Twisted's default class it doesn't buffer writes, since ours are already batched.

    Application data takes the fast path in `txraft.net.records`. Twisted handles the handshake, alerts, errors and
    shutdown.
    """

    factory: _Encrypted
    transport: Any
    _timeout: IDelayedCall | None = None
    _quick: QuickConnection | None = None
    """The fast path. None before the handshake is complete, and again once a later write has fallen back to Twisted."""
    _is_established = False
    server_ids: Sequence[str] = ()
    """On a client port, the ids in the client's certificate if that is a server's."""

    def why_not_member(self) -> str:
        """Return why the client's certificate is refused, if it is that of a server that isn't a member; else ""."""
        if not self.server_ids or self.factory.admits is None or any(map(self.factory.admits, self.server_ids)):
            return ""
        return (
            f"its certificate belongs to the server {self.server_ids[0]!r}, which isn't a member as far as this server "
            "knows. Unless either server is joining, use a certificate from `raftctl certs --client NAME`"
        )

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
        # Twisted may buffer this data, so disable the fast path, or later writes could overtake it.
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
        # Report progress, because on a slow network one record can take longer than an election timeout.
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
        self.getHandle().set_app_data(None)  # Avoids a reference cycle.
        self._quick = None
        if self._timeout is not None and self._timeout.active():
            self._timeout.cancel()
        if not self.disconnecting and self.getHandle().get_peer_finished() is None:
            self.factory.when_refused()
        super().connectionLost(reason)


@cache
def _keep_declarations(*interfaces: Any) -> list[object]:
    """
    Keep alive the zope.interface declarations that Twisted creates for each TLS connection over such a transport.

    zope.interface caches a declaration only while it is referenced, and recreating them takes half as long as a
    handshake.
    """
    return [Provides(_EncryptedConnection, *each) for each in (*zip(interfaces), interfaces)]


class _Encrypted(TLSMemoryBIOFactory):
    """
    Wraps a protocol factory so that its connections use TLS.

    :ivar when_refused: called if the peer closes a connection before the TLS handshake is complete.
    :ivar takes_passwords: whether clients may complete the handshake without a certificate.
    :ivar admits: on a client port, returns whether the certificate of the server with this id is accepted now.
    """

    protocol = _EncryptedConnection
    admits: Callable[[str], bool] | None = None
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


class _HoldingFactory(WrappingFactory):
    """
    Base class for factories that hold new connections back from the wrapped factory, and limit how many are waiting.

    A connection waits until its first byte has arrived or its handshake is complete. If too many are waiting, the
    oldest is closed. A real client gets through quickly, so idle connections can't lock it out.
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
        """Abort all waiting connections."""
        for connection in list(self.waiting):
            connection.transport.abortConnection()


class _Waiting(Protocol):
    """The placeholder protocol for a connection that an `_HoldingFactory` hasn't yet handed to the wrapped factory."""

    transport: Any

    def __init__(self, entrance: _HoldingFactory, address: Any) -> None:
        self._holding_factory = entrance
        self._address = address

    def connectionMade(self) -> None:
        waiting = self._holding_factory.waiting
        waiting[self] = None
        if len(waiting) > self._holding_factory.max_waiting:
            oldest = next(iter(waiting))
            del waiting[oldest]
            oldest.transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._holding_factory.waiting.pop(self, None)

    def successor(self, factory: IProtocolFactory) -> Any:
        """
        Build and return the protocol that takes over this connection. If the factory refuses, abort and return None.
        """
        self._holding_factory.waiting.pop(self, None)
        protocol = factory.buildProtocol(self._address)
        if protocol is None:
            self.transport.abortConnection()
        return protocol


class _EitherFactory(_HoldingFactory):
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
        if isinstance(self.encrypted.wrappedFactory, _HoldingFactory):
            self.encrypted.wrappedFactory.close_waiting()


class _FirstByte(_Waiting):
    """A placeholder protocol that selects TLS or plaintext by the first byte, or plaintext after `silence_s`."""

    _holding_factory: _EitherFactory
    _timer: Any = None

    def connectionMade(self) -> None:
        super().connectionMade()
        if self._holding_factory.silence_s:
            self._timer = self._holding_factory.clock.callLater(self._holding_factory.silence_s, self._end_silence)

    def _end_silence(self) -> None:
        # Wait one more turn, so that a reactor that has been busy can read pending data first.
        self._timer = self._holding_factory.clock.callLater(0, self.dataReceived, b"")

    def _stop_timer(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._stop_timer()
        super().connectionLost(reason)

    def dataReceived(self, data: bytes) -> None:
        self._stop_timer()
        is_encrypted = data.startswith(TLS_HANDSHAKE)
        protocol = self.successor(
            self._holding_factory.encrypted if is_encrypted else self._holding_factory.wrappedFactory
        )
        if protocol is not None:
            self.transport.protocol = protocol
            protocol.makeConnection(self.transport)
            if data:
                protocol.dataReceived(data)


class _AfterHandshake(_HoldingFactory):
    """
    Hands connections to the wrapped factory only after their TLS handshake, so it never sees unverified clients.

    Logs why a handshake has failed, once per address.
    """

    def __init__(self, factory: IProtocolFactory, max_waiting: int, needs_login: Callable[[], bool] | None) -> None:
        super().__init__(factory, max_waiting)
        self.needs_login = needs_login
        self.logger = LinkLogger()

    def buildProtocol(self, addr: IAddress | None) -> Any:
        return _Handshake(self, addr)


@implementer(IHandshakeListener)
class _Handshake(_Waiting):
    """The placeholder protocol for a client connection during its TLS handshake."""

    _holding_factory: _AfterHandshake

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
        self._holding_factory.logger.log(f"from client {getattr(self._address, 'host', '')}", f"refused, as {why}")

    def handshakeCompleted(self) -> None:
        """
        Called by Twisted before any application data. Check that the client is allowed, and hand the connection over.
        """
        needs_login = self._holding_factory.needs_login
        if needs_login is not None and not needs_login() and certificate_of(self.transport) is None:
            self._log_refusal("it presented no certificate, and the cluster requires no password: see `raftctl user`")
            self.transport.abortConnection()
            return
        protocol = self.successor(self._holding_factory.wrappedFactory)
        if protocol is not None:
            self.transport.wrappedProtocol = protocol
            protocol.makeConnection(self.transport)
