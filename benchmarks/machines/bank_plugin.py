"""
The bank of `examples/bank` as a plugin, for `compare.py`. `calls.py` starts its servers.

The line `deposit ACCOUNT AMOUNT` returns the balance as a Redis integer, which `load.py` can parse. The line
`loop OPERATIONS IN_FLIGHT` makes deposits inside the server, and returns the fields of a `Result` as JSON. `CALLS`
has the verbs that can replace `loop`.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from msgspec.msgpack import decode, encode
from twisted.internet.defer import Deferred, gatherResults
from zope.interface import implementer

from txraft.frontend import Host, LineConnection, Plugin
from txraft.frontend.options import PORT, Key
from txraft.interfaces import IStateMachine


@implementer(IStateMachine)
class Bank:
    def __init__(self) -> None:
        self.balances: dict[str, int] = {}

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> list[int]:
        return [self.deposit(*decode(command)) for command in commands]

    def deposit(self, account: str, amount: int) -> int:
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    def query(self, request: bytes) -> int:
        return self.balances.get(request.decode(), 0)

    def snapshot(self) -> list[bytes]:
        return [encode(self.balances)]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.balances = decode(b"".join(chunks))


def deposit_for(number: int) -> bytes:
    return encode((f"account{number % 1000}", 20))


CALLS: dict[bytes, Callable[[Host, int], Deferred[Any]]] = {
    b"loop": lambda host, number: host.propose(deposit_for(number)),
    b"timeout": lambda host, number: host.propose(deposit_for(number), timeout=30),
    b"key": lambda host, number: host.propose(deposit_for(number), key=os.urandom(16).hex()),
    b"open": lambda host, number: host.propose(encode((f"account{number}", 0))),
    b"reads": lambda host, number: host.read(b"account%d" % (number % 1000)),
    b"stale": lambda host, number: host.read(b"account%d" % (number % 1000), stale=True),
}


class BankConnection(LineConnection):
    async def answer(self, line: bytes) -> bytes:
        verb, first, second = line.split()
        if verb in CALLS:
            return await self._closed_loop(CALLS[verb], int(first), int(second))
        return b":%d" % await self.propose(encode((first.decode(), int(second))))

    async def _closed_loop(self, call: Callable[[Host, int], Deferred[Any]], operations: int, in_flight: int) -> bytes:
        latencies: list[float] = []
        numbers = iter(range(operations))

        async def deposit() -> None:
            for number in numbers:
                asked = time.perf_counter()
                await call(self.host, number)
                latencies.append(time.perf_counter() - asked)

        began = time.perf_counter()
        await gatherResults([Deferred.fromCoroutine(deposit()) for _ in range(in_flight)])
        return json.dumps([len(latencies), time.perf_counter() - began, sorted(latencies)]).encode()


class BankPlugin(Plugin):
    name, description = "bank", "Accounts that clients pay money into."
    keys = {"bank_port": Key(PORT, "8900", "Port for the bank's clients.")}

    def build(self, options: Mapping[str, str]) -> Bank:
        return Bank()

    def front_end(self, host: Host, machine: Bank, options: Mapping[str, str]) -> None:
        host.listen(BankConnection, port=int(options["bank_port"]))


class UnprotectedPlugin(BankPlugin):
    protected = False


plugin, unprotected = BankPlugin(), UnprotectedPlugin()
