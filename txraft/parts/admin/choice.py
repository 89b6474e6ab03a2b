"""Chooses the parts that an operator means, in a server and in raftctl."""

from __future__ import annotations

from collections.abc import Sequence

from txraft.admin.problems import BadRequest


def choose_parts(kind: str, paths: Sequence[str], part: str | None) -> list[str]:
    """
    Select from `paths`, the paths of all parts of class `kind`: only `part`, or all of them if `part` is None.

    :raises BadRequest: `paths` is empty, or doesn't contain `part`.
    """
    if not paths:
        raise BadRequest(
            f"this cluster's state machine has no {kind.lower()}; use a cluster with state_machine=coordinator, or "
            f"give your own machine a {kind} part"
        )
    if part is not None and part not in paths:
        raise BadRequest(f"the state machine has no {kind} part {part!r}; use {' or '.join(map(repr, paths))}")
    return [*paths] if part is None else [part]
