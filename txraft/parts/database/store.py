"""
`Store`: owns the connection to one machine's database, and runs statements, scripts and migrations on it.

See `txraft.typed.model.stores.Store`.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from txraft.errors import DatabaseError, DatabaseFailed, InvalidStatement, Stopped
from txraft.formats.sentences import with_statement
from txraft.parts.database import doubts, extending, hooks, indexes, schema, scripts
from txraft.parts.database.connection import VERSION, Connection, Interrupted, Statement
from txraft.parts.database.counters import Counters
from txraft.parts.database.engine import forking
from txraft.parts.database.frozen import DatabaseImage
from txraft.parts.database.pages import PAGE_BYTES, File, Pages, descriptors, failure, new_file
from txraft.parts.database.query_timer import QueryTimer
from txraft.parts.database.receiving import Content, ImageReceiver
from txraft.parts.database.revision_rules import rules_of
from txraft.parts.database.shared_transaction import SharedTransaction
from txraft.parts.database.sums import Sums
from txraft.parts.database.tokens import shown
from txraft.parts.database.values import checked
from txraft.typed.versions.scripts import Script, Step
from txraft.util.breakpoints import running_s

CALLBACK_FRAMES = 16
"""
The number of stack frames that must be available for SQLite's callbacks before a statement runs.

A `RecursionError` in a callback would look like a disk failure, so a query with infinite recursion could otherwise stop
one server after another.
"""


class Store:
    """
    The SQLite implementation of `txraft.typed.model.stores.Store`. The tables are created on first use.

    :param part: the `Database`. It provides `now`, `random`, and `_txraft_declared` with the class's schema and size
        limit.
    """

    libraries = (("SQLite", VERSION),)
    receiver = ImageReceiver
    new_file = staticmethod(new_file)
    elements = staticmethod(extending.elements)
    descriptors = descriptors

    def __init__(self, part: Any) -> None:
        self.directory: str | None = None
        self.trouble: DatabaseFailed | None = None
        self.on_trouble: Callable[[DatabaseFailed], None] | None = None
        self.is_active = True
        self.interrupted = ""
        self.installs = 0
        self._part = part
        self._connection: Connection | None = None
        self._max_bytes: int | None = None
        self._depth = 0  # The running command's savepoint depth; 0 if no command is running.
        self._is_migrating = False
        self._transaction = SharedTransaction()
        self._sums = Sums()
        self._timer = QueryTimer()
        self._counters = Counters()
        self._old_columns: extending.Columns = {}  # What the tables had before the running migration.

    def __deepcopy__(self, memo: dict[int, Any]) -> Store:
        if self._depth or self._is_migrating:
            raise DatabaseError("a Database can't be copied in a command or a migration; raise an exception to undo it")
        other = memo[id(self)] = Store(None)
        # `install` needs the limit, and the part's copy may not have its attributes yet.
        other._part, other._max_bytes = copy.deepcopy(self._part, memo), self.max_bytes
        if self._connection is not None:
            other.install(self.freeze().pages.copy_to(new_file(self._connection.pages.file.directory)))
        return other

    # -- the connection

    @property
    def is_open(self) -> bool:
        return self._connection is not None

    @property
    def connection(self) -> Connection:
        """The connection, opened on first use. :raises DatabaseFailed: the database has failed on this server."""
        if self.trouble is not None:
            raise self.trouble.with_traceback(None)
        if self._connection is None:
            self.create(self._part._txraft_declared[0])
        assert self._connection is not None
        return self._connection

    def declared(self) -> tuple[str, int, dict[str, str]]:
        text, max_bytes = self._part._txraft_declared
        return text, max_bytes, self.objects(text)

    def objects(self, text: str) -> dict[str, str]:
        return dict(schema.declared(text))

    def doubts(self) -> list[str]:
        return [*doubts.about(self._part._txraft_declared[0])]

    def create(self, text: str) -> None:
        with self._guarded():
            pages = Pages(new_file(self.directory))
            with contextlib.closing(Connection(pages)) as connection:
                schema.create(connection, text)
        # Reconnect, so that every server reads the schema from the file, as it does after a restart. The order of
        # indexes can affect a query plan.
        self.install(pages)

    def obstacles(self, old: str, new: str, declared: str) -> tuple[str, ...]:
        return extending.merged(old, new, declared)[1]

    def merged(self, old: str, new: str, declared: str) -> str:
        return extending.merged(old, new, declared)[0]

    def extend(self, old: str, new: str) -> None:
        if (plan := extending.plan(old, new)).statements:
            self._modify_and_reconnect(lambda connection: extending.extend(connection, plan), machine=None)

    def _modify_and_reconnect(self, how: Callable[[Connection], None], machine: Any) -> None:
        """
        Call `how` with a temporary connection to the pages, and then reconnect. `machine` is passed to `Connection`.
        """
        pages = self.detach()
        with self._guarded(), contextlib.closing(Connection(pages, machine)) as connection:
            how(connection)
        self.install(pages)

    def install(self, content: Pages | Content | DatabaseImage) -> None:
        pages, sums = (content, {}) if isinstance(content, Pages) else (content.pages, content.sums)
        self.installs += 1
        self._disconnect()
        with self._guarded():
            connection = self._connection = Connection(pages, self._part)
            schema.guard_rowids(connection)
            self._transaction.attach(connection, self.max_bytes)
            self._sums.attach(connection, sums)
        connection.is_late = self._is_late

    def detach(self) -> Pages:
        pages = self._flushed().pages
        self._disconnect()
        return pages

    def close(self) -> None:
        self.trouble = self.trouble or DatabaseFailed("this server has stopped, or has another class by now")
        self._disconnect()

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        self._transaction.forget()
        self._sums.detach()
        if connection is not None:
            connection.close()

    def fail(self, error: DatabaseFailed) -> DatabaseFailed:
        if self.trouble is None:
            self.trouble = DatabaseFailed(error.problem, error.advice)
            if self.on_trouble is not None:
                self.on_trouble(self.trouble)
        return error

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        """
        Context manager for txraft's internal statements: a `DatabaseFailed` in the body stops the server.

        Since any error in such a statement is fatal, the query time limit is suspended.
        """
        is_query, self._timer.is_query = self._timer.is_query, False
        try:
            yield
        except DatabaseFailed as error:
            self.fail(error)
            raise
        finally:
            self._timer.is_query = is_query

    # -- statements

    def execute(self, sql: str, parameters: Any) -> tuple[list[Any], Statement]:
        """Run a statement for the user's machine. Return its rows, and the `Statement` that describes it."""
        _require_stack(CALLBACK_FRAMES)
        connection = self._connection
        if connection is None or self.trouble is not None:
            connection = self.connection
        parameters = parameters and checked(parameters)
        try:
            statement = connection.checked.get(sql) or self._check(connection, sql, parameters)
            if statement.writes and not self._is_migrating:
                if statement.changes_schema or not self._depth:
                    raise InvalidStatement(with_statement(self._why_read_only(statement), shown(sql)))
                self._transaction.prepare_write(connection, self._depth)
                self._sums.before(statement, parameters)
            elif statement.changes_schema and connection.rules.keeps_counters:
                with self._counters.kept(connection):
                    return connection.run(sql, parameters), statement
            return connection.run(sql, parameters), statement
        except DatabaseFailed as error:
            self.fail(error)
            raise
        except BaseException as error:
            self._require_transaction(connection)
            if isinstance(error, Interrupted):
                self.interrupted = self.interrupted or shown(sql)
                raise DatabaseError(self._timer.why_interrupted(sql)) from None
            raise

    def _check(self, connection: Connection, sql: str, parameters: Any) -> Statement:
        try:
            return connection.check(sql, parameters)
        finally:
            if connection.hooked and not self._timer.is_query:
                raise hooks.refusal(sql, connection.hooked) from None

    def _require_transaction(self, connection: Connection) -> None:
        if (self._transaction.savepoints or self._transaction.has_commands) and not connection.raw.in_transaction:
            raise self.fail(failure(self.directory, f"SQLite has ended its transaction at `{shown(connection.sql)}`"))

    def _why_read_only(self, statement: Statement) -> str:
        if statement.changes_schema:
            return "only a @migration can change the schema"
        if not self.is_active:
            return "the active version has no database yet; use it after `if self.version >= ...`"
        return "only a @command or wake can write, and not a query"

    # -- transactions

    def begin(self, depth: int) -> None:
        if self.trouble is not None:
            raise self.trouble.with_traceback(None)
        if self._sums.rows_left <= 0 and depth == 1:
            with self._guarded():
                self._sums.settle(self.connection)
        self._depth = depth
        if depth == 1:
            self._timer.began = None

    def commit(self, depth: int) -> None:
        if self.trouble is not None:
            raise self.trouble.with_traceback(None)
        if self._transaction.savepoints == depth:
            try:
                self._transaction.release(self._connection or self.connection)
            except DatabaseFailed as error:
                self.fail(error)
                raise
        self._depth = depth - 1

    def rollback(self, depth: int) -> None:
        self._depth = depth - 1
        if self.trouble is not None:
            raise self.trouble.with_traceback(None)
        if self._transaction.savepoints == depth:
            with self._guarded():
                self._transaction.rollback(self.connection)

    def _flushed(self) -> Connection:
        """Commit the shared transaction, bring the table sums up to date, and return the connection."""
        connection = self.connection
        with self._guarded():
            if self._transaction.has_commands:
                self._transaction.end(connection, "COMMIT")
            self._sums.settle(connection)
        return connection

    @property
    def max_bytes(self) -> int:
        """The size limit of the active version."""
        return int(self._max_bytes or self._part._txraft_declared[1])

    def limit(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        if self._connection is not None and self._connection.rules.revision != self._part._txraft_revision:
            # Reconnect to apply the new revision's rules. A connection can't restore a built-in function once it has
            # been overridden. Keep the sums, since this follows each restore of an earlier revision's snapshot.
            self.install(Content(self._flushed().pages, self._sums.to_save()))
        if self._connection is not None:
            with self._guarded():
                self._transaction.limit(self.connection, self.max_bytes)

    @property
    def changed_rows(self) -> int:
        return self.connection.raw.total_changes()

    def sizes(self) -> dict[str, float]:
        """
        Return the used `bytes`, the limit `max_bytes` and, outside of a command, the file size `file_bytes`.

        The result is empty if the database isn't open, or has failed.
        """
        if self._connection is None or self.trouble is not None:
            return {}
        _require_stack(CALLBACK_FRAMES)
        with self._guarded():
            sizes: dict[str, float] = {"bytes": self._connection.used_pages() * PAGE_BYTES}
        sizes["max_bytes"] = self.max_bytes
        return sizes if self._depth else sizes | {"file_bytes": self._connection.pages.file.size}

    # -- time limits

    def begin_query(self) -> None:
        self.interrupted = ""
        self._timer.begin_query(self.directory is not None)

    def end_query(self) -> None:
        self._timer.is_query = False

    @contextlib.contextmanager
    def patient(self, limit_s: float) -> Iterator[None]:
        """
        Replace the query time limit with a total of `limit_s` for the `with` body. See `Store`.

        A forked child keeps using the server's connection. SQLite forbids that with its own VFS, where the child
        doesn't hold the parent's file locks, and may roll back or delete the parent's journal. It is safe with our VFS:

        - There are no file locks, no shared memory, and no named files. `pread` shares no offset with the server.
        - The child writes to no file: `freeze` has ended the transaction, a query only reads, and sorts stay in memory.
        - The server overwrites no page that the child may read, as long as it holds the frozen view.
        - `engine.forking` ensures that the child inherits no locked mutex.
        """
        connection = self.connection
        connection.sort_in_memory(True)
        self._timer.patient_until = running_s() + limit_s
        try:
            yield
        except (Stopped, DatabaseFailed) as error:
            # Only an error in the database file is fatal for the server. A child that is short of memory may fail in
            # any way.
            raise connection.file_error or DatabaseError(f"a slow query has failed: {error}") from None
        finally:
            self._timer.patient_until = None
            connection.sort_in_memory(False)

    def _is_late(self) -> bool:
        if not (self._timer.is_query or self._depth) or self._connection is None:
            return False
        return self._timer.is_late(self._connection.sql)

    @contextlib.contextmanager
    def reading(self) -> Iterator[Connection]:
        """Yield the connection for an operator's queries, subject to the query time limit."""
        connection = self.connection
        with self._guarded():
            self.interrupted = ""
            self._timer.begin_query(may_retry=self.directory is not None)
            try:
                yield connection
            except Interrupted:
                self.interrupted = shown(connection.sql)
                raise DatabaseError(self._timer.why_interrupted(connection.sql)) from None
            finally:
                self.end_query()
                self._require_transaction(connection)
                connection.raw.set_last_insert_rowid(0)

    def repair(self, sql: str) -> int:
        self.execute(sql, ())
        return self.connection.raw.changes()

    def run_script(self, script: Script) -> int:
        if script.before or script.sets_keys:
            return self._alter(script)
        self.begin(1)
        try:
            steps = self._steps(self.connection, script)
            changed = scripts.run(self.connection, script, steps, lambda sql, row: self.execute(sql, row)[1])
            self.commit(1)
        except BaseException:
            self.rollback(1)
            raise
        return changed

    def _alter(self, script: Script) -> int:
        """
        Run a script that changes the schema or the foreign key mode, on a temporary connection.

        Then reconnect, so that the schema is read from the file, as it is after a restart.
        """
        pages = self.detach()
        try:
            with self._guarded(), contextlib.closing(Connection(pages, self._part)) as connection:
                connection.is_late = self._is_late
                with scripts.altering(connection, are_keys_on=not script.before) as execute:
                    changed = scripts.run(connection, script, self._steps(connection, script), execute)
                    if script.before:
                        scripts.require_valid_result(connection, script.after)
                    self._transaction.require_space(connection)
        finally:
            if self.trouble is None:
                self.install(pages)
        return changed

    def _steps(self, connection: Connection, script: Script) -> Iterable[Step]:
        """Return the script's steps to run. An entry runs exactly as written; only a `Trial` adds steps."""
        return script.statements

    # -- forks, indexes and images

    def forking(self) -> contextlib.AbstractContextManager[Callable[[], None] | None]:
        return forking(self._connection.raws if self._connection else ())

    def stale_indexes(self) -> Callable[[Callable[[], bool]], list[str]] | None:
        with self._guarded():
            tables = [*indexes.computed_indexes(self.connection)]

        def find(is_late: Callable[[], bool]) -> list[str]:
            with self._guarded(), contextlib.closing(Connection(self.freeze().pages, self._part)) as connection:
                return indexes.stale(connection, tables, is_late)

        return find if tables else None

    def repair_stale_indexes(self) -> None:
        if indexes.sqlite_version_of(self.connection.pages) != VERSION:
            self._modify_and_reconnect(indexes.mend, self._part)

    def rebuild_indexes(self) -> None:
        if rules_of(self._part._txraft_revision).rebuilds_indexes:
            self._modify_and_reconnect(indexes.rebuild, self._part)

    def freeze(self) -> DatabaseImage:
        pages = self._flushed().pages.freeze()
        return DatabaseImage(pages, rules_of(self._part._txraft_revision), self._guarded, self._sums.to_save())

    @property
    def sums(self) -> Sums | None:
        return self._sums if rules_of(self._part._txraft_revision).has_sums else None

    def digests(self, progress: Callable[[int], None]) -> dict[str, bytes]:
        return self._sums.digests(self.freeze(), progress)

    # -- migrations

    def begin_migration(self, old: DatabaseImage | None, file: File, text: str, alive: Callable[[], None]) -> None:
        self._disconnect()
        self.directory = file.directory
        connection = self._connection = Connection(old.pages.copy_to(file, alive) if old else Pages(file), self._part)
        if old is None:
            schema.create(connection, text)
        self._old_columns = extending.columns_of(connection)
        # With foreign keys on, replacing a table would delete the rows that refer to it. They are checked at the end.
        connection.own("PRAGMA foreign_keys=OFF")
        connection.own("PRAGMA journal_mode=TRUNCATE")
        connection.own("BEGIN")
        self._is_migrating = True

    def end_migration(self, text: str, alive: Callable[[], None]) -> bytes:
        def show_life() -> bool:
            alive()
            return False

        connection = self.connection
        if not connection.raw.in_transaction:
            raise ValueError("an error that the migration has caught has undone all statements before it")
        connection.is_late = show_life
        additions = extending.left_out(connection, text, self._old_columns)
        if additions and not connection.rules.completes_migrations:
            raise ValueError(
                "the migration leaves simple additions to txraft, which needs 0.15 or later on all members; upgrade "
                "them and run `raftctl migrate`, or create the new tables, columns and indexes in the method"
            )
        for sql in additions:
            self.execute(sql, ())
        schema.require_migrated(connection, text)
        connection.own("COMMIT")
        self._is_migrating = False
        return connection.pages.describe()

    def adopt(self, file: File, description: bytes) -> None:
        self.install(Pages.adopt(file, description))


def _require_stack(frames: int) -> None:
    if frames:
        _require_stack(frames - 1)
