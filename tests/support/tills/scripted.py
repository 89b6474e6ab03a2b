"""The till of `tabled` after a script. It fails at the tables from before."""

from txraft import Machine, command
from txraft.parts import Database


class Till(Machine):
    db: Database = Database("CREATE TABLE sales (number, amount, note CHECK (note != 0))")

    @command
    def sell(self, number: int, amount: int) -> int:
        self.db.execute("INSERT INTO sales VALUES (?, ?, 1)", (number, amount))
        return self.db.execute("SELECT sum(amount) FROM sales")[0][0]
