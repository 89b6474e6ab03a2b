"""The bookkeeping of a standby: whether its data files are specific to its host, and which snapshot it needs."""

from __future__ import annotations

import math

from txraft.deploy.rules import peer_codes, recording, switch
from txraft.deploy.rules.facts import Facts
from txraft.deploy.tracked_state import TrackedState
from txraft.deploy.verification import Verification
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.seams import Snapshot


class HostFiles:
    """
    Measures how long this server has had different data files than the cluster, but has computed the same state.

    After `recording.HOST_FILES_S`, the files are treated as host-specific, and no longer as an unfinished deployment.
    """

    def __init__(self, verification: Verification) -> None:
        self._verification = verification
        self._equal_s = 0.0
        """Minus infinity once the state has differed."""

    def are_harmless(self, facts: Facts) -> bool:
        """Return whether the data files in which this server differs are treated as host-specific."""
        return recording.has_host_files(facts, self._equal_s if self._verification.comparison.has_passed else 0.0)

    def tick(self, facts: Facts, differs: bool, tick_s: float) -> None:
        """Count one tick. `differs`: this server has computed a different state than the active code."""
        if not recording.differs_only_in_files(facts):
            self._equal_s = 0.0
        elif differs:
            self._equal_s = -math.inf
        elif facts.is_current and peer_codes.is_served(facts) and self._equal_s < recording.HOST_FILES_S:
            self._equal_s += tick_s
            if self._equal_s >= recording.HOST_FILES_S:
                self._verification.comparison_expired()


class SnapshotRequests:
    """
    Tracks which snapshot this server needs from the leader, because its state may be wrong or its inactive code isn't
    allowed to write snapshots.

    :ivar wanted_index: the entry that the leader's snapshot must include; 0 if this server needs no snapshot.
    """

    def __init__(self, state: TrackedState, snapshots: SnapshotKeeper) -> None:
        self.wanted_index = 0
        self._state = state
        self._snapshots = snapshots
        self._asked_index = 0
        """The entry that a snapshot must include to satisfy an operator's request."""

    @property
    def lacks_snapshot(self) -> bool:
        """Whether a snapshot is due or an operator has asked for one, but this server's code may not write it."""
        if self._asked_index and self._asked_index > self._snapshots.newest_index:
            return self._state.writes_no_snapshots
        return self._state.has_inactive_plugin and self._snapshots.is_due

    def wants(self, offer: Snapshot) -> bool:
        """
        Return whether to accept the leader's snapshot, because this server asked for it instead of writing its own.
        """
        return self._state.has_inactive_plugin and 0 < self.wanted_index <= offer.meta.last_index

    def ask(self, index: int) -> None:
        """Record that an operator needs a snapshot on this server that includes the entry at `index`."""
        self._asked_index = max(self._asked_index, index)

    def update(self, facts: Facts, request: str) -> None:
        """Choose which snapshot to ask the leader for, if any. `request` is the result of `switch.request_of`."""
        state = self._state
        if not switch.takes_snapshot(facts, request):
            self.wanted_index = 0
        elif self.wanted_index <= (kept_index := max(state.origin, self._snapshots.newest_index)):
            # Keep this index until a snapshot arrives. If it grew with each command, no snapshot would be new enough.
            self.wanted_index = max(
                state.changed_index, state.provenance.unconfirmed_index, self._asked_index, kept_index + 1
            )
