"""A till that books each sale in a `Database`, at its host's price. Clients don't see that price."""

from tests.support.tills import host
from txraft import Machine, command
from txraft.parts import Database

PURGE = 0
"""A sale of this amount also adds and deletes `PURGED_ROWS` rows."""
PURGED_ROWS = 100


class Till(Machine):
    db: Database = Database("CREATE TABLE sales (number, amount, total)")
    total: int

    @command
    def sell(self, number: int, amount: int) -> int:
        if amount == PURGE:
            self.db.execute("INSERT INTO sales VALUES " + ", ".join(["(NULL, 0, 0)"] * PURGED_ROWS))
            self.db.execute("DELETE FROM sales WHERE number IS NULL")
        self.total += amount
        price = int(host.SEEN.get("price", 1))
        self.db.execute("INSERT INTO sales VALUES (?, ?, ?)", (number, amount * price, self.total))
        return self.total

    @property
    def receipts(self) -> dict[int, int]:
        return dict(map(tuple, self.db.execute("SELECT number, total FROM sales")))
