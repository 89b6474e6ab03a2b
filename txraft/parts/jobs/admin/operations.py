"""
Operations on the `Jobs` parts of a server's machine.

Any server can handle them, not only the leader. The requests don't use sessions. All but `put` and `cancel` are
idempotent.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from txraft.admin.http.schema import MAX_ROWS
from txraft.admin.operations.operations import Operations
from txraft.admin.problems import BadRequest
from txraft.parts.admin.choice import choose_parts
from txraft.parts.admin.local import MAX_MEASURED, LocalParts, builtin_method, has_more, rows_to_ask_for
from txraft.parts.jobs.admin import answers

if TYPE_CHECKING:
    from prometheus_client.core import Metric

    from txraft.parts.jobs.admin.requests import JobRequests


class JobOperations:
    """Gives operators access to one server's jobs. The coroutines fail like `Host.propose`, or with `BadRequest`."""

    def __init__(self, operations: Operations) -> None:
        self._host, self._parts = operations.host, operations.feature(LocalParts)
        self._machine: Any = operations.node.machine

    def queues(self, path: str, jobs: Any, limit: int) -> list[answers.Queue]:
        """Return up to `limit` queues of the part `jobs`, which is at `path`."""
        with self._machine.in_present():
            queues = jobs.overview(limit)
        return [
            answers.Queue(
                part=path,
                name=queue.name,
                waiting=queue.waiting,
                ready=queue.ready,
                running=queue.running,
                failed=queue.failed,
                is_ready_capped=queue.waiting > queue.ready >= MAX_ROWS,
                due_s=_due_s(queue.due),
            )
            for queue in queues
        ]

    def metrics(self) -> list[Metric]:
        """Return the metrics of the queues."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        labels = ["part", "queue"]
        sizes = GaugeMetricFamily("txraft_queue_jobs", "Jobs in a queue, by state.", labels=[*labels, "state"])
        late = GaugeMetricFamily("txraft_queue_overdue_seconds", "How long the first job has been due.", labels=labels)
        totals = CounterMetricFamily("txraft_jobs_total", "Jobs put, finished and failed.", labels=["part", "event"])
        for path, jobs in self._parts.find("Jobs").items():
            for row in self.queues(path, jobs, MAX_MEASURED):
                late.add_metric([path, row["name"]], max(0, -(row["due_s"] or 0)))
                for state in ("waiting", "running", "failed"):
                    sizes.add_metric([path, row["name"], state], row[state])
            for event in ("put", "finished", "failed"):
                totals.add_metric([path, event], getattr(jobs.totals(), event))
        return [sizes, late, totals]

    async def listing(
        self,
        state: str,
        part: str | None = None,
        queue: str | None = None,
        after: int = 0,
        count: int = 50,
        payloads: bool = False,
    ) -> answers.ListedJobs | answers.FailedJobs:
        """
        Return up to `count` jobs in the given state, ordered by part and id. Failed jobs are ordered by part, queue and
        id.

        :param state: "waiting", "running" or "failed".
        :param payloads: whether to include user data: payloads, keys and errors.
        """
        if not self._parts.find("Jobs"):
            return answers.ListedJobs(jobs=[], is_cut=False)
        if state == "failed":
            found, is_cut = _first_jobs(await self._failing(part, queue), state, after, count)
            return answers.FailedJobs(jobs=[_failed_job(path, job, payloads) for path, job in found], is_cut=is_cut)
        places = [(path, queue, jobs) for path, jobs in (await self._current_jobs(part)).items()]
        with self._machine.in_present():
            found, is_cut = _first_jobs(places, state, after, count)
        return answers.ListedJobs(jobs=[self._job(path, job, payloads) for path, job in found], is_cut=is_cut)

    def _job(self, path: str, job: Any, payloads: bool) -> answers.ListedJob:
        row = answers.ListedJob(
            part=path,
            queue=job.queue,
            id=job.id,
            attempt=job.attempt,
            attempts=job.attempts,
            worker=job.worker,
            due_s=_due_s(job.due),
        )
        if payloads:
            row["payload"], row["key"] = job.payload, job.key
        return row

    async def put(self, **fields: Any) -> answers.Queued:
        """Queue a job. See `JobRequests.put`."""
        return await self._requests().put(**fields)

    async def cancel(
        self, ids: Sequence[int] = (), key: str | None = None, queue: str | None = None, part: str | None = None
    ) -> answers.Settled:
        """Delete waiting jobs."""
        if bool(ids) == (key is not None) or (ids and queue is not None):
            raise BadRequest("send either ids, or a key; queue is only for a key")
        requests = self._requests()
        path = requests.path_of(part)
        if key is None:
            return await self._each(path, "cancel", ids)
        return answers.Settled(count=int(await requests.call(path, "cancel", None, key, queue or "")), skipped=[])

    async def settle(
        self,
        action: str,
        ids: Sequence[int] = (),
        all: bool = False,
        part: str | None = None,
        queue: str | None = None,
        force: bool = False,
    ) -> answers.Settled:
        """
        Retry or drop failed jobs.

        :param action: "retry" or "drop".
        :param force: also drop jobs that are waiting or running.
        """
        if bool(ids) == all or (ids and queue is not None) or (all and force):
            raise BadRequest("send either ids, or all=true; queue is only for all=true, and force only for ids")
        requests = self._requests()
        if force:
            # Don't infer the part from the ids: these jobs may have just finished in the part that the caller means,
            # and another part may have jobs with the same ids.
            return await self._each(requests.path_of(part), action, ids, True)
        failing = await self._failing(part, queue)
        if all:
            counts = await requests.call_each(f"{action}_all", [(path, [name]) for path, name, _ in failing])
            return answers.Settled(count=sum(counts), skipped=[])
        paths = [*dict.fromkeys(path for path, _, _ in failing)] if part is None else [part]
        if len(paths) > 1:
            raise BadRequest(
                f"{' and '.join(paths)} have failed jobs, and each part has its own job ids; choose one with --part"
            )
        if not paths:
            return answers.Settled(count=0, skipped=[*dict.fromkeys(ids)])
        return await self._each(paths[0], action, ids)

    async def _each(self, path: str, command: str, ids: Sequence[int], *more: object) -> answers.Settled:
        ids = [*dict.fromkeys(ids)]
        done = await self._requests().call_each(command, [(path, [each, *more]) for each in ids])
        skipped = [each for each, is_done in zip(ids, done, strict=True) if not is_done]
        return answers.Settled(count=sum(done), skipped=skipped)

    async def _failing(self, part: str | None, queue: str | None) -> list[tuple[str, str, Any]]:
        """
        Return (part path, queue name, part) for each queue that has failed jobs.

        `part` and `queue` restrict the search; None means all.
        """
        parts = await self._current_jobs(part)
        return [(path, name, jobs) for path, jobs in parts.items() for name in jobs._txraft_failing(queue)]

    async def _current_jobs(self, part: str | None) -> dict[str, Any]:
        """
        Wait until every acknowledged write is applied, and return the `Jobs` part `part` (or all if None), by path.
        """
        paths = choose_parts("Jobs", [*self._parts.find("Jobs")], part)
        await self._host.read_many(())
        return {path: jobs for path, jobs in self._parts.find("Jobs").items() if path in paths}

    def _requests(self) -> JobRequests:
        """Return the requests for this server's machine. :raises BadRequest: it has no `Jobs` part."""
        self._parts.require("Jobs")
        from txraft.parts.jobs.admin.requests import JobRequests

        return JobRequests(self._parts)


def _due_s(due: timedelta | None) -> float | None:
    return None if due is None else round(due.total_seconds(), 3)


def _first_jobs(
    places: Sequence[tuple[str, str | None, Any]], state: str, after: int, count: int
) -> tuple[list[tuple[str, Any]], bool]:
    """
    Return up to `count` jobs as (part path, job) pairs, and whether there may be more.

    `places` lists the queues to search, as (part path, queue name, part).
    """
    rows: list[tuple[str, Any]] = []
    for path, queue, jobs in places:
        rows += [
            (path, job) for job in builtin_method(jobs, "listing")(queue, state, rows_to_ask_for(count, rows), after)
        ]
        if len(rows) > count:
            break
    return rows[:count], has_more(count, rows)


def _failed_job(path: str, job: Any, payloads: bool) -> answers.FailedJob:
    row = answers.FailedJob(part=path, queue=job.queue, id=job.id, attempts=job.attempt, time_s=job.time.timestamp())
    if payloads:
        row["payload"], row["error"] = job.payload, job.error
    return row
