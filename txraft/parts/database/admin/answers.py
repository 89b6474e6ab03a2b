"""The response types of the routes for a `Database`. See `txraft.admin.answers`."""

from typing import Annotated, Literal, NotRequired, TypedDict

from txraft.admin.answers import Index, about


class SqlTable(TypedDict):
    name: str
    type: Literal["table", "view"]
    columns: list[str]
    rows: Annotated[int | None, about("null for a view, and if counting takes too long")]
    sql: Annotated[str, about("its CREATE statement")]


class SqlTables(TypedDict):
    part: Annotated[str | None, about("the attribute that is the Database; null if the machine has none")]
    tables: list[SqlTable]
    max_command_bytes: Annotated[Index, about("this server's size limit for a script plus its rows")]


class SqlRows(TypedDict):
    columns: list[str]
    rows_json: Annotated[
        str, about("an array for each row, as a JSON-encoded string, so that no parser rounds its numbers")
    ]
    is_cut: Annotated[bool, about("there are more rows than count, or they are too large for one answer")]


class SkippedCascade(TypedDict):
    line: Annotated[Index, about("the statement's first line; 0 if the script has only one line")]
    sql: Annotated[str, about("the beginning of the statement")]
    tables: Annotated[list[str], about("the tables whose rows ON DELETE or ON UPDATE would have changed")]


class SqlWritten(TypedDict):
    changed: Annotated[Index, about("rows changed, excluding those changed by triggers, foreign keys and REPLACE")]
    tables: NotRequired[
        Annotated[
            dict[str, dict[str, Index]],
            about(
                "inserted, updated and deleted rows per table, counted in a trial run. Absent if counting failed or "
                "the real run's `changed` differed. Empty after a real run if `changed` already covers all rows"
            ),
        ]
    ]
    skipped_cascades: NotRequired[
        Annotated[
            list[SkippedCascade], about("cascades skipped because foreign keys were off; absent if counting failed")
        ]
    ]
    index: Annotated[int | None, about("the entry's index; null for a dry run")]
    changes_schema: bool
    removed: Annotated[list[str], about("the tables, columns, indexes, views and triggers that are dropped or renamed")]
    trial_ms: Annotated[Index, about("the CPU time of the trial run; each server pauses for about as long")]
