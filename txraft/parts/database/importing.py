"""
Copies the rows of an SQLite file into the declared tables of a `Database`, for `raftctl import`.

The rows are inserted one by one, so indexes and pages are built anew and the class's constraints are enforced. Tables
and columns are matched by name. The file's own definitions, indexes, views and triggers are ignored.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from txraft.errors import DatabaseError
from txraft.formats.sentences import without_statement
from txraft.parts.database import column_types, schema
from txraft.parts.database.connection import Connection
from txraft.parts.database.engine import apsw
from txraft.parts.database.store import Store
from txraft.parts.database.tokens import lower, quoted, words

STEP_ROWS = 2000
"""How many rows the import copies before it reports its progress, and checks the database's size."""

_SEPARATORS = {";": ("semicolons", ";"), "\t": ("tabs", r"\t"), "|": ("vertical bars", "|"), ",": ("commas", ",")}
"""The name of each CSV separator, and its spelling in the `sqlite3` shell."""


class _Copy(NamedTuple):
    """
    The statements and metadata for copying one table.

    :ivar key: the name of a selected row's first value, which identifies the row in error messages. It is the rowid, if
        the source table has one.
    :ivar skipped: the number of leading values in a selected row that aren't inserted.
    :ivar columns: a checker for each copied column.
    :ivar is_blank: an SQL condition for a row without any value.
    """

    name: str
    select: str
    insert: str
    key: str
    skipped: int
    columns: list[column_types.Column]
    is_strict: bool
    is_blank: str


class Import:
    """
    Replaces all rows of a store with those of an SQLite file. After an error, the store is unusable.

    :ivar lacking: the declared tables and columns that are missing from the file, such as `the table orders`.
    :ivar warnings: after `run`, even if it failed, the warnings about values whose meaning may have changed.
    :raises DatabaseError: the file has a table or a column that the class doesn't declare.
    """

    def __init__(self, source: apsw.Connection, store: Store) -> None:
        store.create(store.declared()[0])
        self._source, self._store, self._target = source, store, store.connection
        self.lacking: list[str] = []
        self._undeclared: list[str] = []
        self.warnings: list[str] = []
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
        _check_header(table.name, [row[1] for row in theirs.values()], ours.keys())
        self._undeclared += [
            f"the column {table.name}.{column_types.sql_name(row[1])}"
            f"{' (the class declares it as a generated column)' if key in ours else ''}"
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
        types = [(ours[key][1], ours[key][2], bool(ours[key][3]), key == alias) for key in settable if key in theirs]
        # ABORT overrides a declared ON CONFLICT, which would skip or replace rows.
        return _Copy(
            table.name,
            f"SELECT {', '.join(rowid + copied)} FROM {name}{''.join(f' ORDER BY {each}' for each in rowid)}",
            f"INSERT OR ABORT INTO {name} ({', '.join(inserted)}) VALUES ({', '.join('?' * len(inserted))})",
            "".join([*rowid, *copied][:1]),
            len(rowid) - keeps_rowid,
            [column_types.Column(self._source, table.name, *each) for each in types],
            is_strict,
            " AND ".join(f"trim(ifnull({column_types.sql_name(each)}, '')) = ''" for each, *_ in types),
        )

    def count(self) -> int:
        """Return how many rows the file has."""
        return sum(self._source.execute(f"SELECT count(*) FROM {quoted(each.name)}").get for each in self._copies)

    def run(self, progress: Callable[[int], None]) -> dict[str, int]:
        """
        Copy the rows, and return the row count of each table.

        `progress` is called with the number of rows copied since its previous call.

        :raises DatabaseError: a value doesn't fit its column's type, a row violates a constraint or a foreign key, or
            the rows exceed `max_bytes`.
        """
        if refusals := [line for each in self._copies for line in self._check_types(each)]:
            heading = "some values don't fit their column's type. Convert them in a copy of the file"
            raise DatabaseError("\n".join([f"{heading}; see docs/import.md#numbers-dates-and-times", *refusals]))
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

    def _check_types(self, copy: _Copy) -> Iterator[str]:
        """Yield the lines of an error about the table's values that don't fit, and collect the warnings."""
        refusals: list[str] = []
        for column in copy.columns:
            # `_copy` fails on the same text, and names its row.
            with contextlib.suppress(UnicodeDecodeError):
                if found := [*column.refusals()]:
                    refusals += found
                else:
                    self.warnings += column.warnings(copy.is_strict)
        blank = f"FROM {column_types.sql_name(copy.name)} WHERE {copy.is_blank}"
        # A CSV file's empty lines would otherwise be converted into rows of NULLs.
        if refusals and len(copy.columns) > 1 and (count := self._source.execute(f"SELECT count(*) {blank}").get):
            yield f"{copy.name}: some rows have no value at all ({count:,} of them)."
            yield from ("  If they are a CSV file's empty lines, run:", f"    DELETE {blank};")
        yield from refusals

    def _copy(self, copy: _Copy, progress: Callable[[int], None]) -> int:
        run, count = self._target.run, 0
        try:
            with contextlib.closing(self._source.execute(copy.select)) as rows:
                for count, row in enumerate(rows, 1):
                    try:
                        if count == 1:
                            self._target.check(copy.insert, row[copy.skipped :])
                        run(copy.insert, row[copy.skipped :])
                    except DatabaseError as error:
                        why = without_statement(error)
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


def _check_header(table: str, names: list[str], declared: Collection[str]) -> None:
    """Refuse column names that result from a misread CSV file, because changing the class wouldn't help."""
    unknown = [each for each in names if lower(each) not in declared]
    problems = [f"the column {name!r:.80}, {why}" for name in unknown if (why := _misreading(name, declared))]
    if len(unknown) == len(names):
        problems.append(
            f"the columns {names!r:.200}, but the class declares {', '.join(declared)}. If it comes from a CSV file, "
            "save that file in UTF-8, with these names in its first line. Otherwise, rename the columns in a copy"
        )
    if problems:
        raise DatabaseError(f"the table {table} has {problems[0]}; see docs/import.md#csv-and-dumps")


def _misreading(name: str, declared: Collection[str]) -> str | None:
    """Return why the `sqlite3` shell has given a column this undeclared name and what to do, or None if unknown."""
    if lower(name.strip()) in declared:
        return "whose name has extra spaces. Remove them from the CSV file"
    if "\r" in name:
        return "so its CSV file's lines end with a carriage return. Save that file with line feeds"
    for separator, (plural, setting) in _SEPARATORS.items():
        if separator in name and any(lower(each.strip('" ')) in declared for each in name.split(separator)):
            action = f'Create the SQLite file again with `.separator "{setting}"`'
            return f"so its CSV file is separated by {plural}. {action}"
    return None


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
