"""
With --events, three durable servers first work for --work seconds, on up to 85 commands a second that each take 10 ms.
Then an event happens, while clients go on at the rate in brackets:

    crash-all       all servers are killed and started again (10 a second)
    crash-in-turn   each server is killed and started again, 15 s apart (10)
    restart         a follower is killed and started again (50)
    return          a follower starts that was stopped during the work (50)
    join            a follower loses its disk, is removed, and is added again (50)
    deploy          each server stops for 10 s, gets code with the same results, and becomes healthy (75)
    slow-follower   the leader is killed, and a follower that needs 15 ms for a command wins the election (10)

These are the --kinds of servers:

    typed           a typed class, whose state is one integer for each client
    plugin          a plugin with digests, and with `max_replay_time` if the checkout has that key
    embedded        the typed class under `txraft.serve`, with its clients in another process
    database        a `Database`
    large-typed     the typed class with --records more records, which are in a snapshot before the work begins
    large-database  the `Database` with --mib of rows, likewise

The figures of the work have a value for each running server. The bytes written include those of its children.
Each answer must show that the client's acknowledged commands ran exactly once. So must the balances at the end, and
the replicas must be equal. That verification has a --limit of its own, and no load.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import math
import pathlib
import shutil
import subprocess
import sys
import threading
import time
import urllib.error
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

import attrs
import psutil
from recovery_slow_machines import SlowBank, SlowSqlBank

from benchmarks import MACHINES
from benchmarks.recovery.helpers import clusters
from benchmarks.recovery.helpers.clusters import NotReady
from benchmarks.support.servers import Server, environment, scratch_directory

T = TypeVar("T")

CALLER_RATE = 10
"""The most calls a second of one client. It leaves 100 ms for a call, so that a busy host still reaches the rate."""
WORK_RATE = 85
LIGHT_RATE = 10
CURRENT_ENTRIES = 20
"""Under load, a server counts as caught up if it is at most this many entries behind."""
SETUP_LIMIT_S = 900
SOURCE = MACHINES / "recovery_slow_machines.py"
EMBEDDING = """
import signal, sys, txraft
from recovery_slow_machines import SlowBank

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with txraft.serve("raft.conf", SlowBank):
    while True:
        signal.pause()
"""


class OverLimit(Exception):
    """The time for a step has run out. The message says what was still missing."""


@attrs.frozen
class Options:
    """The options of the command line. `logs` is the directory for the servers' output; None discards it."""

    work_s: float
    limit_s: float
    records: int
    mib: int
    logs: pathlib.Path | None


# -- the kinds of servers


class SlowCluster(clusters.Txraft):
    source = SOURCE
    slow_name = ""
    """The server that needs half as long again for each command; empty if there is none."""

    def prelude(self, directory: pathlib.Path) -> str:
        is_slow = directory.name == self.slow_name
        return super().prelude(directory) + ("import os; os.environ['SLOWDOWN'] = '1.5'\n" if is_slow else "")

    def leader(self) -> Server:
        """Return the leader, or raise `NotReady` at once, since the caller has its own limit."""
        for server in self.servers:
            if server.reports_leading():
                return server
        raise NotReady("there is no leader")

    def fill(self, options: Options) -> bool:
        """Enlarge the state if this kind has a large one, and return whether it has."""
        return False


class Typed(SlowCluster, clusters.TypedBank):
    state_machine = "recovery_slow_machines:SlowBank"
    machine = SlowBank

    def fill_in_batches(self, size: int, batch: int) -> bool:
        self.retry(self.balance, "probe")
        for first in range(0, size, batch):
            self._bank.fill(first, min(first + batch, size))
        return True


class Plugin(SlowCluster, clusters.PluginBank):
    state_machine = "recovery_slow_machines:plugin"


class Embedded(Typed):
    def spawn(self, directory: pathlib.Path) -> subprocess.Popen[bytes]:
        logging = "import logging; logging.basicConfig(level='INFO', format='%(asctime)s %(message)s')"
        command = [sys.executable, "-c", self.prelude(directory) + logging + EMBEDDING]
        return clusters.spawn(directory, command, env=environment(self.checkout))


class Database(Typed):
    state_machine = "recovery_slow_machines:SlowSqlBank"
    machine = SlowSqlBank


class LargeTyped(Typed):
    def fill(self, options: Options) -> bool:
        return self.fill_in_batches(options.records, 5000)


class LargeDatabase(Database):
    def fill(self, options: Options) -> bool:
        return self.fill_in_batches(options.mib, 1)


KINDS: dict[str, type[SlowCluster]] = {
    "typed": Typed,
    "plugin": Plugin,
    "embedded": Embedded,
    "database": Database,
    "large-typed": LargeTyped,
    "large-database": LargeDatabase,
}


# -- the clients


class Caller(threading.Thread):
    """
    Deposits into an account of its own, one call at a time, and verifies each answer.

    :ivar rate: calls a second; 0 pauses the caller. It doesn't make up for calls that it has missed during a wait.
    :ivar waiting_since: when the pending call began; None if there is none.
    :ivar waits_s: how long each answered call took, with its retries.
    """

    def __init__(self, client: clusters.Txraft, account: str) -> None:
        super().__init__(daemon=True)
        self.client = client
        self.account = account
        self.rate = 0.0
        self.waiting_since: float | None = None
        self.waits_s: list[float] = []
        self.is_over = threading.Event()
        self._balance = 0
        self._unknown = 0
        """How many attempts have failed, so that they may have run or may still run."""

    def run(self) -> None:
        pause_s = 0.0
        while not self.is_over.wait(pause_s):
            pause_s = 0.05
            if rate := self.rate:
                began = time.monotonic()
                self.waiting_since = began
                self._deposit()
                wait_s = time.monotonic() - began
                self.waits_s.append(wait_s)
                self.waiting_since = None
                pause_s = max(0, 1 / rate - wait_s)
        self.client.disconnect()

    def _deposit(self) -> None:
        has_failed = False
        while not self.is_over.is_set():
            try:
                self.client.ensure_connected()
                if has_failed:
                    # Probe with a read, because each failed deposit makes the verification less strict.
                    self.client.balance(self.account)
                self._unknown += 1
                balance = self.client.deposit(self.account)
            except self.client.transient_errors:
                has_failed = True
                self.client.disconnect()
                time.sleep(0.2)
            else:
                self._unknown -= 1
                self._balance += 1
                self.verify(balance)
                return

    def verify(self, balance: int) -> None:
        """Raise `RuntimeError` if this balance shows that a command was lost or ran twice."""
        if not self._balance <= balance <= self._balance + self._unknown:
            raise RuntimeError(
                f"account {self.account} has {balance} after {self._balance} known deposits "
                f"and {self._unknown} with an unknown outcome"
            )
        self._unknown -= balance - self._balance
        self._balance = balance


# -- one run


def status_of(server: Server) -> Any:
    return json.loads(server.request(server.admin_port, "/v1/status"))


def written_mib(server: Server) -> float:
    """Return what a server and its past and present children have written to files and pipes."""
    process = psutil.Process(server.process.pid)
    # `write_bytes` would count a whole block of the page cache, of up to 2 MiB, for each small write to the log.
    written = process.io_counters().write_chars
    for child in process.children(recursive=True):
        with contextlib.suppress(psutil.Error):
            written += child.io_counters().write_chars
    return float(written / 2**20)


def describe_snapshots(times: Sequence[float]) -> str:
    """Return how many snapshots a server has adopted, and how far apart. `times` count from the start of the work."""
    if gaps := [later - earlier for earlier, later in itertools.pairwise(times)]:
        return f"{len(times)} ({min(gaps):.0f} to {max(gaps):.0f} s apart)"
    return f"1 (after {times[0]:.0f} s)" if times else "0"


class Trial:
    """A new cluster with its clients, and the steps that the events consist of."""

    def __init__(self, cluster: SlowCluster, options: Options, stack: contextlib.ExitStack) -> None:
        self.cluster = cluster
        self.options = options
        self.callers: list[Caller] = []
        self.running: list[Server] = []
        self._stack = stack
        self._start_clock(SETUP_LIMIT_S)

    # -- waiting

    def _start_clock(self, limit_s: float) -> None:
        self._began = time.monotonic()
        self._deadline = self._began + limit_s

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._began

    @property
    def remaining_s(self) -> float:
        return max(0.1, self._deadline - time.monotonic())

    def _require_alive(self) -> None:
        clusters.require_running(self.running)
        if not all(caller.is_alive() for caller in self.callers):
            raise RuntimeError("a client has failed; see its error above")

    def until(self, action: Callable[..., T], *arguments: object) -> T:
        """Repeat `action` until it succeeds. Raise `OverLimit` at the deadline."""
        while True:
            self._require_alive()
            try:
                return action(*arguments)
            except self.cluster.transient_errors as error:
                if time.monotonic() > self._deadline:
                    raise OverLimit(str(error)) from None
            # Polling slows the servers down, so a long wait is measured only to within 2 %.
            time.sleep(max(0.2, self.elapsed_s / 50))

    def measure(self, name: str, action: Callable[..., object], *arguments: object) -> None:
        """Print how long after the event's beginning `action` succeeds."""
        try:
            self.until(action, *arguments)
        except OverLimit as error:
            raise OverLimit(f"{name} ({error})") from None
        report(name, f"{self.elapsed_s:.1f} s")

    def require_answer(self) -> None:
        if not any(caller.waits_s for caller in self.callers):
            raise NotReady("the clients are waiting")

    def require_idle(self) -> None:
        if any(caller.waiting_since for caller in self.callers):
            raise NotReady("a client is waiting")

    def require_caught_up(self) -> None:
        self.require_answer()
        statuses = [status_of(server) for server in self.running]
        lag = max(each["commit_index"] for each in statuses) - min(each["applied_index"] for each in statuses)
        if lag > CURRENT_ENTRIES:
            raise NotReady(f"a server is {lag:,} entries behind")

    def require_healthy(self) -> None:
        leader = self.cluster.leader()
        verdict = json.loads(leader.request(leader.admin_port, "/v1/health"))["verdict"]
        if verdict["state"] != "healthy":
            raise NotReady(verdict["summary"])

    # -- the servers

    def post(self, path: str, body: object, server: Server | None = None) -> None:
        """Send an operator's request to `server`, or to the leader."""
        server = server or self.cluster.leader()
        try:
            server.request(server.admin_port, path, body, self.remaining_s)
        except urllib.error.HTTPError as error:
            raise NotReady(f"{path} answers {error.read().decode()}") from None

    def id_of(self, server: Server) -> str:
        return f"{server.host}:{self.cluster.ports[self.cluster.servers.index(server)][1]}"

    def follower(self) -> Server:
        leader = self.until(self.cluster.leader)
        return next(server for server in self.running if server is not leader)

    def make_leader(self, server: Server) -> None:
        if self.until(self.cluster.leader) is not server:
            self.until(self.post, "/v1/transfer", {"server": self.id_of(server)})

    def start(self, server: Server) -> None:
        server.process = self.cluster.spawn(server.directory)
        self.running.append(server)

    def kill(self, *servers: Server) -> None:
        for server in servers:
            self.running.remove(server)
            server.process.kill()
        for server in servers:
            server.process.wait()

    def stop(self, server: Server) -> None:
        self.running.remove(server)
        server.process.terminate()
        try:
            server.process.wait(self.remaining_s)
        except subprocess.TimeoutExpired:
            raise OverLimit(f"{server.directory.name} is still stopping") from None

    # -- the phases

    def set_up(self) -> None:
        """Start the servers and the clients, and fill a large state."""
        cluster = self.cluster
        self._stack.enter_context(cluster.running())
        self.running = [*cluster.servers]
        self.until(self.require_healthy)
        if cluster.fill(self.options):
            self.until(cluster.require_caught_up)
            for server in self.running:
                self.until(self.post, "/v1/snapshot", {}, server)
        for account in clusters.ACCOUNTS[: math.ceil(WORK_RATE / CALLER_RATE)]:
            caller = Caller(cluster.another_client(), account)
            self._stack.callback(caller.is_over.set)
            self.callers.append(caller)
            caller.start()

    def _set_rate(self, rate: float) -> None:
        active = math.ceil(rate / CALLER_RATE)
        for number, caller in enumerate(self.callers):
            caller.rate = rate / active if number < active else 0

    def pause(self) -> None:
        """Stop the load, and wait for the pending calls."""
        self._set_rate(0)
        # A caller may just have read its old rate.
        time.sleep(0.05)
        self.until(self.require_idle)

    def begin(self, rate: float) -> None:
        """Begin the event, under a load of `rate` commands a second. Its figures and its limit count from now."""
        self._start_clock(self.options.limit_s)
        for caller in self.callers:
            caller.waits_s.clear()
        self._set_rate(rate)

    @property
    def longest_call_s(self) -> float:
        """The longest call of this phase, including those that are pending."""
        pending = [time.monotonic() - since for caller in self.callers if (since := caller.waiting_since)]
        return max(itertools.chain(pending, *(caller.waits_s for caller in self.callers)), default=0)

    def work(self) -> None:
        """Age the cluster, and print what that has cost."""
        before = [written_mib(server) for server in self.running]
        indexes = [self.until(status_of, server)["snapshots"]["index"] for server in self.running]
        adopted: list[dict[int, float]] = [{} for _ in self.running]
        self._start_clock(self.options.work_s + SETUP_LIMIT_S)
        self._set_rate(WORK_RATE)
        while self.elapsed_s < self.options.work_s:
            time.sleep(1)
            self._require_alive()
            for server, first_index, times in zip(self.running, indexes, adopted, strict=True):
                with contextlib.suppress(OSError, http.client.HTTPException):
                    if (index := status_of(server)["snapshots"]["index"]) > first_index:
                        times.setdefault(index, self.elapsed_s)
        self.pause()
        commands = sum(len(caller.waits_s) for caller in self.callers)
        written = ", ".join(f"{written_mib(each) - mib:,.1f}" for each, mib in zip(self.running, before, strict=True))
        snapshots = ", ".join(describe_snapshots([*times.values()]) for times in adopted)
        report("work", f"{commands:,} commands, longest call {self.longest_call_s:.2f} s, written {written} MiB")
        report("snapshots", snapshots)
        if commands < 0.8 * WORK_RATE * self.options.work_s:
            report("warning", f"far below {WORK_RATE} commands a second; if the host is busy, repeat this run")

    def verify(self) -> None:
        """Check the balances and compare the replicas, with all servers running."""
        self._start_clock(self.options.limit_s)
        for server in self.cluster.servers:
            if server not in self.running:
                self.running.append(server)
                self.kill(server)
                self.start(server)
        self.pause()
        for caller in self.callers:
            caller.verify(self.until(self._balance, caller.account))
        report("verified", "no acknowledged command was lost or ran twice")
        self.until(self.cluster.require_caught_up)
        self.until(self.cluster.compare_replicas)
        report("verified", "the replicas are equal")

    def _balance(self, account: str) -> int:
        self.cluster.disconnect()
        self.cluster.ensure_connected()
        return self.cluster.balance(account)


def report(label: str, text: str) -> None:
    print(f"    {label:14}{text}", flush=True)


# -- the events


def crash_all(trial: Trial) -> None:
    trial.set_up()
    trial.work()
    trial.kill(*trial.running)
    trial.begin(LIGHT_RATE)
    for server in trial.cluster.servers:
        trial.start(server)
    trial.measure("answered", trial.require_answer)
    trial.measure("caught up", trial.require_caught_up)


def crash_in_turn(trial: Trial) -> None:
    trial.set_up()
    trial.work()
    trial.begin(LIGHT_RATE)
    # The leader comes last, so that a restarted server has to take over.
    for number, server in enumerate(sorted(trial.running, key=Server.reports_leading)):
        time.sleep(15 if number else 0)
        trial.kill(server)
        trial.start(server)
    trial.measure("caught up", trial.require_caught_up)


def restart(trial: Trial) -> None:
    trial.set_up()
    trial.work()
    server = trial.follower()
    trial.kill(server)
    trial.begin(50)
    trial.start(server)
    trial.measure("caught up", trial.require_caught_up)


def come_back(trial: Trial) -> None:
    trial.set_up()
    server = trial.follower()
    trial.stop(server)
    trial.work()
    trial.begin(50)
    trial.start(server)
    trial.measure("caught up", trial.require_caught_up)


def join(trial: Trial) -> None:
    trial.set_up()
    trial.work()
    server = trial.follower()
    trial.kill(server)
    shutil.rmtree(server.directory / "raft-data")
    trial.until(trial.post, "/v1/members/remove", {"servers": [trial.id_of(server)]})
    trial.begin(50)
    trial.start(server)
    trial.until(status_of, server)
    trial.measure("added", trial.post, "/v1/members/add", {"servers": [trial.id_of(server)]})
    trial.measure("caught up", trial.require_caught_up)


def deploy(trial: Trial) -> None:
    def active_code() -> str:
        return str(status_of(trial.cluster.leader())["machine"]["fingerprint"])

    def require_ready(server: Server) -> None:
        server.request(server.admin_port, "/readyz")
        trial.require_healthy()

    def require_switched() -> None:
        if active_code() == old_code:
            raise NotReady("the old code is active")
        trial.require_caught_up()

    trial.set_up()
    trial.work()
    old_code = trial.until(active_code)
    trial.begin(75)
    for server in trial.cluster.servers:
        trial.stop(server)
        (server.directory / SOURCE.name).write_text(SOURCE.read_text().replace("sleep(", "sleep(0 + "))
        time.sleep(10)
        trial.start(server)
        trial.measure(f"{server.directory.name} healthy", require_ready, server)
    trial.measure("deployed", require_switched)


def slow_follower(trial: Trial) -> None:
    cluster = trial.cluster
    # When a leader's port closes, the server with the lowest id campaigns first.
    lowest, _, highest = sorted(range(3), key=lambda number: cluster.ports[number][1])
    cluster.slow_name = clusters.NAMES[lowest]
    trial.set_up()
    slow = cluster.servers[lowest]
    leader = cluster.servers[highest]
    trial.make_leader(leader)
    trial.work()
    trial.make_leader(leader)
    status = trial.until(status_of, slow)
    report("slow follower", f"{status['commit_index'] - status['applied_index']:,} entries behind")
    with open(slow.directory / "output") as output:
        output.read()
        trial.kill(leader)
        trial.begin(LIGHT_RATE)
        trial.measure("answered", trial.require_answer)
        # It may lead too briefly for a poll of its status.
        has_won = " leader in term " in output.read()
    report("slow follower", "won the election" if has_won else "did NOT win the election, so repeat this run")


EVENTS: dict[str, Callable[[Trial], None]] = {
    "crash-all": crash_all,
    "crash-in-turn": crash_in_turn,
    "restart": restart,
    "return": come_back,
    "join": join,
    "deploy": deploy,
    "slow-follower": slow_follower,
}


@contextlib.contextmanager
def keeping_logs(directory: pathlib.Path, target: pathlib.Path) -> Iterator[None]:
    """Copy the servers' output to `target` after the block, also if it fails."""
    target.mkdir(parents=True, exist_ok=True)
    try:
        yield
    finally:
        for output in directory.glob("*/output"):
            shutil.copy(output, target / f"{output.parent.name}.log")


def measure(event: str, kind: str, checkout: pathlib.Path, options: Options) -> None:
    """Run an event on a new cluster, and print its figures."""
    print(f"{event}, {kind}, after {options.work_s:g} s of work, {checkout.name}", flush=True)
    with scratch_directory() as name, contextlib.ExitStack() as stack:
        cluster = KINDS[kind](pathlib.Path(name).absolute(), checkout)
        if options.logs:
            stack.enter_context(keeping_logs(cluster.directory, options.logs / f"{event}-{kind}-{checkout.name}"))
        cluster.create()
        trial = Trial(cluster, options, stack)
        try:
            EVENTS[event](trial)
            trial.pause()
        except OverLimit as error:
            report(f"over {trial.elapsed_s:.0f} s", str(error))
            report("longest call", f"{trial.longest_call_s:.1f} s until then")
        else:
            report("longest call", f"{trial.longest_call_s:.1f} s")
        try:
            trial.verify()
        except OverLimit as error:
            report("NOT verified", f"over {options.limit_s:g} s: {error}")
