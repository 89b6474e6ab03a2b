"""
Measures how long a standby needs to receive the leader's snapshot and to restore it, as at a deployment's switch.

Three servers have the orders of `shapes.py`. A follower restarts with another price, so each new order makes its state
differ. Then it is asked for a snapshot, which it must get from the leader. The time runs from the leader's offer until
the standby has the new state and has freed the old one. The longest reactor turn is in CPU time.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import pathlib
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import repeat

import psutil
import shapes
from deployment_steps import BATCH, LIMIT_S, stop, wait_until_ready
from servers import ROOT, Server, checkout_in, cluster, launch, leader_of

from txraft.client import connect

PRELUDE = "import sys; sys.path.insert(0, 'changed'); import standby_watch; standby_watch.watch()"


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the servers made no progress within {LIMIT_S:.0f} s")
        time.sleep(0.1)


def make_standby(server: Server, checkout: pathlib.Path) -> None:
    stop(server)
    source = pathlib.Path(shapes.__file__).read_text()
    (server.directory / "changed").mkdir()
    (server.directory / "changed" / "shapes.py").write_text(source.replace(str(shapes.PRICE), str(shapes.PRICE + 1)))
    server.process = launch(server.directory, PRELUDE, checkout)
    wait_until_ready(server)


def applied_index(server: Server) -> int:
    return int(json.loads(server.request(server.admin_port, "/v1/status", timeout_s=LIMIT_S))["applied_index"])


def restore(server: Server, index: int) -> str:
    """Make a standby fetch and restore a snapshot with the entry at `index`, and return the figures."""
    wait_until(lambda: applied_index(server) >= index)
    path = server.directory / "restore.json"
    path.write_text("")
    server.request(server.admin_port, "/v1/snapshot", {}, LIMIT_S)
    wait_until(path.read_text)
    return (
        "{wall_s:5.2f} s, of which transfer {transfer_s:.2f}; CPU {cpu_s:5.2f} s, of which collections {gc_s:.2f}; "
        "longest turn {turn_s:.2f} s; {forks} forks"
    ).format_map(json.loads(path.read_text()))


def measure(options: argparse.Namespace, checkout: pathlib.Path) -> None:
    settings = f"state_machine=shapes:Orders\ncheck_percent=0\ngc_freeze={options.gc_freeze}"
    with contextlib.ExitStack() as stack:
        servers = stack.enter_context(cluster(3, settings, "client_port", has_admin=True, checkout=checkout))
        addresses = ",".join(f"127.0.0.1:{each.port}" for each in servers)
        shop = stack.enter_context(connect(shapes.Orders, addresses, timeout=LIMIT_S))
        for first in range(0, options.orders, BATCH):
            shop.place(min(BATCH, options.orders - first))
        leader = leader_of(servers, Server.reports_leading)
        standbys = [each for each in servers if each is not leader][: options.standbys]
        for server in standbys:
            make_standby(server, checkout)
        for _ in range(options.turns):
            wait_until(lambda: not any(psutil.Process(each.process.pid).children() for each in servers))
            shop.place(1)
            with ThreadPoolExecutor() as pool:
                for figures in pool.map(restore, standbys, repeat(max(map(applied_index, servers)))):
                    print(f"  {figures}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--orders", type=int, default=300_000, help="default: 300000")
    parser.add_argument("--standbys", type=int, choices=(1, 2), default=1, help="how many restore at once (default: 1)")
    parser.add_argument("--turns", type=int, default=3, help="restores on each standby (default: 3)")
    parser.add_argument("--gc-freeze", choices=("yes", "no"), default="yes", help="no: as in an embedded server")
    parser.add_argument("--against", type=checkout_in, metavar="DIR", help="also measure this checkout")
    options = parser.parse_args()
    for checkout in [ROOT, options.against] if options.against else [ROOT]:
        print(f"{options.orders:,} orders with {checkout}", flush=True)
        measure(options, checkout)


if __name__ == "__main__":
    main()
