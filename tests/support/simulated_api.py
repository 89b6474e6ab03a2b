"""The HTTP API of a simulated cluster. h11 parses the responses, so they are judged as HTTP, too."""

from __future__ import annotations

import base64
import json

import attrs
import h11
from twisted.internet.address import IPv4Address
from twisted.internet.defer import execute
from twisted.internet.testing import StringTransport

from tests.support.nodes import Outcome
from txraft.api.port import listen
from txraft.frontend import Host
from txraft.sessions.passwords import PasswordHash
from txraft.sessions.users import UserChange
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine

PASSWORD = "open sesame"


@attrs.define
class Response:
    status: int
    headers: dict[str, str]
    body: bytes = b""
    is_complete: bool = False

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def problem(self):
        """The status and the end of the type."""
        assert self.headers["content-type"] == "application/problem+json"
        assert self.json["status"] == self.status
        return self.status, self.json["type"].removeprefix("urn:txraft:")

    @property
    def events(self):
        """The JSON of each event."""
        return [json.loads(line[6:]) for line in self.body.splitlines() if line.startswith(b"data: ")]


class Client:
    """One connection. With `refusal`, its account is foreign."""

    def __init__(self, cluster, factory, refusal=None):
        self.cluster, self.transport = cluster, StringTransport()
        self.transport.txraft_refusal = refusal and (lambda: refusal)
        self.transport.abortConnection = self.transport.loseConnection
        self.connection = factory.buildProtocol(IPv4Address("TCP", "127.0.0.1", 50000))
        self.connection.makeConnection(self.transport)
        self._method = "GET"

    @property
    def is_closed(self):
        return self.transport.disconnecting

    def begin(self, method, target, body=None, user=None, password=PASSWORD, **headers):
        """Send a request. `body` is JSON unless it is bytes. Write `Idempotency_Key` for `Idempotency-Key`."""
        self.transport.clear()
        self._method = method
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        usual = {"Host": "localhost:8080", "Content_Type": "application/json", "Content_Length": len(data)}
        if user:
            usual["Authorization"] = "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()
        lines = [f"{name.replace('_', '-')}: {value}\r\n" for name, value in (usual | headers).items()]
        self.connection.dataReceived(f"{method} {target} HTTP/1.1\r\n{''.join(lines)}\r\n".encode() + data)
        return self

    @property
    def response(self):
        """What has arrived since the last request, or None."""
        if not self.transport.value():
            return None
        parser = h11.Connection(h11.CLIENT)
        parser.send(h11.Request(method=self._method, target="/", headers=[("Host", "x")]))
        parser.receive_data(self.transport.value())
        head = parser.next_event()
        response = Response(head.status_code, {name.decode(): value.decode() for name, value in head.headers})
        while isinstance(event := parser.next_event(), h11.Data):
            response.body += event.data
        response.is_complete = isinstance(event, h11.EndOfMessage)
        return response

    def wait(self, seconds=60):
        assert self.cluster.run_until(lambda: bool(self.transport.value()), seconds)
        response = self.response
        self.cluster.run(0.001)
        return response

    def ask(self, *request, **headers):
        return self.begin(*request, **headers).wait()


class Ports:
    """Opens the port of each server that starts from now on."""

    def __init__(self, cluster, parts=()):
        self.cluster, self.factories, self._parts = cluster, {}, parts
        cluster.on_start = self.open

    def open(self, server):
        host = Host(server.node, server.clock)
        self.factories[server.server_id] = listen(host, server.machine, "127.0.0.1", 1, self._parts, ["shop.example"])
        host.logins._run_in_thread = execute
        server.clock.callLater(0, host.logins.start)

    def connect(self, server_id=None, refusal=None):
        return Client(self.cluster, self.factories[server_id or self.cluster.elect().raft.server_id], refusal)

    def ask(self, *request, at=None, **headers):
        return self.connect(at).ask(*request, **headers)

    def change_user(self, kind, name, password=None, **rights):
        hashed = password and str(PasswordHash.of(password.encode(), cost=2))
        change = UserChange(kind, name, hashed, **rights).encode()
        outcome = Outcome(self.cluster.elect().propose_session_entries([change], 0, False))
        self.cluster.run(0.3)
        assert outcome.value == [None]


def serving(machine, size=1, parts=(), **settings):
    """Return the ports of a cluster that has a leader."""
    cluster = Cluster(1, size, lambda: TypedStateMachine(machine), **settings)
    ports = Ports(cluster, parts)
    cluster.start()
    cluster.elect()
    cluster.run(0.5)
    return ports
