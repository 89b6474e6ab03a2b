"""
Measures the throughput, latency and CPU time of three servers on this host.

    python -m benchmarks.hot_path.run [ROW ...]

Each row shows operations per second, latencies, and the CPU time of all servers per operation. It also compares the
result with a bare server or disk, which is measured at the same time. Quote this ratio, because the other figures
depend on the host and its load.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import pathlib
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

from benchmarks.hot_path.helpers import bare
from benchmarks.support import calls
from benchmarks.support.load import Result, closed_loop, get_request, joined, set_request
from benchmarks.support.servers import Server, cluster, free_ports, leader_of

SLICES = 10


@contextlib.contextmanager
def bare_server() -> Iterator[int]:
    (port,) = free_ports(1)
    process = subprocess.Popen([sys.executable, bare.__file__, str(port)])
    try:
        for _ in range(200):
            with contextlib.suppress(OSError):
                closed_loop(port, get_request, 1, 1, 1)
                break
            time.sleep(0.05)
        yield port
    finally:
        process.kill()
        process.wait()


def show(name: str, result: Result, cpu_s: float, beside: str) -> None:
    print(
        f"{name:34} {result.rate:9,.0f} ops/s  p50 {result.percentile_ms(50):6.2f} ms  "
        f"p99 {result.percentile_ms(99):6.2f} ms  {1e6 * cpu_s / result.operations:6.1f} µs CPU/op  {beside}",
        flush=True,
    )


def measure(name: str, request: Callable[[int], bytes], operations: int, connections: int, in_flight: int) -> None:
    with cluster() as servers:
        leader = leader_of(servers)
        closed_loop(leader.port, set_request, 20_000, 1, 256)
        before = sum(server.cpu_s for server in servers)
        result = closed_loop(leader.port, request, operations, connections, in_flight)
        cpu_s = sum(server.cpu_s for server in servers) - before
    with bare_server() as port:
        baseline = closed_loop(port, request, operations, connections, in_flight)
    show(name, result, cpu_s, f"{result.rate / baseline.rate:.2f} of a bare server")


def beside_sets(name: str, operations: int, in_flight: int, compare: Callable[[Result, Result], str]) -> None:
    """
    Measure typed calls and SETs by turns, in short slices. So the load of the machine is the same for both.

    :param compare: called with the results of the calls and of the SETs.
    """
    deposits, sets = [], []
    with cluster() as kv, calls.remote() as client:
        port = leader_of(kv).port
        for _ in range(SLICES + 1):
            sets.append(closed_loop(port, set_request, operations, 1, in_flight))
            deposits.append(client.closed_loop(operations, in_flight))
    # The first slices include the first connection, and much that Python does only once.
    of_calls, of_sets = joined(deposits[1:]), joined(sets[1:])
    show(name, of_calls, sum(of_calls.cpu_s[1:]), compare(of_calls, of_sets))


def beside_plain(name: str, operations: int, connections: int, in_flight: int) -> None:
    """Measure SETs with and without TLS by turns, in short slices. So the load of the machine is the same for both."""
    results: dict[bool, list[Result]] = {True: [], False: []}
    cpu_s = {True: 0.0, False: 0.0}
    with cluster(encrypts=True) as encrypted, cluster() as plain:
        leaders = {True: leader_of(encrypted), False: leader_of(plain)}
        for number in range(SLICES + 1):
            for encrypts, servers in ((True, encrypted), (False, plain)):
                leader, before = leaders[encrypts], sum(server.cpu_s for server in servers)
                result = closed_loop(
                    leader.port, set_request, operations, connections, in_flight, encryption=leader.encryption
                )
                # The first slice includes much that Python does only once.
                if number:
                    results[encrypts].append(result)
                    cpu_s[encrypts] += sum(server.cpu_s for server in servers) - before
    speed = statistics.median(one.rate / other.rate for one, other in zip(results[True], results[False], strict=True))
    more_ms = joined(results[True]).percentile_ms(50) - joined(results[False]).percentile_ms(50)
    beside = (
        f"{speed:.2f} of the speed without TLS, {cpu_s[True] / cpu_s[False]:.2f} of the CPU time, {more_ms:+.2f} ms"
    )
    show(name, joined(results[True]), cpu_s[True], beside)


def tls() -> None:
    beside_plain("TLS, one connection, 256 in flight", 20_000, 1, 256)
    beside_plain("TLS, 64 connections, one in flight", 10_000, 64, 1)
    beside_plain("TLS, one SET in flight", 300, 1, 1)
    # The latency is without the handshake, but the CPU time is with it.
    beside_plain("TLS, one SET on each new connection", 50, 50, 1)


def one_in_flight() -> None:
    with cluster() as servers:
        leader = leader_of(servers)
        closed_loop(leader.port, set_request, 200, 1, 1)
        before = sum(server.cpu_s for server in servers)
        result = closed_loop(leader.port, set_request, 3000, 1, 1)
        cpu_s = sum(server.cpu_s for server in servers) - before
    show("one SET in flight", result, cpu_s, f"{bare.syncs_per_second() / result.rate:.1f} bare syncs long")


def inside() -> None:
    with cluster(settings="state_machine=inside:plugin") as servers:
        leader = leader_of(servers)
        paths = [server.directory / "inside.json" for server in servers]
        written: list[pathlib.Path] = []
        before = sum(server.cpu_s for server in servers)
        while not written:
            time.sleep(0.2)
            written = [path for path in paths if path.exists() and path.stat().st_size]
        time.sleep(0.5)
        cpu_s = sum(server.cpu_s for server in servers) - before
        facts = json.loads(written[0].read_text())
        assert leader.process.poll() is None
    result = Result(facts["operations"], facts["seconds"], facts["latencies"])
    show(
        "inside the leader, 256 in flight",
        result,
        cpu_s,
        f"leader alone {1e6 * facts['cpu_s'] / result.operations:.1f} µs",
    )


def redis_benchmark() -> None:
    """64 connections with one SET in flight on each. Uses redis-benchmark if it is installed."""
    if shutil.which("redis-benchmark") is None:
        measure("64 connections, own client", set_request, 60_000, 64, 1)
        return

    def rate(port: int) -> tuple[float, str]:
        command = [
            "redis-benchmark",
            "-p",
            str(port),
            "-t",
            "set",
            "-n",
            "100000",
            "-c",
            "64",
            "-d",
            "100",
            "-r",
            "10000",
        ]
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        (figure,) = re.findall(r"throughput summary: ([\d.]+)", output)
        latency = re.findall(r"latency summary.*\n.*\n\s*([\d. ]+)", output)
        return float(figure), "avg min p50 p95 p99 max ms: " + " ".join(latency[0].split())

    with cluster() as servers:
        leader = leader_of(servers)
        before = sum(server.cpu_s for server in servers)
        figure, latency = rate(leader.port)
        cpu_s = sum(server.cpu_s for server in servers) - before
    with bare_server() as port:
        baseline, _ = rate(port)
    print(
        f"{'64 connections, redis-benchmark':34} {figure:9,.0f} ops/s  {latency}  {cpu_s * 10:6.1f} µs CPU/op  "
        f"{figure / baseline:.2f} of a bare server",
        flush=True,
    )


def redis() -> None:
    """One Redis server that syncs each write, for comparison."""
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory(dir=".") as name:
        directory = str(pathlib.Path(name).absolute())
        options = ["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--dir", directory]
        server = subprocess.Popen(["redis-server", "--port", str(port), *options], stdout=subprocess.DEVNULL)
        try:
            time.sleep(1)
            for connections in (64, 1):
                result = closed_loop(port, set_request, 50_000 if connections > 1 else 3000, connections, 1)
                show(f"Redis, one server, {connections} connections", result, 0.0, "not replicated")
        finally:
            server.kill()
            server.wait()


def fail_over(kills: int = 9) -> None:
    """The time from the kill of a leader to the next successful write."""
    seconds = []
    for _ in range(kills):
        with cluster() as servers:
            leader = leader_of(servers)
            time.sleep(0.5)
            others = [server for server in servers if server is not leader]
            began = time.perf_counter()
            leader.process.kill()
            while not _accepts(others):
                time.sleep(0.002)
            seconds.append(time.perf_counter() - began)
    print(
        f"{'kill to the next successful write':34} median {statistics.median(seconds):.3f} s, "
        f"min {min(seconds):.3f}, max {max(seconds):.3f}, {kills} kills, timeouts 150 to 300 ms",
        flush=True,
    )


def _accepts(servers: list[Server]) -> bool:
    return any(server.ask(b"set after kill").startswith(b"OK") for server in servers)


def memory() -> None:
    with cluster() as servers:
        leader = leader_of(servers)
        empty = [server.rss_mib for server in servers]
        closed_loop(leader.port, set_request, 200_000, 1, 256)
        full = [server.rss_mib for server in servers]
    print(
        f"{'memory after 200,000 writes':34} {max(full):.0f} MiB in the largest server, {max(empty):.0f} MiB before",
        flush=True,
    )


ROWS: dict[str, Callable[[], None]] = {
    "inside": inside,
    "pipelined": lambda: measure("one connection, 256 SETs in flight", set_request, 200_000, 1, 256),
    "connections": redis_benchmark,
    "one": one_in_flight,
    "reads": lambda: measure("one connection, 256 GETs in flight", get_request, 200_000, 1, 256),
    "calls": lambda: beside_sets(
        "one AsyncClient, 256 calls in flight", 3000, 256, lambda calls, sets: f"{calls.rate / sets.rate:.2f} of SETs"
    ),
    "call": lambda: beside_sets(
        "one call in flight",
        100,
        1,
        lambda calls, sets: f"{calls.percentile_ms(50) - sets.percentile_ms(50):.2f} ms more than a SET",
    ),
    "tls": tls,
    "fail-over": fail_over,
    "memory": memory,
} | ({"redis": redis} if shutil.which("redis-server") else {})

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Measure a cluster of three servers on this machine.")
    parser.add_argument("row", nargs="*", help=f"any of {', '.join(ROWS)}; default: all")
    rows = parser.parse_args().row
    if unknown := [row for row in rows if row not in ROWS]:
        parser.error(f"there is no row {unknown[0]}; use any of {', '.join(ROWS)}")
    for row in rows or ROWS:
        ROWS[row]()
