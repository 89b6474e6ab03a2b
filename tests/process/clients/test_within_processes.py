"""`within` with real sockets and threads."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import txraft
from tests.support.client_bank import Bank
from tests.support.processes import free_ports
from txraft.client import AsyncClient, Remote, connect, stale, within
from txraft.errors import Unavailable

pytestmark = pytest.mark.process

TOO_SHORT_S = 1e-6


def serve(directory, size, timeout):
    """Return the first of so many servers, and its address for clients."""
    client_port, *ports = free_ports(1 + size)
    settings = {"rpc_port": ports[0], "client_port": client_port, "http_server_port": None, "data_dir": directory}
    servers = ",".join(f"127.0.0.1:{port}" for port in ports)
    return txraft.serve(Bank, servers=servers, timeout=timeout, **settings), f"127.0.0.1:{client_port}"


@pytest.mark.full
def test_a_call_may_take_longer_than_the_timeout_of_any_client(tmp_path, monkeypatch):
    monkeypatch.setattr("txraft.client.blocking_connection.LOST_S", 0)
    serving, address = serve(tmp_path, 1, TOO_SHORT_S)
    deposit = within(Bank.deposit, 60)

    def block():
        with connect(Bank, address, TOO_SHORT_S) as bank:
            remote = Remote.of(bank)
            return within(bank.deposit, 60)("ann", 1), remote.run(remote.call(within(bank.deposit, 60), "ann", 1))

    async def main():
        async with serving as server, AsyncClient(Bank, address, TOO_SHORT_S) as client:
            assert await server.call(deposit, "ann", 1) == 1
            assert await client.call(deposit, "ann", 1) == 2
            assert await asyncio.to_thread(server.call_blocking, deposit, "ann", 1) == 3
            assert await asyncio.to_thread(block) == (4, 5)
            assert await server.call(within(stale(Bank.balance), 60), "ann") == 5

    asyncio.run(main())


@pytest.mark.full
def test_a_plain_with_waits_for_the_calls_own_timeout(tmp_path):
    serving, _ = serve(tmp_path, 3, TOO_SHORT_S)
    with serving as server:
        bank = server.part(Bank)
        remote = Remote.of(bank)
        with pytest.raises(Unavailable, match=r"no answer within 0\.5 s"):
            within(bank.balance, 0.5)("ann")
        with pytest.raises(Unavailable, match=r"no answer within 0\.01 s"):
            server.call_blocking(within(Bank.balance, 0.01), "ann")
        with pytest.raises(Unavailable, match=r"no answer within 0\.01 s"):
            remote.run(remote.call(within(bank.balance, 0.01), "ann"))


def test_a_short_call_ends_while_another_thread_waits_to_connect_again(monkeypatch):
    is_pausing = threading.Event()
    monkeypatch.setattr("txraft.client.server_choice.pause_s", lambda *_: is_pausing.set() or 60)
    with socket.socket() as refusing, ThreadPoolExecutor() as pool:
        refusing.bind(("127.0.0.1", 0))
        bank = connect(Bank, f"127.0.0.1:{refusing.getsockname()[1]}", 20)
        first = pool.submit(bank.balance, "ann")
        assert is_pausing.wait(20)
        with pytest.raises(Unavailable, match=r"no answer within 0\.05 s"):
            pool.submit(within(bank.deposit, 0.05), "ann", 1).result(10)
        assert not first.done()
        bank.txraft_client.protocol.calls.close("the test is over")
