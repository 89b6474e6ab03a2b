"""Like `quoted`, but a sale returns only its number, so no result checksum shows a wrong price."""

from tests.support.tills.quoted import price_of
from txraft import Machine, command


class Till(Machine):
    receipts: dict[int, int]

    @command
    def sell(self, number: int, amount: int) -> int:
        self.receipts[number] = price_of(amount)
        return number
