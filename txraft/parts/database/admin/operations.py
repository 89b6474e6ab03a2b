"""
Operations on the `Database` of a typed class: list its tables, read rows, and repair them.

Any server can handle all of them. The routes use POST, so the monitoring token can't access any of them.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from twisted.internet.defer import Deferred

from txraft.admin.operations.operations import Operations
from txraft.admin.operations.watching import for_caller
from txraft.admin.problems import WALL_PER_CPU, BadRequest, CallUnknown, SlowStatement
from txraft.errors import DatabaseError, OutcomeUnknown, Refusal
from txraft.machine_extras import is_typed
from txraft.parts.database.admin.answers import SkippedCascade, SqlRows, SqlTable, SqlTables, SqlWritten

if TYPE_CHECKING:
    from txraft.parts.database.trial import Tried
    from txraft.typed.versions.scripts import Script

TIME_LIMIT_MS = 1000
"""The default CPU time limit for a script. All servers are blocked for about as long as the script runs."""


class Sql:
    """
    Gives operators SQL access to one server's database. The coroutines fail like `Host.read`, or with `BadRequest`.

    The database's modules are imported lazily, because a server without one answers these requests, too.
    """

    def __init__(self, operations: Operations) -> None:
        self._host, self._machine = operations.host, operations.node.machine
        self._slow_queries, self._is_rolling = operations.node.slow_queries, operations.node.inspector.is_rolling

    async def tables(self) -> SqlTables:
        """Return the tables and views. There are none if the machine has no database."""
        limit = self._host.settings.max_command_bytes
        if not is_typed(self._machine):
            return SqlTables(part=None, tables=[], max_command_bytes=limit)
        await self._host.read_many(())
        from txraft.parts.database import operators

        machine = self._machine
        path = operators.database_path(machine)
        with _as_bad_request():
            found = operators.tables(machine) if path is not None else []
        rows = [
            SqlTable(name=each.name, type=each.kind, columns=each.columns, rows=each.rows, sql=each.sql)
            for each in found
        ]
        return SqlTables(part=path, tables=rows, max_command_bytes=limit)

    async def select(self, sql: str, parameters: Sequence[object] = (), count: int = 1000) -> SqlRows:
        """
        Run a read-only statement, and return up to `count` rows. Like a slow query, a slow statement is rerun in a
        forked child.
        """
        machine: Any = await self._current_machine()
        from txraft.parts.database import operators
        from txraft.typed.json.json_values import dumps

        def rows() -> SqlRows:
            found = operators.select(machine, sql, tuple(parameters), count)
            return SqlRows(columns=found.columns, rows_json=dumps(found.rows).decode(), is_cut=found.is_cut)

        def patiently(limit_s: float) -> bytes:
            try:
                with operators.store_of(machine).patient(limit_s):
                    return msgspec.msgpack.encode(rows())
            except DatabaseError as error:
                return msgspec.msgpack.encode((str(error), bool(store.interrupted)))

        with _as_bad_request():
            store = operators.store_of(machine)
            try:
                return rows()
            except DatabaseError:
                if not store.interrupted:
                    raise
        try:
            answer: SqlRows | list[Any] = msgspec.msgpack.decode(await self._in_child(patiently, store.interrupted, 0))
        except DatabaseError as error:
            has_child_failed = error.__cause__ is not None
            raise (BadRequest if has_child_failed else SlowStatement)(str(error)) from None
        if isinstance(answer, list):
            message, is_slow = answer
            raise (SlowStatement if is_slow else BadRequest)(message)
        return answer

    async def write(
        self, sql: str, dry_run: bool = False, time_limit_ms: int = TIME_LIMIT_MS, rows: str = "", first_row: int = 1
    ) -> SqlWritten:
        """
        Run a SQL script at most once, as one transaction on all servers. See `operators.script_of` for `rows`.

        Also fails with `CallUnknown`, and like `Host.propose`.
        """
        machine = await self._current_machine()
        from txraft.parts.database import operators

        with _as_bad_request():
            script = operators.script_of(machine, sql, rows, first_row)
            tried = await self._try(script, time_limit_ms / 1000, WALL_PER_CPU * time_limit_ms / 1000)
            counted = tried if tried.is_count_complete and not dry_run else await self._count(script, tried.seconds)
            if script.before:
                self._require_no_deployment(machine)
            is_ddl, trial_ms = bool(script.before), round(tried.seconds * 1000)
            answer = SqlWritten(
                changed=tried.changed, index=None, changes_schema=is_ddl, removed=tried.removed, trial_ms=trial_ms
            )
            if not dry_run:
                answer["changed"], answer["index"] = operators.scripted(await self._propose(tried.script.as_entry()))
        if counted is not None:
            answer["skipped_cascades"] = [
                SkippedCascade(line=line, sql=text, tables=tables) for line, text, tables in counted.skipped
            ]
            # Omit the per-table counts if other commands have changed the script's rows since they were counted.
            if dry_run or counted.is_count_complete or counted.changed == answer["changed"]:
                answer["tables"] = counted.tables
        return answer

    async def _count(self, script: Script, trial_s: float) -> Tried | None:
        """
        Dry-run the script again to count its changes per table (a `CountingTrial`). Return None if that fails.

        Counting is slow, and its failure must not block a script that could run.
        """
        try:
            return await self._try(script, math.inf, WALL_PER_CPU * trial_s, counts=True)
        except (BadRequest, DatabaseError, Refusal):
            return None

    async def _try(self, script: Script, limit_s: float, wall_s: float, counts: bool = False) -> Tried:
        """
        Dry-run a script within `limit_s` of CPU time, and return the result. Raise `BadRequest` if it fails or times
        out.

        A slow script is rerun in a forked child, which gets at least `wall_s` of wall-clock time.
        """
        from txraft.parts.database import operators, tokens

        def patiently(_: float) -> bytes:
            return msgspec.msgpack.encode(operators.tried(self._machine, script, limit_s, is_child=True, counts=counts))

        tried = operators.tried(self._machine, script, limit_s, counts=counts)
        if tried.is_late:
            answer = await self._in_child(patiently, tokens.shown(str(script)), wall_s)
            tried = msgspec.msgpack.decode(answer, type=type(tried))
        if tried.is_late:
            raise BadRequest(
                f"the script needs more than {limit_s:g} s, and would block all servers for that long. Allow that "
                "with --time-limit SECONDS, or use a narrower WHERE clause on an indexed column"
            )
        if tried.problem:
            raise BadRequest(tried.problem)
        return tried

    def _in_child(self, work: Callable[[float], bytes], statement: str, min_limit_s: float) -> Deferred[bytes]:
        """Run a slow statement in a forked child. See `SlowQueries.run`."""
        return for_caller(self._slow_queries.run(work, statement, min_limit_s=min_limit_s))

    def _require_no_deployment(self, machine: Any) -> None:
        """
        Refuse a schema change during a deployment or migration, since the new class was checked against the current
        tables.
        """
        is_migrating = machine.switching.offer or machine.switching.pending_index
        if is_migrating or machine.is_version_pending or self._is_rolling():
            raise BadRequest(
                "the schema can't change during a deployment or a migration; finish that, or roll it back. "
                "`raftctl why` says what it waits for"
            )

    async def _propose(self, entry: bytes) -> Any:
        try:
            return await self._host.propose(entry)
        except OutcomeUnknown as error:
            raise CallUnknown(error) from None

    async def _current_machine(self) -> object:
        """
        Wait until the machine has applied every acknowledged write, and return the machine. Use the result before the
        next `await`, since the state may change after that.
        """
        if not is_typed(self._machine):
            raise BadRequest("this cluster's state machine has no Database; see docs/database.md")
        await self._host.read_many(())
        return self._machine


@contextlib.contextmanager
def _as_bad_request() -> Iterator[None]:
    """
    Convert `DatabaseError` into `BadRequest`: a failed statement has changed nothing, and would fail on any server.
    """
    try:
        yield
    except DatabaseError as error:
        raise BadRequest(str(error)) from None
