"""Creates and inspects the tables of a database, and checks that they match the declared schema."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from txraft.errors import InvalidStatement
from txraft.parts.database.connection import Connection
from txraft.parts.database.engine import apsw
from txraft.parts.database.pages import MemoryFile, Pages
from txraft.parts.database.tokens import canonical, lower, quoted, semicolons, shown, spans, words

VIRTUAL = 2
"""How `PRAGMA table_xinfo` marks a column that is computed when it is read."""
ROWID_NAMES = ("rowid", "_rowid_", "oid")
LAST_ROWID = (1 << 63) - 1
"""The largest rowid. It is rejected, because SQLite would choose ids at random once a row has it."""
_TOO_LARGE = f"the id {LAST_ROWID} is too large; use a smaller one"


class Table(NamedTuple):
    """
    The structure of a table.

    :ivar rowid: a name by which its rowid can be selected; empty for a WITHOUT ROWID table.
    :ivar stored: its columns, except for virtual generated ones.
    :ivar order: the ORDER BY terms that return its rows in storage order.
    :ivar key: for a WITHOUT ROWID table, the collation of each primary key column, by column name.
    """

    name: str
    rowid: str
    stored: list[str]
    order: str
    key: dict[str, str]

    @property
    def hashed(self) -> list[str]:
        """The SELECT terms for the values that the table's digest covers: the rowid, if any, and the stored columns."""
        return [*filter(None, [self.rowid]), *map(quoted, self.stored)]


def create(connection: Connection, schema: str) -> None:
    """Create the schema's tables in an empty database. :raises DatabaseError: the schema is invalid."""
    connection.own("BEGIN")
    for sql in statements(schema):
        tokens = words(sql)
        if tokens[0] != "create" or (tokens[1:2] == ["table"] and "as" in tokens[: [*tokens, "("].index("(")]):
            raise InvalidStatement(
                f"a schema only declares tables with their columns, indexes, views and triggers, unlike `{shown(sql)}`"
            )
        connection.check(sql, ())
        connection.run(sql, ())
    connection.own("COMMIT")


def statements(script: str) -> Iterator[str]:
    """Split SQL text into statements, and yield each one with the comments that precede it."""
    start = 0
    for stop in [*semicolons(script), len(script)]:
        # The body of a trigger has semicolons, too.
        if stop == len(script) or apsw.complete(script[start:stop]):
            if {*words(script[start:stop])} - {";"}:
                yield script[start:stop]
            start = stop


@functools.cache
def declared(schema: str) -> Mapping[str, str]:
    """Return the `objects` that a schema text creates. :raises DatabaseError: the schema is invalid."""
    with contextlib.closing(Connection(Pages(MemoryFile()))) as connection:
        create(connection, schema)
        if not tables(connection):
            raise InvalidStatement('the schema has no table; write Database("CREATE TABLE ...")')
        _try_all(connection)
        return objects(connection)


def _try_all(connection: Connection) -> None:
    """Compile statements that use each table and view. Only then does SQLite check views, triggers and foreign keys."""
    for table in tables(connection):
        name, same = quoted(table.name), ", ".join(f"{each} = {each}" for each in _settable(connection, table))
        if not lower(table.name).startswith("sqlite_"):
            for sql in (f"INSERT INTO {name} DEFAULT VALUES", f"UPDATE {name} SET {same}", f"DELETE FROM {name}"):
                connection.check(sql, ())
    for (view,) in connection.own("SELECT name FROM sqlite_schema WHERE type = 'view'"):
        connection.check(f"SELECT * FROM {quoted(view)}", ())


def _settable(connection: Connection, table: Table) -> list[str]:
    return [quoted(row[1]) for row in connection.own(f"PRAGMA table_info({quoted(table.name)})")]


def objects(connection: Connection) -> dict[str, str]:
    """Return the `canonical` definition of each table, index, view and trigger, by names such as `table orders`."""
    rows = connection.own("SELECT type, name, sql FROM sqlite_schema WHERE name NOT LIKE 'sqlite!_%' ESCAPE '!'")
    return dict(sorted((f"{kind} {lower(name)}", canonical(sql)) for kind, name, sql in rows))


def text_of(connection: Connection) -> str:
    """Return the database's current schema as CREATE statements."""
    sql = "SELECT type, sql FROM sqlite_schema WHERE name NOT LIKE 'sqlite!_%' ESCAPE '!' ORDER BY rowid"
    return joined(connection.own(sql))


def joined(definitions: Iterable[tuple[str, str]]) -> str:
    """Join (kind, SQL) definitions into a schema text, sorted by kind. Objects of the same kind keep their order."""
    ordered = sorted(definitions, key=lambda each: ["table", "view", "index", "trigger"].index(each[0]))
    # SQLite may have kept a comment at the end.
    return "".join(f"{sql[: spans(sql)[-1][1]]};\n" for _, sql in ordered)


def tables(connection: Connection) -> list[Table]:
    """Return all tables, sorted by name. :raises InvalidStatement: a table's columns shadow all names of its rowid."""
    found = []
    for _, name, kind, _, has_no_rowid, _ in sorted(connection.own("PRAGMA main.table_list")):
        if kind != "table" or name == "sqlite_schema":
            continue
        columns = connection.own(f"PRAGMA table_xinfo({quoted(name)})")
        stored = [row[1] for row in columns if row[6] != VIRTUAL]
        if has_no_rowid:
            keys = [row for row in connection.own(f"PRAGMA index_xinfo({quoted(name)})") if row[5]]
            order = ", ".join(f"{quoted(row[2])} COLLATE {quoted(row[4])}{' DESC' * row[3]}" for row in keys)
            found.append(Table(name, "", stored, order, {row[2]: row[4] for row in keys}))
            continue
        free = [each for each in ROWID_NAMES if each not in [lower(row[1]) for row in columns]]
        if not free:
            raise InvalidStatement(f"{name} has the columns rowid, _rowid_ and oid; rename one of them")
        found.append(Table(name, free[0], stored, free[0], {}))
    return found


def guard_rowids(connection: Connection) -> None:
    """
    Create temporary triggers that abort any statement that would store `LAST_ROWID`.

    The triggers also give each INSERT a statement journal. So if AUTOINCREMENT runs out of ids, SQLite rolls back only
    that statement, and not the whole transaction.
    """
    for number, table in enumerate(tables(connection)):
        for event in ("INSERT", "UPDATE") if table.rowid and table.name != "sqlite_sequence" else ():
            connection.own(
                f"CREATE TEMP TRIGGER txraft_{event}_{number} AFTER {event} ON main.{quoted(table.name)} "
                f"WHEN new.{table.rowid} = {LAST_ROWID} BEGIN SELECT RAISE(ABORT, '{_TOO_LARGE}'); END"
            )


def has_deferred_keys(connection: Connection) -> bool:
    """Return whether a foreign key may be checked only at the end of a transaction."""
    return any("deferred" in words(sql) for sql in objects(connection).values())


def require_migrated(connection: Connection, schema: str) -> None:
    """
    Check that the database matches `schema` after a migration.

    :raises ValueError: the tables differ from the schema, or a row violates a foreign key or has `LAST_ROWID`.
    """
    wanted, found = declared(schema), objects(connection)
    problems = [
        _difference(found.get(name), wanted.get(name))
        for name in sorted({*wanted, *found})
        if found.get(name) != wanted.get(name)
    ]
    if problems:
        raise ValueError(f"after the migration, the database isn't as the class declares it: {'; '.join(problems)}")
    for name, rowid, parent, _ in connection.own("SELECT * FROM pragma_foreign_key_check LIMIT 1"):
        raise ValueError(f"after the migration, row {rowid} of {name} refers to a missing row of {parent}")
    for table in tables(connection):
        if table.rowid and connection.own(f"SELECT 1 FROM {quoted(table.name)} WHERE {table.rowid} = {LAST_ROWID}"):
            raise ValueError(f"after the migration, {table.name} has a row for which {_TOO_LARGE}")


def _difference(found: str | None, wanted: str | None) -> str:
    if found and wanted:
        return f"it has `{found}` instead of `{wanted}`"
    return f"it lacks `{wanted}`" if wanted else f"it still has `{found}`"
