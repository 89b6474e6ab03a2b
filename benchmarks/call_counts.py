"""
Counts the Python calls that one request costs in each layer: python benchmarks/call_counts.py

The counts are the same on any computer, so they show changes that are too small for a clock. They are no limits: a new
function may be worth its call. Comprehensions don't count, since they are calls only before Python 3.12.

Needs: pip install -e '.[test]'
"""

from __future__ import annotations

import contextlib
import pathlib
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from types import FrameType

from twisted.internet import defer
from twisted.internet.testing import StringTransport

from txraft.core.messages import AppendEntriesResponse
from txraft.frontend import Host
from txraft.kv.plugin import KeyValuePlugin
from txraft.kv.store.machine import KeyValueMachine
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine

sys.path.append(str(pathlib.Path(__file__).parents[1]))
from tests.net.test_costs import append, entry, open_store
from tests.node.test_budgets import one_by_one, quiet_cluster
from tests.support import memory_links, simulated_clients
from tests.support.client_bank import Bank
from tests.support.kv import resp

LONE_REQUESTS = 20
PORTS = ("txraft.frontend", "txraft.kv.server", "txraft.typed.port")
CLIENT = ("txraft.client", "txraft.typed.calls.methods")


@contextlib.contextmanager
def counted(account_of: Callable[[FrameType], object]) -> Iterator[Counter[object]]:
    """Count each call in the account that `account_of` returns for its frame."""
    calls: Counter[object] = Counter()

    def note(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and not frame.f_code.co_name.endswith("comp>"):
            calls[account_of(frame)] += 1

    sys.setprofile(note)
    try:
        yield calls
    finally:
        sys.setprofile(None)


def is_in(frame: FrameType, *modules: str) -> bool:
    return frame.f_globals.get("__name__", "").startswith(modules)


def node_of(frame: FrameType | None) -> object:
    """Return the node for which a function of `node` or `core` runs, or None."""
    if frame is None or not is_in(frame, "txraft.node", "txraft.core"):
        return None
    # The simulator's checks call the core, too.
    while frame is not None and not is_in(frame, "txraft.testing"):
        if frame.f_code.co_qualname.startswith("RaftNode.") and (node := frame.f_locals.get("self")):
            return node
        frame = frame.f_back
    return None


def layer_of(frame: FrameType) -> str | None:
    if frame.f_code is defer.Deferred.__init__.__code__:
        return "new Deferreds"
    layers = {"ports": PORTS, "client": CLIENT, "sessions": ("txraft.sessions",)}
    return next((name for name, modules in layers.items() if is_in(frame, *modules)), None)


def lone_request(method: str, asked: int) -> dict[str, float]:
    """Send one request at a time to the leader (0) or to a follower (1)."""
    cluster, nodes = quiet_cluster()

    def request() -> None:
        getattr(nodes[asked], method)(b"")

    one_by_one(cluster, request, 2)
    with counted(node_of) as calls:
        one_by_one(cluster, request, LONE_REQUESTS)
    names = ("leader", "follower", "other follower")
    return {name: calls[node] / LONE_REQUESTS for name, node in zip(names, nodes, strict=True)}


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


def message(make: Callable[[], object]) -> dict[str, float]:
    network = memory_links.Network()
    sender, _ = memory_links.Server(network, "s1", "s2"), memory_links.Server(network, "s2", "s1")
    network.run()
    # The first one starts timers.
    sender.send("s2", make())
    network.run()
    second = make()
    with counted(lambda frame: is_in(frame, "txraft.")) as sending:
        sender.send("s2", second)
    with counted(lambda frame: is_in(frame, "txraft.")) as receiving:
        network.run()
    return {"sender": sending[True], "receiver": receiving[True]}


def write() -> dict[str, float]:
    with tempfile.TemporaryDirectory() as directory:
        store = open_store(pathlib.Path(directory))
        store.write(None, [entry(1, b"x")])
        store.find_room()
        runs = [entry(2, b"x")]
        with counted(lambda frame: is_in(frame, "txraft.")) as calls:
            store.write(None, runs)
        store.close()
    return {"log": calls[True]}


def show(what: str, counts: dict[str, float]) -> None:
    print(f"{what:44}", ", ".join(f"{name} {count:.1f}" for name, count in counts.items()), flush=True)


def main() -> None:
    for method in ("propose", "read"):
        for asked, place in enumerate(("the leader", "a follower")):
            show(f"{method} at {place}, one at a time", lone_request(method, asked))
    for words, reply in ((("SET", "a", "1"), b"+OK\r\n"), (("GET", "a"), b"$-1\r\n")):
        for connections, in_flight in ((100, 1), (1, 200)):
            counts = redis_request(resp(*words), reply, connections, in_flight)
            show(f"Redis {words[0]}, {connections} × {in_flight} in flight", counts)
    for name, method, arguments in (("command", Bank.deposit, ("ann", 1)), ("query", Bank.balance, ("ann",))):
        for clients, in_flight in ((30, 1), (1, 250)):
            show(f"typed {name}, {clients} × {in_flight} in flight", typed_call(method, arguments, clients, in_flight))
    show("AppendEntries on a link", message(lambda: append(b"x")))
    show("AppendEntriesResponse on a link", message(lambda: AppendEntriesResponse(1, 1, 1)))
    show("write of one entry", write())


if __name__ == "__main__":
    main()
