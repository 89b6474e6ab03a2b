"""
Finds what a class uses that servers of release 0.15 can't send or store, such as a `deque` or a plain class.

Digests and rollbacks cover these types only under `ActiveVersion.is_atomic`, so `atomicity` requires that rule.
"""

from __future__ import annotations

import typing
from collections.abc import Iterator, Mapping
from typing import Any

from txraft.core.levels import Feature
from txraft.typed.calls.methods import signature_of
from txraft.typed.model.machine import extends_builtin_part
from txraft.typed.model.parts import full_name, layout_of
from txraft.typed.snapshots.initial import whole_attributes
from txraft.typed.values.encoding import new_types_in
from txraft.typed.versions.advice import UnfitClass
from txraft.typed.versions.schemas import Schema

LINK = "docs/upgrade.md#make-commands-transactions"


def new_type_uses(machine: Any) -> Iterator[str]:
    """Yield a phrase for each attribute, parameter and result with such a type, such as "Shop.last uses deque"."""
    for path, part in layout_of(machine).parts.items():
        places = [(name, kind, False) for name, kind in part.attributes.items()]
        for name, method in part.methods.items():
            places += ((name, kind, False) for kind in signature_of(method).types)
            places.append((name, typing.get_type_hints(method, include_extras=True).get("return", Any), True))
        for name, kind, is_result in places:
            if names := new_types_in([kind], is_result):
                # A built-in part keeps its payloads in private attributes.
                place = path if path and extends_builtin_part(part.machine) else part.full(name)
                yield f"{machine.__name__}.{place} uses {names[0]}"


def new_initial_values(machine: Any, active: Mapping[str, Schema]) -> Iterator[str]:
    """Yield a phrase for each attribute that is new since `active`, and whose initial value 0.15 would alter."""
    stored = {full_name(path, name) for path, schema in active.items() for name in schema.attributes}
    for name in whole_attributes(machine):
        if name not in stored:
            yield f"the initial value of {machine.__name__}.{name} has more than its annotation describes"


def require_no_new_types(machine: Any) -> None:
    """
    Reject such a class as the first version of a cluster that has a member with an earlier release.

    :raises UnfitClass: the cluster would start with rules under which this class can never run.
    """
    for use in (*new_type_uses(machine), *new_initial_values(machine, {})):
        release = f"txraft {Feature.WHOLE_OBJECTS.release}"
        advice = "A member of this new cluster has an earlier release, so upgrade it, and start the servers again"
        raise UnfitClass(f"{use}, which needs {release}. {advice}", f"{release} on all members", LINK)
