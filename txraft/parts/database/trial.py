"""
Tries a script before it becomes an entry, since an entry can't be interrupted.

The trial runs the entry's code on a draft of the pages. So it can be given up at any moment, and a forked child can run
it without writing to the server's file.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict

import msgspec

from txraft.errors import DatabaseError, DatabaseFailed, InvalidStatement
from txraft.parts.database import doubts, schema, scripts
from txraft.parts.database.connection import Connection
from txraft.parts.database.engine import apsw
from txraft.parts.database.pages import Draft, new_file
from txraft.parts.database.store import Store
from txraft.parts.database.tokens import lower, shown
from txraft.typed.versions.scripts import Keys, Script

_CHANGES = {"INSERT": "inserted", "UPDATE": "updated", "DELETE": "deleted"}


class Tried(msgspec.Struct, frozen=True):
    """
    The result of a trial.

    :ivar script: with its `after`.
    :ivar problem: why it has failed; empty if it hasn't.
    :ivar is_late: it was interrupted, so nothing else is known.
    :ivar removed: what the schema no longer has, such as `column orders.note`.
    :ivar tables: from a `CountingTrial`, such as `{"orders": {"deleted": 700}}`.
    """

    script: Script
    changed: int = 0
    seconds: float = 0.0
    problem: str = ""
    is_late: bool = False
    removed: list[str] = []
    tables: dict[str, dict[str, int]] = {}


class Trial(Store):
    """A store for one trial. Its failure doesn't stop the server. The limits are processor time and real time."""

    def __init__(self, store: Store, limit_s: float, wall_s: float = math.inf) -> None:
        super().__init__(store._part)
        self.directory, self._max_bytes, self._view = store.directory, store.max_bytes, store.freeze()
        self._limit_s, self._wall_at = limit_s, time.monotonic() + wall_s
        self._started_s, self._was_late = time.thread_time(), False

    def run(self, script: Script) -> Tried:
        """Try the script, and close this store."""
        try:
            self.install(Draft(self._view, new_file(self.directory)))
            before, had = self._schema() if script.before else ("", {})
            changed = self.run_script(script)
            after, has = self._schema() if script.before else ("", {})
            removed = [name for name, table in had.items() if name not in has and (not table or table in has)]
            problem = min({*doubts.about(after)} - {*doubts.about(before)}, default="")
            seconds = time.thread_time() - self._started_s
            return Tried(msgspec.structs.replace(script, after=after), changed, seconds, problem, removed=removed)
        except DatabaseError as error:
            return Tried(script, problem=str(error), is_late=self._was_late)
        except DatabaseFailed as error:
            # The rest of the text is for a server that stops.
            return Tried(script, problem=f"in the trial, {str(error).partition('. ')[0]}", is_late=self._was_late)
        finally:
            self.close()
            del self._view

    def _schema(self) -> tuple[str, dict[str, str]]:
        """Return the schema, and the names of its objects and stored columns. A column's value is its table."""
        names = dict.fromkeys(schema.objects(self.connection), "")
        for table in schema.tables(self.connection):
            names |= {lower(f"column {table.name}.{each}"): lower(f"table {table.name}") for each in table.stored}
        return schema.text_of(self.connection), names

    def _is_late(self) -> bool:
        self._was_late = time.thread_time() - self._started_s > self._limit_s or time.monotonic() > self._wall_at
        return self._was_late

    def _inspect(self, connection: Connection, sql: str, keys: Keys | None) -> None:
        """Refuse the two cases in which the setting of foreign keys would silently damage the rows that refer."""
        if keys is None and not scripts.changes_schema([(0, sql)]):
            connection.own("PRAGMA defer_foreign_keys=ON")
            if tables := _cascades(connection, sql):
                raise InvalidStatement(
                    f"`{shown(sql)}` wouldn't reach {tables} in a script that changes the schema. For ON DELETE and ON "
                    "UPDATE, begin with `PRAGMA foreign_keys=ON;`, before any BEGIN. To keep these rows, write OFF"
                )
        elif keys and lower(sql[:4]) == "drop":
            if tables := _cascades(connection, sql):
                raise InvalidStatement(
                    f"with foreign keys on, `{shown(sql)}` would delete or change rows of {tables}. To keep them, put "
                    "`PRAGMA foreign_keys=OFF;` before it, and before any BEGIN. Otherwise, DELETE the rows first"
                )
            connection.enforce_keys(True)


class CountingTrial(Trial):
    """Counts all changed rows, also those of triggers, foreign keys and REPLACE. That takes longer than the entry."""

    def run(self, script: Script) -> Tried:
        self._tables = defaultdict[str, Counter[str]](Counter)
        return msgspec.structs.replace(super().run(script), tables=dict(sorted(self._tables.items())))

    def _inspect(self, connection: Connection, sql: str, keys: Keys | None) -> None:
        connection.raw.preupdate_hook(self._count)

    def _count(self, change: apsw.PreUpdate) -> None:
        self._tables[change.table_name][_CHANGES[change.op]] += 1


def _cascades(connection: Connection, sql: str) -> str:
    """Return the tables in which a statement changes more rows if foreign keys are on. Leave the keys off."""
    connection.check(sql, ())
    if _subprograms(connection, sql, True) <= _subprograms(connection, sql, False):
        return ""
    return ", ".join(sorted(_side_effects(connection, sql, True) - _side_effects(connection, sql, False)))


def _subprograms(connection: Connection, sql: str, are_keys_on: bool) -> int:
    """Return how many triggers and actions of foreign keys a statement may call."""
    connection.enforce_keys(are_keys_on)
    try:
        return sum(row[1] == "Program" for row in connection.run(f"EXPLAIN {sql}", ()))
    except DatabaseError:
        # While a script replaces a table, a foreign key may refer to nothing.
        return 0


def _side_effects(connection: Connection, sql: str, are_keys_on: bool) -> Counter[str]:
    """Run a statement, and undo it. Return how many rows its subprograms have changed, by table."""
    tables, rowid = Counter[str](), connection.raw.last_insert_rowid()
    connection.enforce_keys(are_keys_on)
    connection.raw.preupdate_hook(lambda change: tables.update([change.table_name]) if change.depth else None)
    connection.own("SAVEPOINT probe")
    connection.run(sql, ())
    connection.own("ROLLBACK TO probe; RELEASE probe")
    connection.raw.preupdate_hook(None)
    connection.raw.set_last_insert_rowid(rowid)
    return tables
