"""`Jobs` beside the real release 0.3: its logs replay alike, and each release's workers serve the other's cluster."""

from __future__ import annotations

import contextlib
import pickle
import sys
from datetime import timedelta

import pytest

from tests.support.processes import DEADLINE_S, TWISTD, free_ports, run, started, terminate, wait_until
from tests.support.releases import check_out, server_command
from txraft import Machine
from txraft.client import connect
from txraft.errors import UpgradePending
from txraft.parts import Coordinator, Jobs
from txraft.typed.state_machine import TypedStateMachine

pytestmark = [pytest.mark.process, pytest.mark.long]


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


@pytest.mark.soak
def test_a_random_log_of_0_3_gives_the_same_outcomes_and_snapshots(release, tmp_path):
    done = run(["env", f"PYTHONPATH={release}", sys.executable, "-c", RECORDER], tmp_path)
    assert done.returncode == 0, done.stderr
    replica = TypedStateMachine(Old)
    for index, (elapsed_ms, entry, outcomes, snapshot) in enumerate(pickle.loads((tmp_path / "log").read_bytes()), 1):
        replica.advance(index, elapsed_ms, elapsed_ms)
        assert replica.apply(index, [entry], elapsed_ms) == outcomes, index
        if isinstance(snapshot, list):
            assert replica.snapshot() == snapshot, index


OLD_WORKER = """
import sys, txraft
from datetime import timedelta
from txraft.client import connect
from txraft.parts import Coordinator

cluster = connect(Coordinator, sys.argv[1], 60)
for job in cluster.jobs.work("old"):
    with job:
        if job.payload == "bad":
            raise OSError("as asked")
        cluster.jobs.put([txraft.__version__.rpartition(".")[0], job.payload], queue="answers")
    if job.payload == "last":
        break
errors = [each.error for each in cluster.jobs.failed("old")]
print(errors, cluster.jobs.overview()[0].name in ("old", "answers"), cluster.jobs.totals().failed)
"""


def test_workers_of_each_release_serve_a_cluster_before_and_after_its_upgrade(release, tmp_path):
    def answers(*payloads):
        """Let the old worker do jobs, and the new one those that this puts. Return if they were last attempts."""
        for payload in payloads:
            cluster.jobs.put(payload, queue="old", attempts=1)
        for payload in payloads:
            if payload != "bad":
                with next(loop) as job:
                    seen = job.payload
                assert seen == ["0.3", payload]
        cluster.jobs.put("x" * 100_000, queue="answers", attempts=1)
        with next(loop) as job:
            return job.is_last_attempt

    rpc, client = free_ports(2)
    settings = f"servers=127.0.0.1:{rpc}\nrpc_port={rpc}\nclient_port={client}\nhttp_server_port=off\n"
    (tmp_path / "raft.conf").write_text(settings + "state_machine=coordinator\n")
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(started(server_command(release), tmp_path))
        line = ["env", f"PYTHONPATH={release}", sys.executable, "-c", OLD_WORKER, f"127.0.0.1:{client}"]
        old_worker = stack.enter_context(started(line, tmp_path))
        cluster = stack.enter_context(connect(Coordinator, f"127.0.0.1:{client}", DEADLINE_S))
        loop = stack.enter_context(contextlib.closing(iter(cluster.jobs.work("answers", lease=timedelta(days=1)))))
        assert answers("a", "bad", "b") is False
        with pytest.raises(UpgradePending):
            cluster.jobs.cancel(1)
        terminate(server)
        stack.enter_context(started([*TWISTD, "-n", "--pidfile=", "raftcore", "-c", "raft.conf"], tmp_path))
        wait_until(lambda: "revision 12 of txraft's parts" in (tmp_path / "output").read_text(), "the upgrade")
        wait_until(lambda: answers("c"), "the new worker uses that revision")
        assert answers("bad", "x" * 100_000, "last") is True
        assert old_worker.wait(DEADLINE_S) == 0
    assert "['OSError: as asked', 'OSError: as asked'] True 2" in (tmp_path / "output").read_text()
