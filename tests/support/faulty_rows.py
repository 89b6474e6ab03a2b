"""A machine with a `Database`, in which a test can cause a fault on one server."""

import os

from txraft import Machine, command, query
from txraft.parts import Database
from txraft.parts.database.pages import PAGE_BYTES

FILL = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?) INSERT INTO items (amount) SELECT ? FROM n"


class Stock(Machine):
    db: Database = Database("CREATE TABLE items (id INTEGER PRIMARY KEY, amount)")

    @command
    def add(self, count: int) -> None:
        self.db.execute(FILL, (count, 1))

    @command
    def cause(self, fault: str, pid: int) -> None:
        self.db.execute(FILL, (1, 1))
        if os.getpid() != pid:  # deterministic
            return
        store = vars(self.db)["txraft store"]
        if fault == "wrong sum":
            store.sums._tables["items"].change += 1
        elif fault == "wrong row":
            store.sums._set_hook(False)
            store.connection.own("UPDATE items SET amount = 2 WHERE id = 1")
            store.sums._set_hook(True)
        elif fault == "damaged file":
            pages = store.connection.pages
            pages.file.write(b"damage", pages.places[len(pages) // 2] * PAGE_BYTES + 100)
        else:
            assert fault == "other pages"
            self.db.execute("UPDATE items SET amount = zeroblob(900) WHERE id < 200")
            self.db.execute("UPDATE items SET amount = 1 WHERE id < 200")

    @query
    def unknown_sums(self) -> list[str]:
        return vars(self.db)["txraft store"].sums.unknown
