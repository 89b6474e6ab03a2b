"""A class that issues login tokens. Real servers get this file as their `bank.py`."""

from datetime import datetime, timedelta

from txraft import Machine, command, query
from txraft.parts import Database

SLOW_CLOCK = """
WITH RECURSIVE counted(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM counted WHERE n < 3000000)
SELECT max(n), datetime('now') FROM counted
"""


class Logins(Machine):
    db: Database = Database("CREATE TABLE logins (token TEXT, expires REAL, at TEXT DEFAULT CURRENT_TIMESTAMP)")

    @command
    def log_in(self, seconds: float) -> str:
        token, expires = self.random.randbytes(16).hex(), self.now.timestamp() + seconds
        self.db.execute("INSERT INTO logins (token, expires) VALUES (?, ?)", (token, expires))
        return token

    @query
    def is_valid(self, token: str) -> bool:
        return bool(self.db.execute("SELECT 1 FROM logins WHERE token = ? AND expires > ?", (token, self.stamp())))

    @query
    def tokens(self) -> list[str]:
        return [token for (token,) in self.db.execute("SELECT token FROM logins ORDER BY rowid")]

    @query
    def stamp(self) -> float:
        return self.now.timestamp()

    @query
    def slow_clocks(self) -> tuple[str, datetime, timedelta]:
        return self.db.execute(SLOW_CLOCK)[0][1], self.now, self.elapsed

    @query
    def draw(self) -> str:
        return self.random.randbytes(16).hex()
