"""
The client's logic, without I/O: it decides what to send to which server, and when.

A driver owns the connection and the clock. It reports events to this object, and then does what `ready` returns:

    call_id = protocol.command(b"...", now)
    ready = protocol.ready(now)     # connect to ready.connect, send ready.data, look at ready.outcomes
    ...                             # and call `ready` again after each event, and at ready.wake_at

`ClientProtocol` combines three components: the `CallTable` with the calls, the `ServerChoice` that knows the servers,
and the current `ServerConnection`. When a connection ends, it starts the next one and resends all unfinished calls.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Sequence
from math import inf

import attrs
import msgspec

from txraft.call_signatures import TIMEOUT_S
from txraft.client.call_table import CallTable
from txraft.client.calls import COMMAND, QUERY, WATCH, Narrow
from txraft.client.connection import ServerConnection
from txraft.client.scout import Scout
from txraft.client.server_choice import MIN_AVOID_S, REFUSED_S, KnownCluster, ServerChoice
from txraft.client.silence import Patience
from txraft.errors import ProtocolError
from txraft.net.addresses import parse_address
from txraft.typed.calls.wire import VERSION, Hello, encode
from txraft.typed.model.numbering import rules_of_class


def _absolute(directory: str | None) -> str | None:
    return directory and os.path.abspath(directory)


def _checked_login(login: tuple[str | None, str | None]) -> tuple[str, str]:
    """Return the user and the password as strings. None, as `os.environ.get` returns it, counts as empty."""
    user, password = ("" if value is None else value for value in login)
    for name, value in (("user", user), ("password", password)):
        if not isinstance(value, str):
            raise TypeError(f"{name} is of type {type(value).__name__}; use a string")
    return user, password


@attrs.frozen
class ClientSettings:
    """
    The arguments of `connect`, which all connections of a client share.

    :ivar tls_dir: an absolute path, because the program may change its working directory.
    :ivar login: the user and the password; empty if the cluster has no users.
    :ivar cluster: not an argument, but what these connections have learned from the servers.
    :raises TypeError: `spread` isn't a bool, or the user or the password isn't a string.
    """

    servers: str
    timeout_s: float = TIMEOUT_S
    tls_dir: str | None = attrs.field(default=None, converter=_absolute)
    login: tuple[str, str] = attrs.field(default=("", ""), converter=_checked_login, repr=False)
    spread: bool = False
    cluster: KnownCluster = attrs.field(factory=KnownCluster, init=False, eq=False, repr=False)

    def __attrs_post_init__(self) -> None:
        if not isinstance(self.spread, bool):
            raise TypeError(f"spread is {self.spread!r}; use True or False")


class Ready(msgspec.Struct):
    """
    The actions that the driver must perform next, in this order.

    :ivar disconnect: close the connection, or cancel the connection attempt, and report no further events for it.
    :ivar last_words: try to send these bytes before disconnecting, without waiting for the server.
    :ivar connect: the host and port to connect to, or None.
    :ivar data: the bytes to send on the current connection.
    :ivar outcomes: the result or error of each finished call, with the call's id.
    :ivar wake_at: call `ready` again at this time, if nothing happens before. May be infinite.
    :ivar scout: the scout that should be running, or None. Close an earlier scout's connection, unless it can be reused
        for `connect`.
    """

    disconnect: bool
    connect: tuple[str, int] | None
    data: bytes
    outcomes: Sequence[tuple[int, bytes | Exception]]
    wake_at: float
    scout: Scout | None
    last_words: bytes = b""


class ClientProtocol:
    """
    One client's protocol logic, without I/O. All times are in seconds, on a monotonic clock.

    :param rng: for pauses, and for the order in which servers are tried.
    :raises ValueError: `settings.servers` isn't a list of addresses.
    :raises TypeError: `settings.servers` isn't a string.
    """

    def __init__(self, settings: ClientSettings, rng: random.Random) -> None:
        self.calls = CallTable(rng, settings.timeout_s)
        """The unfinished calls. A driver starts calls here or with the methods below, and cancels them here."""
        self.patience = Patience()
        self.home: Callable[[], str] = str
        """
        Returns the address of this process's embedded server while it is ready, else "". It is preferred to the leader.
        """
        encrypts = settings.tls_dir is not None
        self._choice = ServerChoice(settings.servers, settings.cluster, rng, encrypts, settings.spread)
        self._rng = rng
        self._hello = Hello(VERSION, True, *settings.login, packs=True, scouts=True, withdraws=True)
        self._connection: ServerConnection | None = None
        self._must_disconnect = False
        self._last_words = b""

    # -- what the driver reports

    def command(self, command: bytes, now: float, narrow: Narrow | None = None) -> int:
        """Start a command. Return the call's id."""
        return self.calls.begin(COMMAND, command, now, narrow)

    def query(self, request: bytes, now: float, narrow: Narrow | None = None) -> int:
        """Begin a linearizable read. Return the call's id."""
        return self.calls.begin(QUERY, request, now, narrow)

    def watch(self, request: bytes, seen: bytes, now: float, narrow: Narrow | None = None) -> int:
        """
        Start a linearizable read that completes only when its outcome differs from the one that the caller has seen.

        It may wait indefinitely. But it fails like other calls if, for `timeout_s`, no server can confirm that the
        outcome is unchanged.

        An outcome is never older than those of earlier calls, even if they came from another server.

        :param seen: the `digest` of the outcome that the caller already has; empty if it has none.
        """
        return self.calls.begin(WATCH, request, now, narrow, seen)

    def end_late(self, call_id: int, timeout_s: float) -> None:
        """Fail a call whose own, shorter timeout has expired. See `CallTable.end_late`."""
        self.calls.end_late(call_id, timeout_s, self._last_problem())

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return bool(self.calls.why_closed)

    @property
    def is_connected(self) -> bool:
        """Whether there is a current connection or connection attempt, for which the driver may report events."""
        return self._connection is not None

    def learn_from(self, other: ClientProtocol) -> None:
        """Start at the server of another connection of this client, which may be running in another thread."""
        self.calls.numbering = other.calls.numbering
        connection = other._connection
        if connection and (welcome := connection.welcome) and not self._choice.spreads:
            # Prefer the other connection's server, since the leader may be unreachable. But not an embedded server,
            # which doesn't run while the program blocks.
            is_embedded = other.home is not str
            may_follow = is_embedded or ((scout := connection.scout) and scout.welcome)
            self._choice.prefer(welcome.leader if welcome.leader and may_follow else connection.address)
            self._choice.moves = 0

    def close(self, now: float, why: str = "the client was closed") -> None:
        """
        Close the connection, and fail all current and future calls with the message `why`. `ready` returns their
        errors.
        """
        last_requests = self.calls.close(why)
        if self._connection is not None:
            self._leave(why, now)
            self._last_words += last_requests

    def connected(self, now: float) -> None:
        """Report that the connection requested by `Ready.connect` is established."""
        assert self._connection is not None
        self._connection.made(now)

    def disconnected(self, why: str, now: float, cause: BaseException | None = None) -> None:
        """
        Report that the connection is lost or failed. `why` is the error text, to which advice is added based on
        `cause`.
        """
        connection = self._connection
        assert connection is not None
        why += connection.lost(now, cause)
        if connection.is_made and connection.address in self._choice.gateways:
            # The gateway itself works, and its next connection may reach another server.
            self._leave(why, now)
        else:
            self._lose(why, now, MIN_AVOID_S if connection.is_made else REFUSED_S)
        self._last_words = b""

    def interrupted(self, now: float) -> None:
        """Report that an exception interrupted the driver, so data may have been lost. Reconnect to the same server."""
        if self._connection is not None:
            self._choice.prefer(self._connection.address)
            self._leave("the last call was interrupted", now)

    def received(self, data: bytes, now: float) -> None:
        """Process bytes received from the server."""
        assert self._connection is not None
        try:
            reason = self._connection.received(data, now, self.home)
        except ProtocolError as error:
            self._lose(f"this isn't txraft's port for typed classes: {error}", now)
            return
        if reason:
            self._leave(reason, now)

    # -- what the driver does

    def ready(self, now: float) -> Ready:
        """Process expired timers, and return the actions that the driver must perform now."""
        calls, connection = self.calls, self._connection
        is_busy = calls.by_id or calls.commands or calls.queries or calls.refused or calls.in_flight.forgotten
        if (
            connection
            and not (is_busy or self._must_disconnect or connection.scout)
            and now < connection.hello_at < inf
        ):
            # Fast path: after most results, nothing is left to do until the next `Hello`.
            ready, calls.outcomes = Ready(False, None, b"", calls.outcomes, connection.hello_at, None), []
            return ready
        if connection is not None and now >= connection.dead_at and connection.has_timed_out(now):
            calls.abandon(connection.address)
            self._lose(connection.why_silent(), now)
        deadline = calls.end_late_calls(now, self._last_problem) if calls.by_id else inf
        connect = None
        if (connection := self._connection) is not None and now >= connection.overdue_at:
            connection.begin_silence(now)
        if connection is not None and (connection.wants_better or connection.silence):
            deadline = min(deadline, connection.probe_others(now, self.home))
            if now >= connection.leave_at:
                connect = self._move(connection, now)
                deadline = calls.end_late_calls(now, self._last_problem)
        if now >= calls.retry_at:
            calls.retry()
        if self._connection is None and calls.by_id and now >= self._choice.connect_at:
            connect = self._connect(self._choice.next_address(now), now)
        if (connection := self._connection) is not None:
            data = connection.fill(now)
            wake_at = min(calls.retry_at, deadline, connection.dead_at, connection.hello_at, connection.overdue_at)
        else:
            data, wake_at = b"", min(calls.retry_at, deadline, self._choice.connect_at if calls.by_id else inf)
        scout = connection.scout if connection else None
        ready = Ready(self._must_disconnect, connect, data, calls.outcomes, wake_at, scout, self._last_words)
        # Reset these last, so that Ctrl-C can't lose an outcome.
        self._must_disconnect, self._last_words, calls.outcomes = False, b"", []
        return ready

    # -- from one connection to the next

    def _connect(self, address: str, now: float) -> tuple[str, int]:
        self._hello.rules = rules_of_class(self.calls.numbering.machine)
        self._connection = ServerConnection(
            address, now, self.calls, self._choice, self.patience, self._rng, encode(self._hello)
        )
        return parse_address(address, None)

    def _move(self, connection: ServerConnection, now: float) -> tuple[str, int]:
        """Switch to the server that answered the client's probe (see `Scout`), and return its host and port."""
        assert connection.scout is not None
        self.calls.abandon(connection.address)
        if connection.wants_better:
            # A voluntary move isn't an error, so it must not overwrite the last recorded problem.
            problem = self.calls.problem
            self._leave("", now)
            self.calls.problem = problem
        else:
            if connection.welcome is not None:
                self._choice.own = self._choice.own or connection.address
            self._lose(connection.why_silent(), now)
        return self._connect(connection.scout.address, now)

    def _lose(self, why: str, now: float, avoid_s: float = MIN_AVOID_S) -> None:
        """
        Disconnect from a server that is unusable, and avoid it for a while: for `avoid_s` after its first failure.
        """
        assert self._connection is not None
        self._choice.avoid(self._connection.address, now, avoid_s)
        self._leave(why, now)

    def _leave(self, why: str, now: float) -> None:
        """Close the connection, and requeue all unfinished calls for the next server."""
        connection = self._connection
        assert connection is not None
        self._last_words = self.calls.in_flight.take_forgets(is_leaving=not self.is_closed)
        # Do this before clearing the connection, so that after Ctrl-C, `interrupted` still finds it and repeats this.
        self.calls.send_all_again(now)
        self.calls.problem = f"{connection.address}: {why}"
        self._connection = None
        self._must_disconnect = True
        self._choice.left(now)

    def _last_problem(self) -> str:
        """Return the most recent reason why calls are unanswered, for use in a timeout error."""
        if self.calls.problem or self._connection is None:
            return self.calls.problem or "none"
        return f"{self._connection.address}: {self._connection.why_silent()}"
