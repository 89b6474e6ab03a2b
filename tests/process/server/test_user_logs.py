"""What real servers make of a class that prints, logs and has bugs."""

import asyncio
import json
import logging
import pathlib

import pytest

import txraft
from tests.support import reports
from tests.support.deployed import OLD, deploy, stop
from tests.support.processes import free_ports

pytestmark = [pytest.mark.process, pytest.mark.full]

SOURCE = f"""{pathlib.Path(reports.__file__).read_text()}
    @command
    def pay(self) -> None:
        log.info("paid")
        log.warning("overdrawn")

    @query
    def slowly(self, divisor: int) -> int:
        self.report()
        log.warning("reported")
        return 6 // divisor

import logging
log = logging.getLogger("shop")
"""
MIGRATING = """
import logging, bank_v1
from txraft import Machine, migration, query

class Bank(Machine):
    version = 2

    @migration
    def convert(self, old: bank_v1.Bank) -> None:
        print("converting")
        logging.info("half way")
        old.balances["nobody"]

    @query
    def ping(self) -> None: ...
"""
SETTINGS = "state_machine=bank:Reports", "log_format=json", "query_timeout=1min"


def events(server):
    return [*map(json.loads, server.output.split("\n")[:-1])]


def lines(server):
    return [(each["level"], each["message"], "replay" in each) for each in events(server) if each["logger"] == "shop"]


def test_commands_children_and_replays_keep_their_level_and_logger(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1, SOURCE, SETTINGS)
    for call in ("add", "pay", "slowly 0", "slowly 0"):
        server.raftctl("call", *call.split())
    paid = [("info", "paid", False), ("warning", "overdrawn", False)]
    assert lines(server) == paid + [("warning", "reported", False)] * 2
    [bug] = [each for each in events(server) if "traceback" in each]
    assert bug["message"].endswith("looks like a bug") and "return 6 // divisor" in bug["traceback"]
    server.kill()
    server.start()
    server.wait_until_ready()
    server.raftctl("call", "pay")
    assert lines(server) == [("warning", "overdrawn", True), *paid]


def test_a_programs_own_file_gets_the_lines_of_a_slow_query_and_can_leave_out_replays(tmp_path, stack):
    setup = "logging.basicConfig(filename='app.log')\nlog.addFilter(lambda each: not hasattr(each, 'txraft_replay'))\n"
    [server] = deploy(tmp_path, stack, 1, SOURCE + setup, SETTINGS)
    for call in ("add", "pay"):
        server.raftctl("call", call)
    server.kill()
    server.start()
    server.wait_until_ready()
    assert server.raftctl("call", "slowly", "2").stdout == "3\n"
    assert (server.directory / "app.log").read_text() == "WARNING:shop:overdrawn\nWARNING:shop:reported\n"
    assert lines(server) == []


def test_a_migration_prints_logs_and_fails_in_the_servers_log(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1)
    stop(server)
    (server.directory / "bank_v1.py").write_text(OLD)
    server.start(MIGRATING)
    server.wait_for("The old version keeps running")
    for text in ("[stdout#info] converting", "[root#info] half way", 'old.balances["nobody"]'):
        assert server.output.count(text) == 1


class Embedded(reports.Reports):
    @txraft.query
    def slowly(self) -> int:
        rows = self.report()
        logging.getLogger("shop").warning("reported")
        return {}[rows]


def test_an_embedded_server_gives_a_childs_lines_to_the_programs_handlers(tmp_path, caplog):
    rpc_port, client_port = free_ports(2)
    settings = {"rpc_port": rpc_port, "client_port": client_port, "http_server_port": None, "query_timeout": "1min"}

    async def main():
        async with txraft.serve(Embedded, data_dir=tmp_path, servers=f"127.0.0.1:{rpc_port}", **settings) as server:
            await server.call(Embedded.add)
            with pytest.raises(KeyError):
                await server.call(Embedded.slowly)

    asyncio.run(main())
    assert caplog.record_tuples.count(("shop", logging.WARNING, "reported")) == 1
