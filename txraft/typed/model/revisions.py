"""
How txraft changes its own parts without touching the classes that users derive from them.

`version` belongs to the user. So txraft counts its own changes in `_txraft_revision`. That becomes active like a
version, and has the active value in a part's methods. All parts share one count, with one number for each release:
2 for 0.4, and 3 for 0.5. A part that changes takes its release's number, even if it skips some. So each change raises
the highest revision in a machine, which stands for all of them when the leader compares the members.

A subclass may already have a name that a later revision adds. Such names begin with two underscores if they are
private. The public ones are in `_txraft_added`, and give way.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable

REVISION = "txraft-parts"
"""The key of the revision in `Schema.constants`, and among the parts in a machine's id. No part can have this name."""

_RECORDS = {"txraft.parts.locks.state.Holder": 2, "txraft.parts.schedule.state.ScheduleInfo": 2}
"""The revision in which each public record got its last field. A user's machine that has one changes with it."""


def revision_of(own: int, classes: Iterable[type]) -> int:
    """Return the revision of a schema, given that of the machine's class, and the classes in its annotations."""
    return max([own, *(_RECORDS.get(f"{each.__module__}.{each.__qualname__}", 1) for each in classes)])


def among_parts(revisions: Iterable[int]) -> dict[str, int]:
    """Return what a list of the parts' versions says about their revisions. Release 0.3 has 1, and says nothing."""
    highest = max(revisions, default=1)
    return {REVISION: highest} if highest > 1 else {}


class _Absent:
    """Hides a method of a base class from an attribute that has no value in its class."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: object = None) -> object:
        raise AttributeError(self._name)


def give_way(machine: type) -> None:
    """Let a user's class mean by each name what it meant before txraft's part had a method of that name."""
    added = {name: each for each in machine.__mro__ for name in vars(each).get("_txraft_added", ())}
    for name, part in added.items():
        if inspect.getattr_static(machine, name) is not vars(part)[name]:
            continue
        others = [each for each in machine.__mro__ if each is not part]
        if values := [vars(each)[name] for each in others if name in vars(each)]:
            setattr(machine, name, values[0])
        elif any(name in inspect.get_annotations(each) for each in others):
            setattr(machine, name, _Absent(name))
