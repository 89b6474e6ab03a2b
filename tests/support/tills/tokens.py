"""A till that issues tokens, and shows its clocks and its random numbers."""

import copy
from datetime import datetime, timedelta

from txraft import Machine, command, on_leader, query
from txraft.parts import Database

SEEN = {}
"""The clocks that each method without a caller has seen last."""


class Desk(Machine):
    @query
    def clocks(self) -> tuple[datetime, timedelta]:
        return self.now, self.elapsed


class Till(Machine):
    total: int
    tokens: tuple[tuple[str, datetime], ...]
    alarm: timedelta | None
    drawn_at_alarm: str
    desk: Desk
    db: Database = Database("CREATE TABLE logins (at TEXT DEFAULT CURRENT_TIMESTAMP)")

    @command
    def sell(self, number: int, amount: int) -> int:
        self.total += amount
        return self.total

    @command
    def issue(self) -> str:
        token = self.draw()
        self.renew(token)
        self.db.execute("INSERT INTO logins DEFAULT VALUES")
        return token

    @command
    def renew(self, token: str) -> None:
        self.tokens += ((token, self.now + timedelta(seconds=5)),)

    @command
    def set_alarm(self, seconds: int) -> None:
        self.alarm = self.elapsed + timedelta(seconds=seconds)

    @query
    def is_valid(self, token: str) -> bool:
        return self.now < dict(self.tokens)[token]

    @query
    def clocks(self) -> tuple[datetime, timedelta]:
        return self.now, self.elapsed

    @command
    def logged_elapsed(self) -> timedelta:
        return self.elapsed

    @query
    def clocks_of_a_copy(self) -> tuple[datetime, timedelta]:
        return copy.copy(self).clocks()

    @query
    def draw(self) -> str:
        return self.random.randbytes(16).hex()

    @query
    def select(self, sql: str) -> int | str:
        return self.db.execute(sql)[0][0]

    def metrics(self):
        return {"elapsed": self.elapsed.total_seconds()}

    def wake_at(self) -> timedelta | None:
        SEEN["wake_at"] = self.now, self.elapsed  # deterministic
        return self.alarm

    def wake(self) -> None:
        self.drawn_at_alarm, self.alarm = self.draw(), None

    @command
    def idle(self) -> None:
        pass

    @on_leader(idle)
    def plan(self) -> None:
        SEEN["plan"] = self.now, self.elapsed  # deterministic
        SEEN["drawn by plan"] = self.draw()  # deterministic
