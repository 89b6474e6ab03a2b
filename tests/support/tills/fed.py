"""It appends each sale's amount to a feed."""

from tests.support.tills import first
from txraft import command
from txraft.parts import Feed


class Till(first.Till):
    sales: Feed[int] = Feed(max_events=50)

    @command
    def sell(self, number: int, amount: int) -> int:
        self.sales.append(amount)
        return super().sell(number, amount)
