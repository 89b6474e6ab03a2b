"""`mypy --strict` knows the arguments and results of typed machines."""

from __future__ import annotations

import os
import pathlib
import re
import subprocess
import sys

import pytest

from tests.support.processes import ROOT

CLIENT = """
from collections.abc import Callable
from typing import Concatenate, ParamSpec, TypeVar, assert_type

from bank import Bank
from txraft import Machine
from txraft.client import AsyncClient, DeferredClient, watch

P = ParamSpec("P")
R = TypeVar("R")


def call(method: Callable[Concatenate[Machine, P], R], *args: P.args, **kwargs: P.kwargs) -> R:
    raise NotImplementedError

"""
RIGHT = """
bank = Bank()
assert_type(bank.deposit("ann", 20), int)
assert_type(bank.balances, dict[str, int])
assert_type(bank.now.year, int)
assert_type(call(Bank.deposit, "ann", amount=20), int)
assert_type(call(Bank.balance, "ann"), int)


async def watch_all(client: AsyncClient[Bank], deferred_client: DeferredClient[Bank]) -> None:
    async for balance in client.watch(Bank.balance, "ann"):
        assert_type(balance, int)
    async for balance in deferred_client.watch(Bank.balance, account="ann"):
        assert_type(balance, int)
    for balance in watch(bank.balance, "ann"):
        assert_type(balance, int)
"""
WRONG = """
Bank().deposit("ann", "many")
text: str = Bank().deposit("ann", 20)
call(Bank.deposit, "ann")
call(Bank.deposit, "ann", "many")
call(Bank.balance, "ann").upper()
watch(Bank().balance, 5)
next(watch(Bank().balance, "ann")).upper()
"""

PARTS = """
from datetime import timedelta
from typing import Generic
from txraft import RaftService, command, helper, query, serve
from txraft.client import Remote, connect, idempotent, stale, within


class Queue(Machine, Generic[R]):
    @command
    def put(self, payload: R, urgent: bool = False) -> int:
        return 0

    @query
    def first(self) -> R | None:
        return None

    @helper
    async def peek(self) -> R | None:
        return await Remote.of(self).wait(lambda first: first is not None, self.first)


class Shop(Machine):
    mails: Queue[str] = Queue()


async def use(client: AsyncClient[Shop], deferred_client: DeferredClient[Shop], service: RaftService) -> None:
    Shop().elapsed += timedelta(1)
    with connect(Shop, "") as shop:
        assert_type(shop.mails.put("a"), int)
        assert_type(next(watch(shop.mails.first)), str | None)
        assert_type(await Remote.of(shop).call(shop.mails.put, "a"), int)
    assert_type(await client.call(Bank.deposit, "ann", amount=1), int)
    assert_type(await client.call(Shop.mails.put, "a", urgent=True), int)
    assert_type(await deferred_client.call(Shop.mails.first), str | None)
    assert_type(await anext(service.watch(Shop.mails.first)), str | None)
    assert_type(serve(Shop).call_blocking(Shop.mails.put, "a"), int)
    assert_type(await client.part(Shop.mails).peek(), str | None)
    assert_type(service.part(Bank), Bank)
    assert_type(await client.call(stale(Bank.balance, max_age=5), "ann"), int)
    assert_type(await service.call(stale(Shop.mails.first)), str | None)
    assert_type(stale(connect(Bank, "").balance, timedelta(1))("ann"), int)
    await client.call(stale(Bank.balance), 5)  # wrong
    assert_type(await client.call(within(stale(Bank.balance), 2), "ann"), int)
    assert_type(within(connect(Bank, "").balance, timedelta(1))("ann"), int)
    await client.call(within(Bank.balance, 2), 5)  # wrong
    assert_type(await client.call(idempotent(within(Shop.mails.put, 2), None), "a"), int)
    assert_type(idempotent(connect(Bank, "").deposit, "k")("ann", 1), int)
    await client.call(idempotent(Bank.deposit, "k"), "ann", "many")  # wrong
    connect(Shop, "").mails.put(5)  # wrong
    await client.call(Shop.mails.put, 5)  # wrong
    await client.call(Shop.mails.put)  # wrong
    await client.call(Bank.deposit, "ann", "many")  # wrong
    await client.part(Shop.mails).peek(1)  # wrong
"""


def errors(path: pathlib.Path, text: str) -> list[int]:
    """The lines of `text` in which mypy finds errors, counted from 1."""
    path.write_text(CLIENT + text)
    # Errors in txraft's own modules don't matter here. In stubs, the first option doesn't hide them.
    own = ["--follow-imports=silent", "--disable-error-code=type-arg"]
    strict = ["--strict", "--config-file=", f"--cache-dir={path.parent}"]
    command = [sys.executable, "-m", "mypy", *strict, *own, str(path)]
    environment = os.environ | {"MYPYPATH": f"{ROOT}{os.pathsep}{ROOT / 'examples' / 'bank'}"}
    found = subprocess.run(command, cwd=path.parent, env=environment, capture_output=True, text=True, check=False)
    assert found.stdout, found.stderr
    lines = [int(line) - CLIENT.count("\n") for line in re.findall(r"client\.py:(\d+): error", found.stdout)]
    assert len(lines) == found.stdout.count(": error"), found.stdout
    return lines


@pytest.mark.full
def test_mypy_accepts_right_calls_and_refuses_wrong_ones(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("mypy")
    assert errors(tmp_path / "client.py", RIGHT) == []
    assert errors(tmp_path / "client.py", WRONG) == [2, 3, 4, 5, 6, 7, 8]
    wrong = [number for number, line in enumerate(PARTS.splitlines(), 1) if line.endswith("# wrong")]
    assert sorted({*errors(tmp_path / "client.py", PARTS)}) == wrong
