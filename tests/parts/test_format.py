"""
The parts' state and commands are a format. A log and a snapshot of each released revision must keep their meaning.

Never change a file in `data`. When a part gets a new revision, add one: `python -m tests.parts.test_format NAME`.
For `Feed`, the name starts with `feed/`.
"""

from __future__ import annotations

import base64
import json
import pathlib
import sys
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tests.support.feeds import Change, Leases
from tests.support.lone_parts import seconds
from txraft import Machine, command
from txraft.core.levels import CURRENT
from txraft.parts import Failed, Feed, Jobs, Locks, Schedule, on_failed
from txraft.typed.calls.methods import encode_call
from txraft.typed.model.parts import parts_in
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine

DATA = pathlib.Path(__file__).parent / "data"
FILES = pytest.mark.parametrize("path", sorted(DATA.glob("*.json")), ids=lambda path: path.stem)
START_MS = int(datetime(2026, 3, 29, 0, 59, 30, tzinfo=UTC).timestamp() * 1000)
FLOOR = (START_MS + 5000) * 1000
UPGRADE = b"upgrade"
"""The step at which the newest revision becomes active. The story begins in revision 2."""


@dataclass
class Mail:
    to: str


class Frozen(Machine):
    version = 2
    locks: Locks
    mails: Jobs[Mail] = Jobs(max_jobs=6, max_failed=2)
    schedule: Schedule

    @command
    def limit(self, max_jobs: int) -> None:
        self.mails.set_limits(max_jobs)

    @command
    def sent(self, worker: str) -> Mail:
        job = self.mails.job_of(worker)
        return self.mails.complete(job.id, job.token)

    @on_failed("mails", queue="hooked")
    def apologize(self, job: Failed[Mail]) -> None:
        self.mails.put(job.payload, queue="sorry", key=job.error)


def call(method: Any, *args: object, **kwargs: object) -> bytes:
    return encode_call(method, args, kwargs)


def story() -> list[bytes | int | None]:
    """Return calls, seconds that pass, and None for the snapshot. At that point, every attribute is in use."""
    locks, mails, schedule = Frozen.locks, Frozen.mails, Frozen.schedule
    return [
        *(call(locks.acquire, "two", claim, seconds(8), claim.upper(), 2) for claim in "abcd"),
        call(locks.acquire, "two", "e"),
        call(locks.once, "daily", timedelta(days=1), "a"),
        *(call(mails.put, Mail(to), attempts=1, queue="q") for to in ("ann", "bob", "cleo")),
        *(call(mails.put, Mail(key), key=key, delay=seconds(3 - number)) for number, key in enumerate("xyzx")),
        call(schedule.add, "interval", every=seconds(4), missed="all", queue="often"),
        call(schedule.add, "night", cron="30 2 * * *", zone="Europe/Berlin"),
        *(call(mails.claim, worker, seconds(2), "q") for worker in ("w1", "w2", "w3", "w4")),
        call(mails.fail, 1, 1, "oops"),
        2,
        *(call(mails.claim, worker) for worker in ("w1", "w2")),
        call(mails.finish_and_claim, 6, 4, "w1"),
        call(schedule.add, "minute", cron="* * * * *", missed="none"),
        *new_in_revision_2(),
        UPGRADE,
        *new_in_revision_3(),
        TypedStateMachine(Frozen).floor_entry("restored"),
        None,
        *(call(locks.renew, "two", token, seconds(20)) for token in (1, FLOOR + 1)),
        call(locks.finish_once, "hourly", "a", 3, give_back=True),
        *(call(locks.once, "hourly", timedelta(hours=1), claim, "host 2") for claim in "abc"),
        call(locks.finish_once, "hourly", "b", 0),
        call(mails.cancel, key="4", queue="later"),
        call(mails.drop, 12, force=True),
        call(locks.release, "two", "b"),
        call(mails.renew, 5, 5, seconds(60)),
        7,
        *(call(locks.acquire, "two", claim, count=2, wait=False) for claim in "cdf"),
        call(locks.once, "daily", timedelta(days=1), "b"),
        call(mails.fail, 5, 5, "oops"),
        call(mails.retry, 2),
        call(mails.drop, 3),
        call(mails.retry_all, "q"),
        call(mails.drop_all, "q"),
        call(Frozen.limit, 1),
        call(mails.put, Mail("full")),
        25,
        *(call(mails.claim, worker) for worker in ("w1", "w2")),
        call(mails.leave, "w2"),
        call(mails.finish, 4, FLOOR + 1),
        300,
        call(schedule.remove, "interval"),
        *(call(schedule.jobs.claim, worker) for worker in ("w1", "w2", "w3")),
    ]


def new_in_revision_2() -> list[bytes | int]:
    """Return steps after which each attribute of revision 2 is in use."""
    locks, mails, schedule = Frozen.locks, Frozen.mails, Frozen.schedule
    return [
        call(locks.once, "hourly", timedelta(hours=1), "a", "host 1"),
        call(schedule.add, "single", every=seconds(1), zone="utc", overlap=False),
        call(Frozen.limit, 100),
        *(call(mails.put, Mail(to), queue="ahead") for to in "abcd"),
        *(call(mails.claim_next, worker, seconds(lease_s), "ahead") for worker, lease_s in (("x", 1), ("y", 9))),
        call(mails.claim_next, "x", seconds(1), "ahead", ((7, 6),)),
        call(mails.claim_next, "y", seconds(9), "ahead", ((8, 7),)),
        *(call(mails.put, Mail("z"), queue="later", key=str(each), delay=seconds(each)) for each in range(1, 21)),
        call(mails.cancel, key="20", queue="later"),
        call(mails.claim, "idle", queue="empty"),
        *(call(mails.put, Mail(to), queue="hooked", attempts=1) for to in ("completed", "lost")),
        *(call(mails.claim, worker, seconds(lease_s), "hooked") for worker, lease_s in (("done", 9), ("dies", 1))),
        call(Frozen.sent, "done"),
        2,
        call(schedule.add, "daily", cron="@daily"),
        *(call(mails.claim_next, worker, seconds(60), "watched", is_watching=True) for worker in ("u", "v")),
        call(mails.put, Mail("started"), queue="watched"),
        *(call(mails.put, Mail(to), queue="batch") for to in "abcd"),
        *(call(mails.claim_next, worker, seconds(5), "batch", count=2) for worker in ("s", "t")),
        call(mails._txraft_report, "t", keep=37),
    ]


def new_in_revision_3() -> list[bytes | int]:
    """Return steps whose outcomes would differ in revision 2."""
    mails = Frozen.mails
    return [
        call(mails.put, Mail("waits"), queue="watched"),
        *(call(mails.put, Mail(to), queue="last", attempts=2 - (to == "c")) for to in "abcd"),
        call(mails.finish_and_claim, 0, 0, "p", seconds(1), "last"),
        *(call(mails.claim_next, worker, seconds(1), "last", ((0, 0),), 9) for worker in "qr"),
        call(mails.claim_next, "r", seconds(1), "last", (), 9),
        1,
        call(mails.claim, "p", seconds(1), "last"),
        call(Frozen.schedule.add, "weekly", cron="@weekly"),
    ]


def text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def apply(replica: TypedStateMachine, index: int, elapsed_ms: int, entry: bytes) -> str:
    """Apply an entry, which may only tell the time. Return its outcome."""
    replica.advance(index, START_MS + elapsed_ms, elapsed_ms)
    return text(replica.apply(index, [entry], START_MS + elapsed_ms)[0]) if entry else ""


def record() -> dict[str, Any]:
    """Return a log with its outcomes, a snapshot from its middle, and one from its end."""
    replica, log, elapsed_ms, middle = TypedStateMachine(Frozen), [], 0, {}

    def append(entry: bytes) -> None:
        log.append([elapsed_ms, text(entry), apply(replica, len(log) + 1, elapsed_ms, entry)])

    append(base64.b64decode(json.loads((DATA / "2.json").read_text())["log"][0][1]))
    for step in story():
        if step is None:
            middle = {"index": len(log), "snapshot": [*map(text, replica.snapshot())]}
        elif isinstance(step, bytes):
            append(replica.upgrade if step is UPGRADE else step)
        else:
            elapsed_ms += 1000 * step
            append(b"")
            if entry := replica.next_command(elapsed_ms):
                append(entry)
    return {"log": log, **middle, "end": [*map(text, replica.snapshot())]}


def restored(chunks: list[str]) -> TypedStateMachine:
    replica = TypedStateMachine(Frozen)
    replica.restore([*map(base64.b64decode, chunks)])
    return replica


@pytest.mark.gate
@FILES
@pytest.mark.parametrize("start", ["log", "snapshot"])
def test_a_frozen_log_gives_its_outcomes_and_its_state(path: pathlib.Path, start: str) -> None:
    frozen = json.loads(path.read_text())
    replica, done = (
        (TypedStateMachine(Frozen), 0) if start == "log" else (restored(frozen["snapshot"]), frozen["index"])
    )
    for index, (elapsed_ms, entry, outcome) in enumerate(frozen["log"][done:], done + 1):
        assert apply(replica, index, elapsed_ms, base64.b64decode(entry)) == outcome, f"entry {index}"
        for part in parts_in(replica.machine).values():
            part.check()
    assert replica.digest(lambda _: None) == restored(frozen["end"]).digest(lambda _: None)


def test_the_newest_snapshot_has_a_value_in_every_attribute() -> None:
    parts = parts_in(restored(json.loads(max(DATA.glob("*.json")).read_text())["snapshot"]).machine)
    for path in ("locks", "mails", "schedule"):
        assert [name for name in type(parts[path]).__annotations__ if not getattr(parts[path], name)] == []


def feed_story() -> list[bytes]:
    """Return entries for `Leases`, after which every attribute of its feed is in use."""
    add, floor = Leases.add, TypedStateMachine(Leases).floor_entry("restored")
    first = [TypedStateMachine(Leases).versions_entry(CURRENT), call(add, names=[*"abc"]), call(Leases.limit, 4)]
    return [*first, floor, call(Leases.own, "ann"), call(add, names=[*"de"])]


def record_feed() -> dict[str, Any]:
    replica = TypedStateMachine(Leases)
    log = [[text(entry), apply(replica, index, 5000, entry)] for index, entry in enumerate(feed_story(), 1)]
    return {"log": log, "end": [*map(text, replica.snapshot())]}


@pytest.mark.gate
@pytest.mark.parametrize("start", ["log", "snapshot"])
def test_a_frozen_feed_has_its_events_and_its_numbers(start: str) -> None:
    frozen, replica = json.loads((DATA / "feed" / "1.json").read_text()), TypedStateMachine(Leases)
    if start == "snapshot":
        replica.restore([*map(base64.b64decode, frozen["end"])])
    for index, (entry, outcome) in enumerate(frozen["log"] if start == "log" else (), 1):
        assert apply(replica, index, 5000, base64.b64decode(entry)) == outcome
    feed = replica.machine.changes
    assert all(getattr(feed, name) for name in Feed.__annotations__)
    assert feed.read(1) == [(2, Change("b")), (3, Change("c"))]
    assert feed.read(FLOOR) + feed.read(FLOOR + 1) == [
        (FLOOR + 1, Change("d", ["ann"])),
        (FLOOR + 2, Change("e", ["ann"])),
    ]


def test_the_parts_give_no_warning_at_a_start() -> None:
    assert TypedPlugin(Frozen).doubts() == TypedPlugin(Leases).doubts() == []


if __name__ == "__main__":
    with (DATA / f"{sys.argv[1]}.json").open("x") as file:
        print(json.dumps(record_feed() if sys.argv[1].startswith("feed/") else record(), indent=0), file=file)
