"""
Operations on the `Locks`, `Jobs` and `Schedule` parts of any state machine that has such parts.

Any server can handle them, not only the leader. The requests don't use sessions. All but `put` and `cancel` are
idempotent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from txraft.admin import answers
from txraft.admin.operations.watching import watch_at_most
from txraft.admin.problems import BadRequest, NotFound, choose_parts
from txraft.frontend import Host
from txraft.interfaces import IMachineWithParts

if TYPE_CHECKING:
    from prometheus_client.core import Metric

    from txraft.admin.part_requests import PartRequests
    from txraft.typed.json.description import MethodInfo

_Row = TypeVar("_Row", bound=answers.Row)

MAX_ROWS = 1000

MAX_WAITING = 100
"""
The maximum number of lock requests waiting on this server. Additional callers poll, to leave connections for renewals.
"""

MAX_MEASURED = 100
"""The maximum number of queues, and of `once` names, per part that get their own metrics."""

_CLASSES: dict[str, Literal["jobs", "locks", "schedule"]] = {"Jobs": "jobs", "Locks": "locks", "Schedule": "schedule"}


class Coordination:
    """Gives operators access to one server's parts. The coroutines fail like `Host.propose`, or with `BadRequest`."""

    def __init__(self, host: Host, machine: Any) -> None:
        self._host, self._machine = host, machine
        self._is_typed: bool = IMachineWithParts.providedBy(machine)

    # -- inspect

    async def overview(self, count: int = 50) -> answers.Jobs:
        """Return the machine's parts, and up to `count` each of its queues, locks, last runs and schedules."""
        kinds = {path: kind for name, kind in _CLASSES.items() for path in self._parts(name)}
        if kinds:
            await self._host.read_many(())
        cut: list[str] = []

        def first_rows(name: str, kind: str, rows_of: Callable[[str, Any, int], list[_Row]]) -> list[_Row]:
            rows: list[_Row] = []
            for path, part in self._parts(kind).items():
                rows += rows_of(path, part, _rows_to_ask_for(count, rows))
            if _is_cut(count, rows):
                cut.append(name)
            return rows[:count]

        return answers.Jobs(
            parts=kinds,
            cut=cut,
            queues=first_rows("queues", "Jobs", self._queues),
            locks=first_rows("locks", "Locks", _locks),
            runs=first_rows("runs", "Locks", _runs),
            schedules=first_rows("schedules", "Schedule", _schedules),
        )

    def _queues(self, path: str, jobs: Any, limit: int) -> list[answers.Queue]:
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
        if not self._parts("Jobs"):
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

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics of the queues, locks and `once` runs. Called by `prometheus_client`."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        if not (self._parts("Jobs") or self._parts("Locks")):
            return
        labels = ["part", "queue"]
        sizes = GaugeMetricFamily("txraft_queue_jobs", "Jobs in a queue, by state.", labels=[*labels, "state"])
        late = GaugeMetricFamily("txraft_queue_overdue_seconds", "How long the first job has been due.", labels=labels)
        totals = CounterMetricFamily("txraft_jobs_total", "Jobs put, finished and failed.", labels=["part", "event"])
        locks = GaugeMetricFamily("txraft_locks", "Locks that are held.", labels=["part"])
        for path, jobs in self._parts("Jobs").items():
            for row in self._queues(path, jobs, MAX_MEASURED):
                late.add_metric([path, row["name"]], max(0, -(row["due_s"] or 0)))
                for state in ("waiting", "running", "failed"):
                    sizes.add_metric([path, row["name"], state], row[state])
            for event in ("put", "finished", "failed"):
                totals.add_metric([path, event], getattr(jobs.totals(), event))
        for path, part in self._parts("Locks").items():
            locks.add_metric([path], part.size())
        yield from (sizes, late, totals, locks, *_run_metrics(self._parts("Locks")))

    # -- jobs

    async def put(self, **fields: Any) -> answers.Queued:
        """Queue a job. See `PartRequests.put`."""
        return await self._requests("Jobs").put(**fields)

    async def cancel(
        self, ids: Sequence[int] = (), key: str | None = None, queue: str | None = None, part: str | None = None
    ) -> answers.Settled:
        """Delete waiting jobs."""
        if bool(ids) == (key is not None) or (ids and queue is not None):
            raise BadRequest("send either ids, or a key; queue is only for a key")
        requests = self._requests("Jobs")
        path = requests.path_of("Jobs", part)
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
        requests = self._requests("Jobs")
        if force:
            # Don't infer the part from the ids: these jobs may have just finished in the part that the caller means,
            # and another part may have jobs with the same ids.
            return await self._each(requests.path_of("Jobs", part), action, ids, True)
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
        done = await self._requests("Jobs").call_each(command, [(path, [each, *more]) for each in ids])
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
        paths = choose_parts("Jobs", [*self._parts("Jobs")], part)
        await self._host.read_many(())
        return {path: jobs for path, jobs in self._parts("Jobs").items() if path in paths}

    # -- locks

    async def lock(self, action: str, part: str | None = None, cluster_id: str | None = None, **fields: Any) -> object:
        """
        Handle a lock request; see `PartRequests.lock`.

        The response also includes what the caller needs to fail over to another server: the members' `admin_addresses`,
        and the `cluster_id`.

        :param cluster_id: the id from an earlier response. If given, it must match, since an address such as 127.0.0.1
            may lead to a different cluster.
        """
        if cluster_id not in (None, self._host.status().cluster_id):
            raise NotFound(f"this server isn't part of the cluster {cluster_id}")
        answer = await self._requests("Locks").lock(action, part, **fields)
        status = self._host.status()
        addresses = [member.admin_address for member in status.members if member.admin_address]
        return {**answer, **answers.LockAnswer(cluster_id=status.cluster_id, admin_addresses=addresses)}

    # -- find and call the parts

    def _parts(self, kind: str) -> dict[str, Any]:
        """
        Return the machine's parts that are instances of the `txraft.parts` class named `kind`, by path.

        `txraft.parts` is imported only on a server with a typed class.
        """
        if not self._is_typed:
            return {}
        from txraft import parts
        from txraft.typed.model.parts import parts_in

        found = parts_in(self._machine.machine)
        return {path: part for path, part in found.items() if isinstance(part, getattr(parts, kind))}

    def _requests(self, kind: str) -> PartRequests:
        """
        Return a `PartRequests` for this server's machine.

        :raises BadRequest: the machine has no part of the class named `kind`.
        """
        choose_parts(kind, [*self._parts(kind)], None)
        from txraft.admin.part_requests import PartRequests

        return PartRequests(self._transport)

    @cached_property
    def _transport(self) -> _HostTransport:
        return _HostTransport(self._host, self._machine)


class _HostTransport:
    """Sends part requests to the local server's machine. Implements `txraft.admin.part_requests.Transport`."""

    def __init__(self, host: Host, machine: Any) -> None:
        self._host, self._machine = host, machine
        self._waiting = 0

    @property
    def methods(self) -> Mapping[str, MethodInfo]:
        from txraft.typed.json.description import describe_machine

        return describe_machine(self._machine).methods

    async def send(self, is_command: bool, calls: Sequence[bytes]) -> Sequence[bytes]:
        outcomes: list[bytes] = await (self._host.propose_many if is_command else self._host.read_many)(calls)
        return outcomes

    async def wait(self, query: bytes, is_wanted: Callable[[Any], bool], wait_s: float) -> bool:
        if self._waiting >= MAX_WAITING:
            return False
        self._waiting += 1
        try:
            await watch_at_most(self._host, wait_s, query, is_wanted)
        finally:
            self._waiting -= 1
        return True


def _builtin_method(part: Any, name: str) -> Any:
    """
    Return txraft's own implementation of the part's method `name`, bypassing any override.

    A user's subclass may have used this name before txraft added the method; see `txraft.typed.model.revisions`.
    """
    base = next(each for each in type(part).__mro__ if name in vars(each).get("_txraft_added", ()))
    return getattr(base, name).__get__(part)


def _rows_to_ask_for(count: int, rows: Sequence[object]) -> int:
    """
    Return how many rows to fetch in addition to `rows`. The total is `count + 1`, so that truncation can be detected.
    """
    return min(count + 1 - len(rows), MAX_ROWS)


def _is_cut(count: int, rows: Sequence[object]) -> bool:
    # A part returns at most MAX_ROWS, so it may have more.
    return len(rows) > count or len(rows) == MAX_ROWS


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
            (path, job) for job in _builtin_method(jobs, "listing")(queue, state, _rows_to_ask_for(count, rows), after)
        ]
        if len(rows) > count:
            break
    return rows[:count], _is_cut(count, rows)


def _failed_job(path: str, job: Any, payloads: bool) -> answers.FailedJob:
    row = answers.FailedJob(part=path, queue=job.queue, id=job.id, attempts=job.attempt, time_s=job.time.timestamp())
    if payloads:
        row["payload"], row["error"] = job.payload, job.error
    return row


def _locks(path: str, locks: Any, limit: int) -> list[answers.Lock]:
    return [
        answers.Lock(
            part=path,
            name=lock.name,
            count=lock.count,
            held=lock.held,
            waiting=lock.waiting,
            holders=[
                answers.Holder(owner=each.owner, token=each.token, since_s=_seconds(each.since))
                for each in lock.holders
            ],
        )
        for lock in locks.overview(limit)
    ]


def _runs(path: str, locks: Any, limit: int) -> list[answers.Run]:
    return [
        answers.Run(
            part=path,
            name=run.name,
            owner=run.owner,
            status=run.status,
            period_s=run.period.total_seconds(),
            started_s=run.started.timestamp(),
            ended_s=_seconds(run.ended),
            succeeded_s=_seconds(run.succeeded),
            is_running=run.ended is None and any(each.owner == run.owner for each in locks.holders(run.name)),
        )
        for run in _builtin_method(locks, "last_runs")(limit)
    ]


def _schedules(path: str, schedule: Any, limit: int) -> list[answers.Schedule]:
    return [
        answers.Schedule(
            part=path,
            name=each.name,
            cron=each.cron,
            zone=each.zone,
            missed=each.missed,
            queue=each.queue,
            problem=each.problem,
            dropped=each.dropped,
            skipped=each.skipped,
            every_s=each.every and each.every.total_seconds(),
            next_s=_seconds(each.next),
        )
        for each in schedule.overview(limit)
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
        for run in _runs(path, part, MAX_MEASURED):
            labels = [path, run["name"]]
            # Use only the host name: with the process id, each run would start a new time series.
            started.add_metric([*labels, run["owner"].partition(":")[0]], run["started_s"])
            succeeded.add_metric(labels, run["succeeded_s"] or 0)
            if run["ended_s"] is not None and run["status"] is not None:
                duration.add_metric(labels, run["ended_s"] - run["started_s"])
                status.add_metric(labels, run["status"])
    return [started, succeeded, duration, status]


def _seconds(time: datetime | None) -> float | None:
    return None if time is None else time.timestamp()
