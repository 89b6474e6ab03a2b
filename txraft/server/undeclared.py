"""Warns about a plugin or machine that has the members of an optional interface, but doesn't declare the interface."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any

from zope.interface.interface import Method

from txraft import interfaces

_OF_MACHINE = {
    interfaces.IComparedMachine: ("digest", "digest_method"),
    interfaces.ITimedStateMachine: ("advance", "next_timer_ms"),
    interfaces.ITimeOfDayMachine: ("next_time_ms",),
    interfaces.ISlicedMachine: ("apply_until",),
    interfaces.IProposingMachine: ("next_command",),
    interfaces.IVersionedMachine: ("version_in_force",),
    interfaces.ISnapshotImage: ("snapshot_way",),
    interfaces.IPreparedRestore: ("restoring",),
}
"""
For each optional interface, the members that show that a class means to implement it.

`chunks` and `image` aren't listed, since unrelated methods have such names, too.
"""

_OF_PLUGIN = {interfaces.ITextPlugin: ("command_from_text",)}


def undeclared_interfaces(plugin: object, machine: object) -> Iterator[str]:
    """Yield a warning for each interface that seems to be implemented, but isn't declared."""
    for owner, table in ((machine, _OF_MACHINE), (plugin, _OF_PLUGIN)):
        for interface, names in table.items():
            if (found := [name for name in names if _has(owner, interface[name])]) and interface(owner, None) is None:
                yield (
                    f"txraft ignores {type(owner).__name__}.{found[0]}, since the class doesn't declare the interface "
                    f"that it belongs to. Add @implementer({interface.__name__}), which needs "
                    f"{', '.join(sorted(interface))}. If `{found[0]}` has another purpose, rename it."
                )


def _has(owner: object, member: Any) -> bool:
    """Return whether `owner` has this member of an interface, without running a property. Parameters must match."""
    value = inspect.getattr_static(owner, member.__name__, member)
    if not isinstance(member, Method):
        return value is not member
    parameters = [*inspect.signature(value).parameters] if inspect.isfunction(value) else []
    # An ignored `digest` would hide diverged replicas, so warn about it whatever its parameters are.
    is_digest = member.__name__ == "digest" and bool(parameters)
    return is_digest or [name.lstrip("_") for name in parameters] == ["self", *member.positional]
