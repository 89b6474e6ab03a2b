"""`raftctl import`: build a backup for `raftctl restore` from an SQLite file and a typed class, without a server."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import os
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from typing import Any

from txraft.admin import tables
from txraft.admin.cli import connection
from txraft.admin.cli.mistakes import WrongUsage, checking_usage, writing_files
from txraft.admin.cli.screen import ProgressLine
from txraft.config.plugins import find_state_machine, id_of
from txraft.core.levels import CURRENT, Feature
from txraft.core.machine_id import is_other_machine, machine_name
from txraft.core.membership import Membership
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import DatabaseError, TxraftError
from txraft.parts.database.admin.command import without_a_server
from txraft.storage.backup_file import open_backup
from txraft.storage.files import FileSystem, Syncs
from txraft.storage.snapshot_file import SnapshotFileWriter, verify
from txraft.util.working_directory import StartDirectory

_CLUSTER_ID = "import"
"""The placeholder cluster id of a backup that didn't come from a cluster. A restore assigns a new id anyway."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Copy the rows of an SQLite file into the tables that a class declares, and save the result as a backup. "
        "`raftctl restore` creates a new cluster from it. It needs no server. No trigger fires, and all constraints "
        "are checked."
    )
    parser.epilog = "Example: raftctl import shop.sqlite shop.backup --machine shop:Shop"
    parser.add_argument("file", metavar="FILE", help="an SQLite file that no program writes to; it stays unchanged")
    parser.add_argument("backup", type=connection.new_file, metavar="BACKUP", help="the file to create")
    parser.add_argument("--machine", required=True, metavar="NAME", help="the class with a Database, such as shop:Shop")
    parser.add_argument(
        "--base",
        metavar="OLD_BACKUP",
        help="take everything except the rows from this backup: attributes, jobs, locks, users, sessions and "
        "idempotency keys",
    )


def run(options: argparse.Namespace) -> int:
    start = StartDirectory()
    with checking_usage():
        plugin: Any = find_state_machine(options.machine)
    source, path, base = (each and start.locate(each) for each in (options.file, options.backup, options.base))
    directory = os.path.dirname(path) or os.curdir
    _require_database(plugin, options.machine)
    if base == "":
        raise WrongUsage("--base is empty; name a backup, or leave the option out")
    _require_new(path)
    if not os.access(directory, os.W_OK | os.X_OK):
        raise TxraftError(f"{path}: its directory doesn't exist, or you may not write to it; choose another one")
    # Work next to the output file, since the system's temporary directory is often small.
    with tempfile.TemporaryDirectory(prefix=".import-", dir=directory) as scratch:
        with without_a_server():
            replica, meta = _new(plugin, scratch) if base is None else _from_base(plugin, base, scratch)
            lines = _copy_rows(source, replica, scratch)
            size = _save(os.path.join(scratch, "backup"), meta, _sessions_in(base), replica.chunks())
        _require_new(path)
        with writing_files():
            os.rename(os.path.join(scratch, "backup"), path)
    Syncs(FileSystem(), enabled=True).directory_of(path)
    lines.append(f"{path} has these rows: {tables.size(size)}, verified. `raftctl restore` makes a cluster from it.")
    print("\n".join(map(tables.printable, lines)))
    return 0


def _require_database(plugin: Any, name: str) -> None:
    from txraft.typed.model.machine import has_store
    from txraft.typed.plugin import TypedPlugin

    machine: Any = plugin.machine if isinstance(plugin, TypedPlugin) else None
    if machine is None or not has_store(machine):
        raise WrongUsage(f"{name} has no Database; name a class that has one, see docs/database.md")


def _require_new(path: str) -> None:
    if os.path.lexists(path):
        raise TxraftError(
            f"{path} exists; remove it, or choose another name. To reuse its state other than the rows, pass it as "
            "--base"
        )


def _new(plugin: Any, scratch: str) -> tuple[Any, SnapshotMeta]:
    """Return a replica with the initial state of a new cluster, and the metadata for its snapshot."""
    replica, time_ms = plugin.build({}), int(time.time() * 1000)
    replica.txraft_files.keep_in(scratch)
    replica.use_entropy(os.urandom)
    replica.apply(1, [replica.next_upgrade(CURRENT, True)], time_ms)
    membership = Membership(_CLUSTER_ID, ("nobody:1",)).encode()
    meta = SnapshotMeta(_CLUSTER_ID, 1, 1, time_ms, membership, 1, id_of(plugin), level=Feature.SNAPSHOT_FORMAT_4)
    return replica, meta


def _from_base(plugin: Any, base: str, scratch: str) -> tuple[Any, SnapshotMeta]:
    """
    Return a replica with the state of the backup `base`, migrated if its version is older, and its snapshot metadata.
    """
    from txraft.typed.backups import load_replica

    try:
        with open_backup(base) as reader:
            meta = reader.verify().meta
    except FileNotFoundError:
        raise TxraftError(f"{base}: there is no such file") from None
    if is_other_machine(meta.machine, id_of(plugin)):
        raise TxraftError(
            f"{base} is a backup of the state machine {machine_name(meta.machine)!r}, and not of {plugin.name!r}; "
            "correct --machine, or choose another backup"
        )
    try:
        replica = load_replica(plugin.machine, base, scratch, os.urandom)
    except TxraftError:
        raise
    except Exception as error:
        # A migration may raise anything.
        raise TxraftError(f"the class can't load or migrate {base}: {type(error).__name__}: {error}") from None
    return replica, dataclasses.replace(meta, machine=id_of(plugin), level=Feature.SNAPSHOT_FORMAT_4)


def _copy_rows(path: str, replica: Any, scratch: str) -> list[str]:
    """
    Copy the rows of the SQLite file at `path` into the replica's database. Return the lines of a summary for the user.
    """
    from txraft.parts.database import importing, source_file

    with source_file.opened(path, scratch) as source:
        try:
            copying = importing.Import(source, replica.transactions.store)
            progress = ProgressLine(sys.stderr, sys.stderr.isatty())
            try:
                counts = copying.run(progress.bar_counter(copying.count(), "rows"))
            finally:
                progress.end()
                # Print the warnings even after an error, since rounding may be what violated a UNIQUE constraint.
                for warning in copying.warnings:
                    print(tables.printable(f"Warning: {warning} See docs/import.md#warnings."), file=sys.stderr)
        except DatabaseError as error:
            raise TxraftError("\n".join(map(tables.printable, f"{path}: {error}".split("\n")))) from None
    lines = tables.table(("table", "rows"), [*counts.items()])
    if copying.lacking:
        lines.append(
            f"The file lacks {', '.join(copying.lacking)}. Missing tables stay empty; missing columns get their "
            "default."
        )
    return lines


def _sessions_in(base: str | None) -> Iterator[bytes]:
    if base is not None:
        with open_backup(base) as reader:
            # The sessions precede the machine's first chunk, so reading that chunk loads them.
            reader.next_chunk()
            yield from iter(reader.next_sessions, None)


def _save(path: str, meta: SnapshotMeta, sessions: Iterable[bytes], chunks: Iterable[bytes]) -> int:
    """Write a backup durably, and verify it. Return its size."""
    files = FileSystem()
    with contextlib.closing(SnapshotFileWriter(files, Syncs(files, enabled=True), path, meta)) as writer:
        for chunk in sessions:
            writer.write_sessions(chunk)
        for chunk in chunks:
            writer.write(chunk)
        writer.finish()
    return verify(files, path).size
