"""A log that the real release 0.3 has made with `Locks` and `Schedule` replays alike."""

from __future__ import annotations

import pickle
import sys

import pytest

from tests.support.processes import run
from tests.support.releases import check_out
from txraft import Machine
from txraft.parts import Locks, Schedule
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.process

RECORDER = """
import pickle, random
from datetime import timedelta
from txraft import Machine
from txraft.parts import Locks, Schedule
from txraft.typed.calls import encode_call
from txraft.typed.state_machine import TypedStateMachine

class OwnLocks(Locks):
    version = 2

class OwnSchedule(Schedule):
    version = 2

class Old(Machine):
    locks: Locks
    own_locks: OwnLocks
    schedule: Schedule
    own_schedule: OwnSchedule

rng, replica, log, time_ms = random.Random(1), TypedStateMachine(Old), [], 0
for index in range(1, 1001):
    locks, schedule = rng.choice([(Old.locks, Old.schedule), (Old.own_locks, Old.own_schedule)])
    name, claim, period = rng.choice("abc"), rng.choice("xyz"), timedelta(seconds=rng.randint(1, 5))
    method, args, kwargs = rng.choice([
        *[(locks.acquire, (name, claim, period), {"count": 1 + (name == "a")})] * 2,
        (locks.release, (name, claim), {}),
        (locks.once, (name, period, claim), {}),
        (schedule.add, (name,), {"every": period, "zone": rng.choice(["UTC", "utc"])}),
        (schedule.remove, (name,), {}),
    ])
    entry = replica.upgrade or encode_call(method, args, kwargs)
    time_ms += rng.choice([0, 0, 0, 500])
    replica.advance(index, time_ms, time_ms)
    log.append((time_ms, entry, replica.apply(index, [entry], time_ms), index % 250 or replica.snapshot()))
pickle.dump(log, open("log", "wb"))
"""


class OwnLocks(Locks):
    """This version is the subclass's own. It has nothing to do with the revision of `Locks`."""

    version = 2


class OwnSchedule(Schedule):
    version = 2


class Old(Machine):
    locks: Locks
    own_locks: OwnLocks
    schedule: Schedule
    own_schedule: OwnSchedule


@pytest.mark.full
def test_a_random_log_of_0_3_gives_the_same_outcomes_and_snapshots(tmp_path):
    (tmp_path / "release").mkdir()
    release = check_out("0.3", tmp_path / "release")
    done = run(["env", f"PYTHONPATH={release}", sys.executable, "-c", RECORDER], tmp_path)
    assert done.returncode == 0, done.stderr
    replica = TypedStateMachine(Old)
    for index, (time_ms, entry, outcomes, snapshot) in enumerate(pickle.loads((tmp_path / "log").read_bytes()), 1):
        replica.advance(index, time_ms, time_ms)
        assert replica.apply(index, [entry], time_ms) == outcomes, index
        if isinstance(snapshot, list):
            assert replica.snapshot() == snapshot, index
    # No snapshot has these yet, so a server that has loaded one would differ from the others.
    for locks in (replica.machine.locks, replica.machine.own_locks):
        assert locks.size()
        assert {each.since for lock in locks.overview() for each in lock.holders} == {None}
        assert locks.last_runs() == []
