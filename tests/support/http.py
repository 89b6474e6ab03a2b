"""For tests of the admin HTTP: requests to simulated servers, as bytes, without sockets and on simulated time."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import attrs
import jsonschema
from twisted.internet.address import IPv4Address
from twisted.internet.defer import succeed
from twisted.internet.interfaces import ISSLTransport
from twisted.internet.testing import StringTransport
from zope.interface import alsoProvides

from txraft import features
from txraft.admin.http import FILE_TYPE
from txraft.admin.http.api import all_routes, api_endpoints, document, run_relayed
from txraft.admin.http.gate import Gate
from txraft.admin.http.service import AdminResource, AdminSite, service_endpoints
from txraft.admin.operations.operations import Operations
from txraft.node import RaftNode
from txraft.testing.world.cluster import Cluster

ROUTES = all_routes()
DOCUMENT = document()


def problems_with(value: object, schema: dict[str, Any]) -> list[str]:
    """Return why `value` doesn't match a schema of the OpenAPI document."""
    validator = jsonschema.Draft202012Validator(schema | {"components": DOCUMENT["components"]})
    return [f"{error.json_path}: {error.message}" for error in validator.iter_errors(value)]


@attrs.frozen
class Answer:
    code: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def text(self) -> str:
        return self.body.decode()


@attrs.define
class Exchange:
    """One request on a connection of its own."""

    transport: StringTransport
    channel: Any

    @property
    def is_answered(self) -> bool:
        """Whether the response is complete. A file is also complete if the connection was cut."""
        head, end, body = self.transport.value().partition(b"\r\n\r\n")
        found = re.search(rb"(?i)\r\ncontent-length: (\d+)", head)
        is_file = FILE_TYPE.encode() in head and found is not None and not self.transport.disconnecting
        return bool(end) and (not is_file or len(body) == int(found[1]))

    @property
    def answer(self) -> Answer:
        head, _, body = self.transport.value().partition(b"\r\n\r\n")
        first, *lines = head.decode("latin-1").split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        assert int(headers.get("Content-Length", 0)) == len(body) or not body, "wrong Content-Length"
        return Answer(int(first.split()[1]), headers, body)


class Admin:
    """The admin HTTP of one node. Every JSON answer is checked against the OpenAPI document."""

    def __init__(
        self,
        cluster: Cluster,
        node: RaftNode,
        token: bytes | None = None,
        names: tuple[str, ...] = ("node.example",),
        bandwidth: int = 0,
        read_command: Callable[[str], bytes] = str.encode,
        monitor_token: bytes | None = None,
    ) -> None:
        self.cluster = cluster
        self.operations = Operations(
            node,
            lambda server_id, address: succeed("reachable"),
            read_server_id=read_name,
            seconds=cluster.clock.seconds,
            read_command=read_command,
        )
        self.certificate: Any = None
        """What the next clients show, as an `OpenSSL.crypto.X509`; None without TLS."""
        # Simulated servers have no ports, but certificates need one.
        gate = Gate(
            frozenset(names),
            lambda server_id: self.operations.is_member(server_id.partition(":")[0]),
            token,
            monitor_token,
        )
        self.resource = AdminResource(self.operations, gate, cluster.clock, bandwidth)
        self.operations.relay.token = lambda: gate.token
        self.operations.relay.serve(lambda request: run_relayed(self.operations, request), has_certificates=False)
        self.site = AdminSite(self.resource, cluster.clock)
        self.site.startFactory()

    def send(self, data: bytes) -> Exchange:
        channel = self.site.buildProtocol(IPv4Address("TCP", "127.0.0.1", 40000))
        transport = StringTransport()
        transport.abortConnection = transport.loseConnection  # type: ignore[attr-defined]
        if self.certificate is not None:
            transport.getPeerCertificate = lambda: self.certificate  # type: ignore[attr-defined]
            transport.setTcpNoDelay = lambda enabled: None  # type: ignore[attr-defined]
            alsoProvides(transport, ISSLTransport)
        exchange = Exchange(transport, channel)
        channel.makeConnection(transport)
        channel.dataReceived(data)
        return exchange

    def begin(self, method: str, target: str, body: bytes = b"", **headers: str) -> Exchange:
        """Send a request. `content_type="x"` sets the header Content-Type. An empty value removes the header."""
        lines = {"Host": "127.0.0.1:29998"} | {name.replace("_", "-").title(): value for name, value in headers.items()}
        head = [f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in lines.items() if value)]
        if body or method == "POST":
            head.append(f"Content-Length: {len(body)}")
        return self.send("\r\n".join([*head, "", ""]).encode("latin-1") + body)

    def ask(self, method: str, target: str, body: bytes = b"", **headers: str) -> Answer:
        """Send a request, wait for the response, check it against the OpenAPI document, and return it."""
        exchange = self.begin(method, target, body, **headers)
        assert self.cluster.run_until(lambda: exchange.is_answered), f"no answer to {method} {target}"
        answer = exchange.answer
        check(method, target.partition("?")[0], answer)
        return answer

    def post(self, path: str, value: object, **headers: str) -> Answer:
        return self.ask("POST", path, json.dumps(value).encode(), content_type="application/json", **headers)


def read_name(text: str) -> str:
    if not text.isalnum():
        raise ValueError(f"{text!r} is not a server name")
    return text


def check(method: str, path: str, answer: Answer) -> None:
    """Check an answer against the OpenAPI document."""
    if not path.startswith("/v1") or method == "HEAD":
        return
    operation = DOCUMENT["paths"].get(path, {}).get(method.lower())
    if operation is None:
        assert answer.code in (401, 403, 404, 405), answer
        assert problems_with(answer.json, {"$ref": "#/components/schemas/Error"}) == [], answer
        return
    content = operation["responses"][str(answer.code)]["content"]
    described = content[answer.headers["Content-Type"]]
    if answer.headers["Content-Type"] == FILE_TYPE:
        assert described == {}
        return
    assert problems_with(answer.json, described["schema"]) == [], (path, answer)


def started(size: int = 3, passive: int = 0, seed: int = 1, **options: Any) -> tuple[Cluster, Admin]:
    """Start a cluster. Return it with its leader's admin HTTP."""
    cluster = Cluster(seed=seed, size=size, passive=passive)
    cluster.start()
    for node in cluster.running():
        node.advertise(admin_address=f"{node.settings.server_id}.example:29998")
    return cluster, Admin(cluster, cluster.elect(), **options)


def follower_of(cluster: Cluster, leader: Admin, **options: Any) -> Admin:
    return Admin(cluster, next(node for node in cluster.running() if node is not leader.operations.node), **options)


CHANGES = [route.path for route in ROUTES if route.method == "POST"]
ORIGINAL_CHANGES = ["/append_log_entry", "/add_server", "/remove_server", "/leader_transfer"]


def all_endpoints(operations):
    return [*service_endpoints(operations), *api_endpoints(operations, features.routes())]
