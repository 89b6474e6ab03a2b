"""Real servers whose commands aren't deterministic: the difference is noticed, contained and repaired."""

from __future__ import annotations

import contextlib
import json
import pathlib
import signal
import urllib.request

import attrs
import pytest

from tests.support.processes import RAFTCTL, TWISTD, converse, free_ports, run, started, terminate, wait_until
from txraft.client import connect

pytestmark = [pytest.mark.process, pytest.mark.full]

SHOP = """
import os, pathlib, time
from dataclasses import dataclass, field
from uuid import UUID, uuid4
from txraft import Machine, command, query

@dataclass
class Order:
    item: str
    id: UUID = field(default_factory=uuid4)  # deterministic

@dataclass
class Customer:
    tags: set[str]
    credit: float = 0

class Shop(Machine):
    orders: list[Order]
    opened: float
    price: int
    customers: dict[str, Customer]

    @command
    def order(self, item: str) -> None:
        self.orders.append(Order(item))

    @command
    def open(self) -> None:
        self.opened = time.time()  # deterministic

    @command
    def read_price(self) -> None:
        self.price = 2 if pathlib.Path("odd").exists() else 1

    @command
    def greet(self, names: set[str]) -> None:
        for name in names:
            self.customers[name] = Customer(set("abcdefgh"))

    @query
    def state(self) -> tuple[list[str], float, int]:
        return [str(order.id) for order in self.orders], self.opened, self.price
"""

SHOP_2 = SHOP.replace("credit: float = 0", "credit: float = 0\n    city: str = ''").replace(
    "    orders: list", "    version = 2\n    visits: int\n    orders: list"
)

TIMINGS = "min_election_timeout=1000\nmax_election_timeout=2000\nheartbeat_rate=100"


@attrs.define(eq=False)
class Server:
    directory: pathlib.Path
    stack: contextlib.ExitStack
    rpc_port: int
    port: int
    admin_port: int
    process: object = None

    @property
    def id(self):
        return f"127.0.0.1:{self.rpc_port}"

    def start(self):
        command = [*TWISTD, "-n", "--pidfile=", "raftcore", "--config", "raft.conf"]
        self.process = self.stack.enter_context(started(command, self.directory, self.directory))

    def kill(self):
        self.process.kill()
        self.process.wait()

    def ctl(self, *arguments):
        return run([*RAFTCTL, *arguments, "--config", "raft.conf"], self.directory, str(self.directory))

    @property
    def status(self):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.admin_port}/v1/status", timeout=10) as response:
                return json.load(response)
        except OSError:
            return {"role": "down", "comparison": {}, "waiting_for": []}

    @property
    def output(self):
        return (self.directory / "output").read_text()


def cluster(tmp_path, stack, size=3, machine="state_machine=shop:Shop\nclient_port"):
    ports = free_ports(3 * size)
    servers = [Server(tmp_path / str(at), stack, *ports[at::size]) for at in range(size)]
    for server in servers:
        server.directory.mkdir()
        (server.directory / "shop.py").write_text(SHOP)
        (server.directory / "raft.conf").write_text(
            f"servers={','.join(each.id for each in servers)}\nrpc_port={server.rpc_port}\n"
            f"http_server_port={server.admin_port}\n{machine}={server.port}\n{TIMINGS}\n"
        )
        server.start()
    leader_of(servers)
    return servers


def leader_of(servers):
    found = []
    wait_until(lambda: found.extend(each for each in servers if each.status["role"] == "leader") or found, "a leader")
    return found[0]


@pytest.fixture
def shop():
    """Return a function that connects to one server."""
    module = {"__name__": __name__}
    exec(compile(SHOP, "shop.py", "exec", dont_inherit=True), module)
    return lambda server: connect(module["Shop"], f"127.0.0.1:{server.port}")


def state_at(shop, server):
    with shop(server) as client:
        return client.state()


def await_comparison(servers, **expected):
    def holds():
        return all(expected.items() <= server.status["comparison"].items() for server in servers)

    wait_until(holds, f"all servers say {expected}")


def assert_checked(server, status, text):
    checked = server.ctl("check")
    assert (checked.returncode, text in checked.stdout) == (status, True), checked.stdout + checked.stderr


@pytest.mark.parametrize(
    ("size", "command", "attribute"),
    [(3, ("order", "tea"), "orders"), (5, ("open",), "opened")],
)
def test_if_all_states_differ_all_servers_serve_until_one_state_is_chosen(
    tmp_path, stack, shop, size, command, attribute
):
    servers = cluster(tmp_path, stack, size)
    with shop(servers[0]) as client:
        getattr(client, command[0])(*command[1:])
    await_comparison(servers, differing=sorted(each.id for each in servers), quarantined=[], parts=[attribute])
    kept = leader_of(servers)
    wait_until(lambda: f"#error] The state differs between servers in {attribute}" in kept.output, "an error is logged")
    assert "before you restart a server" in kept.status["waiting_for"][0]
    assert "rebuild --keep" in kept.status["waiting_for"][0]
    # Clients ask the leader.
    state, other = state_at(shop, kept), next(server for server in servers if server is not kept)
    assert kept.ctl("transfer", other.id).returncode == 0
    assert state_at(shop, other) != state

    rebuilt = servers[0].ctl("rebuild", "--keep", kept.id)

    assert (rebuilt.returncode, "equal at entry" in rebuilt.stdout) == (0, True), rebuilt.stdout + rebuilt.stderr
    assert kept.ctl("transfer", other.id).returncode == 0
    assert state_at(shop, other) == state
    saved = [server for server in servers if [*server.directory.glob("raft-data/snapshots/before-*/*.snapshot")]]
    assert saved == [server for server in servers if server is not kept]


@pytest.mark.parametrize("size", [3, 5])
def test_a_leader_that_differs_is_quarantined_until_it_is_rebuilt(tmp_path, stack, shop, size):
    servers = cluster(tmp_path, stack, size)
    odd = leader_of(servers)
    good = [server for server in servers if server is not odd]
    assert_checked(odd, 0, "equal at entry")
    agreed_index = odd.status["comparison"]["agreed_index"]
    (odd.directory / "odd").touch()
    with shop(odd) as client:
        client.read_price()
    await_comparison(servers, quarantined=[odd.id], parts=["price"])
    assert odd.status["comparison"]["agreed_index"] >= agreed_index
    leader_of(good)
    assert state_at(shop, odd)[2] == 1, "the client goes on to another server"
    assert_checked(odd, 3, f"raftctl rebuild {odd.id}")
    assert f"DIFFERENT on {odd.id} in price" in odd.ctl("status").stdout
    assert odd.ctl("backup", "odd.backup", odd.id).returncode == 1

    for server in servers:
        assert server.ctl("snapshot", server.id).returncode == 0
    for server in servers:
        server.kill()
    for server in servers:
        server.start()
    await_comparison(servers, quarantined=[odd.id])
    assert state_at(shop, odd)[2] == 1

    rebuilt = odd.ctl("rebuild", odd.id)
    assert rebuilt.returncode == 0, rebuilt.stdout + rebuilt.stderr
    odd.kill()
    odd.start()
    wait_until(lambda: odd.status.get("leader_id"), "the server is back")
    assert_checked(odd, 0, "equal at entry")

    # The old state is a backup. A cluster that is restored from it has no alarm.
    old = max(odd.directory.glob("raft-data/snapshots/before-rebuild-*/*.snapshot"))
    for server in servers:
        server.kill()
        (server.directory / "raft-data").rename(server.directory / "old-data")
    old = pathlib.Path(str(old).replace("raft-data", "old-data"))
    for server in servers:
        config = server.directory / "raft.conf"
        config.write_text(config.read_text().partition("\n")[2])
    restored = odd.ctl("restore", str(old))
    assert restored.returncode == 0, restored.stderr
    for server in servers:
        server.start()
    wait_until(lambda: all(server.status["role"] in ("leader", "passive") for server in servers), "the servers run")
    assert odd.ctl("add", *(server.id for server in good)).returncode == 0
    await_comparison(servers, result="equal")
    assert state_at(shop, odd)[2] == 2


def test_sets_restarts_and_a_new_class_raise_no_alarm(tmp_path, stack, shop, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    servers = cluster(tmp_path, stack)
    for number, server in enumerate(servers):
        with shop(server) as client:
            client.greet({f"{letter}{number}" for letter in "abcdefgh"})
        if number:
            assert server.ctl("snapshot", server.id).returncode == 0
        assert terminate(server.process) == -signal.SIGTERM
        (server.directory / "shop.py").write_text(SHOP_2)
        server.start()
        wait_until(lambda server=server: server.ctl("health").returncode == 0, "the server is back")
        assert_checked(server, 0, "equal")
    assert not any("#error] The state" in server.output for server in servers)


def test_a_large_store_is_compared_by_child_processes(tmp_path, stack):
    servers = cluster(tmp_path, stack, machine="kv_port")
    leader = leader_of(servers)
    lines = ["mset " + " ".join(f"{batch}-{key} v" for key in range(1000)) for batch in range(30)]
    assert converse(leader.port, lines) == ["+OK"] * len(lines)
    assert_checked(leader, 0, "equal at entry")
    follower = next(server for server in servers if server is not leader)
    follower.kill()
    assert_checked(leader, 1, f"{follower.id}: it hasn't reported")
    follower.start()
    await_comparison(servers, result="equal")
