"""Executes what is particular to a replica with a `Database`: slow queries and operators' SQL."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from txraft.errors import DatabaseError, DatabaseFailed, Stopped
from txraft.machine_extras import Unfinished
from txraft.typed.calls.methods import encode_error, has_failed, name_of_call
from txraft.typed.calls.wire import MAX_RESULT_BYTES
from txraft.typed.model.stores import Store, Transactions
from txraft.typed.versions.schemas import ActiveVersion
from txraft.typed.versions.scripts import Script, after_script, digest_of_tables

if TYPE_CHECKING:
    from txraft.typed.state_machine import TypedStateMachine


def read(replica: TypedStateMachine, store: Store, carry_out: Callable[..., bytes], request: bytes, _: bool) -> bytes:
    """Answer a query within the database's time limit. `carry_out` executes it, and encodes its result or exception."""
    store.begin_query()
    try:
        outcome = carry_out(request, False)
    except DatabaseFailed as error:
        store.fail(error)
    finally:
        store.end_query()
    if store.trouble is not None:
        # This server's database has failed. `Stopped` sends the client to another server.
        raise Stopped(str(store.trouble))
    if not store.interrupted:
        return outcome
    # The query is unfinished even if the method has caught the interruption. `query_ended` will count its error, so
    # undo the count here.
    if has_failed(outcome) and (count := replica.counts.get(name_of_call(request))) is not None:
        count.errors -= 1
    unfinished = Unfinished(outcome)
    unfinished.machine, unfinished.statement = replica, store.interrupted
    return unfinished


def finish_query(replica: TypedStateMachine, request: bytes, limit_s: float) -> bytes:
    """Run an interrupted query again with a longer timeout, in a forked child. See `Finisher`."""
    with replica.transactions.store.patient(limit_s) if replica.transactions else contextlib.nullcontext():
        outcome = replica.query(request)
    if isinstance(outcome, Unfinished):
        why = f"the query was interrupted after {limit_s:g} s (query_timeout); add an index or a LIMIT"
        return encode_error(DatabaseError(f"{why} for `{outcome.statement}`"))
    if len(outcome) > MAX_RESULT_BYTES:
        why = f"the result has {len(outcome)} bytes, and the limit is {MAX_RESULT_BYTES}; return fewer rows"
        return encode_error(DatabaseError(why))
    return outcome


def query_ended(replica: TypedStateMachine, request: bytes, answer: bytes | Exception, seconds: float) -> bytes:
    """Record the run time and any error of a query that a forked child has run, and return its encoded answer."""
    outcome = encode_error(answer) if isinstance(answer, Exception) else answer
    if (count := replica.counts.get(name_of_call(request))) is not None:
        count.errors += has_failed(outcome)
        count.seconds += seconds
    if outcome[:1] == b"!":
        replica.bug_log.on_child_error(outcome, seconds)
    return outcome


def repair(transactions: Transactions | None, sql: bytes) -> bytes:
    """Run an operator's SQL statement in a transaction. Return the encoded number of changed rows, or the error."""
    try:
        if transactions is None:
            raise DatabaseError("the active version has no Database")
        return b"=%d" % transactions.run(transactions.store.repair, sql.decode(errors="replace"))
    except DatabaseError as error:
        return encode_error(error.with_traceback(None))


def run_script(transactions: Transactions | None, active: ActiveVersion | None, script: Script) -> int:
    """
    Run an operator's SQL script in a transaction, and return the number of changed rows.

    :raises DatabaseError: the script has failed, and changed nothing.
    """
    if active is None or transactions is None:
        raise DatabaseError("the active version has no Database")
    if script.before and script.before != digest_of_tables(active.parts[transactions.path]):
        raise DatabaseError("the schema has changed since the script's trial; look at it, and try again")
    return transactions.store.run_script(script)


def version_after(transactions: Transactions | None, active: ActiveVersion | None, script: Script) -> ActiveVersion:
    """Return the active version with the schema change of a script that `run_script` has run."""
    assert active is not None and transactions is not None
    schema = after_script(active.parts[transactions.path], script.after, transactions.store)
    return replace(active, parts=active.parts | {transactions.path: schema})
