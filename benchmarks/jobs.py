"""
Jobs per second, and the time from `put` to a waiting worker: three durable txraft servers beside RQ on one Redis.

Redis runs with `appendfsync always`, so both acknowledge only what is on disk. The contenders take turns. Each has the
same numbers of producer and worker processes. A producer puts one job at a time. A job only reports when it began.
RQ logs only warnings, and keeps results, since `result_ttl=0` costs it more requests. Its default `Worker` forks for
each job; `SimpleWorker` doesn't.

It needs `pip install '.[benchmarks]'` and redis-server.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import multiprocessing.pool
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

import attrs
import redis
import rq
from servers import DEADLINE_S, ROOT, cluster, free_ports

from txraft.client import connect
from txraft.parts import Coordinator

PAYLOAD = "x" * 100
STEP_S = 0.6
"""About how long one figure is measured in a round."""
FIGURES = (
    "put alone, one producer, jobs/s",
    "work alone, jobs/s",
    "put and work, one producer, jobs/s",
    "put and work, all producers, jobs/s",
    "put to waiting worker, ms",
)
PUTS: dict[str, Callable[[], object]] = {}
"""For each kind, a function that puts one job. The producers inherit them."""


def produce(kind: str, count: int) -> None:
    for _ in range(count):
        PUTS[kind]()


@attrs.define
class Contender:
    """A queue with running workers. `began` yields the time at which a worker began the next job."""

    kind: str
    producers: multiprocessing.pool.Pool
    began: Iterator[float]
    workers: list[subprocess.Popen[bytes]]
    batch: int = 20
    rounds: list[tuple[float, ...]] = attrs.Factory(list)

    def measure(self) -> tuple[float, ...]:
        """Return `FIGURES`."""
        put_s, work_s = self._apart()
        first = time.monotonic()
        produce(self.kind, self.batch)
        one_s = self.wait(self.batch) - first
        count = len(self.workers)
        share, first = -(-self.batch // count), time.monotonic()
        self.producers.starmap(produce, [(self.kind, share)] * count, chunksize=1)
        all_s = self.wait(share * count) - first
        latencies: list[float] = []
        stop = time.monotonic() + STEP_S
        while time.monotonic() < stop or len(latencies) < 5:
            # Until the worker has finished its last job and waits again.
            time.sleep(0.03)
            sent = time.monotonic()
            produce(self.kind, 1)
            latencies.append(next(self.began) - sent)
        rates = self.batch / put_s, self.batch / work_s, self.batch / one_s, share * count / all_s
        self.batch = max(20, round(rates[2] * STEP_S))
        return *rates, statistics.median(latencies) * 1000

    def _apart(self) -> tuple[float, float]:
        """Return the seconds to put a batch while the workers are paused, and the seconds to work it off."""
        self._signal(signal.SIGSTOP)
        first = time.monotonic()
        produce(self.kind, self.batch)
        middle = time.monotonic()
        self._signal(signal.SIGCONT)
        return middle - first, self.wait(self.batch) - middle

    def wait(self, count: int) -> float:
        """Wait for so many reports, and return the time of the last one."""
        return max(next(self.began) for _ in range(count))

    def _signal(self, number: int) -> None:
        for worker in self.workers:
            worker.send_signal(number)


@contextlib.contextmanager
def contender(kind: str, address: str, producers: multiprocessing.pool.Pool, count: int) -> Iterator[Contender]:
    """Start `count` workers."""
    paths = os.pathsep.join(map(str, [ROOT, ROOT / "benchmarks"]))
    command = [sys.executable, "-c", f"import job_worker; job_worker.work({kind!r}, {address!r})"]
    # A file, since a full pipe would hold the workers back.
    with tempfile.NamedTemporaryFile() as shared, open(shared.name, "ab") as reports:
        environment = os.environ | {"REPORT_FD": str(reports.fileno()), "PYTHONPATH": paths}
        workers = [subprocess.Popen(command, env=environment, pass_fds=[reports.fileno()]) for _ in range(count)]
        try:
            yield Contender(kind, producers, follow(reports.name), workers)
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()


def follow(path: str) -> Iterator[float]:
    """Yield the times in a file as the workers append them."""
    with open(path, "rb") as file:
        while True:
            deadline = time.monotonic() + DEADLINE_S
            while not (line := file.readline()):
                if time.monotonic() > deadline:
                    raise TimeoutError("no worker has begun the job")
                time.sleep(0.02)
            yield float(line)


@contextlib.contextmanager
def redis_server() -> Iterator[int]:
    """Start a Redis that syncs each write, on the same disk as the cluster. Return its port."""
    [port] = free_ports(1)
    with tempfile.TemporaryDirectory(prefix="txraft-benchmark-", dir=".") as directory:
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", directory, "--save", ""]
        command += ["--appendonly", "yes", "--appendfsync", "always"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            try:
                yield port
            finally:
                process.kill()


def report(contenders: list[Contender]) -> None:
    """Print the medians, and the median of how many times better txraft was in each round."""
    ours, *others = contenders
    print(f"{'':36}{ours.kind:>10}", *(f"{'RQ ' + each.kind:>18}{'ratio':>7}" for each in others))
    for place, figure in enumerate(FIGURES):
        cells = []
        for other in others:
            ratios = [a[place] / b[place] for a, b in zip(ours.rounds, other.rounds, strict=True)]
            ratio = statistics.median(ratios) ** (-1 if figure.endswith("ms") else 1)
            cells.append(f"{statistics.median(each[place] for each in other.rounds):18,.1f}{ratio:7.1f}")
        print(f"{figure:36}{statistics.median(each[place] for each in ours.rounds):10,.1f}", *cells)
    print("A ratio above 1 means that txraft is faster.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="a round takes about 10 s (default: 3)")
    parser.add_argument("--workers", type=int, default=4, help="worker processes, and as many producers (default: 4)")
    options = parser.parse_args()
    if options.rounds < 1 or options.workers < 1:
        parser.error("--rounds and --workers must be at least 1")
    if shutil.which("redis-server") is None:
        parser.error("redis-server is missing; on Debian: apt-get install redis-server")
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(redis_server())
        servers = stack.enter_context(cluster(settings="state_machine=coordinator", port_key="client_port"))
        address = ",".join(f"127.0.0.1:{server.port}" for server in servers)
        coordinator = stack.enter_context(connect(Coordinator, address, timeout=DEADLINE_S))
        PUTS["txraft"] = functools.partial(coordinator.jobs.put, PAYLOAD)
        for kind in ("Worker", "SimpleWorker"):
            queue = rq.Queue(kind, connection=redis.Redis("127.0.0.1", port))
            PUTS[kind] = functools.partial(queue.enqueue, "job_worker.job", PAYLOAD)
        pool = stack.enter_context(multiprocessing.get_context("fork").Pool(options.workers))
        contenders = [
            stack.enter_context(contender(kind, address if kind == "txraft" else str(port), pool, options.workers))
            for kind in PUTS
        ]
        for each in contenders:
            each.wait(options.workers)
        for each in contenders:
            # To warm up, and to find the size of a batch.
            each.measure()
        for _ in range(options.rounds):
            for each in contenders:
                each.rounds.append(each.measure())
        report(contenders)


if __name__ == "__main__":
    main()
