"""
Compares the CPU time of three idle servers with etcd's: python benchmarks/idle.py

All clusters run at the same time, with their default timeouts. Needs Linux, and `etcd` on the PATH.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import pathlib
import shutil
import statistics
import time
from collections.abc import Iterator, Sequence

import servers
from compare import checkout_in, summary
from shop import Shop
from stores import Etcd, Txraft

from txraft.client import connect

SETTLE_S = 10
"""After this time, a new cluster has finished the work of its start."""


def used(cluster: Sequence[servers.Server]) -> tuple[float, int]:
    """Return the CPU time of all threads so far, and how often they were scheduled. `ps` counts only whole 10 ms."""
    paths = [path for each in cluster for path in pathlib.Path(f"/proc/{each.process.pid}/task").glob("*/schedstat")]
    rows = [path.read_text().split() for path in paths]
    return sum(int(row[0]) for row in rows) / 1e9, sum(int(row[2]) for row in rows)


@contextlib.contextmanager
def clusters(checkout: pathlib.Path) -> Iterator[dict[str, Sequence[servers.Server]]]:
    """Yield the clusters by their names, when each has a leader."""
    with (
        Etcd.start(3) as etcd,
        Txraft.start(3, checkout) as store,
        servers.cluster(3, "state_machine=shop:Shop", "client_port", has_admin=True, checkout=checkout) as typed,
    ):
        addresses = ",".join(f"{server.host}:{server.port}" for server in typed)
        with connect(Shop, addresses, timeout=servers.DEADLINE_S) as shop:
            shop.order("ann", 20)
        yield {"etcd": etcd.roles(), "key-value store": store.roles(), "typed machine": typed}


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare the CPU time of three idle servers with etcd's.")
    add = parser.add_argument
    add("--turns", type=int, default=5, help="how many periods to measure; default: 5")
    add("--seconds", type=float, default=5.0, help="how long each period takes; default: 5")
    add("--checkout", type=checkout_in, metavar="DIR", default=servers.ROOT, help="measure the txraft in this checkout")
    options = parser.parse_args()
    if options.turns < 1 or options.seconds < 1:
        parser.error(f"--turns is {options.turns}, and --seconds is {options.seconds:g}; use 1 or more for both")
    if not shutil.which("etcd"):
        raise SystemExit("etcd is missing. On Debian: apt-get install etcd-server")
    with clusters(options.checkout) as running:
        samples = []
        for pause_s in [SETTLE_S, *[options.seconds] * options.turns]:
            time.sleep(pause_s)
            samples.append({name: used(cluster) for name, cluster in running.items()})

    def rates(name: str, column: int) -> list[float]:
        return [(new[name][column] - old[name][column]) / options.seconds for old, new in itertools.pairwise(samples)]

    for name in running:
        share, wake_ups = statistics.median(rates(name, 0)), statistics.median(rates(name, 1))
        ratios = [ours / other for ours, other in zip(rates(name, 0), rates("etcd", 0), strict=True)]
        print(f"{name:16} {100 * share:5.1f} % of a core   {wake_ups:5.0f} wake-ups/s   {summary(ratios, 'etcd')}")


if __name__ == "__main__":
    main()
