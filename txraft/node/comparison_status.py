"""What the comparison of replicas has found, as plain values and as sentences for operators."""

from __future__ import annotations

import attrs

EQUAL, DIFFERS, NOT_CHECKED = "equal", "differs", "not checked"


@attrs.frozen(kw_only=True)
class ComparisonStatus:
    """
    The last comparison of the members' states. It is replicated, so each server that has caught up says the same.

    :ivar result: "equal": all members had the same state at `index`. "differs": at least two states differ. That lasts
        until they are found equal or are rebuilt. "not checked": no difference is known, but not all were compared.
    :ivar index: the entry at which the states were last compared; 0: never.
    :ivar age_s: how many seconds ago that was; None: never. An idle cluster isn't compared again.
    :ivar agreed_index: the last entry at which the states agreed; 0: none. With a difference, this is about the
        differing servers. Otherwise it is about all members.
    :ivar agreed_time_ms: the time of that entry, in ms since 1970.
    :ivar equal: the members that had the same state at `index`.
    :ivar differing: the members whose state differs from another's.
    :ivar quarantined: those of them that give clients no results, since a majority or the operator chose another state.
        If it is empty although states differ, no majority agrees, and all servers go on serving.
    :ivar rebuilding: those of them that wait for a snapshot, after `raftctl rebuild`.
    :ivar unchecked: the members that weren't compared.
    :ivar parts: the parts of the state that differ, such as attributes of a typed machine.
    :ivar why_unchecked: why not all members were compared; empty if all were.
    """

    result: str = NOT_CHECKED
    index: int = 0
    age_s: float | None = None
    agreed_index: int = 0
    agreed_time_ms: int = 0
    equal: tuple[str, ...] = ()
    differing: tuple[str, ...] = ()
    quarantined: tuple[str, ...] = ()
    rebuilding: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    parts: tuple[str, ...] = ()
    why_unchecked: str = ""


def alarm_of(status: ComparisonStatus) -> list[str]:
    """Return a sentence for each difference between replicas, with the remedy; none if no difference is known."""
    if status.result != DIFFERS:
        return []
    where = f" in {', '.join(status.parts)}" if status.parts else ""
    agreed = (
        f"The states last agreed at entry {status.agreed_index}."
        if status.agreed_index
        else "The states were never found equal."
    )
    sentences = [
        f"The state of {server_id} is being rebuilt. Until then, {server_id} gives clients no results."
        if server_id in status.rebuilding
        else f"The state of {server_id} differs from the majority's{where}, so {server_id} gives clients no results. "
        f"{agreed} Correct the cause, then run `raftctl rebuild {server_id}`."
        for server_id in status.quarantined
    ]
    if disputed := [server_id for server_id in status.differing if server_id not in status.quarantined]:
        sentences.append(
            f"The state differs between servers{where}, and no majority agrees with {', '.join(disputed)}. Clients get "
            f"different results. {agreed} Correct the cause, then choose the state to keep: `raftctl rebuild --keep "
            "SERVER`."
        )
    return sentences
