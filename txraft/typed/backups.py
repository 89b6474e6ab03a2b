"""`load_backup`: loads the state in a backup file into an ordinary object, without a server."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from typing import Any, TypeVar, overload

from txraft.config_values import build_with
from txraft.core.machine_id import is_other_machine
from txraft.errors import WrongVersion
from txraft.interfaces import IStateMachinePlugin
from txraft.storage.backup_file import open_backup
from txraft.typed.model.machine import REPLICAS, Machine, is_machine
from txraft.typed.replica.chunks import is_typed_snapshot
from txraft.typed.state_machine import TypedStateMachine
from txraft.typed.undo.plain_objects import prepare
from txraft.typed.versions.edits import require_same_fields
from txraft.typed.versions.migration import lineage_of, require_no_stripped_migration
from txraft.typed.versions.stored_values import require_no_late_migration, require_same_meaning

M = TypeVar("M", bound=Machine)


@overload
def load_backup(machine: type[M], path: str | os.PathLike[str]) -> M: ...
@overload
def load_backup(machine: object, path: str | os.PathLike[str], options: dict[str, str] | None = None) -> Any: ...
def load_backup(machine: Any, path: str | os.PathLike[str], options: dict[str, str] | None = None) -> Any:
    """
    Load a file from `raftctl backup` into an ordinary object of the class `machine`. This needs no server.

    If the backup is from an earlier version, this runs the migrations as the servers would. Use it to test a migration
    on real data, or to export data. An exception from a migration propagates to the caller.

        bank = txraft.load_backup(Bank, "bank.backup")
        assert sum(bank.cents.values()) == 502_000

    For a plugin, return the machine that `build(options)` creates, after its `restore` has read the backup.

    :raises FileNotFoundError: there is no such file.
    :raises StorageError: the file isn't a backup, or it is damaged.
    :raises WrongVersion: the class is incompatible with this state. A server would refuse it, too.
    :raises ValueError: a migration would lose data, or its result can't be stored in a snapshot.
    :raises TypeError: `machine` is neither a plugin, nor a subclass of `Machine` that can be served.
    """
    if IStateMachinePlugin.providedBy(machine):
        return _load_plugin(machine, os.fspath(path), options or {})
    if not is_machine(machine):
        raise TypeError(f"{machine!r} is not a subclass of txraft.Machine; pass such a class, or a plugin instance")
    replica = load_replica(machine, os.fspath(path), tempfile.gettempdir())
    if replica.transactions is not None:
        replica.transactions.serve(False)
    # Otherwise, the object's random numbers would depend on when the replica is collected.
    del REPLICAS[id(replica.machine)]
    prepare(replica.machine)
    return replica.machine


def _load_plugin(plugin: IStateMachinePlugin, path: str, options: dict[str, str]) -> object:
    with open_backup(path) as reader:
        if is_other_machine(name := reader.verify().meta.machine, plugin.name):
            raise WrongVersion(f"{path} has the state of {name}, and not of {plugin.name}; pass that state machine")
    machine = build_with(plugin, options)
    with open_backup(path) as reader:
        machine.restore([*iter(reader.next_chunk, None)])
    return machine


def load_replica(
    machine: type[Machine], path: str, directory: str, entropy: Callable[[int], bytes] | None = None
) -> TypedStateMachine:
    """
    Load a backup like `load_backup`, but return a replica. It keeps the rows of a `Database` in `directory`.

    Pass `entropy` if the result will become a cluster's state. See `MachineExtras.use_entropy`.
    """
    replica = TypedStateMachine(machine)
    if entropy is not None:
        replica.use_entropy(entropy)
    if replica.txraft_files is not None:
        # The rows may not fit in memory, especially since a migration needs two copies.
        replica.txraft_files.keep_in(directory)
    restoring = replica.restoring()
    with open_backup(path) as reader:
        # Verify the whole file first, so that damage isn't blamed on the class.
        name = reader.verify().meta.machine
    with open_backup(path) as reader:
        first = reader.next_chunk() or b""
        if not is_typed_snapshot(first):
            raise WrongVersion(
                f"{path} doesn't contain the state of a txraft.Machine, but that of {name or 'another state machine'}"
            )
        try:
            restoring.add(first)
        except WrongVersion as error:
            raise WrongVersion(f"{path} has the state of {name}, which doesn't fit this class: {error}") from None
        for chunk in iter(reader.next_chunk, None):
            restoring.add(chunk)
    restoring.finish()
    if replica.active is not None:
        require_no_stripped_migration(replica.running_class, replica.active.schema.version)
        require_no_late_migration(lineage_of(machine), replica.active.schemas)
        require_same_meaning(lineage_of(machine), replica.active.schemas)
        require_same_fields(lineage_of(machine), replica.active.schemas, replica.state(), is_restore=True)
    replica.switching.run_all()
    return replica
