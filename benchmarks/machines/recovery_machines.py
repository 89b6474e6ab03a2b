"""The README's bank as a `Database` and as a plugin with digests, for `recovery/measure.py`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec
from zope.interface import implementer

from txraft import Machine, command, query
from txraft.frontend import Host, LineConnection, Plugin
from txraft.interfaces import IComparedMachine, IStateMachine
from txraft.parts import Database


class SqlBank(Machine):
    db: Database = Database("""
        CREATE TABLE accounts (name TEXT PRIMARY KEY, balance INTEGER NOT NULL);
        CREATE TABLE deposits (id INTEGER PRIMARY KEY, account TEXT NOT NULL, amount INTEGER NOT NULL);
    """)

    @command
    def deposit(self, account: str, amount: int) -> int:
        self.db.execute("INSERT INTO deposits VALUES (NULL, ?, ?)", (account, amount))
        self.db.execute(
            "INSERT INTO accounts VALUES (?1, ?2) ON CONFLICT DO UPDATE SET balance = balance + ?2", (account, amount)
        )
        [(balance,)] = self.db.execute("SELECT balance FROM accounts WHERE name = ?", (account,))
        return balance

    @query
    def balance(self, account: str) -> int:
        rows = self.db.execute("SELECT balance FROM accounts WHERE name = ?", (account,))
        return rows[0][0] if rows else 0


@implementer(IStateMachine, IComparedMachine)
class Accounts:
    """A command is the name of an account, and adds 1 to its balance."""

    digest_method = "1"

    def __init__(self) -> None:
        self.balances: dict[bytes, int] = {}

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> list[int]:
        return [self.deposit(account) for account in commands]

    def deposit(self, account: bytes) -> int:
        self.balances[account] = self.balances.get(account, 0) + 1
        return self.balances[account]

    def query(self, request: bytes) -> int:
        return self.balances.get(request, 0)

    def snapshot(self) -> list[bytes]:
        return [msgspec.msgpack.encode(self.balances)]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.balances = msgspec.msgpack.decode(b"".join(chunks))

    def digest(self, progress: Callable[[int], None]) -> dict[str, bytes]:
        return {"balances": b"".join(self.snapshot())}


class AccountsConnection(LineConnection):
    """Takes `incr NAME` and `get NAME`, like the key-value store."""

    async def answer(self, line: bytes) -> bytes:
        verb, _, account = line.partition(b" ")
        return b"%d" % await (self.propose(account) if verb == b"incr" else self.read(account))


class AccountsPlugin(Plugin):
    name, description = "accounts", "Balances by name."

    def build(self, options: Mapping[str, str]) -> Accounts:
        return Accounts()

    def front_end(self, host: Host, machine: Accounts, options: Mapping[str, str]) -> None:
        host.listen(AccountsConnection, "127.0.0.1", int(options["accounts_port"]))


plugin = AccountsPlugin()
