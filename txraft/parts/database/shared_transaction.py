"""
Groups commands into one SQLite transaction, with a savepoint for each, because a commit costs more than a command.

Only `SharedTransaction` may end the transaction: `Connection.check` rejects ROLLBACK in all its forms, and a write is
never interrupted. If the transaction ends anyway, this server stops.
"""

from txraft.errors import DatabaseError
from txraft.parts.database import schema
from txraft.parts.database.connection import CACHE_KIB, Connection, violation
from txraft.parts.database.engine import apsw
from txraft.parts.database.pages import PAGE_BYTES, MemoryFile

SHARED_ROWS = 1000
SHARED_BYTES = 8 << 20
"""
The shared transaction is committed after `SHARED_ROWS` changed rows, or when SQLite's memory has grown by this much.

Each row may change a page of each index, and the server is blocked while a commit writes these pages.
"""

_UNWRITTEN_PAGES = 2 * (CACHE_KIB << 10) // PAGE_BYTES
"""An upper bound on the pages of an on-disk database that exist only in SQLite's cache."""


class SharedTransaction:
    """
    Manages each command's savepoint, enforces the size limit, and decides when SQLite commits.

    A store keeps the same instance when it reconnects.
    """

    def __init__(self) -> None:
        # How many of the running command's savepoints exist in SQLite. They are created lazily, at a write.
        self.savepoints = 0
        self.has_commands = False  # Whether the transaction holds finished commands that aren't committed yet.
        self._shared_rows = 0
        self._commit_at_rows = 0
        self._commit_at_bytes = 0
        self._has_deferred_keys = False
        # By savepoint depth: whether a deferred foreign key was already violated there.
        self._had_key_violations: dict[int, bool] = {}
        self._max_bytes = 0
        self._safe_pages = 0  # With fewer pages than this, the database is surely within its limit.
        # The pages in use before this command. It may be too low while the database is within its limit.
        self._used_pages = 0

    def attach(self, connection: Connection, max_bytes: int) -> None:
        """Prepare for commands on a new connection."""
        self._shared_rows = 0 if isinstance(connection.pages.file, MemoryFile) else SHARED_ROWS
        self._has_deferred_keys = schema.has_deferred_keys(connection)
        self.limit(connection, max_bytes)

    def forget(self) -> None:
        """Reset the state because the transaction is gone, for example when its connection is closed."""
        self.savepoints = 0
        self.has_commands = False

    def prepare_write(self, connection: Connection, depth: int) -> None:
        """Begin the transaction if necessary, and set savepoints until there are `depth` of them."""
        if not (self.has_commands or self.savepoints):
            connection.do("BEGIN")
            self._commit_at_bytes = apsw.memory_used() + SHARED_BYTES
            self._commit_at_rows = connection.raw.total_changes() + self._shared_rows
        while self.savepoints < depth:
            connection.do("SAVEPOINT s")
            self.savepoints += 1
            if self._has_deferred_keys:
                self._had_key_violations[self.savepoints] = connection.has_foreign_key_violations

    def rollback(self, connection: Connection) -> None:
        """Undo the changes since the last savepoint."""
        if self.savepoints == 1 and not self.has_commands:
            self.savepoints = 0
            self.end(connection, "ROLLBACK")
        else:
            connection.own("ROLLBACK TO s")
            self.release(connection, is_undone=True)

    def release(self, connection: Connection, is_undone: bool = False) -> None:
        """
        Release the innermost savepoint. If that finishes a command, commit when enough changes have accumulated.

        :raises DatabaseError: the savepoint's changes violate a deferred foreign key or the size limit. With
            `is_undone`, they have been rolled back, and aren't checked.
        """
        if not is_undone:
            if (
                self._has_deferred_keys
                and connection.has_foreign_key_violations
                and not self._had_key_violations[self.savepoints]
            ):
                raise violation("foreign_key", "FOREIGN KEY constraint failed at the end of the command")
            must_count = self._has_deferred_keys or len(connection.pages.places) >= self._safe_pages
            used = self.require_space(connection) if must_count else 0
            if self.savepoints == 1:
                self._used_pages = used
        connection.do("RELEASE s")
        self.savepoints -= 1
        if not self.savepoints:
            self.has_commands = True
            # Otherwise, `last_insert_rowid()` would show this command's row to a later call, except on a server that
            # has restarted since.
            connection.raw.set_last_insert_rowid(0)
            if connection.raw.total_changes() >= self._commit_at_rows or apsw.memory_used() > self._commit_at_bytes:
                self.end(connection, "COMMIT")

    def end(self, connection: Connection, how: str) -> None:
        """End SQLite's transaction with COMMIT or ROLLBACK."""
        connection.own(how)
        connection.raw.set_last_insert_rowid(0)
        self.has_commands = False
        if type(connection.pages.file) is MemoryFile:
            # After a rollback, the cache keeps old data in free pages. Drop the cache, or the file's bytes would depend
            # on when the server last restarted.
            connection.raw.release_memory()

    def limit(self, connection: Connection, max_bytes: int) -> None:
        """Set the size limit. SQLite's own limit isn't used, since its error would look like a full disk."""
        self._max_bytes = max_bytes
        self._used_pages = connection.used_pages()
        is_on_disk = not isinstance(connection.pages.file, MemoryFile)
        self._safe_pages = max_bytes // PAGE_BYTES - _UNWRITTEN_PAGES if is_on_disk else 0

    def require_space(self, connection: Connection) -> int:
        """
        Enforce the size limit. Return the number of used pages, or 0 if even the total page count is within the limit.

        :raises DatabaseError: the database has grown, and exceeds its limit.
        """
        if connection.own("PRAGMA page_count")[0][0] * PAGE_BYTES <= self._max_bytes:
            return 0
        used = connection.used_pages()
        if used * PAGE_BYTES > self._max_bytes and used > self._used_pages:
            raise DatabaseError(
                f"the database is full: it would have {used * PAGE_BYTES} bytes, and max_bytes is {self._max_bytes}; "
                "delete rows, or raise max_bytes and the machine's version"
            )
        return used
