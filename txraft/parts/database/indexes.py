"""
Finds and rebuilds indexes that no longer match their rows.

An index stores the value that an expression had when the row was written. A different version of SQLite or of the C
library may compute a different value, such as more digits for `1.0 / 3 || ''`. Then queries miss the row, UNIQUE
accepts a duplicate, and a DELETE may stop the server. Digests cover only rows, so comparing replicas doesn't detect
this.

A server that restores a snapshot written by a different SQLite version calls `mend` before it applies the next entry,
even as a standby. Servers do so at different entries, and a rebuilt index has fewer pages than one that has grown over
time. But all servers must reach `max_bytes` at the same command, so they all call `rebuild` at the entry that activates
the new SQLite version.

The C library's version isn't recorded anywhere. `stale` detects its effects in the background, for the server's health
report.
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


def sqlite_version_of(pages: Pages) -> str:
    """Return the version of SQLite that last wrote to a database, according to the file header."""
    number = int.from_bytes(pages.read(0)[96:100])
    return f"{number // 1_000_000}.{number // 1000 % 1000}.{number % 1000}"


def computed_indexes(connection: Connection, only_partial: bool = False) -> dict[str, list[str]]:
    """
    Return the names of the indexes that depend on computed values, by table.

    These are the indexes on an expression or a virtual column, and the partial indexes (those with a WHERE). With
    `only_partial`, only the partial indexes are returned.
    """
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
    """Rebuild the stale indexes. :raises DatabaseFailed: this SQLite version can't build one from the existing rows."""
    writer = sqlite_version_of(connection.pages)
    # Earlier releases kept running with a stale index, and their entries must replay with the same results. Only a
    # stale partial index stopped them.
    for table, names in computed_indexes(connection, only_partial=not connection.rules.rebuilds_indexes).items():
        for name in names if stale(connection, [table], bool) else ():
            if problem := _reindex(connection, name):
                raise DatabaseFailed(
                    f"SQLite {VERSION} can't build the index {name} of the table {table}, which SQLite {writer} has "
                    f"written: {problem}",
                    f"No data is lost. Install SQLite {writer} again, and change these rows or drop the index before "
                    "the update; see docs/database.md#update-sqlite",
                )


def rebuild(connection: Connection) -> None:
    """
    Rebuild every index that `mend` may have rebuilt on some server.

    An index that can't be rebuilt is left as it is, and `stale` reports it.
    """
    for names in computed_indexes(connection).values():
        for name in names:
            _reindex(connection, name)


def _reindex(connection: Connection, index: str) -> str:
    """Rebuild an index. Return the error message, or an empty string on success."""
    # Keep the journal out of memory, since the index may be large.
    connection.own("PRAGMA journal_mode=TRUNCATE")
    try:
        connection.run(f"REINDEX main.{quoted(index)}", ())
    except DatabaseError as error:
        return str(error)
    return ""


def stale(connection: Connection, tables: Sequence[str], is_late: Callable[[], bool]) -> list[str]:
    """
    Check `tables` for stale indexes, and return a "table (SQLite's message)" string for each affected table.

    The check stops early if `is_late` returns True.
    """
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
