"""The class that wrote `stopped` and the first part of `deployed` with release 0.4. Never change it."""

from dataclasses import dataclass

from txraft import Machine, command, query


@dataclass
class Deposit:
    amount: int


class Purse(Machine):
    deposits: list[Deposit]

    @command
    def deposit(self, amount: int) -> int:
        self.deposits.append(Deposit(amount))
        return len(self.deposits)

    @query
    def contents(self) -> list[str]:
        return [*map(repr, self.deposits)]
