"""
Schema changes that need no migration.

Each server makes these changes at the entry that activates the new version. A committed entry must succeed, so only
changes that can't fail on any existing row are allowed. `plan` proves that from the two schemas alone, before a server
starts with the new class. A migration may leave the same additions to txraft; see `left_out`.

Changing only the case of a column's name doesn't count as a schema change. The table keeps the old spelling, so a
query's `into` still matches that spelling against the record's fields.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Mapping, Set
from typing import NamedTuple

from txraft.errors import DatabaseError, DatabaseFailed
from txraft.formats.sentences import without_statement
from txraft.parts.database import schema
from txraft.parts.database.connection import Connection
from txraft.parts.database.engine import apsw
from txraft.parts.database.pages import MemoryFile, Pages
from txraft.parts.database.tokens import canonical, listed, lower, quoted, words

_RULES = {"check": "CHECK", "references": "REFERENCES", "as": "a generated value"}
"""The clauses that a new column must not have: a description for error messages, by SQL keyword."""

Columns = dict[str, set[str]]
"""The names of each table's columns, by the table's name. All are in lower case."""


class Plan(NamedTuple):
    """
    The statements that change one schema into another.

    :ivar obstacles: a description of each difference that needs a migration. The statements are valid only if this is
        empty.
    """

    statements: tuple[str, ...]
    obstacles: tuple[str, ...]


class _Object(NamedTuple):
    """A row of `sqlite_schema`."""

    kind: str
    name: str
    table: str
    sql: str


class _NeedsMigration(Exception):
    """A schema difference needs a migration. The message describes the difference."""


@functools.cache
def plan(old: str, new: str) -> Plan:
    """Return the plan that changes the schema `old` into `new`. Replays rely on the result, so it must never change."""
    if schema.declared(old) == schema.declared(new):
        return Plan((), ())
    with empty(old) as before, empty(new) as after:
        found = _compare(before, after)
        return found if found.obstacles else found._replace(obstacles=(*_dry_run(before, found, new),))


@functools.cache
def merged(present: str, new: str, declared: str) -> tuple[str, tuple[str, ...]]:
    """
    Merge the changes made by operators' scripts into the schema `new`.

    Return the merged schema, and the obstacles to reaching it without a migration. Replays rely on the result.

    :param declared: the previously declared schema, which the scripts have changed into `present`.
    """
    if present == declared:
        return new, plan(present, new).obstacles
    (had, has, wants), obstacles = map(schema.declared, (declared, present, new)), []
    with empty(present) as before, empty(new) as after:
        found, wanted = _objects(before), _objects(after)
    for key, each in found.items():
        name = " ".join(key)
        if has[name] in (had.get(name), wants.get(name)):
            continue
        if wants.get(name) == had.get(name) or name not in wants:
            wanted[key] = each
        elif each.kind == "index":
            obstacles.append(f"`{wants[name]}` would replace `{has[name]}`, which a script has made")
    text = schema.joined((each.kind, each.sql) for each in wanted.values())
    try:
        return text, (*obstacles, *plan(present, text).obstacles)
    except DatabaseError as error:
        return text, (f"the new tables don't fit what a script has made ({error})",)


@functools.cache
def elements(text: str) -> frozenset[str]:
    """
    Return a string that identifies each table, column, index, view and trigger of a schema. See `Store.elements`.

    A trigger whose body changes counts as a different element, but a table that gains a column doesn't.
    """
    with empty(text) as connection:
        found = {name if name.startswith("table ") else sql for name, sql in schema.objects(connection).items()}
        found |= {f"column {table}.{name}" for table, names in columns_of(connection).items() for name in names}
    return frozenset(found)


def columns_of(connection: Connection) -> Columns:
    """Return the tables and columns that a database has."""
    tables = (name for kind, name in _objects(connection) if kind == "table")
    return {each: {lower(row[1]) for row in connection.own(f"PRAGMA table_xinfo({quoted(each)})")} for each in tables}


def left_out(connection: Connection, new: str, old: Columns) -> tuple[str, ...]:
    """
    Return the statements that complete a migration to the schema `new`. Replays rely on the result.

    Return none unless only simple additions are missing. Any other difference may be a forgotten conversion, such as
    a renamed column that still has its old name. `old` has the columns from before the migration.
    """
    with empty(new) as after:
        has, wants = columns_of(connection), columns_of(after)
    # A table with a new name may be the successor of any table that has disappeared.
    origins = {name: {name} if name in old else old.keys() - has for name in has.keys() & wants}
    of_tables = [(old[origin], has[name], wants[name]) for name in origins for origin in origins[name]]
    if any(_may_be_lost(*each) for each in [(old.keys(), has.keys(), wants.keys()), *of_tables]):
        return ()
    # Unlike `plan`, never drop an index, since an operator's script may have created it.
    if any(name.startswith("index ") for name, _ in schema.objects(connection).items() - schema.declared(new).items()):
        return ()
    try:
        found = plan(schema.text_of(connection), new)
    except DatabaseError:
        # The tables are no valid schema yet, as when a foreign key refers to a missing table.
        return ()
    return () if found.obstacles else found.statements


def _may_be_lost(had: Set[str], has: Set[str], wants: Set[str]) -> bool:
    """Return whether a missing table or column may be meant to hold the data of one that the migration has dropped."""
    missing = wants - has
    return bool(missing) and (len(has) < len(had) or not missing.isdisjoint(had))


def extend(connection: Connection, found: Plan) -> None:
    """Run the statements of a plan. The caller must close the connection afterwards. :raises DatabaseFailed:"""
    # Lift the length limit, since an index entry may be longer than the longest row.
    connection.raw.limit(apsw.SQLITE_LIMIT_LENGTH, (1 << 31) - 1)
    # When a STRICT table gains a column, some SQLite versions recheck all rows, and a CHECK may depend on the time.
    connection.own("PRAGMA ignore_check_constraints=ON")
    connection.own("BEGIN")
    for sql in found.statements:
        connection.own(sql)
    connection.own("COMMIT")


@contextlib.contextmanager
def empty(text: str) -> Iterator[Connection]:
    """Open a database in memory with the schema `text` and no rows, as a context manager."""
    with contextlib.closing(Connection(Pages(MemoryFile()))) as connection:
        schema.create(connection, text)
        yield connection


def _objects(connection: Connection) -> dict[tuple[str, str], _Object]:
    """Return the schema objects in their declared order, keyed by kind and name."""
    sql = "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE name NOT LIKE 'sqlite!_%' ESCAPE '!'"
    return {(row[0], lower(row[1])): _Object(*row) for row in connection.own(f"{sql} ORDER BY rowid")}


def _compare(before: Connection, after: Connection) -> Plan:
    old, new = _objects(before), _objects(after)
    same = {key for key in old.keys() & new if canonical(old[key].sql) == canonical(new[key].sql)}
    statements, obstacles = [], []
    for key, each in old.items():
        # Triggers fire in an order that depends on their creation order, so all of them are recreated.
        if each.kind == ("trigger" if key in same else "index"):
            statements.append(f"DROP {each.kind} {quoted(each.name)}")
        elif key not in new:
            obstacles.append(f"`{canonical(each.sql)}` is missing")
    for key, each in new.items():
        try:
            if key not in same:
                statements += _statements_for(each, old, before, after)
            elif each.kind == "trigger":
                statements.append(each.sql)
        except _NeedsMigration as error:
            obstacles.append(str(error))
    return Plan((*statements,), (*obstacles,))


def _statements_for(
    new: _Object, objects: Mapping[tuple[str, str], _Object], before: Connection, after: Connection
) -> list[str]:
    """
    Return the statements that create or alter the schema object `new`. `objects` are those of the old schema.

    :raises _NeedsMigration: the change isn't possible without a migration.
    """
    if new.kind == "index" and ("table", lower(new.table)) in objects:
        _require_infallible_index(new, after)
    old = objects.get((new.kind, lower(new.name)))
    if old is None or new.kind == "index":
        return [new.sql]
    if new.kind == "table":
        count, total = (len(each.own(f"PRAGMA table_xinfo({quoted(new.name)})")) for each in (before, after))
        head, items, tail = listed(new.sql)
        if total > count and canonical(f"{head}({','.join(items[:count] + items[total:])}){tail}") == canonical(
            old.sql
        ):
            return [_new_column(new.name, column, "strict" in words(tail)) for column in items[count:total]]
    advice = ", and a table can only get columns after its last one, so declare any that a script has added, too"
    raise _NeedsMigration(f"`{canonical(old.sql)}` is now `{canonical(new.sql)}`{advice * (new.kind == 'table')}")


def _require_infallible_index(index: _Object, connection: Connection) -> None:
    """Check that a new index can be built on any rows. :raises _NeedsMigration: it could fail on an existing row."""
    table = quoted(index.table)
    [about] = [row for row in connection.own(f"PRAGMA index_list({table})") if row[1] == index.name]
    stored = {row[0] for row in connection.own(f"PRAGMA table_xinfo({table})") if row[6] != schema.VIRTUAL}
    columns = [row[1] for row in connection.own(f"PRAGMA index_info({quoted(index.name)})")]
    for has_it, what in (
        (about[2], "UNIQUE"),
        (about[4], "WHERE"),
        (not stored.issuperset(columns), "an expression"),
        (len({*columns}) < len(columns), "a column twice"),
    ):
        if has_it:
            raise _NeedsMigration(f"`{canonical(index.sql)}` is new, and has {what}, which can fail at an existing row")


def _new_column(table: str, column: str, is_strict: bool) -> str:
    """Return the statement that adds a column. :raises _NeedsMigration: it could fail in a table with rows."""
    title, depth = f"the new column `{canonical(column)}` of {table}", 0
    for word in words(column):
        depth += (word == "(") - (word == ")")
        if not depth and word in _RULES:
            raise _NeedsMigration(f"{title} has {_RULES[word]}, which can fail at an existing row")
    # SQLite refuses some columns only if the table has a row.
    with empty(f'CREATE TABLE t ("txraft column" INTEGER){" STRICT" * is_strict}') as connection:
        connection.own("INSERT INTO t VALUES (0)")
        try:
            connection.run(f"ALTER TABLE t ADD COLUMN {column}", ())
            [(why,)] = connection.run("PRAGMA quick_check(1)", ())
        except DatabaseError as error:
            why = without_statement(error)
    if why != "ok":
        raise _NeedsMigration(f"{title} can't be added to existing rows ({why})")
    return f"ALTER TABLE {quoted(table)} ADD COLUMN {column}"


def _dry_run(connection: Connection, found: Plan, new: str) -> Iterator[str]:
    """Dry-run a plan on the old schema's empty tables, and yield an obstacle unless the result is the schema `new`."""
    try:
        extend(connection, found)
        schema.require_migrated(connection, new)
    except (DatabaseFailed, ValueError) as error:
        yield f"the new tables can't be made from the old ones ({error})"
