"""`raftctl sql` and `export`: query or repair the `Database` of a typed class, or export it as an SQLite file."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
from collections.abc import Iterator, Sequence

from txraft.admin import tables
from txraft.admin.cli import connection
from txraft.admin.cli.mistakes import WrongUsage
from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer
from txraft.errors import DatabaseFailed, TxraftError
from txraft.parts.database.admin import writing

MAX_CELL = 200
"""The maximum number of characters of a value in a table cell. `--json` shows the whole value."""


def add_sql_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Run one SQL statement in the Database of a running cluster, and print its rows. It sees every write that was "
        "acknowledged before. Without a statement, list the tables."
    )
    parser.epilog = """Example: raftctl sql "SELECT * FROM orders WHERE customer = 'ann'" """
    parser.add_argument(
        "statement", nargs="?", metavar="SQL", help="a SELECT, or EXPLAIN QUERY PLAN; with --write, a script"
    )
    parser.add_argument(
        "--write",
        action="store_true",
        help="change rows or the schema. The statements run as one transaction on all servers, at most once, and none "
        "of the class's code checks them",
    )
    add = parser.add_argument
    add("--file", metavar="SCRIPT", help="with --write: read the statements from this file; - is standard input")
    add("--dry-run", action="store_true", help="with --write: only try the statements, and change nothing")
    add(
        "--time-limit",
        type=connection.seconds_in,
        metavar="SECONDS",
        help="with --write: how much CPU time the statements may take; the servers are blocked while they run "
        f"(default: 1, or {writing.DRY_RUN_S} for a dry run)",
    )
    add(
        "--from",
        dest="source",
        metavar="FILE",
        help="with --write: run the statement for each row that --select finds in this SQLite file, in batches",
    )
    add("--select", metavar="SQL", help="a SELECT for --from, with a column for each ? of the statement")
    connection.add_arguments(parser)


def sql(options: argparse.Namespace) -> int:
    statement = options.statement
    if statement is not None and not statement.strip():
        raise WrongUsage("the statement is empty; leave it out to list the tables")
    _require_fitting_flags(options)
    if statement is not None and any("\ud800" <= each <= "\udfff" for each in statement):
        raise WrongUsage("the statement isn't valid UTF-8; write bytes as a blob, such as x'ff'")
    if options.write:
        return writing.write(options)
    return connection.run(options, lambda client, screen: run_statement(client, screen, statement))


def _require_fitting_flags(options: argparse.Namespace) -> None:
    flags = {
        "--file": options.file,
        "--dry-run": options.dry_run,
        "--time-limit": options.time_limit,
        "--from": options.source,
    }
    for flag in () if options.write else filter(flags.get, flags):
        raise WrongUsage(f"{flag} needs --write")
    if options.write and (options.statement is None) == (options.file is None):
        raise WrongUsage('--write needs either --file or a statement, such as "DELETE FROM orders WHERE id = 7"')
    if (options.source is None) != (options.select is None):
        raise WrongUsage('--from and --select need each other, as in --from good.sqlite --select "SELECT * FROM t"')


async def run_statement(client: AdminClient, screen: Screen, statement: str | None) -> int:
    """Run a statement, or list the tables if it is None. Return the exit status."""
    if statement is None:
        answer = await client.tables()
        screen.answer(answer, _tables(answer))
    else:
        answer = await client.select(statement)
        columns, rows = answer["columns"], json.loads(answer["rows_json"])
        screen.answer({"columns": columns, "rows": rows, "is_cut": answer["is_cut"]}, _rows(columns, rows))
        if answer["is_cut"]:
            screen.say(
                f"The result is cut off after {len(rows):,} rows. Select fewer rows or columns, or use "
                "`raftctl backup` and `raftctl export`."
            )
    return 0


def _tables(answer: Answer) -> list[str]:
    if answer["part"] is None:
        return ["This cluster's state machine has no Database."]
    rows = [(each["name"], each["type"], each["rows"], ", ".join(each["columns"])) for each in answer["tables"]]
    return tables.table(("name", "type", "rows", "columns"), rows)


def _rows(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> list[str]:
    """Format rows as a table with exact values. `tables.table` by itself would round numbers and group their digits."""
    texts = [[*map(_cell, row)] for row in rows]
    for place, column in enumerate(columns):
        if all(isinstance(row[place], int | float | None) for row in rows):
            width = max([len(column), *(len(row[place]) for row in texts)])
            for row in texts:
                row[place] = row[place].rjust(width)
    return tables.table([*map(tables.printable, columns)], texts)


def _cell(value: object) -> str:
    text = "NULL" if value is None else str(value)
    return text if len(text) <= MAX_CELL else f"{text[:MAX_CELL]}..."


def add_export_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Write the Database in a backup as an ordinary SQLite file, for reports and other tools. This needs neither a "
        "server nor your class. The machine's other attributes and parts aren't in that file."
    )
    parser.epilog = "Example: raftctl export monday.backup monday.sqlite"
    parser.add_argument("backup", metavar="BACKUP", help="a file that `raftctl backup` has saved; it stays unchanged")
    parser.add_argument("file", type=connection.new_file, metavar="FILE", help="the file to create")


def export(options: argparse.Namespace) -> int:
    from txraft.parts.database import exporting

    directory = os.path.dirname(options.file) or os.curdir
    if not os.access(directory, os.W_OK | os.X_OK):
        raise TxraftError(
            f"{options.file}: its directory doesn't exist, or you may not write to it; choose another one"
        )
    with without_a_server():
        size = exporting.export(options.backup, options.file)
    print(tables.printable(f"{options.file} has the database of {options.backup}: {tables.size(size)}."))
    return 0


@contextlib.contextmanager
def without_a_server() -> Iterator[None]:
    """
    A context manager that rewrites a `DatabaseFailed` error for offline use, since its advice is meant for a server.
    """
    try:
        yield
    except DatabaseFailed as error:
        raise TxraftError(f"{error.problem}. Check the disk, and its free space") from None
