"""The second active code of `deployed`. It has a limit, and writes to its additions unguarded. Never change it."""

from dataclasses import dataclass

from txraft import Machine, command, query
from txraft.parts import Jobs


@dataclass
class Deposit:
    amount: int
    number: int = 0
    receipt: int = 0


class Purse(Machine):
    version = 2
    deposits: list[Deposit]
    count: int
    receipts: Jobs[int]

    @command
    def deposit(self, amount: int) -> int:
        if amount > 1000:
            raise ValueError("too much")
        self.count += 1
        # So the state shows whether the earlier writes were dropped.
        self.deposits.append(Deposit(amount, self.count, self.receipts.put(amount)))
        return len(self.deposits)

    @query
    def contents(self) -> list[str]:
        return [*map(repr, [*self.deposits, self.count, *((job.id, job.payload) for job in self.receipts.listing())])]
