"""
Measures how quickly this server's requests get through Raft, excluding the state machine's run time.

`txraft.node.requests.admission` uses that to admit just enough work for a distant cluster or a slow disk.
"""

from __future__ import annotations

from collections import deque
from math import inf

from txraft.core.leader import Leader
from txraft.core.raft import Raft
from txraft.errors import Refusal
from txraft.node.local_server import LocalServer
from txraft.node.requests.forwarding import Outbox
from txraft.node.requests.proposals import Proposals
from txraft.node.requests.reads import Reads

SAMPLES = 3
"""The estimated commit latency rises only after this many consecutive slower commits."""

MEASURED_FLUSHES = 100

IDLE_SHARE = 0.05
"""
A slow commit raises the estimated latency only if the state machine was idle for this fraction of that commit.

A busy server reads its peers' responses late. If those latencies counted, admitted work would justify admitting ever
more work.
"""

LATE_S = 0.25
"""Commands count as held back if their commit takes this much longer than usual."""


class Pace:
    """
    Tells admission control the best-case commit latency, and whether requests are making any progress.

    :ivar flushes_left: for how many more flushes to call `measure`. Only a call of `commit_s` turns measuring on.
    :ivar leader_wait_s: how long a request waits for a leader.
    """

    def __init__(self, server: LocalServer, proposals: Proposals, reads: Reads, outbox: Outbox) -> None:
        self._server = server
        self._proposals = proposals
        self._reads = reads
        self._outbox = outbox
        self.flushes_left = 0
        self.leader_wait_s = server.settings.forward_timeout / 1000
        self._commits_s = deque([0.0], SAMPLES)
        self._confirmations_s = deque([0.0], SAMPLES)
        self._last_confirmed: object = None
        self._idle_since = inf

    def commit_s(self) -> float:
        """Return the lowest recent commit latency, or the lowest recent read confirmation latency if that is higher."""
        self.flushes_left = MEASURED_FLUSHES
        return max(min(self._commits_s), min(self._confirmations_s))

    def measure(self, raft: Raft, before: int, committed: int) -> None:
        """
        Record the latency of the commands that were just committed, and of the reads that were just confirmed.

        `before` and `committed` are the previous and the new `Ready.apply_index`.
        """
        self.flushes_left -= 1
        confirmed = self._reads.confirmed
        newest = confirmed[-1][1] if confirmed else None
        has_new_reads = newest not in (None, self._last_confirmed)
        self._last_confirmed = newest
        if committed > before and (began := self._proposals.newest_committed(committed)) is not None:
            self._add(self._commits_s, began)
        if newest is not None and has_new_reads:
            self._add(self._confirmations_s, newest.began)
        has_work = raft.applied_index < committed or confirmed
        self._idle_since = inf if has_work else min(self._idle_since, self._server.clock.seconds())

    def _add(self, times_s: deque[float], began: float) -> None:
        now = self._server.clock.seconds()
        seconds = now - began
        if now - self._idle_since >= IDLE_SHARE * seconds or seconds < min(times_s):
            times_s.append(seconds)

    def backlog_s(self) -> float:
        """Return the age of the oldest request that is committed or confirmed, and only waits for the state machine."""
        raft = self._server.live
        confirmed = self._reads.confirmed
        began = self._proposals.oldest_committed(raft.commit_index if raft else 0)
        return max(0.0, self._server.clock.seconds() - min(began, confirmed[0][1].began if confirmed else inf))

    def lags_beyond(self, seconds: float = inf, share: float = 1.0) -> bool:
        """
        Return whether this server is so far behind that it would need over `share` of a new request's time to catch up.

        A request has `seconds`, but on a follower at most `forward_timeout`. So by default, this is false on a leader.
        """
        server = self._server
        if not server.lag_s or (raft := server.live) is None:
            return False
        return server.lag_s > share * (seconds if isinstance(raft.role, Leader) else min(seconds, self.leader_wait_s))

    def why_behind(self) -> str:
        """Return the reason for refusing a request that has waited for this server to catch up."""
        is_replaying = self._server.is_replaying or self._server.is_catching_up
        return f"this server is {'still replaying its log' if is_replaying else 'too far behind'}"

    def share_of_backlog_s(self) -> float:
        """
        Return the part of the state machine's backlog (`backlog_s`) that this server may refill with new requests.

        The shares of all members add up to less than the backlog, so it shrinks even if each uses its share.
        """
        server, backlog_s = self._server, self.backlog_s()
        if server.is_catching_up and server.urgent_range_s[0] <= self.leader_wait_s:
            # A short replay is a backlog too. Waiting for a request to age would use up the others' remaining time.
            backlog_s = max(backlog_s, server.urgent_range_s[0])
        raft = server.live
        return backlog_s / (len(raft.membership.members) + 1) if raft else 0.0

    def are_commands_held(self) -> bool:
        """
        Return whether commands are stalled. A follower infers from the age of its pending commands that the leader is
        holding them back.
        """
        server = self._server
        raft = self._server.live
        if raft is None or raft.role.full_voters:
            return False  # Commands are refused.
        if server.are_commands_held or server.refuses_commands:
            return True
        now = server.clock.seconds()
        began = min(self._outbox.began, self._proposals.oldest_uncommitted(raft.commit_index))
        if server.diversion is not None:
            began = min(began, server.diversion.commands_began)
        return now >= max(server.peers_busy_until, began + LATE_S + 2 * self.commit_s())

    def is_switching(self) -> bool:
        """
        Return whether the node refuses commands, because it is stopping, and is transferring its state to servers with
        changed code.
        """
        return self._server.refuses_commands

    def is_leaderless(self) -> bool:
        """Return whether this server accepts requests but knows no leader, so that all requests would have to wait."""
        raft = self._server.live
        return raft is not None and raft.leader_id is None and not raft.is_outside and self._server.may_take_requests

    def refusal(self) -> Refusal | None:
        """
        Return the error for a request that has waited `leader_wait_s` for a leader, or None if it may keep waiting.
        """
        raft = self._server.live
        if raft is None:
            return None
        # A standby that doesn't lead forwards its commands, even if it couldn't append them itself.
        is_stuck = self._server.are_commands_stuck and raft.leader_id == raft.server_id
        return self._server.not_leader(raft) if is_stuck or self.is_leaderless() else None
