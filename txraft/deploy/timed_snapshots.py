"""
Delays the timed snapshots of `max_replay_time` until they can't make a wrong state permanent: the `SnapshotDelay` must
have ended, and a check must agree with the state. See `node.snapshots.replay_limit`.

Regular checks are 50 digests apart by default, so a busy server would replay for that long. Unless `check_percent` is
set, the leader therefore appends an `Announcement` once the commands have taken ten digests. Each server takes its
snapshot at that entry, and one *early* check then confirms them all. A follower never starts early on its own: it
doesn't know the leader's settings, and its snapshot would become outdated while it waits for a regular check.
"""

from __future__ import annotations

import math

from txraft.core.leader import Leader
from txraft.core.log import EntryRun
from txraft.core.raft import Raft
from txraft.deploy.deployments import Deployments
from txraft.deploy.replicas.checks import DELAY_S
from txraft.deploy.replicas.timed_checks import RESTART_DELAY_S
from txraft.deploy.rules import peer_codes
from txraft.deploy.tracked_state import TrackedState
from txraft.deploy.verification import SnapshotDelay
from txraft.node.local_server import LocalServer
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.node.snapshots.replay_limit import ReplayLimit

LEAD_SHARE = 0.1
"""
A timed snapshot starts only in this final fraction of the interval between two checks. An earlier snapshot would just
become outdated while it waits for the next check to agree with it.
"""

JOINING_SHARE = 0.5
"""
At an announcement, a server takes a snapshot if its replay has reached this fraction of the usual limit. Otherwise, a
follower that is slightly faster than the leader would skip every second early check.
"""


class TimedSnapshotGate:
    """Passes `Verification` what the log, the clock and the peers show, and requests the checks that are needed."""

    def __init__(
        self,
        server: LocalServer,
        state: TrackedState,
        snapshots: SnapshotKeeper,
        replay_limit: ReplayLimit,
        deployments: Deployments,
    ) -> None:
        self._server = server
        self._snapshots = snapshots
        self._taker = snapshots.taker
        self._replay_limit = replay_limit
        self._announced = 0, 0.0
        """The newest snapshot's index and the replay time after that snapshot, as of the last announcement."""
        self._state = state
        self._verification = state.verification
        self._table = state.sessions.comparisons
        self._replicas = deployments.replicas
        self._deployments = deployments

    def after_election(self, raft: Raft) -> None:
        """Call this when a starting server applies its leader's first entry, which may end the snapshot delay."""
        first_term, _ = self._first_command(raft)
        is_first_election = first_term >= (raft.log.term(raft.applied_index - 1) or 0)
        self._verification.leader_elected(raft.term, is_first_election, self._state.agreed_index(raft.server_id))

    def tick(self, raft: Raft, delay: SnapshotDelay) -> None:
        """Call this in each tick of the snapshot delay."""
        if self._server.is_replaying or raft.leader_id is None or not raft.has_applied_own_term:
            return
        # Only the first delay counts, so don't search the log again.
        must_wait = delay.ends_at is not None or self._deployments.is_enabled or self._has_replayed(raft)
        peers = self._deployments.statuses.others(raft) if delay.agreeing else {}
        self._verification.snapshot_delay_ticked(
            self._server.clock.seconds(), RESTART_DELAY_S if must_wait else 0, peers
        )

    def _first_command(self, raft: Raft) -> tuple[int, float]:
        """Return (term, index) of the first command after the restored snapshot; (current term, infinity) if none."""
        index = raft.log.first_command_after(self._state.origin)
        return (raft.term, math.inf) if index is None else (raft.log.term(index) or 0, index)

    def _has_replayed(self, raft: Raft) -> bool:
        """
        Return whether the log after the restored snapshot has commands from before this start, or from an earlier term.
        """
        term, index = self._first_command(raft)
        return term < raft.term or (term, index) <= self._verification.replay.last_entry

    def announce_if_due(self, raft: Raft) -> None:
        """
        As the leader, announce an early check if the replay is long and no check is near. Call this in each tick while
        the replay would exceed `max_replay_time`.
        """
        if not isinstance(raft.role, Leader):
            return
        replay_s = self._taker.replay_s
        snapshot_index, announced_s = self._announced
        if snapshot_index == self._snapshots.newest_index:
            # Count only the newer commands, or a leader that can't take snapshots would keep announcing under any load.
            replay_s -= announced_s
        if replay_s <= self._taker.due_s():
            return
        findings, checks = self._replicas.findings, self._replicas.checks
        # The leader knows its schedule. `is_check_near` also guesses, and is wrong after an operator's check.
        if checks.is_announced(findings) or self._is_nearly_over(checks.pause_s(findings) or 0.0):
            return
        checks.announce_if_due(raft.role, findings, replay_s)

    def applied(self, raft: Raft, run: EntryRun) -> None:
        """Start a snapshot at an announcement, and record any agreement. Call this after each run of CHECK entries."""
        checks = self._replicas.checks
        checks.applied(run)
        if checks.announced_index >= run.first_index:
            self._announced = self._snapshots.newest_index, self._taker.replay_s
            self._replay_limit.tick(raft, JOINING_SHARE)
        findings = self._replicas.findings
        own = self._replicas.own.report
        if findings is None or own is None or own.problem:
            return
        # The log may contain a report from before a restart, so compare with the digest that this process computed.
        current = findings.current
        agreeing = current.like(own)
        if raft.server_id not in agreeing or raft.server_id in findings.alarms:
            return
        if raft.log.term(own.index) == raft.term:
            self._verification.reports_agreed(raft.term, own.index, agreeing)
        if findings.agreed.get(raft.server_id) == current.at or self._is_last_with_active_code(raft):
            witnesses = self._deployments.witnesses_at_risk(raft)
            self._verification.majority_agreed(own.index, witnesses == [] or bool({*agreeing} & {*(witnesses or ())}))

    def _is_last_with_active_code(self, raft: Raft) -> bool:
        peers = self._deployments.statuses.others(raft).values()
        return bool(peers) and not any(peer_codes.is_active(self._table.code, each) for each in peers)

    def _has_checks(self, raft: Raft) -> bool:
        if self._replicas.digester.machine is None or self._server.settings.check_percent == 0:
            return False
        return self._table.code is not None or not self._replicas.checks.why_not(raft, self._replicas.findings)

    def request_check(self, raft: Raft, index: int) -> bool:
        """
        Request a check after entry `index`. Call this repeatedly until it returns True, which means that such a check
        has agreed with this state.

        This may propose an entry that asks the leader for a comparison. If the cluster doesn't compare its replicas, it
        returns True immediately.
        """
        if self._verification.comparison.agreed_index > index or not self._has_checks(raft):
            return True
        findings = self._replicas.findings
        if findings is not None and findings.current.at.index <= index:
            self._replicas.checks.ask_for_check(raft, findings)
        return False

    def is_check_near(self) -> bool:
        """
        Return whether the next replica comparison can happen soon, so that a snapshot taken now wouldn't wait long to
        be compared. The interval between two comparisons depends on the cost of hashing.
        """
        findings, checks = self._replicas.findings, self._replicas.checks
        if checks.is_announced(findings):
            return True
        pause_s = checks.pause_s(findings) or 0.0
        if findings is not None and findings.previous and findings.previous.at.index > checks.announced_index:
            # Use the observed interval if it is shorter: an operator, or a leader with a different `check_percent`, may
            # cause more frequent checks. An early check predicts nothing, since the next one depends on the load.
            pause_s = min(pause_s, (findings.current.at.time_ms - findings.previous.at.time_ms) / 1000)
        return self._is_nearly_over(pause_s)

    def _is_nearly_over(self, pause_s: float) -> bool:
        """Return whether an interval of this length since the last check is about to end, or has ended."""
        waited_s = self._server.clock.seconds() - self._replicas.own.checked_at
        return waited_s + DELAY_S >= (1 - LEAD_SHARE) * pause_s
