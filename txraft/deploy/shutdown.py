"""Keeps the last server with the active code running until another server has its state. See also `stopping`."""

from __future__ import annotations

import math
from collections.abc import Callable

from twisted.logger import Logger

from txraft.core.raft import Raft
from txraft.deploy import texts
from txraft.deploy.replicas.comparison import Replicas
from txraft.deploy.replicas.confirmation import SLOW_CHECK_S
from txraft.deploy.rules import own_code, switch
from txraft.deploy.rules.facts import Facts
from txraft.deploy.rules.switch import Leaving
from txraft.deploy.tracked_state import TrackedState
from txraft.node.snapshots.keeper import SnapshotKeeper

_log = Logger("txraft.node.deployments.deployments.Deployments")


class Shutdown:
    """
    Tracks how far this server's clean stop has come. `Deployments.hand_over` takes it through the steps.

    :ivar is_leaving: whether this server is about to stop.
    :ivar is_handing_over: whether it has also stopped taking commands, so that a successor can reach the same state.
    :ivar readable_index: meanwhile, queries may see the effect of entries up to this one.
    """

    def __init__(
        self, state: TrackedState, replicas: Replicas, snapshots: SnapshotKeeper, has_unappended: Callable[[], bool]
    ) -> None:
        self.is_leaving = False
        self.is_handing_over = False
        self.readable_index = math.inf
        self._state = state
        self._replicas = replicas
        self._snapshots = snapshots
        self._has_unappended = has_unappended
        self._leaves_at = 0.0

    @property
    def is_copying(self) -> bool:
        """Whether this server passes its state on by its final snapshot, and so begins no checks."""
        return self._replicas.checks.are_suspended

    @is_copying.setter
    def is_copying(self, is_copying: bool) -> None:
        self._replicas.checks.are_suspended = is_copying

    @property
    def answers_queries(self) -> bool:
        """Whether queries go on during the hand-over. A plugin's don't, since they share a queue with its commands."""
        state = self._state
        return state.extras.running_class is not None and max(state.origin, state.changed_index) <= self.readable_index

    def is_idle(self, raft: Raft) -> bool:
        """Return whether this server has applied all entries that it has accepted."""
        return raft.applied_index == raft.log.last_index and not self._has_unappended()

    def voters_with_snapshot(self, raft: Raft) -> list[str]:
        """During a copy, return the voters that have stored all of the final snapshot."""
        reached = self._replicas.quarantine.sender.reached if self.is_copying else {}
        voters = filter(raft.membership.is_voter, reached)
        return [name for name in voters if reached[name].includes(self._state.changed_index)]

    def begin(self, leaves_at: float = 0.0) -> None:
        """
        Record that this server is stopping; further calls do nothing. It may wait until the time `leaves_at`, to learn
        whether its peers are stopping, too.
        """
        if not self.is_leaving:
            self.is_leaving = True
            self._leaves_at = leaves_at

    def may_leave(self, leaving: Leaving, now: float) -> bool:
        """Return whether this server may stop now, without passing its state on to a successor."""
        return leaving is Leaving.NOW or (leaving is Leaving.SOON and now >= self._leaves_at)

    def begin_hand_over(self, facts: Facts) -> None:
        """Choose how this server passes its state on before it stops, since no other one has the active code."""
        _log.info("this is the last server with the active code; it lets the others confirm their states")
        self.is_handing_over = True
        findings = self._state.sessions.comparisons.last
        if findings is not None and self._avoids_check(facts):
            extras = self._state.extras
            database_bytes = extras.txraft_files.used_bytes if extras.txraft_files else 0
            is_attributes = extras.running_class is not None and 2 * database_bytes <= self._snapshots.newest_size
            self.is_copying = switch.prefers_copy(facts, self._replicas.check_s, findings.changed, is_attributes)

    def _avoids_check(self, facts: Facts) -> bool:
        """Return whether a check is slow, and needn't decide which of several differing states is right."""
        findings = self._state.sessions.comparisons.last
        has_alarm = findings is not None and findings.has_difference
        return self._replicas.check_s > SLOW_CHECK_S and not (has_alarm or own_code.lacks_evidence(facts.active))

    def advance_hand_over(self, raft: Raft, facts: Facts) -> bool:
        """Help the other voters to verify their states. Return True once one can take over, or if none ever can."""
        compares = not (self.is_copying or own_code.lacks_evidence(facts.active))
        if self.is_idle(raft) and (not compares or self._avoids_check(facts)):
            changed_index = self._state.changed_index
            ready = raft.leader().successors()
            compared = {each.server_id for each in self._replicas.digests_after(changed_index)}
            if switch.has_successor(facts, ready, changed_index) or switch.has_successor(facts, compared & {*ready}):
                return True
        if not compares:
            return False
        if not self._replicas.check_at_once(raft):
            return False
        if switch.is_hand_over_impossible(facts):
            _log.warn(texts.LAST_CONFIRMED_STATE)
            return True
        return switch.has_successor(facts, raft.leader().successors())
