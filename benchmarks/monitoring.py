"""
Measures what monitoring costs: python benchmarks/monitoring.py [pairs]

Each pair has two new clusters, which get SETs with 256 in flight. One is as it ships, and each of its servers is
scraped every 5 s. In the other, the monitor doesn't run and nothing is timed. Their order alternates.
"""

from __future__ import annotations

import statistics
import sys
import threading
import urllib.request

from load import closed_loop, set_request
from servers import cluster, leader_of

OPERATIONS = 500_000
SCRAPE_S = 5.0

WITHOUT = """
import txraft.util.histogram, txraft.monitoring.monitor, txraft.storage.files
from txraft.node.meters import Meters
txraft.monitoring.monitor.Monitor.startService = lambda self: None
txraft.util.histogram.Histogram.add = lambda self, seconds, count=1: None
Meters.__init__ = lambda self, *_, init=Meters.__init__: init(self)
txraft.storage.files.Syncs._count = lambda self, call, what: call(what)
"""


def scrape(ports: list[int], is_over: threading.Event) -> None:
    while not is_over.wait(SCRAPE_S / len(ports)):
        ports.append(ports.pop(0))
        with urllib.request.urlopen(f"http://127.0.0.1:{ports[0]}/metrics") as answer:
            answer.read()


def measure(is_monitored: bool) -> tuple[float, float]:
    """Return the operations per second, and the CPU seconds of all servers."""
    is_over = threading.Event()
    with cluster(prelude="" if is_monitored else WITHOUT, has_metrics=True) as servers:
        leader = leader_of(servers)
        closed_loop(leader.port, set_request, 20_000, 1, 256)
        scraper = threading.Thread(target=scrape, args=([server.metrics_port for server in servers], is_over))
        if not is_monitored:
            is_over.set()
        scraper.start()
        before = sum(server.cpu_s for server in servers)
        try:
            result = closed_loop(leader.port, set_request, OPERATIONS, 1, 256)
        finally:
            is_over.set()
            scraper.join()
        return result.rate, sum(server.cpu_s for server in servers) - before


def main(pairs: int) -> None:
    rates, cpus = [], []
    for pair in range(pairs):
        found = {is_monitored: measure(is_monitored) for is_monitored in (pair % 2 == 0, pair % 2 == 1)}
        rates.append(found[True][0] / found[False][0])
        cpus.append(found[True][1] / found[False][1])
        print(f"with {found[True][0]:9,.0f} ops/s, without {found[False][0]:9,.0f} ops/s", flush=True)
    for name, ratios in (("throughput", rates), ("CPU time", cpus)):
        error = statistics.stdev(ratios) / len(ratios) ** 0.5
        print(f"{name} with monitoring: {statistics.mean(ratios) - 1:+.1%}, standard error {error:.1%}")


if __name__ == "__main__":
    main(max(2, int(sys.argv[1])) if len(sys.argv) > 1 else 10)
