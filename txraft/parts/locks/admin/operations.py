"""
Operations on the `Locks` parts of a server's machine.

Any server can handle them, not only the leader. The requests are idempotent, so they need no session.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from txraft.admin.operations.operations import Operations
from txraft.admin.problems import NotFound
from txraft.parts.admin.local import MAX_MEASURED, LocalParts, builtin_method, unix_time
from txraft.parts.locks.admin import answers

if TYPE_CHECKING:
    from prometheus_client.core import Metric


class LockOperations:
    """Gives operators access to one server's locks. The coroutine fails like `Host.propose`, or with `BadRequest`."""

    def __init__(self, operations: Operations) -> None:
        self._host, self._parts = operations.host, operations.feature(LocalParts)

    async def lock(self, action: str, part: str | None = None, cluster_id: str | None = None, **fields: Any) -> object:
        """
        Handle a lock request; see `LockRequests.lock`.

        The response also includes what the caller needs to fail over to another server: the members' `admin_addresses`,
        and the `cluster_id`.

        :param cluster_id: the id from an earlier response. If given, it must match, since an address such as 127.0.0.1
            may lead to a different cluster.
        """
        if cluster_id not in (None, self._host.status().cluster_id):
            raise NotFound(f"this server isn't part of the cluster {cluster_id}")
        self._parts.require("Locks")
        from txraft.parts.locks.admin.requests import LockRequests

        answer = await LockRequests(self._parts).lock(action, part, **fields)
        status = self._host.status()
        addresses = [member.admin_address for member in status.members if member.admin_address]
        return {**answer, **answers.LockAnswer(cluster_id=status.cluster_id, admin_addresses=addresses)}

    def metrics(self) -> list[Metric]:
        """Return the metrics of the locks, and of the runs of `once`."""
        from prometheus_client.core import GaugeMetricFamily

        held = GaugeMetricFamily("txraft_locks", "Locks that are held.", labels=["part"])
        parts = self._parts.find("Locks")
        for path, part in parts.items():
            held.add_metric([path], part.size())
        return [held, *_run_metrics(parts)]


def lock_rows(path: str, locks: Any, limit: int) -> list[answers.Lock]:
    """Return up to `limit` locks of the part `locks`, which is at `path`."""
    return [
        answers.Lock(
            part=path,
            name=lock.name,
            count=lock.count,
            held=lock.held,
            waiting=lock.waiting,
            holders=[
                answers.Holder(owner=each.owner, token=each.token, since_s=unix_time(each.since))
                for each in lock.holders
            ],
        )
        for lock in locks.overview(limit)
    ]


def run_rows(path: str, locks: Any, limit: int) -> list[answers.Run]:
    """Return the last runs of up to `limit` names of `once`, like `lock_rows`."""
    return [
        answers.Run(
            part=path,
            name=run.name,
            owner=run.owner,
            status=run.status,
            period_s=run.period.total_seconds(),
            started_s=run.started.timestamp(),
            ended_s=unix_time(run.ended),
            succeeded_s=unix_time(run.succeeded),
            is_running=run.ended is None and any(each.owner == run.owner for each in locks.holders(run.name)),
        )
        for run in builtin_method(locks, "last_runs")(limit)
    ]


def _run_metrics(parts: dict[str, Any]) -> list[Metric]:
    from prometheus_client.core import GaugeMetricFamily

    def gauge(name: str, text: str, *more: str) -> GaugeMetricFamily:
        return GaugeMetricFamily(f"txraft_once_{name}", text, labels=["part", "name", *more])

    started = gauge("started_timestamp_seconds", "When the last run of a --once-per name began, and where.", "host")
    succeeded = gauge("succeeded_timestamp_seconds", "When the last run with exit status 0 ended; 0 if none did.")
    duration = gauge("duration_seconds", "How long the last run took. Missing until it has ended.")
    status = gauge("exit_status", "The exit status of the last run. Missing until it has ended.")
    for path, part in parts.items():
        for run in run_rows(path, part, MAX_MEASURED):
            labels = [path, run["name"]]
            # Use only the host name: with the process id, each run would start a new time series.
            started.add_metric([*labels, run["owner"].partition(":")[0]], run["started_s"])
            succeeded.add_metric(labels, run["succeeded_s"] or 0)
            if run["ended_s"] is not None and run["status"] is not None:
                duration.add_metric(labels, run["ended_s"] - run["started_s"])
                status.add_metric(labels, run["status"])
    return [started, succeeded, duration, status]
