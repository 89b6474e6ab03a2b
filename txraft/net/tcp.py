"""Additions to Twisted's TCP connections: socket options, writing without delay, bandwidth limits, short errors."""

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

Arrange = Callable[[list[tuple[str, int]]], list[tuple[str, int]]]
"""Gets the IP addresses and ports of a name, and returns them in the order to try."""

MIN_WAIT_S = 0.001
"""`Pace` ignores shorter waits, as the clock isn't more precise."""

READ_BYTES = 1 << 16
LONG_READ_BYTES = 1 << 18
"""With `allow_long_reads`, a connection reads this much if its last read had at least Twisted's `READ_BYTES`."""

TLS_HANDSHAKE = b"\x16"
"""The first byte of a connection with TLS. No protocol of txraft begins with it."""

_PERSIST_TIMEOUT, _TCP_RXT_CONNDROPTIME = 0x40, 0x80  # From macOS's netinet/tcp.h. Python has no names for them.

_NO_TLS = "Perhaps the peer doesn't encrypt: set tls_dir in its raft.conf"
_GAVE_UP = "Or it has stopped waiting, because this process was paused or busy"

_TLS_ERRORS = (
    ("alert", "The peer refuses our certificate, and its log says why"),
    ("no answer", _NO_TLS),
    ("wrong version", "The peer doesn't encrypt: set tls_dir in its raft.conf"),
    ("did not return a certificate", "Set tls_dir in the peer's raft.conf"),
)
"""A part of OpenSSL's text, and what to add to it."""


def tune(transport: Any, silence_s: int = 10, may_pause: bool = False) -> None:
    """
    Send small messages at once, and detect a dead peer. Other transports than TCP stay unchanged.

    :param silence_s: close the connection if the peer's system has answered nothing for about so many seconds. The
        system's own limits are 15 minutes while data is being sent, and 2 hours while nothing is.
    :param may_pause: the peer's program may read nothing for longer than that. Then call `has_vanished` regularly, as
        `silence_s` counts only while nothing is being sent.
    """
    # The handle of an encrypted connection isn't the socket.
    transport = _below_tls(transport)
    # macOS refuses all options once the peer has reset the connection. The next read reports that loss.
    with contextlib.suppress(OSError):
        if ITCPTransport.providedBy(transport):
            # In this order, since Twisted would log a traceback for the second.
            transport.setTcpKeepAlive(True)
            transport.setTcpNoDelay(True)
        if (handle := _tcp_socket(transport)) is not None:
            for option, value in _timeouts(silence_s, may_pause).items():
                handle.setsockopt(socket.IPPROTO_TCP, option, value)


def _timeouts(silence_s: int, may_pause: bool) -> dict[int, int]:
    """Return the TCP options of this system for `tune`, with their values."""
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
    Read up to `LONG_READ_BYTES` at a time while much arrives.

    Each read takes a turn of the reactor, and so ends a batch. A larger `bufferSize` would also delay back-pressure,
    and each short message would pay for allocating it. So this replaces Twisted's `doRead`.

    :param is_cheap: sees the data before a long read. If it returns False, the read is short. It couldn't judge
        encrypted data, so all reads of a connection with TLS stay short then.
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

    # An aborted connection has a `doRead` of its own already.
    if isinstance(connection, Connection) and _tcp_socket(connection) is not None:
        vars(connection).setdefault("doRead", read)


def without_log_prefix(transport: Any) -> None:
    """Say that a connection's protocol never uses Twisted's old log. See `txraft.server.process.log_context`."""
    if isinstance(connection := _below_tls(transport), Connection):
        vars(connection)["txraft_has_no_log_prefix"] = True


def others_ready(transport: Any) -> Sized:
    """Return the live queue of the port's other connections that have data in this turn. See `txraft.net.crowds`."""
    ready: Sized = getattr(_below_tls(transport), "txraft_ready", ())
    return ready


def _tcp_socket(transport: Any) -> socket.socket | None:
    handle = transport.getHandle() if ISystemHandle.providedBy(transport) else None
    if isinstance(handle, socket.socket) and handle.family in (socket.AF_INET, socket.AF_INET6):
        return handle
    return None


_TCP_INFO = struct.Struct("=2x2B52xI")
"""
A part of Linux's `tcp_info`: how often data was repeated without an answer, how often the peer was asked for room
without an answer, and the ms since its last answer.
"""


def has_vanished(transport: Any, silence_s: float) -> bool:
    """
    Return whether the peer's system should have answered, but hasn't for `silence_s`.

    It answers also for a program that reads nothing. On other systems than Linux, this returns False.
    """
    handle = _tcp_socket(_below_tls(transport))
    if handle is None or sys.platform != "linux":
        return False
    repeated, asked, silence_ms = _TCP_INFO.unpack(
        handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    )
    # One message may just be on its way.
    return bool(repeated + asked > 1 and silence_ms >= 1000 * silence_s)


def certificate_of(transport: Any) -> Any:
    """Return the other side's certificate, as `cryptography.x509.Certificate`, or None if it has shown none."""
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
    """Return the endpoint for a host name or an IP address. It reports a refused connection at once."""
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
    Twisted's `HostnameEndpoint`, but with the look-ups of `txraft.net.lookups`, which need no thread of the reactor.

    An attempt that is cancelled while it waits for the name server fails with `NameServerSilent`.

    :param timeout_s: how long TCP may take to connect to one address.
    :param next_s: seconds until it also tries the next address.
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
            return []  # Twisted says that the name is unknown.


@implementer(IReactorPluggableNameResolver)
class _Resolved:
    """A reactor whose resolver finds these addresses. `HostnameEndpoint` can't be given them in another way."""

    def __init__(self, reactor: Any, addresses: list[tuple[str, int]]) -> None:
        self._reactor, self._addresses = reactor, addresses

    def __getattr__(self, name: str) -> Any:
        return self if name == "nameResolver" else getattr(self._reactor, name)

    def resolveHostName(self, receiver: Any, hostName: str, portNumber: int = 0) -> None:
        for host, port in self._addresses:
            receiver.addressResolved(IPv6Address("TCP", host, port) if ":" in host else IPv4Address("TCP", host, port))
        receiver.resolutionComplete()


def listen_now(endpoint: IStreamServerEndpoint, factory: Factory) -> IListeningPort:
    """Open the port at once, as all endpoints of Twisted can, so that the caller can raise an error."""
    outcome: list[Any] = []
    endpoint.listen(factory).addBoth(outcome.append)
    assert outcome, f"{endpoint} did not listen at once"
    if isinstance(outcome[0], Failure):
        outcome[0].raiseException()
    port: IListeningPort = outcome[0]
    return port


def write_now(transport: Any, data: bytes) -> None:
    """
    Write like `transport.write`, but pass the data to the socket at once if no earlier data is pending.

    Twisted's `write` waits until the reactor finds the socket writable. For a short message, that costs two more system
    calls and one more turn of the reactor. Twisted still sends what the socket doesn't take now, and all data if the
    transport isn't plain TCP.
    """
    # These attributes aren't public. If Twisted removes `_tempDataLen`, every write goes the usual way.
    is_idle = isinstance(transport, Connection) and getattr(transport, "_tempDataLen", 1) == 0
    if is_idle and transport.connected and not transport.dataBuffer and not transport.TLS:
        try:
            sent = transport.socket.send(data)
        except OSError:
            # The socket is full, or the connection is lost. Twisted finds that out again, and handles it.
            sent = 0
        data = data[sent:]
    if data:
        transport.write(data)


def disconnect(reactor: Any, transport: Any, why: BaseException, is_reading: bool) -> None:
    """Do what a reactor does when `doRead` or `doWrite` has returned or raised `why`."""
    reactor.removeReader(transport)
    # Transports return shared instances of these two. A protocol that raises one would add to its traceback for good.
    reason = Failure(type(why)() if type(why) in (ConnectionDone, ConnectionLost) else why)
    if is_reading and type(why) is ConnectionDone and IHalfCloseableDescriptor.providedBy(transport):
        transport.readConnectionLost(reason)
    else:
        reactor.removeWriter(transport)
        transport.connectionLost(reason)


def why_not_connected(error: BaseException | None) -> str:
    """Return the reason of a failed connection in a few words, such as `Connection refused`, without a full stop."""
    if isinstance(error, ConnectError):
        # A resolver's error numbers aren't those of the system, but it has a text.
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
    """Return why a connection has ended. `transport` is the connection's, if it may have ended before its handshake."""
    details = getattr(reason.value, "args", ())
    if not details or not isinstance(details[0], list):
        encrypted: Any = transport if ISSLTransport.providedBy(transport) else None
        if encrypted is not None and encrypted.getHandle().get_peer_finished() is None:
            return f"the peer has closed the connection during the TLS handshake. {_NO_TLS}. {_GAVE_UP}"
        return reason.getErrorMessage()
    # This is an error of TLS, a list of (library, function, text).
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
        """Return how many bytes to send at a time: `size`, but at most the bytes of one second."""
        return min(size, self._bandwidth) if self._bandwidth else size

    def wait_s(self) -> float:
        """Return how many seconds to wait before sending the next bytes; 0 to send them now."""
        wait_s = self._next - self._seconds()
        return wait_s if wait_s > MIN_WAIT_S else 0.0

    def sent(self, size: int) -> None:
        """Count `size` bytes as sent."""
        if self._bandwidth:
            self._next = max(self._next, self._seconds()) + size / self._bandwidth
