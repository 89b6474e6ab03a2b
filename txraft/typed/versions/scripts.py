"""
An operator's SQL script as an entry, and what the active version remembers of scripts that have changed the tables.

The active `Schema` of a `Database` always describes the tables as they are. After a script, it also lists the schemas
that they have had since the version became active. A class may run if it declares any of them. So the release from
before a script can restart, and can be deployed again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.msgpack import decode, encode

from txraft.typed.calls.prefixes import SCRIPT
from txraft.typed.model.stores import MAX_BYTES, SQL, Store, is_of_store, table_constants
from txraft.typed.versions.advice import Misfit, Need

if TYPE_CHECKING:
    from txraft.typed.versions.schemas import Schema

SCRIPTED = "sql scripted"
"""The key of `Scripted` in `Schema.constants`. It is absent while no script has a part in the tables."""

Row = tuple[Any, ...]


class Keys(IntEnum):
    """
    How a script's next statements treat foreign keys. Before the first of these, they are off in a script with DDL.

    Release 0.6 can't decode an entry that has one. So it stops, and never applies that entry with other rules.
    """

    OFF = 0
    ON = 1
    DEFERRED = 2

    def __str__(self) -> str:
        return "PRAGMA defer_foreign_keys=ON" if self is Keys.DEFERRED else f"PRAGMA foreign_keys={self.name}"


Step = tuple[int, str | Keys]
"""A line number, and a statement or a setting of the foreign keys."""


class Script(msgspec.Struct, frozen=True, omit_defaults=True):
    """
    An entry that runs statements in one transaction.

    :ivar statements: each with the line at which it begins; 0 if errors shall name no line.
    :ivar rows: if there are any, the only statement runs once with each of them as its parameters.
    :ivar first_row: the number that errors give to the first of them.
    :ivar before: the `digest_of_tables` at the trial. With other tables, the entry fails.
    :ivar after: the schema that the trial has left. Like `before`, it is empty if the script changes only rows.
    """

    statements: list[Step]
    rows: list[Row] = []
    first_row: int = 1
    before: str = ""
    after: str = ""

    def __str__(self) -> str:
        rows = f" -- for rows {self.first_row} to {self.first_row + len(self.rows) - 1} of --from" if self.rows else ""
        return "; ".join(str(sql) for _, sql in self.statements) + rows

    @property
    def sets_keys(self) -> bool:
        """Whether the script turns foreign keys on, or defers them. That needs release 0.7."""
        return any(each in (Keys.ON, Keys.DEFERRED) for _, each in self.statements)

    def as_entry(self) -> bytes:
        return SCRIPT + encode(self)


def script_in(entry: bytes) -> Script:
    """Decode an entry that begins with `SCRIPT`."""
    return decode(entry[len(SCRIPT) :], type=Script)


class Scripted(msgspec.Struct, frozen=True, omit_defaults=True):
    """
    The past of the tables.

    :ivar declared: the schema of the class that has activated the version.
    :ivar digests: the `digest_of_tables` of each schema that a class may declare.
    :ivar dropped: the `Store.elements` that scripts have made, and removed again. Release 0.6 doesn't record them, so
        the effect of an entry must never depend on them.
    """

    declared: str
    digests: list[str]
    dropped: list[str] = []


def scripted_in(schema: Schema) -> Scripted:
    """Return the past of a `Database`, also if no script has changed it."""
    if SCRIPTED in schema.constants:
        return decode(schema.constants[SCRIPTED], type=Scripted)
    return Scripted(sql_in(schema), [digest_of_tables(schema)])


def sql_in(schema: Schema) -> str:
    """Return the CREATE statements of a `Database`."""
    return decode(schema.constants[SQL], type=str)


def objects_in(schema: Schema) -> dict[str, str]:
    """Return the definition of each table, index, view and trigger, by its key."""
    keys = filter(is_of_store, schema.constants.keys() - {SQL, MAX_BYTES, SCRIPTED})
    return {key: decode(schema.constants[key]) for key in sorted(keys)}


def digest_of_tables(schema: Schema) -> str:
    """Return a hash of the definitions. Entries and snapshots have it, so never change it."""
    return hashlib.blake2b(encode(objects_in(schema)), digest_size=12).hexdigest()


def has_had_tables(active: Schema, own: Schema) -> bool:
    """Return whether a class declares the tables as they are, or as they were before a script."""
    return digest_of_tables(own) in scripted_in(active).digests


def differences(active: Schema, own: Schema) -> list[str]:
    """Return a text for each object that a class declares otherwise than the database has it."""
    found, declared, texts = objects_in(active), objects_in(own), []
    for key in sorted(found | declared):
        if key not in declared:
            texts.append(f"the class lacks `{found[key]}`")
        elif key not in found:
            texts.append(f"the database lacks `{declared[key]}`")
        elif found[key] != declared[key]:
            texts.append(f"the database has `{found[key]}`, and the class `{declared[key]}`")
    return texts


def after_script(active: Schema, sql: str, store: Store) -> Schema:
    """Return the schema of a `Database` whose tables a script has made into those of `sql`."""
    past = scripted_in(active)
    dropped = store.elements(sql_in(active)).union(past.dropped) - store.elements(sql) - store.elements(past.declared)
    return _with_tables(active, sql, Scripted(past.declared, past.digests, sorted(dropped)), store)


def revived(active: Schema, own: Schema, store: Store) -> Iterator[Misfit]:
    """Yield what a script has removed, and an upgrade to the `Database` of `own` would bring back."""
    if SCRIPTED not in active.constants or has_had_tables(active, own):
        return
    past, sql = scripted_in(active), sql_in(active)
    if store.obstacles(sql, sql_in(own), past.declared):
        return
    added = store.elements(store.merged(sql, sql_in(own), past.declared)) - store.elements(sql)
    for each in sorted(added & {*store.elements(past.declared), *past.dropped}):
        yield Misfit(Need.REMOVAL, "the class still declares what a script has dropped or changed", f"`{each}`")


def after_upgrade(before: Mapping[str, Schema], new: Mapping[str, Schema], store: Store) -> dict[str, Schema] | None:
    """
    Return the schemas that an upgrade activates, by path. What scripts have made stays, unless a class has declared it.

    None: the upgrade has no effect, since a script has come between the leader's check and its entry.
    """
    path = next((path for path in new if path in before and SCRIPTED in before[path].constants), None)
    if path is None:
        return {**new}
    past, sql, own = scripted_in(before[path]), sql_in(before[path]), new[path]
    if not has_had_tables(before[path], own):
        if store.obstacles(sql, sql_in(own), past.declared):
            return None
        sql = store.merged(sql, sql_in(own), past.declared)
    elif all(name in before and each.version == before[name].version for name, each in new.items()):
        # Only txraft's revision changes, so the same classes may run as before.
        return {**new, path: _with_tables(own, sql, past, store)}
    return {**new, path: _with_tables(own, sql, scripted_in(own), store)}


def _with_tables(schema: Schema, sql: str, past: Scripted, store: Store) -> Schema:
    others = {key: value for key, value in schema.constants.items() if key == MAX_BYTES or not is_of_store(key)}
    made = msgspec.structs.replace(schema, constants=others | table_constants(sql, store.objects(sql)))
    if len(digests := sorted({*past.digests, digest_of_tables(made)})) > 1:
        made.constants[SCRIPTED] = encode(Scripted(past.declared, digests, past.dropped))
    return made
