"""A slow query on real servers, on each way to a query."""

import asyncio
import contextlib
import http.client
import json
import pathlib
import urllib.request

import pytest

import txraft
from tests.support import reports
from tests.support.deployed import deploy
from tests.support.processes import DEADLINE_S, children, free_ports, is_gone, wait_until
from tests.support.reports import ENDLESS, SLOW, Reports
from txraft.client import AsyncClient, connect, stale
from txraft.parts import DatabaseError

pytestmark = [pytest.mark.process, pytest.mark.full]

SOURCE = pathlib.Path(reports.__file__).read_text()


def test_each_way_gets_the_answer_and_an_endless_query_delays_nothing(tmp_path):
    [api_port] = free_ports(1)
    with contextlib.ExitStack() as stack:
        [server] = deploy(tmp_path, stack, 1, SOURCE, ("state_machine=bank:Reports", f"api_port={api_port}"))
        address = f"127.0.0.1:{server.client_port}"
        client = stack.enter_context(connect(Reports, address, timeout=DEADLINE_S))
        client.add()
        assert (client.report(), stale(client.report)()) == (1, 1)
        assert server.raftctl("call", "report").stdout == "1\n"
        assert json.loads(server.raftctl("sql", SLOW, "--json").stdout)["rows"] == [[1]]
        assert "more than 1 s" in server.raftctl("sql", "--write", f"INSERT INTO t {ENDLESS}").stderr
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{api_port}/call/report", timeout=DEADLINE_S) as answer:
            assert json.load(answer) == 1

        async def meanwhile():
            async with AsyncClient(Reports, address, timeout=DEADLINE_S) as other:
                async for value in other.watch(Reports.report):
                    if value == 2:
                        break
                    await other.call(Reports.add)
                endless = [asyncio.create_task(other.call(Reports.endless, name)) for name in range(3)]
                assert (await other.call(Reports.add), await other.call(Reports.count)) == (None, 3)
                await asyncio.to_thread(wait_until, lambda: len(children(server.process.pid)) == 2, "two children")
                assert server.raftctl("snapshot").returncode == 0
                assert not any(each.done() for each in endless)
                orphans.extend(children(server.process.pid))
                server.kill()
                for each in endless:
                    each.cancel()

        orphans = []
        asyncio.run(meanwhile())
        wait_until(lambda: all(map(is_gone, orphans)), "the children have noticed")


def test_http_clients_that_have_left_delay_nobody(tmp_path, stack):
    [api_port] = free_ports(1)
    lines = ("state_machine=bank:Reports", f"api_port={api_port}", "query_timeout=10min")
    [server] = deploy(tmp_path, stack, 1, SOURCE, lines)
    client = stack.enter_context(connect(Reports, f"127.0.0.1:{server.client_port}", timeout=DEADLINE_S))
    client.add()

    def ask(port, path, body, child_count):
        connection = stack.enter_context(contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)))
        connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
        wait_until(lambda: len(children(server.process.pid)) == child_count, f"a child for {path}")
        return connection

    ask(api_port, "/call/endless", {"name": 0}, 1)
    staying, call = children(server.process.pid), {"method": "endless", "arguments": {"name": 1}}
    for request in (
        (api_port, "/call/endless", {"name": 1}),
        (server.http_port, "/v1/sql", {"sql": ENDLESS}),
        (server.http_port, "/v1/call", call),
        (server.http_port, "/v1/watch", call),
    ):
        ask(*request, 2).close()
        assert client.report() == 1
        wait_until(lambda: children(server.process.pid) == staying, "only the first client's child")


def test_an_embedded_server_answers_its_program_and_other_threads(tmp_path):
    rpc_port, client_port = free_ports(2)
    settings = {"rpc_port": rpc_port, "client_port": client_port, "http_server_port": None, "gc_freeze": True}
    settings |= {"servers": f"127.0.0.1:{rpc_port}"}

    async def main():
        async with txraft.serve(Reports, data_dir=tmp_path, **settings) as server:
            await server.call(Reports.add)
            calls = [server.call(Reports.report), server.call(stale(Reports.report, max_age=60))]
            assert await asyncio.gather(*calls, asyncio.to_thread(server.call_blocking, Reports.report)) == [1] * 3
        async with txraft.serve(Reports, data_dir=tmp_path, query_timeout=200, **settings) as server:
            with pytest.raises(DatabaseError, match=r"interrupted after 0.2 s \(query_timeout\)"):
                await server.call(Reports.endless, 0)

    asyncio.run(main())
