"""Real callers at a real server in trouble. `tests/client/test_troubled_servers.py` has the whole matrix."""

from __future__ import annotations

import http.client
import itertools
import json
import signal
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.support.deployed import deploy
from tests.support.processes import DEADLINE_S, connected, free_ports, wait_until
from txraft import Machine, command, query
from txraft.client import connect

pytestmark = [pytest.mark.process, pytest.mark.full]

CALM = ("min_election_timeout=500", "max_election_timeout=1000", "forward_timeout=3000")
"""On a busy host, shorter timeouts would cause elections of their own."""

JSON = {"Content-Type": "application/json"}

PLUGIN = """\
import os, time
from twisted.application.internet import TCPServer
from twisted.internet.protocol import Factory
from twisted.protocols.basic import LineReceiver
from zope.interface import implementer
from txraft.frontend import Plugin
from txraft.interfaces import IComparedMachine, IStateMachine

@implementer(IStateMachine, IComparedMachine)
class Journal:
    def __init__(self):
        self.lines = []

    def apply(self, first_index, commands, time_ms):
        if os.path.exists("slow"):
            time.sleep(0.01 * len(commands))
        self.lines += commands
        return ["done"] * len(commands)

    def query(self, request):
        return b",".join(self.lines).decode()

    def digest(self, progress):
        return {"lines": b"%d" % len(self.lines)}

    def snapshot(self):
        return [b",".join(self.lines)]

    def restore(self, chunks):
        self.lines = b"".join(chunks).split(b",")

class JournalPlugin(Plugin):
    name, description, protected = "journal", "Keeps lines.", PROTECTED

    def build(self, options):
        return Journal()

    def service(self, node, machine, options):
        class Port(LineReceiver):
            def lineReceived(self, line):
                timeout = float(line.split()[0])
                asked = node.propose(line, timeout=timeout) if timeout else node.read(b"")
                asked.addErrback(lambda failure: "Overloaded" if "still replaying" in str(failure) else repr(failure))
                asked.addCallback(lambda outcome: self.sendLine(line + b":" + outcome.encode()))

        return TCPServer(int(options["journal_port"]), Factory.forProtocol(Port), interface="127.0.0.1")

plugin = JournalPlugin()
"""

SOURCE = """\
import os
from txraft import Machine, command, query

class Shop(Machine):
    sold: list[int]

    @command
    def sell(self, number: int) -> int:
        self.sold.append(number)
        return number

    @query
    def look(self) -> tuple[list[int], int]:
        return self.sold, os.getpid()
"""

SLOW_SYNCS = """
import os, time

def fdatasync(descriptor, sync=os.fdatasync):
    while os.path.exists("hung"):
        time.sleep(0.1)
    if os.path.exists("slow"):
        time.sleep(0.4)
    sync(descriptor)

os.fdatasync = fdatasync
"""


class Shop(Machine):
    @command
    def sell(self, number: int) -> int: ...

    @query
    def look(self) -> tuple[list[int], int]:
        """Return the sales, and the id of the process that has run the query."""


def roles(servers):
    """Return the leader and a follower."""
    leader_id = json.loads(servers[0].get("/v1/health")[1])["leader_id"]
    return sorted(servers, key=lambda server: server.server_id != leader_id)[:2]


def send(server, lines, pause_s=0.0):
    """Send lines to the plugin without waiting for the replies, and return the outcome of each."""
    with connected(server.client_port, timeout=DEADLINE_S) as connection, connection.makefile() as replies:
        for line in lines:
            connection.sendall(f"{line}\r\n".encode())
            time.sleep(pause_s)
        return dict(replies.readline().strip().split(":", 1) for _ in lines)


@pytest.mark.parametrize(("has_missed", "protected"), [(True, True), (False, True), (True, False)])
def test_a_command_with_a_timeout_is_answered_or_refused_during_a_replay(tmp_path, stack, has_missed, protected):
    def prepare(server):
        config = server.directory / "raft.conf"
        config.write_text(config.read_text().replace("client_port", "journal_port"))

    source = PLUGIN.replace("PROTECTED", str(protected))
    leader, follower = roles(deploy(tmp_path, stack, 3, source, ("state_machine=bank:plugin", *CALM), prepare))
    if has_missed:
        follower.kill()
    assert {*send(leader if has_missed else follower, [f"60 old {each}" for each in range(800)]).values()} == {"done"}
    follower.kill()
    (follower.directory / "slow").touch()
    follower.start()
    wait_until(lambda: follower.get("/readyz")[0], "the ports are open")
    outcomes = send(follower, [f"{timeout} new {each}" for each in range(40) for timeout in (2, 60)], pause_s=0.02)
    assert Counter((line.split()[0], outcome) for line, outcome in outcomes.items()) == {
        ("2", "Overloaded"): 40,
        ("60", "done"): 40,
    }
    applied = [line for line in send(leader, ["0"])["0"].split(",") if "new" in line]
    assert sorted(applied) == sorted(line for line, outcome in outcomes.items() if outcome == "done")


@pytest.fixture
def shop(tmp_path, stack):
    """The leader and a follower. The file `slow` or `hung` in a server's directory affects its disk."""

    def prepare(server):
        server.paths, api_ports[server] = (tmp_path,), free_ports(1)[0]
        with (server.directory / "raft.conf").open("a") as config:
            print(f"api_port={api_ports[server]}", file=config)

    api_ports = {}
    (tmp_path / "sitecustomize.py").write_text(SLOW_SYNCS)
    leader, follower = roles(deploy(tmp_path, stack, 3, SOURCE, ("state_machine=bank:Shop", *CALM), prepare))
    return leader, follower, api_ports[follower]


def test_a_client_with_spread_leaves_a_slow_disk_and_returns(shop, stack):
    _, follower, _ = shop
    client = stack.enter_context(connect(Shop, f"127.0.0.1:{follower.client_port}", spread=True))

    def is_at_follower():
        client.sell(1)
        return client.look()[1] == follower.process.pid

    assert is_at_follower()
    (follower.directory / "slow").touch()
    wait_until(lambda: not is_at_follower(), "the client has moved")
    (follower.directory / "slow").unlink()
    wait_until(is_at_follower, "the client has returned")


def test_a_server_whose_disk_hangs_refuses_http_commands_without_running_them(shop, stack):
    leader, follower, api_port = shop
    numbers = itertools.count()

    def sell():
        connection = http.client.HTTPConnection("127.0.0.1", api_port, DEADLINE_S)
        stack.callback(connection.close)
        body = json.dumps({"number": (number := next(numbers))})
        connection.request("POST", "/call/sell", body, JSON)
        return number, connection.getresponse().status

    assert sell() == (0, 200)
    (follower.directory / "hung").touch()
    assert [sell(), sell()] == [(1, 504), (2, 503)]
    (follower.directory / "hung").unlink()
    assert sell() == (3, 200)
    assert stack.enter_context(connect(Shop, f"127.0.0.1:{leader.client_port}")).look()[0] == [0, 1, 3]


def is_dialled(server):
    """Return whether a connection to the server's `rpc_port` is waiting to be accepted."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    listening = [row for row in rows if row[1].endswith(f":{server.rpc_port:04X}") and row[3] == "0A"]
    return any(int(row[4].partition(":")[2], 16) for row in listening)


def test_http_commands_at_a_paused_follower_get_their_results(shop, stack):
    leader, follower, api_port = shop
    connections = [http.client.HTTPConnection("127.0.0.1", api_port, DEADLINE_S) for _ in range(16)]

    def sell(numbers):
        for connection, number in zip(connections, numbers, strict=True):
            connection.request("POST", "/call/sell", json.dumps({"number": number}), JSON)

    def replies():
        return [(each.status, json.load(each)) for each in (connection.getresponse() for connection in connections)]

    for connection in connections:
        stack.callback(connection.close)
    sell(range(16))
    assert replies() == [(200, number) for number in range(16)]
    follower.process.send_signal(signal.SIGSTOP)
    sell(range(16, 32))
    output = leader.directory / "output"
    wait_until(lambda: f"link to {follower.server_id}: no answer" in output.read_text(), "the link is cut")
    wait_until(lambda: is_dialled(follower), "the leader waits for a handshake")
    follower.process.send_signal(signal.SIGCONT)
    assert replies() == [(200, number) for number in range(16, 32)]
