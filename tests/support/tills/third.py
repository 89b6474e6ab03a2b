"""It counts at most 3000, and has the same version."""

from datetime import timedelta

from txraft import Machine, command, query


class Till(Machine):
    total: int
    receipts: dict[int, int]
    closes: timedelta | None

    @command
    def sell(self, number: int, amount: int) -> int:
        self.total += min(amount, 3000)
        self.receipts[number] = self.total
        if amount == 7 and self.closes is None:
            self.closes = self.elapsed + timedelta(seconds=1)
        return self.total

    @query
    def all_receipts(self) -> dict[int, int]:
        return self.receipts

    def wake_at(self) -> timedelta | None:
        return self.closes

    def wake(self) -> None:
        self.total, self.closes = self.total + 1, None
