"""A random log that the real release 0.4 has made with `Jobs` replays alike, with and without a `Database`."""

from __future__ import annotations

import pickle
import sys
import types

import pytest

from tests.support.processes import run
from tests.support.releases import check_out
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.process

MACHINES = """
from txraft import Machine, command
from txraft.parts import Database, Failed, Jobs, on_failed

class Plain(Machine):
    jobs: Jobs[int] = Jobs(max_failed=3)

    @command
    def complete(self, id: int, token: int) -> int:
        return self.jobs.complete(id, token)

    @command
    def put_and_fail(self, payload: int) -> None:
        self.jobs.put(payload, attempts=1)
        raise ValueError("as asked")

    @on_failed("jobs", queue="")
    def again(self, job: Failed[int]) -> None:
        self.jobs.put(job.payload, queue="q", attempts=job.attempts)

class Stored(Plain):
    db: Database = Database("CREATE TABLE unused (id INTEGER)")
"""

RECORDER = """
import pickle, random, sys
from datetime import timedelta
import queues
from txraft.typed.calls import encode_call
from txraft.typed.state_machine import TypedStateMachine

kind = getattr(queues, sys.argv[1])
rng, replica, log, elapsed_ms, part = random.Random(1), TypedStateMachine(kind), [], 0, kind.jobs
for index in range(1, 3001):
    jobs, worker, lease = replica.machine.jobs, rng.choice("abcd"), timedelta(seconds=rng.choice([2, 2, 30]))
    queue = rng.choice(["", "", "q"]) if worker == "a" else "q" * (worker == "b")
    own = tuple((each, run.token) for each, run in jobs._runs.items() if run.worker == worker)
    done, some = rng.choice(own or [(0, 0)]), rng.choice([0, *jobs._jobs])
    delay, attempts = timedelta(seconds=rng.choice([0, 0, 0, 2])), rng.choice([1, 1, 2, 3])
    put = dict(queue=queue, key=rng.choice([None, None, "k"]), delay=delay, attempts=attempts)
    method, args, kwargs = rng.choice([
        *[(part.put, (index,), put)] * 5,
        *[(part.claim_next, (worker, lease, queue, own[: rng.randrange(9)], rng.choice([1, 1, 4]), True), {})] * 5,
        (part.claim, (worker, lease, queue), {}),
        (part.finish_and_claim, (*done, worker, lease, queue), {}),
        (rng.choice([part.finish, part.renew, kind.complete]), done, {}),
        (part.fail, (*done, "oops"), {}),
        (part._txraft_report, (worker, own[:1], rng.choice([None, done[0]])), {}),
        (part.leave, (worker, queue, rng.choice([None, "unreadable"])), {}),
        (rng.choice([part.retry, part.cancel, kind.put_and_fail]), (some,), {}),
        (part.drop, (some,), {"force": True}),
    ])
    entry = replica.upgrade or encode_call(method, args, kwargs)
    elapsed_ms += rng.choice([0] * 60 + [1000] * 8 + [11_000] * 3 + [55_000])
    replica.advance(index, elapsed_ms, elapsed_ms)
    [outcome] = replica.apply(index, [entry], elapsed_ms)
    log.append((elapsed_ms, entry, outcome, replica.next_timer_ms, index % 50 or replica.digest(lambda count: None)))
pickle.dump(log, open("log", "wb"))
"""


@pytest.mark.full
@pytest.mark.parametrize("name", ["Plain", "Stored"])
def test_a_random_log_of_0_4_gives_the_same_outcomes_timers_and_digests(tmp_path, monkeypatch, name):
    release = check_out("0.4", tmp_path)
    (tmp_path / "queues.py").write_text(MACHINES)
    done = run(["env", f"PYTHONPATH={release}", sys.executable, "-c", RECORDER, name], tmp_path)
    assert done.returncode == 0, done.stderr
    module = types.ModuleType("queues")
    monkeypatch.setitem(sys.modules, "queues", module)
    exec(MACHINES, vars(module))
    replica = TypedStateMachine(getattr(module, name))
    log = pickle.loads((tmp_path / "log").read_bytes())
    for index, (elapsed_ms, entry, outcome, timer_ms, digests) in enumerate(log, 1):
        replica.advance(index, elapsed_ms, elapsed_ms)
        [found] = replica.apply(index, [entry], elapsed_ms)
        # The words and the lines of an exception may change.
        assert found == outcome or found[:1] == outcome[:1] == b"!", index
        assert replica.next_timer_ms == timer_ms, index
        if isinstance(digests, dict):
            assert replica.digest(lambda count: None) == digests, index
