"""A client of release 0.14 gets a result that has lost a type, although the clients of later releases raise."""

import runpy
import sys

import pytest

from tests.releases.upgrading import Servers, checked_out
from tests.support.processes import DEADLINE_S, run
from tests.support.releases import PREVIOUS
from txraft.client import connect

pytestmark = pytest.mark.process

SHOP = """
from decimal import Decimal
from txraft import Machine, command

class Shop(Machine):
    @command
    def order(self) -> dict:
        return {"price": Decimal("1.50")}
"""

# Concurrent commands share a pack, whose outcomes the client inspects.
CLIENT = """
import asyncio, sys
from shop import Shop
from txraft.client import AsyncClient

async def main():
    async with AsyncClient(Shop, sys.argv[1], timeout=60) as client:
        results = [await client.call(Shop.order) for _ in range(3)]
        results += await asyncio.gather(*(client.call(Shop.order) for _ in range(20)))
    print({each["price"] for each in results})

asyncio.run(main())
"""


@pytest.mark.full
def test_only_a_client_of_release_0_14_ignores_the_mark(tmp_path, tmp_path_factory, stack):
    previous = checked_out(PREVIOUS, tmp_path_factory)
    servers = Servers(tmp_path, stack, previous, "state_machine=shop:Shop", port_key="client_port")
    for server in servers.all:
        (server.directory / "shop.py").write_text(SHOP)
        servers.start_new(server)
    directory = servers.all[0].directory
    machine = runpy.run_path(str(directory / "shop.py"))["Shop"]
    shop = stack.enter_context(connect(machine, servers.client_addresses, timeout=DEADLINE_S))
    with pytest.raises(TypeError, match=r"Shop\.order has run, but"):
        shop.order()

    def run_client(checkout):
        return run(["env", f"PYTHONPATH={checkout}", sys.executable, "-c", CLIENT, servers.client_addresses], directory)

    assert "TypeError: Shop.order has run, but" in run_client(previous).stderr
    done = run_client(checked_out("0.14", tmp_path_factory))
    assert done.stdout == "{'1.50'}\n", done.stderr
