"""Reads the active versions from a snapshot and a log, for the checks that run without a server."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Any

from txraft.errors import WrongVersion
from txraft.typed.model.machine import Machine
from txraft.typed.replica.chunks import Head, heads
from txraft.typed.versions.migration import lineage_of
from txraft.typed.versions.migration_entries import changes_of_version, require_log_fit
from txraft.typed.versions.schemas import Schema


def require_fit(machine: type[Machine], first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> None:
    """
    Check that a server with this class can start with a data directory, as far as versions and schemas tell.

    This runs no command and no migration, and reads no state.

    :param first_chunk: the machine's first chunk in the newest snapshot; None if there is no snapshot.
    :param log: index and bytes of each committed entry of the kind COMMAND after that snapshot.
    :raises WrongVersion: the server can't start with this data. It would give the same message.
    :raises ValueError: the chunk or an entry isn't of a typed machine.
    """
    likely, *others = _possible_schemas(machine, first_chunk, log)
    if likely:
        lineage_of(machine).require_nothing_revived(likely)
    for schemas in others:
        with contextlib.suppress(WrongVersion):
            lineage_of(machine).running(schemas)
            return
    if likely:
        lineage_of(machine).running(likely)


def active_schemas(machine: Any, first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> dict[str, Schema]:
    """
    Return the schemas that are active after the log, by path; none for a new cluster.

    This checks like `require_fit`, except for the tables: the cluster may have a script that this log lacks.
    """
    return _possible_schemas(machine, first_chunk, log)[0]


def _possible_schemas(
    machine: Any, first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]
) -> list[dict[str, Schema]]:
    head = Head(0, 0, 0, None) if first_chunk is None else heads.decode(first_chunk)
    return require_log_fit(lineage_of(machine), head.in_force, head.switches, log)


def active_version(first_chunk: bytes | None, log: Iterable[tuple[int, bytes]]) -> int:
    """Return the version that is active after a log, whatever the class is; 0 for a new cluster. See `require_fit`."""
    head = Head(0, 0, 0, None) if first_chunk is None else heads.decode(first_chunk)
    first = head.in_force.schemas if head.in_force else {}
    *_, last = first, *(schemas for schemas, _ in changes_of_version(first, head.switches, log))
    return last[""].version if last else 0
