"""
Is the leader alive? And, for a leader: are its followers?

The paper has one rule: a server that is silent for an election timeout has failed. Four facts refine that rule.

- **Distance.** A timeout is at least several round trips long. The timers for a distant peer skip ticks (`counts`), so
  each one stretches alike, and those for near peers stay as configured.
- **Bytes.** On a slow link, heartbeats queue behind a long message. So its bytes restart the timer (`Raft.arriving`),
  and a follower tells its leader that they arrive.
- **Slow commands.** A server that applies a command sends nothing. An election would gain nothing, since the next
  leader has to apply it, too. So silence is excused while the peer has yet to apply what was slow here (`excuses`).
- **A closed port.** If the leader's host refuses new connections, the leader has crashed. Its followers campaign at
  once, one after the other (`lose_leader`).

Full disks also extend the timeouts; see `RaftSettings.full_disk_ticks`.

Only liveness depends on any of this. A wrong answer costs an election or delays one. It never grants a vote that the
paper refuses, commits an entry or confirms a read.

The leader announces each commit before applying it, unless the commands are certain to be quick. A typed command never
is, since it can grow a large dict.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from txraft.core.membership import Membership
from txraft.core.quorum import committed_index

if TYPE_CHECKING:
    from txraft.core.raft import RaftSettings

SLOW_FACTOR = 2
"""After a slow command, peers may be silent this many times as long as it took here. They may be slower or later."""

MAX_SLOW_TIMEOUTS = 100
"""The limit for a peer's excused silence, in election timeouts. A suspended process makes a quick command look slow."""

STAGGER_TICKS = 3
"""After a leader's crash, each follower gives the one before it this long to ask for its pre-vote."""


def shortest_timeout_ms(round_trip_ms: float) -> float:
    """
    Return the lower bound for `min_election_timeout` on a link with this round trip time.

    The timeout must survive packet loss between regions: TCP needs 600 ms and three round trips to retransmit twice.
    For round trips below 30 ms the bound falls quickly, so that the default timeout suffices within a region.

    For example, a round trip of 30 ms gives about 0.7 s.
    """
    return min(600 + 3 * round_trip_ms, 35 * (round_trip_ms - 10))


@dataclass(slots=True)
class Silence:
    """
    Measures how long a peer has sent no complete message, to decide whether a slow command explains that.

    Unlike the election timer, this ignores partly received messages and the round trip time.

    :ivar ticks: how many ticks have passed.
    :ivar busy_ticks: how long slow commands have taken here. `ticks` doesn't count that time.
    :ivar applied_index: how far the peer had applied the log; None if the peer has no excuse for its silence.
    """

    ticks: int = 0
    busy_ticks: int = 0
    applied_index: int | None = None

    def end(self, applied_index: int) -> None:
        """Reset the peer's idle time, since a complete message has arrived. The peer has applied `applied_index`."""
        self.ticks = 0
        self.busy_ticks = 0
        self.applied_index = applied_index


class Liveness:
    """
    A server's failure detector: adapts its timeouts to distant peers, slow commands and a crashed leader.

    :ivar round_trips_us: in microseconds, by server id. A peer that wasn't measured counts as near.
    :ivar connects_us: how long TCP needed to connect to a peer that wasn't measured yet, by server id.
    :ivar are_all_near: whether every timer counts every tick.
    :ivar lost_leader: the leader whose port was found closed, until an election timeout has passed; else None.
    """

    def __init__(self, settings: RaftSettings) -> None:
        self.round_trips_us: dict[str, int] = {}
        self.connects_us: dict[str, int] = {}
        self.are_all_near = True
        self.lost_leader: str | None = None
        self._settings = settings
        self._ticks = 0
        self._lost_ticks = 0
        self._slow: list[tuple[int, int]] = []
        """Index and ticks of each slow entry that was slower than all later ones, by index."""

    def tick(self) -> None:
        """Count a tick, and forget a leader's crash after an election timeout. Call this before the role's `tick`."""
        self._ticks += 1
        if self.lost_leader is not None and self.counts(self.to(self.lost_leader)):
            self._lost_ticks += 1
            if self._lost_ticks >= self._settings.max_election_ticks:
                self.lost_leader = None

    # -- distance

    def measured(self, server_id: str, round_trip_us: int | None) -> None:
        """Record the round trip to a peer. None: forget it."""
        if round_trip_us is None:
            del self.round_trips_us[server_id]
        else:
            self.round_trips_us[server_id] = round_trip_us
        self.are_all_near = self.stretch(max(self.round_trips_us.values(), default=0)) == 1

    def measured_connects(self, connects_us: dict[str, int]) -> None:
        """Record how long TCP needed to connect to each peer whose round trip is unknown. Replaces earlier values."""
        self.connects_us = connects_us

    def to(self, server_id: str) -> int:
        """Return the round trip to a server, in microseconds."""
        return self.round_trips_us.get(server_id, 0)

    def to_new(self, server_id: str) -> int:
        """
        Estimate the round trip to a server that is being added, in microseconds.

        It can be measured only after the handshakes, which take about ten round trips. Until then, the server counts as
        the farthest peer, or as farther if TCP needed longer to connect to it.
        """
        return self.to(server_id) or max(self.to_all(self.round_trips_us), self.connects_us.get(server_id, 0))

    def to_all(self, server_ids: Iterable[str]) -> int:
        """Return the longest round trip to one of these servers."""
        return max(map(self.to, server_ids), default=0)

    def to_quorum(self, membership: Membership) -> int:
        """Return the round trip in which the nearest quorum can answer."""
        return -committed_index(membership, lambda voter: -self.to(voter))

    def stretch(self, round_trip_us: int) -> float:
        """Return the factor by which timeouts are extended for a peer with this round trip time; at least 1."""
        configured_ms = self._settings.min_election_ticks * self._settings.tick_ms
        return max(1.0, shortest_timeout_ms(round_trip_us / 1000) / configured_ms)

    def longest_timeout_s(self) -> float:
        """Return the longest election timeout at the distance of the farthest peer, in seconds."""
        ticks = self._settings.max_election_ticks * self.stretch(self.to_all(self.round_trips_us))
        return ticks * self._settings.tick_ms / 1000

    def counts(self, round_trip_us: int) -> bool:
        """
        Return whether a peer's timers advance at this tick. They skip ticks for a distant peer, to time out later.
        """
        stretch = self.stretch(round_trip_us)
        return self._ticks // stretch > (self._ticks - 1) // stretch

    # -- slow commands

    def was_busy(self, index: int, ticks: int) -> None:
        """Record that applying the entry at `index` has just taken this long."""
        self._slow = [*(each for each in self._slow if each[0] < index and each[1] > ticks), (index, ticks)]

    def grace_ticks(self, busy_ticks: int) -> int:
        """Return how long peers may stay silent while they apply a command that took `busy_ticks` on this server."""
        return min(SLOW_FACTOR * busy_ticks, MAX_SLOW_TIMEOUTS * self._settings.max_election_ticks)

    def excuses(self, silence: Silence) -> bool:
        """Return whether a peer may be silent because it applies a command that was slow here."""
        if silence.applied_index is None:
            return False
        slowest = next((ticks for index, ticks in self._slow if index > silence.applied_index), 0)
        # The time for other commands counts as waiting. Otherwise a backlog would excuse a dead peer until its end.
        return silence.ticks + max(0, silence.busy_ticks - slowest) < self.grace_ticks(slowest)

    # -- a closed port

    def lose_leader(self, leader_id: str, server_id: str, voters: Sequence[str]) -> int:
        """
        Record that the leader has crashed. Return after how many ticks the server `server_id` campaigns.

        All followers notice at the same moment, and would split the vote. So they go in the order of their ids.

        :param voters: those that were up, by the leader's last message.
        """
        self.lost_leader = leader_id
        self._lost_ticks = 0
        earlier = sum(self.goes_first(voter, server_id) for voter in voters)
        return min(STAGGER_TICKS * earlier, self._settings.max_election_ticks)

    def goes_first(self, one_id: str, other_id: str) -> bool:
        """
        Return whether a leader has just crashed, and `one_id` is to campaign before `other_id`. Lower ids go first.
        """
        return self.lost_leader not in (None, one_id) and one_id < other_id
