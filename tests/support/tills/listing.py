"""It keeps a record of each sale. `unguarded` and `derived` are later versions of it."""

from dataclasses import dataclass

from txraft import Machine, command


@dataclass
class Sale:
    number: int


class Till(Machine):
    total: int
    receipts: dict[int, int]
    sales: list[Sale]

    @command
    def sell(self, number: int, amount: int) -> int:
        self.total += amount
        self.receipts[number] = self.total
        self.sales.append(Sale(number))
        return self.total
