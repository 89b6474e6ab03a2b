"""For `--check-config`: compiles a class's constant statements on empty copies of the tables that it will have."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator
from typing import Any

from txraft.errors import CannotStart, DatabaseError
from txraft.formats.sentences import without_statement
from txraft.parts.database.connection import SCHEMA_VERBS, Connection
from txraft.parts.database.engine import apsw
from txraft.parts.database.extending import empty
from txraft.parts.database.state import Database
from txraft.parts.database.tokens import canonical, lower, quoted, words
from txraft.source_check.source import Project
from txraft.source_check.sql import SqlRun
from txraft.typed.json.description import suggestion
from txraft.typed.json.json_values import printable
from txraft.typed.lint.commands import enter_methods
from txraft.typed.model.stores import new_store, store_path
from txraft.typed.replica.offline_checks import possible_schemas
from txraft.typed.values.generics import class_of
from txraft.typed.versions.migration import lineage_of
from txraft.typed.versions.scripts import after_upgrade, sql_in

_DOCS = "docs/database.md#typos-in-sql"
_MISSING = re.compile(r'(no such table|no such column|has no column named|using column):? "?(?:\S*\.)?([^\s"]+)').search
_MALFORMED = re.compile(r"syntax error|incomplete input|unrecognized token|no such function|values for \d+ col").search
"""Matches those of SQLite's errors that no script can fix."""


def check_sql(machine: Any, first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> list[str]:
    """
    Check the statements of a class that has a `Database`. Return a warning for each one that is only probably wrong.

    `first_chunk` and `log` are the stored data, as for `require_fit`.

    :raises CannotStart: a statement would fail whenever it runs. The message has a line for each such statement.
    """
    run = SqlRun(Project(class_of(machine)), Database)
    try:
        enter_methods(run, machine)
    except Exception as error:
        # As in the source check, code that is beyond the interpreter must not block a deployment.
        return [f"warning: the SQL statements weren't checked: {type(error).__name__}: {error}"]
    texts, faults, doubts = [*_future_tables(machine, first_chunk, log)], set[Any](), set[Any]()
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(empty(each)) for each in texts or [new_store(machine).declared()[0]]]
        # Code that finds out which tables exist may use some that this check doesn't know.
        is_probing = any(_error_in(sql, connections) for sql, _ in run.attempts.values())
        is_probing |= any(_is_ddl(sql) or "sqlite_" in lower(sql) for sql, _ in run.statements.values())
        for sql, call in run.statements.values():
            if problem := _error_in(sql, connections):
                text, name, is_typo = _describe(problem, sql, connections[0])
                is_fault = is_typo or (texts and not is_probing)
                (faults if is_fault else doubts).add((run.site_of(sql, call, name), printable(text)))
    if faults:
        advice = f"Correct the SQL, or declare what is missing in the Database's schema. See {_DOCS}"
        raise CannotStart("\n".join([*(f"{site}: {text}" for site, text in sorted(faults)), advice]))
    return [f"warning: unless an SQL script has changed the tables, {site} fails: {it}" for site, it in sorted(doubts)]


def _future_tables(machine: Any, first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> Iterator[str]:
    """Yield each SQL schema that the database may have once `machine` is active, or none if there is no data."""
    lineage, path = lineage_of(machine), store_path(machine)
    own = lineage.schemas(machine)
    for active in filter(None, possible_schemas(machine, first_chunk, log)):
        # A migration must end with exactly the declared tables.
        after = after_upgrade(active, own, new_store(machine)) if lineage.class_for(active) == machine else own
        if after:
            yield sql_in(after[path])


def _is_ddl(sql: str) -> bool:
    return not SCHEMA_VERBS.isdisjoint(words(sql)[:1])


def _error_in(sql: str, connections: list[Connection]) -> DatabaseError | None:
    """Return a statement's error on the first connection, or None if any of them compiles it, or if it is DDL."""
    errors = []
    for each in () if _is_ddl(sql) else connections:
        try:
            each.check(sql, ())
        except DatabaseError as error:
            # Parameters are bound only after the statement has been compiled.
            if not isinstance(error.__context__, apsw.BindingsError):
                errors.append(error)
    return errors[0] if len(errors) == len(connections) else None


def _describe(error: DatabaseError, sql: str, connection: Connection) -> tuple[str, str, bool]:
    """Return an error's message, the missing name if any, and whether it is a mistake even if scripts have run."""
    text = without_statement(error)
    if not (missing := _MISSING(text)):
        return str(error), "", not isinstance(error.__context__, apsw.SQLError) or bool(_MALFORMED(text))
    names = [name for _, name, *_ in connection.own("PRAGMA main.table_list") if not name.startswith("sqlite_")]
    if missing[1] != "no such table":
        tables = [each for each in names if lower(each) in words(canonical(sql))]
        names = [row[1] for each in tables for row in connection.own(f"PRAGMA table_xinfo({quoted(each)})")]
    name, others = lower(missing[2]), sorted({*map(lower, names)} - {lower(missing[2])})
    is_typo = any(_is_one_slip_apart(name, each) for each in others)
    return text if text.endswith("?") else text + suggestion(name, others), missing[2], is_typo


def _is_one_slip_apart(one: str, other: str) -> bool:
    """Return whether two names differ by about one letter. `line2` and `line1`, or `ip` and `id`, don't count."""
    first, second = ({it, *(it[:at] + it[at + 1 :] for at in range(len(it)))} for it in (one, other))
    return len(one) > 2 and re.sub(r"\d", "", one) != re.sub(r"\d", "", other) and not first.isdisjoint(second)
