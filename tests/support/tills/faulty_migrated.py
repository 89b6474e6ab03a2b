"""Its migration doubles the total, and reverses the orders."""

from tests.support.tills import faulty_edited
from txraft import migration


class Till(faulty_edited.Till):
    version = 2

    @migration
    def from_version_1(self, old: faulty_edited.Till) -> None:
        self.journal, self.total, self.orders, self.newest = old.journal, old.total, old.orders, old.newest
        self.convert()

    def convert(self) -> None:
        self.journal.append(("convert", (), self.now, self.elapsed))
        self.total, self.orders = 2 * self.total, dict(reversed(self.orders.items()))
