"""
Startup checks for a class whose version isn't active yet, or whose migration is too late for the active version.

A replay can't tell whether a version is new, since it passes through versions that the cluster left long ago. So this
module first reads which versions are active at the end of the log.
"""

from __future__ import annotations

import contextlib
from typing import Any

from txraft.config.keys import Config
from txraft.core.log import EntryKind
from txraft.errors import ConfigError, StorageError, WrongVersion
from txraft.storage.peeking import Peeked, peek
from txraft.storage.stopped import Paths, ReadOnlyFiles
from txraft.typed.lint.new_fields import require_equal_defaults
from txraft.typed.replica.offline_checks import active_schemas, require_fit
from txraft.typed.startup.check_class import edited_migrations
from txraft.typed.versions.advice import UnfitClass
from txraft.typed.versions.migration import lineage_of, require_no_stripped_migration
from txraft.typed.versions.schemas import Schema


def check_new_version(machine: Any, config: Config) -> list[str]:
    """
    Return a warning for each edited migration, and check a class whose version is higher than the active one.

    :raises ConfigError: the servers would give a new field different values, or the data needs a missing migration.
    """
    if not (active := _outdated_schemas(machine, config)):
        # The server reports these errors itself when it starts.
        with contextlib.suppress(StorageError, OSError, ValueError):
            if lineage_of(machine).migrations:
                return [*edited_migrations(machine, config, _peek(config))]
        return []
    running = lineage_of(machine).running(active, with_tables=False)
    try:
        require_no_stripped_migration(running, active[""].version)
        require_equal_defaults(running, active)
    except WrongVersion as error:
        where = config.places.get("state_machine", config.file)
        raise ConfigError(f"the class doesn't fit the data in {config.data_dir}: {error}", where) from None
    return []


def update_advice(error: WrongVersion, machine: Any, config: Config) -> None:
    """
    Update the `UnfitClass` error that stopped a server, so that its advice applies to the last version in the log.

    The replay may have failed at an earlier version.
    """
    if not isinstance(error, UnfitClass):
        return
    with contextlib.suppress(StorageError, OSError, ValueError, WrongVersion):
        data = _peek(config)
        try:
            require_fit(machine, data.first_chunk, data.entries(EntryKind.COMMAND))
        except UnfitClass as last:
            error.args, error.need, error.link, error.to_copy = last.args, last.need, last.link, last.to_copy
    error.config_file = config.file


def _outdated_schemas(machine: Any, config: Config) -> dict[str, Schema]:
    """
    Return the active schemas by path if the class or one of its parts has a version above the active one; else {}.
    """
    own, active = lineage_of(machine).schemas(machine), dict[str, Schema]()

    def is_ahead(of: dict[str, Schema]) -> bool:
        return any(each.version > (of[path].version if path in of else 1) for path, each in own.items())

    # Try the snapshot alone first. It usually has the class's versions already, and then the log need not be read
    # twice.
    for with_log in (False, True):
        if not is_ahead(active):
            return {}
        try:
            data = _peek(config, with_log)
            active = active_schemas(machine, data.first_chunk, data.entries(EntryKind.COMMAND))
        except (StorageError, OSError, ValueError, WrongVersion):
            # The server reports these errors itself when it starts.
            return {}
    return active if is_ahead(active) else {}


def _peek(config: Config, with_log: bool = True) -> Peeked:
    paths = Paths(config.data_dir, config.log_file, config.core_map_file, config.snapshot_dir)
    return peek(ReadOnlyFiles(), paths, with_log)
