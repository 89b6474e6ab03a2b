"""
Compares one server's state with the other replicas. `txraft.sessions.comparisons` has the entries, and the replicated
table with the verdict.

The leader decides when to check. Each member digests its state at the check, and proposes its report. A server that the
table quarantines refuses its clients and transfers the leadership. It still votes, and still stores entries.

When an operator checks a machine without digests, its snapshots are hashed, and raise no alarm. If it is protected, it
also gets the checks of `txraft.deploy.replicas.timed_checks`.

A server with an unconfirmed state pauses at the check, and reports its digest only if another server's digest confirms
it. See `txraft.deploy.replicas.confirmation`. After a restart, a server with the user's code also pauses at the last
check for which its log has its own digest, and at a later one that only its peers have reported on. A command that
reads the environment may give another result in a replay.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Any

import attrs
import msgspec
from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft import reason_codes
from txraft.compat.sentences import DIGEST_FAILED
from txraft.core.leader import Leader
from txraft.core.levels import Level
from txraft.core.log import EntryRun
from txraft.core.raft import Raft
from txraft.deploy.checksums import Mismatch
from txraft.deploy.replicas.confirmation import (
    NO_DIGEST,
    Confirmation,
    Result,
    confirm,
    is_worth_a_digest,
    last_own_digest,
    unapplied,
)
from txraft.deploy.replicas.digests import Digest, Digester
from txraft.deploy.replicas.rebuilding import Rebuilder, RebuildSender, can_take
from txraft.deploy.replicas.status import alarm_of, describe_findings, with_outliers
from txraft.deploy.replicas.timed_checks import TimedChecks
from txraft.deploy.rules.facts import Unconfirmed
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import CheckRefused, Quarantined, Refusal, Stopped
from txraft.node.diagnosis.machine_status import ComparisonStatus
from txraft.node.forking import IForker
from txraft.node.local_server import LocalServer
from txraft.node.reason import Reason
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.node.upgrades import Upgrades
from txraft.seams import ISnapshotStore, Snapshot
from txraft.sessions.comparisons import Alarm, Check, Entry, Findings, Rebuild, Report, differing_parts, encode

POLL_S = 0.1
"""The interval at which a server checks whether a report, a check or a rebuild is due."""

DELAY_S = 2.0
"""A check comes this long after the first change of the state, if its cost allows that."""

PATIENCE_S = 30.0
"""How long the next check waits for the report of a member that is up, beyond what the last digest took."""

RETRY_S = 1.0
"""How long a server waits before it repeats an entry that was refused."""

HURRIED_S = 0.5
"""The shortest pause between two checks while an unconfirmed server waits for a check."""

_UNCONFIRMED = "its code has changed, and nothing has confirmed its state"
_UNCONFIRMED_LEADER = "the code has changed, and the leader's state is unconfirmed; see `raftctl health`"
_ONLY_ASKED = f"{NO_DIGEST}, so only `raftctl check` compares"
_REBUILT_FIRST = "a deployment could spread the differing state of {servers}, so the majority's state replaces it now"
_MAX_PROBLEM_CHARACTERS = 300

_log = Logger("txraft.node.replicas.comparison.Replicas")


class Replicas:
    """
    Detects and repairs diverged replicas. At a log entry called a check, all members hash their states and compare.

    :ivar confirmation: the result of the last check at which this server's state was in doubt, as after a code change.
    :ivar verified_replicas: returns the running peers whose state is known to be right.
    :ivar is_rolling: returns whether a rollout is under way. Checks then also hash details such as the order of dicts.
    :ivar has_standby: returns whether a peer has other code, or waits for a snapshot because it had.
    :ivar is_disputed: returns whether the peers' states may be as wrong as this server's. See `recovery.is_disputed`.
    :ivar is_starting: returns `ReplayVerifier.is_starting`.
    :ivar on_same_replay: called with the index of a digest from before the restart that the replay has reached.
    :ivar on_other_replay: called when replaying the log has given a different state than before the restart.
    :ivar on_compared: called when a check has confirmed this server's state, or has found it different.
    """

    def __init__(
        self,
        server: LocalServer,
        state: TrackedState,
        store: ISnapshotStore,
        snapshots: SnapshotKeeper,
        upgrades: Upgrades,
        forker: IForker | None,
        propose: Callable[..., Deferred[Any]],
        end_reads: Callable[[Refusal], None],
    ) -> None:
        """`propose` replicates a log entry about a comparison. `end_reads` fails all pending reads and watches."""
        self.digester = Digester(state, forker)
        self._server, self._clock, self._state, self._store = server, server.clock, state, store
        self._upgrades, self._propose, self._end_reads = upgrades, propose, end_reads
        self._table = state.sessions.comparisons
        self._rebuilder = Rebuilder(server, state, store, snapshots, forker)
        self._sender = RebuildSender(server, store, snapshots)
        self._snapshots = snapshots
        self.timed = TimedChecks(server, state, snapshots, self.digester, lambda raft: self.is_rolling(raft))
        self.confirmation = Confirmation()
        self.verified_replicas: Callable[[Raft], Collection[str]] = lambda raft: ()
        self.is_rolling: Callable[[Raft], bool] = lambda raft: False
        self.has_standby: Callable[[Raft], bool] = lambda raft: False
        self.is_disputed: Callable[[Raft], bool] = lambda raft: False
        self.is_starting: Callable[[], bool] = lambda: False
        self.on_same_replay: Callable[[int], None] = lambda index: None
        self.on_other_replay: Callable[[Mismatch], None] = lambda found: None
        self._earlier: list[Report] = []
        """This server's last digest from before its start, if there is one."""
        self.on_compared: Callable[[Raft], None] = lambda raft: None
        self._confirming: Confirmation | None = None
        self._has_checked_at_once = False
        self._shared: Mapping[str, int] = {}
        self._report: Report | None = None
        self._digesting: Deferred[Any] | None = None
        self._digested_index = 0
        self._is_proposing = False
        self._reported = 0, 0
        """The index of the check that this process has last reported on, and `State.origin` at that time."""
        self._logged: list[str] = []
        self._waiters: list[Deferred[ComparisonStatus]] = []
        # In seconds of the clock.
        self._due_at = self._propose_at = self._checked_at = self._hurried_until = 0.0
        self._stale_since: float | None = None

    @property
    def is_quarantined(self) -> bool:
        """Whether this server's state differs from the majority's, so that it gives clients no results."""
        return self._server.is_quarantined

    @property
    def is_unconfirmed(self) -> bool:
        """Whether this server's state may be wrong, because changed code or a differing replay has computed it."""
        return bool(self._state.unconfirmed)

    @property
    def _findings(self) -> Findings | None:
        return self._table.of(self._server.identity.cluster_id)

    @property
    def _own_alarm(self) -> Alarm | None:
        findings, identity = self._findings, self._server.identity
        alarm = findings.alarms.get(identity.server_id) if findings is not None else None
        return alarm if alarm is not None and alarm.is_about(identity.incarnation) else None

    @property
    def rebuild_index(self) -> int:
        """The log index that a snapshot must reach to replace this server's diverged state; 0: no repair is due."""
        alarm = self._own_alarm if self.is_quarantined else None
        return alarm.rebuild_index if alarm is not None and alarm.rebuild_index > self._state.origin else 0

    @property
    def holds_state(self) -> bool:
        """
        Whether applying must pause, because the state is being compared with a peer's, or saved before it is replaced.
        """
        taker = self._rebuilder.taker
        return self._confirming is not None or (taker is not None and taker.holds_state)

    def wants(self, offer: Snapshot) -> bool:
        """
        Return whether to accept the leader's snapshot in order to replace a wrong state, although the log is complete.
        """
        index = offer.meta.last_index
        return self.rebuild_index <= index if self.rebuild_index else self._state.is_confirmed_by(index)

    def before_receiving(self, raft: Raft, offer: Snapshot) -> Deferred[None]:
        """
        Save a diverged state to disk for later inspection, before the leader's snapshot replaces it. Do the same for
        any state whose replacement a `Rebuild` entry has ordered.
        """
        indexes = [
            at for at, entry in unapplied(raft) if isinstance(entry, Rebuild) and raft.server_id in entry.servers
        ]
        alarm = self._own_alarm
        # An unconfirmed state isn't worth saving, since no client has seen it.
        if (alarm is None and not indexes) or (self._state.unconfirmed_index and not (alarm and alarm.parts)):
            return succeed(None)
        return self._rebuilder.save(offer, max(indexes, default=self.rebuild_index))

    def refusal(self, raft: Raft) -> Quarantined:
        """Return the error for clients of a diverged server. It names the leader, unless that has diverged, too."""
        findings, leader = self._findings, self._server.not_leader(raft)
        alarm = findings.alarms.get(leader.leader_id or "") if findings is not None else None
        if alarm is not None and alarm.is_quarantined:
            return Quarantined(None)
        return Quarantined(leader.leader_id, leader.client_address, leader.admin_address)

    # -- the state

    def applied(self, raft: Raft, run: EntryRun) -> None:
        """
        Handle applied entries about the comparison of replicas: hash the state if an entry asks for that, and refuse
        clients if this server was found to have diverged.

        Call this before the next entry changes the state.
        """
        self._update_quarantine(raft)
        # After a recovery, the cluster has a new id. The digests from under the old id can still confirm a replay.
        findings = self._table.last if self._state.unconfirmed or self._state.unchecked_index else self._findings
        if findings is not None and (index := findings.current.at.index) >= run.first_index:
            self._checked_at, self._stale_since = self._clock.seconds(), None
            self._forget_digest()
            if self._has_missed(raft, findings):
                self._state.unchecked_index = index
            is_replayed = index == self._state.unchecked_index and self._table.code is not None
            if findings.current.check.attempt:
                self._digesting = self.timed.hash_at(raft, findings.current)
                self._digesting.addCallbacks(partial(self._hashed, index), lambda failure: failure.trap(CancelledError))
            elif not self.rebuild_index and (is_replayed or self._needs_digest(raft, findings)):
                if is_replayed or self._state.unconfirmed_index:
                    self._confirming = Confirmation(index, is_live=not self._server.is_replaying)
                self._digest(raft, index)
                self._confirm(raft)
        if self._confirming is None and run.last_index >= self._state.unchecked_index:
            self._state.unchecked_index = 0
        self._due_at = 0.0

    def _has_missed(self, raft: Raft, findings: Findings) -> bool:
        """Return whether peers may have hashed, before a crash, a state that this server has only computed now."""
        state = self._state
        if not (self.is_starting() and state.changed_index) or self.digester.machine is None or state.unchecked_index:
            return False
        return state.unconfirmed <= Unconfirmed.DIGEST and not state.dispute and is_worth_a_digest(raft, findings)

    def _needs_digest(self, raft: Raft, findings: Findings) -> bool:
        if self._state.unconfirmed_index:
            return is_worth_a_digest(raft, findings)
        # Skip a check if a later one is in the log. Otherwise a server that replays or catches up would digest its
        # state many times.
        is_over = any(isinstance(entry, Check) for _, entry in unapplied(raft))
        return not is_over and raft.server_id in findings.current.check.members

    def _confirm(self, raft: Raft) -> None:
        """
        Decide whether this server's state is right, once trusted peers have put their state hashes into the log. Then
        resume applying entries, which was paused for this comparison.
        """
        findings, own, begun = self._table.last, self._report, self._confirming
        if begun is None or own is None or findings is None:
            return
        # A leader doesn't wait. It holds commands back while it is unconfirmed, and so also the reports that it would
        # wait for.
        is_waiting = self._clock.seconds() < self._checked_at + PATIENCE_S and not isinstance(raft.role, Leader)
        state = self._state
        found = confirm(raft, findings, own, self.verified_replicas(raft), is_waiting and bool(state.unconfirmed))
        if found is None:
            return
        self._confirming = None
        self._server.arm_flush()
        if own.index > state.unchecked_index and self.is_disputed(raft):
            found = Confirmation(own.index)
        self._record_differences(own, found)
        if own.index >= state.unchecked_index:
            state.unchecked_index = 0
        if found.result is Result.DIFFERS:
            if not state.unconfirmed:
                # Ask for a new check before a snapshot. It shows whether the others have the same wrong state.
                found = attrs.evolve(found, result=Result.NO_REFERENCE)
            state.mark_unconfirmed(own.index, Unconfirmed.DIGEST)
            self.on_compared(raft)
        if not state.unconfirmed:
            return
        self.confirmation = attrs.evolve(found, is_live=begun.is_live)
        if found.is_equal:
            state.mark_equal(raft.applied_index)
        if found.result is Result.EQUAL:
            state.confirm(raft.applied_index)
            self.on_compared(raft)
            if self._snapshots.is_due:
                self._snapshots.take().addErrback(lambda _: None)
        elif found.is_equal:
            # The regular comparison needs only `==`. But this exact digest must not confirm another server.
            self._report = msgspec.structs.replace(own, exact=msgspec.UNSET)
        else:
            parts = found.parts or msgspec.UNSET
            self._report = self._new_report(own.index, problem=_UNCONFIRMED, cost_ms=own.cost_ms, changed_parts=parts)

    def _record_differences(self, own: Report, found: Confirmation) -> None:
        """Record how the state differs from this server's digest before its restart, and from all trusted digests."""
        state = self._state
        is_replay = own.index == state.unchecked_index and state.unconfirmed <= Unconfirmed.DIGEST and not own.problem
        if is_replay and found.is_equal:
            self.on_same_replay(own.index)
        earlier = [each for each in self._earlier if each.index == own.index]
        mismatch = Mismatch(False, state.origin + 1, own.index, found.parts or differing_parts(own, earlier))
        if is_replay and (differing_parts(own, earlier) if earlier else found.parts):
            self.on_other_replay(mismatch)
        # Without a call since the snapshot, nothing was replayed. The machine hashes in another way.
        if found.result is Result.DIFFERS and state.changed_index and state.other_state is None:
            state.other_state = mismatch
            if is_replay:
                state.mark_disputed(mismatch)

    def restored(self) -> None:
        """After a snapshot is restored, drop the running comparison, and update whether this server has diverged."""
        self._forget_digest()
        self._digested_index, self._checked_at, self.confirmation = 0, self._clock.seconds(), Confirmation()
        assert self._server.raft is not None
        self._update_quarantine(self._server.raft)

    def _update_quarantine(self, raft: Raft) -> None:
        alarm, was_quarantined = self._own_alarm, self.is_quarantined
        self._server.is_quarantined = alarm is not None and alarm.is_quarantined
        if self.is_quarantined and not was_quarantined:
            self._end_reads(self.refusal(raft))

    def _digest(self, raft: Raft, index: int) -> None:
        machine = self.digester.machine
        if machine is None and not self._state.is_trusted:
            self._report = self._new_report(index, problem=NO_DIGEST)
            return
        new_bytes = raft.log.bytes_between(max(self._digested_index, raft.log.base_index) + 1, index + 1)
        if self._digested_index <= raft.log.base_index:
            new_bytes += sum(snapshot.size for snapshot in self._store.kept()[:1])
        self._digested_index = index
        if machine is None:
            # Equal states may have different snapshots. The problem keeps their hashes from raising an alarm.
            report = self._new_report(index, problem=NO_DIGEST)
        else:
            report = self._new_report(index, method=self.digester.method)
        self._digesting = self.digester.digest(new_bytes, machine is None or self.is_rolling(raft))
        self._digesting.addBoth(self._digested, report)

    def _digested(self, outcome: Digest | Failure, report: Report) -> None:
        self._digesting, self._due_at = None, 0.0
        if isinstance(outcome, Digest):
            self._report = msgspec.structs.replace(
                report,
                digests=outcome.parts,
                cost_ms=outcome.cost_ms,
                is_partial=outcome.is_partial or msgspec.UNSET,
                exact=outcome.exact or msgspec.UNSET,
            )
        elif not outcome.check(CancelledError):
            problem = f"{DIGEST_FAILED}{type(outcome.value).__name__}: {outcome.value}"
            # The text may have a lone surrogate, which msgpack refuses.
            problem = problem[:_MAX_PROBLEM_CHARACTERS].encode(errors="replace").decode()
            # Count the time of a failed digest as its cost. A child that ran out of memory or time was expensive, too.
            cost_ms = int((self._clock.seconds() - self._checked_at) * 1000)
            self._report = msgspec.structs.replace(report, problem=problem, cost_ms=min(cost_ms, 60_000))

    def _hashed(self, index: int, fields: dict[str, Any] | None) -> None:
        self._digesting, self._due_at = None, 0.0
        self._report = None if fields is None else self._new_report(index, **fields)

    def _new_report(self, index: int, **fields: Any) -> Report:
        identity = self._server.identity
        return Report(index, identity.server_id, identity.incarnation, self._state.origin, **fields)

    def _forget_digest(self) -> None:
        if self._digesting is not None:
            self._digesting.cancel()
        self._digesting = self._report = self._confirming = None

    def end(self, stopped: Stopped) -> None:
        """Shut down: cancel child processes and snapshot transfers, and fail waiting requests with `stopped`."""
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            waiter.errback(stopped)
        self._forget_digest()
        self._rebuilder.stop()
        self._sender.advance(None, {})

    # -- what is due

    def tick(self, raft: Raft) -> None:
        """Report this server's state hash and repair diverged replicas. As the leader, start a comparison if due."""
        now = self._clock.seconds()
        if self._confirming is not None:
            self._confirm(raft)
        if now < self._due_at or not raft.is_restored:
            return
        self._due_at = now + POLL_S
        findings, leader = self._findings, raft.role if isinstance(raft.role, Leader) else None
        if findings is None and self.digester.machine is None and self._table.code is None:
            return
        self._update_quarantine(raft)
        self._update_staleness(raft, now)
        if findings is None:
            self._sender.advance(leader, self._shared)
        else:
            self._report_if_due(raft, findings)
            self._log_alarms(raft)
            self._advance_rebuilds(raft, findings, leader)
            while self._waiters and not self._awaited(raft, findings):
                self._waiters.pop(0).callback(self._last_result())
        if leader is not None and self._is_check_due(leader, findings, now):
            self._propose_quietly(self._check_entry(raft))
        elif self.timed.is_on:
            self._advance_timed(raft, findings)

    def _advance_timed(self, raft: Raft, findings: Findings | None) -> None:
        if findings and (spreading := self._spreading(raft, findings)) and self._may_propose(raft):
            _log.warn(_REBUILT_FIRST, servers=", ".join(spreading))
            self._propose_quietly(Rebuild(spreading))
        attempt = self.timed.tick(raft, findings, self._stale_since is not None, self._pause_s(findings))
        if attempt and self._may_propose(raft) and not (findings and self._awaited(raft, findings)):
            self._propose_quietly(msgspec.structs.replace(self._check_entry(raft), attempt=attempt))

    def _spreading(self, raft: Raft, findings: Findings) -> dict[str, int]:
        """
        As the leader, return the outliers whose state a rollout may spread, with the ids of their data directories.

        All servers get the state of the last old one. If that is an outlier, acknowledged writes are lost.
        """
        if not findings.suspicions or not isinstance(raft.role, Leader) or self._server.holds_commands:
            return {}
        members, confirmed = _members(raft), [raft.server_id, *self.verified_replicas(raft)]
        outliers = findings.outliers(members) if self.has_standby(raft) else ()
        return {server_id: members[server_id] for server_id in outliers if server_id in confirmed}

    def quarantined(self) -> list[str]:
        """Return the members that must not answer clients, because their state has diverged from the others'."""
        raft, findings = self._server.raft, self._findings
        if raft is None or findings is None or not findings.alarms:
            return []
        return [server_id for server_id, alarm in findings.alarms_of(_members(raft)).items() if alarm.is_quarantined]

    def sources(self) -> Collection[str] | None:
        """
        Return the preferred leaders while a diverged replica waits for a snapshot: the servers whose state is known to
        be right. None: no preference.
        """
        raft, findings = self._server.raft, self._findings
        if raft is None or findings is None or not isinstance(leader := raft.role, Leader):
            return None
        rebuilds = _rebuilds(findings).items()
        if not any(can_take(leader, server_id, index) for server_id, index in rebuilds) or not findings.has_difference:
            return None
        # The reports that are on their way may yet confirm this server's state.
        return findings.sources if raft.server_id in findings.sources or not self._awaited(raft, findings) else None

    def _update_staleness(self, raft: Raft, now: float) -> None:
        if not self._table.needs_check(self._server.identity.cluster_id, _members(raft)):
            self._stale_since = None
        elif self._stale_since is None:
            self._stale_since = now

    def _report_if_due(self, raft: Raft, findings: Findings) -> None:
        current = findings.current
        if self._digesting or self._confirming or self.rebuild_index or raft.server_id not in current.check.members:
            return
        known, own = current.reports.get(raft.server_id), self._report
        if own is not None and not own.problem and 0 < self._state.unequal_index <= own.index:
            # An entry after the check has shown that this code wasn't the active one.
            own = None
        # After a restore, ask for a new check. The restored state was never compared, whatever this server has reported
        # before.
        if own is None and (known is None or self._reported != (current.at.index, self._state.origin)):
            own = self._new_report(current.at.index, problem="it has missed that entry", asks_again=True)
        if own is None or (known is not None and known.says_same(own) and not own.asks_again):
            return
        if raft.server_id in raft.membership.members and self._may_propose(raft):
            self._propose_quietly(own)

    def _may_propose(self, raft: Raft) -> bool:
        is_free = not self._is_proposing and self._clock.seconds() >= self._propose_at
        return is_free and _is_up_to_date(raft)

    def _propose_quietly(self, entry: Entry) -> None:
        """Propose an entry in the background, ignoring errors. If it is lost, a later tick proposes it again."""

        def ended(outcome: object) -> None:
            self._is_proposing = False
            if isinstance(entry, Report) and not isinstance(outcome, Failure):
                self._reported = entry.index, entry.origin
            self._propose_at = self._clock.seconds() + (RETRY_S if isinstance(outcome, Failure) else 0.0)

        self._is_proposing = True
        self._propose(encode(entry), forward=isinstance(entry, Report)).addBoth(ended)

    def _is_check_due(self, leader: Leader, findings: Findings | None, now: float) -> bool:
        raft = leader.raft
        pause_s: float | None = max(HURRIED_S, 2 * _cost_s(findings))
        if now >= self._hurried_until:
            if self.digester.machine is None or self._stale_since is None or now < self._stale_since + DELAY_S:
                return False
            pause_s = self._pause_s(findings)
        # With active code, check even a cluster of one server. Its digests confirm its replay if it restarts with
        # changed code after a crash.
        if self._server.holds_commands or (self._table.code is None and self._why_no_checks(raft, findings)):
            return False
        if pause_s is None or now < self._checked_at + pause_s or not self._may_propose(raft):
            return False
        # Only the last check takes reports. Without this wait, a slow server would never be compared.
        return findings is None or not self._awaited(raft, findings)

    def _pause_s(self, findings: Findings | None) -> float | None:
        """
        Return the seconds between two comparisons of the replicas, so that hashing takes at most `check_percent` of the
        slowest server's time. None: periodic comparisons are off.
        """
        percent = self._server.settings.check_percent
        return max(_cost_s(findings), self.timed.disk_s) * 100 / percent if percent else None

    def _awaited(self, raft: Raft, findings: Findings) -> list[str]:
        """Return the running members that have yet to report the hash of their state for the last comparison."""
        if self._digesting is None and self._clock.seconds() >= self._checked_at + PATIENCE_S + 2 * _cost_s(findings):
            return []
        down = getattr(raft.role, "silent_voters", ())
        if isinstance(raft.role, Leader):
            down = [server_id for server_id in raft.role.progress if self._server.is_down(raft.role, server_id)]
        up = {*raft.membership.members} - {*down, *_rebuilds(findings)}
        return [server_id for server_id in findings.current.missing if server_id in up]

    def _why_no_checks(self, raft: Raft, findings: Findings | None) -> str:
        """Return why the replicas can't be compared, as a text for operators; empty if they can."""
        if not raft.membership.members:
            return "this server belongs to no cluster yet"
        if len(raft.membership.members) < 2 and not (findings is not None and findings.alarms):
            return "the cluster has only one member"
        upgrades = self._upgrades
        if not upgrades.all_know(Level.V0_3) and (behind := upgrades.behind(Level.V0_3)):
            return f"{', '.join(behind)} must run txraft {Level.V0_3.release} or later first"
        return ""

    def _check_entry(self, raft: Raft) -> Check:
        return Check(self._server.identity.cluster_id, tuple(raft.membership.halves), _members(raft))

    def _advance_rebuilds(self, raft: Raft, findings: Findings, leader: Leader | None) -> None:
        if (index := self.rebuild_index) and _is_up_to_date(raft):
            self._rebuilder.advance(raft, index, lambda: True)
        # Only a leader whose state is known to be right may send it. Any other could spread a wrong state.
        is_source = (raft.server_id in findings.sources or not findings.has_difference) and not self.is_quarantined
        self._sender.advance(leader if is_source else None, {**self._shared, **_rebuilds(findings)})

    def _log_alarms(self, raft: Raft) -> None:
        findings = self._findings
        assert findings is not None
        # While reports are on their way, a majority may still come about.
        if not (findings.alarms or findings.outliers(findings.current.check.members) or self._logged) or self._awaited(
            raft, findings
        ):
            return
        sentences = alarm_of(self.status())
        if sentences == self._logged or not _is_up_to_date(raft):
            return
        for sentence in sentences:
            if sentence not in self._logged:
                _log.error("{sentence}", sentence=sentence)
        if not sentences:
            _log.info("no difference between the replicas is known any more")
        self._logged = sentences

    # -- deployments

    def check_replay(self, raft: Raft) -> None:
        """At startup, find this server's last state hash in the log, to verify that the replay reproduces it."""
        own = last_own_digest(raft, raft.applied_index + 1, raft.log.last_index)
        self._state.unchecked_index = own.index if own is not None else 0
        self._earlier = [own] if own is not None else []
        self.timed.start(raft)

    def keep_state(self, raft: Raft) -> None:
        """
        Accept this server's state although nothing has verified it, and have it compared with the other replicas again.
        """
        self._state.confirm(raft.applied_index)
        self.restored()

    def share(self, wanted: Mapping[str, int]) -> None:
        """
        As the leader, send snapshots to followers whose state may be wrong after a change of their code.

        `wanted` has, by server id, the index of an entry that the snapshot must include.
        """
        if wanted.keys() - self._shared.keys():
            self._due_at = 0.0
        self._shared = wanted

    def restore_confirmed(self, raft: Raft) -> None:
        """
        Replace this server's possibly wrong state by the newest snapshot, from the leader or a replay with old code.
        """
        if not self.rebuild_index:
            self._rebuilder.advance(raft, self._state.unconfirmed_index, lambda: bool(self._state.unconfirmed))

    def hurry(self) -> None:
        """As the leader, compare the replicas soon despite the CPU cost, since a follower needs its state verified."""
        self._hurried_until = self._clock.seconds() + POLL_S

    def check_at_once(self, raft: Raft) -> bool:
        """As the leader, put a hash of the state into the log for peers to compare. Repeat until it returns True."""
        findings, self._due_at = self._findings, 0.0
        if self._is_proposing:
            return False
        if self._has_checked_at_once and findings is not None and findings.current.at.index > self._state.changed_index:
            return raft.server_id in findings.current.reports
        self._has_checked_at_once = True
        self._propose_quietly(self._check_entry(raft))
        return False

    def send_state(self, raft: Raft, server_ids: Collection[str]) -> None:
        """
        As the leader, send a snapshot to followers on txraft 0.4, whose state may be wrong after a code change.

        Such a follower accepts the snapshot only after a `Rebuild` entry has ordered that, so this appends the entry.
        """
        findings = self._findings
        if findings is None:
            self.hurry()
        elif not self.is_quarantined and self._may_propose(raft):
            needy = {*server_ids} - _rebuilds(findings).keys()
            if servers := {server_id: each for server_id, each in _members(raft).items() if server_id in needy}:
                self._propose_quietly(Rebuild(servers))

    # -- operators

    def check(self) -> Deferred[ComparisonStatus]:
        """
        Compare the replicas now, whatever that costs. Fires with the result when the running members have reported.

        Fails with `CheckRefused` if they can't be compared, `NotLeader` on a follower, or any error of a proposal.
        """
        try:
            raft = self._server.leadership().raft
        except Refusal as refusal:
            return fail(refusal)
        if why := self._why_no_checks(raft, self._findings) or (
            _UNCONFIRMED_LEADER if self._state.unconfirmed_index else ""
        ):
            return fail(CheckRefused(f"the replicas can't be compared: {why}"))
        return self._propose(encode(self._check_entry(raft)), forward=False).addCallback(self._wait)

    def _wait(self, _: int) -> Deferred[ComparisonStatus]:
        self._waiters.append(Deferred())
        return self._waiters[-1]

    def rebuild(self, server_id: str, keep: bool = False, force: bool = False) -> Deferred[int]:
        """
        Order that a diverged server's state be replaced by the majority's. Fires with the log index of the order.

        Fails with `CheckRefused` if that isn't possible, `NotLeader` on a follower, or any error of a proposal.

        :param keep: do the reverse: keep the state of `server_id`, and copy it to all other members.
        :param force: allow `keep` even if a majority agrees on another state.
        """
        try:
            entry = self._rebuild_entry(self._server.leadership().raft, server_id, keep, force)
        except Refusal as refusal:
            return fail(refusal)
        return self._propose(encode(entry), forward=False)

    def _rebuild_entry(self, raft: Raft, server_id: str, keep: bool, force: bool) -> Rebuild:
        members, findings = _members(raft), self._findings
        if server_id not in members:
            raise CheckRefused(f"{server_id} is not a member of this cluster; the members are {', '.join(members)}")
        if self._state.unconfirmed_index:
            raise CheckRefused(_UNCONFIRMED_LEADER)
        if findings is not None and server_id in findings.changed:
            if keep:
                raise CheckRefused(f"changed code has made the state of {server_id}; `raftctl health` says what to do")
            return Rebuild({server_id: members[server_id]})
        alarms = findings.alarms_of(members) if findings is not None else {}
        if findings is not None and self.digester.machine is None:
            if not keep and server_id not in findings.outliers(members):
                raise CheckRefused(
                    "without digests, you must choose the state to keep: `raftctl rebuild --keep SERVER`"
                )
            if self.is_rolling(raft):
                raise CheckRefused("a deployment or a rebuild is under way; finish that first")
            if not keep:
                return Rebuild({server_id: members[server_id]})
        elif findings is None or not alarms:
            raise CheckRefused("no state is known to differ, so nothing needs a rebuild. `raftctl check` compares now")
        quarantined = [each for each, alarm in alarms.items() if alarm.is_quarantined]
        if not keep:
            if server_id not in alarms:
                raise CheckRefused(f"the state of {server_id} isn't known to differ; that of {', '.join(alarms)} is")
            if server_id not in quarantined:
                raise CheckRefused(
                    f"no majority has outvoted {server_id}; choose the state to keep: `raftctl rebuild --keep SERVER`"
                )
            return Rebuild({server_id: members[server_id]})
        if not raft.membership.is_voter(server_id):
            raise CheckRefused(f"{server_id} has to lead to send its state, and is no voter; make it one first")
        if server_id in quarantined and not force:
            raise CheckRefused(
                f"{server_id} is quarantined, because another state was chosen. To give up that state, add --force"
            )
        if server_id != raft.server_id and self._server.is_down(raft.leader(), server_id):
            raise CheckRefused(f"{server_id} is down, and no other server would serve until it is back; start it first")
        return Rebuild({other: directory for other, directory in members.items() if other != server_id}, server_id)

    def status(self) -> ComparisonStatus:
        """Return whether the replicas' states were found equal, and which differ. Also works on a stopped server."""
        raft, findings, status = self._server.raft, self._findings, self._last_result()
        return status if raft is None or findings is None else with_outliers(status, findings, _members(raft))

    def _last_result(self) -> ComparisonStatus:
        raft, findings = self._server.raft, self._findings
        if raft is None:
            return ComparisonStatus(why_unchecked="this server is not running")
        why, pause_s = self._why_no_checks(raft, findings), self._pause_s(findings)
        only_asked = (
            _ONLY_ASKED if self.digester.machine is None and not (self.timed.is_on and pause_s is not None) else ""
        )
        if findings is None:
            why = only_asked or why or ("check_percent is 0" if pause_s is None else "no check has been made yet")
            return ComparisonStatus(unchecked=tuple(raft.membership.members), why_unchecked=why)
        stale_s = self._clock.seconds() - self._stale_since if self._stale_since is not None else 0.0
        if not why and stale_s > (0.0 if pause_s is None else DELAY_S + pause_s + PATIENCE_S):
            why = only_asked or "the state has changed since the last check"
        is_pending = bool(self._awaited(raft, findings))
        return describe_findings(findings, _members(raft), raft.time_ms, is_pending, why)

    def reasons(self) -> Iterator[Reason]:
        """Yield a message for operators if a disk error delays a rebuild, or if snapshots can't be compared."""
        raft, findings = self._server.raft, self._findings
        if raft is not None and findings is not None and self.timed.is_on:
            yield from self.timed.reasons(findings, bool(self._awaited(raft, findings)))
        if self.rebuild_index and self._rebuilder.problem:
            yield Reason(reason_codes.DIVERGED, f"The rebuild of this server has to wait: {self._rebuilder.problem}.")


def _members(raft: Raft) -> dict[str, int]:
    """Return the id of each member's data directory, by server id. A member with a wiped disk has a new one."""
    membership = raft.membership
    return {server_id: membership.incarnation(server_id) for server_id in sorted(membership.members)}


def _rebuilds(findings: Findings) -> dict[str, int]:
    """Return the servers whose state is being replaced by a snapshot, each with the log index of that order."""
    return {server_id: alarm.rebuild_index for server_id, alarm in findings.alarms.items() if alarm.rebuild_index}


def _cost_s(findings: Findings | None) -> float:
    """Return the longest time, in seconds, that any server took to hash its state in the last two comparisons."""
    rounds = (findings.current, findings.previous) if findings is not None else ()
    return max((report.cost_ms for each in rounds if each for report in each.reports.values()), default=0) / 1000


def _is_up_to_date(raft: Raft) -> bool:
    """Return whether this server has caught up with a leader, and so knows the latest comparison of the replicas."""
    return raft.log.term(raft.applied_index) == raft.term and raft.leader_id is not None and not any(unapplied(raft))
