"""Real servers of the bank, whose code a test changes."""

from __future__ import annotations

import contextlib
import importlib.util
import pathlib
import re
import shutil
import signal
import threading
import urllib.error
import urllib.request

import attrs

from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, TWISTD, free_ports, run, started, wait_until
from txraft.client import connect

OLD = (ROOT / "examples" / "bank" / "bank.py").read_text()
LIMITED = OLD.replace("if amount < 0:", "if not 0 <= amount <= 1000:")
"""It refuses the deposit of 5000, which the old code has acknowledged."""
VERSION_2 = f"{LIMITED}\n    version = 2\n"
GUARDED = (
    OLD.replace("if amount < 0:", "if amount < 0 or (self.version >= 2 and amount > 1000):") + "\n    version = 2\n"
)


@attrs.define(eq=False)
class Deployed:
    """One server, running or not."""

    directory: pathlib.Path
    stack: contextlib.ExitStack
    rpc_port: int
    client_port: int
    http_port: int
    process: object = None
    paths: tuple = attrs.field(default=(), kw_only=True)

    @property
    def server_id(self):
        return f"127.0.0.1:{self.rpc_port}"

    @property
    def output(self):
        """The log of its last start."""
        return (self.directory / "output").read_text()

    def start(self, source=None, *arguments):
        if source is not None:
            (self.directory / "bank.py").write_text(source)
        (self.directory / "output").write_text("")
        # Python takes two files of one size and one second for the same.
        command = [TWISTD[0], "-B", *TWISTD[1:], "-n", "--pidfile=", "raftcore", "--config", "raft.conf", *arguments]
        self.process = self.stack.enter_context(started(command, self.directory, *self.paths))

    def kill(self):
        self.process.kill()
        self.process.wait()

    def lose_kept_source(self):
        """Leave this stopped server without copies, as release 0.4 does."""
        shutil.rmtree(next(self.directory.rglob("kept-source")))

    def health(self):
        return self.raftctl("health").stdout

    def get(self, path):
        """Return the status and the text of an answer of the admin port; 0 if there is none."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(f"http://127.0.0.1:{self.http_port}{path}", timeout=DEADLINE_S) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except OSError:
            return 0, ""

    def wait_until_ready(self):
        wait_until(lambda: self.get("/readyz")[0] == 200, f"{self.directory} is ready")

    def wait_for(self, text):
        """Wait until the log has this text. Return the value of the override in it, if there is one."""
        wait_until(lambda: text in self.output, f"{self.directory} logs {text!r}")
        return "".join(re.findall(r"accept_changed_code=\w+", self.output)[:1])

    def raftctl(self, *arguments):
        return run([*RAFTCTL, *arguments, "--server", f"127.0.0.1:{self.http_port}"], self.directory)


def deploy(directory, stack, count=3, source=OLD, settings=("state_machine=bank:Bank",), prepare=lambda server: None):
    """Start a cluster, and wait until it is ready. `prepare` gets each server before its start."""
    ports, servers = free_ports(3 * count), []
    members = ",".join(f"127.0.0.1:{port}" for port in ports[:count])
    for number in range(count):
        server = Deployed(directory / f"n{number + 1}", stack, *ports[number::count])
        server.directory.mkdir()
        lines = [f"servers={members}", f"rpc_port={server.rpc_port}", f"client_port={server.client_port}"]
        lines += [f"http_server_port={server.http_port}", *settings, ""]
        (server.directory / "raft.conf").write_text("\n".join(lines))
        prepare(server)
        server.start(source)
        servers.append(server)
    for server in servers:
        server.wait_until_ready()
    return servers


def stop(*servers):
    """Send SIGTERM to all of them at once."""
    for server in servers:
        server.process.terminate()
    for server in servers:
        assert server.process.wait(DEADLINE_S) == -signal.SIGTERM, server.output


def client_of(*servers, timeout=DEADLINE_S):
    """Return a client with the old class."""
    spec = importlib.util.spec_from_file_location("bank", ROOT / "examples" / "bank" / "bank.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return connect(module.Bank, ",".join(f"127.0.0.1:{server.client_port}" for server in servers), timeout=timeout)


def deposit_5020(*servers):
    with client_of(*servers) as bank:
        assert [bank.deposit("ann", 20), bank.deposit("ann", 5000)] == [20, 5020]


def balance(*servers, account="ann"):
    with client_of(*servers) as bank:
        return bank.balance(account)


class Load:
    """Threads that deposit 1 again and again, each into its own account."""

    def __init__(self, stack, servers, threads=2):
        self.totals = {f"load{number}": [] for number in range(threads)}
        self.errors = []
        self._is_over = threading.Event()
        self._bank = stack.enter_context(client_of(*servers))
        self._threads = [threading.Thread(target=self._work, args=[name], daemon=True) for name in self.totals]
        stack.callback(self._is_over.set)
        for thread in self._threads:
            thread.start()

    def _work(self, account):
        try:
            while not self._is_over.wait(0.002):
                self.totals[account].append(self._bank.deposit(account, 1))
        except Exception as error:
            self.errors.append(error)

    def goes_on(self):
        goals = [(totals, len(totals) + 10) for totals in self.totals.values()]
        wait_until(lambda: self.errors or all(len(totals) >= goal for totals, goal in goals), "more deposits")
        assert not self.errors

    def end(self):
        """Check that each deposit has counted exactly once."""
        self.goes_on()
        self._is_over.set()
        for thread in self._threads:
            thread.join(DEADLINE_S)
        assert not self.errors
        for account, totals in self.totals.items():
            assert totals == [*range(1, self._bank.balance(account) + 1)]
