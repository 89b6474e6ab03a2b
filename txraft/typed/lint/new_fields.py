"""
Finds newly added fields whose default differs between servers, such as `default_factory=uuid4`.

Each server independently fills in a new field of old records and old calls. With such a default, each server would
generate a different id for the same record. Once all records have the field, its default matters only to the code that
creates a record.
"""

from __future__ import annotations

import contextlib
import functools
import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec
from msgspec import inspect as kinds

from txraft.typed.calls.methods import is_command, signature_of
from txraft.typed.model.parts import layout_of, types_in
from txraft.typed.random_calls import invent_value
from txraft.typed.snapshots.digest import Fields, digest_of
from txraft.typed.values.class_names import Classes
from txraft.typed.values.encoding import classes_in, parts_of, type_info
from txraft.typed.values.records import OBJECT, RECORD, family_of
from txraft.typed.versions.advice import Misfit, Need
from txraft.typed.versions.migration import Migration, lineage_of
from txraft.typed.versions.schemas import Schema, stored_types
from txraft.typed.versions.stored_classes import class_record_of
from txraft.typed.versions.stored_values import classes_of
from txraft.util.fields import post_init_name
from txraft.util.records import record_of

TRIALS = 8
"""A default is computed this many times, to see whether it stays the same."""


def require_equal_defaults(machine: Any, active: Mapping[str, Schema]) -> None:
    """
    Reject a class that adds a field with a non-deterministic default to records that the cluster may already store.

    :raises WrongVersion: the servers would give such a field different values.
    """
    if any(varying_fields(machine, active)):
        raise lineage_of(machine).refusal(machine, active)


def varying_fields(machine: Any, active: Mapping[str, Schema]) -> Iterator[Misfit]:
    """Yield a `Misfit` for each new field with a non-deterministic default. The class must be able to read the data."""
    fields = Fields(active, lineage_of(machine).schemas(machine))
    for kind in _stored_records(machine, active):
        try:
            known = fields.of(kind)
        except TypeError:
            continue  # The class is new, so it has no old records.
        for name in record_of(kind).fields.values():
            if name not in known and (why := why_varying(kind, name)):
                text = f"the field {kind.__name__}.{name} is new since version {active[''].version}, and {why}"
                yield Misfit(Need.CONSTANT_DEFAULT, "each server would give an old record another value", text)


@functools.cache
def incomplete_calls(migration: Migration) -> list[str]:
    """
    Return the commands whose old calls would be decoded differently on each server after this migration.

    That happens if the new class adds a field with a non-deterministic default to a record in the command's arguments.
    """
    before, found = layout_of(migration.old).methods, []
    for name, method in layout_of(migration.new).methods.items():
        if name in before and is_command(method):
            old = {each.__name__: record_of(each).fields for each in _records_in(signature_of(before[name]).types)}
            if any(
                key not in old[kind.__name__] and why_varying(kind, field)
                for kind in _records_in(signature_of(method).types)
                if kind.__name__ in old
                for key, field in record_of(kind).fields.items()
            ):
                found.append(name)
    return found


def _records_in(types: Iterable[Any]) -> list[type]:
    return [kind for kind in classes_in(types) if family_of(kind) == RECORD]


def _stored_records(machine: Any, active: Mapping[str, Schema]) -> Iterator[type]:
    """Yield the record classes that stored data may contain: in the active versions' attributes, or in commands."""
    for path, schema in active.items():
        part = layout_of(machine).parts[path]
        held = [kind for name, kind in part.attributes.items() if name in schema.attributes]
        yield from (declared := _records_in(stored_types(part, schema)))
        holds_any = any(isinstance(each, kinds.AnyType) for kind in held for each in parts_of(kind))
        holds_any |= any(family_of(kind) == OBJECT for kind in classes_in(held))
        named = classes_in(types_in(part))
        others = Classes(part.machine, named).undeclared_records()
        reached = (kind for kind in classes_of(machine).values() if family_of(kind) == RECORD and kind not in named)
        others.update(kind for kind in reached if class_record_of(kind).fields)
        yield from (kind for kind in sorted(others, key=repr) if holds_any or issubclass(kind, (*declared,)))


def why_varying(kind: type, name: str) -> str:
    """
    Return why servers would fill in the missing field `name` with different values, or "" if they apparently wouldn't.
    """
    # Trial runs can't detect a date or a process id, which is the same in each run, so check the source too.
    from txraft.typed.lint.commands import differing_default

    # As at a start, a failure of the source check is no reason for a refusal.
    with contextlib.suppress(Exception):
        if used := differing_default(kind, name):
            return f"its value comes from {used}"
    about = record_of(kind)
    if name in about.derived and any(_varies(_completed(kind, name, seed)) for seed in range(TRIALS)):
        return "its default is another value each time"
    if about.has_default(name) and _varies(lambda: about.default(name)):
        return "its default_factory returns another value each time"
    if about.has_post_init and any(_varies(_completed(kind, name, seed)) for seed in range(TRIALS)):
        return f"{post_init_name(kind)} gives it another value each time"
    return ""


def _varies(make: Callable[[], object]) -> bool:
    # The user's code may raise anything for generated values, and digests don't support every type.
    with contextlib.suppress(Exception):
        return len({digest_of(make(), lambda count: None) for _ in range(TRIALS)}) > 1
    return False


def _completed(kind: type, name: str, seed: int) -> Callable[[], object]:
    """
    Return a function that tries out a new field's default, so that the caller can see whether its value varies.

    The function generates a random old record, fills in the field as a restore does, and returns the field's value.
    """
    about = record_of(kind)

    def complete() -> object:
        [record], rng = about.make(1), random.Random(seed)
        kept = [each for each in about.fields.values() if each != name]
        about.unset([record], name)
        for field in type_info(kind).fields:  # type: ignore[attr-defined]
            if field.name != name:
                about.set([record], field.name, [invent_value(field.type, rng)])
        about.set_default([record], name)
        about.complete([record], kept)
        return getattr(record, name, msgspec.UNSET)

    return complete
