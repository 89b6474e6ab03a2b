"""A server's runtime counters and histograms, which `txraft.monitoring` reads. They are updated once per batch."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from txraft.errors import OutcomeUnknown
from txraft.util.histogram import Histogram


class Meters:
    """
    Metrics since the server started. A leader also counts the commands that other servers forward to it.

    :ivar seconds: the server's clock.
    :ivar syncs: the duration of each sync of the log store; None if the store doesn't measure it.
    :ivar applied: the latency of proposals that got their result, from the arrival of the first one in their batch.
    :ivar refused: the number of proposals that were refused without any effect.
    :ivar unknown: the number of proposals that failed with `OutcomeUnknown`.
    :ivar reads: the latency of answered reads, from the end of the reactor turn in which they arrived.
    :ivar queued_s: while the admission queue is submitting requests, how long they waited in it; else 0. This time is
        added to the latencies in `applied` and `reads`.
    :ivar reads_confirmed: how often this server has confirmed reads as the leader, by a quorum round or by its lease.
    :ivar applying: the time that the state machine took for each batch. `commands_run` counts their commands.
    :ivar querying_s: the total time spent on the queries of linearizable reads. `queries_run` counts them.
    :ivar busy_share: the fraction of the last few seconds, from 0 to 1, in which the state machine was running.
        `Monitor` sets it.
    :ivar campaigns: the number of elections in which this server was a candidate. Pre-votes don't count.
    :ivar leader_changes: the number of terms in which this server has known a leader.
    :ivar count_clients: returns how many clients are connected. The client service sets it.
    :ivar of_plugin: the plugin's own metrics, by name. See `Host.metrics`.
    """

    def __init__(self, seconds: Callable[[], float] = float, syncs: Histogram | None = None) -> None:
        self.seconds = seconds
        self.syncs = syncs
        self.applied = Histogram()
        self.refused = 0
        self.unknown = 0
        self.reads = Histogram()
        self.queued_s = 0.0
        self.reads_refused = 0
        self.reads_confirmed = 0
        self.applying = Histogram()
        self.commands_run = 0
        self.querying_s = 0.0
        self.queries_run = 0
        self.busy_share = 0.0
        self.campaigns = 0
        self.leader_changes = 0
        self.count_clients: Callable[[], int] | None = None
        self.of_plugin: dict[str, float] = defaultdict(int)
        self._campaign_term = 0
        self._led_term = 0

    def proposals_failed(self, error: Exception, count: int) -> None:
        """Count proposals that fail with `error`."""
        if isinstance(error, OutcomeUnknown):
            self.unknown += count
        else:
            self.refused += count

    def count_term(self, term: int, is_candidate: bool, has_leader: bool) -> None:
        """Update the counters of campaigns and of leader changes, each at most once for a term."""
        if is_candidate and term > self._campaign_term:
            self._campaign_term = term
            self.campaigns += 1
        if has_leader and term > self._led_term:
            self._led_term = term
            self.leader_changes += 1
