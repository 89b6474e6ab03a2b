"""
The base class of all client connections, with back-pressure, handling of slow and dead clients, and login checks.

A connection counts its pending requests and its unread replies, and stops reading when either reaches its limit. TCP
then slows the client down, so a single client can't exhaust the server's memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sized
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.interfaces import IAddress, IDelayedCall, IPushProducer
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.protocols.policies import TimeoutMixin
from twisted.python.failure import Failure
from zope.interface import implementer

from txraft.net.accounts import refusal_for
from txraft.net.tcp import describe_address, has_vanished, others_ready, tune, without_log_prefix, write_now
from txraft.sessions.users import ANYBODY, User
from txraft.util.refusals import Refusals
from txraft.util.slices import in_slices

if TYPE_CHECKING:
    from txraft.frontend.host import Host

VANISHED_S = 60
"""A client that hasn't responded for this long, not even at the TCP level, is disconnected."""

UNREAD_S = 5
"""A client whose unread replies have reached `unread_bytes` is disconnected if it reads nothing for this long."""


class _Unset(int):
    """
    A marker type for the default of `ConnectionLimits.connections`. It is an int, since programs may compute with it.
    """


@attrs.frozen
class ConnectionLimits:
    """
    The limits for the connections of one port.

    :ivar request_bytes: the maximum size of an incomplete request.
    :ivar pending: the number of pending requests at which the server stops reading from a client. The last read may
        exceed it.
    :ivar pending_bytes: the same limit for the total size of the pending requests.
    :ivar unread_bytes: a client with this many bytes of unread replies must read some within 5 s, or is disconnected.
    :ivar idle_s: a client that sends nothing for this long is disconnected. 0: never.
    :ivar connections: how many clients may be connected at the same time. The default is `max_clients` in raft.conf.
    """

    request_bytes: int = 64 << 10
    pending: int = 1024
    pending_bytes: int = 1 << 20
    unread_bytes: int = 256 << 20
    idle_s: float = 0
    connections: int = _Unset(1000)


@implementer(IPushProducer)
class Connection(Protocol, TimeoutMixin):
    """
    The base class for one client's connection. `LineConnection` is a ready-made subclass.

    A subclass parses requests in `dataReceived`, and calls `why_not_allowed` before it passes a request to `host`. It
    keeps `pending` and `pending_bytes` up to date, and calls `regulate` after a change. With `idle_s`, it also calls
    `resetTimeout` for each request.

    :ivar address: the client's host:port.
    :ivar user: the client's user; `ANYBODY` while no login is required. None if the client must log in, or this server
        is still starting. A client that runs under a foreign account of this host is never `ANYBODY`.
    :ivar is_connected: False as soon as either side has closed the connection.
    :ivar is_behind: whether the transport's write buffer is full, because the client isn't reading fast enough.
    :ivar is_reading: False while `regulate` has stopped reading from the client.
    :ivar unread_bytes: the size of the replies that were sent while `is_behind` was true.
    :cvar how_to_log_in: the error message for a client that must log in.
    :cvar may_pause: if False, a client that reads nothing for a minute is disconnected, however little data is unread.
    :cvar delays_stop: whether a stopping server waits for this connection to close, for up to `stop_timeout`.
    """

    how_to_log_in = "this cluster has users; log in first"
    may_pause = True
    delays_stop = True

    # Twisted declares this as ITransport or None, which is missing most methods of a TCP transport.
    transport: Any
    factory: ConnectionFactory
    _log = Logger()
    _has_log_prefix = True
    txraft_refusal: Callable[[], str] | None = None
    """Set if the client's account is foreign. See `refusal_for`."""

    def __init__(self, factory: ConnectionFactory, address: str) -> None:
        self.factory = factory
        self.host = factory.host
        self.limits = factory.limits
        self.address = address
        self.user = self.host.logins.present() if factory.has_users else ANYBODY
        self.is_connected = False
        self.is_behind = False
        self.pending = 0
        self.pending_bytes = 0
        self.unread_bytes = 0
        self._idle_s = self.limits.idle_s
        self._is_accepted = False
        self.is_reading = True
        # Whether the unread replies have reached the limit. The client must then read some before it can send more.
        self._is_full = False
        self.txraft_others_ready: Sized = ()
        self._login: Deferred[User | None] | None = None
        self._lost: Deferred[None] = Deferred()

    # -- the connection's lifecycle

    def makeConnection(self, transport: Any) -> None:
        """Called by Twisted. Override `connectionMade` instead."""
        self.txraft_refusal = refusal_for(transport)
        if self.txraft_refusal:
            self.become(self.txraft_present())
        super().makeConnection(transport)

    def connectionMade(self) -> None:
        """A client has connected."""
        factory = self.factory
        self.is_connected = True
        tune(self.transport, VANISHED_S, self.may_pause)
        self.txraft_others_ready = others_ready(self.transport)
        if not self._has_log_prefix:
            without_log_prefix(self.transport)
        self.setTimeout(self._idle_s or None)
        self.transport.registerProducer(self, True)
        factory.connections[self] = None
        self._is_accepted = factory.accepted < self.limits.connections and not factory.is_finishing
        factory.accepted += self._is_accepted
        if not self._is_accepted:
            if not factory.is_finishing:
                self._record_refusal()
            self.refuse()

    def _record_refusal(self) -> None:
        """
        Record a connection refused at the port's limit, and log only the first refusal of a series.

        The server's health status shows for how long the refusals continue.
        """
        factory = self.factory
        if not factory.txraft_refusals.has_refused_recently(False):
            self._log.warn(
                "refusing {address} and further clients while this port has {limit} connections ({key})",
                address=self.address,
                limit=self.limits.connections,
                key=factory.txraft_limit_key or "the plugin's limit",
            )
        factory.txraft_refusals.record()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Clean up after the connection has closed. Replies that are sent afterwards are dropped."""
        self.is_connected = False
        self.setTimeout(None)
        if self._login is not None:
            self._login.cancel()
        self.factory.connections.pop(self, None)
        self.factory.accepted -= self._is_accepted
        self._lost.callback(None)

    def refuse(self) -> None:
        """
        Close a new connection, because the port is at its limit or stopping. Override this to send an error first.
        """
        self.is_connected = False
        self.transport.abortConnection()

    def finish(self) -> None:
        """
        Close the connection once the sent replies are flushed, or immediately if the client isn't reading them.

        Called when the server stops, and when the user's rights change. Override this to answer pending requests first.
        """
        if self.is_behind:
            self.is_connected = False
            self.transport.abortConnection()
        else:
            self.close()

    def close(self) -> None:
        """Close the connection when the client has read the replies that were sent."""
        if self.is_connected:
            self.is_connected = False
            # Otherwise, the transport would wait for its producer before it closes.
            self.transport.unregisterProducer()
            self.transport.loseConnection()

    def drop(self, reason: str) -> None:
        """Close the connection now, and log why."""
        if self.is_connected:
            self._log.warn("closing the connection of {address}: {reason}", address=self.address, reason=reason)
        self.is_connected = False
        self.transport.abortConnection()

    def abort(self, failure: Failure) -> None:
        """Close the connection now, because of an unexpected error. Use this as the last errback of a request."""
        if failure.check(CancelledError) and not self.is_connected:
            return
        self._log.failure(
            "closing the connection of {address} after an unexpected error", failure, address=self.address
        )
        if self.is_connected:
            self.is_connected = False
            self.transport.abortConnection()

    # -- back-pressure

    def send(self, data: bytes) -> None:
        """Send replies. Call `regulate` afterwards."""
        if self.is_connected:
            write_now(self.transport, data)
            if self.is_behind:
                self.unread_bytes += len(data)

    def regulate(self) -> None:
        """Apply back-pressure: stop or resume reading from the client, depending on the limits."""
        if not self.is_connected:
            return
        limits = self.limits
        if self._is_full is not (self.unread_bytes >= limits.unread_bytes):
            self._is_full = not self._is_full
            self.setTimeout(UNREAD_S if self._is_full else self._idle_s or None)
        may_read = (
            self.pending < limits.pending
            and self.pending_bytes < limits.pending_bytes
            and not self._is_full
            and not self.is_busy()
        )
        if may_read is not self.is_reading:
            self.is_reading = may_read
            if may_read:
                self.transport.resumeProducing()
            else:
                self.transport.pauseProducing()

    def is_busy(self) -> bool:
        """
        Return whether to pause reading even though no limit is reached. By default, true while the client `is_behind`.
        """
        return self.is_behind

    def pauseProducing(self) -> None:
        """Called by the transport when its write buffer is full. Apply back-pressure until the client has read it."""
        self.is_behind = True
        self.regulate()

    def resumeProducing(self) -> None:
        """Called by the transport when the client has read all or most of the buffered data."""
        self.is_behind = False
        if self._is_full:
            self.resetTimeout()
        self.caught_up()

    def stopProducing(self) -> None:
        """Nothing to do: `connectionLost` follows."""

    def caught_up(self) -> None:
        """
        Called when the client has read what was sent. Override this if you hold back replies while it `is_behind`.
        """
        self.unread_bytes = 0
        self.regulate()

    # -- slow and silent clients

    def callLater(self, period: float, func: Callable[[], None]) -> IDelayedCall:
        """Call `func` after `period` seconds, on the server's reactor."""
        call: IDelayedCall = self.host.reactor.callLater(period, func)
        return call

    def timeoutConnection(self) -> None:
        """
        Handle a timeout: the client sent nothing for `idle_s`, or is over its unread limit and read nothing for
        `UNREAD_S`.
        """
        if self._is_full:
            self.too_slow()
        else:
            self.idle()

    def too_slow(self) -> None:
        """Disconnect a client that leaves too many replies unread."""
        self.drop(f"it leaves {self.unread_bytes} bytes of replies unread")

    def idle(self) -> None:
        """
        Called when the client has sent nothing for `idle_s`. Close the connection, unless it has pending requests.
        """
        if self.pending:
            self.setTimeout(self._idle_s)
        else:
            self.finish()

    def allow_silence(self) -> None:
        """Disable the `idle_s` timeout for this client."""
        self._idle_s = 0
        if not self._is_full:
            self.setTimeout(None)

    # -- logins

    @property
    def knows_users(self) -> bool:
        """
        Whether this server knows the cluster's users. After startup, it first has to catch up with the log.

        While this is false, hold requests back until `users_changed` is called.
        """
        return self.host.logins.is_ready or not self.factory.has_users

    @property
    def is_logging_in(self) -> bool:
        """Whether a `log_in` is still pending."""
        return self._login is not None

    def why_not_allowed(self, is_write: bool) -> str:
        """Return why the client may not write (if `is_write`) or read; an empty string if it may."""
        if self.user is None:
            return self.txraft_denial() or self.how_to_log_in
        return f"the user {self.user.name} may only read" if is_write and not self.user.may_write else ""

    def txraft_denial(self) -> str:
        """Return why not even a login can help: the client's account is foreign, and there are no users. Else ""."""
        return self.txraft_refusal() if self.txraft_refusal and self.host.logins.present() is ANYBODY else ""

    def txraft_present(self, user: User | None = None) -> User | None:
        """Like `Logins.present`, but a foreign account gets no rights from the absence of users."""
        now = self.host.logins.present(user)
        return None if self.txraft_refusal and now is ANYBODY else now

    def log_in(self, name: str, password: bytes) -> Deferred[bool]:
        """
        Check a login, and `become` its user. If it is wrong, fire with False after a delay and leave `user` unchanged.

        Call this only if `knows_users`, and only one at a time. It is cancelled if the connection is lost.
        """

        def end(user: Any) -> Any:
            self._login = None
            if isinstance(user, User):
                self.become(user)
            return user if isinstance(user, Failure) else user is not None

        login = self._login = self.host.logins.login(self.address.rsplit(":", 1)[0], name, password)
        return login.addBoth(end)

    def become(self, user: User | None) -> None:
        """From now on, the client has the rights of `user`."""
        self.user = user

    def note_users(self) -> None:
        """Called by the factory when the users have changed, or after this server has tried to load them at startup."""
        before, now = self.user, self.txraft_present(self.user)
        if before is None or (now is not None and now.has_rights_of(before)):
            self.become(now)
            self.users_changed()
        else:
            # The user's rights have changed. The client will reconnect and get its current rights.
            self.user = None
            self.finish()

    def users_changed(self) -> None:
        """
        Override this to process requests that were waiting. If `knows_users` is still false, `host.logins.problem` says
        why.
        """


class ConnectionFactory(Factory):
    """
    Creates and tracks the connections of one port. `Host.listen` creates it, and documents the arguments.

    :ivar connections: all connections that aren't closed yet, oldest first.
    :ivar accepted: how many of them weren't refused.
    """

    noisy = False

    def __init__(
        self,
        host: Host,
        protocol: Callable[[ConnectionFactory, str], Connection],
        limits: ConnectionLimits,
        has_users: bool,
    ) -> None:
        self._make = protocol
        self.host = host
        self.limits = limits
        self.has_users = has_users
        self.connections: dict[Connection, None] = {}
        self.accepted = 0
        self.is_finishing = False
        # For txraft's own use. The key is the one in raft.conf that sets `limits.connections`, if there is one.
        self.txraft_refusals, self.txraft_limit_key = Refusals(), ""
        if isinstance(limits.connections, _Unset):
            self.limits = attrs.evolve(limits, connections=host.settings.max_clients)
            self.txraft_limit_key = "max_clients"

    def buildProtocol(self, addr: IAddress | None) -> Any:
        """Return the protocol for a new connection."""
        return self._make(self, describe_address(addr)[1])

    def txraft_last_words(self, refusal: str) -> bytes:
        """Return what to send to a foreign account on a port without users: nothing, unless we know the protocol."""
        encode = getattr(getattr(self._make, "func", self._make), "txraft_error_line", None)
        return encode(refusal) if encode else b""

    def note_users(self) -> None:
        """Tell each connection that the users have changed."""
        for connection in list(self.connections) if self.has_users else ():
            connection.note_users()

    def drop_vanished(self) -> None:
        """Close the connections of clients whose host has vanished. The port calls this every few seconds."""

        def check(connection: Connection) -> None:
            if connection in self.connections and has_vanished(connection.transport, VANISHED_S):
                connection.transport.abortConnection()

        in_slices(self.host.reactor, map(check, [*self.connections]))

    def finish(self) -> Deferred[Any]:
        """
        Finish each connection. Fires when those with `delays_stop` have closed; they are aborted after `stop_timeout`.
        """

        def abort() -> None:
            for connection in list(self.connections):
                connection.transport.abortConnection()

        self.is_finishing = True
        closed = gatherResults([each._lost for each in self.connections if each.delays_stop])
        for connection in list(self.connections):
            connection.finish()
        if not closed.called:
            deadline = self.host.reactor.callLater(self.host.settings.stop_timeout / 1000, abort)
            closed.addCallback(lambda _: deadline.active() and deadline.cancel())
        return closed
