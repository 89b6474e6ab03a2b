"""The first code with a further query, so it has a higher version."""

from tests.support.tills import first
from txraft import query


class Till(first.Till):
    version = 2

    @query
    def sum(self) -> int:
        return self.total

    @query
    def all_receipts(self) -> dict[int, int]:
        """Only this code has a docstring here."""
        return self.receipts
