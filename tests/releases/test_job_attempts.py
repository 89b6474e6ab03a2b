"""Revision 3 of `Jobs`: logs of 0.4 replay without its rules, and workers follow them after the upgrade."""

from __future__ import annotations

import contextlib
import pickle
import signal
import sys

import pytest

from tests.support.processes import DEADLINE_S, ROOT, run, started, terminate, wait_until
from tests.support.real_servers import three_servers
from tests.support.releases import PREVIOUS, check_out, server_command
from txraft.client import connect
from txraft.parts import Coordinator
from txraft.typed.state_machine import TypedStateMachine

pytestmark = [pytest.mark.process, pytest.mark.full]


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    return {name: check_out(name, tmp_path_factory.mktemp("release")) for name in ("0.4", PREVIOUS)} | {"now": ROOT}


MACHINE = """
from datetime import timedelta
from txraft import Machine, command
from txraft.parts import Claimed, Failed, Jobs, on_failed

class Limited(Jobs[int]):
    @command
    def claim(self, worker: str, lease: timedelta = timedelta(seconds=30), queue: str = "") -> Claimed[int] | None:
        return super().claim(worker, lease, queue) if worker != "c" else None

class Old(Machine):
    plain: Jobs[int] = Jobs(max_failed=3)
    limited: Limited

    @command
    def complete(self, name: str, id: int, token: int) -> int:
        return getattr(self, name).complete(id, token)

    @on_failed("plain", queue="")
    def put_another(self, job: Failed[int]) -> None:
        self.plain.put(job.id, queue="q", attempts=1)
"""

RECORDER = """
import pickle, random, sys
from txraft.typed.calls import encode_call
from txraft.typed.state_machine import TypedStateMachine

rng, replica, log, elapsed_ms, used = random.Random(int(sys.argv[1])), TypedStateMachine(Old), [], 0, set()
for index in range(1, 6001):
    name, queue, worker = rng.choice(["plain", "plain", "limited"]), rng.choice(["", "", "q"]), rng.choice("abc")
    part, jobs, lease = getattr(Old, name), getattr(replica.machine, name), timedelta(seconds=rng.choice([2, 30]))
    runs = [(each, run.token) for each, run in jobs._runs.items()]
    one, any_id = rng.choice([*runs, (0, 0)]), rng.choice([0, *jobs._jobs])
    done = tuple(each for each in runs if jobs._runs[each[0]].worker == worker and rng.random() < 0.8)
    put = dict(queue=queue, key=rng.choice([None, None, "k"]), delay=lease * (rng.random() < 0.2))
    method, args, kwargs = rng.choice([
        *[(part.put, (index,), put | dict(attempts=rng.randint(1, 3)))] * rng.choice([2, 7][: 1 + index // 300 % 2]),
        *[(part.claim_next, (worker, lease, queue, done, rng.choice([1, 1, 4]), rng.random() < 0.8), {})] * 5,
        (part.claim, (worker, lease, queue), {}),
        (part.finish_and_claim, (*one, worker, lease, queue), {}),
        (rng.choice([part.finish, part.renew]), one, {}),
        rng.choice([(part.fail, (*one, "oops"), {}), (Old.complete, (name, *one), {})]),
        (part._txraft_report, (worker, done[:1], rng.choice([None, one[0]])), {}),
        (part.leave, (worker, queue, rng.choice([None, "unreadable"])), {}),
        (rng.choice([part.retry, part.drop, part.cancel]), (any_id,), {}),
    ])
    entry = replica.upgrade or encode_call(method, args, kwargs)
    elapsed_ms += rng.choice([0] * 60 + [1000] * 8 + [11_000, 70_000])
    replica.advance(index, elapsed_ms, elapsed_ms)
    log.append((elapsed_ms, entry, replica.apply(index, [entry], elapsed_ms), index % 20 or replica.snapshot()))
    used |= {each for each in ("prefetched", "singles", "batches", "watchers") if getattr(jobs, "_Jobs__" + each)}
assert len(used) == 4 and replica.machine.plain._txraft_revision == 2
pickle.dump(log, open("log", "wb"))
"""


@pytest.mark.parametrize("seed", [1, *range(2, 6)])
def test_a_random_log_of_0_4_gives_the_same_outcomes_and_snapshots(releases, tmp_path, monkeypatch, seed):
    (tmp_path / f"recorded_{seed}.py").write_text(MACHINE)
    program = f"from recorded_{seed} import *" + RECORDER
    done = run(["env", f"PYTHONPATH={releases['0.4']}", sys.executable, "-c", program, str(seed)], tmp_path)
    assert done.returncode == 0, done.stderr
    monkeypatch.syspath_prepend(tmp_path)
    replica = TypedStateMachine(__import__(f"recorded_{seed}").Old)
    for index, (elapsed_ms, entry, outcomes, snapshot) in enumerate(pickle.loads((tmp_path / "log").read_bytes()), 1):
        replica.advance(index, elapsed_ms, elapsed_ms)
        assert replica.apply(index, [entry], elapsed_ms) == outcomes, index
        if isinstance(snapshot, list):
            assert replica.snapshot() == snapshot, index


WORKER = """
import ctypes, os, sys
from datetime import timedelta
from txraft.client import connect
from txraft.parts import Coordinator

addresses, queue, lease_s = sys.argv[1:]
for job in connect(Coordinator, addresses, 60).jobs.work(queue, lease=timedelta(seconds=int(lease_s))):
    with job:
        os.write(1, f"{queue} begins {job.payload}\\n".encode())
        if job.payload == "dies":
            os._exit(1)
        if job.payload == "holds the GIL":
            ctypes.PyDLL(None).sleep(14)
"""


class Site:
    """A coordinator of three servers, and its workers. A queue's name begins with its workers' release."""

    def __init__(self, releases, directory, stack):
        self._releases, self._directory, self._stack = releases, directory, stack
        self.servers = three_servers(directory, "state_machine=coordinator", port_key="client_port")
        self._addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in self.servers)
        self.jobs = stack.enter_context(connect(Coordinator, self._addresses, DEADLINE_S)).jobs

    def start(self, release):
        """Stop all servers, and then start them with this release."""
        for server in self.servers:
            if server.process is not None:
                terminate(server.process)
        for server in self.servers:
            command = server_command(self._releases[release])
            server.process = self._stack.enter_context(started(command, server.directory))

    def worker(self, queue, lease_s=30):
        path = self._releases[queue.split()[0]]
        line = ["env", f"PYTHONPATH={path}", sys.executable, "-c", WORKER, self._addresses, queue, str(lease_s)]
        return self._stack.enter_context(started(line, self._directory))

    def runs(self, queue, payload):
        return (self._directory / "output").read_text().count(f"{queue} begins {payload}\n")

    def idle_workers(self, queues):
        """Start a worker for each queue, and return them when each has done a quick job."""
        workers = [self.worker(queue) for queue in queues]
        for queue in queues:
            self.jobs.put("quick", queue=queue)
        wait_until(lambda: not any(map(self.jobs.listing, queues)), "the workers are idle")
        return workers

    def runs_of_a_deadly_job(self, attempts):
        """Return how often it runs after a quick job, for each queue in `attempts`."""

        def have_failed():
            for queue in attempts:
                if workers[queue].poll() is not None:
                    workers[queue] = self.worker(queue, lease_s=2)
            return all(map(self.jobs.failed, attempts))

        for queue, count in attempts.items():
            for payload in ("quick", "dies"):
                self.jobs.put(payload, queue=queue, attempts=count)
        workers = {queue: self.worker(queue, lease_s=2) for queue in attempts}
        wait_until(have_failed, "the jobs have failed")
        for each in workers.values():
            each.kill()
        return {queue: self.runs(queue, "dies") for queue in attempts}


@pytest.fixture
def site(releases, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(releases, tmp_path, stack)


def test_a_job_that_kills_workers_of_either_release_runs_as_often_as_its_attempts(site):
    site.start("now")
    attempts = {f"{release} with {count}": count for release in (PREVIOUS, "now") for count in (1, 2)}
    assert site.runs_of_a_deadly_job(attempts) == attempts


def test_the_rules_start_with_the_upgrade_from_0_4_also_for_workers_that_its_log_has_as_idle(site):
    def state_after_put():
        """Put a job for the paused worker of 0.4, and return its state. Then let the worker do it."""
        site.jobs.put("quick", queue="0.4")
        [job] = site.jobs.listing("0.4")
        old_worker.send_signal(signal.SIGCONT)
        wait_until(lambda: not site.jobs.listing("0.4"), "the job is done")
        return job.state

    def put_starts_a_job():
        old_worker.send_signal(signal.SIGSTOP)
        return state_after_put() == "running"

    site.start("0.4")
    assert site.runs_of_a_deadly_job({"0.4 early": 1}) == {"0.4 early": 2}
    old_worker, _ = site.idle_workers(queues := ["0.4", "now"])
    wait_until(put_starts_a_job, "put starts a job for the worker of 0.4")

    old_worker.send_signal(signal.SIGSTOP)
    site.start("now")
    outputs = [server.directory / "output" for server in site.servers]
    wait_until(lambda: all("revision 12 of txraft's parts" in each.read_text() for each in outputs), "the upgrade")
    assert state_after_put() == "waiting"
    for queue in queues:
        site.jobs.put("holds the GIL", queue=queue)
    assert site.runs_of_a_deadly_job({"now late": 1}) == {"now late": 1}
    wait_until(lambda: not any(map(site.jobs.listing, queues)), "the long jobs are done")
    assert [site.runs(queue, "holds the GIL") for queue in queues] == [1, 1]
