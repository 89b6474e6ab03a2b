"""The route and the metrics that cover all queues, locks and schedules of a server's machine."""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypedDict, TypeVar

from txraft.admin.answers import about
from txraft.admin.http.route import Relay, Route
from txraft.admin.operations.operations import Operations
from txraft.parts.admin.local import LocalParts, has_more, rows_to_ask_for, unix_time
from txraft.parts.admin.shapes import JobsPage, Row
from txraft.parts.jobs.admin.answers import Queue
from txraft.parts.jobs.admin.operations import JobOperations
from txraft.parts.locks.admin.answers import Lock, Run
from txraft.parts.locks.admin.operations import LockOperations, lock_rows, run_rows

if TYPE_CHECKING:
    from prometheus_client.core import Metric

_Row = TypeVar("_Row", bound=Row)

_CLASSES: dict[str, Literal["jobs", "locks", "schedule"]] = {"Jobs": "jobs", "Locks": "locks", "Schedule": "schedule"}


class Schedule(Row):
    every_s: float | None
    cron: str | None
    zone: str
    missed: str
    queue: str
    problem: Annotated[str, about("why the next slot can't be computed; else empty")]
    dropped: Annotated[int, about("slots that found the queue full")]
    skipped: Annotated[int, about("slots that found the last job unfinished")]
    next_s: Annotated[float | None, about("the next slot, in seconds since 1970")]


class Jobs(TypedDict):
    parts: dict[str, Literal["jobs", "locks", "schedule"]]
    queues: list[Queue]
    locks: list[Lock]
    runs: Annotated[list[Run], about("the last run of each /v1/locks/once task, newest first")]
    schedules: list[Schedule]
    cut: Annotated[list[str], about("the lists that may have more rows")]


class Overview:
    """Summarizes the parts of one server's machine."""

    def __init__(self, operations: Operations) -> None:
        self._host, self._parts = operations.host, operations.feature(LocalParts)
        self._jobs, self._locks = operations.feature(JobOperations), operations.feature(LockOperations)

    async def overview(self, count: int = 50) -> Jobs:
        """Return the machine's parts, and up to `count` each of its queues, locks, last runs and schedules."""
        kinds = {path: kind for name, kind in _CLASSES.items() for path in self._parts.find(name)}
        if kinds:
            await self._host.read_many(())
        cut: list[str] = []

        def first_rows(name: str, kind: str, rows_of: Callable[[str, Any, int], list[_Row]]) -> list[_Row]:
            rows: list[_Row] = []
            for path, part in self._parts.find(kind).items():
                rows += rows_of(path, part, rows_to_ask_for(count, rows))
            if has_more(count, rows):
                cut.append(name)
            return rows[:count]

        return Jobs(
            parts=kinds,
            cut=cut,
            queues=first_rows("queues", "Jobs", self._jobs.queues),
            locks=first_rows("locks", "Locks", lock_rows),
            runs=first_rows("runs", "Locks", run_rows),
            schedules=first_rows("schedules", "Schedule", _schedules),
        )

    def collect(self) -> Iterator["Metric"]:
        """Yield the metrics of the queues, locks and `once` runs. Called by `prometheus_client`."""
        if self._parts.find("Jobs") or self._parts.find("Locks"):
            yield from (*self._jobs.metrics(), *self._locks.metrics())


def _schedules(path: str, schedule: Any, limit: int) -> list[Schedule]:
    return [
        Schedule(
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
            next_s=unix_time(each.next),
        )
        for each in schedule.overview(limit)
    ]


ROUTES = (
    Route(
        "/v1/jobs",
        "jobs",
        Relay.READ,
        "List the queues, locks, last runs and schedules of the state machine's parts.",
        Jobs,
        lambda ops, query: ops.feature(Overview).overview(**query),
        parameters=JobsPage,
    ),
)
