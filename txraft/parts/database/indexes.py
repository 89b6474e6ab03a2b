"""
Finds and rebuilds indexes that no longer fit their rows.

An index stores what an expression gave when the row was written. Another version of SQLite or of the C library may give
another value, such as more digits for `1.0 / 3 || ''`. Then queries miss the row, UNIQUE takes a duplicate, and a
DELETE may stop the server. Digests cover only rows, so no comparison finds that.

A server that restores the snapshot of another SQLite calls `mend` before the next entry, also on standby. Servers do so
at different entries, and a new index has fewer pages than one that has grown. But all must reach `max_bytes` at the
same command. So all call `rebuild` at the entry that activates the other SQLite.

Nothing records the C library. `stale` finds its effects in the background, for the server's health.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from txraft.errors import DatabaseError, DatabaseFailed
from txraft.parts.database import schema
from txraft.parts.database.connection import VERSION, Connection, Interrupted
from txraft.parts.database.pages import Pages
from txraft.parts.database.tokens import quoted

_EXPRESSION = -2
"""The column number with which `PRAGMA index_xinfo` marks an expression."""


def writer_of(pages: Pages) -> str:
    """Return the version of SQLite that has last changed a database, from its header."""
    number = int.from_bytes(pages.read(0)[96:100])
    return f"{number // 1_000_000}.{number // 1000 % 1000}.{number % 1000}"


def computing(connection: Connection, only_partial: bool = False) -> dict[str, list[str]]:
    """Return the indexes on an expression or a virtual column, and those with a WHERE, by table."""
    found: dict[str, list[str]] = {}
    for table in schema.tables(connection):
        name = quoted(table.name)
        columns = connection.own(f"PRAGMA table_xinfo({name})")
        computed = {_EXPRESSION, *(row[0] for row in columns if row[6] == schema.VIRTUAL)}
        for _, index, _, _, is_partial in connection.own(f"PRAGMA index_list({name})"):
            keys = [] if only_partial else connection.own(f"PRAGMA index_xinfo({quoted(index)})")
            if is_partial or any(row[1] in computed for row in keys):
                found.setdefault(table.name, []).append(index)
    return found


def mend(connection: Connection) -> None:
    """Rebuild the stale indexes. :raises DatabaseFailed: with this SQLite, the rows don't fit one."""
    writer = writer_of(connection.pages)
    # Earlier releases went on with a stale index, and their entries must give the same results. Only a partial one
    # stopped them.
    for table, names in computing(connection, only_partial=not connection.rules.rebuilds_indexes).items():
        for name in names if stale(connection, [table], bool) else ():
            if problem := _reindex(connection, name):
                raise DatabaseFailed(
                    f"SQLite {VERSION} can't build the index {name} of the table {table}, which SQLite {writer} has "
                    f"written: {problem}. No data is lost. Install SQLite {writer} again, and change these rows or "
                    "drop the index before the update; see docs/database.md#update-sqlite"
                )


def rebuild(connection: Connection) -> None:
    """Rebuild each index that `mend` may have rebuilt on some server. One that fails stays, and `stale` names it."""
    for names in computing(connection).values():
        for name in names:
            _reindex(connection, name)


def _reindex(connection: Connection, index: str) -> str:
    """Rebuild an index. Return why that has failed; empty if it hasn't."""
    # A large index must not need its size in memory.
    connection.own("PRAGMA journal_mode=TRUNCATE")
    try:
        connection.run(f"REINDEX main.{quoted(index)}", ())
    except DatabaseError as error:
        return str(error)
    return ""


def stale(connection: Connection, tables: Sequence[str], is_late: Callable[[], bool]) -> list[str]:
    """Return each of these tables that has a stale index, with what SQLite says. Stop if `is_late` returns True."""
    found = []
    connection.own("PRAGMA ignore_check_constraints=ON")
    connection.is_late = is_late
    for table in tables:
        try:
            problems = [text for (text,) in connection.run(f"PRAGMA integrity_check({quoted(table)})", ())]
        except Interrupted:
            break
        except DatabaseError as error:
            problems = [f"an index can't be computed: {error}"]
        found += [f"{table} ({text})" for text in problems if "index" in text][:1]
    return found
