"""
Keeps clients and servers from misreading each other if they number an enum's members or a tuple's fields differently.

Calls and results encode an enum member as its value, and a named tuple as its items. A call's tag covers only the set
of values, and not the result's type. A client with a different version of the enum could therefore send PAID, and the
servers would read CANCELLED. To prevent that, a migration that renumbers such a type assigns a *mark* to each method
that uses it: the number of the version that the migration activates. From then on, the mark is mixed into the method's
tags.

The marks are replicated state, because they can't be derived from the class once the user has removed the migration.
When a server refuses a call, it includes the marks in its reply. The client then resends the call with the mark,
provided that its class has the same enum values.

Marks don't cover an edit without a migration. So a server's `Welcome` also has the meanings of the types in its methods
(see `txraft.typed.values.meanings`), and the client gives the mark `SUSPECT` to each method in which a value has moved.
The `Welcome` doesn't decide, because it may be outdated, or come from a standby. The refusal of the call does: it has
the meanings of the class that would have run it. The client then either raises `UpgradePending` or resends the call.

The same happens if a field of a result's record was renamed, since the client would read its own field's default. A
migration marks these methods too, because a connected client's `Welcome` predates the switch. Such a mark is the
negated version. The meanings show every rename, so any client in which nothing has moved may adopt a negative mark.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import inspect
import re
import typing
import zlib
from collections.abc import Callable, Container, Mapping
from typing import Any

import msgspec

from txraft.typed.calls.methods import name_of_call
from txraft.typed.calls.receiving import announced_rules
from txraft.typed.model.machine import Machine, is_machine
from txraft.typed.model.parts import Part, layout_of
from txraft.typed.values.encoding import classes_in
from txraft.typed.values.generics import class_of
from txraft.typed.values.meanings import Meanings, fields_in, meanings_of, moves, paired, renamed_fields
from txraft.typed.values.rules import may_have_rules
from txraft.util.signals import result_or

SUSPECT = -1
"""A mark that no cluster has, so that the servers refuse the call."""

_RESULT = "="
"""Prefixes a method's name where `encode_meanings` describes its result's records. A client of 0.14 skips those."""

_CHECKSUM = re.compile(rb"/\d+/[0-9a-f]{8}")


def marked(call: bytes, mark: int) -> bytes:
    """
    Mix `mark` into the checksum of a call or its tag, so that only servers with the same enum values accept it.

    A mark is the version that last renumbered an enum used by the method. The operation is an XOR, so repeating it
    removes the mark. A mark of 0 changes nothing.
    """
    if not mark or (found := _CHECKSUM.search(call)) is None:
        return call
    return call.replace(found[0], _marked_checksum(found[0], mark), 1)


@functools.lru_cache(1024)
def _marked_checksum(text: bytes, mark: int) -> bytes:
    return b"%s%08x" % (text[:-8], int(text[-8:], 16) ^ zlib.crc32(b"%d" % mark))


def renumbered(old: Any, new: Any) -> list[str]:
    """
    Return the methods whose arguments or results use an enum in which a member's value has changed, or a named tuple in
    which a position has passed to a different field.

    `old` and `new` are the two machine classes to compare. Added and removed members don't count.
    """
    before, after, moved = layout_of(old).methods, layout_of(new).methods, _moves(new, encode_meanings(old))
    shared = [name for name in after if name in before]
    return [name for name in shared if name in moved or _differ(_enums_of(before[name]), _enums_of(after[name]))]


def are_renumbered(old: list[type], new: list[type]) -> bool:
    """Return whether an enum's value or a tuple's position differs between two versions of some classes."""
    return any(moves(meanings_of(old), meanings_of(new))) or _differ(_enums_in(old), _enums_in(new))


def with_renamed_results(old: Any, new: Any) -> list[str]:
    """Return the methods in whose results a record's field has a different name in the machine class `new`."""
    return [*_renames(old, encode_meanings(new))]


def _classes_of(method: Callable[..., Any]) -> list[type]:
    return classes_in(typing.get_type_hints(method).values())


def _enums_of(method: Callable[..., Any]) -> dict[str, Any]:
    return _enums_in(_classes_of(method))


def _enums_in(classes: list[type]) -> dict[str, Any]:
    return {kind.__qualname__: kind for kind in classes if issubclass(kind, enum.Enum)}


def _differ(old: Mapping[str, Any], new: Mapping[str, Any]) -> bool:
    # The enum may also have been renamed.
    renamed = [kind for name, kind in new.items() if name not in old]
    return any(
        member.value != other[key].value
        for name, kind in old.items()
        for other in ([new[name]] if name in new else renamed)
        for key, member in kind.__members__.items()
        if key in other.__members__
    )


def _methods_of(machine: Any) -> dict[str, Any]:
    # A client's copy of the class may be missing the types of the state, or of methods that it never calls.
    methods = result_or(None, lambda: layout_of(machine).methods)
    return methods or dict(inspect.getmembers(machine, lambda each: hasattr(each, "txraft_kind")))


@functools.cache
def _classes_by_method(machine: Any) -> dict[str, list[type]]:
    return {name: result_or([], functools.partial(_classes_of, each)) for name, each in _methods_of(machine).items()}


@functools.cache
def _result_fields(machine: Any) -> dict[str, Meanings]:
    """Return the fields of the records in each method's result, for the methods that have any."""

    def fields_of(method: Callable[..., Any]) -> Meanings:
        return result_or({}, lambda: fields_in(typing.get_type_hints(method).get("return", Any)))

    return {name: found for name, method in _methods_of(machine).items() if (found := fields_of(method))}


def rules_of_class(machine: Any) -> frozenset[int]:
    """Return the ids of the constraints and validators that a client with this class runs. None stands for no class."""
    return announced_rules(_methods_of(machine).values() if may_have_rules() else ())


def compared_methods(machine: Any) -> list[str]:
    """Return the methods of a client's class that `moved_methods` can report."""
    return [*_meanings_by_method(machine) | _result_fields(machine)]


@functools.cache
def _meanings_by_method(machine: Any) -> dict[str, Meanings]:
    """
    Return the meanings of the types in each method's arguments and result, for the methods that have any.

    Each method is compared separately, so that unrelated classes may share a name. None stands for no class.
    """
    return {name: found for name, kinds in _classes_by_method(machine).items() if (found := meanings_of(kinds))}


@functools.cache
def encode_meanings(machine: Any) -> bytes:
    """Describe the methods' types for `moved_methods`. Each type is included once, with the methods that use it."""
    users: dict[bytes, list[str]] = {}
    results = {_RESULT + name: fields for name, fields in _result_fields(machine).items()}
    for method, meanings in (_meanings_by_method(machine) | results).items():
        for item in meanings.items():
            users.setdefault(msgspec.msgpack.encode(item), []).append(method)
    return msgspec.msgpack.encode(users) if users else b""


@functools.lru_cache(64)
def _decode_meanings(encoded: bytes) -> dict[str, Meanings]:
    found: dict[str, Meanings] = {}
    for item, methods in msgspec.msgpack.decode(encoded).items() if encoded else ():
        for method in methods:
            found.setdefault(method, {}).update([msgspec.msgpack.decode(item)])
    return found


@functools.lru_cache(64)
def moved_methods(machine: Any, encoded: bytes) -> dict[str, str]:
    """
    Return the methods of a client's class in which a value, a position or a result's field has moved, with the reason.

    :param encoded: `encode_meanings` of the servers' class. If it is empty, as from release 0.13, nothing has moved.
    """
    return _renames(machine, encoded) | _moves(machine, encoded)


def _renames(machine: Any, encoded: bytes) -> dict[str, str]:
    return {
        method: f"the servers return `{theirs}`, but this client's class has `{own}`"
        for method, fields in _result_fields(machine).items()
        for own, theirs in renamed_fields(fields, _decode_meanings(encoded).get(_RESULT + method, {}))
    }


def _moves(machine: Any, encoded: bytes) -> dict[str, str]:
    # Either side may be the newer one, which matters if the type was also renamed. The last description wins.
    return {
        method: f"in {whose} class, {move}"
        for method, active in _decode_meanings(encoded).items()
        if (own := _meanings_by_method(machine).get(method))
        for whose, old, new in [("this client's", active, own), ("the servers'", own, active)]
        for move in [*moves(old, new)][:1]
    }


def _is_compatible(machine: Any, method: str, encoded: bytes) -> bool:
    """
    Return whether each enum and tuple of a method in which nothing has moved is known to match one of the servers'.

    That excludes classes that share a name, which aren't compared, and a member that has received a fresh value.
    """
    own, theirs = _meanings_by_method(machine).get(method, {}), _decode_meanings(encoded).get(method, {})
    pairs = [(own[name], theirs[other]) for name, other in paired(own, theirs)]
    enums = [(one, other) for one, other in pairs if isinstance(one, dict) and isinstance(other, dict)]
    is_complete = 0 < len(pairs) == sum(len(meanings_of([it])) for it in _classes_by_method(machine).get(method, ()))
    return is_complete and all(one[key] == other[key] for one, other in enums for key in one.keys() & other)


@dataclasses.dataclass(unsafe_hash=True)
class Numbering:
    """
    Tracks, for one client, which methods use a type that a migration has renumbered.

    Calls of such a method carry a mark: the number of the version that the migration activated.

    :ivar version: the version of the client's class, or None if the client gets its types from the servers.
    :ivar own: each method's mark according to the migrations of the client's class.
    :ivar marks: the marks to send, by method. They start as `own`, so servers that haven't migrated refuse these calls.
    :ivar machine: the client's class, or None. Pickles of release 0.13 don't have it, so it needs a class attribute.
    :ivar awaited: the queries for which the client has logged that it is waiting for the switch to its class.
    """

    version: int | None = None
    own: Mapping[str, int] = dataclasses.field(default_factory=dict, hash=False)
    marks: Mapping[str, int] = dataclasses.field(default_factory=dict, compare=False)
    machine: Any = None
    awaited: frozenset[str] = dataclasses.field(default=frozenset(), compare=False)

    @classmethod
    def of(cls, machine: Any) -> Numbering:
        """Return a new client's initial numbering, from the migrations that its class declares."""
        if machine is Machine or not is_machine(machine):
            return cls()
        return cls(class_of(machine).version, _marks_of(machine), _marks_of(machine), machine)

    def is_ahead_of(self, active: Mapping[str, int]) -> bool:
        """Return whether the client's class or one of its parts has a higher version than in `active`, by path."""
        parts: dict[str, Part] = result_or({}, lambda: layout_of(self.machine).parts)
        own = {path: part.machine.version for path, part in parts.items()} | {"": self.version or 0}
        # A migration may replace a part with a class of a lower version, so an older root class is never ahead.
        return own[""] >= active[""] and any(own.get(path, 0) > version for path, version in active.items())

    def mark_of(self, call: bytes) -> int:
        """Return the mark that `call` must carry: the version that last renumbered a type of its method, or 0."""
        return self.marks.get(name_of_call(call), 0) if self.marks else 0

    def adopt(self, marks: Mapping[str, int], moved: Container[str]) -> None:
        """Adopt the negative marks of a `Welcome`, except for `moved` methods, so that no call is refused first."""
        if new := {name: mark for name, mark in marks.items() if mark < 0 and name not in moved}:
            self.marks = {**self.marks, **new}

    def learn(self, call: bytes, version: int, marks: Mapping[str, int], meanings: bytes) -> bool:
        """
        Adopt the cluster's mark for a method after a server has refused a call, so that the client can retry.

        A mark is the version that last renumbered an enum used by the method. Return True if the call may be retried,
        or False if the client and the cluster use different values for one of its enums.

        :param version: the cluster's active version, or 0 if the server predates release 0.5, which introduced marks.
        :param marks: the cluster's marks, by method.
        :param meanings: `encode_meanings` of the servers' class; empty if the server predates release 0.14.
        """
        if not (marks or self.marks):
            return True
        name = name_of_call(call)
        mark = marks.get(name, 0)
        # A client's own copy of the class may have the servers' types without declaring their version.
        is_outdated = (
            self.version is not None and self.version < mark and not _is_compatible(self.machine, name, meanings)
        )
        if 0 < version < self.own.get(name, 0) or is_outdated:
            return False
        # Replace the dict instead of mutating it, because threads share this object.
        self.marks = {key: each for key, each in {**self.marks, name: mark}.items() if each}
        return True


@functools.cache
def _marks_of(machine: Any) -> dict[str, int]:
    """Return, by method, the last version that renumbered one of its enums, from a class's chain of migrations."""
    kind, marks = class_of(machine), dict[str, int]()
    for _, method in inspect.getmembers(kind, lambda each: inspect.isfunction(each) and hasattr(each, "txraft_drops")):
        # Ignore errors: a client's class may be missing the state's types, and the servers validate each migration.
        with contextlib.suppress(TypeError, NameError, AttributeError, LookupError):
            old = typing.get_type_hints(method)[[*inspect.signature(method).parameters][-1]]
            if old.version < kind.version:
                found = _marks_of(old) | dict.fromkeys(renumbered(old, machine), kind.version)
                marks |= {name: max(mark, marks.get(name, 0)) for name, mark in found.items()}
    return marks
