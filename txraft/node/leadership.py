"""
Who should lead. Elections choose any server with a complete log; transfers then move the leadership to the best one.

Each server tells its leader whether it is ready, and its priority. Only a ready voter can be a successor
(`Leader.successors`). The leader transfers its leadership for the first of these reasons that holds:

1. It is stopping, or can't serve: it replays its log, is quarantined, or has had no space for commands for a while.
2. Other servers are preferred, such as those whose state a rebuild needs. The reasons below only choose among the
   preferred servers.
3. It is much slower than a successor. If all are slow, nothing changes.
4. A successor has a higher `leader_priority`, and has been ready for a while.
5. It is about to pause, and asks for a transfer: see `Succession.step_aside`.

Servers before release 0.4 say nothing of readiness or priority. They count as ready, with the default priority. But the
leadership never goes to one of them for its priority, since it may be replaying.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress

import attrs
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger, LogLevel

from txraft import errors, reason_codes
from txraft.core.change import ChangeRefused
from txraft.core.follower import Follower
from txraft.core.leader import Leader
from txraft.core.membership import Membership
from txraft.core.messages import Readiness
from txraft.core.raft import Raft
from txraft.node.local_server import LocalServer, Phase
from txraft.node.machine.applier import Applier
from txraft.node.machine.state import State
from txraft.node.reason import Reason

LOOK_S = 0.1
"""How often a leader checks whether another server should lead."""

RETRY_S = 1.0
"""How long a leader waits after an attempt to transfer. Writes wait during each attempt."""

BEHIND_S = 1.0
"""A server is behind if it needs longer than this to apply what is committed, or three election timeouts if more."""

NO_ROOM_TIMEOUTS = 10
"""A leader without space for commands transfers its leadership after this many election timeouts."""

STEADY_S = 10.0
"""
How long a server must have been ready before it gets the leadership for its priority. If it has to be asked again, this
time doubles, up to `REST_S`.
"""

REST_S = 600.0
"""For this long, priorities don't undo an operator's transfer, or one away from a slow leader."""

MAX_DRAIN_S = 2.0
"""How long new proposals wait for the earlier ones before the transfer begins."""

SHOWN_S = 60.0
"""For this long, `raftctl why` reports a transfer away from a slow leader."""

PERIOD_S = 1.0
SLOW_PERIODS = 3

FACTOR = 4
"""How many times slower a leader must be. Equal disks differ by up to 2, since an entry may wait for a write to end."""

NOTABLE_S = 0.05
"""A smaller delay isn't worth an election. This applies to one disk write, or to one period of applying commands."""

NOTABLE_COMMAND_S = 0.0005
"""
A state machine that needs less for a command never counts as slow. At such speeds, the leader's other work would
distort the comparison.
"""

Preference = Callable[[], Collection[str] | None]
"""Returns the ids of the servers that should lead, or None if any may. A leader asks ten times a second."""


@attrs.frozen
class _Transfer:
    """
    A decision to transfer. `why` follows the word "because".

    :ivar write_s: the leader's time for a write, if its disk is the reason. `command_s` is its time for a command, if
        its state machine is the reason.
    """

    successor: str
    why: str
    decided_at: float
    write_s: float = math.inf
    command_s: float = math.inf

    @property
    def is_for_speed(self) -> bool:
        return min(self.write_s, self.command_s) < math.inf


class Succession:
    """
    Applies this module's rule on one server: reports whether it is ready, and as a leader chooses its successor.

    :ivar preferred: functions that name the servers that should lead. Each narrows the choice of the earlier ones,
        unless none of its servers can lead.
    :ivar planned: a transfer that waits for earlier entries. Proposals must wait, too: an entry that isn't committed
        and on this disk at the transfer would end with `OutcomeUnknown`.
    :ivar has_work: whether to call `update` at the end of each flush.
    """

    _log = Logger()

    def __init__(
        self,
        server: LocalServer,
        state: State,
        applier: Applier,
        quarantined: Callable[[], Collection[str]],
        transfer: Callable[[str], Deferred[Membership]],
    ) -> None:
        """
        :param quarantined: returns the servers in quarantine. A follower may not have applied that verdict yet.
        :param transfer: like `RaftNode.transfer_leadership`, but not as an operator's order.
        """
        self.preferred: list[Preference] = []
        self.planned: _Transfer | None = None
        self.has_work = False
        self.speed = SlowLeader(server, applier, self._candidates)
        self._server, self._clock = server, server.clock
        self._quarantined, self._transfer = quarantined, transfer
        self._backlog = _Backlog(server, state)
        self._leader: Leader | None = None
        self._is_leaving = False
        self._takeovers: dict[str, tuple[float, float]] = {}
        """For each server that was asked to lead for its priority: when, and how long it has to wait the next time."""
        # In seconds of the clock.
        self._look_at = self._had_room_at = self._ordered_until = 0.0
        self._ready_since: dict[str, float] = {}

    def start(self, raft: Raft) -> None:
        """Call this before the first message arrives."""
        self._backlog.start(raft)
        self._tell(raft, self._clock.seconds())

    def tick(self, raft: Raft) -> None:
        """Call this after each tick."""
        now = self._clock.seconds()
        self._backlog.tick(raft, now)
        self.speed.tick(raft, is_current=not (self._server.is_replaying or self._backlog.is_behind))
        self.update(raft)
        self._tell(raft, now)
        if self._leader is not None and now >= self._look_at and not self._leader.lease.holds_commits:
            self._look_at = now + LOOK_S
            self._look(self._leader, now)

    def begin_probe(self, leader: Leader) -> None:
        """Measure the write of the last entry, which was just appended. Call this if `speed.wants_probe`."""
        self.speed.begin_probe(leader)
        self.has_work = True

    def update(self, raft: Raft) -> None:
        """Measure this server's speed, and begin the planned transfer once the earlier entries are committed."""
        now, leader = self._clock.seconds(), raft.role if isinstance(raft.role, Leader) else None
        if leader is not self._leader:
            self._leader, self.planned, self._ready_since = leader, None, {}
            self._look_at, self._had_room_at, self._ordered_until = now, now, now
        for_speed = self.speed.update(raft, leader, now)
        self.planned = self.planned or for_speed
        if leader is not None and self.planned is not None:
            self._transfer_when_drained(leader, self.planned, now)
        self.has_work = self.speed.is_probing or self.planned is not None

    def leave(self) -> Deferred[None]:
        """Prepare a stop: be no successor from now on, and transfer the leadership. Never fails."""
        self._is_leaving, raft = True, self._server.live
        if raft is None or self._server.phase is not Phase.RUNNING:
            return succeed(None)
        self._tell(raft, self._clock.seconds())
        if not isinstance(leader := raft.role, Leader) or not leader.progress:
            return succeed(None)
        if leader.lease.holds_commits:
            # The wait of a new leader ends soon. Before that, its clients' commands would get no result.
            waited: Deferred[None] = deferLater(self._clock, self._server.settings.tick_s)
            return waited.addCallback(lambda _: self.leave())
        successor = leader.reconfiguration.transfer_to or next(iter(self._best(self._ready(leader))), None)
        if successor is None:
            # This is normal when all servers stop, so it is no warning. If some go on, their health reports the
            # problem.
            self._log.info("stopping as the leader: no other voter is ready to lead")
            return succeed(None)
        self._log.info("transferring the leadership to {successor} before the stop", successor=successor)
        return self._transfer(successor).addCallbacks(
            lambda _: None,
            lambda failure: self._log.info("stopping as the leader: {why}", why=failure.getErrorMessage()),
        )

    @property
    def is_ready(self) -> bool:
        """Whether this server reports that it could lead: it can serve, has caught up, and isn't stopping."""
        raft = self._server.live
        return raft is not None and raft.readiness is Readiness.READY

    def step_aside(self, why: str) -> None:
        """Plan a transfer if this server leads and another may take over. `why` follows the word "because"."""
        leader = self._leader
        if leader is None or self.planned is not None or leader.reconfiguration.transfer_to is not None:
            return
        if candidates := self._candidates(leader):
            self.planned, self.has_work = _Transfer(candidates[0], why, self._clock.seconds()), True

    def check_transfer(self, leader: Leader, server_id: str) -> None:
        """
        Refuse an operator's transfer to a server that would give the leadership straight back.

        :raises errors.ChangeRefused: it would. This is `ChangeUnderWay` if the cause usually ends by itself.
        """
        raft, extension = leader.raft, self._server.extension
        if server_id == raft.server_id or not raft.membership.is_voter(server_id):
            return
        # Only a server that is able to lead can get the leadership back.
        able = [raft.server_id] if self.is_ready and raft.has_room else []
        able += self._ready(leader)
        problem = f"{server_id} would give the leadership straight back, because"
        if able and server_id in self._quarantined():
            raise errors.ChangeRefused(f"{problem} it is quarantined. Repair it with `raftctl rebuild` first")
        # A server that has yet to report its code is missing from the preferences, but may be fit to lead.
        codes, best = extension.codes(raft), self._best([server_id, *able])
        if server_id in best or (codes and server_id not in codes):
            return
        if why := extension.why_not_preferred(raft, server_id):
            raise errors.ChangeRefused(f"{problem} {why}")
        raise errors.ChangeUnderWay(
            f"{problem} it isn't known to have the state or the code that the cluster needs, as {best[0]} has. If this "
            "lasts, `raftctl health` says what to do"
        )

    def notes_on_transfer(self, server_id: str) -> list[str]:
        """Return a sentence for the operator if a transfer to this server won't last; else an empty list."""
        raft = self._server.live
        if raft is None or not isinstance(leader := raft.role, Leader):
            return []
        peer = leader.progress.get(server_id)
        if peer is not None and (peer.lacks_room or peer.readiness not in (Readiness.READY, Readiness.UNKNOWN)):
            return [f"Warning: {server_id} was not ready to lead, and may transfer again. See `raftctl health`."]
        ranks = {each: other.priority for each, other in leader.progress.items() if other.readiness}
        ranks[raft.server_id] = self._server.settings.leader_priority
        # A server of an earlier release knows no priorities, and stays the leader.
        higher = [each for each in raft.membership.voters if ranks.get(each, 0) > ranks.get(server_id, math.inf)]
        if not higher:
            return []
        names = ", ".join(higher)
        return [f"A server with a higher leader_priority ({names}) takes over again in {REST_S / 60:g} minutes."]

    def reasons(self) -> Iterator[Reason]:
        """Report servers that replay, and a recent transfer away from a slow leader. See `RaftNode.checks`."""
        raft = self._server.live
        if raft is None:
            return
        if self._server.is_replaying and raft.is_restored and raft.leader_id is not None:
            sentence = "This server replays the log, and can't serve until it has caught up."
            yield Reason(reason_codes.REPLAYING, f"{sentence} {_applied(raft)}", is_out=True)
        if isinstance(leader := raft.role, Leader):
            # The leader reports this for its followers, too. A server's own report arrives later than its first answer,
            # and the cluster must not look healthy in between.
            for server_id, peer in sorted(leader.progress.items()):
                if peer.readiness == Readiness.REPLAYING and not self._server.is_down(leader, server_id):
                    sentence = f"{server_id} restores its state or replays the log, and can't serve until that is done."
                    yield Reason(reason_codes.REPLAYING, sentence, server_id, is_out=True)
        last = self.speed.last_transfer
        if last is not None and self._clock.seconds() < last.decided_at + SHOWN_S:
            sentence = f"This server has asked {last.successor} to lead, because {last.why}. Check its disk and CPU."
            yield Reason(reason_codes.SLOW_LEADER, sentence)

    def _tell(self, raft: Raft, now: float) -> None:
        """Set the readiness and the priority that this server sends in its answers to a leader."""
        server = self._server
        if server.is_replaying:
            readiness = Readiness.REPLAYING
        elif not server.can_serve or self._backlog.is_behind or self._is_leaving or server.phase is Phase.DRAINING:
            readiness = Readiness.UNREADY
        else:
            readiness = Readiness.READY
        raft.priority = 0 if now < self.speed.rests_until else server.settings.leader_priority
        if readiness is not raft.readiness:
            raft.set_readiness(readiness)

    # -- the choice

    def _ready(self, leader: Leader) -> list[str]:
        """Return the other voters that could lead now, the best first."""
        quarantined, is_down = self._quarantined(), self._server.is_down
        return [each for each in leader.successors() if each not in quarantined and not is_down(leader, each)]

    def _best(self, able: list[str]) -> list[str]:
        """Return the preferred ones among servers that can lead, in the same order."""
        for preference in self.preferred:
            named = preference() or ()
            able = [server_id for server_id in able if server_id in named] or able
        return able

    def _candidates(self, leader: Leader) -> list[str]:
        """
        Return the successors for an optional transfer, the best first. None of them is less preferred than the leader.
        """
        raft = leader.raft
        if raft.membership.is_changing:
            return []
        return [each for each in self._best([raft.server_id, *self._ready(leader)]) if each != raft.server_id]

    def _look(self, leader: Leader, now: float) -> None:
        raft, ready = leader.raft, self._ready(leader)
        self._ready_since = {server_id: self._ready_since.get(server_id, now) for server_id in ready}
        leader.reconfiguration.successors = successors = self._best(ready)
        if raft.has_room:
            self._had_room_at = now
        if raft.ordered_term == raft.term:
            raft.ordered_term, self._ordered_until = 0, now + REST_S
        if not ready or self.planned is not None or leader.reconfiguration.transfer_to is not None:
            return
        if why := self._why_unable(now):
            # Don't wait for earlier entries: this server may never write or apply them.
            self._had_room_at = now
            self._begin(leader, _Transfer(successors[0], why, now), now)
        elif raft.server_id not in (best := self._best([raft.server_id, *ready])):
            self.planned = _Transfer(best[0], "the cluster needs the state of that server", now)
        elif now >= self._ordered_until:
            self.planned = self._for_priority(leader, now)
        self.has_work |= self.planned is not None

    def _why_unable(self, now: float) -> str:
        """Return why this server must not stay the leader; empty if it may."""
        server = self._server
        if self._is_leaving:
            return "it stops"
        if server.is_replaying and not server.is_quarantined:
            # After a restart of all servers, a short replay isn't worth another election.
            return "it still replays the log" if self._backlog.is_behind else ""
        if not server.can_serve:
            return "it can't serve clients"
        is_full = now - self._had_room_at >= NO_ROOM_TIMEOUTS * server.settings.max_election_timeout / 1000
        return "it has no space for commands" if is_full else ""

    def _for_priority(self, leader: Leader, now: float) -> _Transfer | None:
        own = self._server.settings.leader_priority
        for server_id in self._candidates(leader):
            peer = leader.progress[server_id]
            if peer.readiness != Readiness.READY or peer.priority <= own:
                continue
            asked_at, wait_s = self._takeovers.get(server_id, (now, STEADY_S))
            wait_s = wait_s if now < asked_at + 2 * REST_S else STEADY_S
            if now >= self._ready_since[server_id] + wait_s:
                # Wait longer next time. If this server leads again soon, the other server has failed to take over or to
                # stay the leader.
                self._takeovers[server_id], self._ready_since[server_id] = (now, min(2 * wait_s, REST_S)), now
                return _Transfer(server_id, f"that server has leader_priority={peer.priority}, and this one {own}", now)
        return None

    # -- the transfer

    def _transfer_when_drained(self, leader: Leader, transfer: _Transfer, now: float) -> None:
        raft = leader.raft
        is_drained = min(raft.log.durable_index, raft.commit_index) == raft.log.last_index
        if not is_drained and now < transfer.decided_at + MAX_DRAIN_S:
            return
        self.planned, raft.has_news = None, True
        self.speed.count_anew()
        if transfer.successor in self._ready(leader):
            self._begin(leader, transfer, now)

    def _begin(self, leader: Leader, transfer: _Transfer, now: float) -> None:
        self._look_at = now + RETRY_S + leader.raft.liveness.longest_timeout_s()
        with suppress(ChangeRefused):
            leader.reconfiguration.transfer(transfer.successor)
            if transfer.is_for_speed:
                self.speed.rest(leader.raft, transfer)
            self._log.emit(
                LogLevel.warn if transfer.is_for_speed else LogLevel.info,
                "this server transfers the leadership to {successor}, because {why}",
                successor=transfer.successor,
                why=transfer.why,
            )


# -- readiness


class _Backlog:
    """
    Finds out whether a server has applied what the cluster has committed, and sets `LocalServer.is_replaying`.

    It counts in rounds, as a leader does for a new server (thesis §4.2.1). A round ends when the server has applied all
    that was committed when the round began.

    :ivar is_behind: whether the last round took too long, or the present one does. See `BEHIND_S`.
    """

    def __init__(self, server: LocalServer, state: State) -> None:
        self.is_behind = self._has_caught_up = False
        self._server, self._state = server, state
        self._limit_s = max(BEHIND_S, 3 * server.settings.max_election_timeout / 1000)
        self._origin = 0
        self._goal_index: int | None = None
        self._began_at, self._last_round_s = 0.0, math.inf

    def start(self, raft: Raft) -> None:
        self._began_at = self._server.clock.seconds()
        self._server.is_replaying = not raft.is_restored or raft.log.has_commands()

    def tick(self, raft: Raft, now: float) -> None:
        server = self._server
        if self._state.origin != self._origin:
            # A snapshot has replaced the state. The entries after it are still to be applied.
            self._origin, self._goal_index, self._last_round_s = self._state.origin, None, math.inf
            server.is_replaying = True
        if raft.leader_id is None or not raft.is_restored:
            self._goal_index = None
            if not self._has_caught_up:
                self._began_at = now
        elif self._goal_index is None:
            self._goal_index = _commit_index(raft)
        round_s = now - self._began_at
        self.is_behind |= round_s >= self._limit_s
        server.is_replaying |= self.is_behind and not self._has_caught_up
        # Until it has committed an entry of its own term, a new leader doesn't know how much is committed.
        if self._goal_index is None or raft.applied_index < self._goal_index:
            return
        if raft.log.term(raft.applied_index) == raft.term:
            self.is_behind = round_s >= self._limit_s
            # End the replay also if the rounds get no shorter. The server is then slow or overloaded, which is another
            # problem with other remedies.
            if not self.is_behind or round_s >= self._last_round_s:
                server.is_replaying, self._has_caught_up = False, True
            self._goal_index, self._began_at, self._last_round_s = _commit_index(raft), now, round_s


def _commit_index(raft: Raft) -> int:
    """Return how much the cluster has committed, as far as this server has heard. Its own log may be shorter."""
    return max(raft.commit_index, raft.role.leader_commit if isinstance(raft.role, Follower) else 0)


def _applied(raft: Raft) -> str:
    return f"It has applied {raft.applied_index:,} of {max(_commit_index(raft), raft.log.last_index):,} entries."


# -- speed


@attrs.define
class _Probe:
    """An entry whose write and commit are being timed. `quick` are the peers that had it when it was committed."""

    index: int
    appended_at: float
    committed_at: float | None = None
    quick: tuple[str, ...] = ()


@attrs.define
class _Writes:
    """The probes of one period: their total time until they were on this disk, and until they were committed."""

    count: int = 0
    own_s: float = 0.0
    quorum_s: float = 0.0
    quick: tuple[str, ...] = ()


class SlowLeader:
    """
    Measures the speed of one server, and finds a quicker one if this server leads. It times at most one entry a tick.

    A leader answers a write when its own disk has the entry and its own state machine has applied it. So it compares:

    - its disk with a quorum of the others: how long an entry takes to become durable here, and to be committed.
    - its state machine with each follower's: the time for a command, which followers report in `apply_ns`.

    Both are summed up over periods of a second. Only several slow periods in a row count, so a single stall doesn't.

    :ivar wants_probe: whether to call `begin_probe` when commands were appended.
    :ivar last_transfer: the last one that this server began because it was slow.
    :ivar rests_until: until then, this server reports neither speed nor priority, so that it isn't made the leader
        again.
    """

    def __init__(self, server: LocalServer, applier: Applier, candidates: Callable[[Leader], list[str]]) -> None:
        """:param candidates: returns the servers that may take over."""
        self.wants_probe = False
        self.last_transfer: _Transfer | None = None
        self.rests_until = -math.inf
        self._server, self._applier, self._candidates = server, applier, candidates
        self._period_ends = 0.0
        self._leader: Leader | None = None
        self._probe: _Probe | None = None
        self._writes = _Writes()
        self._longest_write_ticks = 0
        self._slow_disk_periods = self._slow_machine_periods = self._unchanged_periods = 0

    @property
    def is_probing(self) -> bool:
        """Whether this leader is timing an entry, to compare its disk with the followers'."""
        return self._probe is not None

    @property
    def is_near_transfer(self) -> bool:
        """Whether one more slow period makes this leader transfer its leadership."""
        return max(self._slow_disk_periods, self._slow_machine_periods) >= SLOW_PERIODS - 1

    def tick(self, raft: Raft, is_current: bool) -> None:
        """:param is_current: whether this server applies the same commands as the leader at about the same time."""
        server, self.wants_probe = self._server, self._probe is None
        self._longest_write_ticks = max(self._longest_write_ticks, raft.write_age_ticks or 0)
        if server.patient_until > server.clock.seconds() + server.settings.max_election_timeout / 1000:
            # The followers may still be applying the same slow command. If they are much quicker, they elect another
            # leader by themselves.
            self.count_anew()
        if not is_current and (self._leader is None or self._server.is_replaying):
            # The time for old commands says nothing about the present ones.
            self._applier.take_measurements()
            raft.apply_ns = 0

    def begin_probe(self, leader: Leader) -> None:
        """Begin to time the last entry, which was just appended."""
        self._probe = _Probe(leader.raft.log.last_index, self._server.clock.seconds())
        self.wants_probe = False

    def count_anew(self) -> None:
        """Forget the slow periods so far."""
        self._slow_disk_periods = self._slow_machine_periods = 0

    def rest(self, raft: Raft, transfer: _Transfer) -> None:
        """Record that a transfer for speed has begun."""
        self.last_transfer, self.rests_until, raft.apply_ns = transfer, transfer.decided_at + REST_S, 0

    def update(self, raft: Raft, leader: Leader | None, now: float) -> _Transfer | None:
        """Measure. Return a transfer if a period is over, and this server is too slow to lead."""
        if leader is not self._leader:
            self._leader, self._probe, self._writes = leader, None, _Writes()
            self.count_anew()
        if leader is not None:
            self._follow_probe(leader, now)
        if now < self._period_ends or not (self._writes.count or self._applier.command_count):
            return None
        self._period_ends = now + PERIOD_S
        for_machine = self._judge_machine(raft, now)
        for_disk = self._judge_disk(leader, now) if leader is not None and self._writes.count else None
        return for_machine or for_disk

    def _follow_probe(self, leader: Leader, now: float) -> None:
        log, probe = leader.raft.log, self._probe
        if probe is not None and probe.committed_at is None and leader.raft.commit_index >= probe.index:
            probe.committed_at = now
            probe.quick = tuple(peer for peer, each in leader.progress.items() if each.match_index >= probe.index)
        if probe is not None and log.durable_index >= probe.index:
            writes, self._probe = self._writes, None
            writes.count += 1
            writes.own_s += now - probe.appended_at
            writes.quorum_s += (now if probe.committed_at is None else probe.committed_at) - probe.appended_at
            writes.quick = probe.quick or writes.quick

    def _judge_disk(self, leader: Leader, now: float) -> _Transfer | None:
        writes, self._writes = self._writes, _Writes()
        own_s, quorum_s = writes.own_s / writes.count, writes.quorum_s / writes.count
        is_slow = own_s >= FACTOR * quorum_s and own_s - quorum_s >= NOTABLE_S
        self._slow_disk_periods = self._slow_disk_periods + 1 if is_slow else 0
        if self._slow_disk_periods < SLOW_PERIODS:
            return None
        # A successor whose state machine is even slower than this disk is no help.
        able = [peer for apply_s, peer in self._speeds(leader) if peer in writes.quick and apply_s < own_s]
        why = f"its disk needs {_ms(own_s)} for a write that the others commit in {_ms(quorum_s)}"
        return _Transfer(able[0], why, now, write_s=own_s) if able else None

    def _judge_machine(self, raft: Raft, now: float) -> _Transfer | None:
        count, busy_s = self._applier.take_measurements()
        if not count:
            return None
        own_s = busy_s / count
        self._rest_while_slow(own_s, now)
        raft.apply_ns = 0 if now < self.rests_until else max(1, int(own_s * 1e9))
        able = []
        if self._leader is not None and busy_s >= NOTABLE_S and own_s >= NOTABLE_COMMAND_S:
            able = [(apply_s, peer) for apply_s, peer in self._speeds(self._leader) if 0 < FACTOR * apply_s <= own_s]
        self._slow_machine_periods = self._slow_machine_periods + 1 if able else 0
        if self._slow_machine_periods < SLOW_PERIODS:
            return None
        apply_s, peer = able[0]
        why = f"its state machine needs {_ms(own_s)} for a command, and that of {peer} {_ms(apply_s)}"
        return _Transfer(peer, why, now, command_s=own_s)

    def _rest_while_slow(self, command_s: float, now: float) -> None:
        """Extend `rests_until` if this server is still about as slow as it was at its transfer."""
        write_s, self._longest_write_ticks = self._longest_write_ticks * self._server.settings.tick_s, 0
        last = self.last_transfer
        if last is None or now >= self.rests_until:
            return
        # The threshold is a third: the others needed a quarter of the time at most, and a probe may have waited for two
        # writes.
        is_unchanged = 3 * write_s >= last.write_s or 3 * command_s >= last.command_s
        self._unchanged_periods = self._unchanged_periods + 1 if is_unchanged else 0
        if self._unchanged_periods >= SLOW_PERIODS:
            self.rests_until = now + REST_S

    def _speeds(self, leader: Leader) -> list[tuple[float, str]]:
        """Return the candidates with their time for a command, or 0 if that is unknown: by priority, then by speed."""
        peers = {server_id: leader.progress[server_id] for server_id in self._candidates(leader)}
        ranked = sorted((-peer.priority, not peer.readiness, peer.apply_ns, each) for each, peer in peers.items())
        # Release 0.3 also reports the time for the commands of a replay, and doesn't say so.
        return [(0.0 if is_old else apply_ns / 1e9, server_id) for _, is_old, apply_ns, server_id in ranked]


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:.{0 if seconds >= 0.01 else 2}f} ms"
