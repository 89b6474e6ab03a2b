"""Real servers with the wrong state machine, or with one that fails at a command."""

from __future__ import annotations

import contextlib
import pathlib
import re
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator

import attrs
import pytest

from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, TWISTD, ask, environment, free_ports, started, wait_until
from tests.support.readme import command

pytestmark = [pytest.mark.process, pytest.mark.full]

FRAGILE = """
import os, signal
from txraft_counter.machine import Counter, CounterPlugin

class Fragile(Counter):
    def add(self, amount):
        if amount == 66:
            os.kill(os.getpid(), signal.SIGKILL)
        if amount == 13:
            raise ValueError("unlucky")
        return super().add(amount)

class FragilePlugin(CounterPlugin):
    def build(self, options):
        return Fragile()

plugin = FragilePlugin()
"""

TIMINGS = "min_election_timeout=1500\nmax_election_timeout=3000\nheartbeat_rate=200\n"


@attrs.define
class Server:
    """A server of the counter, which fails at the number 13. Its port for clients is `port`."""

    directory: pathlib.Path
    stack: contextlib.ExitStack
    rpc_port: int
    port: int
    admin_port: int
    process: subprocess.Popen[bytes] | None = None

    @property
    def id(self) -> str:
        return f"127.0.0.1:{self.rpc_port}"

    def configure(self, *lines: str) -> None:
        own = [f"rpc_port={self.rpc_port}", f"http_server_port={self.admin_port}", TIMINGS]
        machine = ["state_machine=fragile:plugin", f"counter_port={self.port}"]
        (self.directory / "raft.conf").write_text("\n".join([*own, *(lines or machine)]))

    def start(self) -> None:
        command = [*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"]
        paths = (ROOT / "examples" / "counter", self.directory.parent)
        self.process = self.stack.enter_context(started(command, self.directory, *paths))

    @property
    def has_failed(self) -> bool:
        assert self.process is not None
        return self.process.poll() == 1

    def stop(self) -> None:
        assert self.process is not None
        self.process.terminate()
        self.process.wait(DEADLINE_S)

    def raftctl(self, *arguments: str, typed: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*RAFTCTL, *arguments],
            cwd=self.directory,
            env=environment(ROOT / "examples" / "counter", self.directory.parent),
            input=typed,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )

    @property
    def output(self) -> str:
        return (self.directory / "output").read_text()

    def total(self) -> str:
        return ask(self.port, "?")


@pytest.fixture
def servers(tmp_path: pathlib.Path) -> Iterator[list[Server]]:
    """Three founders of a cluster, not started yet."""
    (tmp_path / "fragile.py").write_text(FRAGILE)
    ports = free_ports(9)
    with contextlib.ExitStack() as stack:
        made = []
        for number in range(3):
            directory = tmp_path / f"s{number + 1}"
            directory.mkdir()
            made.append(Server(directory, stack, *ports[number * 3 : number * 3 + 3]))
        yield made


def leader_of(servers: list[Server]) -> Server:
    wait_until(lambda: any(server.total().isdigit() for server in servers), "a leader")
    return next(server for server in servers if server.total().isdigit())


def wait_for_the_end(servers: list[Server]) -> None:
    """Each server fails when it applies the command. The last one may never learn of the commit. Stop that one, too."""
    wait_until(lambda: sum(server.has_failed for server in servers) >= 2, "two servers have failed")
    for server in servers:
        server.stop()


def test_a_server_that_is_killed_at_an_entry_again_names_it(servers: list[Server]) -> None:
    server = servers[0]
    server.configure(f"servers={server.id}", "state_machine=fragile:plugin", f"counter_port={server.port}")
    server.start()
    assert ask(leader_of([server]).port, "20") == "20"
    ask(server.port, "66")
    for _ in range(2):
        assert server.process is not None
        assert server.process.wait(DEADLINE_S) == -9
        server.start()
    wait_until(lambda: "raftctl recover --skip-failing" in server.output, "the way out is in the log")
    [index] = re.findall(r"ended while the state machine applied entry (\d+):", server.output)
    server.process.wait(DEADLINE_S)
    recovered = server.raftctl("recover", "--config", "raft.conf", "--skip-failing", typed="txraft\n")
    assert re.search(rf"{index}\b.*SIGKILL; the command is b'66'", recovered.stdout), recovered
    server.start()
    assert leader_of([server]).total() == "20"


def test_a_command_that_stops_every_server_is_skipped_by_all_of_them(servers: list[Server]) -> None:
    founders = f"servers={','.join(server.id for server in servers)}"
    for server in servers:
        server.configure(founders, "state_machine=fragile:plugin", f"counter_port={server.port}")
        server.start()
    leader = leader_of(servers)
    assert ask(leader.port, "20") == "20"
    assert "ValueError" in ask(leader.port, "13")
    wait_for_the_end(servers)
    assert "raftctl recover --skip-failing" in leader.output
    for server in servers:
        server.start()
    wait_for_the_end(servers)
    # What docs/troubleshoot.md says.
    first, *others = servers
    _, *arguments = command("raftctl recover --skip-failing").split()
    arguments[-1] = ",".join(server.id for server in servers)
    recovered = first.raftctl(*arguments, typed="txraft\n")
    assert recovered.returncode == 0, recovered.stderr
    assert "ValueError: unlucky; the command is b'13'" in recovered.stdout
    first.start()
    wait_until(lambda: first.total() == "20", "the first server goes on")
    for server in others:
        shutil.move(server.directory / "raft-data", server.directory / "old-data")
        server.configure()
        server.start()
    wait_until(
        lambda: all(server.id in first.raftctl("status", "--config", "raft.conf").stdout for server in others), ""
    )
    for server in (*others, first):
        transfer = ("transfer", server.id, "--config", "raft.conf")
        wait_until(lambda transfer=transfer: first.raftctl(*transfer).returncode == 0, "the next leader")
        assert server.total() == "20"


def test_the_counter_is_safe_from_the_kv_machine_and_from_text(servers: list[Server]) -> None:
    server, other = servers[:2]
    server.configure(f"servers={server.id}", "state_machine=fragile:plugin", f"counter_port={server.port}")
    server.start()
    wait_until(lambda: server.total() == "0", "a leader")
    assert ask(server.port, "20") == "20"
    url = f"http://127.0.0.1:{server.admin_port}/append_log_entry"
    with urllib.request.urlopen(url, data=b"content=hello") as answer:
        assert b"The state machine counter takes no commands as text" in answer.read()
    # A new server with the default machine can't join.
    other.configure(f"kv_port={other.port}")
    other.start()
    wait_until(lambda: ask(other.port, "get x"), "it runs")
    added = server.raftctl("add", other.id, "--config", "raft.conf")
    assert added.returncode == 1
    assert "runs the state machine" in added.stderr
    # The data directory can't be started with the default machine.
    server.stop()
    server.configure(f"servers={server.id}", f"kv_port={server.port}")
    server.start()
    wait_until(lambda: server.has_failed, "it refuses to start")
    assert "this is data of the state machine 'counter', but the configuration says 'kv'" in server.output
    server.configure()
    server.start()
    wait_until(lambda: server.total() == "20", "the old total")
