"""
How txraft changes its own parts without touching the classes that users derive from them.

`version` belongs to the user. So txraft counts its own changes in `_txraft_revision`. A revision becomes active like a
version, and a part's methods see the active revision in that attribute.

All parts share one count, with one number for each release: 2 for 0.4, 3 for 0.5, and so on. A part that changes
takes its release's number, even if it skips some. So each change raises the highest revision in a machine. The leader
needs only that highest revision to compare the members.

A revision is pending from the first member's upgrade to the last one's, which can take days. Unlike a pending version,
that is no deployment: it must not block operations, or permit a change of the user's class. See
`Schema.has_newer_version` and `Schema.has_newer_revision`.

A user's subclass may already have a name that a later revision adds. So new private names begin with two underscores.
New public names are listed in `_txraft_added`, and the subclass's meaning wins (`give_way`).
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable

from txraft.core.levels import Feature

REVISION = "txraft-parts"
"""The key of the revision in `Schema.constants`, and among the parts in a machine's id. No part can have this name."""

OF_0_5 = 3
"""The revision of txraft's parts in release 0.5. Upgrades and migrations use it while a member runs that release."""

_RECORDS = {"txraft.parts.locks.state.Holder": 2, "txraft.parts.schedule.state.ScheduleInfo": 2}
"""
The revision in which each public record got its last field. A user's machine that uses the record gets that revision,
too.
"""


def revision_at(level: int) -> int:
    """Return the highest revision that a new version may bring along while all members know this feature level."""
    return 9 if level >= Feature.PARTS_REVISION_9 else 4 if level >= Feature.PARTS_REVISION_4 else OF_0_5


def revision_of(own: int, classes: Iterable[type]) -> int:
    """
    Return the revision of txraft's built-in parts that a machine's schema needs.

    This is the highest of `own`, its class's revision, and the revisions of the `classes` in its annotations.
    """
    return max([own, *(_RECORDS.get(f"{each.__module__}.{each.__qualname__}", 1) for each in classes)])


def among_parts(revisions: Iterable[int]) -> dict[str, int]:
    """
    Return `{REVISION: highest}`: the item that adds the built-in parts' revision to a dict of versions by part.

    The dict is empty for revision 1, as in release 0.3.
    """
    highest = max(revisions, default=1)
    return {REVISION: highest} if highest > 1 else {}


class _Absent:
    """Hides a base class's method where a subclass declares an attribute of that name without a value."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: object = None) -> object:
        raise AttributeError(self._name)


def give_way(machine: type) -> None:
    """Resolve name clashes in the user's favour, where a later txraft has added a method to a built-in base class."""
    added = {name: each for each in machine.__mro__ for name in vars(each).get("_txraft_added", ())}
    for name, part in added.items():
        if inspect.getattr_static(machine, name) is not vars(part)[name]:
            continue
        others = [each for each in machine.__mro__ if each is not part]
        if values := [vars(each)[name] for each in others if name in vars(each)]:
            setattr(machine, name, values[0])
        elif any(name in inspect.get_annotations(each) for each in others):
            setattr(machine, name, _Absent(name))
