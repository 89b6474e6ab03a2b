"""An operator's script: how its text becomes statements, and how they run."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from typing import Any

from txraft.errors import ConstraintError, DatabaseError, InvalidStatement
from txraft.parts.database import schema
from txraft.parts.database.connection import Connection, Statement
from txraft.parts.database.counters import Counters
from txraft.parts.database.tokens import quoted, shown, spans, words
from txraft.typed.versions.scripts import Script

_CLOCK_ROWS = 16
_SCHEMA_VERBS = {"create", "alter", "drop", "reindex"}
_ROW_VERBS = {"insert", "replace", "update", "delete", "with", "select", "values"}
_BEGIN = re.compile(r"begin( deferred| immediate| exclusive)?( transaction)?|start transaction")
_COMMIT = re.compile(r"(commit|end)( transaction)?")
_KEYS_ON = re.compile(r"pragma (foreign_key_check|foreign_keys = (on|1|true|yes))")
_KEYS_OFF = re.compile(r"pragma foreign_keys = (off|0|false|no)")
_INSTEAD = {
    "rollback": "to change nothing, use --dry-run",
    "pragma": "txraft makes the settings, and turns foreign keys off only if the script changes the schema",
}


# -- reading


def statements_in(text: str) -> list[tuple[int, str]]:
    """
    Return `Script.statements`. Leave out BEGIN, COMMIT and the pragmas that only ask for what txraft does anyway.

    :raises InvalidStatement: the text is no script.
    """
    if "\0" in text:
        raise InvalidStatement("the script has a NUL character; save it as UTF-8")
    found, kept, begun = [*_numbered(text)], [], None
    are_keys_off = changes_schema(found)
    for line, sql in found:
        tokens = words(sql)
        plain = " ".join(tokens)
        if _BEGIN.fullmatch(plain):
            begun = line
        elif _COMMIT.fullmatch(plain):
            begun = None
        elif not (_KEYS_ON.fullmatch(plain) or (are_keys_off and _KEYS_OFF.fullmatch(plain))):
            if why := _why_refused(tokens):
                raise InvalidStatement(f"{_at(line)}{why}, in `{shown(sql)}`")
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


def _why_refused(tokens: list[str]) -> str:
    if tokens[0] not in _SCHEMA_VERBS | _ROW_VERBS:
        instead = _INSTEAD.get(tokens[0], "use INSERT, UPDATE, DELETE, CREATE, ALTER or DROP, and end each with `;`")
        return f"a statement can't begin with {tokens[0][:40].upper()!r} here; {instead}"
    if named := [each for each in tokens if each[0] in ":@$" and each[1:]]:
        return f"the parameter {named[0]} has no value; with --from, write ?1 for the first column of --select"
    return "a repair returns only the number of rows; leave RETURNING out" if "returning" in tokens else ""


def changes_schema(statements: list[tuple[int, str]]) -> bool:
    """Return whether a script has DDL."""
    return any(words(sql)[0] in _SCHEMA_VERBS for _, sql in statements)


def _at(line: int) -> str:
    return f"line {line}: " if line else ""


# -- running. Replays rely on what these functions do


def run(connection: Connection, script: Script, execute: Callable[[str, Any], Statement]) -> int:
    """Pass each statement to `execute`. Return the number of changed rows. An error names the line or the row."""
    changed = 0
    for line, sql in script.statements:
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
            # SQLite asks only during a long statement. Reading the clocks costs more than a row.
            if number % _CLOCK_ROWS == 1 and connection.is_late():
                raise DatabaseError("the trial was interrupted")
    return changed


@contextlib.contextmanager
def altering(connection: Connection) -> Iterator[Callable[[str, Any], Statement]]:
    """Run the body in a transaction with a migration's rules. Yield `execute` for `run`. Then close the connection."""
    counters = Counters()

    def execute(sql: str, row: Any) -> Statement:
        # The guards of the rowids name tables and columns, so they exist only while rows change.
        guards = connection.own("SELECT name FROM sqlite_temp_schema")
        is_ddl = words(sql)[0] in _SCHEMA_VERBS
        for (name,) in guards if is_ddl else ():
            connection.own(f"DROP TRIGGER temp.{quoted(name)}")
        if not (is_ddl or guards):
            schema.guard_rowids(connection)
        statement = connection.check(sql, row)
        with counters.kept(connection) if is_ddl else contextlib.nullcontext():
            connection.run(sql, row)
        return statement

    # With foreign keys on, replacing a table would delete the rows that refer to it.
    connection.own("PRAGMA foreign_keys=OFF")
    connection.own("PRAGMA journal_mode=TRUNCATE")
    connection.own("BEGIN")
    try:
        yield execute
    except DatabaseError:
        if connection.raw.in_transaction:
            connection.own("ROLLBACK")
        raise
    connection.own("COMMIT")


def require_sound(connection: Connection, expected: str) -> None:
    """
    Check the end of a script with DDL. `expected` is `Script.after`, which is empty in the trial.

    :raises DatabaseError: no class could declare these tables, or a row breaks a foreign key.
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
            f"of {parent}. ON DELETE does nothing in a script that changes the schema, so change that row, too"
        )
