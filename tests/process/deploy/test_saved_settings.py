"""A program saves a file that the import of its machine has read, and then starts its server."""

import sys

import pytest

from tests.support.processes import free_ports, run

pytestmark = pytest.mark.process

BANK = """
from txraft import Machine, command
STARTS = int(open("settings.json").read())

class Bank(Machine):
    total: int = 0

    @command
    def add(self) -> int:
        self.total += {step}
        return self.total
"""
PROGRAM = """
import asyncio, os, pathlib, sys, txraft, bank
pathlib.Path("settings.json").write_text(str(bank.STARTS + 1))

async def main(port):
    async with txraft.serve(bank.Bank, servers=f"127.0.0.1:{port}", rpc_port=port, data_dir="data") as server:
        print(await server.call(bank.Bank.add), flush=True)
        if sys.argv[2] == "crash":
            os._exit(0)

asyncio.run(main(int(sys.argv[1])))
"""


@pytest.mark.full
def test_it_starts_each_time_and_only_a_replay_with_the_new_content_raises_the_alarm(tmp_path):
    [port] = free_ports(1)
    (tmp_path / "settings.json").write_text("1")

    def start(step, ending):
        (tmp_path / "bank.py").write_text(BANK.format(step=step))
        done = run([sys.executable, "-B", "-c", PROGRAM, str(port), ending], tmp_path)
        assert "settings.json has changed" in done.stderr and done.stdout, done.stderr
        return int(done.stdout), "The past may have changed" in done.stderr

    assert start(1, "stop") == (1, False)
    assert start(1, "crash") == (2, False)
    assert start(10, "stop") == (12, True)
