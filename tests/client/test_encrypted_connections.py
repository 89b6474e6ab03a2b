"""The connections of `AsyncClient` and of the thread for leases, with a server of Python's `ssl`."""

from __future__ import annotations

import asyncio
import contextlib
import select
import socket
import ssl
import threading

import pytest

from tests.support.processes import DEADLINE_S
from txraft.admin.cli.certs import write_certificates
from txraft.client import aio, background
from txraft.net.client_tls import make_context

SERVER = "127.0.0.1:29922"
REPLY = bytes(range(256)) * 1000


class Link:
    """Sends a request, and records what happens."""

    turn = 0

    def __init__(self):
        self.data, self.why_lost = b"", None

    def made(self, write, abort, socket=None):
        write(b"request")

    def received(self, data):
        self.data += data

    def lost(self, why, cause=None):
        self.why_lost = why


@pytest.fixture
def server(tmp_path):
    """Answers one request, and ends TLS. Like Twisted, it keeps the socket open until the client closes it."""
    write_certificates(str(tmp_path), [SERVER], ["alice"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / SERVER / "server.pem", tmp_path / SERVER / "server.key")

    def serve():
        with context.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.sendall(connection.recv(100) + REPLY)
            with contextlib.suppress(OSError):
                connection.unwrap()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield *listener.getsockname(), str(tmp_path / "alice")


def with_asyncio(link, host, port, tls_dir):
    async def run():
        async with asyncio.timeout(DEADLINE_S):
            await aio._connect(link, host, port, make_context(tls_dir))
            while link.why_lost is None:
                await asyncio.sleep(0.001)

    asyncio.run(run())


def with_the_thread(link, host, port, tls_dir):
    connection = background._Connection(link, host, port, tls_dir)
    with connection.socket as own:
        link.made(connection.write, None)
        while link.why_lost is None:
            assert any(select.select([own], [own] if connection.unsent else [], [], DEADLINE_S))
            connection.exchange()


@pytest.mark.parametrize("run", [with_asyncio, with_the_thread])
def test_a_client_gets_all_data_and_leaves_a_server_that_has_ended_tls(server, run):
    run(link := Link(), *server)
    assert link.data == b"request" + REPLY
    assert link.why_lost == "the server has closed the connection"
