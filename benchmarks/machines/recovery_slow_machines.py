"""
Banks whose deposits take 10 ms, for the events of `recovery/measure.py`.

A deposit sleeps, so that several busy clusters fit on a host with two cores.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass

from recovery_machines import Accounts, AccountsPlugin

from txraft import Machine, command, query
from txraft.parts import Database

COMMAND_S = 0.010


def spend_time() -> None:
    # Unlike a constant, the environment can differ between servers that have the same code.
    time.sleep(COMMAND_S * float(os.environ.get("SLOWDOWN", "1")))


@dataclass
class Record:
    name: str
    balance: int
    is_open: bool


class SlowBank(Machine):
    balances: dict[str, int]
    records: dict[int, Record]

    @command
    def fill(self, first: int, stop: int) -> None:
        """Enlarge the state by one record for each number."""
        self.records.update({number: Record(f"account {number}", 0, True) for number in range(first, stop)})

    @command
    def deposit(self, account: str, amount: int) -> int:
        spend_time()
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @query
    def balance(self, account: str) -> int:
        return self.balances.get(account, 0)


class SlowSqlBank(Machine):
    db: Database = Database("""
        CREATE TABLE accounts (name TEXT PRIMARY KEY, balance INTEGER NOT NULL);
        CREATE TABLE documents (id INTEGER PRIMARY KEY, content BLOB NOT NULL);
    """)

    @command
    def fill(self, first: int, stop: int) -> None:
        """Enlarge the state by 1 MiB for each number, in rows that each fill a page of 4 KiB."""
        for number in range(256 * first, 256 * stop):
            self.db.execute("INSERT INTO documents VALUES (?, ?)", (number, self.random.randbytes(4050)))

    @command
    def deposit(self, account: str, amount: int) -> int:
        spend_time()
        self.db.execute(
            "INSERT INTO accounts VALUES (?1, ?2) ON CONFLICT DO UPDATE SET balance = balance + ?2", (account, amount)
        )
        return self.balance(account)

    @query
    def balance(self, account: str) -> int:
        rows = self.db.execute("SELECT balance FROM accounts WHERE name = ?", (account,))
        return rows[0][0] if rows else 0


class SlowAccounts(Accounts):
    def deposit(self, account: bytes) -> int:
        spend_time()
        return super().deposit(account)


class SlowPlugin(AccountsPlugin):
    def build(self, options: Mapping[str, str]) -> SlowAccounts:
        return SlowAccounts()


plugin = SlowPlugin()
