"""`Jobs` of the real release 0.3: its logs replay alike, and its jobs continue after the upgrade."""

from __future__ import annotations

import pickle
import sys

import pytest

from tests.support.processes import DEADLINE_S, TWISTD, free_ports, run, started, terminate, wait_until
from tests.support.releases import check_out, server_command
from txraft import Machine
from txraft.client import connect
from txraft.parts import Coordinator, Jobs
from txraft.typed.state_machine import TypedStateMachine

pytestmark = [pytest.mark.process, pytest.mark.full]


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return check_out("0.3", tmp_path_factory.mktemp("release"))


RECORDER = """
import pickle, random
from datetime import timedelta
from txraft import Machine
from txraft.parts import Jobs
from txraft.typed.calls import encode_call
from txraft.typed.state_machine import TypedStateMachine

class Own(Jobs[int]):
    version = 2

class Old(Machine):
    plain: Jobs[int] = Jobs(max_failed=3)
    own: Own

rng, replica, log, elapsed_ms, lease = random.Random(1), TypedStateMachine(Old), [], 0, timedelta(seconds=2)
for index in range(1, 3001):
    name, queue, worker = rng.choice(["plain", "own"]), rng.choice(["", "", "q", "empty"]), rng.choice("abc")
    part, jobs = getattr(Old, name), getattr(replica.machine, name)
    done = rng.choice([*((each, run.token) for each, run in jobs._runs.items()), (0, 0)])
    put = dict(queue=queue[:1].strip("e"), key=rng.choice([None, "k"]), delay=lease * rng.randrange(2), attempts=2)
    method, args, kwargs = rng.choice([
        *[(part.put, (index,), put), (part.claim, (worker, lease, queue), {})] * 2,
        *[(part.finish_and_claim, (*done, worker, lease, queue), {})] * 2,
        (rng.choice([part.finish, part.renew]), done, {}),
        (part.fail, (*done, "oops"), {}),
        (part.leave, (worker, queue, rng.choice([None, "unreadable"])), {}),
        (rng.choice([part.retry, part.drop]), (rng.choice([0, *jobs._jobs]),), {}),
        (rng.choice([part.retry_all, part.drop_all]), (queue,), {}),
    ])
    entry = replica.upgrade or encode_call(method, args, kwargs)
    elapsed_ms += rng.choice([0] * 30 + [1000] * 4 + [70_000])
    replica.advance(index, elapsed_ms, elapsed_ms)
    log.append((elapsed_ms, entry, replica.apply(index, [entry], elapsed_ms), index % 500 or replica.snapshot()))
pickle.dump(log, open("log", "wb"))
"""


class Own(Jobs[int]):
    version = 2


class Old(Machine):
    plain: Jobs[int] = Jobs(max_failed=3)
    own: Own


def test_a_random_log_of_0_3_gives_the_same_outcomes_and_snapshots(release, tmp_path):
    done = run(["env", f"PYTHONPATH={release}", sys.executable, "-c", RECORDER], tmp_path)
    assert done.returncode == 0, done.stderr
    replica = TypedStateMachine(Old)
    for index, (elapsed_ms, entry, outcomes, snapshot) in enumerate(pickle.loads((tmp_path / "log").read_bytes()), 1):
        replica.advance(index, elapsed_ms, elapsed_ms)
        assert replica.apply(index, [entry], elapsed_ms) == outcomes, index
        if isinstance(snapshot, list):
            assert replica.snapshot() == snapshot, index


OLD_CLIENT = """
import sys
from txraft.client import connect
from txraft.parts import Coordinator

jobs = connect(Coordinator, sys.argv[1], 60).jobs
for payload in ("bad", "waiting", "unwanted"):
    last_id = jobs.put(payload, attempts=1)
for job in jobs.work():
    with job:
        raise OSError("as asked")
    break
print(last_id)
"""


def test_the_upgrade_keeps_the_jobs_and_activates_the_new_revision(release, tmp_path, stack):
    rpc, client = free_ports(2)
    settings = f"servers=127.0.0.1:{rpc}\nrpc_port={rpc}\nclient_port={client}\nhttp_server_port=off\n"
    (tmp_path / "raft.conf").write_text(settings + "state_machine=coordinator\n")
    with started(server_command(release), tmp_path) as server:
        done = run(["env", f"PYTHONPATH={release}", sys.executable, "-c", OLD_CLIENT, f"127.0.0.1:{client}"], tmp_path)
        assert done.returncode == 0, done.stderr
        terminate(server)

    stack.enter_context(started([*TWISTD, "-n", "--pidfile=", "raftcore", "-c", "raft.conf"], tmp_path))
    wait_until(lambda: "revision 12 of txraft's parts" in (tmp_path / "output").read_text(), "the upgrade")
    jobs = stack.enter_context(connect(Coordinator, f"127.0.0.1:{client}", DEADLINE_S)).jobs
    assert [each.error for each in jobs.failed()] == ["OSError: as asked"]
    assert jobs.cancel(int(done.stdout))
    for job in jobs.work():
        with job:
            seen = job.payload, job.is_last_attempt
        break
    assert seen == ("waiting", True)
