"""
Keeps clients and servers from misreading each other after a migration has renumbered the members of an enum.

Arguments and results encode an enum member as its value, and a call's tag covers only the set of values. A client with
a different version of the enum could therefore send PAID, and the servers would read CANCELLED. To prevent that, such a
migration assigns a *mark* to each method that uses the enum: the number of the version that the migration activates.
From then on, the mark is mixed into the method's tags.

The marks are replicated state, because they can't be derived from the class once the user has removed the migration.
When a server refuses a call, it includes the marks in its reply. The client then resends the call with the mark,
provided that its class has the same enum values.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import inspect
import re
import typing
import zlib
from collections.abc import Callable, Mapping
from typing import Any

import attrs

from txraft.typed.calls.methods import name_of_call
from txraft.typed.model.machine import Machine, is_machine
from txraft.typed.model.parts import layout_of
from txraft.typed.values.encoding import classes_in
from txraft.typed.values.generics import class_of

_CHECKSUM = re.compile(rb"(/\d+/)([0-9a-f]{8})")


def marked(call: bytes, mark: int) -> bytes:
    """
    Mix `mark` into the checksum of a call or its tag, so that only servers with the same enum values accept it.

    A mark is the version that last renumbered an enum used by the method. The operation is an XOR, so repeating it
    removes the mark. A mark of 0 changes nothing.
    """
    if not mark:
        return call
    mask = zlib.crc32(b"%d" % mark)
    return _CHECKSUM.sub(lambda found: b"%s%08x" % (found[1], int(found[2], 16) ^ mask), call, count=1)


def renumbered(old: Any, new: Any) -> list[str]:
    """
    Return the methods whose arguments or results use an enum in which a member's value has changed.

    `old` and `new` are the two machine classes to compare. Added and removed members don't count.
    """
    before, after = layout_of(old).methods, layout_of(new).methods
    return [name for name in after if name in before and _differ(_enums_of(before[name]), _enums_of(after[name]))]


def _enums_of(method: Callable[..., Any]) -> dict[str, Any]:
    found = classes_in(typing.get_type_hints(method).values())
    return {kind.__qualname__: kind for kind in found if issubclass(kind, enum.Enum)}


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


@attrs.define(unsafe_hash=True)
class Numbering:
    """
    Tracks, for one client, which methods use an enum that a migration has renumbered.

    Calls of such a method carry a mark: the number of the version that the migration activated.

    :ivar version: the version of the client's class, or None if the client gets its types from the servers.
    :ivar own: each method's mark according to the migrations of the client's class.
    :ivar marks: the marks to send, by method. They start as `own`, so servers that haven't migrated refuse these calls.
    """

    version: int | None = None
    own: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    marks: Mapping[str, int] = attrs.field(factory=dict, eq=False)

    @classmethod
    def of(cls, machine: Any) -> Numbering:
        """Return a new client's initial numbering, from the migrations that its class declares."""
        if machine is Machine or not is_machine(machine):
            return cls()
        return cls(class_of(machine).version, _marks_of(machine), _marks_of(machine))

    def mark_of(self, call: bytes) -> int:
        """Return the mark that `call` must carry: the version that last renumbered an enum of its method, or 0."""
        return self.marks.get(name_of_call(call), 0) if self.marks else 0

    def learn(self, call: bytes, version: int, marks: Mapping[str, int]) -> bool:
        """
        Adopt the cluster's mark for a method after a server has refused a call, so that the client can retry.

        A mark is the version that last renumbered an enum used by the method. Return True if the call may be retried,
        or False if the client and the cluster use different values for one of its enums.

        :param version: the cluster's active version, or 0 if the server predates release 0.5, which introduced marks.
        :param marks: the cluster's marks, by method.
        """
        if not (marks or self.marks):
            return True
        name = name_of_call(call)
        mark = marks.get(name, 0)
        if 0 < version < self.own.get(name, 0) or (self.version is not None and self.version < mark):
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
