"""A kv server without a cluster. The test decides when the node answers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import attrs
from twisted.internet.defer import Deferred, fail
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from txraft.errors import CommandTooLarge, Refusal
from txraft.frontend import ConnectionFactory, ConnectionLimits, Host
from txraft.frontend.logins import Logins
from txraft.kv.server.connection import Context
from txraft.kv.server.service import listen
from txraft.kv.store.commands import Limits
from txraft.kv.store.machine import KeyValueMachine
from txraft.node.meters import Meters
from txraft.sessions.table import SessionTable


class LocalNode:
    """
    Has the methods of RaftNode that a server for clients needs, with one state machine and no log.

    `asked` has (kind, requests) for each call. `answer` answers the pending calls. If `is_immediate`, each call is
    answered at once. If `refusal` isn't None, each call fails with it.

    Time stands still until `pass_time`. `time_ms` is the time of day.
    """

    submit_in_session = open_session = propose_in_session = propose_in_sessions = raft = None
    read_each = tunnels = typed_tunnels = isolation = None

    def __init__(self, machine: KeyValueMachine, is_immediate: bool = False, max_command_bytes: int = 1 << 20) -> None:
        self.machine = machine
        self.query = machine.query
        self.failure: Exception | None = None
        self.checks: list[Any] = []
        self.meters = Meters()
        self.is_immediate = is_immediate
        self.settings = SimpleNamespace(max_command_bytes=max_command_bytes, stop_timeout=5000)
        self.refusal: Exception | None = None
        self.role = "leader"
        self.sessions = SessionTable()
        self.logins: Logins | None = None
        self.inspector = SimpleNamespace(is_quarantined=False)
        self.running = True
        self.client_address = ""
        self.time_ms = 0
        self.elapsed_ms = 1000
        self.outdated: list[str] = []
        self.upgrades = SimpleNamespace(not_upgraded=lambda: self.outdated)
        if machine.upgrade is not None:
            # As the first leader does. It has an index of its own there.
            machine.apply(0, [machine.upgrade], 0)
        self.asked: list[tuple[str, list[bytes]]] = []
        self._waiting: deque[tuple[Deferred[Any], Callable[[], object]]] = deque()

    def propose_many(self, commands: Sequence[bytes]) -> Deferred[Any]:
        return self._ask("write", list(commands), lambda requests: self._apply(requests))

    def propose(self, command: bytes) -> Deferred[Any]:
        return self.propose_many([command]).addCallback(lambda results: results[0])

    def catch_up(self) -> Deferred[Any]:
        return self.read_many(())

    def read_many(self, requests: Sequence[bytes]) -> Deferred[Any]:
        return self._ask("read", list(requests), lambda requests: list(map(self.machine.query, requests)))

    def read(self, request: bytes) -> Deferred[Any]:
        return self.read_many([request]).addCallback(lambda results: results[0])

    def submit(self, command: bytes, waiter: Any) -> None:
        self._tell(self.propose, command, waiter)

    def submit_read(self, request: bytes, waiter: Any) -> None:
        self._tell(self.read, request, waiter)

    def _tell(self, ask: Callable[[bytes], Deferred[Any]], request: bytes, waiter: Any) -> None:
        if isinstance(self.refusal, Refusal):
            raise self.refusal
        ask(request).addCallbacks(waiter.callback, lambda failure: waiter.errback(failure.value))

    def live_raft(self) -> SimpleNamespace:
        return self.status()

    def advertise(self, client_address: str = "", admin_address: str = "") -> None:
        self.client_address = client_address

    def status(self) -> SimpleNamespace:
        index = self.machine.applied_index
        return SimpleNamespace(
            server_id="127.0.0.1:1",
            role=self.role,
            term=1,
            leader_id="127.0.0.1:1" if self.role == "leader" else "10.0.0.2:1",
            commit_index=index,
            applied_index=index,
            members=[
                SimpleNamespace(server_id=server_id, client_address=address, match_index=None, role="voter")
                for server_id, address in (
                    ("127.0.0.1:1", self.client_address),
                    ("10.0.0.2:1", "10.0.0.2:8877"),
                    ("10.0.0.3:1", "10.0.0.3:8877"),
                )
            ],
        )

    def answer(self, calls: int = 1 << 30) -> None:
        """Answer `calls` pending calls, the oldest first. Calls that begin meanwhile count, too."""
        while self._waiting and calls:
            deferred, carry_out = self._waiting.popleft()
            calls -= 1
            deferred.callback(carry_out())

    def fail_waiting(self, error: Exception) -> None:
        """Let all pending calls fail."""
        waiting, self._waiting = self._waiting, deque()
        for deferred, _ in waiting:
            deferred.errback(error)

    def pass_time(self, ms: int) -> None:
        """Let this time pass, and append an entry."""
        self.time_ms += ms
        self.elapsed_ms += ms
        self.machine.applied_index += 1
        self.machine.advance(self.machine.applied_index, self.time_ms, self.elapsed_ms)

    def _apply(self, commands: list[bytes]) -> Sequence[object]:
        return self.machine.apply(self.machine.applied_index + 1, commands, self.time_ms)

    def _ask(self, kind: str, requests: list[bytes], carry_out: Callable[[list[bytes]], object]) -> Deferred[Any]:
        self.asked.append((kind, requests))
        if self.refusal is not None:
            return fail(self.refusal)
        largest = max(map(len, requests), default=0)
        if largest > self.settings.max_command_bytes:
            return fail(CommandTooLarge(largest, "max_command_bytes", self.settings.max_command_bytes))
        deferred: Deferred[Any] = Deferred()
        self._waiting.append((deferred, lambda: carry_out(requests)))
        if self.is_immediate:
            self.answer()
        return deferred


class Server:
    """A kv server with a LocalNode. Its clients have transports in memory."""

    def __init__(
        self,
        is_immediate: bool = True,
        limits: Limits | None = None,
        bounds: ConnectionLimits | None = None,
        max_connections: int = 10,
        max_command_bytes: int = 1 << 20,
    ) -> None:
        self.machine = KeyValueMachine()
        self.node = LocalNode(self.machine, is_immediate, max_command_bytes)
        self.clock = Clock()
        self.host = Host(self.node, self.clock)  # type: ignore[arg-type]
        self.host.logins.is_ready = True
        self.context = Context(self.host, self.machine, limits or Limits(1024, 4096))
        bounds = attrs.evolve(bounds or ConnectionLimits(1 << 16, 10000, 1 << 20), connections=max_connections)
        self.factory = listen(self.context, bounds, "127.0.0.1")

    def connect(self, refusal: str = "") -> Client:
        return Client(self.factory, refusal)


class Client:
    """One connection. With `refusal`, its account is foreign."""

    def __init__(self, factory: ConnectionFactory, refusal: str = "") -> None:
        self.transport = StringTransport()
        self.transport.txraft_refusal = (lambda: refusal) if refusal else None
        self.protocol: Any = factory.buildProtocol(None)
        self.protocol.makeConnection(self.transport)

    def send(self, data: bytes) -> bytes:
        """Send `data` in one piece. Return the replies since the last call."""
        if data:
            self.protocol.dataReceived(data)
        return self.received()

    def ask(self, *arguments: bytes | str | int) -> bytes:
        """Send one Redis request. Return the replies since the last call."""
        return self.send(resp(*arguments))

    def received(self) -> bytes:
        """Return the replies since the last call."""
        replies = self.transport.value()
        self.transport.clear()
        return replies


def resp(*arguments: bytes | str | int) -> bytes:
    """Return a Redis request."""
    parts = [part if isinstance(part, bytes) else str(part).encode() for part in arguments]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(part), part) for part in parts)


MIXED = resp("SET", "a", "1") + b"get a\r\n" + resp("GET", "a") + b"set a 2\nwhat\n" + resp("INCR", "a") + b"get a\n"
MIXED_REPLIES = (
    b"+OK\r\nOK 1\r\n$1\r\n1\r\nOK 1\r\n-ERR unknown command 'what', with args beginning with: \r\n:3\r\nOK 3\r\n"
)
