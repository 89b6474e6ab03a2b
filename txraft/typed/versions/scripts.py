"""
The log entry for an operator's SQL script, and the history of schema changes that such scripts have made.

The active `Schema` of a `Database` always describes the current tables. After a script, it also lists the SQL schemas
that the database has had since the version became active. A class may run if it declares any of them, so the
application code from before a script can still restart, and can be deployed again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.msgpack import decode, encode

from txraft.typed.calls.prefixes import SCRIPT, SWITCH, is_upgrade
from txraft.typed.model.stores import MAX_BYTES, SQL, Store, is_of_store, table_constants
from txraft.typed.versions.advice import Misfit, Need

if TYPE_CHECKING:
    from txraft.typed.versions.schemas import Schema

SCRIPTED = "sql scripted"
"""The key of `Scripted` in `Schema.constants`. It is absent unless an operator's script has changed the schema."""

Row = tuple[Any, ...]


class Keys(IntEnum):
    """
    A step of an SQL script that sets how the following statements check foreign keys.

    In a script with DDL, the checks are off until the first such step.

    Release 0.6 can't decode an entry with such a step, so it stops instead of applying that entry with different rules.
    """

    OFF = 0
    ON = 1
    DEFERRED = 2

    def __str__(self) -> str:
        return "PRAGMA defer_foreign_keys=ON" if self is Keys.DEFERRED else f"PRAGMA foreign_keys={self.name}"


Step = tuple[int, str | Keys]
"""One step of an SQL script: a line number, and either a statement or a foreign key setting."""


class Script(msgspec.Struct, frozen=True, omit_defaults=True):
    """
    A log entry that runs an operator's SQL statements in one transaction.

    :ivar statements: pairs of a line number, for error messages, and a statement. With the line number 0, errors name
        no line.
    :ivar rows: if not empty, the script's single statement runs once per row, with the row as its parameters.
    :ivar first_row: the row number of `rows[0]` in error messages.
    :ivar before: the `digest_of_tables` at the script's dry run. If the tables have changed since, the entry fails.
    :ivar after: the SQL schema after the dry run. Like `before`, it is empty if the script changes only rows.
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
        """Whether the script turns foreign keys on, or defers them."""
        return any(each in (Keys.ON, Keys.DEFERRED) for _, each in self.statements)

    def as_entry(self) -> bytes:
        return SCRIPT + encode(self)


def script_in(entry: bytes) -> Script:
    """Decode an entry that begins with `SCRIPT`."""
    return decode(entry[len(SCRIPT) :], type=Script)


def may_change_fit(entry: bytes) -> bool:
    """Return whether a log entry may change the active version or the SQL schema."""
    if entry.startswith(SCRIPT):
        return bool(script_in(entry).before)
    return entry.startswith(SWITCH) or is_upgrade(entry)


class Scripted(msgspec.Struct, frozen=True, omit_defaults=True):
    """
    The history of a database's schema under operators' scripts. It lets a class from before a script still run.

    :ivar declared: the SQL schema that the active version's class declared, before any script.
    :ivar digests: the `digest_of_tables` of each schema in this history. A class may declare any of them.
    :ivar dropped: the `Store.elements` that scripts have created and later removed. Release 0.6 doesn't record them, so
        the effect of an entry must never depend on them.
    """

    declared: str
    digests: list[str]
    dropped: list[str] = []


def scripted_in(schema: Schema) -> Scripted:
    """Return the history of a `Database`'s schema. If no script has changed it, it has only the current schema."""
    if SCRIPTED in schema.constants:
        return decode(schema.constants[SCRIPTED], type=Scripted)
    return Scripted(sql_in(schema), [digest_of_tables(schema)])


def sql_in(schema: Schema) -> str:
    """Return the CREATE statements of a `Database`."""
    return decode(schema.constants[SQL], type=str)


def objects_in(schema: Schema) -> dict[str, str]:
    """Return the SQL definition of each table, index, view and trigger, by keys such as `sql table orders`."""
    keys = filter(is_of_store, schema.constants.keys() - {SQL, MAX_BYTES, SCRIPTED})
    return {key: decode(schema.constants[key]) for key in sorted(keys)}


def digest_of_tables(schema: Schema) -> str:
    """
    Return a hash of a `Database`'s SQL definitions. Entries and snapshots store it, so never change the algorithm.
    """
    return hashlib.blake2b(encode(objects_in(schema)), digest_size=12).hexdigest()


def has_had_tables(active: Schema, own: Schema) -> bool:
    """Return whether a class's schema `own` declares the current tables, or those before an operator's script."""
    return digest_of_tables(own) in scripted_in(active).digests


def differences(active: Schema, own: Schema) -> list[str]:
    """Return a message for each SQL object, such as a table, that differs between a class and the database."""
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
    """Return a `Database`'s new `Schema`, with its history, after a script has changed the SQL schema to `sql`."""
    past = scripted_in(active)
    dropped = store.elements(sql_in(active)).union(past.dropped) - store.elements(sql) - store.elements(past.declared)
    return _with_tables(active, sql, Scripted(past.declared, past.digests, sorted(dropped)), store)


def revived(active: Schema, own: Schema, store: Store) -> Iterator[Misfit]:
    """
    Yield a `Misfit` for each SQL object that an operator's script has removed and an upgrade to `own` would recreate.
    """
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
    Return the schemas that an upgrade activates, by path.

    SQL objects that operators' scripts have created are kept, unless a class has declared them.

    Return None if a script has changed the tables since the leader checked the upgrade, and the upgrade is no longer
    compatible with them. The upgrade then has no effect.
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
