"""
Updates each table's digest incrementally, so that comparing replicas doesn't require reading the rows.

The digest is the sum of the rows' hashes. When a row first changes, SQLite's preupdate hook subtracts its hash and
records its key. Between two commands, `settle` adds the hashes of the rows that now have those keys. So rollbacks,
triggers and cascades need no special handling.

If that would be slow or has failed, the table's sum becomes unknown, and the next digest scans the table. Servers may
differ in which sums they know, since a scan gives the same value.

A table is always scanned if it has a `VIRTUAL` column, text that isn't UTF-8, or a `WITHOUT ROWID` key that repeats a
column with different collations.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import itemgetter
from typing import Any

from txraft.errors import DatabaseError
from txraft.machine_extras import Scanned
from txraft.parts.database import schema
from txraft.parts.database.connection import Connection, Statement
from txraft.parts.database.engine import apsw
from txraft.parts.database.frozen import DatabaseImage, encode_row, hash_of, sum_as_bytes
from txraft.parts.database.tokens import lower, quoted

BULK_ROWS = 4000
BULK_BYTES = 16 << 20
"""
If a command changes more of a table than `BULK_ROWS` or `BULK_BYTES`, tracking stops and the sum becomes unknown.

The command then continues at nearly full speed.
"""

BATCH_ROWS = 256
BATCH_BYTES = 1 << 20
"""Changed rows are hashed in batches of about `BATCH_ROWS` or `BATCH_BYTES`, while they are still in SQLite's cache."""

HAS_HOOK = hasattr(apsw.Connection, "preupdate_hook")

_ROW_BYTES = BATCH_BYTES // BATCH_ROWS
_LONG = frozenset([str, bytes])
_REAL_AFFINITY = re.compile("(?!.*(int|char|clob|text|blob)).*(real|floa|doub)", re.DOTALL)
_epochs = itertools.count()


def _picker(places: list[int]) -> Callable[[Any], tuple[Any, ...]]:
    """Like `itemgetter(*places)`, but the returned function produces a tuple even for a single index."""
    return itemgetter(*places) if len(places) > 1 else itemgetter(slice(places[0], places[0] + 1))


class _TableSum:
    """
    The running sum of one table's row hashes. Once the rows in `keys` are added, the digest is `base + change`.

    :ivar epoch: identifies the current period of uninterrupted tracking. A new epoch starts when a change is missed.
    :ivar base: the sum at the start of the epoch; None if it is unknown.
    :ivar keys: the keys of the rows changed since `settle`. None means that tracking has stopped, and a new epoch
        starts at the next `settle`.
    :ivar rows: the number of changes that the hook has seen since `settle`. `size` counts the bytes that it has hashed.
    """

    def __init__(self, table: schema.Table, columns: list[Any], base: bytes | None) -> None:
        self.epoch = next(_epochs)
        self.base = None if base is None else int.from_bytes(base)
        self.keys: set[tuple[Any, ...]] | None = set()
        self.change = self.rows = self.size = 0
        self._key_in = _picker([table.stored.index(name) for name in table.key]) if table.key else None
        self._reals = [row[0] for row in columns if row[4] is not None and _REAL_AFFINITY.match(lower(row[2]))]
        # The first term finds the row. The second keeps the keys 'a' and 'A' from both finding it under NOCASE.
        terms = [
            f"{quoted(name)} = ?{number} COLLATE {quoted(collation)} AND +{quoted(name)} = ?{number} COLLATE BINARY"
            for number, (name, collation) in enumerate(table.key.items(), 1)
        ]
        where = " AND ".join(terms) or f"{table.rowid} = ?"
        self._select = f"SELECT {', '.join(table.hashed)} FROM {quoted(table.name)} WHERE {where}"
        self._select_any = f"SELECT 1 FROM {quoted(table.name)} LIMIT 1"

    def forget(self) -> None:
        self.epoch = next(_epochs)
        self.base = self.keys = None
        self.rows = self.size = 0

    def learn_if_empty(self, connection: Connection) -> None:
        """When tracking starts or restarts, set an unknown sum to 0 if the table is empty, so that it needs no scan."""
        if self.base is None and not connection.own(self._select_any):
            self.base = self.change = 0

    def note(self, update: apsw.PreUpdate, keys: set[tuple[Any, ...]]) -> None:
        """
        Add the old and new keys of a row that is about to change to `keys`. On its first change, subtract its hash.
        """
        opcode = update.opcode
        if opcode != apsw.SQLITE_INSERT:
            key = self._key_in(update.old) if self._key_in else (update.rowid,)
            if key not in keys:
                keys.add(key)
                self._subtract(() if self._key_in else key, update.old)
        if opcode != apsw.SQLITE_DELETE:
            keys.add(self._key_in(update.new) if self._key_in else (update.rowid_new,))

    def _subtract(self, rowid: tuple[int, ...], values: Any) -> None:
        for at in self._reals:
            # After ADD COLUMN x REAL DEFAULT 1, the hook reports 1, whereas SELECT returns 1.0.
            if type(values[at]) is int:
                values = (*values[:at], float(values[at]), *values[at + 1 :])
        data = encode_row(rowid + values)
        self.change -= hash_of(data)
        self.size += len(data)

    def settle(self, connection: Connection) -> int:
        """
        Add the hashes of the rows that now have the recorded keys.

        Return the total size in bytes of the old rows or of the new rows, whichever is larger.
        """
        size = 0
        try:
            with contextlib.closing(connection.stream_many(self._select, self.keys or ())) as rows:
                for data in map(encode_row, rows):
                    self.change += hash_of(data)
                    size += len(data)
                    if size > BULK_BYTES:
                        self.forget()
                        break
        except DatabaseError:
            # A text isn't UTF-8.
            self.forget()
        if self.keys is None:
            self.learn_if_empty(connection)
        size = max(size, self.size)
        self.keys = set()
        self.rows = self.size = 0
        return size


class Sums:
    """
    The running sums of all tables in a store. See `txraft.machine_extras.TableSums`.

    A store keeps the same instance when it reconnects.

    :ivar rows_left: how many more rows may change before `settle` should be called.
    """

    def __init__(self) -> None:
        this: Any = weakref.ref(self)  # See `Connection._weakly`. A proxy would slow each use of an attribute.
        self._hook = lambda update: this()._on_update(update)
        self._reading: tuple[bool, Callable[[], float], dict[str, Scanned]] | None = None
        self.detach()

    def detach(self) -> None:
        """Forget all sums, since the connection is being closed."""
        self.corrected: set[str] = set()
        self.rows_left = self._batch_rows = 1
        self._raw: apsw.Connection | None = None
        self._tables: dict[str, _TableSum] = {}
        # The tables changed since `settle`, by name as SQLite reports it.
        self._changed: dict[str, _TableSum | None] = {}
        self._statement: Statement | None = None
        self._is_hooked = False

    def attach(self, connection: Connection, known: Mapping[str, bytes]) -> None:
        """Start tracking changes on a new connection. `known` has the initial sums, such as those from a snapshot."""
        if not (connection.rules.has_sums and HAS_HOOK):
            return
        for table in schema.tables(connection):
            name = lower(table.name)
            columns = connection.own(f"PRAGMA table_xinfo({quoted(table.name)})")
            # If a primary key repeats a column with different collations, the hook may report defaults for a row's last
            # values.
            repeats_column = len(connection.own(f"PRAGMA index_xinfo({quoted(table.name)})")) > len(columns)
            # The hook can't read a row with a virtual column, and isn't called for `sqlite_sequence`.
            if len(columns) == len(table.stored) and not repeats_column and name != "sqlite_sequence":
                self._tables[name] = _TableSum(table, columns, known.get(name))
                self._tables[name].learn_if_empty(connection)
        self._raw = connection.raw
        self._set_hook(True)

    # -- tracking changes

    def before(self, statement: Statement, parameters: Any) -> None:
        """Prepare for a statement that writes."""
        self._statement = statement
        # The hook doesn't read new rows, so estimate their size from the parameters. Otherwise a batch that was sized
        # for small rows could fill up with large ones.
        for value in parameters.values() if type(parameters) is dict else parameters:
            if type(value) in _LONG and len(value) > _ROW_BYTES:
                self.rows_left -= len(value) // _ROW_BYTES
        if statement.empties_table:
            # SQLite uses its truncate optimization only if no hook is set when it compiles the statement. So this kind
            # of statement always runs without the hook, and all others start with it.
            self._stop_tracking()
        elif not self._is_hooked:
            self._set_hook(True)

    def _set_hook(self, is_on: bool) -> None:
        if self._raw is not None and is_on != self._is_hooked:
            self._is_hooked = is_on
            # The id distinguishes this hook from the one that a script's dry run sets.
            self._raw.preupdate_hook(self._hook if is_on else None, id=__name__)

    def _on_update(self, update: apsw.PreUpdate) -> None:
        name = update.table_name
        table = self._changed.get(name) or self._changed.setdefault(name, self._tables.get(lower(name)))
        self.rows_left -= 1
        if table is None:
            if self.rows_left < -BULK_ROWS:
                self._stop_tracking()
            return
        table.rows += 1
        if table.rows > BULK_ROWS or table.size > BULK_BYTES:
            self._stop_tracking()
        elif table.keys is not None:
            if table.size > BATCH_BYTES:
                self.rows_left = 0
            try:
                table.note(update, table.keys)
            except Exception:
                # For example, a text isn't UTF-8. Whatever the error, the statement must behave as it does on the other
                # servers.
                self._forget([lower(name)])

    def _stop_tracking(self) -> None:
        """
        Remove the hook for the rest of the statement, and mark the sums of the tables that it may write as unknown.
        """
        self._set_hook(False)
        self._forget(self._statement.tables if self._statement else self._tables)

    def _forget(self, names: Iterable[str]) -> None:
        self.rows_left = 0
        for name in self._tables.keys() & names:
            self._changed[name] = self._tables[name]
            self._tables[name].forget()

    def settle(self, connection: Connection) -> None:
        """Bring the sums up to date. The changes made so far must not be rolled back afterwards."""
        if changed := {*filter(None, self._changed.values())}:
            rows = sum(table.rows for table in changed)
            size = sum(table.settle(connection) for table in changed)
            self._batch_rows = min(BATCH_ROWS, 1 + rows * BATCH_BYTES // (size + 1))
        self._changed.clear()
        self.rows_left = self._batch_rows
        self._statement = None
        self._set_hook(True)

    # -- digests

    @property
    def unknown(self) -> list[str]:
        return [name for name, table in self._tables.items() if table.base is None]

    def _known(self) -> dict[str, bytes]:
        tables = self._tables.items()
        return {name: sum_as_bytes(table.base + table.change) for name, table in tables if table.base is not None}

    def to_save(self) -> dict[str, bytes]:
        """Return the sums for a snapshot. Call `settle` first."""
        return {name: digest for name, digest in self._known().items() if name not in self.corrected}

    @contextlib.contextmanager
    def reading(self, scans: bool, cpu_s: Callable[[], float]) -> Iterator[dict[str, Scanned]]:
        self._reading = scans, cpu_s, {}
        try:
            yield self._reading[2]
        finally:
            self._reading = None

    def digests(self, image: DatabaseImage, progress: Callable[[int], None]) -> dict[str, bytes]:
        """
        Return each table's digest, given an image of the current rows.

        Inside a `reading` block, known sums may be used. Otherwise, every table is scanned.
        """
        if self._reading is None:
            return image.digests(progress)
        scans, cpu_s, scanned = self._reading
        digests = {} if scans else self._known()
        began_s = cpu_s()
        for name, digest, is_utf8 in image.scan(progress, skipped={*digests}):
            digests[name] = digest
            if is_utf8 and (table := self._tables.get(name)) is not None:
                base = sum_as_bytes(int.from_bytes(digest) - table.change)
                scanned[name] = Scanned(table.epoch, base, cpu_s() - began_s)
            began_s = cpu_s()
        return digests

    def learn(self, scanned: Mapping[str, Scanned]) -> list[str]:
        wrong = []
        for name, found in scanned.items():
            table = self._tables.get(name)
            if table is not None and table.epoch == found.epoch:
                base = int.from_bytes(found.base)
                if table.base not in (None, base):
                    wrong.append(name)
                table.base = base
        self.corrected.update(wrong)
        return wrong
