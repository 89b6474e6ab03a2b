"""Accounts that clients pay money into; an example of a typed class."""

from txraft import Machine, command, query


class Bank(Machine):
    balances: dict[str, int]

    @command
    def deposit(self, account: str, amount: int) -> int:
        if amount < 0:
            raise ValueError("a deposit is not negative")
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @query
    def balance(self, account: str) -> int:
        return self.balances.get(account, 0)
