"""
Measures the sizing table's figures for orders in a class's attributes.

    python -m benchmarks.state.sizing [--orders N] [--deploy]

Three servers with default settings get the orders of `shapes.py`, and compare their states. These steps follow:

  restart      kill -9 of all servers, until a command is answered. The first comes after the load, and replays the
               part that isn't in a snapshot. The second comes after a snapshot and 200 further orders.
  deployment   only with --deploy: the rows `edit` and `price` of deployments.py.
  difference   one order changes on a follower right after a check, which is the worst moment. A client orders ten
               times a second, until all servers know of the difference. That takes about 50 times as long as a digest.

Memory is the PSS of a server and its children, and disk is the space of its files. One command loads 2,000 orders, so
neither figure includes a full log or its history.
"""

from __future__ import annotations

import argparse
import contextlib
import json
from typing import Any

from sizing_machine import FaultyShop

from benchmarks.state.deployments import BATCH, EDITS, Operator, get, is_healthy, release, report, show
from benchmarks.state.helpers.deployment_clients import Customers
from benchmarks.state.helpers.peaks import showing_peaks
from benchmarks.support.servers import ROOT, Server, cluster
from txraft.client import connect, stale

LATER_ORDERS = 200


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
        settings = "state_machine=sizing_machine:FaultyShop"
        servers = stack.enter_context(cluster(3, settings, "client_port", prelude=old, has_admin=True))
        operator = Operator(servers, ROOT, limit_s)
        operator.wait_until("healthy", is_healthy)
        buyer, reader = client(*servers), client(*servers)
        with showing_peaks(servers):
            for first in range(0, orders, BATCH):
                buyer.place(min(BATCH, orders - first))
            operator.settle()
            show("restart after the load", f"{operator.crash_and_restart(buyer, old):.1f} s")
            take_snapshots(servers, buyer, limit_s)
            for _ in range(LATER_ORDERS):
                buyer.buy()
            show("restart after a snapshot", f"{operator.crash_and_restart(buyer, old):.1f} s")

        for row in ("edit", "price") if deploys else ():
            print(f"{row}:")
            customers = Customers(buyer, reader, operator.note)
            operator.reset_counts()
            with showing_peaks(servers):
                with customers.calling():
                    operator.roll_out(stack.enter_context(release(*EDITS[row])))
                report(operator, customers)
                operator.settle()

        print("difference:", flush=True)
        customers = Customers(buyer, reader, operator.note)
        stale(client(operator.servers[-1]).damage)()
        with customers.calling():
            show("difference found", f"{operator.wait_until('alarmed', knows_difference):.1f} s")
        customers.verify()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--orders", type=int, default=300_000, help="default: 300000")
    add("--deploy", action="store_true", help="also measure a harmless deployment, and one that changes the state")
    add("--limit", type=float, default=3600, metavar="SECONDS", help="the timeout of each step (default: 3600)")
    options = parser.parse_args()
    measure(options.orders, options.deploy, options.limit)


if __name__ == "__main__":
    main()
