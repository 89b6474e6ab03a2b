"""A machine with rows, jobs, locks, a schedule and an attribute rolls back whole, and alike on each server."""

import random
from datetime import timedelta

import pytest
from twisted.logger import capturedLogs

from tests.support.seeds import seeds
from txraft import Machine, command
from txraft.parts import Database, Jobs, Locks, Schedule, on_failed
from txraft.typed.calls.methods import encode_call
from txraft.typed.state_machine import TypedStateMachine

SECOND = timedelta(seconds=1)
STATEMENTS = [
    "INSERT INTO t VALUES (NULL, randomblob(? % 1500), randomblob(?1))",
    "INSERT INTO t VALUES (NULL, ?, NULL)",
    "UPDATE t SET v = randomblob(?) WHERE id % 5 = ?1 % 5",
    "DELETE FROM t WHERE id % 7 = ? % 30",
]


class Mixed(Machine):
    db: Database = Database(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, k, v); CREATE INDEX by_k ON t (k)", max_bytes=100_000
    )
    jobs: Jobs[int]
    locks: Locks
    schedule: Schedule
    last: tuple[int, ...]

    @on_failed("jobs")
    def note(self, failed) -> None:
        self.act(self.random.random() < 0.5)

    @command
    def act(self, fail: bool) -> None:
        for _ in range(self.random.randrange(1, 7)):
            self._step(self.random, f"name {self.random.randrange(2)}", f"claim {self.random.randrange(4)}")
        if fail:
            raise KeyError

    def _step(self, rng, name, claim):
        match rng.randrange(10):
            case 0 | 1 | 2:
                self.db.execute(rng.choice(STATEMENTS), (rng.randrange(9000),))
            case 3:
                self.jobs.put(1, key=rng.choice([None, claim]), attempts=rng.randrange(1, 3), backoff=SECOND)
            case 4 | 5 if (job := self.jobs.claim(claim, SECOND)) and rng.random() < 0.5:
                self.jobs.finish(job.id, job.token)
            case 6:
                self.locks.acquire(name, claim, 2 * SECOND)
            case 7:
                self.locks.release(name, claim)
            case 8:
                self.schedule.add(name, every=SECOND) if rng.random() < 0.7 else self.schedule.remove(name)
            case _:
                self.last = (*self.last[-2:], rng.randrange(9))


def state(replica):
    """Return the rows, and the bytes of all attributes. The database is one chunk."""
    return replica.transactions.store.freeze().digests(lambda count: None), replica.snapshot()[3:]


@pytest.mark.gate
@pytest.mark.parametrize("seed", seeds(1, 10))
def test_a_failed_command_changes_nothing_and_a_restart_no_result(seed, tmp_path):
    rng, now_ms, outcomes = random.Random(seed), 0, []
    steady, restarted, on_disk = replicas = [TypedStateMachine(Mixed) for _ in range(3)]
    on_disk.txraft_files.keep_in(str(tmp_path))
    for replica in replicas:
        replica.apply(1, [replica.upgrade], 0)
    for index in range(2, 200):
        now_ms, entry = now_ms + rng.randrange(400), encode_call(Mixed.act, (rng.random() < 0.3,), {})
        with capturedLogs():
            for replica in replicas:
                replica.advance(index, now_ms, now_ms)
        before = state(steady)
        [outcome] = {replica.apply(index, [entry], now_ms)[0] for replica in replicas}
        outcomes.append(outcome)
        assert outcome[:1] == b"=" or state(steady) == before
        if index % 11 == 0:
            assert restarted.snapshot() == steady.snapshot()
            restarted.restore(steady.snapshot())
    assert state(on_disk) == state(steady)
    assert any(b"is full" in each for each in outcomes)
    assert steady.machine.jobs.totals().failed
