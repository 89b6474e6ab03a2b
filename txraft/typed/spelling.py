"""Formats the log entries of a typed machine as untruncated, human-readable text for `raftctl log`."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec import inspect as kinds

from txraft.typed.calls.packs import calls_in
from txraft.typed.calls.prefixes import FLOOR, FROM_LEADER, REPAIR, SCRIPT, SWITCH, UPGRADE
from txraft.typed.json.description import describe_machine
from txraft.typed.json.json_calls import read_call
from txraft.typed.json.json_forms import DICTS, RECORDS, alternatives, is_array
from txraft.typed.json.json_values import dumps, readable
from txraft.typed.versions.schemas import upgrades
from txraft.typed.versions.scripts import script_in

_SECRET = re.compile(r"(password|passwd|passphrase|secret|token|(api|secret|private)[-_]?key)(_hash)?$", re.IGNORECASE)

_Place = tuple[str, kinds.Type | None]
"""
A possible field name and type of a value, used to decide whether the value is a secret.

A value inside a union type has several such pairs.
"""


class Spelling:
    """
    Formats log entries for `raftctl log`. Decoding needs no class, so it also works for the calls of earlier versions.

    The active class is used only to find parameters and fields with names such as `password`, whose string values are
    redacted.
    """

    def __init__(self, replica: Any) -> None:
        self._methods = describe_machine(replica).methods

    def spell(self, command: bytes) -> list[str]:
        """
        Describe a log entry as a list of strings, one per call if it is a pack. They may contain control characters.

        :raises ValueError: the bytes aren't an entry of a typed machine.
        """
        if calls := calls_in(command):
            return [*map(self._call, calls)]
        if command.startswith(FROM_LEADER) or not command.startswith(UPGRADE):
            return [self._call(command)]
        if command.startswith(REPAIR):
            return [f"sql: {command[len(REPAIR) :].decode()}"]
        if command.startswith(SCRIPT):
            return [f"sql: {script_in(command)}"]
        if command.startswith(FLOOR):
            return ["raise the tokens and job ids, after a restore or a recovery"]
        if command.startswith(SWITCH):
            return [_migration(msgspec.msgpack.decode(command[len(SWITCH) :]))]
        upgrade = upgrades.decode(command[len(UPGRADE) :])
        if upgrade.secret and upgrade.after == upgrade.schema.version:
            return [f"activate version {upgrade.after} again, with a secret for self.random"]
        return [f"activate version {upgrade.schema.version}"]

    def _call(self, call: bytes) -> str:
        if (found := read_call(call.removeprefix(FROM_LEADER))) is None:
            return f"a call of {len(call):,} bytes that can't be read"
        name, arguments = found
        parameters = self._methods[name].parameters if name in self._methods else ()
        places = [[(each.name, each.kind)] for each in parameters]
        shown = [*map(_without_secrets, arguments, itertools.chain(places, itertools.repeat(())))]
        return f"{name}({readable(dumps(shown))[1:-1]})"


def _places_in(places: Sequence[_Place], step: Any) -> Iterator[_Place]:
    """
    Yield the candidate names and types of a value's child at the key or index `step`, for detecting secrets.

    `places` has the candidates for the value itself. The types are needed because a record that is encoded as an array
    doesn't contain its field names.
    """
    yield str(step), None
    # Each type only once, or a recursive union would multiply at each level.
    for kind in {id(one): one for _, each in places for one in alternatives(each)}.values():
        if isinstance(kind, RECORDS):
            for at, field in enumerate(kind.fields, getattr(kind, "tag", None) is not None):
                if step == (at if is_array(kind) else field.encode_name):
                    yield field.name, field.type
        elif isinstance(kind, kinds.TupleType):
            yield from (("", each) for at, each in enumerate(kind.item_types) if at == step)
        elif isinstance(kind, kinds.CollectionType):
            yield "", kind.item_type
        elif isinstance(kind, DICTS):
            yield "", kind.value_type


def _without_secrets(value: Any, places: Sequence[_Place], is_secret: bool = False) -> Any:
    is_secret = is_secret or any(_SECRET.search(name) for name, _ in places)
    if type(value) is dict:
        return {key: _without_secrets(each, [*_places_in(places, key)], is_secret) for key, each in value.items()}
    if type(value) is list:
        return [_without_secrets(each, [*_places_in(places, at)], is_secret) for at, each in enumerate(value)]
    # Numbers aren't redacted, because a lock's fencing token isn't a secret.
    return "(hidden)" if is_secret and isinstance(value, str | bytes) else value


def _migration(entry: dict[str, Any]) -> str:
    if entry["type"] == "begin":
        return f"begin a migration from version {entry['after']['']}"
    if entry.get("digest"):
        return f"activate the migration of entry {entry['index']}"
    if not entry["index"]:
        return "try the failed migration again"
    return f"abandon the migration of entry {entry['index']}: {entry.get('problem') or 'it may be tried again'}"
