"""
The events of `database.py`: what the safeguards of a large database cost. They share one cluster.

Before each event, the servers scan their rows, finish their snapshots, and apply 200 writes. CPU times include a
server's children, and its idle work meanwhile.
"""

from __future__ import annotations

import contextlib
import json
import pathlib
import re
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any

import psutil
from database_shop import PRICE, Shop

from benchmarks.state.deployments import Operator, family_of, get, is_healthy, log_of, release, report, show
from benchmarks.state.helpers.deployment_clients import Customers
from benchmarks.state.helpers.peaks import showing_peaks
from benchmarks.support.servers import Server, cluster, free_ports, launch, leader_of
from txraft.client import connect

EVENTS = "scan", "comparison", "snapshot", "starts", "crash", "edit", "price", "replay", "member", "alarm"
"""In the order in which they run. The last one leaves a server in quarantine."""
MACHINE = "state_machine=database_shop:Shop"
WRITES = 200
LOAD_ROWS = 5000
SLOW_S = 0.05
LONGEST_RUN_S = 120
"""If a server says that its next timed snapshot needs more work than this, the event `replay` believes it."""


def cpu_s(server: Server) -> float:
    """Return the CPU time of a server and of its past and present children."""
    while server.process.poll() is None:
        # If a child ends meanwhile, its time moves to the server.
        with contextlib.suppress(psutil.NoSuchProcess):
            return float(sum(sum(each.cpu_times()[:4]) for each in family_of(server)))
    raise RuntimeError(f"a server has exited. Its log ends with:\n{log_of(server)[-2000:]}")


def mean_cpu_s(servers: Sequence[Server]) -> float:
    return statistics.mean(map(cpu_s, servers))


class Events:
    """Has a method for each of `EVENTS`. At its beginning, the first of `servers` leads."""

    def __init__(self, stack: contextlib.ExitStack, checkout: pathlib.Path, limit_s: float) -> None:
        self._stack = stack
        self._checkout = checkout
        self._limit_s = limit_s
        self._prelude = stack.enter_context(release())
        self.servers = stack.enter_context(
            cluster(3, MACHINE, "client_port", prelude=self._prelude, has_admin=True, checkout=checkout)
        )
        self.operator = Operator(self.servers, checkout, limit_s)
        self.operator.wait_until("healthy", is_healthy)
        self._shop = stack.enter_context(self._connect(limit_s))

    def _connect(self, timeout_s: float = 30) -> Any:
        return connect(Shop, ",".join(f"{server.host}:{server.port}" for server in self.servers), timeout_s)

    def _ask(self, server: Server, path: str = "status", body: object = None) -> Any:
        return json.loads(server.request(server.admin_port, f"/v1/{path}", body, self._limit_s))

    def _wait(self, goal: str, server: Server, condition: Callable[[], object]) -> float:
        return self.operator.wait_until(goal, lambda each: each is not server or bool(condition()))

    def load(self, mib: int) -> None:
        began = time.monotonic()
        while (size := self._shop.load(LOAD_ROWS)) < mib:
            pass
        self._await_followers()
        self._purge()
        show("rows", f"{self._shop.count():,} in {size:.0f} MiB, after {time.monotonic() - began:.0f} s")

    def _await_followers(self) -> None:
        index = max(self._ask(server)["commit_index"] for server in self.servers)
        self.operator.wait_until("up to date", lambda server: self._ask(server)["applied_index"] >= index)

    def _purge(self) -> None:
        """Drop the log. The load has so few entries that a new member would replay them, and need no snapshot."""
        for server in self.servers:
            self._ask(server, "snapshot", {"purge": True})

    def prepare(self) -> None:
        self.operator.settle()
        for _ in range(WRITES):
            self._shop.buy()
        self._await_followers()

    def scan(self) -> None:
        before_s = mean_cpu_s(self.servers)
        began = time.monotonic()
        self._ask(self.servers[0], "check", {})
        show("a scan", f"{mean_cpu_s(self.servers) - before_s:.2f} s of CPU, in {time.monotonic() - began:.2f} s")

    def comparison(self) -> None:
        """Wait for the next regular comparison. The followers' CPU time counts, since the leader is polled."""
        leader, *followers = self.servers
        earlier = self._ask(leader)["last_index"]
        self._shop.buy()
        written = self._ask(leader)["applied_index"]
        before_s = mean_cpu_s(followers)

        def has_agreed() -> bool:
            nonlocal before_s
            so_far_s = mean_cpu_s(followers)
            status = self._ask(leader)
            if status["last_index"] == written:
                before_s = so_far_s
            return bool(status["comparison"]["agreed_index"] > earlier and len(status["comparison"]["equal"]) == 3)

        seconds = self._wait("compared", leader, has_agreed)
        show("a regular comparison", f"{mean_cpu_s(followers) - before_s:.2f} s of CPU, {seconds:.1f} s after a write")

    def snapshot(self) -> None:
        server = self.servers[1]
        before_s = cpu_s(server)
        seconds = self._ask(server, "snapshot", {})["seconds"]
        show("a snapshot", f"{cpu_s(server) - before_s:.2f} s of CPU, in {seconds:.2f} s")

    def starts(self) -> None:
        self.servers[1].process.kill()
        self._start(self.servers[1], "a start after kill -9")
        self.prepare()
        self.servers[1].process.terminate()
        self._start(self.servers[1], "a clean start")

    def _start(self, server: Server, name: str) -> None:
        server.process.wait(self._limit_s)
        server.process = launch(server.directory, self._prelude, self._checkout)
        seconds = self._wait("serving", server, lambda: get(server, "/readyz"))
        show(name, f"{cpu_s(server):.2f} s of CPU, serves after {seconds:.2f} s")

    def crash(self) -> None:
        """Kill and restart all servers. Take snapshots first, since those of the bulk load lack the checksum."""
        for server in self.servers:
            self._ask(server, "snapshot", {})
        self.prepare()
        show("restart of all servers", f"{self.operator.crash_and_restart(self._shop, self._prelude):.1f} s")

    def edit(self) -> None:
        self._deploy("self.orders += 1", "self.orders += 1 + 0")

    def price(self) -> None:
        self._deploy(f"PRICE = {PRICE}", f"PRICE = {PRICE + 1}")

    def _deploy(self, old_text: str, new_text: str) -> None:
        self._prelude = self._stack.enter_context(release(old_text, new_text))
        self.operator.reset_counts()
        with self._connect() as buyer, self._connect() as reader:
            customers = Customers(buyer, reader, self.operator.note)
            with customers.calling():
                self.operator.roll_out(self._prelude)
            report(self.operator, customers)

    def replay(self) -> None:
        """Send slow commands until a timed snapshot shortens a follower's replay."""
        server = self.servers[1]
        self._ask(server, "snapshot", {})
        longest_s = 0.0
        while (replay_s := self._ask(server)["snapshots"]["replay_s"]) >= longest_s:
            longest_s = replay_s
            due = re.search(rb"saved only after (\d+) s", get(server, "/v1/why"))
            if due and int(due[1]) > LONGEST_RUN_S:
                show("the longest replay", f"at least {int(due[1])} s, as calculated by the server")
                return
            if longest_s > self._limit_s:
                raise TimeoutError(f"there is no timed snapshot after {longest_s:.0f} s; use --logs to see why")
            for _ in range(5):
                self._shop.buy_slowly(SLOW_S)
        show("the longest replay", f"{longest_s:.1f} s, the peak of the server's replay_s")

    def member(self) -> None:
        self._purge()
        leader = leader_of(self.servers, Server.reports_leading)
        port, rpc_port, admin_port = free_ports(3)
        server_id = f"127.0.0.1:{rpc_port}"
        directory = leader.directory.with_name(str(port))
        directory.mkdir()
        ports = f"client_port={port}\nrpc_port={rpc_port}\nhttp_server_port={admin_port}"
        (directory / "raft.conf").write_text(f"{MACHINE}\ninterface=127.0.0.1\nserver_id={server_id}\n{ports}\n")
        new = Server(port, directory, launch(directory, self._prelude, self._checkout), admin_port=admin_port)
        self.servers.append(new)
        self._wait("started", new, lambda: get(new, "/v1/status"))
        start_s = new.cpu_s
        sender_s = leader.cpu_s
        began = time.monotonic()
        self._ask(leader, "members/add", {"servers": [server_id]})
        self._wait("serving", new, lambda: get(new, "/readyz"))
        show("a new member's start", f"{start_s:.2f} s of CPU")
        show("its copy", f"{new.cpu_s - start_s:.2f} s of CPU, serves after {time.monotonic() - began:.2f} s")
        show("the sender", f"{leader.cpu_s - sender_s:.2f} s of CPU")
        show("snapshots received", self._ask(new)["snapshots"]["received"])
        self._wait("idle", new, lambda: len(family_of(new)) == 1)
        show("its digests so far", f"{max(0, cpu_s(new) - new.cpu_s):.2f} s of CPU")
        self._ask(leader, "members/remove", {"servers": [server_id]})
        new.process.kill()
        new.process.wait()
        self.servers.remove(new)

    def alarm(self) -> None:
        leader = self.servers[0]
        self._shop.diverge(self.servers[-1].process.pid)
        seconds = self._wait("alarmed", leader, lambda: self._ask(leader)["comparison"]["quarantined"])
        show("until the alarm", f"{seconds:.1f} s")


def measure_events(
    names: Sequence[str], checkout: pathlib.Path, mib: int, limit_s: float, logs: pathlib.Path | None
) -> None:
    with contextlib.ExitStack() as stack:
        events = Events(stack, checkout, limit_s)
        if logs:
            stack.callback(events.operator.keep_logs, logs)
        print(f"load: {mib} MiB with {checkout}")
        with showing_peaks(events.servers):
            events.load(mib)
        for name in names:
            print(f"{name}:")
            events.prepare()
            events.operator.note(f"the event {name} begins")
            with showing_peaks(events.servers):
                getattr(events, name)()
