"""pgbench's tables and statements, and the machine that has them. `pgbench.py` compares it with Postgres."""

from __future__ import annotations

from txraft import Machine, command, query
from txraft.parts import Database

TABLES = """
    CREATE TABLE branches (bid INTEGER PRIMARY KEY, balance INTEGER, filler TEXT);
    CREATE TABLE tellers (tid INTEGER PRIMARY KEY, bid INTEGER, balance INTEGER, filler TEXT);
    CREATE TABLE accounts (aid INTEGER PRIMARY KEY, bid INTEGER, balance INTEGER, filler TEXT);
    CREATE TABLE history (tid INTEGER, bid INTEGER, aid INTEGER, delta INTEGER, mtime TIMESTAMP, filler TEXT);
"""
ACCOUNT = "UPDATE accounts SET balance = balance + $1 WHERE aid = $2"
BALANCE = "SELECT balance FROM accounts WHERE aid = $1"
TELLER = "UPDATE tellers SET balance = balance + $1 WHERE tid = $2"
BRANCH = "UPDATE branches SET balance = balance + $1 WHERE bid = $2"
HISTORY = "INSERT INTO history (tid, bid, aid, delta, mtime) VALUES ($1, $2, $3, $4, CURRENT_TIMESTAMP)"
TOTALS = """
    SELECT count(*), coalesce(sum(delta), 0),
        (SELECT sum(balance) FROM accounts), (SELECT sum(balance) FROM tellers), (SELECT sum(balance) FROM branches)
    FROM history
"""


class Branches(Machine):
    db: Database = Database(TABLES)

    @command
    def fill(self, sql: str) -> None:
        self.db.execute(sql)

    @command
    def book(self, tid: int, bid: int, aid: int, delta: int) -> int:
        self.db.execute(ACCOUNT, (delta, aid))
        [(balance,)] = self.db.execute(BALANCE, (aid,))
        self.db.execute(TELLER, (delta, tid))
        self.db.execute(BRANCH, (delta, bid))
        self.db.execute(HISTORY, (tid, bid, aid, delta))
        return balance

    @query
    def balance(self, aid: int) -> int:
        [(balance,)] = self.db.execute(BALANCE, (aid,))
        return balance

    @query
    def totals(self) -> tuple[int, ...]:
        [row] = self.db.execute(TOTALS)
        return row
