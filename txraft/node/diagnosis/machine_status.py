"""The fields of the public status that describe the state machine and its code. Raft itself reads none of them."""

from __future__ import annotations

from typing import NamedTuple

import attrs

EQUAL = "equal"
DIFFERS = "differs"
NOT_CHECKED = "not checked"


@attrs.frozen(kw_only=True)
class ComparisonStatus:
    """
    The result of the last comparison of the members' states. It is replicated, so all up-to-date servers agree on it.

    :ivar result: "equal": all members had the same state at `index`. "differs": at least two states differ. This result
        remains until the states are found equal or are rebuilt. "not checked": no difference is known, but not all
        members were compared, or their snapshots can't prove that they are equal.
    :ivar index: the entry at which the states were last compared; 0: never.
    :ivar age_s: how many seconds ago that was; None: never. An idle cluster isn't compared again.
    :ivar agreed_index: the last entry at which the states agreed; 0: none. If there is a difference, this refers to the
        differing servers, and otherwise to all members. Timed snapshots "agree" even if their order differs.
    :ivar agreed_time_ms: the time of that entry, in ms since 1970.
    :ivar equal: the members that had the same state at `index`.
    :ivar differing: the members whose state differs from another member's.
    :ivar quarantined: the differing members that serve no results to clients, because a majority or the operator chose
        a different state. If this is empty although states differ, no majority agrees, and all servers keep serving.
    :ivar rebuilding: the differing members that are waiting for a snapshot after `raftctl rebuild`.
    :ivar with_changed_code: the members whose state differs because they don't run the active code. No client sees that
        state, so they count as unchecked.
    :ivar unchecked: the members that are known neither to be equal nor to differ.
    :ivar parts: the parts of the state that differ, such as attributes of a typed class.
    :ivar why_unchecked: why not all members were compared; empty if all were.
    :ivar is_undecidable: whether the members' snapshots could show neither a difference nor equality.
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
    with_changed_code: tuple[str, ...] = ()
    is_undecidable: bool = False


class MemberCode(NamedTuple):
    """The fields of a `MemberStatus` that say which code the member runs."""

    fingerprint: str = ""
    has_active_code: bool | None = None
    code_differs: bool = False
    code_failed: bool = False
    changed_keys: tuple[str, ...] = ()


@attrs.frozen
class MachineStatus:
    """
    The state machine's name, and the cluster's active version and code according to this server's applied log.

    :ivar name: the name of the typed class, such as "Bank", or of the plugin, such as "kv".
    :ivar version: the active version, followed by the parts' versions: "2", or "2,mails=1". Empty if there is none yet,
        or if the plugin doesn't provide `IVersionedMachine`.
    :ivar fingerprint: the fingerprint of the active code; empty if there is none.
    :ivar is_atomic: whether each command of a typed class is a transaction. False: the cluster still has the rule of
        txraft 0.15. None for a plugin, for `coordinator`, and while there is no active version.
    """

    name: str = ""
    version: str = ""
    fingerprint: str = ""
    is_atomic: bool | None = None
