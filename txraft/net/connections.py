"""Shared code for all connections between servers: dialling, framing, the handshake timeout, closing and logging."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, NoReturn, TypeVar

from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.error import TimeoutError as ConnectTimeout
from twisted.internet.interfaces import IAddress, IDelayedCall, IStreamClientEndpoint
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure

from txraft.errors import ProtocolError
from txraft.formats.codec import Hello, decode_hello
from txraft.formats.framing import FrameTooLong, FramingError, Splitter
from txraft.net.handshake import MAX_HELLO_BYTES, quoted
from txraft.net.lookups import NameServerSilent
from txraft.net.tcp import (
    TLS_HANDSHAKE,
    allow_long_reads,
    certificate_of,
    tune,
    why_lost,
    why_not_connected,
    without_log_prefix,
)
from txraft.seams import LinkState

CONNECT_S = 5.0
"""Timeout of one connection attempt, including DNS. An unfinished DNS lookup continues, for the next attempt."""

HANDSHAKE_S = 5.0
"""The default timeout for the exchange of `Hello` messages on a new connection."""

CLOSE_S = 1.0
"""How long a closing connection may take to send its pending data before it is aborted."""

STABLE_S = 5.0
"""A link that lasts this long counts as healthy. If it ends sooner, the reconnect back-off keeps growing."""

FIRST_RETRY_S = 0.05
LAST_RETRY_S = 1.0
RETRY_JITTER_S = 0.05

MAX_REMEMBERED = 1000
"""How many distinct log lines a `LinkLogger` remembers in order to suppress duplicates."""

CONFIRMATION = b"confirmed"
"""The frame by which the receiver confirms that data has arrived. It sends nothing else after the handshake."""

CONNECTED = "connected"
NOT_A_MEMBER = "no longer a member of this cluster"
HAS_JOINED = "connecting again, since this server now belongs to a cluster"
REPLACED = "replaced by a newer connection"

_ROUTINE = CONNECTED, NOT_A_MEMBER, HAS_JOINED, REPLACED
"""Link events that also occur in a healthy cluster, and so are logged as info instead of as warnings."""

_log = Logger()

_Link = TypeVar("_Link", bound="Link")


class Link(Protocol):
    """
    One connection to another server. The first frame in each direction is a `Hello`.

    After `close`, everything that the peer still sends is ignored.

    :ivar hello: the peer's handshake message; None until `accept`.
    :ivar is_up: whether the handshake is complete and neither side has closed the connection.
    :ivar closed: a Deferred that fires when the connection is closed.
    :ivar handshake_s: the handshake timeout. Set it before the connection is made.
    :ivar has_timed_out: whether the handshake has timed out.
    :ivar end_state: the category of the reason that is passed to `ended`.
    :ivar is_premature: whether the handshake was refused only because a new server hasn't been added yet.
    """

    transport: Any

    def __init__(self, reactor: Any) -> None:
        self.reactor = reactor
        self.closed: Deferred[None] = Deferred()
        self.hello: Hello | None = None
        self.is_up = False
        self.handshake_s = HANDSHAKE_S
        self.has_timed_out = self.is_premature = False
        self.end_state = LinkState.REFUSED
        self._splitter = Splitter(MAX_HELLO_BYTES)
        self._timeout: IDelayedCall | None = None
        self._reason = ""
        self._up_since: float | None = None

    # For subclasses

    def opened(self) -> None:
        """Called when TCP has connected, before the handshake."""

    def hello_received(self, hello: Hello) -> None:
        """Handle the peer's `Hello`. The subclass must call either `accept` or `close`."""
        raise NotImplementedError

    def frames_received(self, frames: list[bytes]) -> None:
        """
        Handle the frames of one read after the handshake.

        :raises ProtocolError: the peer broke the protocol. This closes the connection.
        """
        raise NotImplementedError

    def ended(self, reason: str) -> None:
        """Called exactly once, when the connection has closed."""
        raise NotImplementedError

    # For owners

    @property
    def was_stable(self) -> bool:
        """Whether the connection has lasted for `STABLE_S` since its handshake."""
        return self._up_since is not None and self.reactor.seconds() - self._up_since >= STABLE_S

    def accept(self, hello: Hello, max_frame_bytes: int) -> None:
        """Complete the handshake. From now on, frames may have up to `max_frame_bytes`."""
        self._cancel_timeout()
        self._splitter.max_frame_bytes = max_frame_bytes
        allow_long_reads(self.transport)
        without_log_prefix(self.transport)
        self._up_since = self.reactor.seconds()
        self.hello, self.is_up = hello, not self._reason

    def close(self, reason: str) -> None:
        """
        Close the connection, allowing up to `CLOSE_S` to send pending data. Only the first reason reaches `ended`.
        """
        if self._reason:
            return
        self._reason, self.is_up = reason, False
        self._splitter.drop()
        self._cancel_timeout()
        self._timeout = self.reactor.callLater(CLOSE_S, self.transport.abortConnection)
        self.transport.loseConnection()

    # Called by Twisted

    def connectionMade(self) -> None:
        tune(self.transport)
        self._timeout = self.reactor.callLater(self.handshake_s, self._time_out)
        self.opened()

    def dataReceived(self, data: bytes) -> None:
        if self._reason:
            return
        try:
            frames = self._splitter.feed(data)
            if frames and self.hello is None:
                hello = decode_hello(frames.pop(0))
                impostor = impostor_refusal(self.transport, hello.server_id)
                if impostor is None:
                    self.hello_received(hello)
                else:
                    self.close(impostor)
            if frames and not self._reason:
                self.frames_received(frames)
        except FramingError as problem:
            if self.hello is None and data.startswith(TLS_HANDSHAKE):
                self.close("the peer encrypts its connections, but this server doesn't: set tls_dir in raft.conf")
            elif self.hello is None:
                self.close(f"not a txraft server, or not its rpc_port: {problem}")
            elif isinstance(problem, FrameTooLong):
                self.close(f"{problem}. Use the same max_message_bytes on all servers")
            else:
                self.close(str(problem))
        except ProtocolError as problem:
            self.close(str(problem))

    def cut(self, reason: str) -> None:
        """Abort the connection immediately, discarding pending data."""
        self._reason, self.is_up = self._reason or reason, False
        self.transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._cancel_timeout()
        self.is_up = False
        if not self._reason:
            self._reason = why_lost(reason, self.transport)
            # If TLS has failed, `why_lost` returns a different explanation, and restarting the peer wouldn't help.
            if reason.check(ConnectionDone, ConnectionLost) and self._reason == reason.getErrorMessage():
                self.end_state = LinkState.CLOSED
        self.ended(self._reason)
        self.closed.callback(None)

    def _time_out(self) -> None:
        self.has_timed_out, self.end_state = True, LinkState.SILENT
        self.close(f"no handshake within {self.handshake_s:g} s")

    def _cancel_timeout(self) -> None:
        if self._timeout is not None and self._timeout.active():
            self._timeout.cancel()


def impostor_refusal(transport: Any, server_id: str) -> str | None:
    """
    Return a refusal message if the peer's certificate doesn't list the `server_id` that it claims, or else None.

    The check is skipped without TLS, where nothing proves the peer's identity. It is also skipped for an empty
    `server_id`, since a server withholds its id when it refuses an unknown peer.
    """
    certificate = certificate_of(transport)
    if certificate is None or not server_id:
        return None
    # Imported lazily, because a server without TLS may not have the packages installed.
    from txraft.net.certificates import server_ids_in

    named = server_ids_in(certificate)
    if server_id in named:
        return None
    owner = ", ".join(named) or "a client"
    return f"the peer says that it is {quoted(server_id)}, but its certificate is for {quoted(owner)}"


def dial(reactor: Any, endpoint: Callable[[], IStreamClientEndpoint], make_link: Callable[[], Link]) -> Deferred[Any]:
    """
    Connect a new link to an endpoint.

    Returns a Deferred that fires when TCP has connected. It fails with the endpoint's error, or with Twisted's
    `TimeoutError` after `CONNECT_S`.
    """
    attempt: Deferred[Any] = maybeDeferred(lambda: endpoint().connect(_LinkFactory(make_link)))
    return attempt.addTimeout(CONNECT_S, reactor, _timed_out)


class _LinkFactory(Factory):
    noisy = False

    def __init__(self, make_link: Callable[[], Link]) -> None:
        self._make_link = make_link

    def buildProtocol(self, addr: IAddress | None) -> Link:
        return self._make_link()


def _timed_out(result: object, timeout_s: float) -> NoReturn:
    if isinstance(result, Failure) and result.check(NameServerSilent):
        result.raiseException()
    raise ConnectTimeout(string=f"no answer within {timeout_s:g} s")


def cannot_connect(failure: Failure) -> str:
    """Return a message that explains why `dial` has failed."""
    return f"cannot connect: {why_not_connected(failure.value)}"


class Dialler(Generic[_Link]):
    """
    Base class that connects to one server, and reconnects with exponential back-off after each failure.

    Twisted's `ClientService` isn't used, because it logs every retry, and resets its back-off as soon as TCP connects,
    even if the handshake then fails each time.

    :param jitter: returns a random number from 0 to 1, so that several servers don't retry at the same moment.
    """

    def __init__(
        self,
        reactor: Any,
        endpoint: Callable[[], IStreamClientEndpoint],
        make_link: Callable[[], _Link],
        jitter: Callable[[], float],
    ) -> None:
        self.reactor = reactor
        self._connect = lambda: dial(reactor, endpoint, make_link)
        self._jitter = jitter
        self._failures = 0
        self._is_stopped = False
        # From `dial` to `stop`, there is always one of these: an attempt, a link, or a retry.
        self._attempt: Deferred[Any] = succeed(None)
        self._link: _Link | None = None
        self._retry: IDelayedCall | None = None

    def dial(self) -> None:
        """Connect. Call this once; then the dialler reconnects by itself."""
        self._retry = None
        self._attempt = self._connect()
        self._attempt.addErrback(self._not_connected)

    def retry_now(self) -> None:
        """Dial now if a retry is pending."""
        if self._retry is not None:
            self._retry.cancel()
            self.dial()

    def opened(self, link: _Link) -> None:
        """Called by the link: TCP has connected, and the handshake is pending."""
        self._link = link

    def stop(self, reason: str) -> Deferred[None]:
        """Close the link and stop reconnecting. Returns a Deferred that fires when the link is closed."""
        self._is_stopped = True
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None
        self._attempt.cancel()
        if (link := self._link) is None:
            return succeed(None)
        link.close(reason)
        return link.closed

    def _not_connected(self, failure: Failure) -> None:
        if not self._is_stopped:
            self._down(cannot_connect(failure))

    def _down(self, reason: str) -> None:
        """Handle a failed attempt or a lost connection. The subclass must report the reason and call `_dial_later`."""
        raise NotImplementedError

    def _dial_later(self) -> None:
        delay_s = min(FIRST_RETRY_S * 1.5 ** min(self._failures, 100), LAST_RETRY_S)
        self._retry = self.reactor.callLater(delay_s + RETRY_JITTER_S * self._jitter(), self.dial)
        self._failures += 1


class LinkLogger:
    """
    Logs link events, and suppresses duplicates, because a link that keeps failing is retried forever.

    A warning means that something is wrong, such as a refused handshake. Links also close whenever a server starts or
    stops. A link can't distinguish that from a crash, so warning about crashes is left to the cluster's verdict.

    :ivar is_silent: True while the server is stopping, when its links are expected to close.
    """

    def __init__(self) -> None:
        self.is_silent = False
        self._logged: dict[tuple[str, str, bool], None] = {}

    def log(self, link: str, what: str, where: str = "", is_routine: bool = False) -> None:
        """
        Log the event `what`, unless it was already logged for this link since the last `forget`. `where` is ignored
        when detecting duplicates.
        """
        if self.is_silent or (link, what, is_routine) in self._logged:
            return
        if len(self._logged) >= MAX_REMEMBERED:
            self._logged.clear()
        self._logged[link, what, is_routine] = None
        level = LogLevel.info if is_routine or what in _ROUTINE else LogLevel.warn
        _log.emit(level, "link {link}{where}: {what}", link=link, where=where, what=what)

    def forget(self, link: str) -> None:
        """Reset the duplicate suppression for this link. Call this when the link is healthy."""
        for key in [key for key in self._logged if key[0] == link]:
            del self._logged[key]
