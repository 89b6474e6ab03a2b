"""
Keeps changed code from changing the past.

The log has calls, and not their effects. So an entry means what the code does that was *active* at that entry. An
`Activate` entry names that code by its fingerprint. These rules keep each acknowledged command's effect:

1. A server's state is *unconfirmed* once other code than the active one has applied an entry (`State.doubt_index`). It
   takes no snapshot then, so each snapshot has a confirmed state.
2. An equal digest confirms the state again (`txraft.node.replicas.confirmation`), if it covers the whole state
   (`txraft.typed.versions.additions`). So does the snapshot of another server.
3. Only a server with the active code and a confirmed state serves clients. The others are *on standby*: they vote and
   apply entries, and send their clients to the leader.
4. A leader with a confirmed state activates its own code if no server that serves can lead. Until then, it appends no
   commands, and its entries stop the clock, so that no timer fires.
5. The last server with the active code appends a check before it stops, so that its successor is confirmed.
6. A clean stop takes a snapshot, so an ordinary deployment replays nothing (`txraft.node.deployments.stopping`).

After a clean stop of all servers under load, the logs may end with entries that no server has applied. No client has
seen their effect, so any code may apply them. That is known once all members have said how far they have served.

Each server sends its `Standing` to the others. The log doesn't depend on these messages; only decisions of leaders do.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

import msgspec
from twisted.logger import Logger

from txraft.core.change import Change
from txraft.core.leader import Leader
from txraft.core.levels import Level
from txraft.core.log import EntryKind
from txraft.core.messages import Report
from txraft.core.raft import Raft
from txraft.errors import ChangeRefused, Quarantined, Refusal, WrongVersion
from txraft.node.deployments import texts
from txraft.node.diagnosis.reason import USUAL_WAIT_S, Reason
from txraft.node.local_server import LocalServer, Phase
from txraft.node.peer_versions import Upgrades
from txraft.node.replicas.comparison import Replicas
from txraft.node.replicas.confirmation import Confirmation, Result
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.node.state import State
from txraft.sessions.comparisons import Activate, encode

STANDING = b"\xc1"
"""How the payload of a `Report` begins if it is a `Standing`."""

REPEAT_S = 1.0
"""A server repeats its standing after this time, since a message may get lost."""

FRESH_S = 3.0
"""A standing counts for this long."""

USUAL_ROLLOUT_S = 600.0
"""A cluster that runs different code for longer than this isn't "Healthy". Not each of its servers can take over."""


class Standing(msgspec.Struct, frozen=True):
    """
    What a server tells the others about its code.

    :ivar serves: it has the active code and a confirmed state.
    :ivar is_confirmed: no entry has put its state in doubt, and it isn't quarantined.
    :ivar served_index: no client has seen the effect of a later entry on this server. 0 while it serves.
    :ivar wants: what it needs from the leader to be confirmed: "check", "snapshot", or nothing.
    :ivar differs: its changed code has given another state, and an operator has to decide.
    """

    fingerprint: str
    serves: bool
    is_confirmed: bool
    is_leaving: bool
    served_index: int
    wants: str
    differs: bool


_standings = msgspec.msgpack.Decoder(Standing)


class Deployments:
    """
    One server's part in these rules. It does nothing for the key-value store, whose code is txraft's.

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
        end_reads: Callable[[Refusal], None],
    ) -> None:
        self._end_reads = end_reads
        self.is_busy = self.is_leaving = False
        self._server, self._clock, self._state = server, server.clock, state
        self._replicas, self._snapshots, self._upgrades = replicas, snapshots, upgrades
        self._table = state.sessions.comparisons
        replicas.witnesses = self._witnesses
        self._peers: dict[str, tuple[float, Standing]] = {}
        self._sent: tuple[float, object] = 0.0, None
        self._served_index, self._leaves_at = 0, 0.0
        self._is_new = False
        """Whether this server has started empty, and has yet to get the cluster's state."""
        self._served_under: Activate | None = None
        self._settled: Leader | None = None
        """The leadership of this server that may append commands."""
        self._activating: Leader | None = None
        self._is_handing_over = self._has_agreed = self._needs_snapshot = False
        self._announced: Activate | None = None
        self._told: tuple[str, float, bool] = "", 0.0, False
        """The last reason, since when it holds, and whether the log has it."""

    @property
    def is_enabled(self) -> bool:
        """Whether these rules apply. A machine needs digests for them."""
        return self._table.code is not None or not (self._state.code is None or self._replicas.digester.machine is None)

    @property
    def is_proven(self) -> bool:
        """Whether this server is on standby, and a rollout may go on: it has agreed with a server that serves."""
        raft = self._server.raft
        if raft is None or not (self._state.is_foreign and self._has_agreed):
            return False
        return any(each.serves for each in self._others(raft).values())

    @property
    def holds_state(self) -> bool:
        """Whether to apply nothing: this server stops, and its last snapshot needs a confirmed state."""
        return self.is_leaving and self._state.is_foreign and not self._state.doubt_index

    @property
    def served_index(self) -> int:
        """See `Standing`. After a crash, it is the end of the log."""
        raft = self._server.raft
        is_serving = raft is not None and raft.is_restored and self._state.is_trusted
        return max(self._served_index, raft.applied_index if raft is not None and is_serving else 0)

    def start(self, raft: Raft, served_index: int | None) -> None:
        """:param served_index: see `Recovered`."""
        self._served_index = raft.log.last_index if served_index is None else served_index
        self._is_new = raft.log.last_index == 0
        self._upgrades.start(raft)
        self.note(raft)

    def receive(self, sender: str, payload: bytes) -> bool:
        """Take the payload of a `Report` if it is a standing, and return whether it is one."""
        if not payload.startswith(STANDING):
            return False
        try:
            self._peers[sender] = self._clock.seconds(), _standings.decode(payload[1:])
        except (ValueError, RecursionError, msgspec.DecodeError):
            self._peers.pop(sender, None)
        return True

    # -- what this server may do

    def note(self, raft: Raft) -> None:
        """Call this after a change of the role, and see `is_busy`. Call it before any result goes to a client."""
        if not self.is_enabled:
            return
        server, state = self._server, self._state
        if state.is_trusted:
            self._served_index = self.served_index
            self._served_under = self._table.code
        if isinstance(leader := raft.role, Leader) and raft.log.term(raft.applied_index) == raft.term:
            self._lead(leader)
        held, was_on_standby = server.holds_commands, server.is_on_standby
        server.holds_commands = raft.role is not self._settled
        raft.holds_time = server.holds_commands or server.may_owe_floor or self._is_handing_over
        server.is_on_standby = not state.is_trusted or self._is_handing_over
        server.is_unconfirmed = bool(state.doubt_index) and not self._may_keep_state(raft)
        self.is_busy = server.is_on_standby or (server.holds_commands and isinstance(raft.role, Leader))
        self._needs_snapshot |= not state.is_trusted
        if server.is_on_standby and not was_on_standby:
            self._end_reads(self.refusal(raft))
        if held and not server.holds_commands:
            server.arm_flush()

    def is_starting(self, raft: Raft) -> bool:
        """Return whether no leader can take commands yet, as far as this server knows."""
        leader = self._others(raft).get(raft.leader_id or "")
        if raft.leader_id == raft.server_id:
            return self._server.holds_commands
        return raft.leader_id is None or (leader is not None and not leader.serves)

    def refusal(self, raft: Raft) -> Quarantined:
        """Return what a server on standby tells its clients. It names the leader unless that one is on standby, too."""
        leader, why = self._server.not_leader(raft), "this server is on standby during a deployment"
        standing = self._others(raft).get(leader.leader_id or "")
        if leader.leader_id != raft.server_id and (standing is None or standing.serves):
            return Quarantined(leader.leader_id, leader.client_address, leader.admin_address, why)
        if self._told[0] == "past_unconfirmed":
            why = "the code has changed, and no server has a confirmed state (`raftctl health` says what to do)"
        return Quarantined(None, why=why)

    def _may_keep_state(self, raft: Raft) -> bool:
        """Return whether an unconfirmed state may become the cluster's, if no server has a confirmed one."""
        if self._is_accepted:
            return True
        others = self._others(raft)
        if len(others) < len({*raft.membership.members} - {raft.server_id}):
            return False
        # A removed server may have served until its removal.
        served = [self._served_index, raft.memberships.index_at(raft.log.last_index)]
        served += [raft.log.last_index if each.serves else each.served_index for each in others.values()]
        return self._state.doubt_index > max(served)

    @property
    def _is_accepted(self) -> bool:
        return self._server.settings.accept_changed_code == self._state.fingerprint

    def _others(self, raft: Raft) -> dict[str, Standing]:
        """Return the standings of the other members that are up."""
        oldest, members, link = self._clock.seconds() - FRESH_S, raft.membership.members, self._server.transport
        return {
            server_id: standing
            for server_id, (at, standing) in sorted(self._peers.items())
            if at > oldest and server_id in members and link.link_status(server_id) == "connected"
        }

    def _witnesses(self, raft: Raft) -> list[str]:
        """Return the other members that are up, and have a confirmed state."""
        return [server_id for server_id, each in self._others(raft).items() if each.is_confirmed]

    # -- the leader

    def _lead(self, leader: Leader) -> None:
        """Decide whether this leader may append commands. It has applied all entries of earlier leaders."""
        state = self._state
        if state.is_trusted:
            self._settled = leader
            if self._table.code is not None:
                self._activating = None
            elif self._activating is not leader and self._may_begin(leader):
                self._activate(leader, first_index=1)
        elif self._activating is not leader:
            self._settled = None
            if self._may_activate(leader):
                self._activate(leader, state.doubt_index or leader.raft.log.last_index + 1)

    def _may_begin(self, leader: Leader) -> bool:
        """Return whether the first code may become active. If each host had its own, only one could ever serve."""
        others, own = self._others(leader.raft), self._state.fingerprint
        is_alike = all(each in others and others[each].fingerprint == own for each in self._up(leader))
        return is_alike and self._upgrades.all_know(Level.V0_4)

    def _may_activate(self, leader: Leader) -> bool:
        raft, state = leader.raft, self._state
        if self.is_leaving or self._server.is_quarantined or self._replicas.holds_state:
            return False
        if self._has_migrated:
            return True
        others = self._others(raft)
        voters = [others.get(each) for each in self._up(leader) if raft.membership.is_voter(each)]
        if not state.doubt_index:
            return all(each is not None and (each.is_leaving or not each.serves) for each in voters)
        is_best = all(each is not None and (each.is_leaving or not each.is_confirmed) for each in voters)
        return is_best and self._may_keep_state(raft)

    @property
    def _has_migrated(self) -> bool:
        """Whether a migration has just replaced this server's code. It does so on all servers."""
        return not self._state.doubt_index and self._served_under is not None and self._served_under is self._table.code

    def _up(self, leader: Leader) -> list[str]:
        members = leader.raft.membership.members
        return [each for each in leader.progress if each in members and not self._server.is_down(leader, each)]

    def _activate(self, leader: Leader, first_index: int) -> None:
        if leader.reconfiguration.transfer_to is not None:
            return
        code = self._state.code
        entry = Activate(self._state.fingerprint, code.modules if code else {}, first_index)
        leader.append_unreserved(EntryKind.CHECK, encode(entry))
        self._activating = leader
        self._server.arm_flush()

    def serving(self) -> Collection[str] | None:
        """Return the servers that should lead most. See `Succession.preferred`."""
        raft = self._server.raft
        if raft is None or self._table.code is None or self._activating is raft.role:
            return None
        own = [raft.server_id] if self._state.is_trusted or self._has_migrated else []
        return own + [server_id for server_id, each in self._others(raft).items() if each.serves]

    def confirmed(self) -> Collection[str] | None:
        """Return the servers that should lead if none of `serving` can."""
        raft = self._server.raft
        if raft is None or self._table.code is None:
            return None
        return self._witnesses(raft) + ([] if self._state.doubt_index else [raft.server_id])

    def require_successor(self, raft: Raft, change: Change) -> None:
        """:raises ChangeRefused: the change would take out the last voters with the active code."""
        others = {name: each for name, each in self._others(raft).items() if raft.membership.is_voter(name)}
        serving = [raft.server_id] * self._state.is_trusted + [name for name, each in others.items() if each.serves]
        is_deploying = any(each.fingerprint != self._state.fingerprint for each in others.values())
        if self._table.code and is_deploying and serving and {*serving} <= {*change.removed, *change.learners}:
            raise ChangeRefused(texts.last_with_active_code(serving))

    def hand_over(self) -> bool:
        """
        Prepare a stop. Call this again and again, until it returns True.

        The last server with the active code stops taking commands, and lets another server confirm its state.
        """
        raft, now = self._server.live_raft(), self._clock.seconds()
        if not self.is_leaving:
            self.is_leaving, self._leaves_at = True, now + 2 * self._server.settings.heartbeat_rate / 1000
        if raft is None or self._table.code is None:
            return True
        self._tell(raft)
        voters = {
            server_id: each
            for server_id, each in self._others(raft).items()
            if raft.membership.is_voter(server_id) and not each.is_leaving
        }
        is_deploying = any(each.fingerprint != self._state.fingerprint for each in voters.values())
        if not is_deploying or not self._state.is_trusted:
            return True
        if not isinstance(leader := raft.role, Leader) or any(each.serves for each in voters.values()):
            # Another server with the active code may get its signal a moment later. One of the two is the last then.
            return now >= self._leaves_at
        if not self._is_handing_over:
            self._log.info("this is the last server with the active code; it lets the others confirm their states")
            self._is_handing_over = True
            self.note(raft)
        if not self._replicas.check_at_once(raft):
            return False
        is_ready = any(each.is_confirmed and server_id in leader.successors() for server_id, each in voters.items())
        is_alone = all(each.differs for each in voters.values())
        if is_alone:
            self._log.warn(texts.LAST_CONFIRMED_STATE)
        return is_ready or is_alone

    # -- each tick

    def tick(self, raft: Raft) -> None:
        """Call this after each tick."""
        if not self.is_enabled:
            return
        self._note_proof()
        self.note(raft)
        self._tell(raft)
        if self._table.code is not None:
            self._upgrades.found(Level.V0_4)
        if isinstance(raft.role, Leader) and self._state.is_trusted:
            self._help_others(raft)
        if self._needs_snapshot and self._state.is_trusted and not self._server.is_replaying:
            # From then on, a restart meets no entry of the old code.
            self._needs_snapshot = False
            if self._state.changed_index:
                self._snapshots.take().addErrback(lambda _: None)
        self._announce(raft)

    def _note_proof(self) -> None:
        """Note whether this server is ready for a rollout to go on. A check that it has replayed doesn't show that."""
        state, last = self._state, self._replicas.confirmation
        if not state.doubt_index and last.result is Result.DIFFERS:
            self._replicas.confirmation = last = Confirmation()
        self._is_new &= not self._has_agreed
        if last.result is Result.DIFFERS:
            self._has_agreed = False
        elif state.is_foreign and not self._server.is_replaying:
            self._has_agreed |= not state.doubt_index or (
                last.is_live and last.result in (Result.EQUAL, Result.INCOMPARABLE)
            )

    def _wants(self, raft: Raft) -> str:
        """Return what this server needs from the leader."""
        state, last = self._state, self._replicas.confirmation
        if not state.doubt_index or self._replicas.rebuild_index or self._replicas.holds_state:
            return ""
        leader = self._others(raft).get(raft.leader_id or "")
        is_urgent = not state.is_foreign or self._snapshots.is_due or (leader is not None and leader.is_leaving)
        if last.result is Result.DIFFERS:
            return "" if self._differs else "snapshot"
        if is_urgent and last.result in (Result.INCOMPARABLE, Result.FAILED):
            return "snapshot"
        return "check" if is_urgent or not self._has_agreed else ""

    @property
    def _differs(self) -> bool:
        """See `Standing`. If this server's code is active, the entries were an earlier code's, and a snapshot helps."""
        state = self._state
        if not state.doubt_index or self._replicas.confirmation.result is not Result.DIFFERS:
            return False
        # A new member has replayed calls from before the deployment. A full log would soon cost this server's vote.
        needs_snapshot = self._is_new or self._snapshots.limit.is_reached
        return state.is_foreign and not (needs_snapshot or self._is_accepted or self._replicas.rebuild_index)

    def _help_others(self, raft: Raft) -> None:
        wishes = {server_id: each.wants for server_id, each in self._others(raft).items()}
        if "check" in wishes.values():
            self._replicas.hurry()
        if needy := [server_id for server_id, wants in wishes.items() if wants == "snapshot"]:
            self._replicas.send_state(raft, needy)

    def _tell(self, raft: Raft) -> None:
        server, state, now = self._server, self._state, self._clock.seconds()
        is_confirmed = not (state.doubt_index or server.is_quarantined)
        serves = is_confirmed and state.is_trusted
        served_index = 0 if serves else self.served_index
        standing = Standing(
            state.fingerprint, serves, is_confirmed, self.is_leaving, served_index, self._wants(raft), self._differs
        )
        known = server.transport.identities()
        peers = [each for each in raft.membership.members if each in known and known[each].level >= Level.V0_4]
        peers = [each for each in peers if each != raft.server_id and server.transport.link_status(each) == "connected"]
        if (standing, peers, raft.term) == self._sent[1] and now < self._sent[0] + REPEAT_S:
            return
        self._sent = now, (standing, peers, raft.term)
        for server_id in peers:
            server.transport.send(server_id, Report(STANDING + encode(standing)))
        server.transport.flush()

    # -- operators

    def fingerprints(self, raft: Raft) -> dict[str, str]:
        """Return the fingerprint of this server's code, and of each other member that is up."""
        others = {server_id: each.fingerprint for server_id, each in self._others(raft).items()}
        return {**others, raft.server_id: self._state.fingerprint} if self.is_enabled else {}

    def reasons(self) -> Iterator[Reason]:
        """See `RaftNode.checks`."""
        raft, state, active = self._server.live_raft(), self._state, self._table.code
        if raft is None or not self.is_enabled or self._server.is_replaying or raft.leader_id is None:
            return
        if active is None:
            if odd := [each for each, one in self._others(raft).items() if one.fingerprint != state.fingerprint]:
                yield Reason("changed_code", texts.never_alike(odd), grace_s=USUAL_ROLLOUT_S)
        elif not state.is_trusted and not self._has_migrated:
            yield self._why_on_standby(raft, active)
        if state.additions is not None and state.additions.early_write:
            yield Reason("early_write", state.additions.early_write)

    def _why_on_standby(self, raft: Raft, active: Activate) -> Reason:
        state, last = self._state, self._replicas.confirmation
        changes = texts.changes(state.code, active)
        parts = last.parts if last.result is Result.DIFFERS else ()
        if self._server.is_unconfirmed and not self._replicas.holds_state and not self._witnesses(raft):
            missing = sorted({*raft.membership.members} - {raft.server_id, *self._others(raft)})
            sentence = texts.refusal(changes, parts, state.fingerprint, missing)
            return Reason("past_unconfirmed", sentence, is_out=True)
        if self._differs:
            sentence = texts.difference(changes, parts, raft.server_id, state.fingerprint)
            return Reason("code_differs", sentence, is_out=True)
        if self.is_proven:
            return Reason("changed_code", texts.standby(changes), grace_s=USUAL_ROLLOUT_S)
        return Reason("confirming", texts.confirming(changes), is_out=True)

    def _announce(self, raft: Raft) -> None:
        """Log what an operator should know. A single server that can't serve stops, since nobody can help it."""
        server, active, now = self._server, self._table.code, self._clock.seconds()
        if self._state.is_trusted and active is not self._announced and not server.is_replaying:
            if active is not None and self._told[0]:
                self._log.info("this server's code {code} is active", code=active.fingerprint)
            self._announced, self._told = active, ("", now, False)
        # The machine logs an early write itself.
        reasons = (each for each in self.reasons() if each.code != "early_write")
        reason = next(reasons, None) if not self._state.is_trusted and server.phase is Phase.RUNNING else None
        if reason is None:
            return
        if reason.code == "past_unconfirmed" and len(raft.membership.members) == 1:
            raise WrongVersion(reason.sentence[0].lower() + reason.sentence[1:].rstrip("."))
        if reason.code != self._told[0]:
            self._told = reason.code, now, False
        # When all servers start, the one with the newest snapshot may come last.
        wait_s = USUAL_WAIT_S if reason.code in ("past_unconfirmed", "confirming") else 0.0
        if not self._told[2] and now >= self._told[1] + wait_s:
            self._told = reason.code, now, True
            say = self._log.error if reason.code in ("past_unconfirmed", "code_differs") else self._log.info
            say("{sentence}", sentence=reason.sentence)
