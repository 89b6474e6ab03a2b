"""
Finds the optional interfaces that a plugin or machine has members of, but doesn't declare.

All members of an interface that has several are no coincidence, so they are refused. Anything less is a warning.
"""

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
    interfaces.ILeveledMachine: (),
    interfaces.IMachineWithParts: (),
    interfaces.ISnapshotImage: ("snapshot_way",),
    interfaces.IPreparedRestore: ("restoring",),
}
"""
For each optional interface, the members that show that a class means to implement it.

`chunks` and `image` aren't listed, since unrelated methods have such names, too.
"""

_OF_PLUGIN = {interfaces.ITextPlugin: ("command_from_text",)}


def refused_interfaces(machine: object) -> list[Any]:
    """Return the interfaces that a machine has completely, but doesn't declare, without those that others extend."""
    found = [each for each in _OF_MACHINE if _is_complete(machine, each) and each(machine, None) is None]
    return [each for each in found if not any(other.extends(each) for other in found)]


def undeclared_interfaces(plugin: object, machine: object) -> Iterator[str]:
    """Yield a warning for each interface that seems to be implemented, but is neither declared nor refused."""
    for owner, table in ((machine, _OF_MACHINE), (plugin, _OF_PLUGIN)):
        for interface, names in table.items():
            found = [name for name in names if _has(owner, interface[name])]
            if found and interface(owner, None) is None and not _is_complete(owner, interface):
                yield (
                    f"txraft ignores {type(owner).__name__}.{found[0]}, since the class doesn't declare the interface "
                    f"that it belongs to. Add @implementer({interface.__name__}), which needs "
                    f"{', '.join(sorted(interface))}. If `{found[0]}` has another purpose, rename it."
                )


def _is_complete(owner: object, interface: Any) -> bool:
    names = [*interface]
    return len(names) > 1 and all(inspect.getattr_static(owner, each, names) is not names for each in names)


def _has(owner: object, member: Any) -> bool:
    """Return whether `owner` has this member of an interface, without running a property. Parameters must match."""
    value = inspect.getattr_static(owner, member.__name__, member)
    if not isinstance(member, Method):
        return value is not member
    parameters = [*inspect.signature(value).parameters] if inspect.isfunction(value) else []
    # An ignored `digest` would hide diverged replicas, so warn about it whatever its parameters are.
    is_digest = member.__name__ == "digest" and bool(parameters)
    return is_digest or [name.lstrip("_") for name in parameters] == ["self", *member.positional]
