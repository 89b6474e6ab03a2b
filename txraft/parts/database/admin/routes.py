"""The admin API's routes for a `Database`, and their request types. See `txraft.features.ROUTES`."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from txraft.admin.answers import about
from txraft.admin.http.route import ANYWHERE, Relay, Route
from txraft.admin.http.schema import MAX_ROWS, Fields, Rows
from txraft.parts.database.admin import answers
from txraft.parts.database.admin.operations import TIME_LIMIT_MS, Sql


class SqlScript(Fields):
    sql: Annotated[str, Meta(min_length=1, max_length=64 << 10), about("statements, with semicolons between them")]
    dry_run: Annotated[bool, about("only try them")] = False
    time_limit_ms: Annotated[int, Meta(ge=1, le=86_400_000), about("CPU time limit for the trial run")] = TIME_LIMIT_MS
    rows: Annotated[
        str,
        about(
            "parameter arrays, as Base64-encoded msgpack; `sql` must be a single statement, which runs once per array"
        ),
    ] = ""
    first_row: Annotated[int, Meta(ge=1, le=2**62), about("the first row's number in error messages")] = 1


class SqlSelect(Fields):
    sql: Annotated[str, Meta(min_length=1), about("one statement")]
    parameters: Annotated[list[int | float | str | None], about("a value for each ? in the statement")] = []
    count: Annotated[Rows, about("the maximum number of rows")] = MAX_ROWS


ROUTES = (
    Route(
        "/v1/sql/tables",
        "sql_tables",
        Relay.READ,
        "List the tables and views of a typed class's Database." + ANYWHERE,
        answers.SqlTables,
        lambda ops, _: ops.feature(Sql).tables(),
        Fields,
    ),
    Route(
        "/v1/sql",
        "sql_select",
        Relay.READ,
        "Run a statement that only reads, within a query's time limit. It sees every write acknowledged before this "
        "request." + ANYWHERE,
        answers.SqlRows,
        lambda ops, body: ops.feature(Sql).select(**body),
        SqlSelect,
    ),
    Route(
        "/v1/sql/write",
        "sql_write",
        Relay.WRITE,
        "Change rows or the schema with a script, in one transaction on all servers. Any server can do this. It "
        "runs at most once; after outcome_unknown or without a response, a repeated request may run it again.",
        answers.SqlWritten,
        lambda ops, body: ops.feature(Sql).write(**body),
        SqlScript,
        carries_command=True,
    ),
)
