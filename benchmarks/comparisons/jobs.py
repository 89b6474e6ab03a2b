"""
Compares the throughput and latency of jobs on three txraft servers with RQ's on one Redis server.

    python -m benchmarks.comparisons.jobs [--short]

Redis runs with `appendfsync always`, so both acknowledge only what is on disk. They are measured alternately, with the
same numbers of producer and worker processes. A producer puts one job at a time. A job only reports when it began.
RQ logs only warnings, and keeps results, since `result_ttl=0` costs it more requests. Its default `Worker` forks for
each job; `SimpleWorker` doesn't.

`--short` measures only the last two rows, beside `SimpleWorker`. The row of short jobs uses `work(batch=64)`, for which
RQ has no equivalent. All other rows use `work()`.

It needs `pip install '.[benchmarks]'` and redis-server.
"""

from __future__ import annotations

import argparse
import asyncio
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

from benchmarks.support.servers import DEADLINE_S, ROOT, cluster, free_ports
from txraft.client import AsyncClient, connect
from txraft.parts import Coordinator

WORKER = "benchmarks.comparisons.helpers.job_worker"
PAYLOAD = "x" * 100
BATCH = 64
STEP_S = 0.6
"""About how long one figure is measured in a round."""
FIGURES = (
    "put alone, one producer, jobs/s",
    "work alone, jobs/s",
    "put and work, one producer, jobs/s",
    "put and work, all producers, jobs/s",
    f"short jobs, batch={BATCH}, work alone, jobs/s",
    "put to waiting worker, ms",
)
PUTS: dict[str, Callable[[], object]] = {}
"""For each kind, a function that puts one job. The producers inherit them."""


def produce(kind: str, count: int) -> None:
    for _ in range(count):
        PUTS[kind]()


def fill(address: str, count: int) -> None:
    """Put jobs for the workers with batches, many at a time. One by one, that would take too long."""

    async def put_all() -> None:
        async with AsyncClient(Coordinator, address, timeout=DEADLINE_S) as client:
            put = functools.partial(client.call, Coordinator.jobs.put, PAYLOAD, queue=f"batch {BATCH}")
            for first in range(0, count, 500):
                await asyncio.gather(*(put() for _ in range(min(500, count - first))))

    asyncio.run(put_all())


@attrs.define
class Workers:
    """Running workers. `began` yields the time at which one of them began the next job."""

    processes: list[subprocess.Popen[bytes]]
    began: Iterator[float]

    def apart(self, put: Callable[[int], None], count: int) -> tuple[float, float]:
        """Return the seconds to put jobs while the workers are paused, and the seconds to work them off."""
        self._signal(signal.SIGSTOP)
        first = time.monotonic()
        put(count)
        middle = time.monotonic()
        self._signal(signal.SIGCONT)
        return middle - first, self.wait(count) - middle

    def wait(self, count: int) -> float:
        """Wait for so many reports, and return the time of the last one."""
        return max(next(self.began) for _ in range(count))

    def _signal(self, number: int) -> None:
        for process in self.processes:
            process.send_signal(number)


@attrs.define
class Contender:
    """
    A queue with its workers.

    :ivar for_short: the workers for the row of short jobs, and `put_short` puts so many jobs for them.
    :ivar count: how many jobs take about `STEP_S`. `short_count` is the same for short jobs.
    """

    kind: str
    producers: multiprocessing.pool.Pool
    workers: Workers
    for_short: Workers
    put_short: Callable[[int], None]
    count: int = 20
    short_count: int = 200
    rounds: list[tuple[float, ...]] = attrs.Factory(list)

    def measure(self, is_short: bool) -> tuple[float, ...]:
        """Return `FIGURES`, or only the last two."""
        return *(() if is_short else self._rates()), self._short_rate(), self._latency_ms()

    def _rates(self) -> tuple[float, ...]:
        count, put = self.count, functools.partial(produce, self.kind)
        put_s, work_s = self.workers.apart(put, count)
        first = time.monotonic()
        put(count)
        one_s = self.workers.wait(count) - first
        producers = len(self.workers.processes)
        share, first = -(-count // producers), time.monotonic()
        self.producers.starmap(produce, [(self.kind, share)] * producers, chunksize=1)
        all_s = self.workers.wait(share * producers) - first
        self.count = max(20, round(count / one_s * STEP_S))
        return count / put_s, count / work_s, count / one_s, share * producers / all_s

    def _short_rate(self) -> float:
        rate = self.short_count / self.for_short.apart(self.put_short, self.short_count)[1]
        self.short_count = max(20, round(rate * STEP_S))
        return rate

    def _latency_ms(self) -> float:
        latencies: list[float] = []
        stop = time.monotonic() + STEP_S
        while time.monotonic() < stop or len(latencies) < 5:
            # Until the worker has finished its last job and waits again.
            time.sleep(0.03)
            sent = time.monotonic()
            produce(self.kind, 1)
            latencies.append(next(self.workers.began) - sent)
        return statistics.median(latencies) * 1000


@contextlib.contextmanager
def running(kind: str, address: str, count: int, batch: int = 1) -> Iterator[Workers]:
    """Start `count` workers, and wait until they are there."""
    command = [sys.executable, "-c", f"from {WORKER} import work; work({kind!r}, {address!r}, {batch})"]
    # A file, since a full pipe would hold the workers back.
    with tempfile.NamedTemporaryFile() as shared, open(shared.name, "ab") as reports:
        environment = os.environ | {"REPORT_FD": str(reports.fileno()), "PYTHONPATH": str(ROOT)}
        workers = [subprocess.Popen(command, env=environment, pass_fds=[reports.fileno()]) for _ in range(count)]
        try:
            started = Workers(workers, follow(reports.name))
            started.wait(count)
            yield started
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
    print(f"{'':42}{ours.kind:>10}", *(f"{'RQ ' + each.kind:>18}{'ratio':>7}" for each in others))
    for place, figure in enumerate(FIGURES[-len(ours.rounds[0]) :]):
        cells = []
        for other in others:
            ratios = [a[place] / b[place] for a, b in zip(ours.rounds, other.rounds, strict=True)]
            ratio = statistics.median(ratios) ** (-1 if figure.endswith("ms") else 1)
            cells.append(f"{statistics.median(each[place] for each in other.rounds):18,.1f}{ratio:7.2f}")
        print(f"{figure:42}{statistics.median(each[place] for each in ours.rounds):10,.1f}", *cells)
    print("A ratio above 1 means that txraft is faster.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="a round takes about 15 s (default: 3)")
    parser.add_argument("--workers", type=int, default=4, help="worker processes, and as many producers (default: 4)")
    parser.add_argument("--short", action="store_true", help="only the last two rows; a round takes about 4 s")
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
        PUTS["txraft"] = functools.partial(coordinator.jobs.put, PAYLOAD, queue="batch 1")
        for kind in ["SimpleWorker"] if options.short else ["Worker", "SimpleWorker"]:
            queue = rq.Queue(kind, connection=redis.Redis("127.0.0.1", port))
            PUTS[kind] = functools.partial(queue.enqueue, f"{WORKER}.job", PAYLOAD)
        pool = stack.enter_context(multiprocessing.get_context("fork").Pool(options.workers))
        contenders = []
        for kind in PUTS:
            start = functools.partial(running, kind, address if kind == "txraft" else str(port), options.workers)
            workers = for_short = stack.enter_context(start())
            put_short = functools.partial(produce, kind)
            if kind == "txraft":
                for_short, put_short = stack.enter_context(start(BATCH)), functools.partial(fill, address)
            contenders.append(Contender(kind, pool, workers, for_short, put_short))
        for each in contenders * 2:
            # To warm up, and to find the numbers of jobs.
            each.measure(options.short)
        for _ in range(options.rounds):
            for each in contenders:
                each.rounds.append(each.measure(options.short))
        report(contenders)


if __name__ == "__main__":
    main()
