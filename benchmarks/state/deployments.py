"""
Measures what clients notice of a rolling deployment.

    python -m benchmarks.state.deployments [ROW ...] [--orders N]

  edit     the orders of `shapes.py`, and an edit that changes no result
  price    the same orders, and another price for each new order, so that a standby's state differs
  plugin   a plugin with a digest of 20 s and a snapshot of 2 s, and an edit that changes no result
  small    like `edit`, with 100 orders

Three servers compare their states once, as a cluster in use has done. Then they restart with the new code, beginning
with the leader. As docs/deploy.md says, each restart waits until the cluster is healthy. Meanwhile, one client orders
ten times a second, another reads, and a third holds a lock. Their calls fail after 30 s, which is the default.

A standby counts as confirmed when the cluster is healthy after its start, even if its state is then known to differ.
The rollout lasts from the first SIGTERM until all three servers serve with the new code.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import os
import pathlib
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import psutil
import shapes
from deployment_plugin import DIGEST_BEGINS
from deployment_shop import Shop

from benchmarks import MACHINES
from benchmarks.state.helpers.deployment_clients import Customers, PluginClient, holding_lock
from benchmarks.support.servers import ROOT, Server, checkout_in, cluster, launch, leader_of
from txraft.client import connect

MODULES = "shapes.py", "deployment_shop.py", "deployment_plugin.py", "database_shop.py"
EDITS = {
    "edit": ("return first + count", "return first + count + 0"),
    "price": (str(shapes.PRICE), str(shapes.PRICE + 1)),
    "plugin": ("len(self.numbers))", "len(self.numbers) + 0)"),
    "small": ("return first + count", "return first + count + 0"),
}
"""For each row, a text in `MODULES` and its replacement."""
SMALL_ORDERS = 100
BATCH = 2000
REPLAY_BEGINS = "with the source archive of code"


def show(name: str, value: object) -> None:
    print(f"  {name:28} {value}", flush=True)


@contextlib.contextmanager
def release(old_text: str = "", new_text: str = "") -> Iterator[str]:
    """Copy the state machines with an edit, and yield the prelude that lets a server import the copies."""
    with tempfile.TemporaryDirectory() as directory:
        for name in MODULES:
            source = (MACHINES / name).read_text()
            pathlib.Path(directory, name).write_text(source.replace(old_text, new_text))
        yield f"import sys; sys.path.insert(0, {directory!r})"


def log_of(server: Server) -> str:
    return (server.directory / "output").read_text()


def family_of(server: Server) -> list[psutil.Process]:
    process = psutil.Process(server.process.pid)
    return [process, *process.children(recursive=True)]


def get(server: Server, path: str) -> bytes:
    """Return the answer of the admin port; empty if the server is down or busy, or answers with an error."""
    try:
        return server.request(server.admin_port, path)
    except (OSError, http.client.HTTPException):
        return b""


class Operator:
    """Restarts the servers in turn, prints how long each step takes, and keeps a timeline."""

    def __init__(self, servers: list[Server], checkout: pathlib.Path, limit_s: float) -> None:
        self.servers = servers
        self._checkout = checkout
        self._limit_s = limit_s
        self._timeline: list[str] = []
        self._snapshots = 0
        """How many snapshots the servers have received before their restarts."""
        self._earlier_replays = 0

    def note(self, text: str) -> None:
        self._timeline.append(f"{time.strftime('%Y-%m-%dT%H:%M:%S%z')} {text}\n")

    def keep_logs(self, directory: pathlib.Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "timeline.log").write_text("".join(self._timeline))
        for number, server in enumerate(self.servers, 1):
            shutil.copy(server.directory / "output", directory / f"n{number}.log")

    def wait_until(self, goal: str, condition: Callable[[Server], bool]) -> float:
        """Wait until all servers meet the condition, and return the seconds."""
        began = time.monotonic()
        while not all(map(condition, self.servers)):
            for server in self.servers:
                if server.process.poll() is not None:
                    raise RuntimeError(f"a server has exited. Its log ends with:\n{log_of(server)[-2000:]}")
            waited_s = time.monotonic() - began
            if waited_s > self._limit_s:
                raise TimeoutError(f"not all servers are {goal} after {waited_s:.0f} s; use --logs to see why")
            time.sleep(0.05 if waited_s < 5 else 0.25)
        self.note(f"all servers are {goal}")
        return time.monotonic() - began

    def settle(self) -> None:
        """Let the servers compare their states and finish their snapshots. Then put the leader first."""
        leader = leader_of(self.servers, Server.reports_leading)
        leader.request(leader.admin_port, "/v1/check", {}, self._limit_s)
        self.wait_until("idle", lambda server: not psutil.Process(server.process.pid).children() and is_healthy(server))
        self.servers.sort(key=lambda server: not server.reports_leading())

    def roll_out(self, prelude: str) -> None:
        old_code = self._status(self.servers[0])["machine"]["fingerprint"]
        began = time.monotonic()
        for number, server in enumerate(self.servers[:-1], 1):
            show(f"stop {number}", f"{self._restart(server, prelude):.2f} s")
            earlier_digests = log_of(server).count(DIGEST_BEGINS)
            seconds = self.wait_until("healthy", is_healthy)
            digests = log_of(server).count(DIGEST_BEGINS) - earlier_digests
            show(f"standby {number} confirmed", f"{seconds:.2f} s" + (f", digests: {digests}" if digests else ""))
        show("last stop", f"{self._restart(self.servers[-1], prelude):.2f} s")
        seconds = self.wait_until("serving", lambda server: has_switched(server, old_code) and is_healthy(server))
        show("then until all serve", f"{seconds:.2f} s")
        show("whole rollout", f"{time.monotonic() - began:.2f} s")

    def _restart(self, server: Server, prelude: str) -> float:
        """Stop a server and start it again. Return the seconds of the stop."""
        status = self._status(server)
        self._snapshots += status["snapshots"]["received"]
        name = f"n{self.servers.index(server) + 1} ({status['server_id']})"
        self.note(f"{name} gets SIGTERM")
        began = time.monotonic()
        server.process.terminate()
        server.process.wait(self._limit_s)
        seconds = time.monotonic() - began
        self.note(f"{name} has exited with status {server.process.returncode}, and starts with the new code")
        server.process = launch(server.directory, prelude, self._checkout)
        return seconds

    def crash_and_restart(self, buyer: Any, prelude: str) -> float:
        """Kill all servers, and return the seconds from their start until a command is answered."""
        count = buyer.count()
        for server in self.servers:
            for process in family_of(server):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            server.process.wait()
        began = time.monotonic()
        for server in self.servers:
            server.process = launch(server.directory, prelude, self._checkout)
        number, _ = buyer.buy()
        seconds = time.monotonic() - began
        if number != count:
            raise RuntimeError(f"the cluster had {count} orders before the crash, and {number} after it")
        self.settle()
        return seconds

    def snapshots_sent(self) -> int:
        """Count the complete transfers at their receivers, because a sender may exit right afterwards."""
        return self._snapshots + sum(self._status(server)["snapshots"]["received"] for server in self.servers)

    def replays(self) -> int:
        return sum(log_of(server).count(REPLAY_BEGINS) for server in self.servers) - self._earlier_replays

    def reset_counts(self) -> None:
        """Count snapshots and replays from 0 again, for another rollout."""
        self._snapshots -= self.snapshots_sent()
        self._earlier_replays += self.replays()

    def _status(self, server: Server) -> Any:
        return json.loads(server.request(server.admin_port, "/v1/status", timeout_s=self._limit_s))


def is_healthy(server: Server) -> bool:
    health = get(server, "/readyz") and get(server, "/v1/health")
    return bool(health) and json.loads(health)["verdict"]["state"] == "healthy"


def has_switched(server: Server, old_code: str) -> bool:
    status = get(server, "/v1/status")
    return bool(status) and json.loads(status)["machine"]["fingerprint"] not in (old_code, "", None)


def report(operator: Operator, customers: Customers) -> None:
    for caller in (customers.queries, customers.commands):
        show(f"longest wait of a {caller.name}", f"{caller.longest_s:.2f} s")
    failures = Counter(customers.queries.failures + customers.commands.failures)
    show("failed calls", ", ".join(f"{count} {name}" for name, count in failures.items()) or 0)
    show("replays with the old code", operator.replays())
    show("snapshots sent", operator.snapshots_sent())
    show("load average", f"{os.getloadavg()[0]:.1f}")
    customers.verify()
    show("acknowledged orders", f"{len(customers.acknowledged)}, none is missing")


def measure(row: str, checkout: pathlib.Path, options: argparse.Namespace, logs: pathlib.Path | None) -> bool:
    """Print the figures of one row. Return whether the rollout has finished."""
    orders = {"plugin": 0, "small": SMALL_ORDERS}.get(row, options.orders)
    print(f"{row}: {orders:,} orders with {checkout}", flush=True)
    settings, port_key = "state_machine=deployment_shop:Shop", "client_port"
    if row == "plugin":
        settings, port_key = f"state_machine=deployment_plugin:plugin\nslow_digest_s={options.digest}", "slow_port"
    with contextlib.ExitStack() as stack:
        old = stack.enter_context(release())
        new = stack.enter_context(release(*EDITS[row]))
        servers = stack.enter_context(cluster(3, settings, port_key, prelude=old, has_admin=True, checkout=checkout))
        operator = Operator(servers, checkout, options.limit)
        if logs:
            stack.callback(operator.keep_logs, logs)
        operator.wait_until("healthy", is_healthy)

        def client() -> Any:
            addresses = ",".join(f"{server.host}:{server.port}" for server in servers)
            return PluginClient(servers) if row == "plugin" else stack.enter_context(connect(Shop, addresses))

        buyer = client()
        for first in range(0, orders, BATCH):
            buyer.place(min(BATCH, orders - first))
        operator.note("the orders are loaded")
        operator.settle()
        customers = Customers(buyer, client(), operator.note)
        lock = contextlib.nullcontext() if row == "plugin" else holding_lock(client(), partial(show, "lock"))
        has_finished = True
        with lock, customers.calling():
            try:
                operator.roll_out(new)
            except TimeoutError as error:
                show("whole rollout", f"unfinished: {error}")
                has_finished = False
        report(operator, customers)
        return has_finished


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("rows", nargs="*", metavar="ROW", help="default: all")
    add("--orders", type=int, default=300_000, help="for the rows edit and price (default: 300000)")
    add("--digest", type=float, default=20, metavar="SECONDS", help="for the plugin, whose snapshot takes a tenth")
    add("--limit", type=float, default=900, metavar="SECONDS", help="the timeout of each step (default: 900)")
    add("--logs", type=pathlib.Path, metavar="DIR", help="keep the servers' logs and a timeline here")
    others = parser.add_mutually_exclusive_group()
    others.add_argument("--against", type=checkout_in, metavar="DIR", help="also measure this checkout's servers")
    others.add_argument("--checkout", type=checkout_in, metavar="DIR", help="measure only this checkout's servers")
    options = parser.parse_args()
    if unknown := [row for row in options.rows if row not in EDITS]:
        parser.error(f"{unknown[0]} is not a row; choose from {', '.join(EDITS)}")
    checkouts = {"": options.checkout or ROOT} | ({"-against": options.against} if options.against else {})
    finished = [
        measure(row, checkout, options, options.logs and options.logs / f"{row}{suffix}")
        for row in options.rows or EDITS
        for suffix, checkout in checkouts.items()
    ]
    raise SystemExit(0 if all(finished) else 1)


if __name__ == "__main__":
    main()
