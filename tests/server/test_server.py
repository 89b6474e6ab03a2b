"""A node as a process of its own."""

from __future__ import annotations

import contextlib
import socket
import sys
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.application.internet import StreamServerEndpointService
from twisted.application.service import Service
from twisted.internet import tcp
from twisted.internet.address import IPv4Address
from twisted.internet.defer import fail
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IListeningPort
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactor
from zope.interface import implementer

from txraft.errors import CannotStart
from txraft.net.open_files import LimitedFactory, Peers
from txraft.node.settings import NodeSettings
from txraft.server.listeners import Listeners
from txraft.server.service import FrontEnd


@implementer(IListeningPort)
class Port(Service):
    """A service whose port the reactor reads as soon as it starts."""

    factory: Any = None

    def __init__(self, reactor: Readers) -> None:
        self.reactor = reactor

    def privilegedStartService(self) -> None:
        self.reactor.addReader(self)

    def getHost(self) -> IPv4Address:
        return IPv4Address("TCP", "127.0.0.1", 1)


class Readers(Clock):
    """A clock that knows who reads."""

    def __init__(self) -> None:
        super().__init__()
        self.readers: list[Any] = []
        self.getReaders = self.readers.copy
        self.addReader, self.removeReader = self.readers.append, self.readers.remove


class Node:
    """As much of a member without a leader as `FrontEnd` asks for."""

    settings = NodeSettings(server_id="a:1")
    deployments = SimpleNamespace(is_starting=lambda raft: raft.leader_id is None)

    def __init__(self, *members: str) -> None:
        self.raft = SimpleNamespace(server_id="a:1", leader_id=None, membership=SimpleNamespace(members=members))

    def live_raft(self) -> Any:
        return self.raft


def front_end(node: Any) -> tuple[Readers, Port, FrontEnd]:
    """Return a started front end with one port."""
    reactor = Readers()
    port, part = Port(reactor), FrontEnd("", reactor, node, Listeners(reactor))
    port.setServiceParent(part)
    part.privilegedStartService()
    part.startService()
    return reactor, port, part


def test_clients_are_accepted_as_soon_as_there_is_a_leader() -> None:
    node = Node("a:1")
    reactor, port, _ = front_end(node)
    reactor.advance(0.1)
    assert reactor.readers == []
    node.raft.leader_id = "a:1"
    reactor.advance(0.1)
    assert reactor.readers == [port]


def test_clients_are_accepted_without_a_leader_after_some_time() -> None:
    reactor, port, _ = front_end(Node("a:1"))
    reactor.pump([0.1] * 25)
    assert reactor.readers == []
    reactor.pump([0.1] * 5)
    assert reactor.readers == [port]


def test_a_server_without_a_cluster_accepts_clients_at_once() -> None:
    reactor, port, _ = front_end(Node())
    assert reactor.readers == [port]


def test_a_stopped_front_end_accepts_nobody() -> None:
    node = Node("a:1")
    reactor, _, part = front_end(node)
    part.stopService()
    node.raft.leader_id = "a:1"
    reactor.advance(1)
    assert reactor.readers == []


class _Listening(Service):
    def __init__(self, reactor):
        self.port = tcp.Port(0, Factory(), interface="127.0.0.1", reactor=reactor)

    def privilegedStartService(self):
        self.port.startListening()


@pytest.mark.skipif(sys.platform != "linux", reason="other systems queue at most 128 connections by default")
def test_more_than_50_clients_can_connect_while_the_server_is_busy():
    reactor = MemoryReactor()
    part, service = FrontEnd("kv_port", reactor, None, Listeners(reactor)), _Listening(reactor)
    service.setServiceParent(part)
    part.privilegedStartService()
    with service.port.socket as listening, contextlib.ExitStack() as stack:
        clients = [stack.enter_context(socket.create_connection(listening.getsockname(), 10)) for _ in range(120)]
        assert all(client.getpeername() == listening.getsockname() for client in clients)


def test_tls_gets_the_plugins_own_factory_if_another_service_contains_its_host():
    """The factory says whether its clients log in, and so whether they may come without a certificate."""
    reactor, secured = Readers(), []
    port, factory = Port(reactor), Factory()
    port.factory = LimitedFactory(factory, Peers.CLIENTS)
    part = FrontEnd("", reactor, None, Listeners(reactor, lambda each: secured.append(each) or each))
    port.setServiceParent(part)
    part.privilegedStartService()
    assert secured == [factory]
    assert port.factory.wrappedFactory is factory


def test_an_endpoint_that_cannot_listen_ends_the_start():
    endpoint = SimpleNamespace(listen=lambda factory: fail(CannotListenError("", 80, OSError("in use"))))
    part = FrontEnd("till_port", reactor := Readers(), None, Listeners(reactor))
    StreamServerEndpointService(endpoint, Factory()).setServiceParent(part)
    with pytest.raises(CannotStart, match=r"till_port: .*in use"):
        part.privilegedStartService()
    assert not StreamServerEndpointService._raiseSynchronously, "the program's own services must stay as they were"
