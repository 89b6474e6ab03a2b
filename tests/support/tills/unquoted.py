"""Like `quoted`, but a sale returns nothing."""

from tests.support.tills.quoted import price_of
from txraft import Machine, command


class Till(Machine):
    receipts: dict[int, int]

    @command
    def sell(self, number: int, amount: int) -> None:
        self.receipts[number] = price_of(amount)
