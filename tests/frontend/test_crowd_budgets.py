"""What a crowd of clients costs a server, in counts. `benchmarks/capacity/crowd.py` has the times."""

from types import SimpleNamespace

import attrs
import pytest
from twisted.internet.defer import Deferred
from twisted.internet.testing import StringTransport
from twisted.logger import capturedLogs, formatEvent

from tests.support.counting_calls import assert_within, counted, is_in
from tests.support.kv import Server
from tests.support.simulated_api import PASSWORD, Ports
from txraft import Machine, command, query
from txraft.frontend import Connection, ConnectionLimits, Host
from txraft.kv.server import scheduling
from txraft.node.requests import watches
from txraft.seams import Addresses
from txraft.sessions.users import ChangeKind, UserChange
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.calls.wire import VERSION, Hello, Reader, Reply, Result, Watch, digest, encode
from txraft.typed.port import listen
from txraft.typed.state_machine import TypedStateMachine
from txraft.util import slices


class Board(Machine):
    value: int = 0

    @command
    def write(self, value: int) -> None:
        self.value = value

    @query
    def shown(self) -> int:
        return self.value


SHOWN = encode_call(Board.shown, (), {})


class Client(StringTransport):
    """A client of the typed port. After each result, it watches again."""

    def __init__(self, factory):
        super().__init__()
        self.values, self._clock = [], factory.host.reactor
        self.connection = factory.buildProtocol(None)
        self.connection.makeConnection(self)

    def send(self, request):
        self.connection.dataReceived(encode(request))
        return self

    def write(self, data):
        [self.reply] = Reader(Reply, 1000).feed(data)
        if isinstance(self.reply, Result):
            self.values.append(decode_outcome(Board.shown, self.reply.outcome))
            self._clock.callLater(0.001, self.send, Watch(1, SHOWN, digest(self.reply.outcome)))


class World:
    """One server with the typed port and the HTTP port."""

    def __init__(self):
        self.cluster = Cluster(0, size=1, machine=lambda: TypedStateMachine(Board))
        self.ports = Ports(self.cluster)
        self.cluster.start()
        self.node = self.cluster.elect()
        self.host = self.ports.factories[self.node.settings.server_id].host
        self.host._client_port = "127.0.0.1", 2, ""
        self.factory = listen(self.host, None)
        self.cluster.run(1)

    def watchers(self, count):
        typed = [Client(self.factory).send(Watch(1, SHOWN, b"")) for _ in range(count)]
        http = [self.ports.connect().begin("GET", "/call/shown", Accept="text/event-stream") for _ in range(count)]
        self.cluster.run(0.1)
        return typed, http

    def write(self, value):
        """Return the Python calls for a write and its watches: by name in `watches`, else under None."""
        with counted(lambda frame: frame.f_code.co_name if is_in(frame, watches.__name__, __name__) else None) as calls:
            self.node.propose(encode_call(Board.write, (value,), {}))
            self.cluster.run(0.1)
        return calls


@pytest.mark.gate
def test_500_watches_on_two_ports_run_their_query_once_for_each_write():
    world = World()
    typed, http = world.watchers(250)
    assert [world.write(value)["shown"] for value in (1, 1, 2)] == [1, 1, 1]
    assert [each.values for each in typed] == [each.response.events for each in http] == [[0, 1, 2]] * 250


def test_a_write_without_news_costs_the_same_for_any_number_of_watches():
    world = World()
    world.watchers(1)
    few = world.write(0)["shared_query"]
    world.watchers(20)
    assert world.write(0)["shared_query"] == few > 0


def test_a_watcher_that_leaves_does_not_end_equal_watches():
    world = World()
    (first, second), _ = world.watchers(2)
    first.connection.connectionLost()
    world.write(1)
    assert (first.values, second.values) == ([0], [0, 1])


def test_callers_share_no_answer_that_they_can_change():
    world, answers = World(), []
    world.node.watches._query = lambda request: [1]
    for _ in range(2):
        world.host.watch(SHOWN, bool).addCallback(answers.append)
    world.cluster.run(0.1)
    answers[0].clear()
    assert answers == [[], [1]]


@pytest.mark.parametrize("cause", ["age", "size", "wrong state"])
def test_a_shared_answer_is_forgotten(cause, monkeypatch):
    world, numbers = World(), iter(range(9))
    world.node.watches._query = lambda request: next(numbers)
    ask = world.node.watches.shared_query
    assert ask(b"a") == ask(b"a") == 0
    if cause == "age":
        world.cluster.run(watches.SHARED_S + 0.1)
    elif cause == "size":
        monkeypatch.setattr(watches, "SHARED_BYTES", 1)
        ask(b"b")
    else:
        world.node.watches.end(ValueError())
    assert ask(b"a") > 0


def test_a_hello_takes_few_calls():
    world = World()
    world.node.advertise(client_address="here:1")
    client = Client(world.factory)
    with counted(lambda frame: is_in(frame, "txraft")) as calls:
        client.send(Hello(VERSION))
    assert_within([calls[True]], [40])
    assert (client.reply.servers, client.reply.leader) == (("here:1",), "")
    assert client.reply.cluster_id == world.node.status().cluster_id


def test_many_refusals_are_one_line_in_the_log():
    factory = World().factory
    factory.accepted = factory.limits.connections
    with capturedLogs() as events:
        assert all(Client(factory).disconnecting for _ in range(50))
    [line] = map(formatEvent, events)
    assert "max_clients" in line


def test_logins_are_answered_in_slices_and_not_for_a_user_that_is_gone(monkeypatch):
    world, hashed, users = World(), Deferred(), []
    world.ports.change_user(ChangeKind.ADD, "ann", PASSWORD)
    monkeypatch.setattr(slices, "SLICE_S", 0)
    world.host.logins._run_in_thread = lambda function: hashed
    logins = [world.host.logins.login("host", "ann", PASSWORD.encode()).addCallback(users.append) for _ in range(3)]
    hashed.callback(True)
    logins[1].addErrback(lambda _: None).cancel()
    world.node.sessions.users.apply(UserChange(ChangeKind.REMOVE, "ann"))
    world.cluster.run(0.01)
    assert [each and each.name for each in users] == ["ann", None]


def test_subscribers_are_told_in_slices_and_not_after_they_have_left():
    server = Server()
    clients = [server.connect() for _ in range(4)]
    for each in clients:
        each.ask("SUBSCRIBE", "__keyspace@0__:a")
    server.connect().ask("SET", "a", 1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(scheduling.Turn, "is_over", lambda turn: True)
        server.context.notifier._send()
    unsubscribed, gone, staying = [each for each in clients if not each.received()]
    unsubscribed.ask("UNSUBSCRIBE")
    gone.protocol.connectionLost()
    server.clock.advance(0)
    assert (unsubscribed.received(), staying.received().count(b"message")) == (b"", 1)


def test_watches_on_a_standby_get_copies_of_one_answer():
    world, asked, answers = World(), [], []
    own = world.node.watches
    diversion = SimpleNamespace(submit=lambda kind, requests, is_many, waiter: asked.append(waiter))
    own._server = SimpleNamespace(**vars(own._server) | {"diversion": diversion, "diverts_reads": True})
    for _ in range(2):
        own.wait(SHOWN, bool).addCallback(answers.append)
    world.cluster.run(0.01)
    [reply] = asked
    reply.callback([1])
    answers[0].clear()
    assert answers == [[], [1]]


def test_a_follower_names_the_leader_and_only_servers_with_a_port():
    cluster = Cluster(0)
    cluster.start()
    leader_id = cluster.elect().raft.server_id
    cluster.run(1)
    inspector = next(each.inspector for each in cluster.running() if each.raft.server_id != leader_id)
    inspector._server.transport.addresses = lambda server_id: Addresses("leader:1" if server_id == leader_id else "")
    assert inspector.client_addresses()[1:] == (("leader:1",), "leader:1")


def test_max_clients_limits_the_port_of_a_host_that_a_plugin_has_made():
    cluster = Cluster(seed=1, size=1, max_clients=7)
    cluster.start()
    assert Host(cluster.elect(), cluster.clock).listen(Connection, port=1).limits.connections == 7


@pytest.mark.parametrize(
    ("limits", "connections", "key"),
    [
        (ConnectionLimits(idle_s=5), 7, "max_clients"),
        (attrs.evolve(ConnectionLimits(), idle_s=5), 7, "max_clients"),
        (ConnectionLimits(idle_s=5, connections=1000), 1000, ""),
        (ConnectionLimits(idle_s=5, connections=2 * ConnectionLimits().connections), 2000, ""),
    ],
)
def test_a_plugins_limits_follow_max_clients_unless_they_name_a_number(limits, connections, key):
    cluster = Cluster(seed=1, size=1, max_clients=7)
    cluster.start()
    factory = Host(cluster.elect(), cluster.clock).listen(Connection, port=1, limits=limits)
    assert (factory.limits, factory.txraft_limit_key) == (ConnectionLimits(idle_s=5, connections=connections), key)
