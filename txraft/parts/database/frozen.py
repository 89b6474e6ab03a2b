"""
A point-in-time image of a database, for snapshots and digests.

The forked children that compute these read the image, and never use the server's connection.
"""

import contextlib
import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import msgspec
import xxhash

from txraft.errors import DatabaseError
from txraft.parts.database.connection import Connection
from txraft.parts.database.pages import MemoryFile, Pages
from txraft.parts.database.revision_rules import Rules
from txraft.parts.database.schema import Table, tables
from txraft.parts.database.tokens import lower, quoted

_BYTES_PER_VALUE = 200
_STEP_BYTES = 64 << 10

encode_row = msgspec.msgpack.Encoder().encode
hash_of = xxhash.xxh3_128_intdigest


def sum_as_bytes(total: int) -> bytes:
    """Convert the sum of a table's row hashes into the table's 16-byte digest. See docs/formats.md."""
    return (total % (1 << 128)).to_bytes(16)


class DatabaseImage(msgspec.Struct, frozen=True):
    """
    A read-only, point-in-time image of a database, as returned by `Store.freeze`.

    Release it soon: while it exists, each changed page is stored twice.
    """

    pages: Pages
    rules: Rules
    guarded: Callable[[], contextlib.AbstractContextManager[None]]  # Stops the server if a page is damaged.
    sums: dict[str, bytes]  # The digests that are known without a scan, by table.

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks for a snapshot."""
        with self.guarded():
            chunks = self.pages.chunks(self.rules.has_sparse_snapshots)
            # An in-memory database omits the sums: identical histories must give identical bytes, and servers may
            # differ in which sums they know.
            if self.sums and self.rules.has_sums and not isinstance(self.pages.file, MemoryFile):
                yield next(chunks) + msgspec.msgpack.encode(self.sums)
            yield from chunks

    def digests(self, progress: Callable[[int], None]) -> dict[str, bytes]:
        """Return a digest of each table. It depends on the rows and their ids, and not on how SQLite stores them."""
        return {name: digest for name, digest, _ in self.scan(progress)}

    def scan(self, progress: Callable[[int], None], skipped: Collection[str] = ()) -> Iterator[tuple[str, bytes, bool]]:
        """Scan each table that isn't in `skipped`. Yield its name, its digest, and whether all its texts are UTF-8."""
        with self.guarded(), contextlib.closing(Connection(self.pages)) as connection:
            for table in tables(connection):
                if (name := lower(table.name)) in skipped:
                    continue
                try:
                    yield name, self._digest(connection, table, table.hashed, progress), True
                except DatabaseError:
                    # A text isn't UTF-8, as after CAST(x'ff' AS TEXT).
                    columns = [f"iif(typeof({each}) = 'text', 't' || hex({each}), {each})" for each in table.hashed]
                    yield name, self._digest(connection, table, columns, progress), False

    def _digest(
        self, connection: Connection, table: Table, columns: list[str], progress: Callable[[int], None]
    ) -> bytes:
        sql = f"SELECT {', '.join(columns)} FROM {quoted(table.name)} ORDER BY {table.order}"
        with contextlib.closing(connection.stream(sql, ())) as rows:
            batches = _batches(rows, len(columns), progress)
            if self.rules.has_sums:
                return sum_as_bytes(sum(sum(map(hash_of, batch)) for batch in batches))
            digest = hashlib.blake2b(digest_size=16)
            for batch in batches:
                digest.update(b"".join(batch))
            return digest.digest()


def _batches(rows: Iterable[Any], width: int, progress: Callable[[int], None]) -> Iterator[list[bytes]]:
    """Yield the encoded rows in batches of about `_STEP_BYTES`, and report progress for each batch."""
    batch, size = [], 0
    for data in map(encode_row, rows):
        batch.append(data)
        size += len(data)
        if size >= _STEP_BYTES:
            progress(len(batch) * width + size // _BYTES_PER_VALUE)
            yield batch
            batch, size = [], 0
    progress(len(batch) * width)
    yield batch
