"""After a rollback, `Locks` and `Schedule` are exactly as before, also in the order of their dicts."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.support.lone_parts import seconds
from txraft.parts import Locks, Schedule
from txraft.testing import pass_time
from txraft.typed.model.machine import ENTRY_ATTRIBUTES, attributes_of
from txraft.typed.model.parts import parts_in
from txraft.typed.model.transactions import Undo


def use_locks(locks: Locks, rng: random.Random) -> None:
    name, claim, duration = rng.choice("abcde"), rng.choice("uvwxyz"), seconds(rng.randint(1, 30))
    rng.choice(
        [
            *[lambda: locks.acquire(name, claim, duration, count=1 + "abc".count(name), wait=rng.random() < 0.8)] * 3,
            lambda: locks.acquire(name, claim, count=3),
            lambda: [locks.renew(name, each.token, duration) for each in locks.holders(name)],
            lambda: locks.release(name, claim),
            lambda: locks.once(name, duration, claim),
            lambda: [locks.finish_once(name, each, rng.randint(0, 1), rng.random() < 0.7) for each in "uvw"],
            lambda: pass_time(locks, duration / 5),
        ]
    )()


def use_schedule(schedule: Schedule, rng: random.Random) -> None:
    name = rng.choice("abcd")
    rules = [{"every": seconds(5)}, {"cron": "*/7 * * * * *"}, {"cron": "@daily", "zone": "Nowhere"}]
    options: Any = {**rng.choice(rules), "missed": rng.choice(["all", "last"])}
    overlap = schedule._txraft_revision == 1 or rng.random() < 0.5
    rng.choice(
        [
            *[lambda: schedule.add(name, **options, overlap=overlap)] * 2,
            lambda: schedule.remove(name),
            lambda: (job := schedule.jobs.claim("worker")) and schedule.jobs.finish(job.id, job.token),
            lambda: pass_time(schedule, seconds(rng.choice([0, 4, 8, 70]))),
        ]
    )()


def text_of(machine: Any) -> str:
    return repr([[getattr(part, name) for name in attributes_of(type(part))] for part in parts_in(machine).values()])


@pytest.mark.full
@pytest.mark.parametrize("revision", [1, 2])
@pytest.mark.parametrize(("kind", "use"), [(Locks, use_locks), (Schedule, use_schedule)], ids=["locks", "schedule"])
def test_a_rollback_leaves_the_state_as_it_was(kind: Any, use: Callable[..., None], revision: int, monkeypatch) -> None:
    monkeypatch.setattr("txraft.parts.locks.state.MAX_RUNS", 3)
    rng, machine = random.Random(revision), kind()
    machine.now, parts = datetime(2030, 1, 1, tzinfo=UTC), parts_in(machine).values()
    if kind is Schedule:
        machine.jobs.set_limits(4)
    undo = Undo(parts, ENTRY_ATTRIBUTES)
    for part in parts:
        vars(part).update(_txraft_undo=undo, _txraft_revision=revision)

    def transaction(depth: int) -> None:
        before = text_of(machine)
        undo.begin()
        for _ in range(rng.randint(1, 5)):
            with contextlib.suppress(ValueError):
                transaction(depth + 1) if depth < 2 and rng.random() < 0.1 else use(machine, rng)
        if rng.random() < 0.5:
            undo.commit()
        else:
            undo.rollback()
            assert text_of(machine) == before
        machine.check()

    for _ in range(400):
        transaction(0)
