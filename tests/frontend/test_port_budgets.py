"""
How many Python-level calls a request costs in the ports and in the typed client, on a simulated cluster.

The bounds have some slack. Comprehensions don't count, since they are calls only before Python 3.12.
"""

from __future__ import annotations

import contextlib
import pathlib
import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from twisted.internet import defer
from twisted.internet.testing import StringTransport

import txraft
from tests.support.client_bank import Bank
from tests.support.kv import resp
from tests.support.simulated_clients import Network
from txraft.frontend import Host
from txraft.kv.plugin import KeyValuePlugin
from txraft.kv.store.machine import KeyValueMachine
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine

SOURCE = pathlib.Path(txraft.__file__).parent
PORTS = ("frontend", "kv/server", "typed/port.py")
CLIENT = ("client", "typed/calls.py")


@contextlib.contextmanager
def counted(*places: str) -> Iterator[Counter[str]]:
    """Count the calls of functions in these parts of txraft, and the Deferreds that anybody makes, by name."""
    calls: Counter[str] = Counter()
    prefixes = tuple(str(SOURCE / place) for place in places)

    def note(frame: Any, event: str, _: object) -> None:
        code = frame.f_code
        is_ours = code.co_filename.startswith(prefixes) and not code.co_name.endswith("comp>")
        if event == "call" and (is_ours or code is defer.Deferred.__init__.__code__):
            calls[code.co_qualname] += 1

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        yield calls
    finally:
        sys.setprofile(before)


def kv_clients(count: int) -> tuple[Cluster, list[Any]]:
    cluster = Cluster(machine_of=lambda server_id: KeyValueMachine())
    cluster.start()
    node = cluster.elect()
    host = Host(node, cluster.clock)
    KeyValuePlugin().front_end(host, cluster.servers[node.settings.server_id].machine, {"kv_port": "1"})
    host.logins.start()
    cluster.run(0.5)
    clients = [host.ports[0].factory.buildProtocol(None) for _ in range(count)]
    for client in clients:
        client.makeConnection(StringTransport())
    return cluster, clients


@pytest.mark.parametrize(("request_", "reply"), [(resp("SET", "a", "1"), b"+OK\r\n"), (resp("GET", "a"), b"$-1\r\n")])
@pytest.mark.parametrize(("connections", "in_flight", "bound"), [(100, 1, 14), (1, 200, 2.6)])
def test_calls_of_a_redis_request(
    request_: bytes, reply: bytes, connections: int, in_flight: int, bound: float
) -> None:
    cluster, clients = kv_clients(connections)
    with counted(*PORTS) as calls:
        for client in clients:
            client.dataReceived(request_ * in_flight)
        assert cluster.run_until(lambda: all(client.transport.value() == reply * in_flight for client in clients))
    assert calls.total() <= bound * connections * in_flight, calls
    # Those of the disks, and one for a batch.
    assert calls["Deferred.__init__"] < 20
    assert calls["Batch.__init__"] == (in_flight > 1)


@pytest.mark.parametrize(("method", "arguments"), [(Bank.deposit, ("ann", 1)), (Bank.balance, ("ann",))])
@pytest.mark.parametrize(
    ("clients", "in_flight", "places", "bound"),
    [
        (30, 1, PORTS, 15),
        (1, 250, PORTS, 1.5),
        (30, 1, CLIENT, 46),
        (1, 250, CLIENT, 19),
        (1, 250, ("sessions",), 4),
    ],
)
def test_calls_of_a_typed_call(
    method: Any, arguments: Any, clients: int, in_flight: int, places: tuple[str, ...], bound: float
) -> None:
    cluster = Cluster(machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, seed=1)
    cluster.start()
    cluster.elect()
    drivers, outcomes = [network.client() for _ in range(clients)], []
    for driver in drivers:
        driver.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
    assert cluster.run_until(lambda: len(outcomes) == clients)
    outcomes.clear()
    with counted(*places) as calls:
        for driver in drivers * in_flight:
            driver.call(method, arguments, {}, outcomes.append)
        assert cluster.run_until(lambda: len(outcomes) == clients * in_flight)
    assert {outcome[:1] for outcome in outcomes} == {b"="}
    assert calls.total() <= bound * clients * in_flight, calls
    assert calls["Deferred.__init__"] < clients * in_flight
