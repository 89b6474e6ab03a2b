"""A client of the previous release gets a result that has lost a type, although a client of this release raises."""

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
def test_a_client_of_the_previous_release_ignores_the_mark(tmp_path, tmp_path_factory, stack):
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
    done = run(["env", f"PYTHONPATH={previous}", sys.executable, "-c", CLIENT, servers.client_addresses], directory)
    assert done.stdout == "{'1.50'}\n", done.stderr
