"""Formats the log entries of a typed machine as human-readable text, for `raftctl log` and the admin port."""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any, get_type_hints

import msgspec
from msgspec import inspect as kinds

from txraft.core.log import EntryKind
from txraft.sessions.table import SessionPack, decode_entry
from txraft.typed.calls.methods import TAG, error_in, error_name, is_command, signature_of, unwrap
from txraft.typed.calls.packs import calls_in
from txraft.typed.calls.prefixes import FLOOR, FROM_LEADER, REPAIR, SCRIPT, SWITCH, UPGRADE
from txraft.typed.json.json_calls import read_call, show_call, show_outcome, show_pack
from txraft.typed.json.json_forms import DICTS, RECORDS, alternatives, is_array
from txraft.typed.json.json_values import dumps, loads, printable, readable
from txraft.typed.model.parts import layout_of
from txraft.typed.values.encoding import parts_of, type_info
from txraft.typed.versions.schemas import upgrades
from txraft.typed.versions.scripts import script_in
from txraft.util.masking import MASK

_SECRET = re.compile(r"(password|passwd|passphrase|secret|token|(api|secret|private)[-_]?key)(_hash)?$", re.IGNORECASE)

HIDDEN = "(hidden)"

_HIDEABLE = frozenset({str, bytes, list, dict})
"""The types that may be or contain a secret. Numbers aren't redacted, because a lock's fencing token isn't a secret."""

_QUANTITIES = (kinds.DecimalType, kinds.DateTimeType, kinds.DateType, kinds.TimeDeltaType, kinds.NoneType)

_Candidate = tuple[str, kinds.Type | None]
"""A possible field name and type of a value. A value inside a union type has several candidates."""


def call_in(kind: EntryKind, data: bytes) -> str | None:
    """Format the call in an entry, such as `deposit("ann", 20)`, without the class. None if it has no such call."""
    if kind is EntryKind.COMMAND and data.startswith(SCRIPT):
        try:
            data = REPAIR + str(script_in(data)).encode()
        except (ValueError, RecursionError):
            return None
    if kind is EntryKind.COMMAND and data.startswith(REPAIR):
        sql = data[len(REPAIR) :][:1000].decode(errors="replace")
        return f"raftctl sql --write {printable(dumps(sql).decode())}{'...' * (len(data) > len(REPAIR) + 1000)}"
    if kind is EntryKind.SESSION:
        try:
            return show_call(getattr(decode_entry(data), "command", b""))
        except ValueError:
            return None
    return show_call(data) if kind is EntryKind.COMMAND else None


def packed_calls(kind: EntryKind, data: bytes) -> list[str]:
    """
    Return the calls in a pack entry as text, such as `deposit("ann", 20)`. Return an empty list for any other entry.
    """
    with suppress(ValueError):
        if kind is EntryKind.SESSION and isinstance(entry := decode_entry(data), SessionPack):
            return show_pack(entry.command)
    return []


class Spelling:
    """
    Formats log entries for `raftctl log`. Decoding needs no class, so it also works for the calls of earlier versions.

    The active class is used only to find parameters and fields with names such as `password`, whose string values are
    redacted. If it doesn't accept a call, the call's parameter names are unknown, so all its strings are redacted.
    """

    def __init__(self, replica: Any) -> None:
        self._methods = layout_of(replica.running_class).methods
        self._tags = frozenset(replica.active.calls if replica.active else ())
        self._known: dict[object, _Place] = {}
        self._secret = _Place.of([("secret", None)], self._known)
        self._parameters: dict[str, list[_Place]] = {}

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

    def outcome(self, call: bytes, outcome: bytes) -> str:
        """
        Describe the result or the exception of a call.

        A secret argument may come back in any text, even in that of a later call. So if the call or the class has a
        secret, only numbers, times and the classes of exceptions are shown.
        """
        spelled = "".join(self.spell(call))
        is_secret = self.has_secrets or HIDDEN in spelled or MASK in spelled
        if outcome[:1] == b"!":
            return (error_name(outcome) if is_secret else error_in(outcome)).removesuffix(": ")
        text = show_outcome(outcome) or ""
        if is_secret and '"' in text and not self._returns_quantity(call):
            return HIDDEN
        with suppress(ValueError):
            return readable(dumps(_without_secrets(loads(text), _Place.of([("", None)], self._known))))
        return "a refusal" if outcome[:1] == b"?" else "a value that can't be shown"

    def _returns_quantity(self, call: bytes) -> bool:
        """Return whether a call's result is a decimal or a time, which are encoded as text, but aren't secrets."""
        found = read_call(call.removeprefix(FROM_LEADER))
        method = self._methods.get(found[0]) if found else None
        result = get_type_hints(method).get("return", Any) if method else Any
        return all(isinstance(each, _QUANTITIES) for each in alternatives(type_info(result)))

    @functools.cached_property
    def has_secrets(self) -> bool:
        """Whether a command, a parameter or a field of an argument has the name of a secret, and may hold a text."""
        names = [name for name, method in self._methods.items() if is_command(method)]
        for about in map(signature_of, map(self._methods.__getitem__, [*names])):
            fields = [field for kind in about.types for part in parts_of(kind) for field in getattr(part, "fields", ())]
            typed = [
                *zip(about.names, map(type_info, about.types), strict=True),
                *((it.name, it.type) for it in fields),
            ]
            names += [
                name for name, kind in typed if {*map(type, alternatives(kind))} - {kinds.IntType, kinds.NoneType}
            ]
        return any(map(_SECRET.search, names))

    def _call(self, call: bytes) -> str:
        call = call.removeprefix(FROM_LEADER)
        if (found := read_call(call)) is None:
            return f"a call of {len(call):,} bytes that can't be read"
        name, arguments = found
        if (tag := TAG.decode_exactly(unwrap(call) or call).tag) not in self._parameters:
            self._parameters[tag] = self._places(tag)
        places = itertools.chain(self._parameters[tag], itertools.repeat(self._secret))
        return f"{name}({readable(dumps([*map(_without_secrets, arguments, places)]))[1:-1]})"

    def _places(self, tag: str) -> list[_Place]:
        """Return the places of a call's arguments, or [] if the class has no method with that call's parameters."""
        if (method := self._methods.get(tag.partition("/")[0])) is None:
            return []
        about = signature_of(method)
        if tag not in self._tags and all(tag != kind.__struct_config__.tag for kind, _ in about.calls.values()):
            return []
        parameters = zip(about.names, about.types, strict=True)
        return [_Place.of([(name, type_info(kind))], self._known) for name, kind in parameters]


class _Place(dict[Any, "_Place"]):
    """
    What decides whether a value in a call is a secret: the names that lead to it, and its possible types.

    A place maps each key or index to the place of that child. Equal places are one object, so the work of finding a
    child's place is done once for all the records in a list.
    """

    def __init__(self, types: Collection[Any], is_secret: bool, known: dict[object, _Place]) -> None:
        self._types, self.is_secret, self._known = types, is_secret, known
        fields = [field for each in types for field in getattr(each, "fields", ())]
        width = len(fields) + sum(len(getattr(each, "item_types", ())) for each in types)
        # The steps that a record or a tuple may single out, even after a tag. None stands for all the others.
        self._steps = {None, *range(1 + width), *(field.encode_name for field in fields)}

    @classmethod
    def of(cls, candidates: Sequence[_Candidate], known: dict[object, _Place]) -> _Place:
        """Return the place of a value with these candidates. `known` has the places that exist already."""
        is_secret = any(_SECRET.search(name) for name, _ in candidates)
        # Each type only once, or a recursive union would multiply at each level.
        types = {id(one): one for _, each in candidates if each for one in alternatives(each)}
        if (key := (is_secret, *types)) not in known:
            known[key] = cls(types.values(), is_secret, known)
        return known[key]

    def __missing__(self, step: Any) -> _Place:
        if step not in self._steps and not (type(step) is str and _SECRET.search(step)):
            return self[None]
        self[step] = self if self.is_secret else self.of([*self._candidates_at(step)], self._known)
        return self[step]

    def _candidates_at(self, step: Any) -> Iterator[_Candidate]:
        """Yield a child's candidates. They depend on the types, because a record in an array has no field names."""
        yield str(step), None
        for kind in self._types:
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


def _without_secrets(value: Any, place: _Place) -> Any:
    """Return a decoded value with its secrets redacted. Lists and dicts are changed in place."""
    if type(value) is dict or type(value) is list:
        for step, item in value.items() if type(value) is dict else enumerate(value):
            if type(item) in _HIDEABLE:
                value[step] = _without_secrets(item, place[step])
    elif place.is_secret and type(value) in _HIDEABLE:
        return HIDDEN
    return value


def _migration(entry: dict[str, Any]) -> str:
    if entry["type"] == "begin":
        return f"begin a migration from version {entry['after']['']}"
    if entry.get("digest"):
        return f"activate the migration of entry {entry['index']}"
    if not entry["index"]:
        return "try the failed migration again"
    return f"abandon the migration of entry {entry['index']}: {entry.get('problem') or 'it may be tried again'}"
