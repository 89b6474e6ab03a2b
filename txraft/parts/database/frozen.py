"""The rows at one moment, for snapshots and digests. Their children use this, and never the server's connection."""

import contextlib
import hashlib
from collections.abc import Callable, Iterator

import msgspec

from txraft.errors import DatabaseError
from txraft.parts.database.connection import Connection
from txraft.parts.database.pages import Pages
from txraft.parts.database.revision_rules import Rules
from txraft.parts.database.schema import Table, tables
from txraft.parts.database.tokens import lower, quoted

_BYTES_PER_VALUE = 200
_STEP_BYTES = 64 << 10
_encode = msgspec.msgpack.Encoder().encode


class DatabaseImage(msgspec.Struct, frozen=True):
    """The result of `Store.freeze`. Drop it soon: until then, changed pages take space twice."""

    pages: Pages
    rules: Rules
    guarded: Callable[[], contextlib.AbstractContextManager[None]]  # Stops the server if a page is damaged.

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks for a snapshot."""
        with self.guarded():
            yield from self.pages.chunks(self.rules.has_sparse_snapshots)

    def digests(self, progress: Callable[[int], None]) -> dict[str, bytes]:
        """Return a digest of each table. It depends on the rows and their ids, and not on how SQLite stores them."""
        found = {}
        with self.guarded(), contextlib.closing(Connection(self.pages)) as connection:
            for table in tables(connection):
                columns = [*filter(None, [table.rowid]), *map(quoted, table.stored)]
                try:
                    found[lower(table.name)] = _digest(connection, table, columns, progress)
                except DatabaseError:
                    # A text isn't UTF-8, as after CAST(x'ff' AS TEXT).
                    columns = [f"iif(typeof({each}) = 'text', 't' || hex({each}), {each})" for each in columns]
                    found[lower(table.name)] = _digest(connection, table, columns, progress)
        return found


def _digest(connection: Connection, table: Table, columns: list[str], progress: Callable[[int], None]) -> bytes:
    digest, data, count = hashlib.blake2b(digest_size=16), bytearray(), 0
    sql = f"SELECT {', '.join(columns)} FROM {quoted(table.name)} ORDER BY {table.order}"
    with contextlib.closing(connection.stream(sql, ())) as rows:  # type: ignore[type-var]
        for row in rows:
            data += _encode(row)
            count += 1
            if len(data) >= _STEP_BYTES:
                digest.update(data)
                progress(count * len(columns) + len(data) // _BYTES_PER_VALUE)
                data, count = bytearray(), 0
    progress(count * len(columns))
    digest.update(data)
    return digest.digest()
