"""Fake admin ports on a simulated clock, without a network."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from treq.testing import StubTreq
from twisted.internet.defer import Deferred, fail
from twisted.internet.error import ConnectionLost, ConnectionRefusedError
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.web.client import ResponseNeverReceived
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Request

from tests.support.http import Admin
from txraft.admin.problems import problem_of
from txraft.testing.world.cluster import Cluster

Reply = tuple[int, Any] | None
"""HTTP status and JSON. None means that the request stays pending."""
Handler = Callable[[str, Any], Reply]
"""Gets the path and the body of a request. Returns the reply."""


def refusal(error: Exception) -> Reply:
    """Return the reply of a server that fails with `error`."""
    problem = problem_of(error)
    return problem.kind.http_status, problem.as_json()


class StubServers(Resource):
    """
    Admin ports whose replies come from `handlers`, by `host:port`. Other servers refuse the connection.

    `seen` has a line for each request.
    """

    isLeaf = True

    def __init__(self) -> None:
        super().__init__()
        self.clock = Clock()
        self.handlers: dict[str, Handler] = {}
        self.seen: list[str] = []
        self.headers: list[dict[str, str]] = []
        self.redirect_to = ""
        self._stub = StubTreq(self)

    def request(self, method: str, url: str, **options: Any) -> Deferred[Any]:
        """See `treq.request`."""
        server, path = url.removeprefix("http://").split("/", 1)
        if server not in self.handlers:
            self.seen.append(f"{server} {method} /{path}: refused")
            return fail(ConnectionRefusedError(111))
        self.headers.append(options["headers"])
        answer: Deferred[Any] = self._stub.request(method, url, **options)
        self._stub.flush()
        return answer

    def render(self, request: Request) -> Any:
        server, path = str(request.getHeader("host")), request.path.decode()
        method = request.method.decode()
        self.seen.append(f"{server} {method} {path}")
        body = json.loads(request.content.read() or b"null")
        reply = self.handlers[server](path, body)
        if reply is None:
            return NOT_DONE_YET
        status, answer = reply
        request.setResponseCode(status)
        if self.redirect_to:
            request.setHeader("Location", self.redirect_to)
        return answer if isinstance(answer, bytes) else json.dumps(answer).encode()

    def pass_time(self, seconds: float) -> None:
        """Advance the clock in small steps."""
        for _ in range(round(seconds / 0.05)):
            self.clock.advance(0.05)
            self._stub.flush()


class SimulatedServers:
    """
    The real admin HTTP of the servers of a simulated cluster, on port 29998 of their names.

    The next answer to a request for the path `lose_answer_of` is lost, but the request is carried out.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.clock = cluster.clock
        self.lose_answer_of = ""
        self._stubs: dict[str, StubTreq] = {}
        self.admins: dict[str, Admin] = {}
        for node in cluster.running():
            address = f"{node.settings.server_id}:29998"
            node.advertise(admin_address=address)
            admin = self.admins[node.settings.server_id] = Admin(cluster, node, names=(node.settings.server_id,))
            self._stubs[address] = StubTreq(admin.resource)

    def request(self, method: str, url: str, **options: Any) -> Deferred[Any]:
        """See `treq.request`."""
        server, path = url.removeprefix("http://").split("/", 1)
        if self.cluster.servers[server.partition(":")[0]].node is None:
            return fail(ConnectionRefusedError(111))
        answer: Deferred[Any] = self._stubs[server].request(method, url, **options)
        if f"/{path}".partition("?cluster_id")[0] == self.lose_answer_of:
            self.lose_answer_of = ""
            return answer.addCallback(lambda _: fail(ResponseNeverReceived([Failure(ConnectionLost())])))
        return answer

    def result(self, deferred: Deferred[Any], seconds: float = 30.0) -> Any:
        """Return the result or the exception, after at most `seconds` of simulated time."""
        found: list[Any] = []
        deferred.addCallbacks(found.append, lambda failure: found.append(failure.value))

        def is_there() -> bool:
            for stub in self._stubs.values():
                stub.flush()
            return bool(found)

        assert self.cluster.run_until(is_there, seconds), "still pending"
        return found[0]
