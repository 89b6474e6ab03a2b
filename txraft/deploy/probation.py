"""
Delays timed snapshots after a restart, so that an operator can still undo a start in the wrong environment.

A command that reads the environment may have a different effect in a replay. Until a snapshot persists the resulting
state, a restart in the right environment repairs it, but `max_replay_time` causes frequent snapshots. So a server that
runs the user's code starts on *probation*, and takes no timed snapshot until one of these happens:

- A digest from before the restart has verified its whole replay. Equal results aren't enough, since a command may store
  a wrong price and still return the same id.
- In a new check, its digest has matched that of a server that isn't on probation.
- It has been a standby, and its code has become active. That causes a regular snapshot anyway.
- `RESTART_DELAY_S` have passed since it began to answer clients.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from txraft.core.raft import Raft
from txraft.deploy.replicas.timed_checks import RESTART_DELAY_S
from txraft.deploy.rules.peer_status import DeploymentStatus
from txraft.deploy.statuses import PeerStatuses
from txraft.deploy.tracked_state import TrackedState
from txraft.deploy.verifier import ReplayVerifier
from txraft.node.local_server import LocalServer


class Probation:
    """
    Delays the timed snapshots of `max_replay_time` after a restart, since they would make a wrong replay permanent.

    :ivar is_on: whether timed snapshots are still delayed, because nothing has verified the replay yet. Call `tick`
        while this is true.
    """

    def __init__(self, server: LocalServer, state: TrackedState, verifier: ReplayVerifier, peers: PeerStatuses) -> None:
        self.is_on = False
        self._server = server
        self._state = state
        self._verifier = verifier
        self._peers = peers
        self._ends_at: float | None = None
        self._last_entry = 0, 0
        """The term and the index of the log's last entry at startup."""
        self._was_standby = False
        self._evidence_index = 0
        """The last entry covered by the digests or result checksums that the server had at startup."""
        self._agreeing: Collection[str] = ()

    def start(self, raft: Raft) -> None:
        """Start delaying timed snapshots, if commands run the user's code. Call this after `ReplayVerifier.start`."""
        log = raft.log
        self.is_on = self._state.has_users_code
        self._last_entry = log.last_term, log.last_index
        self._evidence_index = self._verifier.unproven[0]

    def after_election(self, raft: Raft) -> None:
        """
        Stop delaying timed snapshots if a state hash from before the restart has verified the whole replay.

        Call this when a new leader's first entry is applied. It does nothing unless that leader was elected after this
        server had stopped.
        """
        state = self._state
        verifier = self._verifier
        has_differed = not state.verification.is_trusted or verifier.has_differed
        if has_differed or verifier.is_verifying or raft.term <= self._last_entry[0]:
            return
        # If there was an earlier election, it may have followed a start in the wrong environment, whose digests and
        # checksums prove nothing.
        first_term, _ = self._first_command(raft)
        if first_term < (raft.log.term(raft.applied_index - 1) or 0):
            return
        if state.changed_index <= state.agreed_index(raft.server_id) and not verifier.tentative_index:
            self.is_on = False

    def _first_command(self, raft: Raft) -> tuple[int, float]:
        """Return (term, index) of the first command after the restored snapshot; (current term, infinity) if none."""
        index = raft.log.first_command_after(self._state.origin)
        return (raft.term, math.inf) if index is None else (raft.log.term(index) or 0, index)

    def after_agreement(self, raft: Raft, index: int, server_ids: Collection[str]) -> None:
        """
        Record that these servers had the same state hash as this server at entry `index`, which may end the probation.
        A comparison from before the restart doesn't count.
        """
        if raft.log.term(index) == raft.term and (raft.term, index) > self._last_entry:
            self._agreeing = server_ids

    def tick(self, raft: Raft, is_protected: bool) -> None:
        """
        Stop delaying timed snapshots once peers have verified the replay, a deployment has finished, or
        `RESTART_DELAY_S` have passed.

        :param is_protected: whether the cluster tracks code changes. If not, servers exchange no deployment statuses.
        """
        if self._server.is_replaying or raft.leader_id is None or not raft.has_applied_own_term:
            return
        self._was_standby |= self._state.has_inactive_code
        if not self._state.verification.is_trusted:
            return
        now = self._server.clock.seconds()
        if self._ends_at is None:
            self._ends_at = now + (RESTART_DELAY_S if is_protected or self._has_replayed(raft) else 0)
        if now >= self._ends_at or self._was_standby or self._is_cleared_by_peers(raft):
            self.is_on = False

    def _has_replayed(self, raft: Raft) -> bool:
        """
        Return whether the log after the restored snapshot has commands from before this start, or from an earlier term.
        """
        term, index = self._first_command(raft)
        return term < raft.term or (term, index) <= self._last_entry

    def _is_cleared_by_peers(self, raft: Raft) -> bool:
        if not self._agreeing:
            return False
        peers = self._peers.others(raft)
        return any(self._is_verified_peer(peers[name]) for name in self._agreeing if name in peers)

    def _is_verified_peer(self, peer: DeploymentStatus) -> bool:
        if peer.is_on_probation is None:
            # A peer on an earlier txraft release reports no probation. It counts as verified if it has been running
            # since before this server stopped.
            return 0 < peer.unproven[1] <= self._evidence_index
        return not peer.is_on_probation
