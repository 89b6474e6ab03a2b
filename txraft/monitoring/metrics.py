"""
The Prometheus metrics of one server. docs/metrics.md lists them, and `alerts.yml` has alerting rules for them.

They are computed at each scrape, from the status and from `Meters`. Each server has its own registry, so that a program
can run several servers and also have its own metrics.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import accumulate
from typing import Any

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.utils import floatToGoString
from twisted.logger import Logger

from txraft import __version__
from txraft.monitoring.health import Health
from txraft.monitoring.timers import failing_timers
from txraft.monitoring.verdict import STATES
from txraft.node import NodeStatus
from txraft.node.diagnosis.machine_status import DIFFERS, EQUAL, NOT_CHECKED
from txraft.node.meters import Meters
from txraft.util.histogram import BOUNDS_S, Histogram

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

ROLES = ("leader", "follower", "pre-candidate", "candidate", "passive", "removed", "stopped", "failed")

_NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")


class Metrics:
    """Collects the metrics of one server."""

    content_type = CONTENT_TYPE
    _log = Logger()

    def __init__(self, health: Health, certificate_end_s: Callable[[], float] | None = None) -> None:
        """:param certificate_end_s: returns when the certificate expires, in seconds since 1970. None without TLS."""
        self._health = health
        self._certificate_end_s = certificate_end_s
        self._has_logged = False
        self.registry = CollectorRegistry()
        self.registry.register(self)
        ProcessCollector(registry=self.registry)

    def render(self) -> bytes:
        """Return all metrics, as `CONTENT_TYPE`."""
        return generate_latest(self.registry)

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics. `prometheus_client` calls this at each scrape."""
        node = self._health.node
        status = node.status()
        yield from self._of_verdict(status)
        yield from _of_raft(status, node.meters)
        yield from _of_requests(status, node.meters)
        yield _counter("busy_seconds_total", "Time spent on commands and queries.", node.inspector.busy_s())
        yield _gauge(
            "requests_queued",
            "Requests from this server's clients that are queued and not yet in the log.",
            status.queued,
        )
        given_up = node.inspector.requests_given_up()
        yield _counter(
            "requests_given_up_total", "Requests that callers abandoned after waiting in the queue.", given_up
        )
        by_lease = node.raft.lease_reads if node.raft else 0
        kinds = {"lease": by_lease, "majority": node.meters.reads_confirmed - by_lease}
        text = (
            "Reads that this server has confirmed as the leader, by lease or by majority. Reads that arrive together "
            "count once."
        )
        yield _labelled(CounterMetricFamily, "read_confirmations_total", text, "by", kinds)
        keys, size = node.inspector.idempotency_usage()
        yield _gauge("idempotency_keys", "The most idempotency keys that one user has.", keys)
        yield _gauge("idempotency_bytes", "The most memory that one user's idempotency keys take.", size)
        yield from _of_disk(status, node.meters.syncs)
        yield from _of_peers(status)
        yield from _of_comparison(status)
        if self._certificate_end_s is not None:
            end_s = self._certificate_end_s()
            yield _gauge("certificate_expiry_timestamp_seconds", "When this server's certificate expires.", end_s)
        text = "1 for each timer method that is failing. Only on the leader."
        yield _labelled(GaugeMetricFamily, "timer_failed", text, "method", dict.fromkeys(failing_timers(node), 1))
        yield from self._of_machine(node.machine, node.meters.of_plugin)

    def _of_verdict(self, status: NodeStatus) -> Iterator[Metric]:
        labels = ["server_id", "cluster_id", "version"]
        info = GaugeMetricFamily("txraft_info", "Always 1. The labels say who this server is.", labels=labels)
        info.add_metric([status.server_id, status.cluster_id, __version__], 1)
        yield info
        verdict = self._health.look().verdict
        yield _one_of(
            "verdict",
            "1 for the cluster's current state as this server sees it, 0 for the other states.",
            "state",
            STATES,
            verdict.state,
        )
        survived = verdict.failures_survived
        yield _gauge("failures_survived", "How many more voters may fail. Negative without a majority.", survived)
        about = {(each.code, server_id): 1 for each in verdict.problems for server_id in each.server_ids}
        problems = GaugeMetricFamily("txraft_problem", "1 for each reason of the verdict.", labels=["code", "server"])
        for key, value in about.items():
            problems.add_metric(key, value)
        yield problems
        yield _gauge("ready", "1 if this server can serve clients.", not self._health.ready())

    def _of_machine(self, machine: Any, of_plugin: Mapping[str, float]) -> Iterator[Metric]:
        """
        Yield the plugin's metrics and those from the state machine's `metrics` method.

        After an error in either group, both groups are omitted, but the server's own metrics are unaffected.
        """
        has_metrics = callable(getattr(machine, "metrics", None))
        if not has_metrics and not of_plugin:
            return
        try:
            found = [*_named("machine", machine.metrics() if has_metrics else {}), *_named("plugin", of_plugin)]
            has_failed = False
        except Exception:
            found, has_failed = [], True
            if not self._has_logged:
                self._log.failure("the state machine's metrics are left out")
        self._has_logged = has_failed
        yield from found
        yield _gauge("metrics_of_machine_failed", "1 if the state machine's metrics couldn't be collected.", has_failed)


def _named(owner: str, values: Mapping[str, float]) -> Iterator[Metric]:
    """
    Yield a metric `txraft_<owner>_<name>` for each value: a counter if the name ends in `_total`, or else a gauge.

    :raises ValueError: a name isn't a valid metric name, or a value isn't a number.
    """
    families = Counter(name.removesuffix("_total") for name in values)
    for name, value in values.items():
        if not _NAME.fullmatch(name) or families[name.removesuffix("_total")] > 1:
            raise ValueError(
                f"{name!r} can't name a metric; use letters, digits and _, and don't define both x and x_total"
            )
        if not isinstance(value, int | float):
            raise ValueError(f"the metric {name} is {type(value).__name__}; use int or float")
        make = _counter if name.endswith("_total") else _gauge
        yield make(f"{owner}_{name}", f"The {owner}'s {name}.", value)


def _of_raft(status: NodeStatus, meters: Meters) -> Iterator[Metric]:
    yield _one_of("role", "1 for this server's role.", "role", ROLES, status.role)
    yield _gauge("has_leader", "1 if this server knows a leader.", status.leader_id is not None)
    yield _gauge("term", "The current term.", status.term)
    yield _gauge("last_index", "The last entry of the log.", status.last_index)
    yield _gauge("commit_index", "The last entry that is known to be committed.", status.commit_index)
    yield _gauge("applied_index", "The last entry that the state machine has applied.", status.applied_index)
    yield _counter("elections_total", "Elections in which this server was a candidate.", meters.campaigns)
    yield _counter("leader_changes_total", "Terms in which this server has known a leader.", meters.leader_changes)


def _of_requests(status: NodeStatus, meters: Meters) -> Iterator[Metric]:
    proposals = {"applied": meters.applied.count, "refused": meters.refused, "unknown": meters.unknown}
    text = "Commands by outcome. A leader also counts those that other servers pass on to it."
    yield _labelled(CounterMetricFamily, "proposals_total", text, "outcome", proposals)
    reads = {"answered": meters.reads.count, "refused": meters.reads_refused}
    yield _labelled(CounterMetricFamily, "reads_total", "Linearizable reads by outcome.", "outcome", reads)
    yield _histogram("proposal_duration_seconds", "From a command's arrival to its result.", meters.applied)
    yield _histogram("read_duration_seconds", "From a read's arrival to its answer.", meters.reads)
    yield _histogram("apply_duration_seconds", "The state machine's time for each batch.", meters.applying)
    clients = meters.count_clients() if meters.count_clients else None
    yield _gauge("clients", "Open connections of clients.", clients)
    yield _gauge("sessions", "Open sessions of clients, in the whole cluster.", status.sessions)


def _of_disk(status: NodeStatus, sync_times: Histogram | None) -> Iterator[Metric]:
    if sync_times is not None:
        yield _histogram("disk_sync_duration_seconds", "The time of each sync of the log or the vote.", sync_times)
    yield _gauge("log_bytes", "The size of the log on disk.", status.storage.log_bytes)
    snapshots = status.snapshots
    yield _gauge("snapshot_index", "The last entry of the newest snapshot; 0 if there is none.", snapshots.index)
    yield _gauge("snapshot_bytes", "The size of the newest snapshot.", snapshots.size)
    yield _gauge("snapshot_age_seconds", "The age of the newest snapshot's last entry.", snapshots.age_s)
    yield _gauge("snapshot_duration_seconds", "How long the last snapshot took.", snapshots.taking.seconds)
    yield _gauge("replay_seconds", "How long a replay of the log would take after a crash now.", snapshots.replay_s)
    counts = {"taken": snapshots.taking.taken, "sent": snapshots.sent, "received": snapshots.received}
    yield _labelled(CounterMetricFamily, "snapshots_total", "Snapshots taken, sent and received.", "action", counts)


def _of_peers(status: NodeStatus) -> Iterator[Metric]:
    peers = [member for member in status.members if member.server_id != status.server_id]
    for name, text, values in (
        ("peer_connected", "1 if the link to a peer is up.", [peer.link == "connected" for peer in peers]),
        ("peer_lag_entries", "Entries that a peer lacks. Only on the leader.", [peer.lag for peer in peers]),
        ("peer_silent_seconds", "Time since a peer answered. Only on the leader.", [peer.silent_s for peer in peers]),
    ):
        by_id = {peer.server_id: value for peer, value in zip(peers, values, strict=True)}
        yield _labelled(GaugeMetricFamily, name, text, "peer", by_id)


def _of_comparison(status: NodeStatus) -> Iterator[Metric]:
    found, results = status.comparison, (EQUAL, DIFFERS, NOT_CHECKED)
    yield _one_of(
        "comparison",
        "1 for the result of the last comparison of replicas, 0 for the other results.",
        "result",
        results,
        found.result,
    )
    yield _gauge("comparison_index", "The entry at which the replicas were last compared; 0: never.", found.index)
    yield _gauge(
        "comparison_age_seconds",
        "Time since the replicas were last compared. An idle cluster isn't compared again.",
        found.age_s,
    )


def _gauge(name: str, text: str, value: float | None) -> Metric:
    """Return a gauge. It has no sample if `value` is None."""
    return GaugeMetricFamily(f"txraft_{name}", text, None if value is None else float(value))


def _counter(name: str, text: str, value: float) -> Metric:
    return CounterMetricFamily(f"txraft_{name}", text, float(value))


def _labelled(kind: Any, name: str, text: str, label: str, values: Mapping[str, Any]) -> Metric:
    family = kind(f"txraft_{name}", text, labels=[label])
    for key, value in values.items():
        if value is not None:
            family.add_metric([key], float(value))
    assert isinstance(family, Metric)
    return family


def _one_of(name: str, text: str, label: str, choices: tuple[str, ...], chosen: str) -> Metric:
    return _labelled(GaugeMetricFamily, name, text, label, dict.fromkeys(choices, 0) | {chosen: 1})


def _histogram(name: str, text: str, histogram: Histogram) -> Metric:
    bounds = [*map(floatToGoString, BOUNDS_S), "+Inf"]
    buckets = list(zip(bounds, accumulate(histogram.counts), strict=True))
    return HistogramMetricFamily(f"txraft_{name}", text, buckets, histogram.sum_s)
