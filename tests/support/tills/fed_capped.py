"""Like `fed`, but it counts at most 1000."""

from tests.support.tills import first
from txraft import command
from txraft.parts import Feed


class Till(first.Till):
    sales: Feed[int] = Feed(max_events=50)

    @command
    def sell(self, number: int, amount: int) -> int:
        self.sales.append(min(amount, 1000))
        return super().sell(number, min(amount, 1000))
