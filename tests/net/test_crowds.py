"""A port with many real connections. The test runs each turn of the reactor, and only reading takes time."""

import select
import socket
from contextlib import ExitStack

import pytest
from twisted.internet.interfaces import IHalfCloseableProtocol
from twisted.internet.pollreactor import PollReactor
from twisted.internet.protocol import Factory, Protocol
from twisted.logger import capturedLogs
from zope.interface import directlyProvides

from txraft.net.crowds import DIRECT, MAX_ACCEPTS, READS_PER_ACCEPT
from txraft.net.listening import ReservedPort
from txraft.net.tcp import listen_now
from txraft.util.slices import SLICE_S

COUNT, PER_SLICE = 60, 3


class Echo(Protocol):
    def connectionMade(self):
        self.factory.open.append(self)

    def dataReceived(self, data):
        self.factory.work(self)
        if data == b"!":
            raise SystemExit
        self.transport.write(data)

    def connectionLost(self, reason):
        self.factory.work(self)
        self.factory.open.remove(self)


class Server(Factory):
    protocol = Echo

    def __init__(self, stack):
        self.stack, self.open, self.events = stack, [], []
        self.reactor = PollReactor()
        self.reactor.seconds = lambda: len(self.events) * SLICE_S / (PER_SLICE - 0.5)
        self.work = self.events.append
        stack.callback(self.reactor.waker.connectionLost, None)
        stack.callback(self.reactor.disconnectAll)
        (reserved := ReservedPort(self.reactor, "127.0.0.1", 0)).startService()
        self.port = listen_now(reserved, self)
        self.clients = self.connect()
        self.run_until(lambda: len(self.open) == COUNT)

    def connect(self):
        address = "127.0.0.1", self.port.getHost().port
        return [self.stack.enter_context(socket.create_connection(address, 30)) for _ in range(COUNT)]

    def send_all(self, data=b"x"):
        for client, protocol in zip(self.clients, self.open, strict=True):
            client.send(data)
            (arrived := select.poll()).register(protocol.transport, select.POLLIN)
            assert arrived.poll(30_000)

    def run_until(self, condition):
        """Run turns, and check the limits of each."""
        for _ in range(1000):
            events, accepted = len(self.events), len(self.open)
            self.reactor.iterate(0.01)
            # The port itself may run a second slice, instead of accepting.
            assert len(self.events) - events <= DIRECT + 2 * PER_SLICE
            assert len(self.open) - accepted <= MAX_ACCEPTS
            if condition():
                return
        pytest.fail("the port is stuck")


@pytest.fixture
def server():
    with ExitStack() as stack:
        yield Server(stack)


def test_clients_that_keep_sending_are_served_in_turn(server):
    for each in server.open[DIRECT:]:
        each.transport.bufferSize = 1
    server.send_all(b"xyz")
    server.run_until(lambda: len(server.events) >= COUNT + 2 * PER_SLICE)
    assert {*server.events[:COUNT]} == {*server.open}
    assert {each.recv(1) for each in server.clients} == {b"x"}


@pytest.mark.parametrize("closing", ["clients", "server", "reactor"])
def test_closed_connections_leave_nothing_in_the_reactor(server, closing):
    if closing == "reactor":
        server.reactor.disconnectAll()
    for client, protocol in zip(server.clients, server.open, strict=False):
        client.close() if closing == "clients" else protocol.transport.loseConnection()
    server.run_until(lambda: not server.open)
    assert {*server.reactor.getReaders()} <= {server.port, server.reactor.waker}


def test_a_client_that_closes_only_its_side_still_gets_an_answer(server):
    protocol, client = server.open[-1], server.clients[-1]
    directlyProvides(protocol, IHalfCloseableProtocol)
    protocol.readConnectionLost = lambda: (protocol.transport.write(b"bye"), protocol.transport.loseConnection())
    client.shutdown(socket.SHUT_WR)
    server.run_until(lambda: protocol not in server.open)
    assert client.recv(9) == b"bye"


def test_paused_connections_are_not_read_and_keep_no_client_out(server):
    server.send_all()
    server.run_until(lambda: True)
    waiting, count = [each.transport for each in server.open if each not in server.events], len(server.events)
    for each in waiting:
        each.pauseProducing()
    server.connect()
    server.run_until(lambda: len(server.open) == 2 * COUNT)
    assert len(server.events) == count
    for each in waiting:
        each.resumeProducing()
    server.run_until(lambda: len(server.events) == COUNT)


def test_a_busy_port_accepts_fewer_clients_than_it_serves(server):
    server.send_all()
    server.run_until(lambda: True)
    server.connect()
    server.run_until(lambda: len(server.events) >= COUNT // 2)
    assert 0 < len(server.open) - COUNT <= len(server.events) / READS_PER_ACCEPT


def test_an_exception_closes_only_its_own_connection(server):
    others = server.open[:-1]
    with capturedLogs() as events:
        server.clients[-1].send(b"!")
        server.run_until(lambda: len(server.open) < COUNT)
    assert server.open == others
    assert [each["log_failure"].type for each in events] == [SystemExit]
