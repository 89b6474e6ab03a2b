"""Its migration turns the events of `fed` into texts."""

from tests.support.tills import fed, first
from txraft import command, migration
from txraft.parts import Feed


class Till(first.Till):
    version = 2
    sales: Feed[str] = Feed(max_events=50)

    @migration
    def from_version_1(self, old: fed.Till) -> None:
        self.total, self.receipts, self.closes = old.total, old.receipts, old.closes
        self.sales.migrate_from(old.sales, str)

    @command
    def sell(self, number: int, amount: int) -> int:
        self.sales.append(str(amount))
        return super().sell(number, amount)
