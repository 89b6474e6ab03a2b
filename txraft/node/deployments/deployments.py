"""Runs a deployment on one server: gathers the facts, and does what `txraft.node.deployments.rules` decides."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from msgspec import UNSET
from twisted.logger import Logger

from txraft import reason_codes
from txraft.core.change import Change
from txraft.core.leader import Leader
from txraft.core.levels import Level
from txraft.core.log import EntryKind
from txraft.core.raft import Raft
from txraft.errors import ChangeRefused, Quarantined, Refusal, WrongVersion
from txraft.node.deployments import rules, texts
from txraft.node.deployments.replays import Replays
from txraft.node.deployments.rules import MAY, Facts, Standing, Step
from txraft.node.deployments.standings import Standings
from txraft.node.diagnosis.status import MemberCode
from txraft.node.local_server import LocalServer, Phase
from txraft.node.reason import USUAL_WAIT_S, Reason
from txraft.node.replicas.comparison import Replicas
from txraft.node.replicas.confirmation import Confirmation, Result
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.node.state import State, Unconfirmed
from txraft.node.upgrades import Upgrades
from txraft.sessions.comparisons import Activate, encode

CALM_S = 0.1
"""While all servers serve, a server evaluates the rules at this interval, and whenever a standing arrives."""


class Deployments:
    """
    Follows the rules on one server. It does nothing for the key-value store, whose code is txraft's.

    :ivar is_busy: whether to call `note` after each run of entries.
    :ivar is_leaving: whether this server is about to stop.
    """

    _log = Logger()

    def __init__(
        self,
        server: LocalServer,
        state: State,
        replicas: Replicas,
        snapshots: SnapshotKeeper,
        upgrades: Upgrades,
        replays: Replays,
        end_reads: Callable[[Refusal], None],
    ) -> None:
        self.is_busy = self.is_leaving = False
        self._server, self._clock, self._state, self._end_reads = server, server.clock, state, end_reads
        self._replicas, self._snapshots, self._upgrades, self._replays = replicas, snapshots, upgrades, replays
        self._table, self._standings = state.sessions.comparisons, Standings(server)
        self._served_index = self._accepted_index = self._wanted_index = 0
        self._waited_s = self._leaves_at = self._look_at = 0.0
        self._served_under: Activate | None = None
        self._is_new = False
        """Whether this server has started empty, and has yet to get the cluster's state."""
        self._appended: tuple[Leader | None, int] = None, 0
        """The leadership that has last appended an entry for a switch, and the index of that entry."""
        self._is_handing_over = self._was_compared = self._needs_snapshot = False
        self._changed_past, self._warned = "", set[str]()
        self._announced: Activate | None = None
        self._told: tuple[str, float, bool] = "", 0.0, False
        """The code of the last reason for not serving, the time when it began, and whether it was logged."""

    @property
    def is_enabled(self) -> bool:
        """Whether the rules apply. A machine needs digests for them."""
        return self._table.code is not None or not (self._state.code is None or self._replicas.digester.machine is None)

    @property
    def is_proven(self) -> bool:
        """Whether this server is on standby, and a rollout may go on: it can take over, and another server serves."""
        raft = self._server.raft
        if raft is None or not self._state.has_inactive_code:
            return False
        # If this server's state differs, it needs the leader's snapshot. For a large state, the transfer may take
        # longer than the leader's stop. So require a kept copy of the active code, which can replay the log instead.
        can_take_over = self._replays.why_no_copy == "" if self._differs else self._was_compared
        return can_take_over and any(each.serves for each in self._standings.others(raft).values())

    @property
    def holds_state(self) -> bool:
        """Whether to pause applying: this server is stopping, and the next entry could make its state unconfirmed."""
        return self.is_leaving and self._state.has_inactive_code and not self._state.unconfirmed

    @property
    def served_index(self) -> int:
        """See `Standing`. After a crash, it is the end of the log."""
        raft = self._server.raft
        is_serving = raft is not None and raft.is_restored and self._state.is_trusted
        applied_index = raft.applied_index if raft is not None and is_serving else 0
        # The snapshot of a clean stop may have entries that no client has seen. They count as served, since other
        # servers may get that snapshot.
        return max(self._served_index, applied_index, self._snapshots.newest_index)

    def start(self, raft: Raft, served_index: int | None) -> None:
        """:param served_index: see `Recovered`."""
        self._served_index = raft.log.last_index if served_index is None else served_index
        self._accepted_index = raft.log.last_index if self._server.settings.accept_changed_code else 0
        self._is_new = raft.log.last_index == 0
        self._upgrades.start(raft)
        if self.is_enabled:
            self._replicas.check_replay(raft)
        self.note(raft)

    # -- the facts

    def receive(self, sender: str, payload: bytes) -> bool:
        """See `Standings.receive`."""
        if is_standing := self._standings.receive(sender, payload):
            self._look_at = 0.0
        return is_standing

    def _facts(self, raft: Raft) -> Facts:
        server, state, role = self._server, self._state, raft.role
        others, members, level = self._standings.others(raft), raft.membership.members, 0
        if isinstance(role, Leader):
            up = [each for each in role.progress if each in members and not server.is_down(role, each)]
            level = next(filter(self._upgrades.all_know, (Level.V0_5, Level.V0_4)), 0)
        else:
            up = [raft.leader_id] if raft.leader_id else []
        return Facts(
            server_id=raft.server_id,
            membership=raft.membership,
            membership_index=raft.memberships.index_at(raft.log.last_index),
            last_index=raft.log.last_index,
            leader_id=raft.leader_id,
            is_current=_is_current(raft),
            others=others,
            unheard=tuple(each for each in up if each not in others),
            active=self._table.code,
            level=level,
            fingerprint=state.fingerprint,
            libraries=state.libraries,
            has_inactive_code=state.has_inactive_code,
            unconfirmed=state.unconfirmed,
            unconfirmed_index=state.unconfirmed_index,
            awaits_versions=state.awaits_versions,
            has_new_versions=state.has_new_versions,
            served_index=self.served_index,
            replay=self._replays.progress,
            has_migrated=self._has_migrated,
            is_quarantined=server.is_quarantined,
            is_paused=self._replicas.holds_state,
            is_leaving=self.is_leaving,
            is_handing_over=self._is_handing_over,
            may_accept=self._is_accepted and max(1, state.changed_index) <= self._accepted_index,
            has_waited=self._waited_s >= rules.LIBRARY_WAIT_S,
        )

    @property
    def _is_accepted(self) -> bool:
        return self._server.settings.accept_changed_code == self._state.fingerprint

    @property
    def _has_migrated(self) -> bool:
        """See `Facts`. This server has served under the active code, and has other code now."""
        has_inactive_code = self._state.has_inactive_code and not self._state.unconfirmed
        return has_inactive_code and self._served_under is not None and self._served_under is self._table.code

    @property
    def _differs(self) -> bool:
        """See `Standing`. A new member's difference doesn't count: it may come from calls before the deployment."""
        state = self._state
        is_differing = bool(state.unconfirmed) and self._replicas.confirmation.result is Result.DIFFERS
        return is_differing and state.has_inactive_code and not self._takes_snapshot

    @property
    def _takes_snapshot(self) -> bool:
        """Whether this server asks for the leader's snapshot as soon as its state differs."""
        return self._is_new or self._is_accepted

    def witnesses(self, raft: Raft) -> list[str]:
        """Return the other members that are up, and have a confirmed state."""
        return [server_id for server_id, each in self._standings.others(raft).items() if each.is_confirmed]

    def _standing(self, raft: Raft, facts: Facts) -> Standing:
        last, active = self._replicas.confirmation.result, facts.active
        needs_snapshot = self._snapshots.is_due or (last is Result.DIFFERS and self._takes_snapshot)
        wish = "" if self._replicas.rebuild_index else rules.wish_of(facts, last, self._was_compared, needs_snapshot)
        is_confirmed = not (facts.unconfirmed or facts.is_quarantined)
        serves = is_confirmed and not facts.has_inactive_code
        has_copy = self._replays.why_no_copy == "" and not (active and self._replays.lacks_libraries_of(active))
        return Standing(
            fingerprint=facts.fingerprint,
            serves=serves,
            is_confirmed=is_confirmed,
            is_leaving=self.is_leaving,
            served_index=0 if serves else facts.served_index,
            wants=wish,
            # A leader of release 0.4 sends no snapshot to a server that says `differs`.
            differs=self._differs and not wish,
            libraries=facts.libraries,
            wanted_index=self._wanted_index,
            has_copy=has_copy,
            may_replay=rules.may_replay(facts),
            lacks_room=not raft.has_room,
        )

    # -- what this server may do

    def note(self, raft: Raft) -> None:
        """
        Apply the rules again, so that a server that may no longer serve stops before it answers a client.

        Call this after a change of the role, and after each run of entries while `is_busy`.
        """
        if self.is_enabled:
            self._look_at = 0.0
            self._follow(raft, self._facts(raft))

    def _follow(self, raft: Raft, facts: Facts) -> None:
        server, state, leader = self._server, self._state, raft.role if isinstance(raft.role, Leader) else None
        if not state.unconfirmed:
            self._replays.forget()
        if state.is_trusted:
            self._served_index, self._served_under = facts.served_index, self._table.code
        if leader is not None and not self._awaits_own_entry(raft):
            self._take(rules.next_step(facts), leader, facts)
        may, held, was_on_standby = MAY[rules.stage_of(facts)], server.holds_commands, server.is_on_standby
        server.holds_commands = not (may.append and leader is not None and facts.is_current)
        server.hold_time(raft, self, server.holds_commands or not may.count_time)
        server.is_on_standby, server.is_unconfirmed = not may.serve, not may.lead
        self.is_busy = server.is_on_standby or (server.holds_commands and leader is not None)
        self._needs_snapshot |= state.has_inactive_code or state.unconfirmed > Unconfirmed.DIGEST
        if server.is_on_standby and not was_on_standby:
            self._end_reads(self.refusal(raft))
        if held and not server.holds_commands:
            server.arm_flush()

    def is_starting(self, raft: Raft) -> bool:
        """Return whether no leader can take commands yet, as far as this server knows."""
        leader = self._standings.others(raft).get(raft.leader_id or "")
        if raft.leader_id == raft.server_id:
            return self._server.holds_commands
        return raft.leader_id is None or (leader is not None and not leader.serves)

    def refusal(self, raft: Raft) -> Quarantined:
        """Return what a server on standby tells its clients. It names the leader unless that one is on standby, too."""
        leader, why = self._server.not_leader(raft), "this server is on standby during a deployment"
        standing = self._standings.others(raft).get(leader.leader_id or "")
        if leader.leader_id != raft.server_id and (standing is None or standing.serves):
            return Quarantined(leader.leader_id, leader.client_address, leader.admin_address, why)
        return Quarantined(None, why=texts.FOR_CLIENTS.get(self._told[0], why))

    # -- the leader

    def _awaits_own_entry(self, raft: Raft) -> bool:
        return self._appended[0] is raft.role and raft.applied_index < self._appended[1]

    def _take(self, step: Step, leader: Leader, facts: Facts) -> None:
        next_index = leader.raft.log.last_index + 1
        if step in (Step.NOTHING, Step.SHARE_STATE) or leader.reconfiguration.transfer_to is not None:
            return
        if step is Step.GO_ON:
            has_libraries = facts.unconfirmed is not Unconfirmed.LIBRARIES
            self._warn(
                texts.other_digest(self._replicas.confirmation.parts) if has_libraries else texts.OTHER_LIBRARIES
            )
            self._replicas.keep_state()
            return
        if step is Step.ADD_VERSIONS:
            self._upgrades.append_versions(leader)
        elif step is Step.CLAIM:
            self._activate(leader, facts, facts.unconfirmed_index)
        else:
            self._activate(leader, facts, 1 if facts.active is None else next_index)
        self._appended = leader, leader.raft.log.last_index
        self._server.arm_flush()

    def _activate(self, leader: Leader, facts: Facts, first_index: int) -> None:
        state = self._state
        entry = Activate(
            state.fingerprint,
            state.code.modules if state.code else {},
            first_index,
            dict(state.extras.class_versions) if facts.level >= Level.V0_5 else UNSET,
            facts.libraries if rules.records_libraries(facts) else UNSET,
        )
        leader.append_unreserved(EntryKind.CHECK, encode(entry))
        if state.lacks_versions_of(entry):
            self._upgrades.append_versions(leader)

    def serving(self) -> Collection[str] | None:
        """Return the first choice of leaders: the servers that serve. See `Succession.preferred`."""
        raft = self._server.raft
        if raft is None or self._table.code is None or self._awaits_own_entry(raft):
            return None
        own = [raft.server_id] if self._state.is_trusted or self._has_migrated else []
        return own + rules.serving(self._standings.others(raft).items())

    def confirmed(self) -> Collection[str] | None:
        """Return the servers that should lead if none of `serving` can."""
        raft = self._server.raft
        if raft is None or self._table.code is None:
            return None
        return self.witnesses(raft) + ([] if self._state.unconfirmed else [raft.server_id])

    def with_majority(self) -> Collection[str] | None:
        """Return the servers whose code may become active. Among those of `confirmed`, they should lead."""
        raft = self._server.raft
        return None if raft is None or not self._state.has_inactive_code else rules.majority(self._facts(raft))

    def require_successor(self, raft: Raft, change: Change) -> None:
        """:raises ChangeRefused: the change would take out the last voters with the active code."""
        facts = self._facts(raft)
        serving = [raft.server_id] * self._state.is_trusted + rules.serving(facts.voters.items())
        is_deploying = not all(rules.is_alike(facts, each) for each in facts.voters.values())
        if facts.active and is_deploying and serving and {*serving} <= {*change.removed, *change.learners}:
            raise ChangeRefused(texts.last_with_active_code(serving))

    def hand_over(self) -> bool:
        """
        Prepare a stop. Call this again and again, until it returns True.

        The last server with the active code stops taking commands, and lets another server confirm its state.
        """
        raft, now = self._server.live, self._clock.seconds()
        if not self.is_leaving:
            self.is_leaving, self._leaves_at = True, now + 2 * self._server.settings.heartbeat_rate / 1000
        if raft is None or self._table.code is None:
            return True
        facts = self._facts(raft)
        self._standings.tell(raft, self._standing(raft, facts))
        voters = facts.staying
        if all(rules.is_alike(facts, each) for each in voters.values()) or not self._state.is_trusted:
            return True
        if not isinstance(leader := raft.role, Leader) or rules.is_served(facts):
            # Wait a moment. Another server with the active code may be about to stop, too, and then one of the two must
            # let the others confirm their states.
            return now >= self._leaves_at
        if not self._is_handing_over:
            self._log.info("this is the last server with the active code; it lets the others confirm their states")
            self._is_handing_over = True
            self.note(raft)
        if not self._replicas.check_at_once(raft):
            return False
        if all(each.differs and each.libraries is None for each in voters.values()):
            # A server of release 0.4 whose state differs accepts no snapshot, so waiting can't help.
            self._log.warn(texts.LAST_CONFIRMED_STATE)
            return True
        return any(each.is_confirmed and server_id in leader.successors() for server_id, each in voters.items())

    # -- each tick

    def tick(self, raft: Raft) -> None:
        """Call this after each tick."""
        if not self.is_enabled or self._clock.seconds() < self._look_at:
            return
        state, active = self._state, self._table.code
        self._note_comparison()
        self._replays.tick(raft, _is_current(raft) and not self._server.is_replaying)
        if state.is_confirmed_by(self._snapshots.newest_index):
            self._replicas.restore_confirmed(raft)
        facts = self._facts(raft)
        self._follow(raft, facts)
        if facts.is_current and (state.is_trusted or rules.is_served(facts)):
            # New commands may come now. `accept_changed_code` was only meant for the entries before the start.
            self._waited_s, self._accepted_index = 0.0, 0
            # Forget why the last child failed. The cause may be gone when a child is needed again.
            self._replays.problem = ""
        elif facts.is_current:
            # Count the wait only with a current leader. A server that is paused or cut off can't tell whether another
            # one serves.
            self._waited_s += self._server.settings.tick_s
        if rules.is_replay_due(facts):
            self._replays.begin(raft)
        self._exchange(raft, facts)
        if active is not None:
            self._upgrades.found(Level.V0_4 if active.versions is UNSET else Level.V0_5)
        if self._needs_snapshot and state.is_trusted and not self._server.is_replaying:
            # Take a snapshot, so that a restart need not replay entries of the old code.
            self._needs_snapshot = False
            if state.changed_index:
                self._snapshots.take().addErrback(lambda _: None)
        self._announce(raft, facts)
        if active and facts.is_current and state.is_trusted and all(each.serves for each in facts.others.values()):
            self._look_at = self._clock.seconds() + CALM_S

    def _note_comparison(self) -> None:
        """Note whether a check has compared this standby since it caught up. Checks in the replayed log don't count."""
        state, last = self._state, self._replicas.confirmation
        if not state.unconfirmed and last.result is Result.DIFFERS:
            self._replicas.confirmation = last = Confirmation()
        self._is_new &= not self._was_compared
        if last.result is Result.DIFFERS:
            self._was_compared = False
        elif state.has_inactive_code and not self._server.is_replaying:
            is_live = last.is_live and last.result in (Result.EQUAL, Result.INCOMPARABLE)
            self._was_compared |= is_live or not state.unconfirmed

    def _exchange(self, raft: Raft, facts: Facts) -> None:
        """Say what this server needs. As a confirmed leader, give the others what they need."""
        state, standing = self._state, self._standing(raft, facts)
        self._standings.tell(raft, standing)
        is_stuck = facts.is_current and facts.replay is not rules.Replay.RUNNING and not rules.is_served(facts)
        if not state.unconfirmed or not (standing.wants == rules.SNAPSHOT or is_stuck):
            self._wanted_index = 0
        elif self._wanted_index <= state.origin:
            # Keep the index until a snapshot arrives. If it grew with each command, no snapshot would be new enough.
            self._wanted_index = max(state.changed_index, state.unconfirmed_index, state.origin + 1)
        is_sharing, is_serving = rules.next_step(facts) is Step.SHARE_STATE, state.is_trusted
        others = facts.others if isinstance(raft.role, Leader) and (is_sharing or is_serving) else {}
        needy = {name: each for name, each in others.items() if is_sharing or each.wants == rules.SNAPSHOT}
        # At a hand-over, the snapshot must have the last command.
        least_index = state.changed_index if self._is_handing_over else 0
        self._replicas.share(
            {name: max(each.wanted_index, least_index) for name, each in needy.items() if each.wanted_index}
        )
        if is_serving and any(each.wants == rules.CHECK for each in others.values()):
            self._replicas.hurry()
        if is_serving and (old := [name for name, each in needy.items() if each.libraries is None]):
            self._replicas.send_state(raft, old)

    # -- operators

    def codes(self, raft: Raft) -> dict[str, MemberCode]:
        """Return the code of this server, and of each other member that is up."""
        if not self.is_enabled:
            return {}
        active, standings = self._table.code, self._standings.others(raft)
        standings[raft.server_id] = self._standing(raft, self._facts(raft))
        return {
            name: MemberCode(each.fingerprint, rules.is_active(active, each) if active else None, each.differs)
            for name, each in standings.items()
        }

    def outlook(self, spare: int) -> tuple[int, list[str]]:
        """
        Return how many voters may fail during this deployment, and the voters that serve.

        :param spare: how many may fail as far as Raft is concerned.
        """
        raft = self._server.live
        if raft is None or self._table.code is None:
            return spare, []
        facts = self._facts(raft)
        up = facts.voters
        if raft.membership.is_voter(raft.server_id):
            up[raft.server_id] = self._standing(raft, facts)
        serving = rules.serving(up.items())
        if not serving or all(rules.is_active(facts.active, each) for each in up.values()):
            return spare, serving
        return rules.failures_survived(raft.membership, self._table.code, up, spare), serving

    def reasons(self) -> Iterator[Reason]:
        """See `RaftNode.checks`."""
        raft, state, active = self._server.live, self._state, self._table.code
        if self._changed_past:
            yield Reason(reason_codes.PAST_CHANGED, self._changed_past)
        if raft is None or not self.is_enabled or self._server.is_replaying or raft.leader_id is None:
            return
        if active is None:
            others = self._standings.others(raft)
            if odd := [each for each, one in others.items() if one.fingerprint != state.fingerprint]:
                yield Reason(reason_codes.CHANGED_CODE, texts.never_alike(odd), grace_s=texts.USUAL_ROLLOUT_S)
        elif reason := self._why_not_serving(self._facts(raft)):
            yield reason
        if self._early_write:
            yield Reason(reason_codes.EARLY_WRITE, self._early_write)

    @property
    def _early_write(self) -> str:
        """See `Additions`. With one switch, only a standby writes early, and no client sees that."""
        additions, active = self._state.extras.txraft_additions, self._table.code
        return "" if additions is None or (active and active.versions) else str(additions.early_write)

    def _why_not_serving(self, facts: Facts) -> Reason | None:
        if self._state.is_trusted or facts.has_migrated or facts.active is None:
            return None
        last = self._replicas.confirmation
        found = texts.Found(
            changes=texts.changes(self._state.code, facts.active),
            parts=last.parts if last.result is Result.DIFFERS else (),
            differs=self._differs,
            is_proven=self.is_proven,
            why_no_copy=self._replays.why_no_copy,
            why_no_replay=self._replays.problem,
            fatal_index=self._replays.fatal_index,
        )
        return texts.reason_of(facts, found)

    def warn_of_libraries(self) -> None:
        """Say that the past may have changed, since a child has replayed entries with other libraries than they had."""
        self._warn(texts.OTHER_LIBRARIES)

    def _warn(self, cause: str) -> None:
        self._changed_past = texts.changed_past(cause)
        self._log.error("{sentence}", sentence=self._changed_past)

    def _announce(self, raft: Raft, facts: Facts) -> None:
        """
        Log what an operator should know. Stop a one-server cluster that can't serve, since no peer can confirm it.
        """
        server, active, now = self._server, self._table.code, self._clock.seconds()
        if server.is_replaying or server.phase is not Phase.RUNNING or raft.leader_id is None:
            return
        if self._state.is_trusted and (active is not self._announced or self._told[0]):
            if active is not None and self._told[0]:
                self._log.info("this server's code {code} is active", code=active.fingerprint)
            self._announced, self._told = active, ("", now, False)
        for sentence in (self._early_write, texts.libraries_never_alike(facts)):
            if sentence and sentence not in self._warned:
                self._warned.add(sentence)
                self._log.warn("{sentence}", sentence=sentence)
        if (reason := self._why_not_serving(facts)) is None:
            return
        if reason.code == reason_codes.PAST_UNCONFIRMED and len(raft.membership.members) == 1:
            raise WrongVersion(reason.sentence[0].lower() + reason.sentence[1:].rstrip("."))
        if reason.code != self._told[0]:
            self._told = reason.code, now, False
        # Wait before logging an error. When all servers start, the one with the newest snapshot may come last.
        wait_s = USUAL_WAIT_S if reason.is_out and reason.code != reason_codes.CODE_DIFFERS else 0.0
        if not self._told[2] and now >= self._told[1] + wait_s:
            self._told = reason.code, now, True
            say = self._log.error if reason.is_out and reason.code != reason_codes.CONFIRMING else self._log.info
            say("{sentence}", sentence=reason.sentence)


def _is_current(raft: Raft) -> bool:
    """See `Facts`."""
    return raft.leader_id is not None and raft.is_restored and raft.log.term(raft.applied_index) == raft.term
