"""
Keeps clients away from a server whose state has diverged, until a rebuild has replaced that state.

The replicated comparison table lists the quarantined servers. Such a server refuses its clients and transfers
leadership, but still votes and stores entries. `rebuilding` implements the steps of a rebuild.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from twisted.internet.defer import Deferred, succeed

from txraft import reason_codes
from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.deploy.replicas.confirmation import is_up_to_date, unapplied
from txraft.deploy.replicas.rebuilding import Rebuilder, RebuildSender
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import Quarantined
from txraft.node.local_server import LocalServer, Restriction
from txraft.node.reason import Reason
from txraft.seams import Snapshot
from txraft.sessions.comparisons import Alarm, Findings, Point, Rebuild

_UNCHECKED = (
    "The state of {0} was rebuilt, but may still differ: a rebuild calls `restore`, which may keep old data. Restart "
    "{0} first, before you stop another server, since a deployment could spread its state. This warning also ends when "
    "a check finds no difference; `raftctl check` compares now."
)
_RETURNED = (
    "The state of {0} differed from the others' when that server was removed, so {0} gives clients no results "
    "until a check finds its state equal. Run `raftctl check`."
)


class Quarantine:
    """
    Keeps clients away from this server if its state has diverged, and replaces that state by the leader's snapshot (a
    *rebuild*). On the leader, it sends such snapshots.

    :ivar shared: the followers that need this leader's snapshot after a change of their code. See `Replicas.share`.
    """

    def __init__(self, server: LocalServer, state: TrackedState, rebuilder: Rebuilder, sender: RebuildSender) -> None:
        self.shared: Mapping[str, int] = {}
        self._server = server
        self._state = state
        self._verification = state.verification
        self._table = state.sessions.comparisons
        # The restriction has no health reason, because each server already reports all differences from the comparison
        # table.
        self._restriction = Restriction(self.refusal, "the state of this server differs from the others'", reason=None)
        self._differing_origin: int | None = None
        """The `State.origin` of this server's state if it was known to differ at the last `update`; else None."""
        self._is_held = False
        """Whether this server is quarantined because of an alarm that its removal has deleted from the table."""
        self.rebuilder = rebuilder
        self.sender = sender

    @property
    def _findings(self) -> Findings | None:
        return self._table.of(self._server.identity.cluster_id)

    @property
    def _own_alarm(self) -> Alarm | None:
        findings = self._findings
        identity = self._server.identity
        alarm = findings.alarms.get(identity.server_id) if findings is not None else None
        return alarm if alarm is not None and alarm.is_about(identity.incarnation) else None

    @property
    def rebuild_index(self) -> int:
        """
        The entry that a snapshot must include to replace this server's diverged state; 0 if no rebuild is pending.
        """
        alarm = self._own_alarm if self._server.is_quarantined else None
        return alarm.rebuild_index if alarm is not None and alarm.rebuild_index > self._state.origin else 0

    def update(self, raft: Raft) -> None:
        """
        Begin or stop refusing clients, depending on whether the comparisons in the log say that this server has
        diverged.
        """
        alarm = self._own_alarm
        is_outvoted = alarm is not None and alarm.is_quarantined
        self._is_held = self._differing_origin == self._state.origin and not is_outvoted and not self._is_cleared(raft)
        # An alarm without parts only orders a rebuild. It shows no difference, and without digests no check refutes it.
        differs = self._is_held or (alarm is not None and bool(alarm.parts))
        self._differing_origin = self._state.origin if differs else None
        self._server.is_quarantined = is_outvoted or self._is_held
        if self._server.is_quarantined:
            self._server.restrict(raft, self._restriction)
        elif self._server.restrictions:
            self._server.lift(self._restriction)
        if (findings := self._findings) is not None:
            # Record this separately, because a rebuild clears the difference in `findings`.
            has_diverged = bool(findings.diverged_in_snapshots({raft.server_id: self._server.identity.incarnation}))
            agreed_index = 0 if self.rebuild_index else findings.agreed.get(raft.server_id, Point()).index
            self._verification.snapshots_compared(has_diverged, agreed_index)

    def _is_cleared(self, raft: Raft) -> bool:
        """
        Return whether a state that was known to differ may be served, given that the table doesn't quarantine it.

        The table forgets the alarm of a removed server, which may be added again with the same wrong state. That
        server must first agree with a majority, be chosen by the operator, or receive a snapshot. A quarantined server
        takes no snapshot, so its replay reaches the same conclusion after a restart.
        """
        findings, own_id = self._findings, raft.server_id
        # The only member can't be compared.
        if findings is None or {*raft.membership.members} == {own_id}:
            return True
        was_removed = self._is_held or own_id not in findings.current.check.members
        # A check of running checksums can miss a damaged row. It updates `agreed`, but only a scan updates `sources`.
        has_agreed = own_id in findings.agreed and own_id in findings.sources
        return not was_removed or has_agreed or findings.sources == [own_id]

    def refusal(self, raft: Raft) -> Quarantined:
        """
        Return the error for clients of a quarantined server. It redirects them to the leader, unless that is
        quarantined too.
        """
        findings = self._findings
        leader = self._server.not_leader(raft)
        leader_id = leader.leader_id or ""
        if leader_id == raft.server_id or (findings is not None and findings.is_quarantined(leader_id)):
            return Quarantined(None)
        return Quarantined(leader.leader_id, leader.client_address, leader.admin_address)

    # -- replacing this server's state

    def wants(self, offer: Snapshot) -> bool:
        """
        Return whether to accept the leader's snapshot in order to replace a wrong state, even though no entries are
        missing.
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
        # Don't save a state that is merely unconfirmed, since no client has seen it.
        is_merely_unconfirmed = not (self._verification.is_confirmed or (alarm and alarm.parts))
        if (alarm is None and not indexes) or is_merely_unconfirmed:
            return succeed(None)
        return self.rebuilder.save(offer, max(indexes, default=self.rebuild_index))

    def restore_confirmed(self, raft: Raft) -> None:
        """
        Replace this server's unconfirmed state with the newest snapshot, which came from the leader or from a replay
        with the old code.
        """
        if not self.rebuild_index:
            self.rebuilder.advance(
                raft, self._state.provenance.unconfirmed_index, lambda: not self._verification.is_confirmed
            )

    def reasons(self) -> Iterator[Reason]:
        """
        Yield a message for operators if this server's quarantine has no alarm to explain it, or if its rebuild is
        delayed by a disk error or may have failed.
        """
        raft = self._server.raft
        if self._is_held and raft is not None and raft.server_id in raft.membership.members:
            yield Reason(reason_codes.DIVERGED, _RETURNED.format(raft.server_id), raft.server_id, is_out=True)
        if self.rebuild_index and self.rebuilder.problem:
            yield Reason(reason_codes.DIVERGED, f"The rebuild of this server has to wait: {self.rebuilder.problem}.")
        # Don't warn on a standby. It has already been restarted, and won't be the last old server, whose state is
        # copied to all others.
        if self._verification.has_unchecked_rebuild and not self._state.has_inactive_code:
            server_id = self._server.identity.server_id
            yield Reason(reason_codes.DIVERGED, _UNCHECKED.format(server_id), server_id)

    # -- each poll

    def advance(self, raft: Raft, findings: Findings | None, leader: Leader | None) -> None:
        """Continue to replace this server's diverged state. As the leader, send snapshots to servers that need one."""
        if findings is None:
            self.sender.advance(leader, self.shared)
            return
        if (index := self.rebuild_index) and is_up_to_date(raft):
            self.rebuilder.advance(raft, index, lambda: True)
        # Only a leader whose state is known to be correct may send it. Any other leader could spread a wrong state.
        is_right = raft.server_id in findings.sources or not findings.has_difference
        is_source = is_right and self._server.may_share_state
        self.sender.advance(leader if is_source else None, {**self.shared, **rebuilds_in(findings)})

    def stop(self) -> None:
        """Kill the child process that is saving the old state, and cancel all snapshot transfers."""
        self.rebuilder.stop()
        self.sender.advance(None, {})


def directories_of(raft: Raft) -> dict[str, int]:
    """Map each member's server id to the id of its data directory, which changes if the member's disk is wiped."""
    membership = raft.membership
    return {server_id: membership.incarnation(server_id) for server_id in sorted(membership.members)}


def rebuilds_in(findings: Findings) -> dict[str, int]:
    """Map each server whose state is being rebuilt to the index of the `Rebuild` entry that ordered the rebuild."""
    return {server_id: alarm.rebuild_index for server_id, alarm in findings.alarms.items() if alarm.rebuild_index}
