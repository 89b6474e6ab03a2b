"""
Tries a script before it becomes an entry, since an entry can't be interrupted.

The trial runs the entry's code on a draft of the pages. So it can be given up at any moment, and a forked child can run
it without writing to the server's file.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterator

import msgspec

from txraft.errors import DatabaseError, DatabaseFailed
from txraft.parts.database import doubts, schema, scripts
from txraft.parts.database.connection import Connection, Interrupted
from txraft.parts.database.engine import apsw
from txraft.parts.database.pages import Draft, new_file
from txraft.parts.database.store import Store
from txraft.parts.database.tokens import lower, shown, words
from txraft.typed.versions.scripts import Keys, Script, Step

_CHANGES = {"INSERT": "inserted", "UPDATE": "updated", "DELETE": "deleted"}
_TURN_KEYS_ON = ". Or begin with `PRAGMA foreign_keys=ON;`, before any BEGIN"
_SIDE_EFFECTS = {"trigger", "cascade", "set", "replace"}
"""Without these words, a schema has no trigger, no action of a foreign key, and no ON CONFLICT REPLACE."""


class Tried(msgspec.Struct, frozen=True):
    """
    The result of a trial.

    :ivar script: as it has run, with its `after`. This is what to propose.
    :ivar problem: why it has failed; empty if it hasn't.
    :ivar is_late: it was interrupted, so nothing else is known.
    :ivar removed: what the schema no longer has, such as `column orders.note`.
    :ivar is_count_complete: whether `changed` is known to have all rows, so that no `CountingTrial` would find more.
    :ivar tables: from a `CountingTrial`, such as `{"orders": {"deleted": 700}}`.
    :ivar skipped: from a `CountingTrial`: the line and the text of each statement that has run without foreign keys,
        and the tables that its cascades would have changed.
    """

    script: Script
    changed: int = 0
    seconds: float = 0.0
    problem: str = ""
    is_late: bool = False
    removed: list[str] = []
    is_count_complete: bool = False
    tables: dict[str, dict[str, int]] = {}
    skipped: list[tuple[int, str, list[str]]] = []


class Trial(Store):
    """A store for one trial. Its failure doesn't stop the server. The limits are processor time and real time."""

    def __init__(self, store: Store, limit_s: float, wall_s: float = math.inf) -> None:
        super().__init__(store._part)
        self.directory, self._max_bytes, self._view = store.directory, store.max_bytes, store.freeze().pages
        self._limit_s, self._wall_at = limit_s, time.monotonic() + wall_s
        self._started_s, self._was_late = time.thread_time(), False
        self._ran: list[Step] = []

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
            ran = msgspec.structs.replace(script, statements=self._ran, after=after)
            return Tried(ran, changed, seconds, problem, removed=removed, is_count_complete=self._is_plain(script))
        except DatabaseError as error:
            advice = _TURN_KEYS_ON * (str(error).endswith(scripts.KEYS_ARE_OFF) and not script.sets_keys)
            return Tried(script, problem=f"{error}{advice}", is_late=self._was_late)
        except DatabaseFailed as error:
            # The rest of the text is for a server that stops.
            return Tried(script, problem=f"in the trial, {str(error).partition('. ')[0]}", is_late=self._was_late)
        finally:
            self.close()
            del self._view

    def _is_plain(self, script: Script) -> bool:
        """Return whether a script changes only rows, and no trigger, foreign key or REPLACE can change other ones."""
        if script.before or any("replace" in words(str(sql)) for _, sql in script.statements):
            return False
        return _SIDE_EFFECTS.isdisjoint(words(schema.text_of(self.connection)))

    def _schema(self) -> tuple[str, dict[str, str]]:
        """Return the schema, and the names of its objects and stored columns. A column's value is its table."""
        names = dict.fromkeys(schema.objects(self.connection), "")
        for table in schema.tables(self.connection):
            names |= {lower(f"column {table.name}.{each}"): lower(f"table {table.name}") for each in table.stored}
        return schema.text_of(self.connection), names

    def _is_late(self) -> bool:
        self._was_late = time.thread_time() - self._started_s > self._limit_s or time.monotonic() > self._wall_at
        return self._was_late

    def _steps(self, connection: Connection, script: Script) -> Iterator[Step]:
        """Yield the script's steps. Turn foreign keys off for a DROP TABLE, so that the rows that refer to it stay."""
        keys = Keys.OFF if script.before else Keys.ON
        for line, sql in script.statements:
            steps = [(line, sql)]
            if isinstance(sql, Keys):
                keys = sql
            elif keys is Keys.OFF:
                # That a DROP TABLE doesn't cascade is only worth a note if the script has turned the keys on.
                if not scripts.changes_schema(steps):
                    self._before_unenforced(connection, line, sql)
            elif words(sql)[:2] == ["drop", "table"] and _needs_keys_off(connection, sql):
                self._before_unenforced(connection, line, sql)
                steps = [(line, Keys.OFF), (line, sql), (line, keys)]
            self._ran += steps
            yield from steps

    def _before_unenforced(self, connection: Connection, line: int, sql: str) -> None:
        """Let a `CountingTrial` look at a statement that will run without foreign keys."""


class CountingTrial(Trial):
    """
    Counts all changed rows, also those of triggers, foreign keys and REPLACE, and finds the cascades that are skipped.

    That takes longer than the entry. The entry can't count them itself: replays must give its outcome as it was, and
    SQLite runs some statements in another way while it has a hook.
    """

    def run(self, script: Script) -> Tried:
        self._tables = defaultdict[str, Counter[str]](Counter)
        self._skipped: list[tuple[int, str, list[str]]] = []
        tried = super().run(script)
        return msgspec.structs.replace(tried, tables=dict(sorted(self._tables.items())), skipped=self._skipped)

    def _steps(self, connection: Connection, script: Script) -> Iterator[Step]:
        for step in super()._steps(connection, script):
            connection.raw.preupdate_hook(self._count)
            yield step

    def _before_unenforced(self, connection: Connection, line: int, sql: str) -> None:
        # Otherwise, a key without a cascade could end the probe. The next `Keys` resets this.
        connection.own("PRAGMA defer_foreign_keys=ON")
        if tables := _cascades(connection, sql):
            self._skipped.append((line, shown(sql), tables))

    def _count(self, change: apsw.PreUpdate) -> None:
        self._tables[change.table_name][_CHANGES[change.op]] += 1


def _needs_keys_off(connection: Connection, drop: str) -> bool:
    """Return whether to turn foreign keys off for a DROP TABLE. That fails the script if a deferred key is broken."""
    if not connection.has_broken_keys:
        return True
    would_cascade = bool(_cascades(connection, drop))
    connection.enforce_keys(True)
    return would_cascade


def _cascades(connection: Connection, sql: str) -> list[str]:
    """Return the tables in which a statement changes more rows if foreign keys are on. Leave the keys off."""
    if _subprograms(connection, sql, True) <= _subprograms(connection, sql, False):
        return []
    return sorted(_side_effects(connection, sql, True) - _side_effects(connection, sql, False))


def _subprograms(connection: Connection, sql: str, are_keys_on: bool) -> int:
    """Return how many triggers and actions of foreign keys a statement may call. 0 if it is invalid."""
    connection.enforce_keys(are_keys_on)
    with _probing():
        connection.check(sql, ())
        return sum(row[1] == "Program" for row in connection.run(f"EXPLAIN {sql}", ()))
    return 0


@contextlib.contextmanager
def _probing() -> Iterator[None]:
    """Ignore a failure in the body. A statement may fail only with foreign keys on, as for SET NULL in NOT NULL."""
    try:
        yield
    except Interrupted:
        raise
    except DatabaseError:
        pass


def _side_effects(connection: Connection, sql: str, are_keys_on: bool) -> Counter[str]:
    """Run a statement, and undo it. Return how many rows its subprograms have changed, by table."""
    tables, rowid = Counter[str](), connection.raw.last_insert_rowid()
    connection.enforce_keys(are_keys_on)
    connection.raw.preupdate_hook(lambda change: tables.update([change.table_name]) if change.depth else None)
    connection.own("SAVEPOINT probe")
    with _probing():
        connection.run(sql, ())
    connection.own("ROLLBACK TO probe; RELEASE probe")
    connection.raw.preupdate_hook(None)
    connection.raw.set_last_insert_rowid(rowid)
    return tables
