"""
Keeps a deployment from changing the meaning of stored values in ways that the annotations don't reveal.

SQL rows, and attributes such as `dict[str, Any]`, can hold any class of the user's modules. And an attribute can keep
its type while a migration changes its unit. So the leader adds two constants to the root schema of each `Upgrade`:

- `MEANINGS` describes the classes that may be stored without an annotation. Editing such a class needs no `version`,
  so if the record is outdated, the leader appends an `Upgrade` that repeats the active version.
- `UNMIGRATED` is the version since which the data has gone without a migration. If a release was activated with a
  migration that is only for old backups, the constant is raised above that migration's old version.

A class's own schemas have neither constant. Earlier releases therefore ignore them, and a migration drops them.

Judge a class only against the schemas at the end of a log. Applying an entry or loading a snapshot must never depend on
these constants, because a record from before several valid deployments could block the replay.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from msgspec.msgpack import decode, encode

from txraft.typed.calls.round_trip import has_untyped
from txraft.typed.model.machine import has_store, is_machine
from txraft.typed.model.parts import layout_of
from txraft.typed.model.stores import fingerprinted
from txraft.typed.snapshots.image import image_of
from txraft.typed.values.encoding import classes_in
from txraft.typed.values.generics import class_of
from txraft.typed.values.meanings import Meanings, by_name, holders, meanings_of, moves, paired
from txraft.typed.values.records import ENUM, RECORD, family_of, fields_of, names_of
from txraft.typed.versions.advice import UnfitClass
from txraft.typed.versions.migration import Lineage, reference_to, title_of, version_of
from txraft.typed.versions.schemas import Schema

MEANINGS, UNMIGRATED = "txraft-meanings", "txraft-unmigrated"
"""Keys in the root's `Schema.constants`, for a `Recorded` and a version. Either is omitted if it would be empty."""

MAX_PROBLEMS = 5
_LINK = "docs/deploy.md#change-an-enum-or-a-named-tuple"


class Recorded(msgspec.Struct, frozen=True, omit_defaults=True):
    """
    Describes the classes whose instances a machine may store where no annotation names them.

    :ivar meanings: those of the enums and named tuples.
    :ivar records: the sorted field names of each record class, by qualified name.
    """

    meanings: Meanings = {}
    records: dict[str, list[str]] = {}


def recorded_in(root: Schema) -> Recorded:
    """Decode `MEANINGS` from an active root schema. The result is empty if that constant is absent."""
    return decode(root.constants[MEANINGS], type=Recorded) if MEANINGS in root.constants else Recorded()


@functools.cache
def record_for(machine: Any) -> Recorded:
    """Return the record that describes a machine class. It is empty if the annotations show all that is stored."""
    classes = _hidden_classes(machine)
    records = {name: sorted(names_of(kind)) for name, kind in classes.items() if family_of(kind) == RECORD}
    return Recorded(meanings_of(kind for name, kind in classes.items() if name not in records), records)


@functools.cache
def _hidden_classes(machine: Any) -> dict[str, type]:
    """Return the classes that a machine may store without an annotation, by name. Ambiguous names are skipped."""
    if (code := fingerprinted(machine)) is None:
        return {}
    types = [kind for part in layout_of(machine).parts.values() for kind in part.attributes.values()]
    modules, declared = {class_of(machine).__module__, *(each.name for each in code.files)}, {*classes_in(types)}
    found = {kind for name in modules for kind in _defined_in(sys.modules.get(name), modules, "") if family_of(kind)}
    # The annotation `object` admits anything, and that of a record admits its subclasses, with their own fields.
    is_open = has_untyped(types) or any(declared.intersection(kind.__mro__) for kind in found - declared)
    # Any enum may be stored as its plain value. Other classes are only stored if a snapshot can name them.
    enums = [kind for kind in found if family_of(kind) == ENUM and (is_open or has_store(machine))]
    names = next(iter(image_of(machine).classes.values())) if is_open else None
    return by_name([*enums, *(kind for kind in found if names and names.name_of(kind) and not is_machine(kind))])


def _defined_in(owner: object, modules: set[str], prefix: str) -> Iterator[type]:
    """Yield the classes in a module or a class that these modules define, including nested classes."""
    for each in [*getattr(owner, "__dict__", {}).values()]:
        if issubclass(type(each), type) and each.__module__ in modules and each.__qualname__.startswith(prefix):
            yield each
            yield from _defined_in(each, modules, f"{each.__qualname__}.")


def with_constants(root: Schema, active: Schema | None, lineage: Lineage, running: Any) -> Schema:
    """Return the root schema for an `Upgrade` that replaces `active`, with the constants for the class `running`."""
    since = _unmigrated_since(active) if active else 0
    if active and root.has_newer_version(active):
        # Migrations from versions below the active one are only for old backups, and must not be refused later.
        skipped = [version + 1 for version in lineage.old_versions if version < active.version]
        since = max([since or active.version, *skipped])
    constants = {key: value for key, value in root.constants.items() if key not in (MEANINGS, UNMIGRATED)}
    constants |= {MEANINGS: encode(record_for(running))} if record_for(running) != Recorded() else {}
    return msgspec.structs.replace(root, constants=constants | ({UNMIGRATED: encode(since)} if since else {}))


def _unmigrated_since(root: Schema) -> int:
    return decode(root.constants[UNMIGRATED], type=int) if UNMIGRATED in root.constants else 0


def require_no_late_migration(lineage: Lineage, active: Mapping[str, Schema]) -> None:
    """
    Reject a class with a migration to the active version that the data has bypassed.

    This includes the old class of a later migration, because a restore of an old backup would convert the data twice.

    :param active: the schemas at the end of a log.
    :raises UnfitClass: the class has such a migration.
    """
    version, since = active[""].version, _unmigrated_since(active[""])
    for each in lineage.migrations if since else ():
        if version_of(each.new) == version and version_of(each.old) >= since:
            raise UnfitClass(
                f"{title_of(each.new)}.{each.method.__name__} would never run: the data has gone from version "
                f"{version_of(each.old)} to {version} without it. Remove that method. If the data needs the "
                f"conversion, it belongs in a migration from version {version}, with `version = {version + 1}`",
                f"`version = {version + 1}` and a migration from version {version}",
                "docs/migrations.md#two-branches-with-the-same-version",
            )


def require_same_meaning(lineage: Lineage, active: Mapping[str, Schema]) -> None:
    """
    Reject a class in which a value or a position has passed to a different name.

    A server only warns about the active code, since no other code could start. That code differs from the record if a
    leader of release 0.13 has activated it, or if its values come from the environment.

    :param active: the schemas at the end of a log.
    :raises UnfitClass: the class would misread a stored value.
    """
    if not (found := [*moves(recorded_in(active[""]).meanings, record_for(lineage.class_for(active)).meanings)]):
        return
    raise UnfitClass(
        f"stored values could change their meaning: {'; '.join(found[:MAX_PROBLEMS])}. It is enough to add new "
        "members at the end, or to keep the old values explicitly, and to keep a tuple's fields in their order. "
        "Otherwise write a migration, which must convert the stored values itself: get the old class with",
        "the old values and positions, or a migration that converts them",
        _LINK,
        reference_to(lineage.newest),
    )


def warnings_on_stored_values(lineage: Lineage, active: Mapping[str, Schema]) -> Iterator[str]:
    """Yield a warning if an edit may be intended, but would damage any stored instances of the edited classes."""
    running = lineage.class_for(active)
    if found := [*_losses(recorded_in(active[""]), record_for(running), _hidden_classes(running))]:
        yield (
            f"{'; '.join(found[:MAX_PROBLEMS])}. If the state holds such values, undo this edit, or write a migration "
            f"that converts them; see {_LINK}"
        )


def _losses(old: Recorded, new: Recorded, classes: Mapping[str, type]) -> Iterator[str]:
    yield from moves(old.meanings, new.meanings)
    for name, new_name in paired(old.meanings, new.meanings):
        before, after = old.meanings[name], new.meanings[new_name]
        if isinstance(before, dict):
            gone = [names[0] for key, names in holders(before).items() if key not in holders(after)]
            yield from (
                f"the old value of `{name}.{each}` can no longer be read, and must not be reused" for each in gone
            )
        elif len(before) != len(after):
            yield f"a stored `{name}` keeps its {len(before)} items, but the class now has {len(after)} fields"
    for name in sorted(old.records.keys() & new.records):
        lost = [key for key in old.records[name] if key not in new.records[name]]
        # A struct with an undefined annotation has no readable fields, and can't be stored either.
        with contextlib.suppress(NameError, AttributeError):
            for field in fields_of(classes[name]):
                if field.key not in old.records[name] and (lost or (field.is_passed and not field.has_default)):
                    instead = f" instead of `{lost[0]}`" if lost else ""
                    value = "its default" if field.has_default else "no value"
                    yield f"`{name}.{field.name}` is new{instead}, and has {value} in each stored record"
