"""
Counts the Python calls that one request costs in each layer.

    python -m benchmarks.hot_path.call_counts

The counts are the same on any computer, so they show changes that are too small to time. Tests limit the counts of
the node (`tests/node/test_budgets.py`), and of the links and the log (`tests/net/test_costs.py`).

Needs: pip install -e '.[test]'
"""

from __future__ import annotations

import pathlib
import tempfile
from collections.abc import Mapping
from types import FrameType

from twisted.internet import defer
from twisted.internet.testing import StringTransport

from tests.net.test_costs import append, calls_of_a_message, calls_of_a_write
from tests.node.test_budgets import calls_of_a_request, calls_of_a_tick
from tests.support import simulated_clients
from tests.support.client_bank import Bank
from tests.support.counting_calls import counted, is_in
from tests.support.kv import resp
from txraft.core.messages import AppendEntriesResponse
from txraft.frontend import Host
from txraft.kv.plugin import KeyValuePlugin
from txraft.kv.store.machine import KeyValueMachine
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine

SERVERS = ("leader", "follower", "other follower")
PORTS = ("txraft.frontend", "txraft.kv.server", "txraft.typed.port")
CLIENT = ("txraft.client", "txraft.typed.calls.methods")


def layer_of(frame: FrameType) -> str | None:
    if frame.f_code is defer.Deferred.__init__.__code__:
        return "new Deferreds"
    layers = {"ports": PORTS, "client": CLIENT, "sessions": ("txraft.sessions",)}
    return next((name for name, modules in layers.items() if is_in(frame, *modules)), None)


def lone_request(method: str, asked: int) -> dict[str, float]:
    """Send one request at a time to the leader (0) or to a follower (1)."""
    return dict(zip(SERVERS, calls_of_a_request(method, asked), strict=True))


def redis_request(request: bytes, reply: bytes, connections: int, in_flight: int) -> dict[str, float]:
    cluster = Cluster(machine_of=lambda server_id: KeyValueMachine())
    cluster.start()
    node = cluster.elect()
    host = Host(node, cluster.clock)
    KeyValuePlugin().front_end(host, cluster.servers[node.settings.server_id].machine, {"kv_port": "1"})
    host.logins.start()
    cluster.run(0.5)
    clients = [host.ports[0].factory.buildProtocol(None) for _ in range(connections)]
    for client in clients:
        client.makeConnection(StringTransport())
    with counted(layer_of) as calls:
        for client in clients:
            client.dataReceived(request * in_flight)
        assert cluster.run_until(lambda: all(client.transport.value() == reply * in_flight for client in clients))
    return {name: calls[name] / (connections * in_flight) for name in ("ports", "new Deferreds")}


def typed_call(method: object, arguments: tuple[object, ...], clients: int, in_flight: int) -> dict[str, float]:
    cluster = Cluster(machine=lambda: TypedStateMachine(Bank))
    network = simulated_clients.Network(cluster, seed=1)
    cluster.start()
    cluster.elect()
    drivers, outcomes = [network.client() for _ in range(clients)], list[bytes]()
    for driver in drivers:
        driver.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
    assert cluster.run_until(lambda: len(outcomes) == clients)
    outcomes.clear()
    with counted(layer_of) as calls:
        for driver in drivers * in_flight:
            driver.call(method, arguments, {}, outcomes.append)
        assert cluster.run_until(lambda: len(outcomes) == clients * in_flight)
    assert {outcome[:1] for outcome in outcomes} == {b"="}
    return {name: calls[name] / len(outcomes) for name in ("ports", "client", "sessions", "new Deferreds")}


def show(what: str, counts: Mapping[str, float]) -> None:
    print(f"{what:44}", ", ".join(f"{name} {count:.1f}" for name, count in counts.items()), flush=True)


def main() -> None:
    for method in ("propose", "read"):
        for asked, place in enumerate(("the leader", "a follower")):
            show(f"{method} at {place}, one at a time", lone_request(method, asked))
    show("tick of an idle cluster", dict(zip(SERVERS, calls_of_a_tick(), strict=True)))
    for words, reply in ((("SET", "a", "1"), b"+OK\r\n"), (("GET", "a"), b"$-1\r\n")):
        for connections, in_flight in ((100, 1), (1, 200)):
            counts = redis_request(resp(*words), reply, connections, in_flight)
            show(f"Redis {words[0]}, {connections} × {in_flight} in flight", counts)
    for name, method, arguments in (("command", Bank.deposit, ("ann", 1)), ("query", Bank.balance, ("ann",))):
        for clients, in_flight in ((30, 1), (1, 250)):
            show(f"typed {name}, {clients} × {in_flight} in flight", typed_call(method, arguments, clients, in_flight))
    for message in (append(b"x"), AppendEntriesResponse(1, 1, 1)):
        counts = dict(zip(("sender", "receiver"), calls_of_a_message(message), strict=True))
        show(f"{type(message).__name__} on a link", counts)
    with tempfile.TemporaryDirectory() as directory:
        show("write of one entry", {"log": calls_of_a_write(pathlib.Path(directory))})


if __name__ == "__main__":
    main()
