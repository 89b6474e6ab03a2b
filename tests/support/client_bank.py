"""The typed machine of these tests."""

from __future__ import annotations

from txraft import Machine, command, query


class Bank(Machine):
    """One account."""

    total: int

    @command
    def deposit(self, account: str, amount: int) -> int:
        if amount < 0:
            raise ValueError("a deposit is not negative")
        self.total += amount
        return self.total

    @query
    def balance(self, account: str) -> int:
        return self.total
