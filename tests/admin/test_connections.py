"""Who gets a place when all connections of an admin port are taken."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionAborted
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure

from tests.support.http import Admin
from txraft.admin.connections import Connections
from txraft.testing.world.cluster import Cluster
from txraft.util import refusals


class Port:
    """Accepts connections as a reactor does."""

    def __init__(self, connections: Connections) -> None:
        self.connections = connections
        self.aborted: list[Any] = []

    def connect(self, host: str) -> Any:
        """Return the server's end of a new connection, or None if the server has refused it."""
        connection = self.connections.buildProtocol(None)
        if connection is not None:
            transport = StringTransport(peerAddress=IPv4Address("TCP", host, 40000))
            transport.abortConnection = lambda: self.aborted.append(connection)  # type: ignore[method-assign]
            connection.makeConnection(transport)
        return connection

    def close_aborted(self) -> None:
        """Let the reactor close what was aborted. It does so in its next turn."""
        aborted, self.aborted = self.aborted, []
        for connection in aborted:
            connection.connectionLost(Failure(ConnectionAborted()))


@pytest.fixture
def in_use() -> list[Any]:
    return []


@pytest.fixture
def port(in_use: list[Any]) -> Port:
    """A port with room for three connections."""
    return Port(Connections(Factory.forProtocol(Protocol), 3, in_use.__contains__))


def test_a_new_connection_replaces_the_oldest_idle_one_of_the_host_that_has_most(port: Port) -> None:
    operator = port.connect("10.0.0.1")
    strangers = [port.connect("10.0.0.9") for _ in range(10)]
    assert port.aborted == strangers[:8]
    port.close_aborted()
    assert [*port.connections.protocols] == [operator, *strangers[8:]]


def test_connections_in_use_keep_their_places(port: Port, in_use: list[Any]) -> None:
    in_use += [port.connect("10.0.0.1") for _ in range(3)]
    assert port.connect("10.0.0.2") is None
    assert port.aborted == []
    idle = in_use.pop()
    assert port.connect("10.0.0.2") is not None
    assert port.aborted == [idle]


def test_an_operator_gets_an_answer_while_strangers_hold_all_connections() -> None:
    """N03. A request that waits for its answer isn't cut by further strangers either."""
    cluster = Cluster(seed=1, size=1)
    cluster.start()
    admin = Admin(cluster, cluster.elect(), token=b"0123456789abcdef")
    port = Port(Connections(admin.site, 3, admin.resource.is_serving))
    for _ in range(10):
        port.connect("10.0.0.9").dataReceived(b"GET /v1/status HTTP/1.1\r\n")
    operator = port.connect("10.0.0.1")
    operator.dataReceived(
        b"POST /v1/snapshot HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 2\r\n"
        b"Content-Type: application/json\r\nAuthorization: Bearer 0123456789abcdef\r\n\r\n{}"
    )
    assert operator.transport.value() == b""
    strangers = [port.connect("10.0.0.9") for _ in range(10)]
    assert operator not in port.aborted and None not in strangers
    assert cluster.run_until(lambda: b"200 OK" in operator.transport.value())


def test_a_port_that_has_refused_somebody_says_so_until_it_has_had_space_for_a_while(port, in_use, monkeypatch):
    def after(seconds):
        clock.advance(seconds)
        return port.connections.refusing_at()

    clock = Clock()
    monkeypatch.setattr(refusals, "monotonic", clock.seconds)
    in_use += [port.connect("10.0.0.1") for _ in range(3)]
    assert after(1) == 0, "it is full, but nobody has been refused"
    port.connect("10.0.0.2")
    assert [after(refusals.REMEMBERED_S - 1) for _ in range(3)] == [3] * 3
    in_use.pop()
    assert [after(refusals.REMEMBERED_S - 1), after(2)] == [3, 0]
