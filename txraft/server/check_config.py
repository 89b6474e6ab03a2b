"""For `--check-config`: whether the installed code can run with the stored data. The server may be running."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

from txraft.core.log import EntryKind
from txraft.deploy.rules.own_code import wants_protection
from txraft.deploy.texts import NEEDS_OPT_IN, changes
from txraft.errors import ConfigError, StorageError, WrongVersion
from txraft.interfaces import IStateMachine
from txraft.server.plan import Plan
from txraft.sessions.active_code import Activate
from txraft.sessions.table import comparisons_after
from txraft.storage.peeking import peek
from txraft.storage.stopped import Paths, ReadOnlyFiles
from txraft.typed.model.stores import fingerprinted
from txraft.typed.plugin import TypedPlugin
from txraft.typed.replica.offline_checks import active_version, require_fit
from txraft.typed.versions.advice import UnfitClass, copy_command
from txraft.typed.versions.migration import lineage_of, title_of, version_of
from txraft.user_code.fingerprint import Code, code_of

_MAX_PROBLEMS = 5


def check_fit(plan: Plan, machine: IStateMachine) -> list[str]:
    """
    Return lines for the operator: notes if the code or the version has changed, or a warning if the data can't be read.

    This runs no command, no migration and no kept copy.

    :raises ConfigError: a start would refuse the class.
    """
    config, plugin = plan.config, plan.plugin
    typed: Any = plugin.machine if isinstance(plugin, TypedPlugin) else None
    code = fingerprinted(typed) if typed else code_of(type(machine))
    if typed is None and code is None:
        return []
    old, version, wrong_copy = None, 0, ""
    try:
        data = peek(ReadOnlyFiles(), Paths(config.data_dir, config.log_file, config.core_map_file, config.snapshot_dir))
        table = comparisons_after(data.sessions, data.entries(EntryKind.CHECK))
        active = table.code
        if typed is not None:
            version = active_version(data.first_chunk, data.entries(EntryKind.COMMAND))
            if (old := _old_class_for(typed, version)) is not None:
                code, wrong_copy = fingerprinted(old), _why_no_copy(old, typed, active)
            require_fit(typed, data.first_chunk, data.entries(EntryKind.COMMAND))
    except WrongVersion as error:
        where = config.places.get("state_machine", config.file)
        facts = f". Version {version} is active{wrong_copy and ', and '}{wrong_copy}" if old else ""
        if isinstance(error, UnfitClass):
            error.config_file = config.file
        text = str(error).rstrip(".")
        raise ConfigError(f"the class doesn't fit the data in {config.data_dir}: {text}{facts}", where) from None
    except (StorageError, ValueError) as error:
        return [f"warning: the code wasn't checked against the data in {config.data_dir}: {error}"]
    if wrong_copy:
        command = copy_command(f"{typed.__module__}:{typed.__name__}", config.file)
        return [
            f"note: version {version} is active, and {wrong_copy}. Move the copy away, and run {command}; "
            "see docs/migrations.md#the-copy"
        ]
    has_past = data.first_chunk is not None or any(chain(*map(data.entries, (EntryKind.COMMAND, EntryKind.SESSION))))
    if has_past and not (active or table.no_code) and wants_protection(plugin, machine) is None:
        return [f"warning: {NEEDS_OPT_IN}"]
    return [*_notes_on_code(code, active), *_notes_on_version(typed, version)]


def _notes_on_code(code: Code | None, active: Activate | None) -> Iterator[str]:
    if active and code and ((where := changes(code, active)) or not _has_fingerprint(code, active)):
        yield f"note: the code has changed{where}, so starting it is a deployment; see docs/deploy.md"


def _has_fingerprint(code: Code, active: Activate) -> bool:
    return any(form.fingerprint == active.fingerprint for form in code.forms)


def _notes_on_version(machine: Any, active: int) -> Iterator[str]:
    if active and active < (own := version_of(machine)):
        yield (
            f"note: version {active} is active, and this class has version {own}. After that switch, the old files "
            "can't be deployed again, so take a backup first; see docs/deploy.md#roll-back"
        )


def _old_class_for(machine: Any, version: int) -> Any:
    """Return the old class that would run while this version is active; None if that is the class itself."""
    olds = [each.old for each in lineage_of(machine).migrations if 0 < version <= version_of(each.old)]
    return min(olds, key=version_of, default=None)


def _why_no_copy(old: Any, new: Any, active: Activate | None) -> str:
    """Return in which modules an old class differs from the active code; empty if in none."""
    code, newest = fingerprinted(old), fingerprinted(new)
    if code is None or active is None or _has_fingerprint(code, active):
        return ""
    code = max(code.forms, key=lambda form: len({*form.modules.values()} & {*active.modules.values()}))
    own = {each.name: code.modules[each.name] for each in code.files}
    theirs = {name: digest for name, digest in active.modules.items() if name not in dict(code.recipe.engines)}
    changed = [name for name, digest in own.items() if digest not in theirs.values()]
    shared = [name for name in changed if newest is not None and name in newest.modules]
    problems = [f"it imports today's {name}, whose copy is missing" for name in shared]
    problems += [f"{name} has changed" for name in changed if name not in shared]
    if len(own) < len(theirs):
        # A module whose import leads nowhere has another hash, too.
        copied = {name.rpartition(".")[2] for name in own}
        lacking = [name for name, digest in theirs.items() if digest not in own.values()]
        problems[:0] = [f"the copy of {name} is missing" for name in lacking if name.rpartition(".")[2] not in copied]
    return f"{title_of(old)} isn't its code: {'; '.join(problems[:_MAX_PROBLEMS])}" if problems else ""
