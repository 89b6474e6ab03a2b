"""
Compares the CPU time of three idle servers with etcd's and PySyncObj's.

    python -m benchmarks.comparisons.idle [--against DIR]

All clusters run at the same time, with their default timeouts. Three loads alternate: none, one silent watch for each
server, and two commands a second. Needs Linux, and `etcd` on the PATH.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import pathlib
import shutil
import statistics
import time

from benchmarks.comparisons.helpers import idle_clusters
from benchmarks.comparisons.helpers.idle_clusters import Cluster
from benchmarks.support import servers
from benchmarks.support.servers import checkout_in
from benchmarks.support.turns import summary

SETTLE_S = 3
"""After this time, txraft has compared its replicas, which is the last work that a command causes."""

COMMAND_S = 0.5

IDLE = "idle"
WATCHES = "watches"
COMMANDS = "commands"

Usage = tuple[float, float]
"""CPU time, and how often the threads were scheduled."""


def used(cluster: Cluster) -> Usage:
    """Return what all threads have used so far. `ps` counts only whole 10 ms."""
    paths = [path for pid in cluster.pids for path in pathlib.Path(f"/proc/{pid}/task").glob("*/schedstat")]
    rows = [path.read_text().split() for path in paths]
    return sum(int(row[0]) for row in rows) / 1e9, sum(int(row[2]) for row in rows)


def measure(clusters: dict[str, Cluster], load: str, seconds: float) -> dict[str, Usage]:
    """Return what each cluster that supports a load uses in a second of it."""
    if load == WATCHES:
        clusters = {name: cluster for name, cluster in clusters.items() if cluster.watch}
        for cluster in clusters.values():
            cluster.watch()
    run(clusters, load, SETTLE_S)
    before = {name: used(cluster) for name, cluster in clusters.items()}
    took_s = run(clusters, load, seconds)
    after = {name: used(cluster) for name, cluster in clusters.items()}
    return {
        name: ((cpu_s - before[name][0]) / took_s, (wake_ups - before[name][1]) / took_s)
        for name, (cpu_s, wake_ups) in after.items()
    }


def run(clusters: dict[str, Cluster], load: str, seconds: float) -> float:
    """Let a load run for about `seconds`, and return for how long exactly."""
    began = time.monotonic()
    for step in range(1, round(seconds / COMMAND_S) + 1):
        for cluster in clusters.values() if load == COMMANDS else ():
            cluster.command()
        time.sleep(max(0.0, began + step * COMMAND_S - time.monotonic()))
    return time.monotonic() - began


def report(usages: dict[tuple[str, str], list[Usage]], name: str, load: str) -> str:
    own = usages[name, load]
    share, wake_ups = map(statistics.median, zip(*own, strict=True))
    line = f"{name:24} {load:9} {100 * share:5.1f} % of a core {wake_ups:5.0f} wake-ups/s"
    for label, key in {"etcd": ("etcd", load), "idle": (name, IDLE), "before": (f"{name}, before", load)}.items():
        if key in usages and key != (name, load):
            line += "   " + summary([ours[0] / other[0] for ours, other in zip(own, usages[key], strict=True)], label)
    return line


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare the CPU time of three quiet servers with other systems'.")
    add = parser.add_argument
    add("--turns", type=int, default=5, help="how many periods of each load to measure; default: 5")
    add("--seconds", type=float, default=5.0, help="how long each period takes; default: 5")
    add("--checkout", type=checkout_in, metavar="DIR", default=servers.ROOT, help="measure the txraft in this checkout")
    add("--against", type=checkout_in, metavar="DIR", help="also measure an earlier checkout")
    options = parser.parse_args()
    if options.turns < 1 or options.seconds < 1:
        parser.error(f"--turns is {options.turns}, and --seconds is {options.seconds:g}; use 1 or more for both")
    if not shutil.which("etcd"):
        raise SystemExit("etcd is missing. On Debian: apt-get install etcd-server")
    starts = {"etcd": idle_clusters.etcd(), "PySyncObj": idle_clusters.pysyncobj()}
    for name, start in idle_clusters.OF_TXRAFT.items():
        starts[name] = start(options.checkout)
        if options.against:
            starts[f"{name}, before"] = start(options.against)
    usages = collections.defaultdict(list)
    with contextlib.ExitStack() as stack:
        clusters = {}
        for name, start in starts.items():
            clusters[name] = stack.enter_context(start)
            clusters[name].command()  # Wait for each cluster, since dozens of starts at once can exceed a deadline.
        run(clusters, COMMANDS, 2 * SETTLE_S)
        for load in [IDLE, WATCHES, COMMANDS] * options.turns:
            for name, usage in measure(clusters, load, options.seconds).items():
                usages[name, load].append(usage)
    for name, load in usages:
        print(report(usages, name, load))


if __name__ == "__main__":
    main()
