"""The bookkeeping of a standby: whether its state matches the active code's, and which snapshot it needs."""

from __future__ import annotations

import math

from txraft.deploy.override import Override
from txraft.deploy.replicas.comparison import Replicas
from txraft.deploy.replicas.confirmation import Confirmation, Result
from txraft.deploy.rules import own_code, peer_codes, recording, switch
from txraft.deploy.rules.facts import Facts
from txraft.deploy.tracked_state import TrackedState
from txraft.node.local_server import LocalServer
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.seams import Snapshot


class StandbyComparison:
    """
    Tracks whether this server's new code computes the same state from the log as the cluster's active code.

    :ivar was_compared: whether this standby's state was compared with its peers' since it caught up, and didn't differ.
    :ivar replaced_difference: how this standby's state differed before the leader's snapshot replaced it because of an
        operator's request, such as a backup; otherwise None.
    """

    def __init__(self, server: LocalServer, state: TrackedState, replicas: Replicas, override: Override) -> None:
        self.was_compared = False
        self.replaced_difference: Confirmation | None = None
        self._server = server
        self._state = state
        self._table = state.sessions.comparisons
        self._own = replicas.own
        self._has_digests = replicas.digester.machine is not None
        self._override = override
        self._equal_s = 0.0
        """
        For how long this server has had different data files but the same state. Minus infinity once its state has
        differed.
        """
        self._is_new = False
        """Whether this server started with an empty log, and its state hasn't yet passed a comparison."""

    def start(self, last_index: int) -> None:
        """Record whether this server is a new member, which is the case if its log is empty at startup."""
        self._is_new = last_index == 0

    @property
    def can_compare(self) -> bool:
        """Whether this server can verify its state by comparing state hashes with its peers."""
        return self._has_digests and self._state.failure is None and not own_code.lacks_evidence(self._table.code)

    @property
    def differs(self) -> bool:
        """
        Whether this server's new code has computed a different state than the active code from the same log.

        False for a new member, because it also replays commands from before the deployment, so a difference proves
        nothing.
        """
        state = self._state
        is_differing = bool(state.provenance.unconfirmed) and self._own.confirmation.result is Result.DIFFERS
        is_differing |= self.replaced_difference is not None
        return is_differing and state.has_inactive_code and not self.takes_snapshot

    @property
    def takes_snapshot(self) -> bool:
        """
        Whether to replace a differing state with the leader's snapshot immediately, instead of waiting until the last
        server with the old code stops.
        """
        return self._is_new or self._override.is_accepted

    def has_host_files(self, facts: Facts) -> bool:
        """
        Return whether the data files in which this server differs are treated as host-specific. See
        `update_standby_time`.
        """
        return recording.has_host_files(facts, self._equal_s if self.was_compared else 0.0)

    def keep_difference(self) -> None:
        """Remember how this server's state differs, so that operators still see it after a snapshot has replaced it."""
        if self.differs and self.replaced_difference is None:
            self.replaced_difference = self._own.confirmation

    def update_was_compared(self) -> None:
        """
        Record whether this server, on new code, has caught up and then passed a comparison with its peers' states.
        """
        state = self._state
        if not state.provenance.unconfirmed and self._own.confirmation.result is Result.DIFFERS:
            self._own.forget_confirmation()
        last = self._own.confirmation
        self._is_new &= not self.was_compared
        if last.result is Result.DIFFERS:
            self.was_compared = False
        elif state.has_inactive_code and not self._server.is_replaying:
            is_live = last.is_live and last.result in (Result.EQUAL, Result.INCOMPARABLE)
            self.was_compared |= is_live or not state.provenance.unconfirmed or not self.can_compare

    def update_standby_time(self, facts: Facts) -> None:
        """
        Measure how long this server has had different data files than the cluster, but has computed the same state.

        After `recording.HOST_FILES_S`, the files are treated as host-specific, and no longer as an unfinished
        deployment.
        """
        if not recording.differs_only_in_files(facts):
            self._equal_s = 0.0
        elif self.differs:
            self._equal_s = -math.inf
        elif facts.is_current and peer_codes.is_served(facts) and self._equal_s < recording.HOST_FILES_S:
            self._equal_s += self._server.settings.tick_s
            if self._equal_s >= recording.HOST_FILES_S:
                # The last comparison may be outdated, so require a new one.
                self.was_compared = False
                self._own.forget_confirmation()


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
