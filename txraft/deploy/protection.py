"""Connects the components of this package to each other, and to the hooks of a node."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack

from twisted.internet.defer import Deferred

from txraft.core.change import Change
from txraft.core.log import EntryKind, EntryRun
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.deploy import texts
from txraft.deploy.canary import Canary
from txraft.deploy.deployments import Deployments
from txraft.deploy.replicas.confirmation import unapplied
from txraft.deploy.replicas.status import differences
from txraft.deploy.replicas.timed_start import TimedStart
from txraft.deploy.reporter import Reporter
from txraft.deploy.rules import peer_codes, switch
from txraft.deploy.rules import snapshots as rows
from txraft.deploy.rules.own_code import id_of
from txraft.deploy.switch import hand_over
from txraft.deploy.switch.migrations import Migrations
from txraft.deploy.switch.stopping import Stopping
from txraft.deploy.timed_snapshots import TimedSnapshotGate
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import Quarantined, Refusal, Stopped
from txraft.node.diagnosis.machine_status import ComparisonStatus, MemberCode
from txraft.node.extension import Extension
from txraft.node.forking import IForker
from txraft.node.local_server import LocalServer
from txraft.node.reason import Reason
from txraft.node.requests.proposals import Proposals
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.node.snapshots.policy import Obstacle
from txraft.node.snapshots.replay_limit import ReplayLimit
from txraft.node.upgrades import Upgrades
from txraft.seams import ILogStore, Snapshot
from txraft.sessions.active_code import Activate

_CHECK = EntryKind.CHECK
_CONFIGURATION = EntryKind.CONFIGURATION
_RUNNING = hand_over.State.RUNNING


class Protection(Extension):
    """
    The node's hooks that keep clients from seeing a wrong state, after a code change or when replicas diverge.
    """

    unsavable = rows.UNSAVABLE
    replay_time = rows.REPLAY_TIME

    def __init__(
        self,
        server: LocalServer,
        state: TrackedState,
        store: ILogStore,
        snapshots: SnapshotKeeper,
        replay_limit: ReplayLimit,
        proposals: Proposals,
        upgrades: Upgrades,
        forker: IForker | None,
        deployments: Deployments,
    ) -> None:
        self._server = server
        self._state = state
        self._verification = state.verification
        self._replay = state.verification.replay
        self._proposals = proposals
        self._taker = snapshots.taker
        self.deployments = deployments
        self.replicas = replicas = deployments.replicas
        self.verifier = deployments.verifier
        self.timed_start = TimedStart(server, state, store.snapshots, snapshots)
        self._gate = TimedSnapshotGate(server, state, snapshots, replay_limit, deployments)
        self.canary = Canary(server, state, deployments)
        self.reporter = Reporter(server, state, deployments, self.canary)
        self.migrations = Migrations(server, state, snapshots, upgrades, forker)
        self.may_convert_state = self.migrations.switching is not None
        self.stopping = Stopping(server, state, store, snapshots, deployments)
        self.preferred_leaders = deployments.serving, deployments.confirmed, deployments.with_majority, replicas.sources
        self.checks = self.reporter.reasons, self.migrations.reasons

    # -- events

    def start(self, raft: Raft, served_index: int | None) -> None:
        self._state.extras.check_variables()
        self.deployments.start(raft, served_index)
        self.canary.start()
        self.migrations.start(raft, self.deployments.fit_check.is_restore)
        if not self.replicas.timed.is_found:
            self.timed_start.warn_of_stub()

    def tick(self, raft: Raft) -> None:
        if (own := self.replicas.own).confirming is not None:
            own.drop_useless_digest(raft)
            own.confirm(raft)
        if self.deployments.needs_evaluation:
            self.deployments.evaluate(raft)
        self.replicas.tick(raft)
        if self.canary.log.suspects:
            self.canary.tick(raft)
        if (facts := self.deployments.tick(raft)) is not None:
            self.reporter.announce(raft, facts)
        if self._taker.replay_s > self._taker.limit_s:
            self._gate.announce_if_due(raft)
        if self._replay.snapshot_delay is not None:
            self._gate.tick(raft, self._replay.snapshot_delay)
        if (switching := self.migrations.switching) is not None:
            self.migrations.tick(raft, switching)

    def receive(self, sender: str, payload: bytes) -> bool:
        receivers = self.deployments, self.verifier, self.migrations, self.canary
        return any(each.receive(sender, payload) for each in receivers)

    def on_applied(self, raft: Raft, run: EntryRun) -> bool:
        if self._replay.is_starting and run.term == raft.term:
            if run.kind is EntryKind.NOOP:
                self._gate.after_election(raft)
            elif run.kind is not _CHECK or any(run.commands):  # An empty one only has a time.
                self._verification.start_ended()
        if self.verifier.is_enabled:
            self.verifier.applied(raft, run)
        is_trusted = self._verification.is_trusted
        is_check = run.kind is _CHECK
        if is_check:
            self.replicas.applied(raft, run)
            self._gate.applied(raft, run)
            self._state.extras.check_variables()
        elif not self._verification.is_confirmed:
            self._proposals.end("this server is on standby during a deployment", kept_index=0)
        elif run.kind is _CONFIGURATION and _adds_this_server(raft, run):
            self._verification.added(run.last_index)
        if is_trusted and not is_check and not self.deployments.is_busy:
            return False
        # The new leader's first entry is the last chance to verify replayed entries against the peers' checksums.
        ends_replay = self._replay.is_starting and run.term == raft.term
        if is_check or ends_replay or self.deployments.has_trust_changed:
            self.deployments.evaluate(raft)
            # A timed snapshot may have started at this entry, and may still be reading the live state.
            return self.holds_state() or self._taker.holds_state
        # An evaluation takes longer than most commands, so do it once per slice of entries.
        self.needs_after_slice = True
        return False

    def after_slice(self, raft: Raft) -> None:
        self.needs_after_slice = False
        self.deployments.evaluate(raft)

    def on_role_change(self, raft: Raft) -> None:
        self.deployments.evaluate(raft)

    # -- what the node may do

    def is_idle(self) -> bool:
        return self.deployments.is_idle and not (self.holds_state() or self.migrations.is_running)

    def holds_state(self) -> bool:
        # This runs for each request. Testing the hand-over's state first saves some function calls.
        deployments = self.deployments
        return self.replicas.holds_state or (deployments.hand_over.state is not _RUNNING and deployments.holds_state)

    def is_converting_state(self) -> bool:
        return self.migrations.is_running or self.migrations.is_overdue

    def conversion_refusal(self) -> Quarantined | None:
        return self.migrations.refusal

    def refusal(self, raft: Raft) -> Refusal:
        return self.reporter.refusal(raft)

    def excluded_leaders(self) -> Collection[str]:
        return self.replicas.quarantined()

    def why_not_preferred(self, raft: Raft, server_id: str) -> str:
        code = self.codes(raft).get(server_id)
        has_active_code = peer_codes.keeps_active_code(self.deployments.facts(raft))
        return texts.STANDBY_AS_LEADER if has_active_code and code and code.has_active_code is False else ""

    def check_change(self, raft: Raft, change: Change) -> None:
        self.deployments.require_successor(raft, change)

    # -- snapshots

    def snapshot_conditions(self) -> dict[Obstacle, Callable[[Raft], object]]:
        server = self._server
        state = self._state
        deployments = self.deployments
        verification = self._verification
        timed = self.replicas.timed

        def is_plugin_standby(_: Raft) -> bool:
            # A server that has handed over is exempt, because its successor's code must read its snapshots anyway.
            return state.has_inactive_plugin and not deployments.hand_over.is_handing_over

        return {
            rows.REBUILDING: lambda _: self.replicas.quarantine.rebuild_index,
            rows.UNCONFIRMED: lambda _: not verification.is_confirmed,
            # While a replay is being verified, snapshots are refused anyway, so skip the search of the remaining log.
            rows.AWAITS_OTHER_CODE: lambda raft: not verification.is_verifying and awaits_other_code(raft, state),
            rows.OTHER_FORMAT: lambda raft: (
                is_plugin_standby(raft) and not switch.must_share_state(deployments.facts(raft))
            ),
            rows.BEFORE_SKIPPED: lambda raft: raft.applied_index < self.timed_start.skipped_index,
            rows.KEEPS_WRITES: lambda _: state.keeps_writes,
            rows.UNVERIFIED_REPLAY: lambda raft: verification.is_verifying or deployments.awaits_evidence(raft),
            rows.UNTRUSTED: lambda _: not verification.is_trusted or server.is_quarantined,
            rows.INACTIVE_PLUGIN: is_plugin_standby,
            rows.QUARANTINED: lambda _: not server.may_share_state,
            rows.STOPPING: lambda _: deployments.hand_over.is_leaving,
            rows.CANNOT_RESTORE: lambda _: self.timed_start.cannot_restore,
            rows.UNCHECKED_REBUILD: lambda _: verification.has_unchecked_rebuild,
            rows.REBUILD_IN_ROLLOUT: lambda raft: verification.has_unchecked_rebuild and deployments.is_rolling(raft),
            rows.PEER_NOT_SERVING: timed.awaits_peer,
            rows.NO_CHECKS: lambda _: state.has_users_code and server.settings.check_percent == 0,
            rows.LACKS_DIGESTS: lambda _: timed.is_on,
            rows.NEEDS_NO_TIMED_CHECKS: lambda _: not timed.is_on,
            rows.JUST_STARTED: lambda _: self._replay.snapshot_delay is not None,
            rows.CHECK_IS_FAR: lambda _: not self._gate.is_check_near(),
        }

    def request_check(self, raft: Raft, index: int) -> bool:
        return self._gate.request_check(raft, index)

    def before_taking(self, meta: SnapshotMeta) -> None:
        self._state.extras.check_variables()
        self._verification.start_ended()
        self.verifier.before_snapshot(meta)

    def restore_timed(self, raft: Raft, snapshot: Snapshot) -> Deferred[None]:
        return Deferred.fromCoroutine(self.timed_start.restore(raft, snapshot))

    def uses_leaders_snapshots(self, raft: Raft) -> bool:
        is_standby = self._state.writes_no_snapshots and self._server.may_share_state
        return is_standby and peer_codes.is_served(self.deployments.facts(raft))

    def ask_for_snapshot(self, raft: Raft, index: int) -> None:
        self.deployments.ask_for_snapshot(index)

    def wants_snapshot(self, offer: Snapshot) -> bool:
        quarantine = self.replicas.quarantine
        requests = self.deployments.snapshot_requests
        return quarantine.wants(offer) or (not quarantine.rebuild_index and requests.wants(offer))

    def before_receiving(self, raft: Raft, offer: Snapshot) -> Deferred[None]:
        return self.replicas.quarantine.before_receiving(raft, offer)

    def on_restored(self, raft: Raft) -> None:
        self.replicas.restored(raft)
        self.deployments.evaluate(raft)

    # -- the status

    def comparison(self) -> ComparisonStatus:
        return self.replicas.status()

    def differences(self, comparison: ComparisonStatus) -> Iterable[Reason]:
        return [*differences(comparison), *self.replicas.reasons()]

    def codes(self, raft: Raft) -> Mapping[str, MemberCode]:
        return self.reporter.codes(raft)

    # -- shutdown

    def before_leaving(self) -> Deferred[None]:
        self.replicas.timed.stop()
        return Deferred.fromCoroutine(self.deployments.hand_over.run(self.stopping.take_final_snapshot))

    def end(self, stopped: Stopped) -> None:
        # Kill the child processes even if an earlier step raises.
        with ExitStack() as afterwards:
            afterwards.callback(self.deployments.replays.stop)
            afterwards.callback(self.migrations.stop)
            self.replicas.end(stopped)

    def save_state(self) -> Deferred[None]:
        self.replicas.timed.stop()
        return Deferred.fromCoroutine(self.stopping.save_state())

    def close(self) -> None:
        self._state.extras.check_variables()
        Deferred.fromCoroutine(self.stopping.record_served())
        self.verifier.stop()


def _adds_this_server(raft: Raft, run: EntryRun) -> bool:
    before, after = raft.memberships.at(run.first_index - 1), raft.memberships.at(run.last_index)
    return raft.server_id in after.members and raft.server_id not in before.members


def awaits_other_code(raft: Raft, state: TrackedState) -> bool:
    """
    Return whether this server has applied entries with the wrong code, according to an `Activate` entry that is in its
    log but not yet applied.

    An `Activate` entry names the code that must apply the log, and can be retroactive.
    """
    if not state.code:
        return False
    activations = (entry for _, entry in unapplied(raft) if isinstance(entry, Activate))
    return not all(each.has_source(id_of(state.code, each)) for each in activations if each.covers(state.changed_index))
