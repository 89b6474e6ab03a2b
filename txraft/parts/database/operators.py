"""
The database functions behind `raftctl sql` and the dashboard. These names aren't public.

The functions take a node's state machine. They aren't queries of that machine, so no client request can reach them.
Call them on the reactor thread, once `RaftNode.read_many(())` has fired.
"""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from txraft.errors import DatabaseError, InvalidStatement, Stopped
from txraft.parts.database.tokens import quoted, shown
from txraft.typed.calls.methods import error_parts
from txraft.typed.versions.scripts import Row, Script, digest_of_tables

if TYPE_CHECKING:
    from txraft.parts.database.store import Store
    from txraft.parts.database.trial import Tried

MAX_VALUES = 64 << 10
MAX_ROWS = 1000
MAX_BYTES = 4 << 20


class Rows(msgspec.Struct, frozen=True):
    """The result of `select`. Values are None, int, float, str or bytes. `is_cut` is true if rows were omitted."""

    columns: list[str]
    rows: list[tuple[Any, ...]]
    is_cut: bool


class Table(msgspec.Struct, frozen=True):
    """A table or a view. `rows` is the row count, or None for a view or if counting took too long."""

    name: str
    kind: Literal["table", "view"]
    columns: list[str]
    rows: int | None
    sql: str


def database_path(machine: object) -> str | None:
    """Return the attribute path of the active version's `Database`, such as `db`; None if it has no database."""
    transactions = getattr(machine, "transactions", None) if getattr(machine, "txraft_files", None) else None
    return None if transactions is None else str(transactions.path)


def store_of(machine: Any) -> Store:
    """Return the store of the active version. :raises DatabaseError: there is none."""
    if database_path(machine) is None:
        raise DatabaseError("this cluster's state machine has no Database; see docs/database.md")
    store: Store = machine.transactions.store
    if store.trouble is not None:
        raise Stopped(str(store.trouble))
    return store


def select(machine: Any, sql: str, parameters: Any = (), max_rows: int = MAX_ROWS) -> Rows:
    """
    Run a read-only statement or EXPLAIN QUERY PLAN, subject to the query time limit.

    The result is truncated at `max_rows` rows or `MAX_BYTES`.

    :raises DatabaseError: with a message for the operator.
    """
    with store_of(machine).reading() as connection, machine.in_present():
        statement = connection.check(sql, parameters, may_explain=True)
        if statement.changes_schema:
            raise InvalidStatement(f"`{shown(sql)}` changes the schema; use `raftctl sql --write` for that")
        if statement.writes:
            raise InvalidStatement(f"`{shown(sql)}` changes rows; use `raftctl sql --write` for that")
        rows: list[Any] = []
        size = 0
        with contextlib.closing(connection.stream(sql, parameters)) as stream:
            for row in stream:
                size += sum(len(each) if isinstance(each, str | bytes) else 8 for each in row)
                if len(rows) >= max_rows or size > MAX_BYTES:
                    return Rows([*statement.columns], rows, True)
                rows.append(row)
        return Rows([*statement.columns], rows, False)


def tables(machine: object) -> list[Table]:
    """Return the tables and views, sorted by name. Counting the rows of all tables shares one query time limit."""
    store, found = store_of(machine), []
    listed = "SELECT name, type, sql FROM sqlite_schema WHERE type IN ('table', 'view') ORDER BY name"
    for name, kind, sql in store.connection.own(listed):
        if not name.startswith("sqlite_"):
            columns = [row[1] for row in store.connection.own(f"PRAGMA table_xinfo({quoted(name)})")]
            found.append(Table(name, kind, columns, None, sql))
    with contextlib.suppress(DatabaseError), store.reading() as connection:
        for number, table in enumerate(found):
            if table.kind == "table":
                [(count,)] = connection.run(f"SELECT count(*) FROM {quoted(table.name)}", ())
                found[number] = msgspec.structs.replace(table, rows=count)
    return found


def script_of(machine: Any, text: str, rows: str = "", first_row: int = 1) -> Script:
    """
    Parse an operator's SQL text into a `Script`, which can be passed to `tried`.

    :param rows: `Script.rows` as msgpack in Base64; empty if there are none.
    :raises DatabaseError: the text isn't a valid script.
    """
    store_of(machine)
    from txraft.parts.database import scripts

    statements = scripts.statements_in(text)
    is_ddl = scripts.changes_schema(statements)
    if not rows:
        return Script(statements, before=digest_of_tables(machine.active.parts[database_path(machine)]) * is_ddl)
    if is_ddl or len(statements) > 1:
        raise InvalidStatement("--from takes one INSERT, UPDATE or DELETE; run the other statements by themselves")
    try:
        values = msgspec.msgpack.decode(base64.b64decode(rows), type=list[Row])
    except (ValueError, RecursionError):
        values = []
    if sum(map(len, values)) + len(values) > MAX_VALUES:
        raise InvalidStatement(f"rows: expected at most {MAX_VALUES:,} arrays and values; send them in batches")
    if not values or not all(isinstance(each, int | float | str | bytes | None) for row in values for each in row):
        raise InvalidStatement("rows: expected arrays of numbers, texts, bytes and nulls, as msgpack in Base64")
    return Script(statements, values, first_row)


def tried(machine: Any, script: Script, limit_s: float, is_child: bool = False, counts: bool = False) -> Tried:
    """
    Dry-run a SQL script for at most `limit_s` of CPU time.

    Unless it runs in a forked child, it is also subject to the query time limit. The caller proposes the result's
    `script`, and passes the outcome to `scripted`.
    """
    original = store_of(machine)
    from txraft.parts.database import query_timer, trial

    wall_s = query_timer.wall_limit_s(may_retry=original.directory is not None)
    limits = (limit_s,) if is_child else (min(limit_s, query_timer.QUERY_S), wall_s)
    with machine.in_present():
        return (trial.CountingTrial if counts else trial.Trial)(original, *limits).run(script)


def scripted(outcome: bytes) -> tuple[int, int]:
    """
    Decode the outcome of a script's entry into the number of changed rows and the entry's index.

    :raises DatabaseError: the script failed, and changed nothing.
    """
    if outcome[:1] != b"=":
        raise DatabaseError(*error_parts(outcome)[1])
    count, _, index = outcome[1:].partition(b" ")
    return int(count), int(index)


def tables_in_state(replica: Any, path: Sequence[str]) -> dict[str, Any]:
    """
    Return what `raftctl show` prints instead of the database: a line for each table, under the database's attribute.

    The result is empty if the value at `path` doesn't include the database, because counting rows is slow.
    """
    at = database_path(replica)
    if at is None or (path and path[0].partition(".")[0] != at.partition(".")[0]):
        return {}
    return {at: {each.name: _instead_of_rows(each) for each in tables(replica)}}


def _instead_of_rows(table: Any) -> str:
    count = f"a {table.kind}" if table.rows is None else f"{table.rows:,} row{'' if table.rows == 1 else 's'}"
    return f"{count}; use `raftctl sql`"
