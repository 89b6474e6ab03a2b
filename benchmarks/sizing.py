"""
Measures what orders in a class's attributes cost a server: python benchmarks/sizing.py [--orders N] [--deploy]

Three servers with default settings get the orders of `shapes.py`, and compare their states. Then follow:

  restart      kill -9 of all servers, until a command is answered. The first comes after the load, and replays as
               much of it as no snapshot has. The second comes after a snapshot and 100 further orders.
  deployment   only with --deploy: the row `price` of deployments.py, in which standbys restore a second state.
  difference   one order changes on a follower right after a check, which is the worst moment. A client orders ten
               times a second, until all servers know of the difference. That takes about 50 times as long as a digest.

Memory is the PSS of a server and its children, and disk is its directory. Each is the highest value of any server so
far, sampled four times a second. One command loads 2,000 orders, so neither figure includes a full log or its history.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psutil
from deployment_clients import Customers
from deployments import BATCH, EDITS, Operator, get, is_healthy, release, report, show
from servers import ROOT, Server, cluster, launch
from sizing_machine import FaultyShop

from txraft.client import connect, stale

SAMPLE_S = 0.25
LATER_ORDERS = 100


def processes_of(server: Server) -> list[psutil.Process]:
    process = psutil.Process(server.process.pid)
    return [process, *process.children(recursive=True)]


class Peaks:
    """The most memory and disk space that any server has used."""

    def __init__(self, servers: list[Server]) -> None:
        self._servers = tuple(servers)
        self._memory_bytes = 0
        self._disk_bytes = 0

    @contextlib.contextmanager
    def sampling(self) -> Iterator[None]:
        is_over = threading.Event()

        def run() -> None:
            while not is_over.wait(SAMPLE_S):
                for server in self._servers:
                    # Children and files come and go during a sample.
                    with contextlib.suppress(psutil.Error, FileNotFoundError):
                        self._sample(server)

        with ThreadPoolExecutor() as pool:
            running = pool.submit(run)
            try:
                yield
            finally:
                is_over.set()
                running.result()

    def _sample(self, server: Server) -> None:
        memory_bytes = sum(process.memory_full_info().pss for process in processes_of(server))
        self._memory_bytes = max(self._memory_bytes, memory_bytes)
        blocks_by_inode = {stat.st_ino: stat.st_blocks for stat in map(os.lstat, server.directory.rglob("*"))}
        self._disk_bytes = max(self._disk_bytes, 512 * sum(blocks_by_inode.values()))

    def show(self, when: str) -> None:
        show(f"memory {when}", f"{self._memory_bytes / 2**20:.0f} MiB")
        show(f"disk {when}", f"{self._disk_bytes / 2**20:.0f} MiB")


def restart_s(operator: Operator, buyer: Any, prelude: str) -> float:
    """Kill all servers, and return the seconds from their start until a command is answered."""
    count = buyer.count()
    for server in operator.servers:
        for process in processes_of(server):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        server.process.wait()
    began = time.monotonic()
    for server in operator.servers:
        server.process = launch(server.directory, prelude)
    number, _ = buyer.buy()
    seconds = time.monotonic() - began
    if number != count:
        raise RuntimeError(f"the cluster had {count} orders before the crash, and {number} after it")
    operator.settle()
    return seconds


def take_snapshots(servers: list[Server], buyer: Any, limit_s: float) -> None:
    """Let each server write a snapshot while it keeps two others, as in a cluster that has run for long."""
    for _ in range(3):
        buyer.buy()
        for server in servers:
            server.request(server.admin_port, "/v1/snapshot", {}, limit_s)


def knows_difference(server: Server) -> bool:
    status = get(server, "/v1/status")
    return bool(status) and json.loads(status)["comparison"]["result"] == "differs"


def measure(orders: int, deploys: bool, limit_s: float) -> None:
    print(f"sizing: {orders:,} orders", flush=True)
    with contextlib.ExitStack() as stack:

        def client(*servers: Server) -> Any:
            addresses = ",".join(f"{server.host}:{server.port}" for server in servers)
            return stack.enter_context(connect(FaultyShop, addresses, timeout=limit_s))

        old = stack.enter_context(release())
        new = stack.enter_context(release(*EDITS["price"]))
        settings = "state_machine=sizing_machine:FaultyShop"
        servers = stack.enter_context(cluster(3, settings, "client_port", prelude=old, has_admin=True))
        operator = Operator(servers, ROOT, limit_s)
        peaks = Peaks(servers)
        stack.enter_context(peaks.sampling())
        operator.wait_until("healthy", is_healthy)
        buyer = client(*servers)
        for first in range(0, orders, BATCH):
            buyer.place(min(BATCH, orders - first))
        operator.settle()

        show("restart after the load", f"{restart_s(operator, buyer, old):.1f} s")
        take_snapshots(servers, buyer, limit_s)
        for _ in range(LATER_ORDERS):
            buyer.buy()
        show("restart after a snapshot", f"{restart_s(operator, buyer, old):.1f} s")
        peaks.show("at most")

        customers = Customers(buyer, client(*servers), operator.note)
        if deploys:
            with customers.calling():
                operator.roll_out(new)
            report(operator, customers)
            operator.settle()
            peaks.show("with a deployment")

        stale(client(operator.servers[-1]).damage)()
        with customers.calling():
            show("difference found", f"{operator.wait_until('alarmed', knows_difference):.1f} s")
        customers.verify()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--orders", type=int, default=300_000, help="default: 300000")
    add("--deploy", action="store_true", help="also measure a deployment that changes the state")
    add("--limit", type=float, default=3600, metavar="SECONDS", help="the timeout of each step (default: 3600)")
    options = parser.parse_args()
    measure(options.orders, options.deploy, options.limit)


if __name__ == "__main__":
    main()
