"""Each receipt shows how its entry has treated extra log records."""

from txraft import Machine, command, query
from txraft.util.extra_records import extra_records


class Till(Machine):
    receipts: dict[int, int]

    @command
    def sell(self, number: int, amount: int) -> int:
        self.receipts[number] = extra_records.get().value
        return self.receipts[number]

    @query
    def all_receipts(self) -> dict[int, int]:
        return self.receipts
