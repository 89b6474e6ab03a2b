"""
Dry-runs an operator's script before it is proposed, since applying an entry can't be interrupted.

The dry run, or *trial*, runs the same code as the entry, but on a `Draft` overlay of the pages. So it can be abandoned
at any moment, and a forked child can run it without writing to the server's file.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterator

import msgspec

from txraft.errors import DatabaseError, DatabaseFailed
from txraft.formats.sentences import KEYS_ARE_OFF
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
"""A schema with none of these keywords has no triggers, no foreign key actions, and no ON CONFLICT REPLACE."""


class Tried(msgspec.Struct, frozen=True):
    """
    The result of a script's dry run.

    :ivar script: the script as it was run, with `after` filled in. This is the script to propose.
    :ivar problem: the reason for the failure; empty on success.
    :ivar is_late: whether the run was interrupted by its time limit, in which case nothing else is known.
    :ivar removed: the objects and columns that the script removed, such as `column orders.note`.
    :ivar is_count_complete: whether `changed` is known to count all changed rows, so that a `CountingTrial` wouldn't
        find more.
    :ivar tables: from a `CountingTrial`: the changed rows by table and operation, such as
        `{"orders": {"deleted": 700}}`.
    :ivar skipped: from a `CountingTrial`: the line and the text of each statement that ran with foreign keys off, and
        the tables that its cascades would have changed.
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
    """
    A throwaway store for one dry run of a script. Its failure doesn't stop the server.

    `limit_s` limits the CPU time, and `wall_s` the wall-clock time.
    """

    def __init__(self, store: Store, limit_s: float, wall_s: float = math.inf) -> None:
        super().__init__(store._part)
        self.directory, self._max_bytes, self._view = store.directory, store.max_bytes, store.freeze().pages
        self._limit_s, self._wall_at = limit_s, time.monotonic() + wall_s
        self._started_s, self._was_late = time.thread_time(), False
        self._ran: list[Step] = []

    def run(self, script: Script) -> Tried:
        """Dry-run the script, and then close this store."""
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
            advice = _TURN_KEYS_ON * (str(error).endswith(KEYS_ARE_OFF) and not script.sets_keys)
            return Tried(script, problem=f"{error}{advice}", is_late=self._was_late)
        except DatabaseFailed as error:
            return Tried(script, problem=f"in the trial, {error.problem}", is_late=self._was_late)
        finally:
            self.close()
            del self._view

    def _is_plain(self, script: Script) -> bool:
        """
        Return whether a script has no DDL, and no trigger, foreign key action or REPLACE can change additional rows.
        """
        if script.before or any("replace" in words(str(sql)) for _, sql in script.statements):
            return False
        return _SIDE_EFFECTS.isdisjoint(words(schema.text_of(self.connection)))

    def _schema(self) -> tuple[str, dict[str, str]]:
        """
        Return the schema text, and a dict of object and stored column names. A column maps to its table, others to "".
        """
        names = dict.fromkeys(schema.objects(self.connection), "")
        for table in schema.tables(self.connection):
            names |= {lower(f"column {table.name}.{each}"): lower(f"table {table.name}") for each in table.stored}
        return schema.text_of(self.connection), names

    def _is_late(self) -> bool:
        self._was_late = time.thread_time() - self._started_s > self._limit_s or time.monotonic() > self._wall_at
        return self._was_late

    def _steps(self, connection: Connection, script: Script) -> Iterator[Step]:
        """
        Yield the script's steps, turning foreign keys off around a DROP TABLE so that the referencing rows are kept.
        """
        keys = Keys.OFF if script.before else Keys.ON
        for line, sql in script.statements:
            steps = [(line, sql)]
            if isinstance(sql, Keys):
                keys = sql
            elif keys is Keys.OFF:
                # Skip DDL: a DROP TABLE that doesn't cascade is worth reporting only if the script has turned foreign
                # keys on.
                if not scripts.changes_schema(steps):
                    self._before_unenforced(connection, line, sql)
            elif words(sql)[:2] == ["drop", "table"] and _needs_keys_off(connection, sql):
                self._before_unenforced(connection, line, sql)
                steps = [(line, Keys.OFF), (line, sql), (line, keys)]
            self._ran += steps
            yield from steps

    def _before_unenforced(self, connection: Connection, line: int, sql: str) -> None:
        """Called before a statement runs with foreign keys off. `CountingTrial` overrides this."""


class CountingTrial(Trial):
    """
    A dry run that also counts the rows changed by triggers, foreign keys and REPLACE, and finds skipped cascades.

    This takes longer than applying the entry. The entry can't count these rows itself, because replays must reproduce
    its original outcome, and SQLite runs some statements differently while a hook is set.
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
        # Otherwise, a foreign key without a cascade could abort the probe. The next `Keys` step resets this.
        connection.own("PRAGMA defer_foreign_keys=ON")
        if tables := _cascades(connection, sql):
            self._skipped.append((line, shown(sql), tables))

    def _count(self, change: apsw.PreUpdate) -> None:
        self._tables[change.table_name][_CHANGES[change.op]] += 1


def _needs_keys_off(connection: Connection, drop: str) -> bool:
    """
    Return whether to turn foreign keys off for a DROP TABLE.

    While a deferred foreign key is violated, turning foreign keys off makes the script fail. In that case, they are
    turned off only if the drop would cascade.
    """
    if not connection.has_foreign_key_violations:
        return True
    would_cascade = bool(_cascades(connection, drop))
    connection.enforce_keys(True)
    return would_cascade


def _cascades(connection: Connection, sql: str) -> list[str]:
    """Return the tables in which a statement changes more rows with foreign keys on. This leaves foreign keys off."""
    if _subprograms(connection, sql, True) <= _subprograms(connection, sql, False):
        return []
    return sorted(_side_effects(connection, sql, True) - _side_effects(connection, sql, False))


def _subprograms(connection: Connection, sql: str, are_keys_on: bool) -> int:
    """Return how many triggers and foreign key actions a statement may invoke; 0 if the statement is invalid."""
    connection.enforce_keys(are_keys_on)
    with _probing():
        connection.check(sql, ())
        return sum(row[1] == "Program" for row in connection.run(f"EXPLAIN {sql}", ()))
    return 0


@contextlib.contextmanager
def _probing() -> Iterator[None]:
    """
    Suppress any `DatabaseError` in the `with` body, except for `Interrupted`.

    A statement may fail only when foreign keys are on, for example with SET NULL on a NOT NULL column.
    """
    try:
        yield
    except Interrupted:
        raise
    except DatabaseError:
        pass


def _side_effects(connection: Connection, sql: str, are_keys_on: bool) -> Counter[str]:
    """Run a statement and roll it back. Return how many rows its triggers and foreign key actions changed, by table."""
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
