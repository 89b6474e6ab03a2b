"""
Keeps the replay after a crash short: `max_replay_time`.

Regular snapshots go by the bytes of the log, but a replay costs time. So a server adds up how long it has applied
entries since its newest snapshot, and takes a timed snapshot when that is too long. The store keeps it as an `Extra`.

Such a snapshot stays a temporary file until a later check has vouched for the state. So no server keeps or sends a
state that differs, and each replay from such a snapshot meets a digest.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from txraft import reason_codes
from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.node.forking import has_children
from txraft.node.local_server import LocalServer, Phase
from txraft.node.reason import Reason, private_in_failure
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.node.snapshots.taking import DISK_BYTES_PER_S

COST_FACTOR = 10
"""A snapshot must save this many times its cost, so that a large state isn't written again and again."""

LONG_REPLAY_S = 60.0
"""From this duration on, `raftctl why` has a note on the replay."""


class ReplayLimit:
    """
    Takes extra snapshots to keep the replay after a crash short, and adopts each once its state is verified.

    :ivar limit_s: `max_replay_time`; infinite if that is off. Call `tick` while the replay would take longer.
    """

    def __init__(self, server: LocalServer, keeper: SnapshotKeeper) -> None:
        self.limit_s = (server.settings.max_replay_time or math.inf) / 1000
        self._waiting_index = 0
        """The last entry of the snapshot that waits for a check; 0 if none does."""
        self._server = server
        self._keeper = keeper
        self._taker = keeper.taker
        self._vouched: Deferred[None] = Deferred()
        self._failure = ""
        self._private_failure = ""
        self._retry_at = 0.0

    @property
    def _due_s(self) -> float:
        cost_s = max(self._taker.cost_s, self._keeper.newest_size / DISK_BYTES_PER_S)
        return max(self.limit_s, COST_FACTOR * cost_s)

    def tick(self, raft: Raft) -> None:
        """Begin a snapshot if a replay would take too long, or adopt or abort the one that awaits verification."""
        if self._waiting_index:
            self._settle(raft)
        elif self._taker.replay_s > self._due_s and self._can_begin(raft):
            self._waiting_index = raft.applied_index
            self._vouched = Deferred()
            self._keeper.take_extra(raft, self._vouched).addBoth(self._ended)

    def _can_begin(self, raft: Raft) -> bool:
        server = self._server
        if server.phase is not Phase.RUNNING or server.is_replaying or server.clock.seconds() < self._retry_at:
            return False
        if self._taker.is_busy or has_children() or self._keeper.newest_index >= raft.applied_index:
            return False
        return not self._obstacle(raft) and server.extension.is_check_near()

    def _obstacle(self, raft: Raft) -> str:
        """Return why this server may neither write nor keep a snapshot for `max_replay_time` now; empty if it may."""
        if self._taker.would_stall:
            return "this server can't fork"
        if self._keeper.regular_index < raft.unkept_index:
            return "a migration needs a regular snapshot first"
        return self._server.extension.why_no_extra_snapshot()

    def _settle(self, raft: Raft) -> None:
        if self._obstacle(raft):
            self._taker.abort_extra()
        elif self._server.extension.request_verification(raft, self._waiting_index) and not _is_sending(raft):
            self._waiting_index = 0
            if not self._vouched.called:
                self._vouched.callback(None)

    def _ended(self, outcome: object) -> None:
        self._waiting_index = 0
        self._failure = ""
        if isinstance(outcome, Failure) and not outcome.check(CancelledError):
            self._failure = outcome.getErrorMessage()
            self._private_failure = private_in_failure(outcome.value)
            # The pause grows with the replay, so a lasting failure costs few attempts.
            self._retry_at = self._server.clock.seconds() + max(self._due_s, self._taker.replay_s)

    def reasons(self) -> Iterator[Reason]:
        """Tell operators if the replay after a crash would take long, unless their `max_replay_time` allows that."""
        raft = self._server.live
        is_set = self._server.settings.max_replay_time is not None
        if raft is None or self._taker.replay_s < max(LONG_REPLAY_S, 2 * self.limit_s if is_set else 0):
            return
        advice = f"There is no newer timed snapshot, because {self._why_long(raft)}"
        sentence = (
            f"After a crash, this server would replay its log for about {self._taker.replay_s:.0f} s. "
            f"{advice if is_set else 'Set max_replay_time=3s to shorten that'}; see docs/snapshots.md#restart-time."
        )
        yield Reason(reason_codes.LONG_REPLAY, sentence, grace_s=math.inf, private=self._private_failure)

    def _why_long(self, raft: Raft) -> str:
        if obstacle := self._obstacle(raft):
            return obstacle
        if self._failure:
            return f"the last one has failed: {self._failure}"
        if self._taker.replay_s <= self._due_s:
            return f"a state of this size is saved only after {self._due_s:.0f} s of work"
        if _is_sending(raft):
            return "this server is sending the last one to another"
        return "it must wait for a check at which the replicas agree"


def _is_sending(raft: Raft) -> bool:
    """Return whether this leader is sending a snapshot. A newer one would keep a broken transfer from resuming."""
    return isinstance(raft.role, Leader) and bool(raft.role.snapshots.transfers)
