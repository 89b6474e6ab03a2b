"""Copies a `Database`'s rows into its edited tables, and reports the data that doesn't fit."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Iterator

from txraft.errors import DatabaseError
from txraft.formats.sentences import without_statement
from txraft.parts.database import schema
from txraft.parts.database.connection import Connection
from txraft.parts.database.engine import apsw
from txraft.parts.database.importing import alias_of_rowid, copy_counters, users_tables
from txraft.parts.database.receiving import ImageReceiver
from txraft.parts.database.store import Store
from txraft.parts.database.tokens import lower, quoted
from txraft.util.text import counted


def carry_rows(
    chunks: Iterator[bytes], store: Store | None, directory: str
) -> tuple[dict[str, str], dict[str, object]]:
    """
    Read an old database from snapshot chunks, and fill the empty tables of `store`. Tables and columns match by name.

    Return the `losses` and `filled` of `CarriedState`. Afterwards, the store may be used only for taking a snapshot.
    """
    receiver = ImageReceiver(directory)
    while not receiver.is_done:
        receiver.add(next(chunks))
    with contextlib.closing(Connection(pages := receiver.finish().pages)) as source:
        if store is None or schema.text_of(source) != schema.text_of(store.connection):
            copy = _Copy(source, store.connection if store else None)
            return copy.losses, copy.filled
    store.install(pages)
    return {}, {}


class _Copy:
    """Copies all tables from `source` to `target` on construction, with triggers disabled, and records what is lost."""

    def __init__(self, source: Connection, target: Connection | None) -> None:
        self.losses: dict[str, str] = {}
        self.filled: dict[str, object] = {}
        self._source = source
        self._refused = Counter[str]()
        old, new = users_tables(source), users_tables(target) if target else {}
        for table in (each for key, each in old.items() if key not in new):
            self._lose(f"the table {table.name}", table, "1", "row")
        if target is None:
            return
        self._target = target
        target.raw.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
        target.own("PRAGMA foreign_keys=OFF")
        target.own("BEGIN")
        for key in filter(new.__contains__, old):
            self._copy(old[key], new[key])
        copy_counters(source.raw, target)
        self._delete_orphans(new)
        target.own("COMMIT")
        self.losses |= {what: counted(count, "row") for what, count in self._refused.items()}

    def _lose(self, what: str, table: schema.Table, condition: str, word: str) -> None:
        if count := self._source.own(f"SELECT count(*) FROM {quoted(table.name)} WHERE {condition}")[0][0]:
            self.losses[what] = counted(count, word)

    def _copy(self, old: schema.Table, new: schema.Table) -> None:
        name = quoted(new.name)
        theirs = {lower(row[1]): row for row in self._source.own(f"PRAGMA table_xinfo({name})")}
        # Unlike `table_xinfo`, this leaves out generated columns.
        ours = {lower(row[1]): row for row in self._target.own(f"PRAGMA table_info({name})")}
        may_be_renamed = bool(ours.keys() - theirs.keys())
        for key, (_, column, _, _, default, _, is_generated) in theirs.items():
            if key not in ours and not is_generated:
                usual = default if _LITERAL.fullmatch(default or "") and not may_be_renamed else "''"
                self._lose(f"the column {old.name}.{column}", old, f"{quoted(column)} NOT IN ('', {usual})", "value")
        alias = alias_of_rowid(self._target, new)
        reads = {new.rowid: old.rowid} if new.rowid and old.rowid and alias not in theirs else {}
        reads |= {row[1]: quoted(row[1]) for key, row in ours.items() if key in theirs}
        # What replaces NULL in each NOT NULL column. None stands for its default.
        required = {row[1]: None if row[4] else _empty(row[2]) for key, row in ours.items() if row[3] and key != alias}
        select = f"SELECT {', '.join(reads.values()) or 'NULL'} FROM {name} ORDER BY {old.order}"
        for row in self._source.raw.execute(select):
            self._insert(new.name, dict(zip(reads, row, strict=False)), required)

    def _insert(self, table: str, row: dict[str, object], required: dict[str, object]) -> None:
        lacking = {column: value for column, value in required.items() if row.get(column) is None}
        values = {
            column: value for column, value in (row | lacking).items() if value is not None or column not in lacking
        }
        checked = [*(row | values)]
        # ABORT overrides a declared ON CONFLICT, which would skip or replace rows.
        sql = (
            f"INSERT OR ABORT INTO {quoted(table)} ({', '.join(map(quoted, values))}) "
            f"VALUES ({', '.join('?' * len(values))}) RETURNING {', '.join(map(quoted, checked))}"
        )
        try:
            if sql not in self._target.checked:
                self._target.check(sql, (*values.values(),))
            [stored] = self._target.run(sql, (*values.values(),))
        except DatabaseError as error:
            self._refused[f"rows of {table} ({without_statement(error)})"] += 1
            return
        for column, now in zip(checked, stored, strict=True):
            if column in lacking:
                self.filled[f"{table}.{column}"] = now
            elif (was := row[column]) not in (None, now) and str(now) not in (f"{was}", f"{was}.0"):
                self.losses.setdefault(f"digits in {table}.{column}", f"{was!r:.40} becomes {now!r}")

    def _delete_orphans(self, tables: dict[str, schema.Table]) -> None:
        while orphans := self._target.own("SELECT * FROM pragma_foreign_key_check"):
            for name, rowid, parent, _ in orphans:
                if rowid is None:
                    raise DatabaseError(f"rows of {name} would refer to missing rows of {parent}; delete them first")
                sql = f"DELETE FROM {quoted(name)} WHERE {tables[lower(name)].rowid} = ? RETURNING 1"
                if self._target.own(sql, (rowid,)):
                    self._refused[f"rows of {name} (they refer to missing rows of {parent})"] += 1


_LITERAL = re.compile(r"'([^']|'')*'|[-+]?[\d.]+|true|false", re.I)


def _empty(declared_type: str) -> object:
    """Return the placeholder for a missing value in a NOT NULL column of this SQL type: "", b"" or 0."""
    kind = lower(declared_type)
    return "" if re.search("char|clob|text", kind) else b"" if "blob" in kind else 0
