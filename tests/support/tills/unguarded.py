"""A sale of more than 1 writes to a new field, a new attribute and a new part, whichever version is active."""

from dataclasses import dataclass

from txraft import Machine, command
from txraft.parts import Jobs


@dataclass
class Sale:
    number: int
    amount: int = 0
    place: int = 0


class Till(Machine):
    version = 2
    total: int
    receipts: dict[int, int]
    sales: list[Sale]
    large: int
    mails: Jobs[int]

    @command
    def sell(self, number: int, amount: int) -> int:
        self.total += amount
        self.receipts[number] = self.total
        self.sales.append(Sale(number))
        if amount > 1:
            self.large += 1
            self.sales[-1] = Sale(number, amount, self.large)
            self.mails.put(number)
        return self.total
