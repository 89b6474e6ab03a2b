"""
Creates the log store for a configuration, both for the server and for commands that work on a stopped server's data.
"""

from __future__ import annotations

import os
import secrets
import time

from txraft.config.data_paths import is_absent
from txraft.config.keys import Config
from txraft.core.machine_id import is_other_machine, machine_name
from txraft.errors import ConfigError, StorageError
from txraft.storage.files import FileSystem, Syncs
from txraft.storage.history import History
from txraft.storage.replacement import DirectoryGuard
from txraft.storage.snapshot_store import SnapshotStore
from txraft.storage.state_file import StateFile
from txraft.storage.stopped import Paths, ReadOnlyFiles
from txraft.storage.store import LogStore, StartNeeds
from txraft.storage.writer import IWriter


def make_store(
    config: Config,
    writer: IWriter,
    snapshot_writer: IWriter,
    machine: str = "",
    files: FileSystem | None = None,
    history: History | None = None,
    needs: StartNeeds | None = None,
    guard: DirectoryGuard | None = None,
) -> LogStore:
    """
    Return the log store for `data_dir`, without opening it.

    :param machine: the id of the configured state machine, see `txraft.core.machine_id`.
    :param files: the file system; None to access files as this process's user.
    :param history: receives the files that the store no longer needs. If it is None, they are deleted.
    :param needs: which part of the log a server must load at startup. None loads all entries, as tools require.
    :param guard: see `LogStore`.
    """
    files = files or FileSystem()
    return LogStore(
        data_dir=config.data_dir,
        log_file=config.log_file,
        core_map_file=config.core_map_file,
        server_id=config.server_id,
        cluster_id="",
        segment_bytes=config.log_segment_bytes,
        fsync=config.fsync,
        files=files,
        writer=writer,
        new_incarnation=lambda: secrets.randbits(63) + 1,
        monotonic=time.monotonic,
        snapshots=SnapshotStore(
            files, config.snapshot_dir, config.snapshot_keep, config.fsync, snapshot_writer, history
        ),
        machine=machine,
        needs=needs,
        guard=guard,
    )


def paths_of(config: Config) -> Paths:
    """Return where a server with this configuration has its data."""
    return Paths(config.data_dir, config.log_file, config.core_map_file, config.snapshot_dir)


def stored_ids(config: Config, path: str = "") -> tuple[str, str]:
    """
    Return the server id and the state machine id that are recorded in the state file; empty if unknown. Read-only.

    :param path: a state file other than the configured one.
    """
    files = ReadOnlyFiles()
    try:
        found = StateFile(files, Syncs(files, enabled=False), path or config.core_map_file).look()
    except StorageError:
        return "", ""  # For example, if we aren't the server's user. `raftctl verify` checks the data.
    return ("", "") if found is None else (found[0].server_id, found[0].machine)


def refuse_hidden_data(config: Config) -> None:
    """
    Check that no environment variable hides this server's data. A second server on the host has a different id.

    :raises ConfigError: the configured paths have no data, but those that a variable overrides do.
    """
    if not is_absent(config.core_map_file):
        return
    is_id_from_file = {"TXRAFT_SERVER_ID", "TXRAFT_INTERFACE", "TXRAFT_RPC_PORT"}.isdisjoint(config.places.values())
    for path, (variable, value) in config.hidden_state_files.items():
        if is_absent(path) or not os.path.isdir(os.path.dirname(path)):
            continue
        server_id, _ = stored_ids(config, path)
        # Data with an unreadable id probably belongs to the server that raft.conf describes.
        if server_id == config.server_id or (not server_id and is_id_from_file):
            raise ConfigError(
                f"this variable hides the data of server {config.server_id}: {config.core_map_file!r} doesn't exist, "
                f"and {path!r} {'does' if server_id else 'is damaged or unreadable'}. Unset the variable, or set it "
                f"to {value!r}. If that data is an outdated copy, or to start empty on purpose, move it away instead",
                variable,
            )


def require_own_data(config: Config, machine: str) -> None:
    """
    Check that the stored data belongs to this state machine. This is read-only, so the server may be running.

    :raises ConfigError: the data belongs to a different state machine.
    """
    _, stored = stored_ids(config)
    if is_other_machine(stored, machine):
        raise ConfigError(
            f"{config.data_dir} has data of the state machine {machine_name(stored)!r}, but the "
            f"configuration says {machine!r}. Set state_machine=module:Class, or give this server another data_dir",
            config.places.get("state_machine", config.file),
        )
