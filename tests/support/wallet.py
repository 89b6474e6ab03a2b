"""A wallet as a new user writes it. The argument `bug` selects a line at which a command fails; 0 selects none."""

from datetime import timedelta

from txraft import Machine, command, query

LINES = {"transfer": 5, "pay": 7}
"""The number of places at which each command can have its bug."""


def line(number: int, bug: int) -> float:
    return 1 / (number - bug)


class Wallet(Machine):
    balances: dict[str, int]
    ledger: list[tuple[str, int]]
    refunds: list[tuple[str, int]]

    @command
    def transfer(self, source: str, target: str, amount: int, bug: int = 0) -> None:
        line(1, bug)
        self.balances[source] -= amount
        line(2, bug)
        self.ledger.append((source, -amount))
        line(3, bug)
        self.balances[target] += amount
        line(4, bug)
        self.ledger.append((target, amount))
        line(5, bug)

    @command
    def pay(self, source: str, target: str, amount: int, bug: int = 0) -> None:
        line(1, bug)
        self.deposit(target, amount, bug)
        line(4, bug)
        self.withdraw(source, amount, bug)
        line(7, bug)

    @command
    def deposit(self, account: str, amount: int, bug: int = 0) -> None:
        self.balances[account] = self.balances.get(account, 0) + amount
        line(2, bug)
        self.ledger.append((account, amount))
        line(3, bug)

    @command
    def withdraw(self, account: str, amount: int, bug: int = 0) -> None:
        if self.balances[account] < amount:
            raise ValueError("insufficient funds")
        self.balances[account] -= amount
        line(5, bug)
        self.ledger.append((account, -amount))
        line(6, bug)

    @command
    def refund_later(self, account: str, amount: int) -> None:
        self.refunds.append((account, amount))

    def wake_at(self) -> timedelta | None:
        return timedelta() if self.refunds else None

    def wake(self) -> None:
        while self.refunds:
            account, amount = self.refunds.pop(0)
            self.balances[account] += amount

    @query
    def books(self) -> dict[str, int]:
        return self.balances

    @query
    def history(self) -> list[tuple[str, int]]:
        return self.ledger
