"""Reads the active versions from a snapshot and a log, for the checks that run without a server."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Any

from txraft.errors import WrongVersion
from txraft.typed.model.machine import Machine
from txraft.typed.replica.chunks import Head, heads
from txraft.typed.versions.migration import lineage_of
from txraft.typed.versions.migration_entries import Begin, changes_of_version, require_log_fit
from txraft.typed.versions.schemas import ActiveVersion, Schema, Upgrade, follow
from txraft.typed.versions.stored_values import require_no_late_migration


def require_fit(machine: type[Machine], first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> str:
    """
    Check that a server with this class can start from a data directory, judging only by versions and schemas.

    This doesn't run any command or migration, and doesn't read the state. So it can't tell whether a logged SQL script
    has failed. Return a warning if the class fits only in that case, and otherwise an empty string.

    :param first_chunk: the machine's first chunk in the newest snapshot; None if there is no snapshot.
    :param log: index and bytes of each committed entry of the kind COMMAND after that snapshot.
    :raises WrongVersion: the server can't start with this data, and would report the same message.
    :raises ValueError: the chunk or an entry doesn't belong to a typed machine.
    """
    likely, *others = possible_schemas(machine, first_chunk, log)
    if not likely:
        return ""
    lineage_of(machine).require_nothing_revived(likely)
    require_no_late_migration(lineage_of(machine), likely)
    try:
        lineage_of(machine).running(likely)
    except WrongVersion as error:
        for schemas in others:
            with contextlib.suppress(WrongVersion):
                lineage_of(machine).running(schemas)
                return f"unless the last SQL script has failed, a server with this class will stop: {error}"
        raise
    return ""


def active_schemas(machine: Any, first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> dict[str, Schema]:
    """
    Return the schemas that are active at the end of the log, by path. The dict is empty for a new cluster.

    This makes the same checks as `require_fit`, except for those of the SQL tables and of late migrations: the cluster
    may have run a script or a deployment that isn't in this log.
    """
    return possible_schemas(machine, first_chunk, log)[0]


def possible_schemas(
    machine: Any, first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]
) -> list[dict[str, Schema]]:
    """Like `active_schemas`, but also return the alternatives in which an SQL script of the log has failed."""
    head = _head_in(first_chunk)
    return require_log_fit(lineage_of(machine), head.in_force, head.switches, log)


def active_version(first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> int:
    """Return the number of the version that is active at the end of the log, or 0 for a new cluster."""
    return active.schema.version if (active := last_active(first_chunk, log)) else 0


def last_active(first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> ActiveVersion | None:
    """
    Return the declared schemas, the level and `is_atomic` at the end of the log, or None for a new cluster.

    This doesn't need the machine's class. See `require_fit` for the parameters.
    """
    head = _head_in(first_chunk)
    active = head.in_force
    for schemas, cause in changes_of_version(active.schemas if active else {}, head.switches, log):
        parts = {path: each for path, each in schemas.items() if path}
        active = follow(active, schemas[""], cause.level if isinstance(cause, Upgrade) else 0, parts)
    return active


def has_migrated(first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> bool:
    """Return whether a migration has switched the class by the end of the log."""
    head = _head_in(first_chunk)
    changes = changes_of_version(head.in_force.schemas if head.in_force else {}, head.switches, log)
    return bool(head.switches.index) or any(isinstance(cause, Begin) for _, cause in changes)


def _head_in(first_chunk: bytes | None) -> Head:
    return Head(0, 0, 0, None) if first_chunk is None else heads.decode(first_chunk)
