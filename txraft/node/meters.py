"""What a server counts while it works. `txraft.monitoring` reads it. Each batch is counted once, not each command."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from txraft.errors import OutcomeUnknown
from txraft.util.histogram import Histogram


class Meters:
    """
    Counts since the start of a server. A leader also counts the commands that other servers pass on to it.

    :ivar seconds: the server's clock.
    :ivar syncs: the time of each sync of the log store; None if the store doesn't measure it.
    :ivar applied: proposals that got their result, by the time since the first one of their batch arrived.
    :ivar refused: proposals for which nothing was done.
    :ivar unknown: proposals that failed with `OutcomeUnknown`.
    :ivar reads: answered reads, by the time since the end of the turn in which they arrived.
    :ivar queued_s: while the queue of a busy server submits requests, how long they have waited there; else 0.
        `applied` and `reads` add this time.
    :ivar reads_confirmed: how often this server has confirmed reads as the leader, by a round or by its lease.
    :ivar applying: the time that the state machine took for each batch. `commands_run` counts their commands.
    :ivar querying_s: the total time of the queries of linearizable reads. `queries_run` counts them.
    :ivar busy_share: the share of the last seconds, from 0 to 1, in which the state machine ran. `Monitor` sets it.
    :ivar campaigns: elections in which this server was a candidate. Pre-votes don't count.
    :ivar leader_changes: terms in which this server has known a leader.
    :ivar count_clients: returns how many clients are connected. The service for clients sets it.
    :ivar of_plugin: the numbers that the plugin counts, by name. See `Host.metrics`.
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
