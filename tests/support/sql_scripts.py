"""Runs an operator's scripts on a `Log`."""

from txraft import Machine, command
from txraft.parts import Database, DatabaseError
from txraft.parts.database import operators


class Base(Machine):
    @command
    def run(self, sql: str) -> list[list[int | str | None]]:
        return self.db.execute(sql)


def hotel(schema, version=1, **members):
    members |= {"__annotations__": {"db": Database}, "db": Database(schema, max_bytes=1 << 20), "version": version}
    return type("Hotel", (Base,), members)


def entry_of(log, text):
    tried = operators.tried(log.replica, operators.script_of(log.replica, text), 60, is_child=True)
    if tried.problem:
        raise DatabaseError(tried.problem)
    return tried.script.as_entry()


def run(log, text):
    return operators.scripted(log.append(entry_of(log, text)))


def digest(log):
    return log.replica.digest(lambda count: None)
