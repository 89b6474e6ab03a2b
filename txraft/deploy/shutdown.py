"""Keeps the last server with the active code running until another server has its state. See also `stopping`."""

from __future__ import annotations

from twisted.logger import Logger

from txraft.core.raft import Raft
from txraft.deploy import texts
from txraft.deploy.replicas.comparison import Replicas
from txraft.deploy.rules import own_code, switch
from txraft.deploy.rules.facts import Facts
from txraft.deploy.rules.switch import Leaving
from txraft.deploy.tracked_state import TrackedState

_log = Logger("txraft.node.deployments.deployments.Deployments")


class Shutdown:
    """
    Tracks how far this server's clean stop has come. `Deployments.hand_over` takes it through the steps.

    :ivar is_leaving: whether this server is about to stop.
    :ivar is_handing_over: whether it has also stopped taking commands, so that a successor can reach the same state.
    """

    def __init__(self, state: TrackedState, replicas: Replicas) -> None:
        self.is_leaving = False
        self.is_handing_over = False
        self._state = state
        self._replicas = replicas
        self._leaves_at = 0.0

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

    def begin_hand_over(self) -> None:
        """Record that this server must pass its state on before it stops, since no other one has the active code."""
        _log.info("this is the last server with the active code; it lets the others confirm their states")
        self.is_handing_over = True

    def advance_hand_over(self, raft: Raft, facts: Facts) -> bool:
        """Help the other voters to verify their states. Return True once one can take over, or if none ever can."""
        if own_code.lacks_evidence(facts.active):
            is_idle = raft.applied_index == raft.log.last_index
            return is_idle and switch.has_successor(facts, raft.leader().successors(), self._state.changed_index)
        if not self._replicas.check_at_once(raft):
            return False
        if switch.is_hand_over_impossible(facts):
            _log.warn(texts.LAST_CONFIRMED_STATE)
            return True
        return switch.has_successor(facts, raft.leader().successors())
