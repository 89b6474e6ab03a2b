"""
The time that a typed machine's queries see, and how it survives a restart.

A machine learns the time only from log entries, and an idle cluster appends none. So a query sees the time of the last
entry that advanced the machine's clocks, plus the cluster's elapsed time since then. No system clock takes part.

The newest entry can't serve as that base. While `Holds.time` is set, as at each election, an entry gets the present
time of day, but repeats the elapsed time of its predecessor. The pause before it would then count twice.

A step of the leader's system clock reaches queries with the next write. If that clock was set back, the entries' time
stands still until it has caught up, and the queries' time stands still at the latest value that one of them has seen.

The elapsed time since the last entry is only in the servers' memory. So a leader that stops cleanly appends it to the
log, and a leader that has restarted without learning it from a peer takes it from the time of day (`Clocks.resume`).
A pending deadline forbids that, so a server whose queries read the clocks then has the leader log the time.
"""

from __future__ import annotations

from collections.abc import Callable

from twisted.internet.defer import Deferred

from txraft.core.leader import Leader
from txraft.core.log import EntryKind
from txraft.core.raft import Raft
from txraft.errors import OutcomeUnknown, Refusal
from txraft.machine_extras import MachineExtras
from txraft.node.local_server import LocalServer

TOLERANCE_MS = 250
"""How far the queries' time of day may differ from the leader's clock before the leader appends an entry."""

MAX_STOP_MS = 5000
"""
How long the queries' clocks wait for an uncommitted entry. They then run on, this far behind.

Reads can continue for hours without a commit, as with full disks, and tokens must still expire during that time.
"""

MAX_AHEAD_MS = 120_000
"""
The longest that the queries' elapsed time stands still to wait for the cluster's.

A server that outlives a long outage of the others can be far ahead. Every new deadline would look expired there.
"""

MAX_UNLOGGED_MS = 1000
"""While a deadline is pending, the time is logged once a query has seen this much more than the last entry has."""


class Clocks:
    """
    Provides the clocks of one server's queries, and carries the cluster's elapsed time across a restart.

    :param propose: `RaftNode.propose_check_entry`.
    """

    def __init__(
        self, server: LocalServer, extras: MachineExtras, propose: Callable[[bytes, bool], Deferred[object]]
    ) -> None:
        self._server, self._extras, self._propose = server, extras, propose
        self._volatile_queries = self._considered_ms = 0
        self._floor_ms = 0
        self._seen_time_ms = self._seen_elapsed_ms = 0
        self._has_correct_base = False

    def read(self) -> tuple[int, int]:
        """Return a query's time of day and elapsed time. Neither goes back, except as `MAX_AHEAD_MS` describes."""
        raft = self._server.raft
        time_ms, elapsed_ms = present(raft, *(self._extras.clock_base or (0, 0)), self._floor_ms)
        if raft is not None and 0 < raft.elapsed_ms < self._seen_elapsed_ms - MAX_AHEAD_MS:
            self._seen_elapsed_ms = self._considered_ms = 0
        self._seen_time_ms = max(self._seen_time_ms, time_ms)
        self._seen_elapsed_ms = max(self._seen_elapsed_ms, elapsed_ms)
        return self._seen_time_ms, self._seen_elapsed_ms

    def tick(self, raft: Raft) -> None:
        """Keep the queries' clocks running while entries stay uncommitted, and correct them after a pause."""
        if self._volatile_queries != self._extras.txraft_volatile_queries:
            self._volatile_queries = self._extras.txraft_volatile_queries
            self._log_seen_time(raft)
        if self._floor_ms or raft.commit_index < raft.log.last_index:
            self._floor_ms = advance_floor(raft, self._floor_ms)
        if not isinstance(raft.role, Leader) or raft.holds.time or not raft.elapsed_ms:
            self._has_correct_base = False
        elif not self._has_correct_base:
            self._has_correct_base = self._correct_base(raft.role)

    def resume(self, raft: Raft) -> None:
        """
        On a leader whose `Raft.elapsed_ms` is unknown, continue the elapsed time from the last entry.

        A typed class without pending deadlines also gets the time of day that has passed since that entry. Only the
        state shows the deadlines, so this does nothing for a typed class until the server serves its applied log.
        Call this before commands are appended and before reads are answered.
        """
        server = self._server
        if not isinstance(raft.role, Leader):
            return
        lost_ms = 0
        if raft.log.last_elapsed_ms and (base := self._extras.clock_base) is not None:
            if not (raft.has_applied_own_term and (server.may_answer or server.may_append_own_entries)):
                return
            # The system clock may have jumped ahead, and no lease may end early.
            if base[0] and not self._extras.has_deadlines():
                lost_ms = max(0, raft.time_ms - base[0])
        raft.role.begin_elapsed_time(lost_ms)

    def before_stop(self) -> None:
        """On a leader, append the elapsed time, so that a restart continues from it even with a timer pending."""
        raft = self._server.live
        if raft is None or not isinstance(raft.role, Leader) or raft.holds.time:
            return
        if self._extras.clock_base is not None and raft.elapsed_ms > raft.log.last_elapsed_ms:
            # With changed code, a pending timer may be due at this entry. The stop saves a no-op, so it isn't replayed.
            raft.role.append_time(EntryKind.NOOP if self._extras.has_timer else EntryKind.CHECK)
            self._server.arm_flush()

    def _log_seen_time(self, raft: Raft) -> None:
        """Have the leader append an entry if a crash of all servers would lose time that a query has seen."""
        # A watch runs again after each entry, but sees almost that entry's time, so it causes no further entry.
        if self._seen_elapsed_ms >= max(raft.log.last_elapsed_ms, self._considered_ms) + MAX_UNLOGGED_MS:
            self._considered_ms = self._seen_elapsed_ms
            if self._extras.has_deadlines():
                self._propose(b"", True).addErrback(lambda failure: failure.trap(Refusal, OutcomeUnknown))

    def _correct_base(self, leader: Leader) -> bool:
        """
        Append an entry if `present` gives a wrong time of day. Return whether nothing is left to do.

        This runs at each tick after the time was held, until it returns true, but no longer. Otherwise, a system clock
        that is briefly ahead would get into an idle cluster's log, whose time never goes back.
        """
        raft = leader.raft
        log = raft.log
        if raft.applied_index < log.last_index:
            return False
        if self._extras.clock_error_ms(raft.time_ms, raft.elapsed_ms) <= TOLERANCE_MS:
            return True
        # An entry can't set the time back, so it is useless until a clock that is behind has caught up.
        if raft.elapsed_ms > log.last_elapsed_ms + TOLERANCE_MS and raft.time_ms > log.last_time_ms:
            # A no-op would count as a change of the state, which a deployment must verify, and a stop must save.
            leader.append_time(EntryKind.CHECK)
        return False


def advance_floor(raft: Raft, floor_ms: int) -> int:
    """
    Return the lowest elapsed time that queries may see (the *floor*), given its previous value. Call this each tick.

    The floor rises while an entry has been uncommitted for over `MAX_STOP_MS`. It stays when commits resume, or the
    clocks would jump back until those entries are applied. It drops only if the cluster's elapsed time does, as after a
    leader's restart. A floor of 0 doesn't change while all entries are committed, so the caller may then skip this.
    """
    log, limit_ms = raft.log, max(0, raft.elapsed_ms - MAX_STOP_MS)
    is_overdue = raft.commit_index < log.last_index and log.elapsed_ms(raft.commit_index + 1) < limit_ms
    return limit_ms if is_overdue else min(floor_ms, limit_ms)


def present(raft: Raft | None, time_ms: int, elapsed_ms: int, floor_ms: int = 0) -> tuple[int, int]:
    """
    Return a query's time of day and elapsed time, given those of the last entry that advanced the machine's clocks.

    The result depends only on the core as of its last input. So it doesn't change during a query, nor in a forked
    child, whose state stays as old as its fork.

    :param floor_ms: the elapsed time that the clocks reach even if an earlier entry isn't applied yet.
    """
    if raft is None:
        return time_ms, elapsed_ms
    log, index = raft.log, raft.applied_index
    since_ms = max(0, raft.elapsed_ms - elapsed_ms)
    if index == log.last_index:
        return max(time_ms + since_ms, log.last_time_ms), elapsed_ms + since_ms
    # Stop at the next entry, or a token could look expired while its renewal is being committed. If that entry repeats
    # the elapsed time, only its time of day says when it was appended.
    next_ms = log.time_ms(index + 1)
    stop_ms = min(since_ms, max(0, log.elapsed_ms(index + 1) - elapsed_ms or next_ms - time_ms))
    passed_ms = max(0, min(since_ms, floor_ms - elapsed_ms) - stop_ms)
    return max(min(time_ms + stop_ms, next_ms) + passed_ms, log.time_ms(index)), elapsed_ms + stop_ms + passed_ms
