"""
Choose which server a client connects to, and when: the leader if it is reachable, else each known server in turn.

Two kinds of clients don't seek the leader, and instead return to their *own server* whenever they have had to leave it.
A client with `spread` picks its own server at random from the configured addresses, and prefers the other configured
addresses as substitutes. For a client that makes only stale queries, it is the server that the client left because it
fell silent.

A *gateway* is a configured address that doesn't belong to a member: a load balancer, a tunnel, a mapped port or an
alias. It may be the only route to the servers, and may lead to a different server each time. So once a gateway has
worked, gateways take priority over member addresses that have never worked. Scouts try those addresses while the calls
stay at a gateway.

`ClientProtocol` and its `ServerConnection` report the events. This module does no I/O.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache
from math import inf

import attrs

from txraft.client.port_accounts import note_answer
from txraft.net.addresses import format_address, parse_address
from txraft.typed.calls.wire import DEFAULT_PORT, Welcome

MIN_PAUSE_S, MAX_PAUSE_S = 0.02, 1.0
"""The bounds of the exponential backoff between attempts. Random jitter shortens each pause by up to half."""
_MAX_DOUBLINGS = 10

MIN_AVOID_S, MAX_AVOID_S = 2.0, 600.0
"""The bounds of how long a client avoids a server that failed, such as an unreachable leader. It doubles each time."""
REFUSED_S = 0.1
"""
How long a client first avoids a server that refused the connection. It is shorter than `MIN_AVOID_S`, because the
server may be starting and a retry is cheap.
"""
MAX_RETURN_S = 10.0
"""
The longest time that a client with `spread` avoids a failed server. It is shorter than `MAX_AVOID_S`, so that the load
evens out soon after a long outage.
"""
STABLE_S = 30.0
"""
A client with `spread` resets a server's backoff only after this long, because a server that answers may fail again.
"""

FIRST_SCOUT_S = 0.05
"""
With TLS, a new client waits this long before it opens a second connection to probe the leader. Many clients close
before then, which saves a handshake.
"""

GATEWAY_ATTEMPTS = 4
"""
After this many attempts at gateways (such as load balancers or tunnels) without a result, one attempt may go to a
member's address.

This is needed because a tunnel still accepts connections when the server behind it is gone.
"""


@attrs.define
class KnownCluster:
    """
    What a client has learned about its cluster. All its connections share this object, so idle ones stay up to date.

    Any thread may use it. It has no lock, which a fork could leave held, so its values are immutable and are replaced
    by assignment. If two threads race, one update may be lost until the next `Welcome`.

    :ivar members: the members' addresses. An outdated server may have added former members.
    :ivar former: the addresses that a current server has dropped from `members`.
    :ivar term: the term of the last `Welcome` that replaced `members`.
    :ivar worked: the addresses at which a server has answered `Hello`.
    """

    cluster_id: str = ""
    term: int = 0
    members: tuple[str, ...] = ()
    former: frozenset[str] = frozenset()
    worked: frozenset[str] = frozenset()

    def learn(self, address: str, welcome: Welcome, members: list[str]) -> None:
        """Record the `Welcome` from `address`, which names `members`. An outdated server can only add members."""
        self.worked |= {address}
        if welcome.address != address:
            self.former -= {address}  # A former member's address now leads to another server, as a load balancer does.
        if welcome.cluster_id and welcome.cluster_id != self.cluster_id and (welcome.term != 0 or not self.cluster_id):
            self.cluster_id, self.term = welcome.cluster_id, 0  # A restored cluster has a new id, and its own terms.
        # An earlier term is from a deposed leader, or has waited in an idle socket.
        is_current = welcome.term is None or (welcome.term >= max(self.term, 1) and welcome.address in welcome.servers)
        if members and is_current and not welcome.is_cut_off:
            self.term = welcome.term or 0
            self.former = self.former.union(self.members).difference(members)
            self.members = tuple(members)
        else:
            self.members = tuple(dict.fromkeys([*self.members, *members]))

    def forget(self, address: str) -> None:
        """Remove an address from `members`, because a different cluster has taken it over."""
        self.members = tuple(each for each in self.members if each != address)


class ServerChoice:
    """
    One connection's choice among the servers. `ClientSettings` explains the arguments.

    :ivar preferred: the address to try next, or empty. It is usually the leader's, but may be any that `prefer`,
        `prefer_home_or_leader` or `prefer_own` has set. The next connection attempt or scout clears it.
    :ivar own: the server to return to, or empty. With `spread`, it is a configured address until a server answers
        there. From then on, it is that server's advertised address, because a name may resolve to several servers.
    :ivar moves: how often the client has left a server since its last result. Set it to 0 at each result.
    :ivar connect_at: the earliest time for the next connection attempt. `scout_at` is the same for the next scout.
    """

    def __init__(self, servers: str, cluster: KnownCluster, rng: random.Random, encrypts: bool, spreads: bool) -> None:
        if not isinstance(servers, str):
            raise TypeError(f"servers is {servers!r}; use a string, such as '10.0.0.1:29921,10.0.0.2:29921'")
        self._configured = [format_address(*parse_address(each.strip(), DEFAULT_PORT)) for each in servers.split(",")]
        rng.shuffle(self._configured)
        self._rng = rng
        self._encrypts = encrypts
        self.spreads = spreads
        self.own = self._configured[0] if spreads else ""
        self.cluster = cluster
        self.preferred = ""
        self.moves = 0
        self.connect_at = self.scout_at = -inf
        self._scouted: Counter[str] = Counter()  # How many scouts each address got in the current burst.
        self._tried: dict[str, int] = {}  # The number of the last attempt, by address.
        # For each avoided address: the current backoff period, and when it expires.
        self._avoided: dict[str, tuple[float, float]] = {}

    @property
    def gateways(self) -> list[str]:
        """
        The usable gateways: configured addresses that aren't a member's or in `former`, such as load balancers.

        Normally these are the gateways that have worked. If one has worked and no member's address has, they are all
        gateways.
        """
        known = {*self.cluster.members, *self.cluster.former}
        others = [each for each in self._configured if self.cluster.members and each not in known]
        worked = [each for each in others if each in self.cluster.worked]
        return others if worked and self.cluster.worked.isdisjoint(self.cluster.members) else worked

    @property
    def has_only_gateways(self) -> bool:
        """
        Whether the client has reached the cluster only through gateways, such as load balancers, and never at a
        member's own address.
        """
        return bool(self.gateways) and self.cluster.worked.isdisjoint(self.cluster.members)

    def next_address(self, now: float) -> str:
        """Choose the server for the next connection attempt, and record the attempt."""
        preferred = self._take_preferred(now)
        addresses = self._known()
        is_members_turn = self.moves % (GATEWAY_ATTEMPTS + 1) == GATEWAY_ATTEMPTS
        if not is_members_turn and (self._reachable(self.gateways, now) or self._needs_gateway(self._avoided)):
            addresses = [each for each in addresses if each in self.cluster.worked or each in self.gateways]
            # Before the first move, another connection has chosen the server. See `ClientProtocol.learn_from`.
            preferred = preferred if preferred in addresses or not self.moves else ""
        elif not self.moves:
            # Start where another connection has succeeded, because the other members may be unreachable from here.
            addresses = [each for each in addresses if each in self.cluster.worked] or addresses
        listed = self._substitutes(now) if self.moves < len(self._configured) else []
        return self._next_of([preferred] if preferred else listed or addresses)

    def next_witness(self, connected: str, silent: str, now: float) -> str:
        """
        Choose a server to ask about a silent one; return an empty string if there is none.

        `connected` is the address at which the client reached the silent server, and `silent` is the address that the
        server advertises.
        """
        members = [each for each in self.cluster.members if each != silent]
        if self.cluster.members and not members:
            return ""
        # A gateway may be an alias of the silent server, so prefer the members unless they seem to be unreachable.
        if self._needs_gateway([connected, *(each for each in self._avoided if not self._may_try(each, now))]):
            return self._next_of(self.gateways)
        others = self._reachable(members, now) or [each for each in [*self._configured, *members] if each != silent]
        # As a last resort, use the silent server's address, because it may turn out to be a gateway to another server.
        return self._next_of(self._substitutes(now, connected, silent) or others or [silent])

    def _substitutes(self, now: float, *excluded: str) -> list[str]:
        """Return the configured addresses that a client with `spread` should try first; empty for other clients."""
        excluded = (*excluded, *self.cluster.former)
        return self._reachable([each for each in self._configured if self.spreads and each not in excluded], now)

    def _needs_gateway(self, failed: Iterable[str]) -> bool:
        """
        Return whether to fall back on gateways, such as load balancers. That is the case if there are any, and `failed`
        includes a non-gateway address that has never worked.
        """
        return bool(self.gateways and {*failed} - self.cluster.worked - {*self.gateways})

    def _next_of(self, addresses: list[str]) -> str:
        """Return the least recently tried of these addresses, and mark it as the most recently tried."""
        address = min(addresses, key=lambda each: self._tried.get(each, 0), default="")
        self._tried[address] = max(self._tried.values(), default=0) + 1
        return address

    def next_scouted(self, connected: str, now: float) -> str:
        """
        Choose the next server to probe on a second connection (see `Scout`), and record the attempt; return an empty
        string if there is none.
        """
        if now >= self.scout_at + MAX_PAUSE_S:
            self._scouted.clear()
        is_search = not self.preferred
        # Each gateway gets as many scouts as it may need to reach all members.
        gateways = [each for each in self.gateways if self._scouted[each] < len(self.cluster.members)]
        others = [each for each in self._known() if each != connected or each not in self.cluster.members]
        preferred = self._take_preferred(now)
        listed = self._substitutes(now, connected, *self._scouted)
        address = self._next_of([preferred] if preferred else listed or self._reachable(gateways, now) or others)
        has_tried_all = is_search and {*self.cluster.members} <= {connected, address, *self._scouted}
        self.scout_at = now + pause_s(self._rng, _MAX_DOUBLINGS if has_tried_all else self._scouted.total())
        self._scouted[address] += 1
        return address

    def next_route(self) -> str:
        """
        Return the address at which a client with `spread` next tries to reach its own server (`own`): either the
        advertised or the configured address, at random.

        The advertised address may be unreachable, and the configured one may lead to a different server each time.
        """
        return self._next_of([self._rng.choice([self.own, self._configured[0]])])

    def _known(self) -> list[str]:
        return [*dict.fromkeys([*self.cluster.members, *self._configured])]

    def _take_preferred(self, now: float) -> str:
        """Clear `preferred`, and return its previous value; or an empty string if that address is being avoided."""
        address, self.preferred = self.preferred, ""
        return address if self._may_try(address, now) else ""

    def _reachable(self, addresses: list[str], now: float) -> list[str]:
        return [each for each in addresses if self._may_try(each, now)]

    def _may_try(self, address: str, now: float) -> bool:
        """Return whether the address is non-empty and isn't currently being avoided after a failure."""
        return address != "" and now >= self._avoided.get(address, (0, -inf))[1]

    def avoid(self, address: str, now: float, avoid_s: float) -> None:
        """
        Ignore redirects to this server for a while: for `avoid_s` after its first failure, then twice as long each
        time.
        """
        # Mark it as the most recently tried, so that servers which scouts have tried since still come before it.
        self._next_of([address])
        period_s, until = self._avoided.get(address, (avoid_s / 2, -inf))
        if self.spreads and now >= until + STABLE_S:
            period_s = avoid_s / 2
        if now >= until:
            period_s = min(2 * period_s, MAX_RETURN_S if self.spreads else MAX_AVOID_S)
            self._avoided[address] = period_s, now + period_s

    def left(self, now: float) -> None:
        """
        Record that the client has left a server, and schedule the next attempt. The first one after a result is
        immediate.
        """
        self.connect_at = now + (pause_s(self._rng, self.moves) if self.moves else 0)
        self.moves += 1

    def prefer(self, address: str) -> None:
        """Try this server next. An empty or invalid address clears the preference."""
        self.preferred = _valid_address(address)

    def follow(self, leader: str) -> None:
        """Prefer the leader that a server has named, unless this client was created with `spread`."""
        self.prefer("" if self.spreads else leader)

    def accept(self, address: str, welcome: Welcome, now: float) -> bool:
        """
        Learn the members and the leader from a server's `Welcome`. Return False if it belongs to a different cluster.

        Another cluster may have taken over an address that this client only learned from a server. The configured
        addresses are trusted regardless of the cluster id, because a restored or recovered cluster has a new id.
        """
        cluster_id = self.cluster.cluster_id
        if address not in self._configured and cluster_id and welcome.cluster_id not in (None, cluster_id):
            if welcome.cluster_id:  # A server without an id may be a member that is starting, or will be added again.
                self.cluster.forget(address)
            self.avoid(address, now, MIN_AVOID_S)
            return False
        note_answer(address)
        if self.spreads and address == self.own:
            self.own = _valid_address(welcome.address) or address
        if not (self.spreads and address == self.own):
            self._avoided.pop(address, None)
        if self._encrypts and not (self.cluster.worked or welcome.is_cut_off):
            self.scout_at = now + FIRST_SCOUT_S
        if welcome.address != address:
            # Try the server's advertised address last if this connection fails, since it leads to the same server.
            self._next_of([welcome.address])
        members = list(filter(None, map(_valid_address, welcome.servers)))
        if self.spreads:
            self._rng.shuffle(members)  # Otherwise, all clients of a failed server would pick the same substitute.
        self.cluster.learn(address, welcome, members)
        self.follow(welcome.leader)
        return True

    def prefer_home_or_leader(self, address: str, home: str, now: float) -> bool:
        """
        Prefer this process's embedded server, if there is one, to the leader that `accept` has just recorded. Return
        whether the client should move to the `preferred` address.

        :param address: the connected server.
        :param home: see `ClientProtocol.home`.
        """
        # Return to the embedded server only after a result. Otherwise, if it refuses calls, it would get them back
        # before the leader has seen them.
        if home and home != address and not self.moves:
            self.preferred = home
        # If the leader can't be reached from here, the connected server may still forward requests to it.
        # A tunnel to a follower may have the very address that the leader advertises.
        return self._may_try(self.preferred, now) and address not in (home, self.preferred)

    def prefer_own(self, address: str, welcome: Welcome, now: float) -> bool:
        """
        Update `own` and its backoff, and prefer that server unless the client is connected to it. Return whether the
        client should move there now.

        :param address: the connected server, which has sent `welcome`.
        """
        if self.own in (address, welcome.address):
            self.own = self.own if self.spreads else ""
            return False
        is_member = self.own in self.cluster.members
        if self.spreads and self.moves:
            # The client has just moved. Start the backoff, whatever the reason was, and let the calls finish here.
            self.avoid(self.own, now, MIN_AVOID_S)
        elif self.spreads and not is_member and self._avoided.get(self.own, (0,))[0] >= MAX_RETURN_S:
            self.own = self._configured[0]  # The server has been replaced, or has a new address.
        self.preferred = self.own or self.preferred
        return self._may_try(self.own, now)


def pause_s(rng: random.Random, attempts: int) -> float:
    """Return the backoff, with jitter, after this many failed attempts."""
    return rng.uniform(0.5, 1) * min(MAX_PAUSE_S, MIN_PAUSE_S * 2.0 ** min(attempts, _MAX_DOUBLINGS))


@lru_cache(64)
def _valid_address(text: str) -> str:
    """Normalize an address that a server has sent. Return an empty string if it isn't a valid address."""
    try:
        return format_address(*parse_address(text, None))
    except ValueError:
        return ""
