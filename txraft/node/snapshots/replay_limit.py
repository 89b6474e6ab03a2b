"""
Implements `max_replay_time`, which keeps the replay after a crash short.

Regular snapshots are triggered by the log's size, but what matters for a replay is time. So a server adds up the time
that it has spent applying entries since its newest snapshot, and takes a timed snapshot when that is too long.

Such a snapshot stays a temporary file until a later replica check has confirmed the state. So no server keeps or sends
a diverged state, and each replay from such a snapshot reaches an entry with a digest.

A follower still applies every entry that it has. If a slow follower copied the leader's state instead, a wrong leader
could become the majority. Nor does the leader wait for it, since one slow host would then slow down all clients.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from twisted.internet.defer import CancelledError
from twisted.python.failure import Failure

from txraft import reason_codes
from txraft.core.raft import Raft
from txraft.node.local_server import LocalServer
from txraft.node.reason import Reason, private_in_failure
from txraft.node.snapshots.keeper import SnapshotKeeper, is_sending

LONG_REPLAY_S = 60.0
"""`raftctl why` shows a note if the replay after a crash would take at least this long."""


class ReplayLimit:
    """Triggers a timed snapshot when a replay would take too long, and notifies operators if none can be taken."""

    def __init__(self, server: LocalServer, keeper: SnapshotKeeper) -> None:
        self._server = server
        self._keeper = keeper
        self._taker = keeper.taker
        self._failure = ""
        self._private_failure = ""

    def tick(self, raft: Raft, share: float = 1.0) -> None:
        """
        Start a timed snapshot if it is worth its cost. Call this while the replay would exceed `max_replay_time`.

        :param share: the fraction of `SnapshotTaker.due_s` that the snapshot must save.
        """
        cause = self._server.extension.replay_time
        is_due = self._taker.replay_s > share * self._taker.due_s()
        if is_due and not self._keeper.first_of(cause.obstacles_to_begin, raft):
            self._keeper.take(cause).addBoth(self._ended)

    def _ended(self, outcome: object) -> None:
        self._failure = ""
        if isinstance(outcome, Failure) and not outcome.check(CancelledError):
            self._failure = outcome.getErrorMessage()
            self._private_failure = private_in_failure(outcome.value)

    def reasons(self) -> Iterator[Reason]:
        """
        Yield a note for operators if the replay after a crash would be long, unless `max_replay_time` allows that.
        """
        raft = self._server.live
        is_set = self._server.settings.max_replay_time is not None
        if raft is None or self._taker.replay_s < max(LONG_REPLAY_S, 2 * self._taker.limit_s if is_set else 0):
            return
        advice = f"There is no newer timed snapshot, because {self._why_long(raft)}"
        sentence = (
            f"After a crash, this server would replay its log for about {self._taker.replay_s:.0f} s. "
            f"{advice if is_set else 'Set max_replay_time=3s to shorten that'}; see docs/snapshots.md#restart-time."
        )
        yield Reason(reason_codes.LONG_REPLAY, sentence, grace_s=math.inf, private=self._private_failure)

    def _why_long(self, raft: Raft) -> str:
        if obstacle := self._keeper.first_of(self._server.extension.replay_time.obstacles, raft):
            return obstacle.why
        if self._failure:
            return f"the last one has failed: {self._failure}"
        if self._taker.replay_s <= self._taker.due_s():
            return (
                f"a state of this size is saved only after {self._taker.due_s():.0f} s of replay time have accumulated"
            )
        if is_sending(raft):
            return "this server is sending the last one to a peer"
        return "it must wait for a check at which the replicas agree"
