"""A network that drops everything and closes nothing, between real servers."""

from __future__ import annotations

import asyncio
import contextlib
import pathlib
import threading
from collections.abc import Iterator

import pytest

from tests.support.processes import leads, wait_until
from tests.support.real_servers import Writer, assert_all_is_there, start_all, three_servers

pytestmark = pytest.mark.process

SERVERS_HOST = "127.0.0.2"
"""Where the servers listen. The others know them at 127.0.0.1, as behind NAT."""


class Network:
    """
    Forwards connections from 127.0.0.1 to the same ports of `SERVERS_HOST`.

    While it `is_silent`, it drops all data. Connections from before or during that time stay open, and never carry
    anything again.
    """

    def __init__(self, ports: list[int]) -> None:
        self.is_silent = False
        self._ports = ports
        self._lost: set[asyncio.StreamWriter] = set()
        self._open: set[asyncio.StreamWriter] = set()

    async def run(self, is_over: threading.Event, is_ready: threading.Event) -> None:
        for port in self._ports:
            await asyncio.start_server(lambda *ends, port=port: self._connected(*ends, port), "127.0.0.1", port)
        is_ready.set()
        while not is_over.is_set():
            await asyncio.sleep(0.02)
            if self.is_silent:
                self._lost |= self._open

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        self._open.add(writer)
        with contextlib.suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection(SERVERS_HOST, port)
            pumps = self._pump(reader, far_writer, writer), self._pump(far_reader, writer, writer)
            await asyncio.gather(*pumps)
        writer.close()

    async def _pump(self, reader: asyncio.StreamReader, to: asyncio.StreamWriter, key: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            if not self.is_silent and key not in self._lost:
                to.write(data)
        if not self.is_silent and key not in self._lost:
            to.close()
        else:
            await asyncio.Event().wait()


@contextlib.contextmanager
def running(network: Network) -> Iterator[None]:
    is_over, is_ready = threading.Event(), threading.Event()
    thread = threading.Thread(target=lambda: asyncio.run(network.run(is_over, is_ready)))
    thread.start()
    try:
        assert is_ready.wait(30)
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.mark.full
def test_a_cluster_goes_on_after_its_network_was_silent(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> None:
    """T3: no connection is closed, so the servers must replace them by themselves."""
    servers = three_servers(tmp_path, f"rpc_bind_ip={SERVERS_HOST}")
    network = Network([server.rpc_port for server in servers])
    stack.enter_context(running(network))
    start_all(servers, stack)
    writer = Writer(servers)
    writer.has_gone_on()
    network.is_silent = True
    wait_until(lambda: not any(leads(server.client_port) for server in servers), "the leader has stepped down")
    network.is_silent = False
    writer.has_gone_on()
    assert_all_is_there(servers, writer.stop())
