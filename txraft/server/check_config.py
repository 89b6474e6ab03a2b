"""For `--check-config`: whether the code that is here can carry on the data that is here. The server may be running."""

from __future__ import annotations

from txraft.core.log import EntryKind
from txraft.errors import ConfigError, StorageError, WrongVersion
from txraft.fingerprint import Code, code_of
from txraft.interfaces import IStateMachine
from txraft.node.deployments.texts import changes
from txraft.server.plan import Plan
from txraft.sessions.comparisons import Activate, decode
from txraft.sessions.table import SessionTable
from txraft.storage.peeking import Peeked, peek
from txraft.storage.stopped import Paths, ReadOnlyFiles
from txraft.typed.model.stores import fingerprinted
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import require_fit
from txraft.typed.versions.migration import lineage_of


def check_fit(plan: Plan, machine: IStateMachine) -> list[str]:
    """
    Return lines for the operator: a note if the code has changed, or a warning if the data can't be read.

    This runs no command and no migration.

    :raises ConfigError: a start would refuse the class.
    """
    config, plugin = plan.config, plan.plugin
    typed = plugin.machine if isinstance(plugin, TypedPlugin) else None
    classes = [typed, *(each.old for each in lineage_of(typed).migrations)] if typed else []
    found = [*map(fingerprinted, classes)] if typed else [code_of(type(machine))]
    codes = [code for code in found if code is not None]
    if typed is None and not codes:
        return []
    try:
        data = peek(ReadOnlyFiles(), Paths(config.data_dir, config.log_file, config.core_map_file, config.snapshot_dir))
        if typed is not None:
            require_fit(typed, data.first_chunk, data.entries(EntryKind.COMMAND))
        active = _active_code(data)
    except WrongVersion as error:
        where = config.places.get("state_machine", config.file)
        raise ConfigError(f"the class doesn't fit the data in {config.data_dir}: {error}", where) from None
    except (StorageError, ValueError) as error:
        return [f"warning: the code wasn't checked against the data in {config.data_dir}: {error}"]
    if active is None or not codes or any(code.fingerprint == active.fingerprint for code in codes):
        return []
    return [_changed(codes, active)]


def _active_code(data: Peeked) -> Activate | None:
    """:raises ValueError: the sessions in the snapshot can't be read."""
    entries = [decode(entry) for _, entry in data.entries(EntryKind.CHECK)]
    if activations := [entry for entry in entries if isinstance(entry, Activate)]:
        return activations[-1]
    sessions = SessionTable()
    for chunk in data.sessions:
        sessions.add(chunk)
    return sessions.comparisons.code


def _changed(codes: list[Code], active: Activate) -> str:
    """:param codes: that of the class, and those of its old classes."""
    if len(codes) > 1:
        return (
            f"note: neither this class nor an old class of its migrations has the active code, {active.fingerprint}. "
            "For a migration, copy the old file unchanged; see docs/deploy.md#migrations"
        )
    return (
        f"note: the code has changed{changes(codes[0], active)}: it is {codes[0].fingerprint}, and "
        f"{active.fingerprint} is active. Stop the old code with SIGTERM or Ctrl-C before you start this one; see "
        "docs/deploy.md"
    )
