"""Parses and runs the SQL scripts that an operator submits with `raftctl sql --write`."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from txraft.errors import ConstraintError, DatabaseError, InvalidStatement
from txraft.formats.sentences import KEYS_ARE_OFF, with_statement
from txraft.parts.database import schema
from txraft.parts.database.connection import ROW_VERBS, SCHEMA_VERBS, Connection, Statement
from txraft.parts.database.counters import Counters
from txraft.parts.database.tokens import lower, quoted, shown, spans, words
from txraft.typed.versions.scripts import Keys, Script, Step

Execute = Callable[[str, Any], Statement]


_CLOCK_ROWS = 16
_BEGIN = re.compile(r"begin( deferred| immediate| exclusive)?( transaction)?|start transaction")
_COMMIT = re.compile(r"(commit|end)( transaction)?")
_CHECK = re.compile(r"pragma (main \. )?foreign_key_check( \( [^()]+ \)| = \S+)?")
_SWITCH = re.compile(
    r"pragma (main \. )?(?P<defer>defer_)?foreign_keys [=(] ((?P<on>on|1|true|yes)|off|0|false|no)( \))?"
)
_INSTEAD = {
    "rollback": "to change nothing, use --dry-run",
    "pragma": "txraft makes the settings, and turns foreign keys off only if the script changes the schema",
}


# -- parsing


def statements_in(text: str) -> list[Step]:
    """
    Parse a script's text into `Script.statements`.

    BEGIN, COMMIT and `foreign_key_check` are dropped, since txraft does all of that anyway.

    :raises InvalidStatement: the text isn't a valid script.
    """
    if "\0" in text:
        raise InvalidStatement("the script has a NUL character; save it as UTF-8")
    found, kept, begun = [*_numbered(text)], list[Step](), None
    is_ddl, defers = changes_schema(found), False
    keys = active = Keys.OFF if is_ddl else Keys.ON
    for line, sql in found:
        tokens = words(sql)
        plain = " ".join(lower(each.strip("'\"")) for each in tokens)
        switch = _SWITCH.fullmatch(plain)
        if _BEGIN.fullmatch(plain):
            begun = line
        elif _COMMIT.fullmatch(plain):
            begun, defers = None, False
        elif switch and switch["defer"]:
            defers = bool(switch["on"])
        elif switch and (is_ddl or switch["on"]):
            # SQLite ignores this pragma after BEGIN.
            keys = Keys(bool(switch["on"])) if begun is None else keys
        elif not _CHECK.fullmatch(plain):
            if why := _why_refused(tokens, is_alone=len(found) == 1):
                raise InvalidStatement(with_statement(f"{_at(line)}{why}", shown(sql)))
            wanted = Keys.DEFERRED if defers and keys is Keys.ON else keys
            if wanted is not active:
                kept.append((line, active := wanted))
            kept.append((line, sql))
    if begun is not None:
        raise InvalidStatement(f"{_at(begun)}BEGIN has no COMMIT, so the script may be cut off; add the COMMIT")
    if not kept:
        raise InvalidStatement("the script has no statement that changes anything")
    return kept


def _numbered(text: str) -> Iterator[tuple[int, str]]:
    at = 0
    for piece in schema.statements(text):
        at, places = text.index(piece, at), spans(piece)
        start, stop = places[0][0], places[-2 if piece[slice(*places[-1])] == ";" else -1][1]
        yield ("\n" in text) + text.count("\n", 0, at + start), piece[start:stop]
        at += len(piece)


def _why_refused(tokens: list[str], is_alone: bool) -> str:
    if tokens[0] not in SCHEMA_VERBS | ROW_VERBS:
        instead = _INSTEAD.get(tokens[0], "use INSERT, UPDATE, DELETE, CREATE, ALTER or DROP, and end each with `;`")
        return f"a statement can't begin with {tokens[0][:40].upper()!r} here; {instead}"
    if named := [each for each in tokens if each[0] in ":@$" and each[1:]]:
        return f"the parameter {named[0]} has no value; with --from, write ?1 for the first column of --select"
    # Tools such as Alembic put RETURNING into their scripts, and need no result.
    return "a repair returns only the number of rows; leave RETURNING out" if is_alone and "returning" in tokens else ""


def changes_schema(statements: Iterable[Step]) -> bool:
    """Return whether a script has DDL."""
    return any(words(str(sql))[0] in SCHEMA_VERBS for _, sql in statements)


def _at(line: int) -> str:
    return f"line {line}: " if line else ""


# -- running. Replays rely on what these functions do


def run(connection: Connection, script: Script, steps: Iterable[Step], execute: Execute) -> int:
    """
    Run a script's steps through `execute`, and return the number of changed rows.

    An error is prefixed with the line or row number.
    """
    changed = 0
    for line, sql in steps:
        if isinstance(sql, Keys):
            _set_keys(connection, sql, line)
            continue
        for number, row in enumerate(script.rows or [()], script.first_row):
            connection.error_offset = 0
            try:
                statement = execute(sql, row)
                if not statement.writes:
                    raise InvalidStatement(f"`{shown(sql)}` changes nothing; leave out --write to see its rows")
            except DatabaseError as error:
                within = sql.encode().count(b"\n", 0, connection.error_offset)
                where = f"row {number}: " if script.rows else _at(line + within)
                raise type(error)(f"{where}{error}") from None
            changed += 0 if statement.changes_schema else connection.raw.changes()
            # SQLite calls `is_late` only during a long statement, so check here too. Don't check every row, since
            # reading the clocks costs more than a row.
            if number % _CLOCK_ROWS == 1 and connection.is_late():
                raise DatabaseError("the trial was interrupted")
    return changed


def _set_keys(connection: Connection, keys: Keys, line: int) -> None:
    # SQLite forgets foreign key violations when it stops deferring them.
    if keys is not Keys.DEFERRED and connection.has_foreign_key_violations:
        raise ConstraintError(f"{_at(line)}a deferred FOREIGN KEY constraint has failed before this statement")
    connection.enforce_keys(keys is not Keys.OFF)
    connection.own(f"PRAGMA defer_foreign_keys={keys is Keys.DEFERRED}")


@contextlib.contextmanager
def altering(connection: Connection, are_keys_on: bool) -> Iterator[Execute]:
    """
    Run the `with` body in a transaction in which, as in a migration, the schema may change.

    Yield the `execute` function to pass to `run`. The caller must close the connection afterwards.
    """
    counters = Counters()

    def execute(sql: str, row: Any) -> Statement:
        # The triggers of `schema.guard_rowids` refer to tables and columns, so drop them for DDL, and recreate them for
        # statements that change rows.
        guards = connection.own("SELECT name FROM sqlite_temp_schema")
        is_ddl = words(sql)[0] in SCHEMA_VERBS
        for (name,) in guards if is_ddl else ():
            connection.own(f"DROP TRIGGER temp.{quoted(name)}")
        if not (is_ddl or guards):
            schema.guard_rowids(connection)
        statement = connection.check(sql, row)
        with counters.kept(connection) if is_ddl else contextlib.nullcontext():
            connection.run(sql, row)
        return statement

    connection.enforce_keys(are_keys_on)
    connection.own("PRAGMA journal_mode=TRUNCATE")
    connection.own("BEGIN")
    try:
        yield execute
        # This fails if a deferred foreign key is violated.
        connection.run("COMMIT", ())
    except DatabaseError:
        if connection.raw.in_transaction:
            connection.own("ROLLBACK")
        raise


def require_valid_result(connection: Connection, expected: str) -> None:
    """
    Validate the database after a script with DDL. `expected` is `Script.after`, which is empty in the dry run.

    :raises DatabaseError: no class could declare these tables, they differ from `expected`, or a row violates a foreign
        key.
    """
    try:
        objects = schema.declared(expected or schema.text_of(connection))
    except DatabaseError as error:
        raise InvalidStatement(f"the script would leave a schema that doesn't work: {error}") from None
    if objects != schema.objects(connection):
        raise DatabaseError("the script has made other tables than in its trial; run it again")
    for name, rowid, parent, _ in connection.run("SELECT * FROM pragma_foreign_key_check LIMIT 1", ()):
        raise ConstraintError(
            f"after the script, {'a row' if rowid is None else f'row {rowid}'} of {name} would refer to a missing row "
            f"of {parent}. {KEYS_ARE_OFF}"
        )
