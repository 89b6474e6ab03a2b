"""Stale queries with real sockets, threads and SQLite."""

import asyncio
import contextlib
import time

import pytest

import txraft
from tests.support.processes import free_ports
from txraft import Machine, command, query
from txraft.client import AsyncClient, connect, stale
from txraft.errors import Stopped
from txraft.parts import Database

pytestmark = pytest.mark.process


class Flags(Machine):
    db: Database = Database("CREATE TABLE flags (name TEXT)")

    @command
    def enable(self, name: str) -> None:
        self.db.execute("INSERT INTO flags VALUES (?)", (name,))

    @query
    def is_on(self, name: str) -> bool:
        return bool(self.db.execute("SELECT 1 FROM flags WHERE name = ?", (name,)))


@pytest.mark.full
def test_the_last_server_answers_its_program_other_threads_and_new_clients(tmp_path):
    ports = free_ports(6)
    settings = {"servers": ",".join(f"127.0.0.1:{port}" for port in ports[:3]), "http_server_port": None}
    is_on, address = stale(Flags.is_on, max_age=60), f"127.0.0.1:{ports[3]}"

    def serve(number):
        own = {"rpc_port": ports[number], "client_port": ports[3 + number], "data_dir": tmp_path / str(number)}
        return txraft.serve(Flags, **own, **settings)

    def ask_over_tcp():
        with connect(Flags, address) as flags:
            return stale(flags.is_on)("search")

    async def main():
        async with serve(0) as server:
            async with contextlib.AsyncExitStack() as others:
                other = await others.enter_async_context(serve(1))
                await others.enter_async_context(serve(2))
                assert not await server.call(is_on, "search")
                enabling, deadline = asyncio.create_task(other.call(Flags.enable, "search")), time.monotonic() + 20
                # Nothing else in this loop lets the servers work.
                while not await server.call(is_on, "search"):
                    assert time.monotonic() < deadline
                await enabling
            threads = [asyncio.to_thread(server.call_blocking, is_on, "search") for _ in range(8)]
            threads += [asyncio.to_thread(asyncio.run, server.call(is_on, "search")), asyncio.to_thread(ask_over_tcp)]
            assert await asyncio.gather(*threads) == [True] * 10
            async with AsyncClient(Flags, address) as client:
                assert await asyncio.gather(client.call(is_on, "search"), client.call(is_on, "other")) == [True, False]
        with pytest.raises(Stopped):
            await server.call(is_on, "search")

    asyncio.run(main())
