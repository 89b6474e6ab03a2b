"""
What operators can do with the `Database` of a typed machine: list its tables, read rows, and repair them.

Every server can do all of it. The routes are POST requests, so the monitoring token can use none of them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec
from twisted.internet.defer import Deferred

from txraft.admin.answers import SqlRows, SqlTable, SqlTables, SqlWritten
from txraft.admin.problems import BadRequest, CallUnknown
from txraft.errors import DatabaseError, OutcomeUnknown
from txraft.frontend import Host
from txraft.interfaces import IMachineWithParts


class Sql:
    """
    The database of one server. The coroutines fail like `Host.read`, or with `BadRequest`.

    Only a server with a typed machine imports `txraft.parts`.
    """

    def __init__(
        self, host: Host, machine: object, in_child: Callable[[Callable[[float], bytes], str], Deferred[bytes]]
    ) -> None:
        """:param in_child: see `SlowQueries.run`."""
        self._host, self._machine, self._in_child = host, machine, in_child

    async def tables(self) -> SqlTables:
        """Return the tables and views. There are none if the machine has no database."""
        if not IMachineWithParts.providedBy(self._machine):
            return SqlTables(part=None, tables=[])
        await self._host.read_many(())
        from txraft.parts.database import operators

        machine = self._machine
        path = operators.database_path(machine)
        with _refusing():
            found = operators.tables(machine) if path is not None else []
        rows = [
            SqlTable(name=each.name, type=each.kind, columns=each.columns, rows=each.rows, sql=each.sql)
            for each in found
        ]
        return SqlTables(part=path, tables=rows)

    async def select(self, sql: str, parameters: Sequence[object] = (), count: int = 1000) -> SqlRows:
        """Return up to `count` rows of a statement that only reads. A slow one runs again in a child, like a query."""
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
                return msgspec.msgpack.encode(str(error))

        with _refusing():
            store = operators.store_of(machine)
            try:
                return rows()
            except DatabaseError:
                if not store.interrupted:
                    raise
            answer: SqlRows | str = msgspec.msgpack.decode(await self._in_child(patiently, store.interrupted))
        if isinstance(answer, str):
            raise BadRequest(answer)
        return answer

    async def write(self, sql: str) -> SqlWritten:
        """
        Run an INSERT, UPDATE or DELETE on all servers, at most once.

        Also fails with `CallUnknown`, and like `Host.propose`.
        """
        machine = await self._current_machine()
        from txraft.parts.database import operators

        with _refusing():
            try:
                outcome: Any = await self._host.propose(operators.repair_entry(machine, sql))
            except OutcomeUnknown as error:
                raise CallUnknown(error) from None
            return SqlWritten(changed=operators.repaired(outcome))

    async def _current_machine(self) -> object:
        """Return the machine, once it has every acknowledged write. Use it before the next `await`."""
        if not IMachineWithParts.providedBy(self._machine):
            raise BadRequest("this cluster's state machine has no Database; see docs/database.md")
        await self._host.read_many(())
        return self._machine


@contextlib.contextmanager
def _refusing() -> Iterator[None]:
    """A statement that fails has changed nothing, and would fail on each server."""
    try:
        yield
    except DatabaseError as error:
        raise BadRequest(str(error)) from None
