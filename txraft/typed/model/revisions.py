"""
Revisions: how txraft versions its built-in parts without affecting the classes that users derive from them.

`version` belongs to the user, so txraft counts its own changes in `_txraft_revision`. A revision is activated like a
version, and a part's methods read the active revision from that attribute.

All parts share one sequence, with one number per release: 2 for 0.4, 3 for 0.5, and so on. A part that changes takes
its release's number, even if that skips some numbers. Every change therefore raises the highest revision in a machine,
and the leader needs only that highest revision to compare the members.

A revision is pending from the first member's upgrade until the last member's, which can take days. Unlike a pending
version, a pending revision isn't a deployment: it must not block operations, or permit a change of the user's class.
See `Schema.has_newer_version` and `Schema.has_newer_revision`.

Revision 13 makes commands fail that used to succeed, and a cluster can't undo an upgrade of txraft. So that revision is
never pending. It begins in a new cluster, or with a higher `version` of the user's class once all members support it.
Until then, each part has the revision that release 0.14 gave it. A later revision must not skip this wait.

A user's subclass may already define a name that a later revision adds. New private names therefore start with two
underscores. New public names are listed in `_txraft_added`, and the subclass's definition takes precedence
(`resolve_name_clashes`). New commands and queries are listed in `ADDED_METHODS`.
"""

from __future__ import annotations

import inspect
import zlib
from collections.abc import Container, Iterable, Mapping

from txraft.core.levels import Feature

REVISION = "txraft-parts"
"""
The key for the revision in `Schema.constants` and in a machine id's list of parts.

It isn't a valid identifier, so it can't clash with a part's name.
"""

DEPLOYED = "txraft deployed"
"""
A key in a served built-in part's `vars`. It holds `checksum_of` the versions, the attributes' types, and a dict for
the caches of queries. That dict isn't replicated, and a deployment or a restore replaces it.
"""

OF_0_5 = 3
"""The revision of txraft's parts in release 0.5. Upgrades and migrations of old data may still use it."""

OF_0_11 = 9
"""The highest revision of txraft's parts in the releases 0.11 to 0.13."""

OF_0_14 = 12
"""The highest revision of txraft's parts in release 0.14, and the highest that begins without a new `version`."""

ADDED_METHODS = {"_txraft_claim": (12, 3), "_txraft_fail": (13, 12), "_txraft_readable": (12, 3)}
"""
For each command or query that a part has gained since release 0.5: the revision that adds it, and the part's previous
revision.

A part skips the revisions of the releases that didn't change it. So a schema that is capped below the revision of
a method has the previous revision, and doesn't have that method.
"""

_RECORDS = {"txraft.parts.locks.state.Holder": 2, "txraft.parts.schedule.state.ScheduleInfo": 2}
"""
The revision in which each public record type of the built-in parts last gained a field.

A user's machine that uses the record type requires that revision, too.
"""


def revision_at(level: int) -> int:
    """
    Return the highest revision of the built-in parts that may be activated along with a new version.

    `level` is the feature level that all members support.
    """
    revisions = {
        Feature.PARTS_REVISION_13: 13,
        Feature.PARTS_REVISION_12: OF_0_14,
        Feature.PARTS_REVISION_9: OF_0_11,
        Feature.PARTS_REVISION_4: 4,
    }
    return max((revision for needed, revision in revisions.items() if level >= needed), default=OF_0_5)


def early_calls(level: int, methods: Container[str]) -> list[str]:
    """
    Return the tags of the calls that a part with these active `methods` accepts before the revision that adds them.

    `Jobs._txraft_fail` changes no existing command, so it begins with the feature `level`, without a higher `version`.
    """
    is_early = level >= Feature.CHOSEN_RETRIES and "_txraft_report" in methods and "_txraft_fail" not in methods
    return ["_txraft_fail/4/7fd55226"] if is_early else []


def checksum_of(versions: Mapping[str, int]) -> int:
    """
    Return a number that changes with the active `versions`, and so whenever the type of a part's data may change.

    Logged commands contain this number, so its computation must never change.
    """
    return zlib.crc32(",".join(f"{path}={version}" for path, version in sorted(versions.items())).encode())


def revision_of(own: int, classes: Iterable[type]) -> int:
    """
    Return the revision of txraft's built-in parts that a machine's schema needs.

    This is the highest of `own`, its class's revision, and the revisions of the `classes` in its annotations.
    """
    return max([own, *(_RECORDS.get(f"{each.__module__}.{each.__qualname__}", 1) for each in classes)])


def revision_item(revisions: Iterable[int]) -> dict[str, int]:
    """
    Return `{REVISION: highest}`, the item that adds the built-in parts' revision to a dict of versions by part.

    For revision 1, the result is empty, to stay compatible with release 0.3.
    """
    highest = max(revisions, default=1)
    return {REVISION: highest} if highest > 1 else {}


class _Absent:
    """Hides a base class's method where a subclass declares an attribute of that name without a value."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: object = None) -> object:
        raise AttributeError(self._name)


def resolve_name_clashes(machine: type) -> None:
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
