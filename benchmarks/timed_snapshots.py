"""
Measures what timed snapshots cost a plugin without digests: python benchmarks/timed_snapshots.py CHECKOUT

CHECKOUT has txraft 0.7, which takes none. Two clusters of three durable servers get their load by turns. The one that
waits is stopped by a signal, so that its snapshots fall into its own turns.

First, one write causes a snapshot in the idle cluster. That gives the CPU time of one snapshot, with its hash.
"""

from __future__ import annotations

import argparse
import pathlib
import signal
import statistics
import time

import psutil
import servers
from load import Result, closed_loop, joined

SIZES = {"1kB": 1000, "1MB": 1_000_000, "100MB": 100_000_000}
TURN_S = 10.0
"""As long as the shortest pause between two snapshots."""
CALM = "min_election_timeout=2000\nmax_election_timeout=4000\nstate_machine=table_plugin:plugin\n"

Cluster = list[servers.Server]


def write(leader: servers.Server, count: int) -> Result:
    return closed_loop(leader.port, lambda number: b"%d\r\n" % (number * 401), count, 4, 64, 1000)


def first_snapshot_s(cluster: Cluster) -> float:
    """Return the CPU time of the child that writes a server's first timed snapshot."""
    processes = [psutil.Process(each.process.pid) for each in cluster]

    def childrens_s() -> list[float]:
        return [sum(each.cpu_times()[2:4]) for each in processes]

    write(servers.leader_of(cluster), 1)
    time.sleep(TURN_S - 1)
    before, deadline = childrens_s(), time.monotonic() + servers.DEADLINE_S
    while not all(any(each.directory.rglob("*.snapshot")) for each in cluster):
        if time.monotonic() > deadline:
            raise SystemExit("the servers have taken no timed snapshot")
        time.sleep(0.1)
    return statistics.mean(childrens_s()) - statistics.mean(before)


def turn(cluster: Cluster) -> Result:
    send(cluster, signal.SIGCONT)
    leader, results, end = servers.leader_of(cluster), [], time.monotonic() + TURN_S
    while time.monotonic() < end:
        results.append(write(leader, 5000))
    send(cluster, signal.SIGSTOP)
    return joined(results)


def send(cluster: Cluster, number: int) -> None:
    for server in cluster:
        server.process.send_signal(number)


def measure(name: str, checkout: pathlib.Path, pairs: int) -> None:
    settings = f"{CALM}table_bytes={SIZES[name]}"
    with (
        servers.cluster(settings=settings, port_key="table_port", checkout=checkout) as old,
        servers.cluster(settings=settings, port_key="table_port") as new,
    ):
        write(servers.leader_of(old), 1)
        cpu_s = first_snapshot_s(new)
        send(old + new, signal.SIGSTOP)
        turns: list[tuple[Cluster, list[Result]]] = [(old, []), (new, [])]
        for number in range(pairs):
            for cluster, results in turns[:: -1 if number % 2 else 1]:
                results.append(turn(cluster))
    (_, before), (_, now) = turns
    ratios = [ours.rate / theirs.rate for ours, theirs in zip(now, before, strict=True)]
    spread = f"{statistics.median(ratios):.3f} times ({min(ratios):.2f} to {max(ratios):.2f})"
    print(f"{name}: {spread}; one snapshot takes {cpu_s * 1000:,.0f} ms of CPU time on each server")
    for label, result in ("earlier", joined(before)), ("now", joined(now)):
        latency = f"p99 {result.percentile_ms(99):.1f} ms, longest {result.percentile_ms(100):.0f} ms"
        print(f"    {label:8} {result.rate:9,.0f} writes/s, {latency}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=pathlib.Path)
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=[*SIZES])
    parser.add_argument("--pairs", type=int, default=4, help="each takes 20 s")
    options = parser.parse_args()
    for name in options.sizes:
        measure(name, options.checkout, options.pairs)


if __name__ == "__main__":
    main()
