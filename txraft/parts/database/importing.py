"""
Copies the rows of an SQLite file into the declared tables of a `Database`, for `raftctl import`.

The rows are inserted one by one, so indexes and pages are built anew and the class's constraints are enforced. Tables
and columns are matched by name. The file's own definitions, indexes, views and triggers are ignored.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import NamedTuple

from txraft.errors import DatabaseError
from txraft.parts.database import misfits, schema
from txraft.parts.database.connection import Connection
from txraft.parts.database.engine import apsw
from txraft.parts.database.store import Store
from txraft.parts.database.tokens import lower, quoted, words

STEP_ROWS = 2000
"""How many rows the import copies before it reports its progress, and checks the database's size."""


class _Copy(NamedTuple):
    """
    The statements and metadata for copying one table.

    :ivar key: the name of a selected row's first value, which identifies the row in error messages. It is the rowid, if
        the source table has one.
    :ivar skipped: the number of leading values in a selected row that aren't inserted.
    :ivar columns: a checker for each copied column. These columns are the trailing values of a selected row.
    :ivar integer_key: the table's INTEGER PRIMARY KEY, if it has one.
    """

    name: str
    select: str
    insert: str
    key: str
    skipped: int
    columns: list[misfits.Column]
    integer_key: str | None


class Import:
    """
    Replaces all rows of a store with those of an SQLite file. After an error, the store is unusable.

    :ivar lacking: the declared tables and columns that are missing from the file, such as `the table orders`.
    :raises DatabaseError: the file has a table or a column that the class doesn't declare.
    """

    def __init__(self, source: apsw.Connection, store: Store) -> None:
        store.create(store.declared()[0])
        self._source, self._store, self._target = source, store, store.connection
        self.lacking: list[str] = []
        self._undeclared: list[str] = []
        listed = "SELECT name, wr FROM pragma_table_list WHERE schema = 'main' AND type NOT IN ('view', 'shadow')"
        found = {lower(row[0]): row for row in source.execute(listed) if not _is_internal_table(row[0])}
        declared = users_tables(self._target)
        self._undeclared += [f"the table {found[name][0]}" for name in sorted(found.keys() - declared.keys())]
        self.lacking += [f"the table {each.name}" for name, each in declared.items() if name not in found]
        self._copies = [self._plan(each, not found[name][1]) for name, each in declared.items() if name in found]
        if self._undeclared:
            lacking = f" The file lacks {', '.join(self.lacking)}." if self.lacking else ""
            raise DatabaseError(
                f"the class doesn't declare {', '.join(self._undeclared)}, so data would be lost.{lacking} "
                "Change the class, or use DROP or RENAME in a copy of the file"
            )
        if not self._copies:
            raise DatabaseError("the file has no table; if it had a -wal file, put that file in the same directory")

    def _plan(self, table: schema.Table, has_rowid: bool) -> _Copy:
        name, columns = quoted(table.name), f"PRAGMA table_xinfo({quoted(table.name)})"
        theirs = {lower(row[1]): row for row in self._source.execute(columns)}
        ours = {lower(row[1]): row for row in self._target.own(columns)}
        # The last field of a `table_xinfo` row is 0 unless the column is generated.
        settable = {key: row[1] for key, row in ours.items() if not row[-1]}
        self._undeclared += [
            f"the column {table.name}.{row[1]}{' (the class declares it as a generated column)' if key in ours else ''}"
            for key, row in theirs.items()
            if key not in settable and not row[-1]
        ]
        self.lacking += [f"the column {table.name}.{each}" for key, each in settable.items() if key not in theirs]
        copied = [quoted(each) for key, each in settable.items() if key in theirs]
        rowid = [each for each in schema.ROWID_NAMES if each not in theirs][:1] if has_rowid else []
        alias = alias_of_rowid(self._target, table)
        keeps_rowid = bool(rowid and table.rowid) and alias not in theirs
        inserted = [table.rowid] * keeps_rowid + copied
        is_strict = bool(self._target.own(f"PRAGMA main.table_list({name})")[0][-1])
        types = {each: ours[key][2] for key, each in settable.items() if key in theirs}
        # ABORT overrides a declared ON CONFLICT, which would skip or replace rows.
        return _Copy(
            table.name,
            f"SELECT {', '.join(rowid + copied)} FROM {name}{''.join(f' ORDER BY {each}' for each in rowid)}",
            f"INSERT OR ABORT INTO {name} ({', '.join(inserted)}) VALUES ({', '.join('?' * len(inserted))})",
            "".join([*rowid, *copied][:1]),
            len(rowid) - keeps_rowid,
            [misfits.Column(f"{table.name}.{each}", kind, is_strict) for each, kind in types.items()],
            alias and settable[alias],
        )

    @property
    def warnings(self) -> list[str]:
        """Warnings about copied values whose meaning may have changed: one for each column and kind of problem."""
        return [warning for copy in self._copies for column in copy.columns for warning in column.warnings()]

    def count(self) -> int:
        """Return how many rows the file has."""
        return sum(self._source.execute(f"SELECT count(*) FROM {quoted(each.name)}").get for each in self._copies)

    def run(self, progress: Callable[[int], None]) -> dict[str, int]:
        """
        Copy the rows, and return the row count of each table.

        `progress` is called with the number of rows copied since its previous call.

        :raises DatabaseError: a row violates a constraint or a foreign key, or the rows exceed `max_bytes`.
        """
        # Temporary triggers still fire, and only `schema.guard_rowids` makes those.
        self._target.raw.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
        self._target.own("PRAGMA foreign_keys=OFF")
        self._target.own("BEGIN")
        counts = {each.name: self._copy(each, progress) for each in self._copies}
        copy_counters(self._source, self._target)
        self._require_space()
        self._require_foreign_keys()
        self._target.own("COMMIT")
        return counts

    def _copy(self, copy: _Copy, progress: Callable[[int], None]) -> int:
        run, count = self._target.run, 0
        try:
            with contextlib.closing(self._source.execute(copy.select)) as rows:
                for count, row in enumerate(rows, 1):
                    for column, value in zip(copy.columns, row[-len(copy.columns) :], strict=False):
                        column.check(value)
                    try:
                        if count == 1:
                            self._target.check(copy.insert, row[copy.skipped :])
                        run(copy.insert, row[copy.skipped :])
                    except DatabaseError as error:
                        why = str(error).partition(", in `")[0]
                        # SQLite names the column in its other errors about types.
                        if why == "datatype mismatch" and copy.integer_key:
                            why += (
                                f": {copy.name}.{copy.integer_key} is an INTEGER PRIMARY KEY, but this row's value is "
                                "not an integer. Correct it in the file, or declare another type"
                            )
                        raise DatabaseError(f"{copy.name}, {copy.key} {row[0]!r:.80}: {why}") from None
                    if not count % STEP_ROWS:
                        progress(STEP_ROWS)
                        self._require_space()
        except UnicodeDecodeError as error:
            raise DatabaseError(
                f"{copy.name}, row number {count + 1}: the text {error.object[:80]!r} isn't UTF-8; convert it, or "
                "make it a BLOB"
            ) from None
        progress(count % STEP_ROWS)
        return count

    def _require_space(self) -> None:
        sizes = self._store.sizes()
        if sizes["bytes"] > sizes["max_bytes"]:
            raise DatabaseError(
                f"the rows take more than the Database's max_bytes, which is {sizes['max_bytes']}; raise max_bytes"
            )

    def _require_foreign_keys(self) -> None:
        first = "SELECT *, count(*) OVER () FROM pragma_foreign_key_check LIMIT 1"
        for name, rowid, parent, _, count in self._target.own(first):
            row = name if rowid is None else f"{name}, rowid {rowid}"
            others = f", as do {count - 1:,} more references" if count > 1 else ""
            raise DatabaseError(
                f"{row}: FOREIGN KEY constraint failed: it refers to a missing row of {parent}{others}. `PRAGMA "
                "foreign_key_check` lists such rows, if the file declares that foreign key"
            )


def copy_counters(source: apsw.Connection, target: Connection) -> None:
    """Copy the AUTOINCREMENT counters from `source` to `target`, so that the id of a deleted row isn't reused."""
    if not source.table_exists("main", "sqlite_sequence"):
        return
    counters = source.execute("SELECT name, seq FROM sqlite_sequence WHERE typeof(seq) = 'integer'")
    theirs, own = {lower(str(name)): last for name, last in counters}, target.own
    for name, sql in own("SELECT name, sql FROM sqlite_schema WHERE type = 'table'"):
        if lower(name) in theirs and "autoincrement" in words(sql):
            ours = own("DELETE FROM sqlite_sequence WHERE name = ? RETURNING seq", (name,))
            own("INSERT INTO sqlite_sequence VALUES (?, ?)", (name, max([(theirs[lower(name)],), *ours])[0]))


def users_tables(connection: Connection) -> dict[str, schema.Table]:
    """Return the tables, except for SQLite's internal ones, keyed by lower-case name."""
    return {lower(each.name): each for each in schema.tables(connection) if not _is_internal_table(each.name)}


def _is_internal_table(table: str) -> bool:
    return lower(table).startswith("sqlite_")


def alias_of_rowid(connection: Connection, table: schema.Table) -> str | None:
    """
    Return the lower-case name of a table's INTEGER PRIMARY KEY column (the rowid alias), or None.

    It is the only kind of primary key that has no index.
    """
    if any(row[3] == "pk" for row in connection.own(f"PRAGMA index_list({quoted(table.name)})")):
        return None
    return next((lower(row[1]) for row in connection.own(f"PRAGMA table_info({quoted(table.name)})") if row[5]), None)
