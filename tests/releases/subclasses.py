"""A program written for release 0.3, with names that later releases use, too. As a script, it records a log."""

import pathlib
import pickle
from datetime import timedelta

from txraft import Machine, command, query
from txraft.parts import Claimed, Coordinator, Holder, Jobs, Locks, Schedule, ScheduleInfo, Slot
from txraft.typed.state_machine import TypedStateMachine

LEASE = timedelta(seconds=1)


class Cancelling(Machine):
    _cancelled: set[int]

    @command
    def cancel(self, id: int) -> int:
        self._cancelled.add(id)
        return len(self._cancelled)


class Mails(Jobs[str], Cancelling):
    version = 2

    trace: list[str]
    listing: dict[str, int]
    complete: int = 7

    @command
    def claim_next(self, count: int) -> int:
        self.listing["next"] = self.complete = self.complete + count
        return self.complete

    @command
    def claim(self, worker: str, lease: timedelta = LEASE, queue: str = "") -> Claimed[str] | None:
        self._add("claim")
        return super().claim(worker, lease, queue)

    @command
    def finish(self, id: int, token: int) -> bool:
        self._add("finish")
        return super().finish(id, token)

    @command
    def fail(self, id: int, token: int, error: str) -> bool:
        self._add("fail")
        return super().fail(id, token, error)

    @command
    def retry(self, id: int) -> bool:
        self._add("retry")
        return super().retry(id)

    @command
    def drop(self, id: int) -> bool:
        self._add("drop")
        return id % 2 == 0 and super().drop(id)

    @query
    def traced(self) -> list[str]:
        return self.trace

    def wake(self) -> None:
        self._add("wake")
        super().wake()

    def _add(self, step: str) -> None:
        self.trace.append(step)


class Plain(Jobs[int]):
    @command
    def active(self) -> int:
        return self.version


class Doors(Locks):
    version = 2

    last_run: str | None
    _runs: int

    @command
    def once(self, name: str, period: timedelta, claim: str) -> bool:
        self.last_run, self._runs = name, self._runs + 1
        return super().once(name, period, claim)

    @query
    def last_runs(self) -> int:
        return self._runs


class Single(Jobs[Slot]):
    @command
    def put(self, payload: Slot, *, queue: str = "", attempts: int = 1, backoff: timedelta = LEASE) -> int:
        return super().put(payload, queue=queue, key=payload.name)


class Times(Schedule):
    version = 5

    jobs: Single = Single()
    _skipped: list[str]


class Audit(Machine):
    schedules: list[ScheduleInfo]


class Office(Coordinator):
    version = 2

    mails: Mails = Mails(max_failed=2)
    plain: Plain
    doors: Doors
    schedule: Times
    audit: Audit
    seen: list[Holder]


def calls(encode_call) -> list[bytes]:
    """Return the entries of the log. Each release has `encode_call` in its own place."""
    mails, doors = Office.mails, Office.doors
    steps = [
        (Office.schedule.add, ("often",), {"every": LEASE}),
        (Office.schedule.add, ("never",), {"every": LEASE, "zone": "x"}),
        *((mails.put, (str(number),), {"attempts": 1}) for number in range(6)),
        *((mails.claim, (worker,), {}) for worker in "abcde"),
        *((method, (2,), {}) for method in (mails.cancel, mails.claim_next)),
        *((method, (), {}) for method in (mails.drop_all, mails.retry_all, Office.plain.active)),
        (mails.finish_and_claim, (5, 5, "e"), {}),
        (mails.leave, ("e", "", "oops"), {}),
        (doors.acquire, ("front", "a"), {}),
        (doors.once, ("daily", timedelta(days=1), "a"), {}),
    ]
    return [encode_call(*step) for step in steps]


if __name__ == "__main__":
    from txraft.typed.calls import encode_call

    class Later(Office):
        version = 3

    replica, log = TypedStateMachine(Office), []
    for index, entry in enumerate([replica.upgrade, *calls(encode_call)], 1):
        replica.advance(index, 700 * index, 700 * index)
        log.append((entry, replica.apply(index, [entry], 700 * index)[0]))
    later = TypedStateMachine(Later)
    later.restore(replica.snapshot())
    recorded = {"log": log, "snapshot": replica.snapshot(), "raise": later.upgrade}
    pathlib.Path("recorded").write_bytes(pickle.dumps(recorded))
