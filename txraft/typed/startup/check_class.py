"""Checks whether a typed class is compatible with the stored data, mostly for `--check-config`."""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from txraft.config.keys import Config
from txraft.core.log import EntryKind
from txraft.deploy.source_archive import archives
from txraft.deploy.texts import changes
from txraft.errors import ConfigError, MachineError, WrongVersion
from txraft.sessions.active_code import Activate
from txraft.sessions.table import comparisons_after
from txraft.storage.files import Syncs
from txraft.storage.peeking import Peeked
from txraft.storage.stopped import ReadOnlyFiles
from txraft.typed.model.stores import fingerprinted
from txraft.typed.replica.offline_checks import active_schemas, active_version, has_migrated, last_active, require_fit
from txraft.typed.versions.advice import UnfitClass, copy_command
from txraft.typed.versions.atomicity import losses_in, require_fitting_rule
from txraft.typed.versions.edits import (
    ON_PLAIN_CLASSES,
    edited_classes,
    lost_fields,
    may_fail_to_restore,
    require_same_fields,
    require_sound_edit,
    swapped_classes,
)
from txraft.typed.versions.migration import Lineage, lineage_of, title_of, version_of
from txraft.typed.versions.schemas import Schema, changed_queries
from txraft.typed.versions.stored_values import (
    MAX_PROBLEMS,
    require_known_migrations,
    require_same_meaning,
    warnings_on_stored_values,
)
from txraft.user_code.fingerprint import Code, is_among
from txraft.user_code.syntax import prune, tree_of

Load = Callable[[], AbstractContextManager[Any]]
"""A function that provides a `TypedStateMachine` with the stored state."""


class Fit(NamedTuple):
    """
    The result of checking a class against the stored data.

    :ivar code: the code that would run. Before a migration, it is that of the old class.
    :ivar wrong_copy: a message for the operator if the copy of the old class doesn't match the active code; otherwise
        empty.
    :ivar notes: messages for the operator about a change of version, and about edits that the server can't check.
    """

    code: Code | None
    wrong_copy: str
    notes: list[str]


def _has_migrated(data: Peeked) -> bool:
    return has_migrated(data.first_chunk, data.entries(EntryKind.COMMAND))


def check_class(
    machine: Any, config: Config, data: Peeked, active: Activate | None, earlier: Iterable[str], load: Load
) -> Fit:
    """
    Check whether the class `machine` can start on the stored `data`, whose active code is `active`.

    :param earlier: the fingerprints of the code that is known to have been active before.
    :param load: called only if it depends on the stored objects whether an edit is refused.
    :raises ConfigError: the server would refuse to start with this class.
    """
    old, version, wrong_copy, on_objects = None, 0, "", list[str]()
    try:
        last = last_active(data.first_chunk, data.entries(EntryKind.COMMAND))
        version = last.schema.version if last else 0
        if (old := _old_class_for(machine, version)) is not None:
            wrong_copy = _describe_copy_mismatch(old, machine, active)
        script_warning = require_fit(machine, data.first_chunk, data.entries(EntryKind.COMMAND))
        schemas = active_schemas(machine, data.first_chunk, data.entries(EntryKind.COMMAND))
        code = fingerprinted(machine if old is None else old)
        is_active = not (code and active and (changes(code, active) or not code.has_fingerprint(active.fingerprint)))
        if schemas and not is_active:
            require_same_meaning(lineage_of(machine), schemas)
        if schemas and not (data.is_backup or wrong_copy):
            require_sound_edit(lineage_of(machine), schemas, is_active)
        if last is not None and not data.is_backup:
            require_known_migrations(lineage_of(machine), last, _has_migrated(data))
        if last is not None:
            is_edit = bool(code and active and not is_among(code, [active.fingerprint, *earlier]))
            require_fitting_rule(machine, last, data.is_backup, is_edit)
        if schemas and not (is_active or wrong_copy):
            on_objects = _check_objects(lineage_of(machine), schemas, data.is_backup, load)
    except WrongVersion as error:
        where = config.places.get("state_machine", config.file)
        facts = f". Version {version} is active{wrong_copy and ', and '}{wrong_copy}" if old else ""
        if isinstance(error, UnfitClass):
            error.config_file = config.file
        text = str(error).rstrip(".")
        raise ConfigError(f"the class doesn't fit the data in {config.data_dir}: {text}{facts}", where) from None
    if wrong_copy:
        command = copy_command(f"{machine.__module__}:{machine.__name__}", config.file)
        wrong_copy = (
            f"note: version {version} is active, and {wrong_copy}. Move the copy away, and run {command}; "
            "see docs/migrations.md#the-copy"
        )
    warnings = [script_warning] if script_warning else []
    # Without data, the server may be about to join a cluster that needs this code as it is.
    warnings += () if last else (f"a new cluster will refuse this: {it.site} {it.text}" for it in losses_in(machine))
    warnings += (*warnings_on_stored_values(lineage_of(machine), schemas), *on_objects) if schemas else ()
    notes = [*(f"warning: {each}" for each in warnings), *(_notes_on_version(machine, schemas) if schemas else ())]
    return Fit(code, wrong_copy, notes)


def _check_objects(lineage: Lineage, schemas: Mapping[str, Schema], is_backup: bool, load: Load) -> list[str]:
    """
    Judge the edits of classes that no schema describes, as a server would. Return warnings about what remains unsure.

    :raises WrongVersion: the state holds an object that such an edit would damage.
    """
    running = lineage.class_for(schemas)
    edits = [each for found in edited_classes(running, schemas, is_backup).values() for each in found]
    of_records = lost_fields(running, schemas, is_backup), *swapped_classes(running, schemas).values()
    if not (edits or any(of_records) or may_fail_to_restore(running, schemas)):
        return []
    try:
        with load() as replica:
            require_same_fields(lineage, schemas, replica.state(), is_backup)
    except MachineError as error:
        raise WrongVersion(f"{error}: {error.__cause__}" if error.__cause__ else str(error)) from None
    # The replay has built the newest objects with the edited class, so they may differ from the servers' objects.
    unsure = [each.fault for each in edits if not (each.is_general or is_backup)][:MAX_PROBLEMS]
    return [f"{each}. If the state holds such an object, a server will exit; see {ON_PLAIN_CLASSES}" for each in unsure]


def edited_migrations(machine: Any, config: Config, data: Peeked) -> Iterator[str]:
    """Yield a warning for each migration to the active version that differs from the active code's archives."""
    version, code = active_version(data.first_chunk, data.entries(EntryKind.COMMAND)), fingerprinted(machine)
    active = comparisons_after(data.sessions, data.entries(EntryKind.CHECK)).code
    if code and version == version_of(machine) and (sources := _sources_of(active, config)):
        # Use all archives, because a failed method may have been corrected without changing the fingerprint.
        known = _migrations_in(data for each in sources for data in each.values())
        edited = {name for text, name in _migrations_in(each.data for each in code.files).items() if text not in known}
        for each in lineage_of(machine).migrations:
            if each.new == machine and each.method.__name__ in edited:
                yield (
                    f"{each.name} is new or has changed, but won't be applied to the data, because version "
                    f"{version} is already active. Unless the method is only for old backups, undo this, and write a "
                    f"migration to version {version + 1}; see docs/migrations.md#if-it-fails"
                )


def _sources_of(active: Activate | None, config: Config) -> list[dict[str, bytes]]:
    """Return the modules of each archive that has the `active` code, by name, starting with the newest archive."""
    found, _ = archives.ArchiveFolder(config.data_dir, Syncs(ReadOnlyFiles(), enabled=False)).load()
    read = [archives.read(each.path) for each in found if active is not None and each.has(active)]
    return [{name: contents[name] for name in manifest.files} for manifest, contents in read if manifest.files]


def _migrations_in(sources: Iterable[bytes]) -> dict[str, str]:
    """Map the syntax tree of each `@migration` method, as text without formatting or comments, to the method's name."""
    trees = filter(None, map(tree_of, sources))
    return {ast.dump(each): each.name for tree in trees for each in prune(tree) if isinstance(each, ast.FunctionDef)}


def _notes_on_version(machine: Any, schemas: Mapping[str, Schema]) -> Iterator[str]:
    lineage, active = lineage_of(machine), schemas[""].version
    if active < (own := version_of(machine)):
        yield (
            f"note: version {active} is active, and this class has version {own}. After that switch, the old files "
            "can't be deployed again, so take a backup first; see docs/deploy.md#roll-back"
        )
    if names := changed_queries(schemas, lineage.schemas(lineage.class_for(schemas))):
        yield (
            f"note: these queries are removed or changed, so old clients' calls may fail after the switch: "
            f"{', '.join(names)}; see docs/deploy.md#change-a-query"
        )


def _old_class_for(machine: Any, version: int) -> Any:
    """Return the old class that would run while `version` is active; None if `machine` itself would run."""
    olds = [each.old for each in lineage_of(machine).migrations if 0 < version <= version_of(each.old)]
    return min(olds, key=version_of, default=None)


def _describe_copy_mismatch(old: Any, new: Any, active: Activate | None) -> str:
    """Describe how the modules of an old class's copy differ from the active code; empty if they don't."""
    code, newest = fingerprinted(old), fingerprinted(new)
    if code is None or active is None or code.has_fingerprint(active.fingerprint):
        return ""
    code = max(code.forms, key=lambda form: len({*form.modules.values()} & {*active.modules.values()}))
    own = {each.name: code.modules[each.name] for each in code.files}
    theirs = {name: digest for name, digest in active.modules.items() if name not in dict(code.recipe.engines)}
    changed = [name for name, digest in own.items() if digest not in theirs.values()]
    shared = [name for name in changed if newest is not None and name in newest.modules]
    problems = [f"it imports the current {name}, whose copy is missing" for name in shared]
    problems += [f"{name} has changed" for name in changed if name not in shared]
    if len(own) < len(theirs):
        # Missing modules come first, since a module with an unresolved import also gets a different hash.
        copied = {name.rpartition(".")[2] for name in own}
        lacking = [name for name, digest in theirs.items() if digest not in own.values()]
        problems[:0] = [f"the copy of {name} is missing" for name in lacking if name.rpartition(".")[2] not in copied]
    return f"{title_of(old)} doesn't match its code: {'; '.join(problems[:MAX_PROBLEMS])}" if problems else ""
