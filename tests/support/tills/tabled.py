"""A till with a `Database`."""

from txraft import Machine, command
from txraft.parts import Database


class Till(Machine):
    db: Database = Database("CREATE TABLE sales (number, amount)")

    @command
    def sell(self, number: int, amount: int) -> int:
        self.db.execute("INSERT INTO sales (number, amount) VALUES (?, ?)", (number, amount))
        return self.db.execute("SELECT sum(amount) FROM sales")[0][0]
