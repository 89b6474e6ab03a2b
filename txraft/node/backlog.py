"""Tracks whether a server has caught up with the cluster. A server that is replaying or behind should not lead."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from itertools import pairwise

from txraft import reason_codes
from txraft.core.follower import Follower
from txraft.core.raft import Raft
from txraft.node.lag import Lag, Target
from txraft.node.local_server import NO_RANGE, LocalServer
from txraft.node.machine.applier import Applier
from txraft.node.machine.state import State
from txraft.node.reason import USUAL_WAIT_S, Reason

BEHIND_S = 1.0
"""
A server counts as behind if it takes longer than this to apply the committed entries.

The limit is three election timeouts instead, if that is longer.
"""

FORECAST_S = 10
"""The length of the window, in seconds, over which progress is measured to estimate the remaining replay time."""

SPAN_S, MIN_SPANS, MAX_SPANS = 0.1, 3, 10
"""A replay's speed is measured every `SPAN_S`. An estimate uses this many of the latest measurements."""

SPREAD_FACTOR = 0.8
"""
Scales the safety margin on a replay's mean speed: the range of the measurements, over the square root of their count.

So commands of equal cost get almost no margin, and a mix of cheap and expensive commands gets a wide one.
"""

LOAD_FACTOR = 2
"""
Multiplies the new entries that are expected to get ahead of a request that waits for the end of a replay.

The factor is more than 1, because waiting requests are then admitted only gradually, and further entries overtake them.
"""


class Backlog:
    """
    Tracks whether this server keeps up with the log.

    It sets `LocalServer.is_replaying`, `is_new`, `is_catching_up`, `lag_s` and `urgent_range_s`.

    Progress is measured in rounds, as a leader does for a new server (thesis §4.2.1). A round ends when the server has
    applied all entries that were committed when the round began.

    :ivar is_behind: whether the previous or the current round has exceeded the time limit. See `BEHIND_S`.
    """

    def __init__(self, server: LocalServer, state: State, applier: Applier) -> None:
        self.is_behind = False
        self._has_caught_up = False
        self._server = server
        self._state = state
        self._applier = applier
        self._limit_s = max(BEHIND_S, 3 * server.settings.max_election_timeout / 1000)
        self._origin = 0
        self._round = Lag()
        """
        Holds the one committed entry that this server must apply to finish the current catch-up round; empty while
        there is no leader.
        """
        self._began_at = 0.0
        self._began_index = 0
        """The applied index when this server last found a leader."""
        self._last_round_s = math.inf
        self._lags: deque[tuple[float, int]] = deque(maxlen=FORECAST_S + 1)
        """Samples of (time, number of unapplied entries), taken once per second during a replay."""
        self._applied_index, self._progress_at = 0, math.inf
        """The applied index, and since when committed entries have been waiting without any being applied."""
        self._longest_pause_s = 0.0
        """The longest such wait that has ended since this server fell behind."""
        self._work: deque[tuple[int, float]] = deque(maxlen=5)
        """Samples of (applied index, `Applier.total_s`), one per second of commands while this server is behind."""
        self._spans: deque[tuple[int, float]] = deque(maxlen=MAX_SPANS + 1)
        """Samples of (applied index, time) during a replay. Unlike `_work`, they include the time between commands."""

    def start(self, raft: Raft) -> None:
        self._began_at = self._server.clock.seconds()
        self._server.is_replaying = not raft.is_restored or raft.log.has_commands()
        self._server.is_new = raft.log.last_index == 0

    def tick(self, raft: Raft, now: float) -> None:
        server = self._server
        if self._state.origin != self._origin:
            # A snapshot has replaced the state. The entries after it are still to be applied.
            self._origin = self._state.origin
            self._last_round_s = math.inf
            self._round.clear()
            server.is_replaying = True
            self._lags.clear()
            self._work.clear()
            self._spans.clear()
        if server.is_replaying:
            self._measure_lag(raft, now)
        if raft.role.leader_id is None or not raft.is_restored:
            self._round.clear()
            if not self._has_caught_up:
                self._began_at = now
        elif not self._round:
            self._round.append(Target(known_commit_index(raft), self._began_at))
            self._began_index = raft.applied_index
        if server.pauses_to_compare:
            self._began_at = now
        round_s = now - self._began_at
        self.is_behind |= round_s >= self._limit_s
        server.is_replaying |= self.is_behind and not self._has_caught_up
        # Until it has committed an entry of its own term, a new leader doesn't know how much is committed.
        if raft.has_applied_own_term and self._round.advance(raft.applied_index):
            self.is_behind = round_s >= self._limit_s
            # Also end the replay if the rounds aren't getting shorter. The server is then slow or overloaded, which is
            # a different problem with different remedies.
            if not self.is_behind or round_s >= self._last_round_s:
                server.is_replaying = False
                self._has_caught_up = True
            self._began_at = now
            self._last_round_s = round_s
            self._round.append(Target(known_commit_index(raft), now))
        server.is_catching_up = self._last_round_s == math.inf
        server.is_new &= server.is_catching_up
        server.urgent_range_s = NO_RANGE
        # Unlike `is_behind`, this doesn't depend on the election timeout, because requests' deadlines don't.
        if (round_s >= BEHIND_S or self._last_round_s >= BEHIND_S) and server.may_answer and not raft.is_outside:
            server.lag_s = self._estimate_lag_s(raft, now)
            if server.is_replaying or server.is_catching_up:
                self._estimate_replay(raft, now)
        else:
            server.lag_s = self._longest_pause_s = 0.0
            self._work.clear()
            self._spans.clear()
            if raft.applied_index != self._applied_index or self._began_at == now:
                self._applied_index, self._progress_at = raft.applied_index, now

    def _estimate_lag_s(self, raft: Raft, now: float) -> float:
        """
        Return the value for `LocalServer.lag_s`, assuming that the waiting entries cost as much as recent ones.

        A server needs about `BEHIND_S` to notice that it is behind. So the first few commands may have an unknown
        outcome, as may those that it barely fails to answer in time, or those under load when a steady replay suddenly
        becomes much slower.
        """
        applied_index, total_s = raft.applied_index, self._applier.total_s
        count = max(0, known_commit_index(raft) - applied_index)
        if applied_index != self._applied_index or not count:
            self._longest_pause_s = max(self._longest_pause_s, now - self._progress_at)
            self._applied_index, self._progress_at = applied_index, now
        if not self._work or total_s >= self._work[-1][1] + 1:
            self._work.append((applied_index, total_s))
        if now - self._progress_at >= max(BEHIND_S, 2 * self._longest_pause_s):
            # The disk is hung or full, or a snapshot is arriving. A merely slow disk has had such pauses before.
            return math.inf
        first_index, first_s = self._work[0]
        return count * (total_s - first_s) / max(1, applied_index - first_index)

    def _estimate_replay(self, raft: Raft, now: float) -> None:
        """Refine `LocalServer.lag_s` with the latest speed of a replay, and set `urgent_range_s`."""
        server, spans = self._server, self._spans
        if not self._round or raft.applied_index == self._began_index:
            spans.clear()  # Waiting for a leader or for its first entries says nothing about the speed.
        elif not spans or now >= spans[-1][1] + SPAN_S:
            spans.append((raft.applied_index, now))
        speeds = [(last - first) / (ended - began) for (first, began), (last, ended) in pairwise(spans)]
        if len(speeds) < MIN_SPANS:
            return
        commit_index = known_commit_index(raft)
        count = commit_index - raft.applied_index
        speed = max(1, spans[-1][0] - spans[0][0]) / (spans[-1][1] - spans[0][1])
        # A longer average would hide for seconds that the replay has passed from cheap commands to expensive ones.
        server.lag_s = max(server.lag_s, count / speed)
        least_speed = min(speeds[-1], speed - SPREAD_FACTOR * (max(speeds) - min(speeds)) / math.sqrt(len(speeds)))
        # The number of new entries for each one that this server has applied.
        load = min(1.0, (commit_index - self._round[0].index) / max(1, raft.applied_index - self._began_index))
        if least_speed > 0:
            server.urgent_range_s = count / least_speed, count / speed * (1 + LOAD_FACTOR * load)

    def _measure_lag(self, raft: Raft, now: float) -> None:
        if raft.leader_id is None or not raft.is_restored:
            self._lags.clear()
        elif not self._lags or now >= self._lags[-1][0] + 1:
            self._lags.append((now, max(known_commit_index(raft), raft.log.last_index) - raft.applied_index))

    def forecast(self) -> str:
        """Return a sentence that estimates the remaining replay time, with a leading space; empty if still unknown."""
        if len(self._lags) < 2:
            return ""
        began_at, first_lag = self._lags[0]
        ended_at, lag = self._lags[-1]
        if lag >= first_lag:
            return " It isn't catching up with the leader."
        return f" Catching up will take about {math.ceil(lag * (ended_at - began_at) / (first_lag - lag))} s."

    def reasons(self, raft: Raft) -> Iterator[Reason]:
        """
        Yield a health problem if committed entries wait too long to be applied. Brief waits are normal under load.
        """
        # A replay and a slow disk are reported separately, and don't indicate slow commands.
        count = min(raft.commit_index, raft.log.durable_index) - raft.applied_index
        if self.is_behind and count > 0 and not (self._server.is_replaying or self._server.pauses_to_compare):
            sentence = (
                f"The state machine is behind: committed entries wait over {self._limit_s:g} s to be applied. "
                f"It has applied {raft.applied_index} of {raft.commit_index}."
            )
            yield Reason(reason_codes.SLOW_MACHINE, sentence, grace_s=USUAL_WAIT_S)


def misses_entries(raft: Raft) -> bool:
    """Return whether the leader has committed entries that this follower hasn't received, as before a snapshot."""
    return raft.commit_index < known_commit_index(raft)


def known_commit_index(raft: Raft) -> int:
    """Return the highest commit index that this server has heard of. It may be beyond the end of the local log."""
    return max(raft.commit_index, raft.role.leader_commit if isinstance(raft.role, Follower) else 0)
