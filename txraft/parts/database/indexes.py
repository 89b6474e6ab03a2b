"""
Finds indexes that no longer fit their rows.

An index stores what an expression gave when the row was written. Another version of SQLite or of the C library may give
another value, such as more digits for `1.0 / 3 || ''`. Then queries miss the row, and UNIQUE takes a duplicate. All
servers have the same stale index, so no comparison finds it. Nothing records which version has computed an index entry,
so all entries are checked.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from txraft.errors import DatabaseError
from txraft.parts.database import schema
from txraft.parts.database.connection import Connection, Interrupted
from txraft.parts.database.tokens import quoted

_EXPRESSION = -2
"""The column number with which `PRAGMA index_xinfo` marks an expression."""
_VIRTUAL = 2
"""The value of `hidden` with which `PRAGMA table_xinfo` marks a virtual column."""


def computing_tables(connection: Connection) -> list[str]:
    """Return the tables that have an index on an expression or a virtual column, or one with a WHERE."""
    found = []
    for table in schema.tables(connection):
        name = quoted(table.name)
        columns = connection.own(f"PRAGMA table_xinfo({name})")
        computed = {_EXPRESSION, *(row[0] for row in columns if row[6] == _VIRTUAL)}
        for _, index, _, _, is_partial in connection.own(f"PRAGMA index_list({name})"):
            if is_partial or any(row[1] in computed for row in connection.own(f"PRAGMA index_xinfo({quoted(index)})")):
                found.append(table.name)
                break
    return found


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
