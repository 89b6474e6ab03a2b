"""
A SQLite connection that runs only statements that behave the same on every server.

SQLite accesses files only through `_Files`, so a statement can't open any other file. Each statement is checked once.
The check compiles it separately, since SQLite skips the authorizer for a cached statement.

There are two kinds of errors. An invalid statement fails on every server, so its error is the call's outcome. Any other
error is local to this server, which then stops. `_error` lists the errors of the first kind, and treats all others as
the second kind.
"""

from __future__ import annotations

import datetime as dt
import functools
import itertools
import weakref
from collections.abc import Callable, Generator, Iterable
from typing import Any, NamedTuple

from txraft.errors import ConstraintError, DatabaseError, DatabaseFailed, InvalidStatement
from txraft.formats.sentences import with_statement
from txraft.parts.database import dates, hooks, values
from txraft.parts.database.engine import apsw, connect, own_parameter, wait_for_fork
from txraft.parts.database.pages import PAGE_BYTES, File, MemoryFile, Pages, failure, new_file
from txraft.parts.database.revision_rules import Rules, rules_of
from txraft.parts.database.tokens import lower, shown, words

VERSION = apsw.sqlite_lib_version()

MAX_VALUE_BYTES = 64 << 20
"""
The maximum size of a text, blob or row, so that a huge one fails on all servers, not only on one that is out of memory.
"""
CACHE_KIB = 16 << 10
"""The size of SQLite's page cache. A commit writes at most this much, in about 20 ms."""
MAX_STATEMENTS = 256
STEPS = 4000
READS = 128
"""A running statement calls `Connection.is_late` every `STEPS` steps of SQLite's VM, and every `READS` file reads."""

ROW_VERBS = {"select", "values", "with", "insert", "replace", "update", "delete"}
SCHEMA_VERBS = {"create", "alter", "drop", "reindex"}
_INSTEAD = {
    **dict.fromkeys(["begin", "commit", "end", "savepoint", "release"], "; each command is a transaction already"),
    "rollback": "; raise an exception to undo the command",
    "pragma": "; txraft makes the settings, and sqlite_schema has the tables",
    "explain": "; only `raftctl sql` runs EXPLAIN QUERY PLAN",
}
_NO_CLOCK = (
    "the clock or the time zone of one server; write CURRENT_TIMESTAMP for 'now', "
    "which is self.now in UTC, and leave out 'localtime' and 'utc'"
)
_STALE = (
    "If SQLite was updated, an index with WHERE may be stale: see docs/database.md#update-sqlite. "
    "Otherwise check the memory of this host"
)
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_EPOCH_JULIAN_MS = 210_866_760_000_000
_NOW = {"current_timestamp": "%Y-%m-%d %H:%M:%S", "current_date": "%Y-%m-%d", "current_time": "%H:%M:%S"}
_formatted = functools.lru_cache(len(_NOW))(dt.datetime.strftime)
"""A cached `strftime`: the commands of a batch share one time, and formatting it takes as long as a statement."""
_REFUSED = {
    "changes": "use RETURNING",
    "total_changes": "use RETURNING",
    **dict.fromkeys(["load_extension", "fts3_tokenizer", "fts5_locale", "rtreecheck"], "leave it out"),
    **dict.fromkeys(["sqlite_log", "sqlite_compileoption_get", "sqlite_compileoption_used"], "leave it out"),
}
_REPLACED = {"random", "randomblob", *_NOW, *_REFUSED, *dates.WITHOUT_MODIFIERS}
_PRAGMAS = {f"pragma_{name}" for name in connect(":memory:").pragma("pragma_list")}
"""
The pragmas that can be read as tables.

`check` looks for them in the SQL text, since the authorizer isn't asked about a table that is read only for NATURAL
JOIN or USING.
"""
_WRITES = (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE)
_CONSTRAINT_KINDS = {
    apsw.SQLITE_CONSTRAINT_UNIQUE: "unique",
    apsw.SQLITE_CONSTRAINT_PRIMARYKEY: "unique",
    apsw.SQLITE_CONSTRAINT_ROWID: "unique",
    apsw.SQLITE_CONSTRAINT_CHECK: "check",
    apsw.SQLITE_CONSTRAINT_NOTNULL: "not_null",
    apsw.SQLITE_CONSTRAINT_FOREIGNKEY: "foreign_key",
    apsw.SQLITE_CONSTRAINT_DATATYPE: "type",
    apsw.SQLITE_CONSTRAINT_TRIGGER: "trigger",
}
_numbers = itertools.count()


class Statement(NamedTuple):
    """What `Connection.check` has found out about a statement that it accepted."""

    writes: bool
    changes_schema: bool
    columns: tuple[str, ...]
    tables: frozenset[str] = frozenset()  # The tables that it may write, including through triggers and foreign keys.
    empties_table: bool = False  # It is a DELETE without WHERE, and writes no other table.


class Interrupted(DatabaseError):
    """A statement was interrupted because `Connection.is_late` returned True."""


class Connection:
    """
    A connection to the database that is stored in `pages`.

    :ivar is_late: called periodically while a statement runs; returning True interrupts the statement. Beware: if a
        write is interrupted, SQLite rolls back the whole transaction.
    :ivar sql: the running statement, or the most recent one.
    :ivar error_offset: the byte offset of the most recent error that SQLite found in a statement; 0 if it gave none.
    :ivar hooked: the function or collation that release 0.4 would have taken from an apsw hook for the most recently
        checked statement; empty if there is none. See `txraft.parts.database.hooks`.
    :ivar rules: the rules of the revision that was active when this connection was opened.
    :param machine: the `Database`, which provides `now`, `random` and the active revision. With None, the rules of
        revision 1 apply, which are enough to create tables and to read them.
    """

    def __init__(self, pages: Pages, machine: Any = None) -> None:
        self.pages, self.sql, self._machine = pages, "", machine
        self.is_late: Callable[[], bool] = bool
        self.checked: dict[str, Statement] = {}
        self.hooked = self._verb = self._refusal = ""
        self.error_offset = 0
        self._called: set[str] = set()  # The functions that the most recently compiled statement calls.
        self._written: set[str] = set()  # The tables that the most recently compiled statement may write.
        self.rules = rules_of(1 if machine is None else machine._txraft_revision)
        self._schema_verbs = SCHEMA_VERBS if self.rules.allows_reindex else SCHEMA_VERBS - {"reindex"}
        self._is_now_constant = self._has_changed_schema = False
        # The date functions that have been overridden, as (name, argument count).
        self._modified: set[tuple[str, int]] = set()
        # The schema's date calls that must not use 'now'; see `txraft.parts.database.dates`.
        self._fixed: list[dates.CallSite] = []
        self._respelled: dict[str, str] = {}
        self._files = _Files(_Main(pages, self._weakly(Connection._on_reading)), self._weakly(Connection._julian_ms))
        self._dates = dates.Dates(self._files.name)
        try:
            self.raw = connect("database", vfs=self._files.name, statementcachesize=MAX_STATEMENTS)
            self._cursor = self.raw.cursor()
            self._configure()
        except Exception as error:
            raise self._failure(error) from error
        self._define_functions()

    def _weakly(self, method: Callable[..., Any], *arguments: Any) -> Callable[..., Any]:
        """
        Wrap a method as a callback for apsw that references this connection only weakly.

        The garbage collector can't see a reference cycle that passes through apsw.
        """
        return functools.partial(method, weakref.proxy(self), *arguments)

    def _configure(self) -> None:
        raw = self.raw
        raw.drop_modules(None)
        raw.limit(apsw.SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES)
        raw.limit(apsw.SQLITE_LIMIT_ATTACHED, 0)
        # With QPSG, the plan of a statement, and so the order of its rows, doesn't depend on earlier parameters.
        for option, value in {"DEFENSIVE": 1, "ENABLE_QPSG": 1, "DQS_DDL": 0, "DQS_DML": 0}.items():
            raw.config(getattr(apsw, f"SQLITE_DBCONFIG_{option}"), value)
        settings = f"page_size={PAGE_BYTES} locking_mode=EXCLUSIVE synchronous=OFF journal_mode=MEMORY foreign_keys=ON"
        # A build of SQLite may have a different default, but `blanking` doesn't support pointer maps. This setting
        # writes nothing.
        settings += " auto_vacuum=NONE"
        # An in-memory database must have identical bytes after identical histories, because the simulator compares
        # them.
        is_exact = isinstance(self.pages.file, MemoryFile)
        settings += " secure_delete=ON cache_spill=OFF" if is_exact else " secure_delete=OFF"
        for setting in [*settings.split(), f"cache_size=-{CACHE_KIB}"]:
            raw.execute(f"PRAGMA {setting}").fetchall()
        raw.authorizer = self._weakly(Connection._authorize)
        raw.convert_binding = functools.partial(_bound, self.rules)
        raw.set_progress_handler(self._weakly(Connection._on_progress), STEPS)

    def close(self) -> None:
        """Close the connection. If a transaction is open, it is lost and the pages become unusable."""
        self._files.main.is_closed = True
        self.raw.close(True)
        self._dates.close()
        self._files.release()
        self.is_late, self._machine = bool, None
        del self.pages

    @property
    def raws(self) -> list[apsw.Connection | None]:
        """The underlying apsw connections. The one for date functions is None until it is first used."""
        return [self.raw, self._dates.raw]

    @property
    def file_error(self) -> DatabaseFailed | None:
        """The first error in reading or writing the main database file, or None."""
        return self._files.main.trouble

    @property
    def has_foreign_key_violations(self) -> bool:
        """Whether a deferred foreign key constraint is currently violated."""
        return bool(self.raw.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)[0])

    def used_pages(self) -> int:
        """Return the number of pages that count toward the size limit, which excludes free pages."""
        return int(self.own("PRAGMA page_count")[0][0] - self.own("PRAGMA freelist_count")[0][0])

    def enforce_keys(self, are_on: bool) -> None:
        """Turn foreign keys on or off. Unlike the pragma, this works in a transaction."""
        self.raw.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(are_on))

    def sort_in_memory(self, is_in_memory: bool) -> None:
        """Set whether large sorts use memory instead of temporary files, which could use up the log's disk space."""
        self._files.is_in_memory = is_in_memory

    def _on_progress(self) -> bool:
        wait_for_fork()
        return self.is_late()

    def _on_reading(self) -> None:
        # Check the time limit on reads as well, because `count(*)` reads a whole table in a single VM step.
        if self.is_late():
            self.raw.interrupt()

    # -- statements

    def do(self, sql: str) -> None:
        """Run one of txraft's internal statements that returns no rows. :raises DatabaseFailed: for any error."""
        try:
            self._cursor.execute(sql)
        except Exception as error:
            raise self._failure(error) from error

    def own(self, sql: str, parameters: Any = ()) -> list[Any]:
        """Run one of txraft's internal statements, and return its rows. :raises DatabaseFailed: for any error."""
        try:
            return self._cursor.execute(sql, parameters).fetchall()
        except Exception as error:
            raise self._failure(error) from error

    def run(self, sql: str, parameters: Any) -> list[Any]:
        """
        Run a statement that has passed `check`, and return its rows.

        :raises DatabaseError: the statement failed, as it does on every server. Only `Interrupted` is local.
        :raises DatabaseFailed: a failure local to this server. The connection is no longer usable.
        """
        self.sql = sql
        try:
            return self._cursor.execute(self._respelled.get(sql, sql), parameters).fetchall()
        except Exception as error:
            problem = self._error(error)
        # A row that can't be decoded leaves the statement running.
        self._cursor.close(True)
        self._cursor = self.raw.cursor()
        raise problem

    def stream(self, sql: str, parameters: Any) -> Generator[Any]:
        """Like `run`, but yield the rows one by one. The caller must close the generator."""
        return self.stream_many(sql, [parameters])

    def stream_many(self, sql: str, parameters: Iterable[Any]) -> Generator[Any]:
        """Like `stream`, but run the statement with each of several tuples of parameters."""
        self.sql, cursor = sql, self.raw.cursor()
        try:
            # Without `chain`, `yield from` would call the cursor's own `close`, which raises while parameters remain.
            yield from itertools.chain(cursor.executemany(sql, parameters))
        except Exception as error:
            raise self._error(error) from None
        finally:
            cursor.close(True)

    def check(self, sql: str, parameters: Any, may_explain: bool = False) -> Statement:
        """
        Validate a statement without running it, and return what it does. Most results are then cached in `checked`.

        :raises InvalidStatement: the statement is invalid, or could behave differently on different servers.
        """
        self.sql, self.hooked, tokens = sql, "", words(sql)
        verb = tokens[0] if tokens else ""
        is_plan = may_explain and tokens[:3] == ["explain", "query", "plan"] and {*tokens[3:4]} <= ROW_VERBS
        if verb not in ROW_VERBS | self._schema_verbs and not is_plan:
            raise self._invalid(f"a statement begins with SELECT, INSERT, UPDATE or DELETE{_INSTEAD.get(verb, '')}")
        if "rollback" in tokens:
            # A rollback would also undo earlier commands, which share SQLite's transaction.
            raise self._invalid('ROLLBACK is not allowed; use ABORT, or write "rollback" in quotes if it is a name')
        for name in sorted(_PRAGMAS.intersection(lower(each.strip("'\"`[]")) for each in tokens)):
            raise self._invalid(f"{name} can differ between servers; read sqlite_schema")
        changes_schema = verb in self._schema_verbs
        # Clear the cache even if this statement turns out to be invalid. The next statement must go through
        # `_prepare_dates`, or this server's query plans would differ from the other servers'.
        if changes_schema or len(self.checked) >= 4 * MAX_STATEMENTS:
            self.checked.clear()
            self._respelled.clear()
        if self.rules.allows_now:
            self._prepare_dates(tokens, changes_schema)
        is_readonly, columns, length = self._compile(sql, parameters, verb)
        if {*words(sql[length:])} - {";"}:
            raise self._invalid("this is more than one statement; pass one at a time")
        writes = not (is_readonly or is_plan) or changes_schema
        empties_table = verb == "delete" and "where" not in tokens and len(self._written) == 1
        statement = Statement(writes, changes_schema, columns, frozenset(self._written), empties_table)
        if changes_schema and self.rules.allows_now:
            self._fixed += dates.fixed_calls(sql)
        elif statement.writes and self._fixed:
            self._respelled[sql] = dates.with_plain_now(sql, self._fixed)
        if verb in ROW_VERBS and not self.hooked:
            self.checked[sql] = statement
        return statement

    def _compile(self, sql: str, parameters: Any, verb: str) -> tuple[bool, tuple[str, ...], int]:
        """
        Compile the first statement in `sql`. Return whether it is read-only, its column names, and its text length.
        """
        found = []

        def stop(cursor: apsw.Cursor, text: str, _: object) -> bool:
            found.append((cursor.is_readonly, tuple(name for name, _ in cursor.get_description()), len(text)))
            return False

        cursor = self.raw.cursor()
        cursor.exec_trace = stop
        self._verb, self._refusal, self._called, self._written = verb, "", set(), set()
        try:
            cursor.execute(sql, parameters, can_cache=False)
        except apsw.ExecTraceAbort:
            self._update_hooks("")
        except (apsw.SQLError, apsw.AuthError) as error:
            self._update_hooks(str(error))
            self.error_offset = max(0, getattr(error, "error_offset", 0))
            raise self._invalid(self._refusal or str(error)) from None
        except Exception as error:
            raise self._error(error) from None
        finally:
            self._verb = ""
            cursor.close(True)
        return found[0]

    def _update_hooks(self, error: str) -> None:
        if self.rules.stops_for_hooks and self._machine is not None:
            self.hooked = hooks.needed(self._called - _REPLACED, error)

    def _authorize(self, action: int, first: str | None, second: str | None, database: str | None, _: object) -> int:
        # Authorize only during `check`. ALTER and DROP are exempt, since SQLite executes them with internal functions
        # and tables.
        if self._verb in ("", "alter", "drop"):
            return apsw.SQLITE_OK
        why, name = "", lower(first or "")
        if action == apsw.SQLITE_FUNCTION:
            self._called.add(lower(second or ""))
        elif action in _WRITES:
            self._written.add(name)
        if action == apsw.SQLITE_FUNCTION and lower(second or "") in _REFUSED:
            why = _why_refused(lower(second or ""))
        elif action == apsw.SQLITE_CREATE_VTABLE:
            why = "virtual tables are not supported; use an ordinary table"
        elif database == "temp" and action in (*_WRITES, apsw.SQLITE_CREATE_TEMP_TRIGGER):
            why = "temporary objects are in no snapshot; leave TEMP out"
        elif action == apsw.SQLITE_READ and name.startswith("sqlite_temp_"):
            why = f"{first} can differ between servers; read sqlite_schema"
        elif action in _WRITES and name == "sqlite_sequence" and self._verb in ROW_VERBS:
            why = "only SQLite may change sqlite_sequence; insert a row with the id that you want"
        self._refusal = self._refusal or why
        return apsw.SQLITE_DENY if why else apsw.SQLITE_OK

    # -- errors

    def _error(self, error: Exception) -> Exception:
        """
        Translate an apsw error into the exception to raise.

        The exception is a new object, since apsw's traceback includes lines of C code, which must not get into a
        result.
        """
        if self._files.main.trouble is not None:
            return self._files.main.trouble
        if self._files.is_in_memory and _is_out_of_memory(error):
            return MemoryError()
        if isinstance(error, apsw.ConstraintError):
            # SQLite implements a foreign key's RESTRICT as a trigger, so only its message identifies that case.
            is_of_key = str(error) == "FOREIGN KEY constraint failed"
            kind = "foreign_key" if is_of_key else _CONSTRAINT_KINDS.get(getattr(error, "extendedresult", 0), "other")
            return violation(kind, str(error))
        if isinstance(error, apsw.FullError):
            # AUTOINCREMENT has run out of ids; a full disk would arrive as `DatabaseFailed`. Even a row that OR IGNORE
            # skips uses an id.
            why = "AUTOINCREMENT has no id left; pass an id, or replace the table in a migration"
            return violation("other", self._located(why))
        if isinstance(error, apsw.InterruptError):
            return Interrupted()
        if isinstance(error, KeyError):
            return self._invalid(f"the parameter {error} is missing")
        if isinstance(error, apsw.BindingsError | apsw.RangeError | TypeError | InvalidStatement):
            return self._invalid(str(error))
        if isinstance(error, OverflowError):
            return DatabaseError(self._located("an integer has more than 64 bits; store it as a text"))
        if isinstance(error, apsw.SQLError) and str(error).startswith("non-deterministic use of"):
            return DatabaseError(self._located(f"{error}: {dates.FIXED}"))
        if isinstance(error, apsw.SQLError | apsw.MismatchError | apsw.TooBigError | ValueError | DatabaseError):
            return DatabaseError(self._located(str(error)))
        return self._failure(error)

    def _invalid(self, why: str) -> InvalidStatement:
        return InvalidStatement(self._located(why))

    def _located(self, why: str) -> str:
        return with_statement(why, shown(self.sql))

    def _failure(self, error: Exception) -> DatabaseFailed:
        if isinstance(error, DatabaseFailed):
            return error
        # Pages have checksums, so corruption isn't caused by the disk. The cause may be an index that this host's
        # SQLite or C library computes differently.
        advice = _STALE if isinstance(error, apsw.CorruptError) else ""
        return self._files.main.trouble or failure(
            self.pages.file.directory, f"{type(error).__name__}: {error}", advice
        )

    # -- functions

    def _define_functions(self) -> None:
        """
        Replace the SQL functions that could differ between servers. This also covers defaults, triggers and views.
        """
        define: Any = self.raw.create_scalar_function
        define("random", self._weakly(Connection._random), 0)
        define("randomblob", self._weakly(Connection._random_blob), 1)
        for name, pattern in _NOW.items():
            define(name, self._weakly(Connection._now, pattern), 0)
        for name in () if self.rules.allows_now else dates.WITHOUT_MODIFIERS:
            define(name, self._weakly(Connection._date, name), 2 if name == "timediff" else -1, deterministic=True)
        for name in _REFUSED:
            define(name, functools.partial(_refuse, name))
        if self.rules.allows_now:
            # Override the variants with up to four modifiers in advance, so that these don't depend on `dates.calls_in`
            # finding them.
            for name, plain in dates.WITHOUT_MODIFIERS.items():
                for modifiers in range(1, 5):
                    self._define_modified(name, plain + modifiers)
            self._read_schema()

    def _define_modified(self, name: str, count: int) -> None:
        """
        Override a date function for calls with exactly `count` arguments.

        A variadic override would also apply to calls without modifiers.
        """
        is_valid = name != "timediff" and count <= self.raw.limit(apsw.SQLITE_LIMIT_FUNCTION_ARG)
        if is_valid and (name, count) not in self._modified:
            self._modified.add((name, count))
            function = self._weakly(Connection._modified_date, name)
            self.raw.create_scalar_function(name, function, count, deterministic=True)

    def _read_schema(self) -> None:
        is_late, self.is_late = self.is_late, bool
        try:
            texts = self.own("SELECT sql FROM sqlite_schema WHERE sql LIKE '%(%'")
        finally:
            self.is_late = is_late
        self._fixed = []
        for (text,) in texts:
            for call in dates.calls_in(words(text)):
                self._define_modified(call.name, len(call.texts))
            self._fixed += dates.fixed_calls(text)

    def _prepare_dates(self, tokens: list[str], changes_schema: bool) -> None:
        """Define the date and time functions that a statement needs, just before it is compiled."""
        if self._has_changed_schema:
            self._read_schema()
        self._has_changed_schema = changes_schema
        self._define_now(is_constant=not changes_schema)
        for call in dates.calls_in(tokens):
            self._define_modified(call.name, len(call.texts))

    def _define_now(self, is_constant: bool) -> None:
        """
        Define CURRENT_TIMESTAMP, CURRENT_DATE and CURRENT_TIME, marked as deterministic if `is_constant`.

        SQLite evaluates a deterministic function only once per statement, along with any call that has it as an
        argument. But SQLite would also accept such a function in an index or a generated column, so they aren't marked
        in CREATE and ALTER.
        """
        if is_constant != self._is_now_constant:
            self._is_now_constant = is_constant
            for name, pattern in _NOW.items():
                now = self._weakly(Connection._now, pattern)
                self.raw.create_scalar_function(name, now, 0, deterministic=is_constant)

    def _julian_ms(self) -> int:
        self._dates.has_read_clock = True
        return int(_EPOCH_JULIAN_MS + (self._machine.now.astimezone(dt.UTC) - _EPOCH) // dt.timedelta(milliseconds=1))

    def _now(self, pattern: str) -> str:
        return _formatted(self._machine.now.astimezone(dt.UTC), pattern)

    def _random(self) -> int:
        # Like SQLite's `random()`, never return -2**63, for which `abs()` fails.
        return int(self._machine.random.randrange(1 - (1 << 63), 1 << 63))

    def _random_blob(self, length: Any) -> bytes:
        if not isinstance(length, int) or length > MAX_VALUE_BYTES:
            raise DatabaseError(f"randomblob needs an integer up to {MAX_VALUE_BYTES}")
        return bytes(self._machine.random.randbytes(max(1, length)))

    def _date(self, name: str, *arguments: Any) -> Any:
        return self._dates.without_clock(name, arguments, _NO_CLOCK)

    def _modified_date(self, name: str, *arguments: Any) -> Any:
        return self._dates.with_clock(name, arguments, self._fixed_calls)

    def _fixed_calls(self) -> list[dates.CallSite]:
        """
        Return the schema's date function calls that must not use `'now'` during the running statement.

        These are the calls in indexes, generated columns and CHECKs. The list is empty if the statement only reads.
        """
        statement = self.checked.get(self.sql)
        return self._fixed if statement is None or statement.writes else []


def violation(kind: Any, message: str) -> ConstraintError:
    """Return the error for a violated constraint. See `ConstraintError.kind`."""
    error = ConstraintError(message)
    error.kind = kind
    return error


def _is_out_of_memory(error: BaseException | None) -> bool:
    """
    Return whether an error, or one in its `__context__` chain, is an out-of-memory error.

    When a callback fails, its error may appear only as the context of SQLite's error.
    """
    if isinstance(error, MemoryError | apsw.NoMemError):
        return True
    return error is not None and _is_out_of_memory(error.__context__)


def _why_refused(name: str) -> str:
    return f"{name}() can differ between servers; {_REFUSED[name]}"


def _refuse(name: str, *_: object) -> None:
    raise InvalidStatement(_why_refused(name))


def _bound(rules: Rules, _: object, number: int, value: Any) -> Any:
    return own_parameter(value) or values.stored(number, value, rules)


# -- SQLite's view of files


class _Scratch:
    """A VFS file for SQLite's temporary data, such as a large sort."""

    def __init__(self, file: File) -> None:
        self._file = file

    def xRead(self, length: int, offset: int) -> bytes:
        return self._file.read(length, offset)

    def xWrite(self, data: Any, offset: int) -> None:
        self._file.write(bytes(data), offset)

    def xTruncate(self, size: int) -> None:
        self._file.truncate(size)

    def xFileSize(self) -> int:
        return self._file.size

    def xSectorSize(self) -> int:
        return PAGE_BYTES

    def xDeviceCharacteristics(self) -> int:
        return apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE

    def _nothing(self, *_: object) -> bool:
        """Do nothing: no locks or syncs are needed, since the file is private and needn't survive a crash."""
        return False

    xSync = xLock = xUnlock = xCheckReservedLock = xFileControl = xClose = _nothing


class _Main(_Scratch):
    """
    The VFS file for the main database, backed by `Pages`.

    :ivar trouble: the first read or write error. It is saved because SQLite may report a different error in its place.
    """

    def __init__(self, pages: Pages, on_reading: Callable[[], None]) -> None:
        self.pages, self._on_reading = pages, on_reading
        self.trouble: DatabaseFailed | None = None
        self.is_closed = False
        self._reads = 0

    def xRead(self, length: int, offset: int) -> bytes:
        self._reads += 1
        if not self._reads % READS:
            self._on_reading()
        number, start = divmod(offset, PAGE_BYTES)
        if number >= len(self.pages.places):
            return b""
        try:
            data = self.pages.read(number)[start : start + length]
        except DatabaseFailed as error:
            self.trouble = self.trouble or error
            raise
        return data if len(data) == length else data + self.xRead(length - len(data), offset + len(data))

    def xWrite(self, data: Any, offset: int) -> None:
        try:
            if not self.is_closed:
                self.pages.write(offset // PAGE_BYTES, bytes(data))
        except DatabaseFailed as error:
            self.trouble = self.trouble or error
            raise

    def xTruncate(self, size: int) -> None:
        if not self.is_closed:
            self.pages.truncate(size // PAGE_BYTES)

    def xFileSize(self) -> int:
        return len(self.pages) * PAGE_BYTES


class _Files(apsw.VFS):
    """The virtual file system (VFS) that provides all files of one connection."""

    def __init__(self, main: _Main, julian_ms: Callable[[], int]) -> None:
        self.name, self.main, self._julian_ms = f"txraft-{next(_numbers)}", main, julian_ms
        self.is_in_memory = False
        super().__init__(self.name, "")

    def release(self) -> None:
        """Unregister this VFS and drop its reference to the pages now, since the garbage collector may never run."""
        self.unregister()
        self.main.pages = Pages(MemoryFile())

    def xOpen(self, name: Any, flags: list[int]) -> Any:
        flags[1] = flags[0]
        if flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            return self.main
        return _Scratch(new_file(None if self.is_in_memory else self.main.pages.file.directory))

    def xCurrentTimeInt64(self) -> int:
        return self._julian_ms()

    def xFullPathname(self, name: str) -> str:
        return name

    def xAccess(self, pathname: str, flags: int) -> bool:
        return False

    def xDelete(self, filename: str, syncdir: bool) -> None:
        """Do nothing: a file is deleted when it is closed."""
