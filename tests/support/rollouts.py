"""
Real servers of a whole project, the events of a deployment, and what clients and operators see of them.

Each project is a shop. An order stores the price that it returns, so the shop's book must match what the clients were
told. Nothing here looks into a server: it uses a client, the admin port, the log and the exit status.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import re
import shutil
import signal
import sys
import textwrap
import threading
import time

import attrs
import psutil

from tests.support.deployed import Deployed
from tests.support.processes import DEADLINE_S, TWISTD, children, free_ports, started, wait_until
from txraft import Machine, command, query
from txraft.client import AsyncClient, connect, stale

PAUSE_S = 8
POLL_S = 0.25
"""A poll makes up to nine requests, which take time from the servers that start."""
REFUSAL = re.compile("has changed|stale bytecode|and stops: in a replay of the log")
NOTHING_SERVED = {"past_unconfirmed", "refused"}
ALARMS = {"past_changed", "diverged", *NOTHING_SERVED}
"""The ways to say that the past is in doubt: reasons of the verdict, and "refused" for a server that doesn't start."""
LOGGED_ALARM = re.compile(
    r".*(?:past may have changed|differs from the majority|differs between servers|#critical).*", re.I
)
SCHEMA = "CREATE TABLE orders (id INTEGER PRIMARY KEY, name TEXT, price TEXT);"

SHOP = """\
import importlib, importlib.resources, json, os, pkgutil
from datetime import timedelta
from pathlib import Path
from txraft import Machine, command, query
{top}

class Shop(Machine):
    {attribute}

    @command
    def order(self, name: str) -> tuple[int, str, list[str]]:
        labels = []
{body}
        if not price or name.startswith("invalid"):
            raise ValueError(name)
        {store}
        {after}
        return {count}, str(price), labels

    @query
    def book(self) -> list[tuple[str, str]]:
        return {book}
{members}
"""
IN_A_DICT = {
    "attribute": "orders: dict[str, str]",
    "store": "self.orders[name] = str(price)",
    "count": "len(self.orders)",
    "book": "list(self.orders.items())",
}
IN_A_TABLE = {
    "attribute": 'db: Database = Database(Path(__file__).with_name("schema.sql").read_text())',
    "store": 'self.db.execute("INSERT INTO orders (name, price) VALUES (?, ?)", (name, str(price)))',
    "count": 'self.db.execute("SELECT count(*) FROM orders")[0][0]',
    "book": 'self.db.execute("SELECT name, price FROM orders ORDER BY id")',
}
PROGRAM = """\
import asyncio, logging, os, signal, txraft
from {module} import Shop
{then}

async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with txraft.serve(os.environ["RAFT_CONF"], Shop) as server:
        return str(await server.when_failed())

logging.basicConfig(level=logging.INFO, format="%(asctime)s [%(name)s#%(levelname)s] %(message)s")
try:
    raise SystemExit(asyncio.run(main()))
except asyncio.CancelledError:
    pass
"""


def shop(body="price = 3", top="", *, after="", members="", sql=False):
    """Return the source of a shop. `body` sets `price`, and `after` runs once the order is stored."""
    top += "\nfrom txraft.parts import Database" * sql
    body, members = textwrap.indent(body, " " * 8), textwrap.indent(members, " " * 4)
    return SHOP.format(top=top, body=body, after=after, members=members, **(IN_A_TABLE if sql else IN_A_DICT))


def program(then="", module="shop"):
    """Return the source of a program that imports the shop, runs `then`, and serves."""
    return PROGRAM.format(module=module, then=then)


def installed(name, version, files, directory="site-packages"):
    """Return the files that pip leaves of a wheel."""
    info = f"{name}-{version}.dist-info"
    files = files | {f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"}
    files |= {f"{info}/RECORD": "".join(f"{path},,\n" for path in [*files, f"{info}/RECORD"])}
    return {f"{directory}/{path}": text for path, text in files.items()}


class Shop(Machine):
    """What clients know of each shop."""

    @command
    def order(self, name: str) -> tuple[int, str, list[str]]:
        """Return the order's place in the book, counted from 1, its price, and labels in any order."""

    @query
    def book(self) -> list[tuple[str, str]]:
        """Return the name and the price of each order."""


@attrs.frozen
class Release:
    """
    What a host has. The working directory is `app`, and Python also searches `src` and `site-packages`.

    If there is an `app/main.py`, that program is started instead of twistd.
    """

    files: dict[str, str]
    module: str = "shop"
    environment: dict[str, str] = attrs.Factory(dict)
    python: str = sys.executable
    root: str = "."
    """The directory of `files` on the host. Some tools give each release its own."""

    def changed(self, files):
        return attrs.evolve(self, files=self.files | files)

    def edited(self):
        """Return it with an edit of `app/shop.py` that changes the code, but no result."""
        return self.changed({"app/shop.py": self.files["app/shop.py"] + "EDITED = True\n"})


@attrs.define(eq=False)
class Host(Deployed):
    """Its `output` has the logs of all starts."""

    release: Release = Release({})
    starts: int = 0
    checkout: os.PathLike[str] | None = None
    """The directory of an earlier txraft for its next starts. Python then searches no `src` or `site-packages`."""

    def install(self, release):
        old, new = (
            {self.directory / each.root / name: text for name, text in each.files.items()}
            for each in (self.release, release)
        )
        for path in old.keys() - new.keys():
            path.unlink()
            if {each.name for each in path.parent.iterdir()} <= {"__pycache__"}:
                shutil.rmtree(path.parent)
        for path, text in new.items() - old.items():
            # Python takes two files of one size and one second for the same.
            modified = max(time.time(), path.stat().st_mtime + 1) if path.exists() else time.time()
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            os.utime(path, (modified, modified))
        self.release = release

    def start(self, release=None):
        self.install(release := release or self.release)
        self.starts += 1
        root, config = self.directory / release.root, self.directory / "raft.conf"
        (root / "app").mkdir(exist_ok=True)
        arguments = [*TWISTD[1:], "-n", "--pidfile=", "raftcore", "--config", config]
        arguments += ["--set", f"state_machine={release.module}:Shop"]
        # Each process has another order of sets, but the same one in each run of a test.
        variables = {"RAFT_CONF": config, "PYTHONHASHSEED": f"{self.starts}{self.directory.name[1:]}"}
        if self.checkout:
            variables["PYTHONPATH"] = self.checkout
        command = ["env", "-C", root / "app", *(f"{k}={v}" for k, v in (variables | release.environment).items())]
        command += [release.python, *(["main.py"] if "app/main.py" in release.files else arguments)]
        with (self.directory / "output").open("a") as output:
            print(f"--- start {self.starts}", file=output)
        self.process = self.stack.enter_context(started(command, self.directory, root / "src", root / "site-packages"))

    def stop(self):
        self.process.terminate()
        assert self.process.wait(DEADLINE_S) in (0, -signal.SIGTERM)

    def post(self, path):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.http_port, DEADLINE_S)) as connection:
            connection.request("POST", path, "{}", {"Content-Type": "application/json"})
            return json.load(connection.getresponse())

    def view(self):
        """Return its answer to `/v1/health`; empty if there is none."""
        return json.loads(self.get("/v1/health")[1] or "{}")

    def problems(self):
        """Return the codes of the reasons of its verdict."""
        if self.process.poll() is not None:
            last_log = self.output.rpartition("--- start")[2]
            assert self.process.returncode == 1 and REFUSAL.search(last_log), "a server died"
            return {"refused"}
        verdict = self.view().get("verdict")
        return {problem["code"] for problem in verdict["problems"]} if verdict else {"no answer"}

    def is_ready(self):
        return self.get("/readyz")[0] == 200

    def leads(self):
        return self.view().get("leader_id") == self.server_id

    def serves(self):
        rows = self.view().get("servers", ())
        return any(row["server_id"] == self.server_id and row["has_active_code"] for row in rows) and self.is_ready()

    def has_children(self):
        with contextlib.suppress(psutil.NoSuchProcess):
            return bool(children(self.process.pid))
        return False


@attrs.frozen
class Outcome:
    alarms: set[str]
    changes: list[str]
    """How the servers' books differ from what the clients were told. Empty also if nothing is served."""


KEPT = Outcome(set(), [])


class Cluster:
    port_key = "client_port"

    def __init__(self, directory, stack, release, size, settings=()):
        self.told = {}
        """The name and the price of each acknowledged order, by its place in the book."""
        self.traffic = self.order
        """What happens between the steps of an event."""
        self._numbers = itertools.count(1)
        ports = free_ports(3 * size)
        self.hosts = [Host(directory / f"n{at + 1}", stack, *ports[at::size]) for at in range(size)]
        for host in self.hosts:
            lines = [f"servers={','.join(each.server_id for each in self.hosts)}", f"rpc_port={host.rpc_port}"]
            lines += [f"{self.port_key}={host.client_port}", f"http_server_port={host.http_port}", *settings, ""]
            host.directory.mkdir()
            (host.directory / "raft.conf").write_text("\n".join(lines))
            self.start(host, release)

    def start(self, host, release):
        """Start a host for the first time. A subclass can give each host its own environment."""
        host.start(release)

    # Clients

    def order(self, count=3, *, together=False, name="order"):
        """Place orders, and return the set of their prices. None stands for a refused order."""

        async def place(client, name):
            try:
                position, price, _ = await client.call(Shop.order, name)
            except ValueError:
                return None
            self.told.setdefault(position, (name, price))
            return price

        async def place_all():
            addresses = ",".join(f"127.0.0.1:{host.client_port}" for host in self.hosts)
            names = [f"{name} {next(self._numbers)}" for _ in range(count)]
            async with AsyncClient(Shop, addresses, timeout=DEADLINE_S) as client:
                calls = (place(client, name) for name in names)
                return await asyncio.gather(*calls) if together else [await call for call in calls]

        return set(asyncio.run(place_all()))

    @contextlib.contextmanager
    def under_load(self):
        def work():
            while not is_over.wait(0.05):
                self.order(together=True)

        is_over = threading.Event()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            working = pool.submit(work)
            try:
                yield
            finally:
                is_over.set()
            working.result()

    # Events. After each, all hosts have the release.

    def crash(self, release):
        """All servers are killed."""
        self.traffic()
        for host in self.hosts:
            host.kill()
        for host in self.hosts:
            host.start(release)

    def full_restart(self, release):
        """All servers stop cleanly before the first one starts again."""
        self.traffic()
        for host in self.hosts:
            host.stop()
        for host in self.hosts:
            host.start(release)

    def rolling_restart(self, release):
        """There is no fault, and clients go on while a server is down."""
        for host in self.hosts:
            self.traffic()
            host.install(release)
            host.stop()
            if len(self.hosts) > 1:
                self.traffic()
            self._return(host, release)

    def midway(self, release):
        """The last old server acknowledges orders, and is killed."""
        last = self._all_but_the_last(release)
        last.kill()
        last.start(release)

    def midway_with_a_pause(self, release):
        """The last old server acknowledges orders, and hangs until the others have done what they can without it."""
        last, others = self._all_but_the_last(release), self.hosts[:-1]
        last.process.send_signal(signal.SIGSTOP)
        end = time.monotonic() + PAUSE_S
        self._wait(lambda: time.monotonic() > end and not any(map(Host.has_children, others)), "the replays end")
        last.process.send_signal(signal.SIGCONT)
        self.traffic()
        last.stop()
        last.start(release)

    def make_leader(self, host):
        self._wait(lambda: host.leads() or host.raftctl("transfer", host.server_id).returncode == 0, "the transfer")

    def _all_but_the_last(self, release):
        for host in self.hosts[:-1]:
            host.stop()
            self._return(host, release)
        self.traffic()
        return self.hosts[-1]

    def _return(self, host, release):
        host.start(release)
        self._wait(lambda: host.is_ready() or host.problems() & ALARMS, f"{host.directory.name} is ready")

    # The judgment

    def outcome(self, *, may_refuse=False):
        """Wait until the cluster has settled, and compare each server's own book with what the clients were told."""
        alarms = set()

        def has_settled():
            nonlocal alarms
            all_serve = all(map(Host.serves, reversed(self.hosts)))
            problems = [host.problems() for host in self.hosts]
            alarms = ALARMS & set().union(*problems)
            if may_refuse and all(each & NOTHING_SERVED for each in problems):
                return True
            if alarms & {"refused", "diverged"}:
                return True
            return all_serve and all(each <= {"past_changed"} for each in problems)

        self._wait(has_settled, "all servers serve, or say why they don't")
        if len(self.hosts) > 1 and not alarms & NOTHING_SERVED:
            self._wait(self.check, "the replicas are compared")
            self._wait(has_settled, "all servers serve after the comparison")
        if alarms & NOTHING_SERVED:
            return Outcome(alarms, [])
        return Outcome(alarms, [change for host in self.hosts if host.serves() for change in self._changes(host)])

    def check(self):
        """Let the running servers record digests. Return whether that has a result."""
        answers = (host.post("/v1/check") for host in self.hosts if host.leads())
        return next(answers, {}).get("comparison", {}).get("result") in ("equal", "differs")

    def book_of(self, host):
        with connect(Shop, f"127.0.0.1:{host.client_port}", timeout=DEADLINE_S) as client:
            return stale(client.book)()

    def _changes(self, host):
        book = dict(enumerate(self.book_of(host), 1))
        pairs = [(self.told.get(at), book.get(at)) for at in sorted(book | self.told)]
        return [f"{host.directory.name}: told {told}, has {has}" for told, has in pairs if told != has][:3]

    def logged_alarms(self):
        """Return the lines of all alarms so far, also of those that have ended."""
        return [line for host in self.hosts for line in LOGGED_ALARM.findall(host.output)]

    def logs(self):
        """Return the servers' logs without links and elections."""
        noise = re.compile(
            r"txraft\.net\.|in term \d+, leader|asked for|listening on|: voters |(first|initial) members"
        )
        lines = (f"{host.directory.name} {line}" for host in self.hosts for line in host.output.splitlines())
        return "\n".join(itertools.filterfalse(noise.search, lines))

    def _wait(self, condition, what):
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            if time.monotonic() > deadline:
                for host in self.hosts:
                    host.process.send_signal(signal.SIGCONT)
                verdicts = [host.view().get("verdict", {}).get("summary") for host in self.hosts]
                raise AssertionError(f"not within {DEADLINE_S} s: {what}. The servers say: {verdicts}")
            time.sleep(POLL_S)


class UpgradingCluster(Cluster):
    """Each host starts with the earlier txraft in `checkout`, and keeps it until `upgrade`."""

    def __init__(self, directory, stack, release, size, settings, checkout):
        self.checkout = checkout
        super().__init__(directory, stack, release, size, settings)

    def start(self, host, release):
        host.checkout = self.checkout
        host.start(release)

    def upgrade(self, host):
        host.stop()
        host.checkout = None
        host.start()
        wait_until(host.serves, "the upgraded server serves")

    def upgrade_all(self, event):
        """Upgrade from a release that can't run beside this one. `event` is `Cluster.full_restart` or `crash`."""
        for host in self.hosts:
            host.checkout = None
        event(self, self.hosts[0].release)
