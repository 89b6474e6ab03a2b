"""Random commands, against oracles. For more seeds, run `python -m tests.typed.undo.fuzz 0 100`."""

import contextlib
import random
from collections import OrderedDict
from datetime import timedelta
from typing import Any

import pytest

from tests.support.typed_log import Log
from tests.typed.undo.fuzz import run_seed
from txraft import Machine, command
from txraft.core.levels import CURRENT
from txraft.parts import Jobs, Locks, Schedule, on_failed
from txraft.typed.calls.methods import encode_call
from txraft.typed.model import transactions


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(12))
def test_random_changes_have_the_results_of_plain_python_and_deepcopy(seed):
    succeeded, failed = run_seed(seed, commands=12)
    assert succeeded and failed


class Office(Machine):
    jobs: Jobs[list[int]]
    locks: Locks
    schedule: Schedule
    dead: list[int]

    @on_failed("jobs")
    def bury(self, job):
        self.dead.append(job.id)
        if job.id % 2:
            raise ValueError

    @command
    def use(self, seed: int, fails: bool) -> None:
        r = random.Random(seed)
        for _ in range(r.choice([1, 4, 12])):
            with contextlib.suppress(ValueError, LookupError):
                self._use(r, f"n{r.randrange(12)}", r.choice("uvw"), timedelta(seconds=r.randint(1, 30)))
        1 / (not fails)

    def _use(self, r, name, who, time):
        queue = r.choice(["", "q"])
        match r.randrange(15):
            case 0 | 1 | 2:
                self.jobs.put([1], queue=queue, key=r.choice([None, name]), delay=time * r.randrange(2), attempts=1)
            case 3:
                self.jobs.cancel(key=name, queue=queue)
            case 4 | 5 if job := self.jobs.claim(who, time, queue):
                if r.random() < 0.5:
                    self.jobs.fail(job.id, job.token, "no")
                elif r.random() < 0.7:
                    self.jobs.complete(job.id, job.token).append(2)
            case 6:
                r.choice([self.jobs.retry_all, self.jobs.drop_all])(queue)
            case 7:
                self.jobs.claim_next(who, queue=queue) if r.random() < 0.5 else self.jobs.leave(who, queue)
            case 8 | 9:
                self.locks.acquire(name, who, time)
            case 10:
                self.locks.release(name, who)
            case 11:
                self.locks.once(name, time, who) or self.locks.finish_once(name, who, 0, True)
            case 12 | 13:
                self.schedule.add(name, every=time)
            case 14:
                self.schedule.remove(name)


@pytest.mark.gate
@pytest.mark.parametrize(("seed", "limit"), [(0, 0), (1, 3), (2, 128)])
def test_parts_end_as_if_the_failed_commands_had_never_come(seed, limit, monkeypatch):
    monkeypatch.setattr(transactions, "SMALL_DICT", limit)
    monkeypatch.setattr("txraft.parts.changes.SMALL_INDEX", limit)
    r, replica, other = (
        random.Random(seed),
        Log.of_level(CURRENT, Office).replica,
        Log.of_level(CURRENT, Office).replica,
    )
    for index in range(2, 250):
        fails = r.random() < 0.5
        for each in (replica, other):
            each.advance(index, index * 300, index * 300)
        call = encode_call(Office.use, (r.randrange(10**9), fails), {})
        [outcome] = replica.apply(index, [call], index * 300)
        assert b"ZeroDivisionError" in outcome if fails else other.apply(index, [call], index * 300) == [outcome]
        assert repr(replica.state()) == repr(other.state())
    assert replica.machine.dead and not any(each % 2 for each in replica.machine.dead)


class Churn(Machine):
    keys: Any

    @command
    def churn(self, steps: list[tuple[int, int]], fails: bool) -> None:
        churn(self.keys, steps)
        1 / (not fails)


def churn(keys, steps):
    for how, key in steps:
        if how == 0 and keys:
            keys.popitem()
        elif how == 1 and keys:
            del keys[next(iter(keys))]
        elif how == 2:
            keys.pop(float(key), None)
        elif how == 3 and key < 4 and (undo := transactions.ACTIVE.undo):
            # As a hook does that fails.
            with contextlib.suppress(ZeroDivisionError):
                undo.run(lambda key=key: (churn(keys, [(2, key), (4, key + 1), (8, key + 9), (1, 0)]), 1 / 0))
        elif how > 6 and type(keys) is OrderedDict and key in keys:
            keys.move_to_end(key, how == 7)
        elif how > 3:
            keys[key] = how


@pytest.mark.gate
@pytest.mark.parametrize("kind", [dict, OrderedDict])
def test_a_dict_keeps_its_order_through_many_deletions(kind, monkeypatch):
    monkeypatch.setattr(transactions, "SMALL_DICT", 5)
    r, replica, expected = random.Random(0), Log.of_level(CURRENT, Churn).replica, kind()
    replica.machine.keys, with_order = kind(), 0
    for index in range(2, 10_000):
        steps, fails = [(r.randrange(9), r.randrange(40)) for _ in range(r.randrange(6))], r.random() < 0.4
        replica.apply(index, [encode_call(Churn.churn, (steps, fails), {})], 0)
        churn(expected, [] if fails else steps)
        assert repr([*replica.machine.keys.items()]) == repr([*expected.items()])
        with_order += len(replica.undo.orders)
    assert with_order > 5000
