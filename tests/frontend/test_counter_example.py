"""`examples/counter` on a simulated cluster, and so `Host` and `LineConnection`. People copy this example."""

from __future__ import annotations

import ast
from typing import Any

import attrs
import pytest
from twisted.internet.defer import CancelledError, execute, fail, succeed
from twisted.internet.testing import StringTransport
from twisted.logger import Logger, capturedLogs, formatEvent

import txraft.frontend.options
from tests.support.processes import ROOT
from txraft.frontend import ConnectionLimits, Host, LineConnection, Reason, User
from txraft.sessions.passwords import PasswordHash
from txraft.sessions.users import ChangeKind, UserChange
from txraft.testing.world.cluster import Cluster

EXAMPLE = ROOT / "examples" / "counter"
HASH = str(PasswordHash.of(b"secret", cost=2))


class Port:
    """The counter's port at the leader of a new cluster. It has yet to learn who the users are."""

    def __init__(self) -> None:
        from txraft_counter.machine import Counter, CounterPlugin

        self.cluster = Cluster(machine=Counter)
        self.cluster.start()
        self.node = self.cluster.elect()
        self.host = Host(self.node, self.cluster.clock)
        self.host.logins._run_in_thread = execute
        CounterPlugin().front_end(self.host, self.node.machine, {})
        self.factory = self.host.ports[0].factory
        self.host.logins.start()

    def limit(self, **limits: Any) -> None:
        self.factory.limits = attrs.evolve(ConnectionLimits(), **limits)

    def change(self, change: UserChange) -> None:
        self.host.logins.change(change)
        self.cluster.run(0.5)


class Client:
    def __init__(self, port: Port) -> None:
        self._cluster = port.cluster
        self.transport = StringTransport()
        self.protocol = port.factory.buildProtocol(None)
        self.protocol.makeConnection(self.transport)

    def send(self, data: bytes = b"", seconds: float = 0.5) -> list[str]:
        """Return the lines that arrive in this much simulated time."""
        if data:
            self.protocol.dataReceived(data)
        self._cluster.run(seconds)
        replies = self.transport.value()
        self.transport.clear()
        return replies.decode().splitlines()


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> Port:
    monkeypatch.syspath_prepend(str(EXAMPLE))
    return Port()


def test_the_example_is_short_and_imports_only_public_names() -> None:
    texts = [path.read_text() for path in EXAMPLE.rglob("*.py") if "build" not in path.parts]
    assert sum(len(text.splitlines()) for text in texts) < 120
    public = {each.__name__: each.__all__ for each in (txraft.frontend, txraft.frontend.options)}
    for node in (node for text in texts for node in ast.walk(ast.parse(text))):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("txraft."):
            assert node.module == "txraft.interfaces" or {name.name for name in node.names} <= {*public[node.module]}


def test_answers_come_in_the_order_of_the_lines(port: Port) -> None:
    *before, wrong, last = Client(port).send(b"20\n?\r\n22\n?\nmany\n?\n")
    assert (before, wrong[:23], last) == (["20", "20", "42", "42"], "ERROR expected a number", "42")
    assert port.host.metrics == {"wrong_lines_total": 1}


@pytest.mark.parametrize("line", [b"1\n", b"?\n"])
def test_a_line_fails_at_its_timeout_without_a_leader(port: Port, line: bytes) -> None:
    client = Client(port)
    client.send()
    for other in port.cluster.running():
        if other is not port.node:
            port.cluster.crash(other.raft.server_id)
    assert port.cluster.run_until(lambda: port.node.raft.leader_id is None)
    assert client.send(line) == []
    assert port.node.status().queued == 1
    assert client.send(seconds=5)[0].startswith("ERROR not the leader")


def test_a_client_with_too_many_pending_lines_has_to_wait(port: Port) -> None:
    port.limit(pending=50)
    client = Client(port)
    client.protocol.dataReceived(b"1\n" * 50)
    assert client.transport.producerState == "paused"
    assert client.send(seconds=5) == [str(number) for number in range(1, 51)]
    assert client.transport.producerState == "producing"


def test_lines_that_are_answered_at_once_take_a_turn_each(port: Port) -> None:
    client = Client(port)
    client.send()
    client.protocol.dataReceived(b"\n" * 2000)
    assert client.transport.value().count(b"\n") == 1
    assert len(client.send()) == 2000


def test_a_client_that_does_not_read_gets_no_more_replies_until_it_does(port: Port) -> None:
    client = Client(port)
    client.protocol.pauseProducing()
    assert client.send(b"1\n") == []
    client.protocol.resumeProducing()
    assert client.send() == ["1"]


@pytest.mark.parametrize("end", [b"", b"\n"])
def test_a_line_that_is_too_long_closes_the_connection(port: Port, end: bytes) -> None:
    port.limit(request_bytes=10)
    client = Client(port)
    with capturedLogs() as events:
        assert client.send(b"1" * 11 + end) == []
    assert client.transport.disconnected
    assert any("a line of more than 10 bytes" in str(formatEvent(event)) for event in events)


def test_a_client_beyond_the_limit_is_disconnected(port: Port) -> None:
    port.limit(connections=1)
    first, second = Client(port), Client(port)
    assert (first.transport.disconnected, second.transport.disconnected) == (False, True)
    for client in (first, second):
        client.protocol.connectionLost()
    assert Client(port).send(b"?\n") == ["0"]


def test_only_a_client_that_waits_for_nothing_is_idle(port: Port) -> None:
    port.limit(idle_s=2)
    silent, watcher = Client(port), Client(port)
    watcher.send(b"watch 0\n", seconds=5)
    assert (silent.transport.disconnecting, watcher.transport.disconnecting) == (True, False)


def test_a_watch_is_answered_when_the_total_differs(port: Port) -> None:
    watcher, writer = Client(port), Client(port)
    assert watcher.send(b"watch 7\nwatch 0\n") == ["0"]
    assert (writer.send(b"0\n"), watcher.send()) == (["0"], [])
    assert (writer.send(b"3\n"), watcher.send()) == (["3"], ["3"])


@pytest.mark.parametrize("end", ["connectionLost", "readConnectionLost", "finish"])
def test_a_watch_ends_with_its_connection(port: Port, end: str) -> None:
    watcher = Client(port)
    watcher.send(b"watch 0\nwatch 0\n")
    assert len(port.node.watches) == 1
    getattr(watcher.protocol, end)()
    assert [line[:25] for line in watcher.send()] == ["ERROR the watch has ended"] * 2 * (end != "connectionLost")
    assert len(port.node.watches) == 0
    assert not watcher.protocol.is_connected


def test_a_client_that_closes_its_side_gets_its_replies(port: Port) -> None:
    client = Client(port)
    client.protocol.dataReceived(b"1\n2\n")
    client.protocol.readConnectionLost()
    assert client.send() == ["1", "3"]
    assert client.transport.disconnecting


def test_a_client_has_the_rights_of_its_user(port: Port) -> None:
    port.change(UserChange.adding(User("ann", HASH)))
    port.change(UserChange.adding(User("bob", HASH, may_write=False)))
    client = Client(port)
    assert client.send(b"1\n?\nwatch 1\n") == ["ERROR this cluster has users; send login NAME PASSWORD"] * 3
    assert client.send(b"login ann wrong\n", seconds=3) == ["ERROR wrong user or password"]
    assert client.send(b"login bob secret\n1\n?\n") == ["OK", "ERROR the user bob may only read", "0"]
    assert client.send(b"login ann secret\n1\n") == ["OK", "1"]


def test_a_client_whose_rights_change_can_do_nothing_more(port: Port) -> None:
    port.change(UserChange.adding(User("ann", HASH)))
    client = Client(port)
    assert client.send(b"login ann secret\nwatch 0\n1\n") == ["OK"]
    port.change(UserChange(ChangeKind.CHANGE, "ann", may_write=False))
    assert [line[:5] for line in client.send()] == ["ERROR", "ERROR"]
    assert client.transport.disconnecting
    assert port.node.query(b"") == 0


def test_a_server_that_cannot_learn_the_users_says_why(port: Port) -> None:
    for server_id in port.cluster.servers:
        if server_id != port.node.settings.server_id:
            port.cluster.crash(server_id)
    [reply] = Client(port).send(b"1\n", seconds=7)
    assert reply == "ERROR not the leader; no leader is known"


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (lambda line: 1 / 0, ZeroDivisionError),
        (lambda line: fail(CancelledError()), CancelledError),
        (lambda line: succeed("text"), TypeError),
        (lambda line: succeed(b"two\nlines"), TypeError),
    ],
)
def test_a_mistake_of_the_plugin_closes_only_its_connection(port: Port, answer: Any, error: type) -> None:
    client, failures = Client(port), []
    client.protocol.answer = answer
    client.protocol._log = Logger(observer=lambda event: failures.append(event["log_failure"].type))
    assert client.send(b"1\n") == []
    assert (client.transport.disconnected, failures) == (True, [error])
    assert Client(port).send(b"1\n") == ["1"]


def test_a_watch_whose_test_raises_fails_alone(port: Port) -> None:
    failures: list[Any] = []
    port.host.watch(b"", lambda total: total and 1 / 0).addErrback(failures.append)
    watcher = Client(port)
    assert watcher.send(b"watch 0\n") == []
    assert (Client(port).send(b"3\n"), watcher.send()) == (["3"], ["3"])
    assert [failure.type for failure in failures] == [ZeroDivisionError]


@pytest.mark.parametrize(
    ("check", "codes"),
    [
        (lambda: [Reason("full", "It is full.")], ["full"]),
        (lambda: None, []),
        (lambda: 1 / 0, ["check_failed"]),
        (lambda: ["It is full."], ["check_failed"]),
    ],
)
def test_the_reasons_of_a_server_survive_any_check(port: Port, check: Any, codes: list[str]) -> None:
    port.cluster.run(0.5)
    port.host.add_check(check)
    assert [reason.code for reason in port.node.reasons()] == codes


@pytest.mark.parametrize("where", [(8900,), ("127.0.0.1", "8900"), ("127.0.0.1", None)])
def test_listen_refuses_what_is_not_an_interface_and_a_port(port: Port, where: Any) -> None:
    with pytest.raises(TypeError, match="pass a str and an int"):
        port.host.listen(LineConnection, *where)
