"""It counts at most 3000, in another attribute."""

from datetime import timedelta

from tests.support.tills import first
from txraft import Machine, command, migration, query


class Till(Machine):
    version = 2
    takings: int
    receipts: dict[int, int]
    closes: timedelta | None

    @command
    def sell(self, number: int, amount: int) -> int:
        self.takings += min(amount, 3000)
        self.receipts[number] = self.takings
        if amount == 7 and self.closes is None:
            self.closes = self.elapsed + timedelta(seconds=1)
        return self.takings

    @query
    def all_receipts(self) -> dict[int, int]:
        return self.receipts

    def wake_at(self) -> timedelta | None:
        return self.closes

    def wake(self) -> None:
        self.takings, self.closes = self.takings + 1, None

    @migration
    def from_version_1(self, old: first.Till) -> None:
        self.takings = old.total
