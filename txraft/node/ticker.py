"""
Generates a server's ticks, and lets an idle server sleep through most of them.

Waking up for each tick would account for most of an idle server's CPU time. So a server that has finished its requests
sleeps until the next heartbeat. It skips only ticks in which the core would just advance its counters, and the core
still gets each of them before the next input. So the core sees the same ticks and inputs in the same order, and each
timeout expires when it otherwise would have.

After a change of its role or of the membership, a server stays awake for an election timeout, since more work follows.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from txraft.core.follower import Follower
from txraft.core.leader import Leader
from txraft.core.progress import REPLICATE
from txraft.core.raft import Raft
from txraft.node.settings import MAX_MISSED_TICKS

REST_MS = 250
"""On an idle server, the components other than the Raft core are ticked only this often."""


class Ticker:
    """
    The timer that generates one server's ticks.

    :param tick: called for each tick during which the server is awake.
    :param make_up: called later for each tick that the server has slept through, with that tick's scheduled time.
    :ivar skipped: how many of the next ticks the server sleeps through; 0 while it is awake.
    :ivar is_resting: whether only the core gets the next tick, because the other components have no work.
    """

    def __init__(
        self, clock: IReactorTime, tick_s: float, tick: Callable[[], None], make_up: Callable[[float], None]
    ) -> None:
        self._clock = clock
        self._tick_s = tick_s
        self._tick = tick
        self._make_up = make_up
        self.skipped = 0
        self.is_resting = False
        self._rest_ticks = 0
        """While `is_resting`, the number of ticks after the current sleep until the other components get one."""
        self._timer: IDelayedCall | None = None
        self._activity: object = None
        self._role_and_members: object = None
        self._stable_ticks = 0

    def start(self) -> None:
        self._due = self._clock.seconds() + self._tick_s
        self._skip(0)

    def stop(self) -> None:
        self.skipped = 0
        self.is_resting = False
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _skip(self, ticks: int) -> None:
        self.stop()
        self.skipped = ticks
        wait_s = self._due + ticks * self._tick_s - self._clock.seconds()
        self._timer = self._clock.callLater(max(0.0, wait_s), self._fire)

    def _fire(self) -> None:
        """
        Run a tick, and schedule the next one. If this tick is late, up to `MAX_MISSED_TICKS` follow immediately.

        Each of these ticks has its own reactor turn. So after a pause, the server reads the messages that have arrived
        before it counts further toward a timeout.
        """
        if self.skipped:
            self.catch_up()
        now = self._clock.seconds()
        self._due = max(self._due, now - MAX_MISSED_TICKS * self._tick_s) + self._tick_s
        self._timer = self._clock.callLater(max(0.0, self._due - now), self._fire)
        self._tick()

    def catch_up(self) -> None:
        """Give the core the ticks that this idle server has slept through. Call this before the core gets an input."""
        while self.skipped and self._due <= self._clock.seconds():
            self._make_up(self._due)
            self._due = self._due + self._tick_s
            self.skipped = self.skipped - 1

    def sleep_if_idle(self, raft: Raft, is_idle: Callable[[Raft], bool]) -> None:
        """
        Sleep through the next ticks if this server has no work, to save CPU time. Call this after each tick.

        `is_idle` returns whether the components other than the core can do without ticks.
        """
        role_and_members = raft.role, raft.memberships.current_index
        self._stable_ticks = self._stable_ticks + 1 if role_and_members == self._role_and_members else 0
        self._role_and_members = role_and_members
        before = self._activity
        self._activity = _activity(raft)
        was_resting = self.is_resting
        self.is_resting = False
        ticks = _quiet_ticks(raft) if self._stable_ticks >= raft.settings.max_election_ticks else 0
        if ticks and not was_resting and is_idle(raft):
            self._sleep(raft, ticks, math.ceil(REST_MS / raft.settings.tick_ms))
        elif ticks and was_resting and before == self._activity:
            # The components were skipped in this tick. They keep resting only if there is nothing new for them.
            self._sleep(raft, ticks, self._rest_ticks)

    def wake_unless_idle(self, raft: Raft) -> None:
        """Wake a sleeping server, unless the messages that have just arrived were only heartbeats."""
        if _activity(raft) != self._activity or _quiet_ticks(raft) < self.skipped:
            self.wake()

    def _sleep(self, raft: Raft, ticks: int, rest_ticks: int) -> None:
        """
        Sleep through up to `ticks` ticks. The components other than the core get their next tick within `rest_ticks`.
        """
        if self._due <= self._clock.seconds():
            # Don't sleep while behind schedule. Each skipped tick counts toward a timeout, but a process that gets
            # little CPU time must count at most one tick per reactor turn.
            return
        self._skip(min(ticks, rest_ticks - 1))
        # Tick the components together with a heartbeat, for which the server wakes up anyway.
        self._rest_ticks = rest_ticks - self.skipped - 1
        self.is_resting = self._rest_ticks >= raft.settings.heartbeat_ticks

    def wake(self) -> None:
        """End an idle server's sleep, so that the core and the other components get the next tick on time."""
        self.is_resting = False
        if self.skipped:
            self.catch_up()
            self._skip(0)


def _activity(raft: Raft) -> object:
    """Return a value that changes with each election and write, and with each read that needs a quorum round."""
    return raft.role, raft.log.last_index, raft.applied_index, raft.read_round


def _quiet_ticks(raft: Raft) -> int:
    """Return how many ticks this server can sleep through, because the core would only advance its counters in them."""
    role = raft.role
    last_index = raft.log.last_index
    settings = raft.settings
    if raft.write_age_ticks is not None or raft.applied_index < last_index:
        return 0
    if isinstance(role, Follower) and role.leader_id is not None:
        # Sleep only until the next heartbeat: if the process is paused, all skipped ticks count towards the timeout.
        return max(0, settings.heartbeat_ticks - role.silence.ticks)
    if not isinstance(role, Leader) or role.reads.under_way:
        return 0
    if (change := role.reconfiguration).has_steps or change.removal_notices or change.transfer_to:
        return 0
    ticks = role.ticks_to_heartbeat - 1
    for peer in role.progress.values():
        may_time_out = peer.silent_ticks + ticks >= settings.max_election_ticks
        if may_time_out or peer.state is not REPLICATE or min(peer.match_index, peer.told_commit) < last_index:
            return 0
    return ticks
