"""Preserves the AUTOINCREMENT counter of a table that a migration replaces. SQLite drops a counter with its table."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from txraft.parts.database.connection import Connection
from txraft.parts.database.tokens import lower, words


class Counters:
    """Remembers the highest AUTOINCREMENT id seen for each table name during one migration."""

    def __init__(self) -> None:
        self._highest: dict[str, int] = {}

    @contextlib.contextmanager
    def kept(self, connection: Connection) -> Iterator[None]:
        """
        Preserve the counters while the `with` body changes the schema.

        A new table that has an earlier table's name continues that table's ids.
        """
        for name, count in _counts(connection).items():
            self._highest[lower(name)] = max(count, self._highest.get(lower(name), 0))
        yield
        rowid = connection.raw.last_insert_rowid()
        for name, count in _counts(connection).items():
            if (highest := self._highest.get(lower(name), 0)) > count:
                update = "UPDATE sqlite_sequence SET seq = ? WHERE name = ? RETURNING 1"
                if not connection.own(update, (highest, name)):
                    connection.own("INSERT INTO sqlite_sequence VALUES (?, ?)", (name, highest))
        connection.raw.set_last_insert_rowid(rowid)


def _counts(connection: Connection) -> dict[str, int]:
    """Return the current counter of each AUTOINCREMENT table, by table name."""
    tables = connection.own("SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND sql LIKE '%autoincrement%'")
    names = sorted(name for name, sql in tables if "autoincrement" in words(sql))
    known = dict(connection.own("SELECT name, seq FROM sqlite_sequence")) if names else {}
    return {name: known.get(name, 0) for name in names}
