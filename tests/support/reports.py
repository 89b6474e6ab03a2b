"""A machine with queries that are too slow for a server's own thread."""

from txraft import Machine, command, query
from txraft.parts import Database

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
SLOW = f'SELECT count(*) AS "rows" FROM t WHERE ({ENDLESS.replace("FROM n)", "FROM n WHERE i < 1500000)")})'


class Reports(Machine):
    db: Database = Database("CREATE TABLE t (v)")

    @command
    def add(self) -> None:
        self.db.execute("INSERT INTO t VALUES (1)")

    @query
    def count(self) -> int:
        return self.db.execute("SELECT count(*) FROM t")[0][0]

    @query
    def report(self) -> int:
        return self.db.execute(SLOW)[0][0]

    @query
    def endless(self, name: int) -> None:
        self.db.execute(ENDLESS)
