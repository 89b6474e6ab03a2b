"""
What operators can do with the `Locks`, `Jobs` and `Schedule` parts of a server's machine, whichever machine that is.

Every server can do all of it, not only the leader. No request has a session, so each one is idempotent.
"""

from __future__ import annotations

import reprlib
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from txraft.admin.problems import BadRequest, NotFound
from txraft.errors import UpgradePending
from txraft.interfaces import IMachineWithParts
from txraft.node import RaftNode

if TYPE_CHECKING:
    from prometheus_client.core import Metric

Answer = dict[str, Any]

MAX_ROWS = 1000

MAX_SHOWN = 500
"""The most characters that are shown of a payload."""

MAX_WAITING = 100
"""The most requests that wait for a lock here. Further callers poll, so connections stay free for renewals."""

MAX_MEASURED = 100
"""The most queues of a part that have metrics of their own."""

_REPR = reprlib.Repr()
_REPR.maxstring = _REPR.maxother = MAX_SHOWN
_REPR.maxdict = _REPR.maxlist = _REPR.maxtuple = _REPR.maxset = 10


class Coordination:
    """The parts of one server. The coroutines fail like `RaftNode.propose`, or with `BadRequest`."""

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._waiting = 0

    # -- look

    async def overview(self, count: int = 50) -> Answer:
        """Return `parts` with the kind of each, and up to `count` of `queues`, `locks` and `schedules` each."""
        kinds = {path: kind.lower() for kind in ("Jobs", "Locks", "Schedule") for path in self._parts(kind)}
        if kinds:
            await self._node.read_many(())
        answer: Answer = {"parts": kinds, "cut": []}
        for name, kind, row in (
            ("queues", "Jobs", self._queue),
            ("locks", "Locks", _lock),
            ("schedules", "Schedule", _schedule),
        ):
            rows: list[Answer] = []
            for path, part in self._parts(kind).items():
                found = part.overview(min(count + 1 - len(rows), MAX_ROWS))
                rows += [{"part": path, "name": each.name, **row(each)} for each in found]
            answer[name] = rows[:count]
            answer["cut"] += [name] if len(rows) > count or len(rows) == MAX_ROWS else []
        return answer

    def _queue(self, queue: Any) -> Answer:
        raft, machine = self._node.raft, self._machine.machine
        # An idle cluster appends no entries, so its machine's time stands still.
        behind_s = max(0, raft.elapsed_ms / 1000 - machine.elapsed.total_seconds()) if raft is not None else 0
        return {
            **{name: getattr(queue, name) for name in ("waiting", "ready", "running", "failed")},
            "is_ready_capped": queue.waiting > queue.ready >= MAX_ROWS,
            "due_s": None if queue.due is None else round(queue.due.total_seconds() - behind_s, 3),
        }

    async def failed(
        self, part: str | None = None, queue: str | None = None, after: int = 0, count: int = 50, payloads: bool = False
    ) -> Answer:
        """Return up to `count` failed `jobs`, by part, queue and id. Only with `payloads`, they have users' data."""
        rows: list[Answer] = []
        for path, name, jobs in await self._failing(part, queue) if self._parts("Jobs") else ():
            for job in jobs.failed(name, min(count + 1 - len(rows), MAX_ROWS), after):
                row = {"part": path, "queue": name, "id": job.id, "attempts": job.attempts}
                data = {"payload": _shown(job.payload), "error": job.error} if payloads else {}
                rows.append({**row, "time_s": job.time.timestamp(), **data})
            if len(rows) > count:
                break
        return {"jobs": rows[:count], "is_cut": len(rows) > count or len(rows) == MAX_ROWS}

    def collect(self) -> Iterator[Metric]:
        """Called by `prometheus_client`."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        if not (self._parts("Jobs") or self._parts("Locks")):
            return
        labels = ["part", "queue"]
        sizes = GaugeMetricFamily("txraft_queue_jobs", "Jobs in a queue, by state.", labels=[*labels, "state"])
        late = GaugeMetricFamily("txraft_queue_overdue_seconds", "How long the first job has been due.", labels=labels)
        totals = CounterMetricFamily("txraft_jobs_total", "Jobs put, finished and failed.", labels=["part", "event"])
        locks = GaugeMetricFamily("txraft_locks", "Locks that are held.", labels=["part"])
        for path, jobs in self._parts("Jobs").items():
            for queue in jobs.overview(MAX_MEASURED):
                row = self._queue(queue)
                late.add_metric([path, queue.name], max(0, -(row["due_s"] or 0)))
                for state in ("waiting", "running", "failed"):
                    sizes.add_metric([path, queue.name, state], row[state])
            for event in ("put", "finished", "failed"):
                totals.add_metric([path, event], getattr(jobs.totals(), event))
        for path, part in self._parts("Locks").items():
            locks.add_metric([path], part.size())
        yield from (sizes, late, totals, locks)

    # -- failed jobs

    async def settle(
        self, action: str, ids: Sequence[int] = (), all: bool = False, part: str | None = None, queue: str | None = None
    ) -> Answer:
        """
        Retry or drop failed jobs. Return their `count`, and the ids that were `skipped`.

        :param action: "retry" or "drop".
        """
        if bool(ids) == all or (ids and queue is not None):
            raise BadRequest("send either ids, or all=true; queue is only for all=true")
        failing = await self._failing(part, queue)
        if all:
            counts = await self._call_many([(path, f"{action}_all", name) for path, name, _ in failing])
            return {"count": sum(counts), "skipped": []}
        paths = [*dict.fromkeys(path for path, _, _ in failing)]
        if len(paths) > 1:
            raise BadRequest(f"{' and '.join(paths)} have failed jobs, and ids of their own; choose one with --part")
        ids = [*dict.fromkeys(ids)]
        done = await self._call_many([(paths[0], action, each) for each in ids]) if paths else [False] * len(ids)
        return {"count": sum(done), "skipped": [each for each, is_done in zip(ids, done, strict=True) if not is_done]}

    async def _failing(self, part: str | None, queue: str | None) -> list[tuple[str, str, Any]]:
        """Return path, name and part of the chosen queues that have failed jobs. None chooses all."""
        paths = self._choose("Jobs", part)
        await self._node.read_many(())
        parts = {path: jobs for path, jobs in self._parts("Jobs").items() if path in paths}
        if queue is not None:
            return [(path, queue, jobs) for path, jobs in parts.items() if jobs.failed(queue, 1)]
        queues = ((path, each, jobs) for path, jobs in parts.items() for each in jobs.overview(MAX_ROWS))
        return [(path, each.name, jobs) for path, each, jobs in queues if each.failed]

    # -- locks

    async def lock(self, action: str, part: str | None = None, cluster_id: str | None = None, **fields: Any) -> Answer:
        """
        Do "acquire", "renew", "release" or "once". The answer also has what the caller needs when this server fails:
        the members' `admin_addresses`, and the `cluster_id`.

        :param cluster_id: that of an earlier answer. An address such as 127.0.0.1 may lead to another cluster.
        """
        if cluster_id not in (None, self._node.status().cluster_id):
            raise NotFound(f"this server isn't part of the cluster {cluster_id}")
        paths = self._choose("Locks", part)
        if len(paths) > 1:
            raise BadRequest(f"the state machine has the Locks parts {' and '.join(paths)}; choose one with --part")
        answer = await getattr(self, f"_{action}")(paths[0], **fields)
        status = self._node.status()
        addresses = [member.admin_address for member in status.members if member.admin_address]
        return {**answer, "cluster_id": status.cluster_id, "admin_addresses": addresses}

    async def _acquire(self, path: str, name: str, claim: str, lease_ms: int, owner: str, wait_ms: int) -> Answer:
        """After a wait, the caller must ask again. So a caller that has died meanwhile gets no whole lease."""
        token = await self._call(path, "acquire", name, claim, timedelta(milliseconds=lease_ms), owner, 1, wait_ms > 0)
        holder = self._parts("Locks")[path].owner(name)
        if token is None and wait_ms and self._waiting < MAX_WAITING:
            await self._wait_for_turn(path, name, claim, wait_ms / 1000)
            wait_ms = 0
        return {"token": token, "owner": holder, "pause_ms": min(wait_ms, 1000) if token is None else 0}

    async def _renew(self, path: str, name: str, token: int, lease_ms: int) -> Answer:
        return {"is_held": await self._call(path, "renew", name, token, timedelta(milliseconds=lease_ms))}

    async def _release(self, path: str, name: str, claim: str) -> Answer:
        await self._call(path, "release", name, claim)
        return {}

    async def _once(self, path: str, name: str, claim: str, period_ms: int) -> Answer:
        return {"is_turn": await self._call(path, "once", name, timedelta(milliseconds=period_ms), claim)}

    async def _wait_for_turn(self, path: str, name: str, claim: str, wait_s: float) -> None:
        from txraft.typed.calls import decode_outcome, encode_call

        method = self._method(path, "token")
        request = encode_call(method, (name, claim), {})

        def is_turn(outcome: Any) -> bool:
            return decode_outcome(method, outcome) is not None

        self._waiting += 1
        try:
            if not is_turn(await self._node.read(request)):
                await self._node.watches.wait_at_most(wait_s, request, is_turn)
        finally:
            self._waiting -= 1

    # -- find and call the parts

    @property
    def _machine(self) -> Any:
        return self._node.machine

    def _parts(self, kind: str) -> dict[str, Any]:
        """Return the parts of a class of `txraft.parts`, by path. Only a server with a typed machine imports that."""
        if not IMachineWithParts.providedBy(self._node.machine):
            return {}
        from txraft import parts
        from txraft.typed.parts import parts_in

        found = parts_in(self._machine.machine)
        return {path: part for path, part in found.items() if isinstance(part, getattr(parts, kind))}

    def _choose(self, kind: str, part: str | None) -> list[str]:
        """Return the paths of the parts of a class; only `part` unless that is None."""
        paths = [*self._parts(kind)]
        if not paths:
            raise BadRequest(
                f"this cluster's state machine has no {kind.lower()}; use a cluster with state_machine=coordinator, or "
                f"give your own machine a {kind} part"
            )
        if part is not None and part not in paths:
            raise BadRequest(f"the state machine has no {kind} part {part!r}; use {' or '.join(map(repr, paths))}")
        return paths if part is None else [part]

    def _method(self, path: str, name: str) -> Any:
        from txraft.typed.parts import full_name, layout_of

        return layout_of(type(self._machine.machine)).methods[full_name(path, name)]

    async def _call(self, *call: Any) -> Any:
        return (await self._call_many([call]))[0]

    async def _call_many(self, calls: Sequence[Sequence[Any]]) -> list[Any]:
        """Return the results of commands. Each call is a path, the name of a method, and its arguments."""
        from txraft.typed.calls import decode_outcome, encode_call

        methods = [self._method(path, name) for path, name, *_ in calls]
        outcomes = await self._node.propose_many(
            [encode_call(method, tuple(call[2:]), {}) for method, call in zip(methods, calls, strict=True)]
        )
        try:
            return [*map(decode_outcome, methods, outcomes)]
        except (ValueError, UpgradePending) as error:
            raise BadRequest(str(error)) from None


def _lock(lock: Any) -> Answer:
    holders = [{"owner": each.owner, "token": each.token} for each in lock.holders]
    return {"count": lock.count, "held": lock.held, "waiting": lock.waiting, "holders": holders}


def _schedule(schedule: Any) -> Answer:
    return {
        "every_s": schedule.every and schedule.every.total_seconds(),
        **{name: getattr(schedule, name) for name in ("cron", "zone", "missed", "queue", "problem", "dropped")},
        "next_s": schedule.next and schedule.next.timestamp(),
    }


def _shown(payload: object) -> str:
    text = payload if isinstance(payload, str) else _REPR.repr(payload)
    return text if len(text) <= MAX_SHOWN else f"{text[:MAX_SHOWN]}..."
