"""
A client's connection to one server: the handshake, the liveness checks, and the decision to move to another server.

All calls go to one server: the leader, if possible. If that server is a follower, or is cut off from the leader, a
`Scout` probes another one. The client moves only once the probed server has answered, so an unreachable server doesn't
delay any call. A client with `spread` scouts for its own server instead of the leader; see
`txraft.client.server_choice`. If the current server falls silent, a scout asks another server (a *witness*) about it;
see `txraft.client.silence`. This module does no I/O.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from math import inf

from txraft.client.call_table import CallTable
from txraft.client.packing import CallCosts
from txraft.client.scout import Scout
from txraft.client.server_choice import MIN_AVOID_S, REFUSED_S, ServerChoice
from txraft.client.silence import SPREAD_S, WITNESS_S, Patience, Silence
from txraft.net.addresses import parse_address
from txraft.net.client_tls import TlsFault, tls_fault
from txraft.net.lookups import why_no_address
from txraft.net.trust import LOWEST_ONLY, MEMBERS_ONLY
from txraft.typed.calls.wire import (
    MAX_OVERHEAD_BYTES,
    MAX_RESULT_BYTES,
    VERSION,
    Costs,
    Reader,
    Reason,
    Refused,
    Reply,
    Result,
    Welcome,
)

CONNECT_S = 2.0
"""How long an attempt to connect may take."""
SILENCE_S = 4.0
"""How long a server may stay silent while a `Hello` is unanswered, before the client moves to another server."""
LATE_S = 0.02
"""
If the client notices a connection timeout at least this long after it expired, the client itself is overloaded, so it
extends the timeout. See `Patience`.
"""

MIN_CHECK_S, CHECK_S = 0.1, 2.0
"""
The bounds of the interval at which the client sends `Hello` while requests are pending.

A server answers `Hello` immediately, even without a leader. The interval starts short and doubles up to `CHECK_S`, so a
client that connected during an election soon learns of the leader.
"""
REFRESH_S = 30.0
"""How often the client sends `Hello` while no requests are pending, to learn about new servers."""

DRAIN_S = 0.5
"""How long a client waits for a follower's outstanding answers before it resends the calls to a better server."""
UNREADY_S = 0.5
"""How long a client with `spread` waits for a follower's first answer. The follower may be restoring a snapshot."""

SERVER_CLOSED = "the server has closed the connection"

_WRONG_PORT = " (is this its client_port? Has it reached max_clients? If the servers use TLS, pass tls_dir)"

_TLS_ADVICE = {
    TlsFault.UNTRUSTED_SERVER: f". The files in tls_dir belong to a different cluster, or have expired. {LOWEST_ONLY}",
    TlsFault.UNTRUSTED_CLIENT: f". The server doesn't trust the authority of the certificate in tls_dir. {LOWEST_ONLY}",
    TlsFault.REFUSED_CLIENT: f". The server refuses the certificate in tls_dir, and its log says why. {MEMBERS_ONLY}",
    TlsFault.EXPLAINED: "",
}


class ServerConnection:
    """
    A connection, or connection attempt, to one server. It sends the calls of a `CallTable`, and passes the replies to
    it.

    It never closes itself, but signals when it should be closed: at `leave_at`, if it `has_timed_out`, or if `received`
    returns a reason. `ClientProtocol` then replaces it. The arguments other than `address` and `now` belong to the
    client, and outlive the connection.

    :ivar hello_at: when to send the next `Hello`; infinite while one is unanswered.
    :ivar check_s: the current interval between `Hello` messages while requests are pending.
    :ivar dead_at: when to give up on the server, unless it sends something first.
    :ivar excuses: how often `dead_at` has been postponed since the last `Welcome`.
    :ivar overdue_at: when the server should have sent something; infinite if no reply is expected.
    :ivar sent_at: when the last request was sent.
    :ivar silence: set while an answer is overdue, until the server sends something; else None.
    :ivar is_made: whether the connection has been established.
    :ivar welcome: the latest answer to `Hello`. No requests are sent before the first one.
    :ivar is_lagging: whether another server may answer sooner, according to `Welcome.is_cut_off` or `UNREADY_S`.
    :ivar wants_better: whether the client should scout for another server.
    :ivar leave_at: the latest time to move to the scout's server. While this is finite, no requests are sent.
    """

    def __init__(
        self,
        address: str,
        now: float,
        calls: CallTable,
        choice: ServerChoice,
        patience: Patience,
        rng: random.Random,
        hello: bytes,
    ) -> None:
        self.address = address
        self.is_made = False
        self.welcome: Welcome | None = None
        self.hello_at = inf
        self.check_s = MIN_CHECK_S / 2
        self.dead_at = now + CONNECT_S
        self.excuses = 0
        self.sent_at = now
        self.overdue_at = now + patience.seconds
        self.silence: Silence | None = None
        self.is_lagging = self.wants_better = False
        self.scout: Scout | None = None
        self.leave_at = inf
        self._unready_at = inf
        self._calls = calls
        self._choice = choice
        self._patience = patience
        self._rng = rng
        self._hello = hello
        self._reader: Reader[Reply] = Reader(Reply, MAX_RESULT_BYTES + MAX_OVERHEAD_BYTES)

    @property
    def own_address(self) -> str:
        """The address that the server advertises, or the address connected to if the server hasn't reported one."""
        return (self.welcome and self.welcome.address) or self.address

    def made(self, now: float) -> None:
        """Note that the connection has been established, and schedule the first `Hello`."""
        self.is_made = True
        self.hello_at, self.dead_at = now, inf

    # -- sending and receiving

    def fill(self, now: float) -> bytes:
        """
        Return the bytes to send now: as many queued calls as may be in flight, withdrawals, and `Hello` if it is due.
        """
        calls = self._calls
        frames: list[bytes] = []
        if now >= self._patience.until:
            self._patience.reset()
        if self.welcome is not None and (calls.commands or calls.queries):
            frames = calls.requests(self.welcome, self.leave_at < inf, now)
            if frames:
                self.sent_at = now
                if now + self.check_s < self.hello_at < inf:
                    self.hello_at = now + self.check_s
        is_leaving = self.wants_better and self.leave_at < inf
        if (calls.in_flight.forgotten or is_leaving) and (forgets := calls.in_flight.take_forgets(is_leaving)):
            frames.append(forgets)
        if now >= self.hello_at:
            self.hello_at, self.dead_at = inf, now + SILENCE_S
            self.check_s = min(2 * self.check_s, CHECK_S)
            frames.append(self._hello)
        if frames and now + self._patience.seconds < self.overdue_at:
            self.overdue_at = now + self._patience.seconds
        return b"".join(frames)

    def received(self, data: bytes, now: float, home: Callable[[], str]) -> str:
        """
        Process bytes from the server. Return a reason to disconnect from it, or an empty string to stay.

        :param home: see `ClientProtocol.home`.
        :raises ProtocolError: the bytes aren't valid replies to this client's requests.
        """
        if self.dead_at < inf:
            self.dead_at = now + SILENCE_S
        if self.silence is not None:
            self._end_silence(self.silence, now)
        reason = ""
        for reply in self._reader.feed(data):
            # Most replies are results, and `isinstance` is only fast if it finds the exact type.
            if isinstance(reply, Result):
                self._calls.take(reply, now)
                self._choice.moves, self._unready_at = 0, inf
            else:
                why = self._take(reply, now, home)
                reason = reason or why
        if self._calls.in_flight.pending or self.dead_at < inf:
            # The longer a call has waited at a responsive server, the less often the client checks on that server.
            self.overdue_at = now + max(self._patience.seconds, now - self.sent_at)
        else:
            self.overdue_at = inf
        return reason

    def _take(self, reply: Reply, now: float, home: Callable[[], str]) -> str:
        """Process one reply. Return a reason to disconnect from the server, or an empty string to stay."""
        if isinstance(reply, Welcome):
            return self._welcomed(reply, now, home)
        if isinstance(reply, Costs):
            self._calls.in_flight.costs = CallCosts(reply.call_us)
            return ""
        self._calls.take(reply, now)
        if not isinstance(reply, Refused):
            self._choice.moves, self._unready_at = 0, inf
        elif reply.reason is Reason.NOT_LEADER:
            self._choice.follow(reply.leader)
            return reply.text or "not the leader"
        return ""

    def _welcomed(self, welcome: Welcome, now: float, home: Callable[[], str]) -> str:
        if why := self._why_unfit(self.address, welcome, now):
            return why
        before, self.welcome = self.welcome, welcome
        self.dead_at, self.excuses = inf, 0
        self._calls.fail_stalling_queries(welcome)
        self._calls.compare_types(welcome)
        in_flight = self._calls.in_flight
        self.hello_at = now + (self.check_s if in_flight.pending or in_flight.watches else REFRESH_S)
        choice, needs_leader = self._choice, self._calls.needs_leader
        if before is None and choice.spreads:
            self._unready_at = now + UNREADY_S
        self.is_lagging = (now >= self._unready_at and welcome.leader != "") or welcome.is_cut_off
        has_better = choice.prefer_home_or_leader(self.address, home(), now)
        if choice.spreads or not needs_leader:
            has_better = choice.prefer_own(self.address, welcome, now)
        self.wants_better = (has_better or (self.is_lagging and needs_leader)) and not welcome.no_queries
        if not self.wants_better or (before and before.leader != welcome.leader):
            self.scout, self.leave_at = None, inf
        return ""

    def _why_unfit(self, address: str, welcome: Welcome, now: float) -> str:
        if welcome.version != VERSION:
            return f"the server speaks version {welcome.version} of the protocol, and this client {VERSION}"
        if not self._choice.accept(address, welcome, now):
            return f"this server doesn't belong to the cluster {self._choice.cluster.cluster_id}"
        return ""

    # -- looking for a better server

    def probe_others(self, now: float, home: Callable[[], str]) -> float:
        """
        Probe other servers, and set `leave_at` if the client should move. Return the time at which to call this again.

        Call this only while `wants_better` is true, or during a `silence`.
        """
        if self._calls.forbids_early_move:
            self.leave_at = inf
            return inf
        ask_at = self.silence.ask_at if self.silence else inf
        if (scout := self.scout) and scout.wanted and scout.welcome is None and (self.is_lagging or now >= ask_at):
            # The current server is failing too, so finding any usable server matters more than returning to the one
            # that this client has picked.
            self._choice.avoid(scout.wanted, now, MIN_AVOID_S)
            self.scout, self.wants_better = None, self.is_lagging
        wake_at = self._scout(now) if self.wants_better else inf
        if self.scout and self.scout.wanted and now < ask_at:
            wake_at = min(wake_at, ask_at)
        return wake_at if self.wants_better or self.silence is None else self._ask_witness(now, home)

    def _scout(self, now: float) -> float:
        """
        Look for a better server, and set `leave_at` once one has answered. Return the time at which to call this again.
        """
        choice, is_lagging = self._choice, self.is_lagging
        if (scout := self.scout) is not None:
            if (welcome := scout.welcome) is None or scout.is_lost:
                dead_at = scout.dead_at + (SILENCE_S if scout.is_made else 0)
                if now < dead_at and not scout.is_lost:
                    return dead_at
                is_refused = now < scout.dead_at and not scout.is_made
                choice.avoid(scout.wanted or scout.address, now, REFUSED_S if is_refused else MIN_AVOID_S)
            elif not (welcome.is_cut_off or self._why_unfit(scout.address, welcome, now)):
                drain_s = DRAIN_S if self._calls.in_flight.pending and not is_lagging else 0
                self.leave_at = min(self.leave_at, now + drain_s)
                return self.leave_at
            self.scout, self.leave_at, self.wants_better = None, inf, is_lagging
        if not (self._calls.by_id and self.wants_better):
            return inf
        if choice.spreads and not is_lagging:
            self.scout = Scout(choice.next_route(), self._hello, now + CONNECT_S, wanted=choice.own)
        elif now >= choice.scout_at and (address := choice.next_scouted(self.address, now)):
            self.scout = Scout(address, self._hello, now + CONNECT_S)
        return self.scout.dead_at if self.scout else choice.scout_at

    # -- a silent server

    def begin_silence(self, now: float) -> None:
        """
        Start checking whether the server is still alive, because an answer is overdue (see `Silence`). Send `Hello`
        now, unless one is already unanswered.
        """
        self.overdue_at = inf
        # With only gateways, ignore `crowded_until`: a load balancer may have chosen a frozen server, and the members'
        # addresses may be unreachable.
        is_remote = self._choice.has_only_gateways
        may_ask = is_remote or now >= self._patience.crowded_until
        if self.welcome is not None:
            may_ask = self.welcome.term is not None
        if may_ask and self.silence is None:
            if is_remote and self.scout is not None:
                # A scout that is trying an unreachable leader must not delay asking a witness.
                self.scout.dead_at = min(self.scout.dead_at, now + WITNESS_S)
            self.silence = Silence(now, now + self._patience.seconds + self._rng.uniform(0, SPREAD_S))
            if self.hello_at < inf:
                self.hello_at = now

    def _end_silence(self, silence: Silence, now: float) -> None:
        self.silence = None
        # Don't learn from the first answer, whose delay includes name resolution, the handshakes and the login.
        if self.welcome is not None:
            self._patience.learn(now - silence.since, now)
        if not self.wants_better:
            self.scout, self.leave_at = None, inf

    def _ask_witness(self, now: float, home: Callable[[], str]) -> float:
        """
        Ask another server (a witness) about the silent one, and set `leave_at` if its answer justifies a move.

        Return the time at which to call this again.
        """
        silence, scout = self.silence, self.scout
        assert silence is not None
        self.leave_at = inf
        if now < silence.ask_at:
            return silence.ask_at
        if scout is not None and scout.welcome is not None and not scout.is_lost:
            return self._hear_witness(silence, scout, scout.welcome, now)
        if scout is not None:
            # Allow a connected witness extra time: it may be slow because all clients are asking it, and new attempts
            # would make that worse. But before the first `Welcome`, or through a gateway, the witness may be the silent
            # server itself.
            is_gateway = self._is_gateway(scout.address)
            dead_at = scout.dead_at + (SILENCE_S if scout.is_made and self.welcome and not is_gateway else 0)
            if self._patience.max_postponements and now > dead_at + LATE_S:
                dead_at = scout.dead_at = now + silence.witness_s  # This client is overloaded itself.
            if now < dead_at and not scout.is_lost:
                return dead_at
            self.scout = None
            if not is_gateway:
                self._choice.avoid(scout.address, now, REFUSED_S if scout.is_lost else MIN_AVOID_S)
                silence.witness_s *= 1 if scout.is_lost else 4
            if scout.is_lost or not is_gateway:
                return silence.pause(self._rng, now)
        may_desert = self._calls.by_id and self.address != home()
        if may_desert and (address := self._choice.next_witness(self.address, self.own_address, now)):
            is_brief = self._is_gateway(address) or self._choice.has_only_gateways
            limit_s = silence.brief_s(now) if is_brief else silence.witness_s
            self.scout = Scout(address, self._hello, now + limit_s)
        return self.scout.dead_at if self.scout else inf

    def _is_gateway(self, witness: str) -> bool:
        """
        Return whether the address `witness` may lead to a different server on each connection, as a load balancer does.
        It could then lead back to the current, unresponsive server.
        """
        return witness == self.address or witness in self._choice.gateways

    def _hear_witness(self, silence: Silence, scout: Scout, welcome: Welcome, now: float) -> float:
        """
        Handle the answer of the server (the witness) that was asked about the unresponsive one: set `leave_at` to move
        there, or ask again.

        Return the time at which to call `_ask_witness` again.
        """
        if welcome is silence.heard:
            scout.ask_again(now + SILENCE_S)
            return scout.dead_at
        if welcome.is_cut_off or self._why_unfit(scout.address, welcome, now):
            self.scout = None
            return silence.pause(self._rng, now)
        address = self.own_address if self.is_made else ""
        self.leave_at = silence.leave_at(self.welcome, welcome, address)
        if self.leave_at < inf:
            return self.leave_at
        silence.heard = welcome
        return silence.pause(self._rng, now)

    def has_timed_out(self, now: float) -> bool:
        """
        Handle an expired connection deadline (`dead_at`): return True to give up on the server, or extend the deadline
        and return False.
        """
        late_s = now - self.dead_at
        if self._calls.forbids_timeout:
            # Check again soon, since another call may start.
            self.dead_at = now + MIN_CHECK_S
            return False
        if late_s >= LATE_S and self.excuses != self._patience.max_postponements:
            # This client is running late. The answer may be waiting in its own event loop, and connecting takes several
            # turns of that loop.
            self.dead_at, self.excuses = now + min(10 * late_s, CONNECT_S), self.excuses + 1
            return False
        # All servers may be overloaded, in which case asking witnesses early would only add load. But a gateway may
        # simply have routed every witness request to the same frozen server, and may do so again.
        self._patience.learn(WITNESS_S if self._choice.has_only_gateways else SILENCE_S, now)
        return True

    def why_silent(self) -> str:
        """Return the error text for a server that hasn't responded."""
        if not self.is_made:
            return why_no_address(*parse_address(self.address, None)) or "no answer in time"
        return f"no answer in time{_WRONG_PORT if self.welcome is None else ''}"

    def lost(self, now: float, cause: BaseException | None) -> str:
        """Handle a lost or failed connection. Return advice to append to the error message, or an empty string."""
        if (fault := tls_fault(cause)) is not None:
            return _TLS_ADVICE[fault]
        if self.is_made and self.welcome is None:
            # The peer port, `rpc_port`, closes a client's connection silently, and so does a server at its connection
            # limit.
            return _WRONG_PORT
        if self.welcome is not None:
            # After a crash, all clients reconnect simultaneously. Asking witnesses would double the handshakes that
            # they wait for.
            self._patience.crowded_until = now + SILENCE_S
        return ""
