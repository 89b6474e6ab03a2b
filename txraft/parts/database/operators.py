"""
What `raftctl sql` and the dashboard need. These names aren't public.

The functions take a node's machine. They aren't its queries, so no client's request can reach them. Call them on the
reactor's thread, once `RaftNode.read_many(())` has fired.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from txraft.errors import DatabaseError, InvalidStatement, Stopped
from txraft.parts.database.tokens import quoted, shown, words
from txraft.typed.calls.methods import error_in
from txraft.typed.calls.prefixes import REPAIR

if TYPE_CHECKING:
    from txraft.parts.database.store import Store

MAX_ROWS = 1000
MAX_BYTES = 4 << 20


class Rows(msgspec.Struct, frozen=True):
    """The result of `select`. Values are None, int, float, str or bytes. `is_cut`: there are more rows."""

    columns: list[str]
    rows: list[tuple[Any, ...]]
    is_cut: bool


class Table(msgspec.Struct, frozen=True):
    """A table or a view. `rows` is None for a view, and if there are too many to count them quickly."""

    name: str
    kind: Literal["table", "view"]
    columns: list[str]
    rows: int | None
    sql: str


def database_path(machine: object) -> str | None:
    """Return the path of the active version's `Database`, such as `db`; None if there is none."""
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


def select(machine: object, sql: str, parameters: Any = (), max_rows: int = MAX_ROWS) -> Rows:
    """
    Run a statement that only reads, or EXPLAIN QUERY PLAN. It has a query's time limit, and returns up to `MAX_BYTES`.

    :raises DatabaseError: with a message for the operator.
    """
    with store_of(machine).reading() as connection:
        statement = connection.check(sql, parameters, may_explain=True)
        if statement.changes_schema:
            raise InvalidStatement(f"only a @migration can change the schema, in `{shown(sql)}`")
        if statement.writes:
            raise InvalidStatement(f"`{shown(sql)}` changes rows; use `raftctl sql --write` for that")
        rows: list[Any] = []
        size = 0
        with contextlib.closing(connection.stream(sql, parameters)) as stream:  # type: ignore[type-var]
            for row in stream:
                size += sum(len(each) if isinstance(each, str | bytes) else 8 for each in row)
                if len(rows) >= max_rows or size > MAX_BYTES:
                    return Rows([*statement.columns], rows, True)
                rows.append(row)
        return Rows([*statement.columns], rows, False)


def tables(machine: object) -> list[Table]:
    """Return the tables and views, by name. All counts together have a query's time limit."""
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


def repair_entry(machine: object, sql: str) -> bytes:
    """
    Return the entry that runs an INSERT, UPDATE or DELETE on all servers. Propose it, and call `repaired`.

    An entry has no time limit. So this tries the statement here first, with a query's limit, and undoes it.

    :raises DatabaseError: the statement is wrong, fails, or takes too long.
    """
    with store_of(machine).reading(may_try=True) as connection:
        statement = connection.check(sql, ())
        if statement.changes_schema:
            raise InvalidStatement(f"only a @migration can change the schema, in `{shown(sql)}`")
        if not statement.writes:
            raise InvalidStatement(f"`{shown(sql)}` changes nothing; leave out --write")
        if "returning" in words(sql):
            raise InvalidStatement(f"a repair returns only the number of rows; leave RETURNING out of `{shown(sql)}`")
        connection.run(sql, ())
    return REPAIR + sql.encode()


def repaired(outcome: bytes) -> int:
    """Return how many rows a repair has changed. :raises DatabaseError: it has failed, and changed nothing."""
    if outcome[:1] != b"=":
        raise DatabaseError(error_in(outcome).partition(": ")[2])
    return int(outcome[1:])
