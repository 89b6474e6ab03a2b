"""`__post_init__` fills a new field, also when a snapshot of the old version is restored."""

from dataclasses import dataclass

from txraft import Machine, command


@dataclass
class Sale:
    number: int
    first_number: int = 0

    def __post_init__(self) -> None:
        self.first_number = self.number


class Till(Machine):
    version = 2
    total: int
    receipts: dict[int, int]
    sales: list[Sale]

    @command
    def sell(self, number: int, amount: int) -> int:
        self.total += amount
        self.receipts[number] = self.total
        self.sales.append(Sale(number))
        return self.total
