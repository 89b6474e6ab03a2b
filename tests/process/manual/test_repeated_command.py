"""The examples of "Repeat a command safely" in docs/clients.md, with a real server."""

import asyncio
import runpy
import signal

import httpx
import pytest
from fastapi import FastAPI

from tests.support.deployed import deploy
from tests.support.processes import RAFTCTL, run
from tests.support.readme import blocks
from txraft.client import AsyncClient, connect
from txraft.errors import OutcomeUnknown

KEY = {"Idempotency-Key": "k"}
DEPOSIT = """
    @command
    def deposit(self, account: str, amount: int) -> int:
        self.sold += amount
        return self.sold
"""


@pytest.mark.full
def test_a_command_that_is_repeated_after_an_unknown_outcome_counts_once(tmp_path, stack):
    loop, route, source = (it for it in blocks("python", "clients.md") if "idempotent(" in it or "order_id" in it)
    [server] = deploy(tmp_path, stack, 1, source + DEPOSIT, ("state_machine=bank:Shop",))
    machine = runpy.run_path(str(server.directory / "bank.py"))["Shop"]
    shop = stack.enter_context(connect(machine, f"127.0.0.1:{server.client_port}", timeout=2))
    errors = []

    def thaw(_, error):
        errors.append(error)
        server.process.send_signal(signal.SIGCONT)

    exec(loop, {"bank": shop})
    server.process.send_signal(signal.SIGSTOP)
    exec(loop, {"bank": shop, "print": thaw})
    assert isinstance(errors[0], OutcomeUnknown)
    for _ in range(2):
        shop.order("cart 7", 3)
    assert run([*RAFTCTL, "show", "sold"], server.directory).stdout == "13\n"

    async def post_all():
        async with AsyncClient(machine, f"127.0.0.1:{server.client_port}") as client:
            exec(compile(route, "clients.md", "exec"), {"app": (app := FastAPI()), "client": client, "Bank": machine})
            async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as web:
                answers = [
                    await web.post(f"/deposits?account=ann&amount={amount}", headers=headers)
                    for amount, headers in [(1, KEY), (1, KEY), (2, KEY), (1, {}), (1, {"Idempotency-Key": ""})]
                ]
        return [each.json() if each.is_success else each.status_code for each in answers]

    assert asyncio.run(post_all()) == [14, 14, 422, 15, 422]
