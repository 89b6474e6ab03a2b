"""Like `priced`, but it puts the newest receipt first."""

from tests.support.tills import host
from txraft import Machine, command, query


class Till(Machine):
    total: int
    receipts: dict[int, int]

    @command
    def sell(self, number: int, amount: int) -> int:
        if amount > int(host.SEEN.get("limit", 10_000)):
            raise ValueError(amount)
        self.total += amount * int(host.SEEN.get("price", 1))
        self.receipts = {number: self.total} | self.receipts
        return self.total

    @query
    def all_receipts(self) -> dict[int, int]:
        return self.receipts
