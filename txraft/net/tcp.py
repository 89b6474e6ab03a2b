"""
Additions to Twisted's TCP connections: socket options, immediate writes, bandwidth limits and concise error messages.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import socket
import struct
import sys
from collections.abc import Callable, Sized
from functools import partial
from typing import Any

import attrs
from twisted.internet.abstract import isIPAddress
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.endpoints import HostnameEndpoint, TCP4ClientEndpoint
from twisted.internet.error import ConnectError, ConnectionDone, ConnectionLost, UnknownHostError
from twisted.internet.error import TimeoutError as ConnectTimeout
from twisted.internet.interfaces import (
    IAddress,
    IHalfCloseableDescriptor,
    IListeningPort,
    IProtocolFactory,
    IReactorPluggableNameResolver,
    ISSLTransport,
    IStreamClientEndpoint,
    IStreamServerEndpoint,
    ISystemHandle,
    ITCPTransport,
)
from twisted.internet.main import CONNECTION_DONE, CONNECTION_LOST
from twisted.internet.protocol import Factory
from twisted.internet.tcp import Connection
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.net.addresses import format_address
from txraft.net.lookups import NameServerSilent, begin_lookup
from txraft.net.trust import LOWEST_ONLY, MEMBERS_ONLY

Arrange = Callable[[list[tuple[str, int]]], list[tuple[str, int]]]
"""A function that takes the (IP address, port) pairs of a host name, and returns them in the order to try."""

MIN_WAIT_S = 0.001
"""`Pace` ignores waits shorter than this, which are below the clock's precision."""

READ_BYTES = 1 << 16
LONG_READ_BYTES = 1 << 18
"""The larger read size that `allow_long_reads` uses after a read has returned at least Twisted's `READ_BYTES`."""

TLS_HANDSHAKE = b"\x16"
"""The first byte of every TLS connection. None of txraft's plaintext protocols starts with it."""

_PERSIST_TIMEOUT, _TCP_RXT_CONNDROPTIME = 0x40, 0x80  # From macOS's netinet/tcp.h. Python has no names for them.

_NO_TLS = "Perhaps the peer doesn't encrypt: set tls_dir in its raft.conf"
_GAVE_UP = "Or it has exited, or has stopped waiting because this process was paused or busy"

_TLS_ERRORS = (
    ("unknown ca", f"The peer doesn't trust the authority of our certificate, and its log says why. {LOWEST_ONLY}"),
    ("alert internal error", f"The peer refuses our certificate, and its log says why. {MEMBERS_ONLY}"),
    ("alert", "The peer refuses our certificate, and its log says why"),
    ("no answer", _NO_TLS),
    ("wrong version", "The peer doesn't encrypt: set tls_dir in its raft.conf"),
    ("did not return a certificate", "Set tls_dir in the peer's raft.conf"),
)
"""Pairs of a substring of an OpenSSL error message and the explanation to append to that message."""


def tune(transport: Any, silence_s: int = 10, may_pause: bool = False) -> None:
    """
    Set the TCP options that disable Nagle's algorithm and detect a dead peer. Non-TCP transports are left unchanged.

    :param silence_s: close the connection if the peer's OS hasn't responded for about this many seconds. The system
        defaults are 15 minutes while data is being sent, and 2 hours while the connection is idle.
    :param may_pause: True if the peer's program may stop reading for longer than that. `silence_s` then applies only to
        an idle connection, so the caller must call `has_vanished` regularly.
    """
    # The handle of a TLS transport isn't the socket.
    transport = _below_tls(transport)
    # macOS refuses all options once the peer has reset the connection. The next read reports that loss.
    with contextlib.suppress(OSError):
        if ITCPTransport.providedBy(transport):
            # Keep-alive first: on a reset socket it raises, whereas `setTcpNoDelay` would log a traceback.
            transport.setTcpKeepAlive(True)
            transport.setTcpNoDelay(True)
        if (handle := _tcp_socket(transport)) is not None:
            for option, value in _timeouts(silence_s, may_pause).items():
                handle.setsockopt(socket.IPPROTO_TCP, option, value)


def _timeouts(silence_s: int, may_pause: bool) -> dict[int, int]:
    """Return this platform's TCP keep-alive and timeout options for `tune`, mapped to their values."""
    pause_s = 0 if may_pause else silence_s
    named = {
        "TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE": silence_s // 2,
        "TCP_KEEPINTVL": silence_s // 5,
        "TCP_KEEPCNT": 3,
        # Linux has one limit for a host that doesn't answer, and for a program that doesn't read. macOS has two.
        "TCP_USER_TIMEOUT": 1000 * pause_s,
    }
    options = {getattr(socket, name): value for name, value in named.items() if hasattr(socket, name)}
    if sys.platform == "darwin":
        options |= {_TCP_RXT_CONNDROPTIME: silence_s, _PERSIST_TIMEOUT: pause_s}
    return options


def allow_long_reads(transport: Any, is_cheap: Callable[[bytes], bool] | None = None) -> None:
    """
    Make a connection read up to `LONG_READ_BYTES` at a time while a lot of data is arriving.

    Each read takes a reactor turn, and so ends a batch. Raising Twisted's `bufferSize` would also delay back-pressure,
    and each short message would pay for the larger allocation. So this replaces the transport's `doRead` instead.

    :param is_cheap: inspects the pending data before a long read, and returns False to force a short read. It can't
        inspect encrypted data, so if it is given, all reads on a TLS connection stay short.
    """
    connection: Any = _below_tls(transport) if is_cheap is None else transport
    size = READ_BYTES

    def read() -> Exception | None:
        nonlocal size
        try:
            if size > READ_BYTES and is_cheap is not None:
                ahead = connection.socket.recv(size, socket.MSG_PEEK)
                size = len(ahead) if ahead and is_cheap(ahead) else READ_BYTES
            data = connection.socket.recv(size)
        except BlockingIOError:
            return None
        except OSError:
            return CONNECTION_LOST
        if not data:
            return CONNECTION_DONE
        size = LONG_READ_BYTES if len(data) >= READ_BYTES else READ_BYTES
        connection.protocol.dataReceived(data)
        return None

    # An aborted connection already has its own `doRead`, which must stay.
    if isinstance(connection, Connection) and _tcp_socket(connection) is not None:
        vars(connection).setdefault("doRead", read)


def without_log_prefix(transport: Any) -> None:
    """Mark a connection whose protocol never uses Twisted's legacy log. See `txraft.server.process.log_context`."""
    if isinstance(connection := _below_tls(transport), Connection):
        vars(connection)["txraft_has_no_log_prefix"] = True


def others_ready(transport: Any) -> Sized:
    """Return the live queue of this port's other connections that are waiting to be read. See `txraft.net.crowds`."""
    ready: Sized = getattr(_below_tls(transport), "txraft_ready", ())
    return ready


def _tcp_socket(transport: Any) -> socket.socket | None:
    handle = transport.getHandle() if ISystemHandle.providedBy(transport) else None
    if isinstance(handle, socket.socket) and handle.family in (socket.AF_INET, socket.AF_INET6):
        return handle
    return None


_TCP_INFO = struct.Struct("=2x2B52xI")
"""
Three fields of Linux's `tcp_info`: the number of unanswered retransmissions, the number of unanswered window probes,
and the milliseconds since the last ACK.
"""


def has_vanished(transport: Any, silence_s: float) -> bool:
    """
    Return whether the peer's OS has failed to acknowledge retransmissions or probes for `silence_s`.

    The OS acknowledges them even if the peer's program isn't reading. This always returns False except on Linux.
    """
    handle = _tcp_socket(_below_tls(transport))
    if handle is None or sys.platform != "linux":
        return False
    repeated, asked, silence_ms = _TCP_INFO.unpack(
        handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    )
    # A single unanswered packet may still be in flight.
    return bool(repeated + asked > 1 and silence_ms >= 1000 * silence_s)


def certificate_of(transport: Any) -> Any:
    """Return the peer's certificate as a `cryptography.x509.Certificate`, or None if it hasn't presented one."""
    if not ISSLTransport.providedBy(transport):
        return None
    certificate: Any = transport.getPeerCertificate()
    return None if certificate is None else certificate.to_cryptography()


def _below_tls(transport: Any) -> Any:
    wrapper: Any = transport
    return wrapper.transport if ISSLTransport.providedBy(transport) else transport


def describe_address(address: IAddress | None) -> tuple[str, str]:
    """Return the host and `host:port` of a connection's other end."""
    host, port = getattr(address, "host", None), getattr(address, "port", None)
    return (host, format_address(host, port)) if host and port else (str(address), str(address))


def host_endpoint(
    reactor: Any, host: str, port: int, timeout_s: float, arrange: Arrange = list
) -> IStreamClientEndpoint:
    """Return a client endpoint for a host name or an IP address, which reports a refused connection without delay."""
    if isIPAddress(host):
        return TCP4ClientEndpoint(reactor, host, port, timeout=timeout_s)
    # Twisted reports a failure only when it would try the host's next address, which is after 300 ms by default.
    return NamedEndpoint(reactor, host, port, timeout_s, 0.02, arrange)


def has_system_resolver(reactor: Any) -> bool:
    """Return whether a reactor looks up names with `getaddrinfo`. A program may have installed another resolver."""
    return type(getattr(reactor, "nameResolver", None)).__name__ == "GAIResolver"


@implementer(IStreamClientEndpoint)
@attrs.frozen
class NamedEndpoint:
    """
    Like Twisted's `HostnameEndpoint`, but resolves names with `txraft.net.lookups` instead of the reactor's thread
    pool.

    An attempt that is cancelled while it waits for the name server fails with `NameServerSilent`.

    :param timeout_s: the TCP connect timeout for each address.
    :param next_s: the delay before the next address is tried in parallel.
    """

    _reactor: Any
    _host: str
    _port: int
    _timeout_s: float
    _next_s: float
    _arrange: Arrange

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[Any]:
        return Deferred.fromCoroutine(self._connect(protocolFactory))

    async def _connect(self, factory: IProtocolFactory) -> Any:
        reactor = self._reactor
        if has_system_resolver(reactor):
            reactor = _Resolved(reactor, await self._addresses())
        endpoint = HostnameEndpoint(reactor, self._host, self._port, self._timeout_s, attemptDelay=self._next_s)
        return await endpoint.connect(factory)

    async def _addresses(self) -> list[tuple[str, int]]:
        lookup = begin_lookup(self._host, self._port)
        if wait_s := lookup.wait_s(math.inf):
            ended: Deferred[None] = Deferred()
            lookup.when_done(
                partial(self._reactor.callFromThread, lambda: None if ended.called else ended.callback(None))
            )
            try:
                await (ended if math.isinf(wait_s) else ended.addTimeout(wait_s, self._reactor))
            except CancelledError:
                raise NameServerSilent(self._host) from None
            except DeferredTimeout:
                pass
        try:
            return self._arrange(lookup.addresses())
        except NameServerSilent:
            raise
        except (OSError, UnicodeError):
            return []  # Twisted then reports that the name is unknown.


@implementer(IReactorPluggableNameResolver)
class _Resolved:
    """
    A reactor proxy whose resolver returns fixed addresses. There is no other way to pass them to `HostnameEndpoint`.
    """

    def __init__(self, reactor: Any, addresses: list[tuple[str, int]]) -> None:
        self._reactor, self._addresses = reactor, addresses

    def __getattr__(self, name: str) -> Any:
        return self if name == "nameResolver" else getattr(self._reactor, name)

    def resolveHostName(self, receiver: Any, hostName: str, portNumber: int = 0) -> None:
        for host, port in self._addresses:
            receiver.addressResolved(IPv6Address("TCP", host, port) if ":" in host else IPv4Address("TCP", host, port))
        receiver.resolutionComplete()


def listen_now(endpoint: IStreamServerEndpoint, factory: Factory) -> IListeningPort:
    """Listen synchronously, which all of Twisted's endpoints support, and return the port or raise the error."""
    outcome: list[Any] = []
    endpoint.listen(factory).addBoth(outcome.append)
    assert outcome, f"{endpoint} did not listen at once"
    if isinstance(outcome[0], Failure):
        outcome[0].raiseException()
    port: IListeningPort = outcome[0]
    return port


def write_now(transport: Any, data: bytes) -> None:
    """
    Write like `transport.write`, but pass the data to the socket immediately if no earlier data is pending.

    Twisted's `write` waits until the reactor finds the socket writable. For a short message, that costs two extra
    system calls and an extra reactor turn. Twisted still sends whatever the socket doesn't accept now, and all data if
    the transport isn't plain TCP, or if the data is so long that copying the unsent part would cost more than a turn.
    """
    # These attributes aren't public. If Twisted removes `_tempDataLen`, every write goes the usual way.
    is_idle = isinstance(transport, Connection) and getattr(transport, "_tempDataLen", 1) == 0
    if is_idle and transport.connected and not transport.dataBuffer and not transport.TLS and len(data) <= 4 << 20:
        try:
            sent = transport.socket.send(data)
        except OSError:
            # The socket is full, or the connection is lost. Twisted finds that out again, and handles it.
            sent = 0
        data = data[sent:]
    if data:
        transport.write(data)


def disconnect(reactor: Any, transport: Any, why: BaseException, is_reading: bool) -> None:
    """Disconnect a transport as a reactor would after its `doRead` or `doWrite` has returned or raised `why`."""
    reactor.removeReader(transport)
    # Transports return shared instances of these two errors. Copy them, or their tracebacks would grow whenever a
    # protocol raises them.
    reason = Failure(type(why)() if type(why) in (ConnectionDone, ConnectionLost) else why)
    if is_reading and type(why) is ConnectionDone and IHalfCloseableDescriptor.providedBy(transport):
        transport.readConnectionLost(reason)
    else:
        reactor.removeWriter(transport)
        transport.connectionLost(reason)


def why_not_connected(error: BaseException | None) -> str:
    """Return a short reason for a failed connection attempt, such as `Connection refused`, without a full stop."""
    if isinstance(error, ConnectError):
        # A resolver's error numbers aren't `errno` values, so use its message.
        if isinstance(error, UnknownHostError):
            return str(error.args[0] or error).rstrip(".")
        if error.osError in errno.errorcode:
            return os.strerror(error.osError)
        [reason] = error.args
        if isinstance(error, ConnectTimeout):
            return reason or "no answer in time"
        # The connection was lost while connecting. The Failure's own text would include a traceback.
        if isinstance(reason, Failure):
            return why_not_connected(reason.value)
    return (str(error) or type(error).__name__).rstrip(".")


def why_lost(reason: Failure, transport: Any = None) -> str:
    """
    Return a message that explains why a connection was lost, with advice for TLS errors.

    Pass the `transport` if the connection may have ended before its TLS handshake was complete.
    """
    details = getattr(reason.value, "args", ())
    if not details or not isinstance(details[0], list):
        encrypted: Any = transport if ISSLTransport.providedBy(transport) else None
        if encrypted is not None and encrypted.getHandle().get_peer_finished() is None:
            return f"the peer has closed the connection during the TLS handshake. {_NO_TLS}. {_GAVE_UP}"
        return reason.getErrorMessage()
    # This is a TLS error, which has a list of (library, function, text).
    text = ", ".join(str(each[-1]) for each in details[0])
    meaning = next((f". {meaning}" for part, meaning in _TLS_ERRORS if part in text), "")
    return f"the TLS handshake failed: {text}{meaning}"


class Pace:
    """
    Limits the bandwidth of one transfer.

    :param seconds: the clock, such as `reactor.seconds`.
    :param bandwidth: bytes per second on average; 0 for no limit.
    """

    def __init__(self, seconds: Callable[[], float], bandwidth: int) -> None:
        self._seconds = seconds
        self._bandwidth = bandwidth
        self._next = seconds()

    def piece(self, size: int) -> int:
        """Return how many bytes to send at a time: `size`, but at most one second's worth of the bandwidth."""
        return min(size, self._bandwidth) if self._bandwidth else size

    def wait_s(self) -> float:
        """Return how many seconds to wait before sending the next bytes; 0 to send them now."""
        wait_s = self._next - self._seconds()
        return wait_s if wait_s > MIN_WAIT_S else 0.0

    def sent(self, size: int) -> None:
        """Count `size` bytes as sent."""
        if self._bandwidth:
            self._next = max(self._next, self._seconds()) + size / self._bandwidth
