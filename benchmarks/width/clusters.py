"""Starts the servers that the rows call, with the same txraft as this process."""

from __future__ import annotations

import contextlib
import http.client
import pathlib
import subprocess
from collections.abc import Iterator
from typing import Any

import attrs
import msgspec
from width_machine import Store

import txraft
from benchmarks.support import servers
from benchmarks.support.servers import Server
from benchmarks.width.pairs import Side
from txraft.client import connect

CHECKOUT = pathlib.Path(txraft.__file__).parents[1]
STORE = "state_machine=width_machine:Store\nmax_command_bytes=8MiB"
BATCH = 2000
"""The number of records that one command creates, so that the command doesn't cause an election."""


@attrs.frozen
class Cluster:
    """:ivar servers: the leader comes first."""

    servers: list[Server]
    _stack: contextlib.ExitStack

    @property
    def leader(self) -> Server:
        return self.servers[0]

    def side(self, run: Any) -> Side:
        return Side(run, [server.process for server in self.servers])

    def connect(self, server: Server | None = None, **options: Any) -> Store:
        """Return a client that knows one server, by default the leader."""
        server = server or self.leader
        return connect(Store, f"{server.host}:{server.port}", tls_dir=server.tls_dir, **options)

    def client(self, server: Server | None = None, **options: Any) -> Store:
        """Return a client with an open session, which is closed before the servers stop."""
        store = self._stack.enter_context(self.connect(server, timeout=servers.DEADLINE_S, **options))
        store.place(0)
        return store

    def http_call(self, method: str, **arguments: object) -> Side:
        """Return a call over HTTP, on a connection that stays open. Like a Python client, it encodes and decodes."""
        connection = http.client.HTTPConnection(self.leader.host, self.leader.api_port)
        self._stack.callback(connection.close)

        def call() -> object:
            body = msgspec.json.encode(arguments)
            connection.request("POST", f"/call/{method}", body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            answer = response.read()
            assert response.status == http.HTTPStatus.OK, answer
            return msgspec.json.decode(answer)

        return self.side(call)

    def admin(self, path: str, body: object = None) -> bytes:
        return self.leader.request(self.leader.admin_port, f"/v1/{path}", body, servers.DEADLINE_S)


@contextlib.contextmanager
def started(size: int = 1, settings: str = STORE, port_key: str = "client_port", **options: Any) -> Iterator[Cluster]:
    """Start a cluster, and wait for its leader. See `servers.cluster` for the parameters."""
    # On a shared core, a large call could otherwise cause an election, whose cost would distort the row.
    settings += "\nmin_election_timeout=1s\nmax_election_timeout=2s" if size > 1 else ""
    with (
        servers.cluster(size, settings, port_key, has_admin=True, checkout=CHECKOUT, **options) as members,
        contextlib.ExitStack() as stack,
    ):
        leader = servers.leader_of(members, Server.reports_leading)
        yield Cluster(sorted(members, key=lambda server: server is not leader), stack)


def fill(store: Store, size: int) -> None:
    """Place orders until there are this many."""
    for first in range(store.place(0), size, BATCH):
        store.place(min(BATCH, size - first))


def program(*command: object, cwd: pathlib.Path | str | None = None) -> Side:
    """Return the run of a program, which must succeed."""

    def run() -> None:
        done = subprocess.run([*map(str, command)], cwd=cwd, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
        assert done.returncode == 0, done.stderr.decode()

    return Side(run)
