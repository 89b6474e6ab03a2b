"""
A leader that is much slower than the other voters transfers its leadership. If all are slow, nothing changes.

A leader answers a write when its own disk has the entry and its own state machine has applied it. So it compares:

- its disk with a quorum of the others: how long an entry takes to become durable here, and to be committed without it.
- its state machine with each follower's: the time for a command, which followers report in `apply_ns`.

Both are summed up over periods of a second. Only several slow periods in a row count, so a single stall doesn't.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from txraft.core.change import ChangeRefused
from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.node.reason import Reason
from txraft.node.state import Applier

PERIOD_S = 1.0
SLOW_PERIODS = 3

FACTOR = 4
"""How many times slower a leader must be. Equal disks differ by up to 2, since an entry may wait for a write to end."""

NOTABLE_S = 0.05
"""A smaller delay isn't worth an election: for each write of the disk, or for a period of the state machine."""

NOTABLE_COMMAND_S = 0.0005
"""A quicker state machine is never called slow. A leader has more work than its followers, and that shows there."""

MAX_DRAIN_S = 2.0
"""How long new proposals wait for the earlier ones before the transfer begins."""

REST_S = 600.0
"""For this long after a transfer, a server doesn't report its speed. So the leadership doesn't come back."""

SHOWN_S = 60.0
"""For this long, `raftctl why` tells of a transfer."""


@attrs.define
class _Probe:
    """An entry on its way to the leader's disk. `quick` are the peers that had it when it was committed."""

    index: int
    appended_at: float
    committed_at: float | None = None
    quick: tuple[str, ...] = ()


@attrs.define
class _Writes:
    """The probes of one period: how long they took in all, on this disk and until they were committed."""

    count: int = 0
    own_s: float = 0.0
    quorum_s: float = 0.0
    quick: tuple[str, ...] = ()


@attrs.frozen
class _Transfer:
    successor: str
    why: str
    decided_at: float


class SlowLeader:
    """
    Measures the speed of one server, and transfers its leadership if it is slow. It follows one entry a tick at most.

    :ivar wants_probe: whether to call `begin_probe` when commands were appended.
    :ivar has_work: whether to call `note` at the end of each flush.
    :ivar planned: a transfer that waits for this disk. Proposals must wait, too: an entry that the disk lacks at the
        transfer would end with `OutcomeUnknown`.
    """

    _log = Logger()

    def __init__(self, applier: Applier, clock: IReactorTime) -> None:
        self._applier = applier
        self._clock = clock
        self._period_ends = 0.0
        self._leader: Leader | None = None
        self.wants_probe = self.has_work = False
        self._probe: _Probe | None = None
        self._writes = _Writes()
        self._slow_disk_periods = self._slow_machine_periods = 0
        self.planned: _Transfer | None = None
        self._last: _Transfer | None = None

    def tick(self, raft: Raft) -> None:
        """Judge a period that is over. Call this after each tick."""
        self.note(raft)
        self.wants_probe = self._probe is None

    def begin_probe(self, leader: Leader) -> None:
        """Follow the last entry, which was just appended."""
        self._probe = _Probe(leader.raft.log.last_index, self._clock.seconds())
        self.wants_probe, self.has_work = False, True

    def note(self, raft: Raft) -> None:
        """Measure, and act on the result."""
        now, leader = self._clock.seconds(), raft.role if isinstance(raft.role, Leader) else None
        if leader is not self._leader:
            self._leader, self._probe, self._writes, self.planned = leader, None, _Writes(), None
            self._slow_disk_periods = self._slow_machine_periods = 0
        if leader is not None:
            self._follow_probe(leader, now)
        if now >= self._period_ends and (self._writes.count or self._applier.command_count):
            self._period_ends = now + PERIOD_S
            self._judge_machine(raft, now)
            if leader is not None and self._writes.count:
                self._judge_disk(leader, now)
        if leader is not None and self.planned is not None:
            self._transfer_when_drained(leader, self.planned, now)
        self.has_work = self._probe is not None or self.planned is not None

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

    def _judge_disk(self, leader: Leader, now: float) -> None:
        writes, self._writes = self._writes, _Writes()
        own_s, quorum_s = writes.own_s / writes.count, writes.quorum_s / writes.count
        is_slow = own_s >= FACTOR * quorum_s and own_s - quorum_s >= NOTABLE_S
        self._slow_disk_periods = self._slow_disk_periods + 1 if is_slow else 0
        if self._slow_disk_periods >= SLOW_PERIODS:
            # A successor whose state machine is even slower than this disk is no help.
            able = [peer for apply_s, peer in _successors(leader) if peer in writes.quick and apply_s < own_s]
            if able:
                why = f"its disk needs {_ms(own_s)} for a write that the others commit in {_ms(quorum_s)}"
                self.planned = self.planned or _Transfer(able[0], why, now)

    def _judge_machine(self, raft: Raft, now: float) -> None:
        count, busy_s = self._applier.take_measurements()
        if not count:
            return
        own_s = busy_s / count
        is_resting = self._last is not None and now < self._last.decided_at + REST_S
        raft.apply_ns = 0 if is_resting else max(1, int(own_s * 1e9))
        able = []
        if self._leader is not None and busy_s >= NOTABLE_S and own_s >= NOTABLE_COMMAND_S:
            able = [(apply_s, peer) for apply_s, peer in _successors(self._leader) if 0 < FACTOR * apply_s <= own_s]
        self._slow_machine_periods = self._slow_machine_periods + 1 if able else 0
        if self._slow_machine_periods >= SLOW_PERIODS:
            apply_s, peer = able[0]
            why = f"its state machine needs {_ms(own_s)} for a command, and that of {peer} {_ms(apply_s)}"
            self.planned = self.planned or _Transfer(peer, why, now)

    def _transfer_when_drained(self, leader: Leader, transfer: _Transfer, now: float) -> None:
        raft = leader.raft
        is_drained = min(raft.log.durable_index, raft.commit_index) == raft.log.last_index
        if not is_drained and now < transfer.decided_at + MAX_DRAIN_S:
            return
        self.planned, self._slow_disk_periods, self._slow_machine_periods = None, 0, 0
        raft.has_news = True
        with suppress(ChangeRefused):
            leader.reconfiguration.transfer(transfer.successor)
            self._last, raft.apply_ns = transfer, 0
            self._log.warn(
                "this server transfers the leadership to {successor}, because {why}",
                successor=transfer.successor,
                why=transfer.why,
            )

    def reasons(self) -> Iterator[Reason]:
        """Tell of a recent transfer. See `RaftNode.checks`."""
        last = self._last
        if last is not None and self._clock.seconds() < last.decided_at + SHOWN_S:
            sentence = f"This server has asked {last.successor} to lead, because {last.why}. Check its disk and CPU."
            yield Reason("slow_leader", sentence)


def _successors(leader: Leader) -> list[tuple[float, str]]:
    """Return the voters that could lead now, with their time for a command, or 0 if that is unknown. Quickest first."""
    raft = leader.raft
    if raft.membership.is_changing:
        return []
    return sorted(
        (progress.apply_ns / 1e9, server_id)
        for server_id, progress in leader.progress.items()
        if server_id in raft.membership.voters
        and not progress.lacks_room
        and max(progress.silent_ticks, progress.stalled_ticks) < raft.settings.max_election_ticks
    )


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:.{0 if seconds >= 0.01 else 2}f} ms"
