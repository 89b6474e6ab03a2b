"""
What a leader knows about a peer's log, and how much it may send before the peer answers.

The states are those of etcd's raft. Sources: Raft paper §5.3; thesis §10.2.2 (pipelining).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from txraft.core.liveness import Silence
from txraft.core.messages import Readiness

DEFAULT_PRIORITY = 1


class ReplicationState(Enum):
    """How a leader replicates to one peer."""

    PROBE = "probe"
    """The leader doesn't know yet where the logs agree. It sends one request and waits for the answer."""
    REPLICATE = "replicate"
    """The logs agree. The leader sends entries without waiting for answers, up to `max_inflight_bytes`."""
    SNAPSHOT = "snapshot"
    """The next entry was compacted. The peer gets a snapshot, and only heartbeats until it has it."""


# An attribute of an Enum costs as much as a call.
PROBE = ReplicationState.PROBE
REPLICATE = ReplicationState.REPLICATE


@dataclass(slots=True, eq=False)
class Progress:
    """
    What a leader knows about one peer's log, like etcd's `Progress`. Paper, Figure 2: matchIndex and nextIndex.

    The peer has all entries up to `match_index` on disk. `match_index` never decreases. `next_index` is the next entry
    to send, and always greater than `match_index`.
    """

    next_index: int
    first_round: int = 0
    """
    The first `ReadQueue.round` that this peer was sent. Earlier answers don't count: they may be from before the
    peer was removed, and its disk may be empty now.
    """
    match_index: int = 0
    state: ReplicationState = PROBE
    confirmed_round: int = 0
    """The newest round of `ReadQueue` that the peer has confirmed."""
    told_commit: int = 0
    """The commit index in the last message to the peer."""
    accepts_late_commits: bool = False
    """See `Hints.accepts_late_commits`, by the peer's last answer."""
    has_answered: bool = False
    """Whether the peer has answered in this term. If so, the term is durable there."""
    lacks_space: bool = False
    """Whether the peer would refuse commands if it led, by its last answer."""
    apply_ns: int = 0
    """How long the peer's state machine needs for a command, by its last answer; 0 if unknown."""
    readiness: int = Readiness.UNKNOWN
    """Whether the peer could take over, by its last answer."""
    priority: int = DEFAULT_PRIORITY
    """The peer's priority as a successor, by its last answer; the default if the peer doesn't say."""
    silent_ticks: int = 0
    """The timer since the peer's last bytes, or since the leadership began. See `Liveness.counts`."""
    silence: Silence = field(default_factory=Silence)
    stalled_ticks: int = 0
    """Ticks since `match_index` last grew; 0 while the peer has the whole log."""
    lost_snapshots: int = 0
    """Failed attempts to send a snapshot since the last one that arrived."""
    probe_age_ticks: int | None = None
    """In PROBE: ticks since the unanswered request was sent; None if there is none."""
    is_probing_silence: bool = False
    """In PROBE: the last request got no answer. Until one does, requests carry no entries."""
    in_flight_bytes: int = 0
    _in_flight: deque[tuple[int, int]] = field(default_factory=deque)

    def heard(self, round_: int) -> None:
        """Reset the peer's idle timer, since it has answered. The answer confirms the ReadIndex round `round_`."""
        self.has_answered = True
        self.silent_ticks = 0
        self.confirmed_round = max(self.confirmed_round, round_)

    def delayed(self) -> None:
        """
        Keep the peer from counting as silent or stalled while a long message, to it or from it, occupies the link.
        """
        self.stalled_ticks = max(0, self.stalled_ticks - self.silent_ticks)
        self.silent_ticks = 0

    def matched(self, match_index: int, is_accepted: bool) -> bool:
        """
        Record that the peer has all entries up to `match_index` on disk. Return whether `match_index` grew.

        Only an accepted request ends the state PROBE, since more refusals may follow the one that began that state.
        """
        is_news = match_index > self.match_index
        if is_news:
            self.stalled_ticks = 0
        self.match_index = max(self.match_index, match_index)
        self.next_index = max(self.next_index, self.match_index + 1)
        while self._in_flight and self._in_flight[0][0] <= self.match_index:
            self.in_flight_bytes -= self._in_flight.popleft()[1]
        if is_accepted and self.state is PROBE and match_index >= self.next_index - 1:
            self._enter(REPLICATE)
        return is_news

    def begin_snapshot(self) -> None:
        """Wait for a snapshot to arrive, since the next entry was compacted."""
        self._enter(ReplicationState.SNAPSHOT)

    def end_snapshot(self) -> None:
        """Probe again, since the snapshot has arrived or was given up."""
        self._enter(PROBE)

    def tick(self, retry_ticks: int, last_index: int) -> None:
        """Count a tick. A probe without an answer after `retry_ticks` may be repeated."""
        self.silent_ticks += 1
        self.stalled_ticks = self.stalled_ticks + 1 if self.match_index < last_index else 0
        if self.probe_age_ticks is not None:
            self.probe_age_ticks += 1
            if self.probe_age_ticks >= retry_ticks:
                self.probe_age_ticks = None
                self.is_probing_silence = True

    def may_send(self, last_index: int, max_inflight_bytes: int) -> bool:
        """Return whether to send now: a probe, or entries. The leader's log ends at `last_index`."""
        if self.state is REPLICATE:
            return self.next_index <= last_index and self.in_flight_bytes < max_inflight_bytes
        return self.state is PROBE and self.probe_age_ticks is None

    def sent(self, last_index: int, size: int) -> None:
        """
        Record an AppendEntries as in flight, with `size` bytes of entries up to `last_index`. A heartbeat has none.
        """
        if self.state is PROBE:
            self.probe_age_ticks = 0
        elif self.state is REPLICATE and last_index >= self.next_index:
            self.next_index = last_index + 1
            self._in_flight.append((last_index, size))
            self.in_flight_bytes += size

    def refused(self, prev_log_index: int, agree_index: int) -> None:
        """
        Lower `next_index` and probe again, since the peer lacks the entry at `prev_log_index`. The logs agree at most
        up to `agree_index`.

        A late refusal of an older request changes nothing.
        """
        if prev_log_index <= self.match_index or self.state is ReplicationState.SNAPSHOT:
            return
        if self.state is PROBE and prev_log_index != self.next_index - 1:
            return
        self._enter(PROBE)
        self.next_index = max(self.match_index, min(agree_index, prev_log_index - 1)) + 1

    def _enter(self, state: ReplicationState) -> None:
        self.state = state
        self.probe_age_ticks = None
        self.is_probing_silence = False
        self._in_flight.clear()
        self.in_flight_bytes = 0
