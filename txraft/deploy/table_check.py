"""
Stops a server whose class declares different SQL tables than the database has.

This can't be checked at startup, since the log may contain an operator's script that changes the tables. So the server
catches up first.
"""

from __future__ import annotations

from txraft.core.follower import Follower
from txraft.core.log import EntryKind
from txraft.core.raft import Raft
from txraft.deploy.rules.facts import Facts
from txraft.deploy.rules.switch import Step, next_step
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import WrongVersion

LEADERLESS_S = 5.0
"""
How long to wait for a leader, whose log may contain a script that changes the tables. The wait is limited because the
other servers may have stopped for the same reason.
"""


class TableCheck:
    """
    Stops this server with `WrongVersion` if its class declares a different SQL schema than the replicated database.
    """

    def __init__(self, state: TrackedState) -> None:
        self._state = state
        self._extras = state.extras
        self._leaderless_s = 0.0

    def require_fit(self, raft: Raft, facts: Facts) -> None:
        """
        Raise `WrongVersion` if the class's SQL schema differs from the database's, although this server has caught up.

        Call this before the server answers clients or activates its code.
        """
        if not (self._extras.table_refusal and facts.is_current and _has_caught_up(raft)):
            return
        # New code may produce different rows from old commands, and an SQL script may fail on those. So wait for a
        # confirmed state.
        is_unsure = self._state.provenance.unconfirmed and self._extras.has_failed_script
        if not is_unsure or next_step(facts) is not Step.NOTHING:
            raise WrongVersion(self._extras.table_refusal)

    def tick(self, raft: Raft, tick_s: float) -> None:
        """
        Raise `WrongVersion` if the class's SQL schema differs from the database's, and no leader appears for a while.

        Keep waiting if this server's own log has an SQL script that may yet change the schema.
        """
        is_waiting = self._extras.table_refusal and raft.leader_id is None and raft.is_restored
        self._leaderless_s = self._leaderless_s + tick_s if is_waiting else 0.0
        if self._leaderless_s > max(LEADERLESS_S, 4 * raft.liveness.longest_timeout_s()):
            self._leaderless_s = 0.0
            entries = (entry for _, entry in raft.log.entries_of(EntryKind.COMMAND, raft.applied_index + 1))
            if not any(map(self._extras.changes_tables, entries)):
                raise WrongVersion(
                    f"{self._extras.table_refusal}. If this server has missed that script, start the others first"
                )


def _has_caught_up(raft: Raft) -> bool:
    """Return whether this server has applied all entries that its leader has committed."""
    return not isinstance(raft.role, Follower) or 0 < raft.role.leader_commit <= raft.applied_index
