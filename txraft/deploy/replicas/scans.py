"""
When a check reads all rows of a `Database`, and what follows if they don't fit their running sum.

Most checks compare the tables' running sums, which costs the same at any size. But a sum misses a row that changed
behind SQLite's back, and may itself be wrong. So only a *scan*, a check that reads all rows, raises or clears an alarm.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from twisted.logger import Logger

from txraft import reason_codes
from txraft.compat.sentences import DIGEST_FAILED
from txraft.core.raft import Raft
from txraft.deploy.rules.snapshots import CORRECTED_SUM
from txraft.deploy.tracked_state import TrackedState
from txraft.machine_extras import Scanned
from txraft.node.local_server import LocalServer
from txraft.node.reason import Reason
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.sessions.comparisons import Findings, Report, Round

SHARE = 0.5
"""Scans may take this part of `check_percent`, and the checks between them the rest."""

_log = Logger()


class Scans:
    """Tracks what reading a `Database` costs, decides when it is due, and saves the sums that it has corrected."""

    def __init__(self, server: LocalServer, state: TrackedState, snapshots: SnapshotKeeper) -> None:
        self._server = server
        self._extras = state.extras
        self._snapshots = snapshots
        self._costs_s: dict[str, float] = {}
        self._learned_at: dict[str, float] = {}
        """When a check of sums last had to read each table, in seconds of the clock."""
        self._examined: set[str] = set()
        """The `Findings.surprises` that the last scan has examined, while they last."""
        self._unalarmed: set[str] = set()
        self._unsaved_index = 0
        """A snapshot must reach this entry to have the corrected sums."""

    @property
    def are_on(self) -> bool:
        """Whether the machine has running sums, and so two kinds of checks."""
        return self._extras.txraft_sums is not None

    # -- when

    @property
    def _unknown(self) -> dict[str, float]:
        sums = self._extras.txraft_sums
        return {name: self._costs_s.get(name, 0.0) for name in sums.unknown} if sums else {}

    @property
    def learning_s(self) -> float:
        """How long the next check will read the tables whose sums are unknown, as far as they were read before."""
        return sum(self._unknown.values())

    def may_learn_at(self, factor: float) -> float:
        """
        Return when a check may read those tables, so that their pauses are `factor` times their cost.

        One purge delays no check. But with one bulk statement after the other, the servers would do little else.
        """
        again = [(cost_s, self._learned_at[name]) for name, cost_s in self._unknown.items() if name in self._learned_at]
        total_s = sum(cost_s for cost_s, _ in again)
        return sum(cost_s * at for cost_s, at in again) / total_s + factor * total_s if total_s else 0.0

    def is_affordable(self, raft: Raft, findings: Findings | None) -> bool:
        """Return whether the last scan was long enough ago for `check_percent`."""
        last = findings.last_scan if findings is not None else None
        percent = self._server.settings.check_percent
        # The time of day survives restarts and elections, but may go back.
        return bool(percent) and (not last or abs(raft.time_ms - last.time_ms) >= last.cost_ms * 100 / percent / SHARE)

    def is_urgent(self, findings: Findings) -> bool:
        """Return whether the sums of the last check contradict the alarms in a way that no scan has examined."""
        return not findings.surprises(findings.current) <= self._examined

    def at_check(self, findings: Findings) -> None:
        """Remember what a scan examines, so that one which fails or decides nothing isn't repeated without a pause."""
        if (before := findings.previous) is not None and not before.is_scan:
            surprises = findings.surprises(before)
            self._examined = surprises if findings.current.is_scan else self._examined & surprises
            self._unalarmed = surprises - findings.alarms.keys()
        elif before is not None and not has_failed(before):
            # If only a server's sum was wrong, it may go wrong again with each write.
            cleared = {name for name in self._unalarmed if findings.agreed.get(name) == before.at}
            self._examined &= findings.surprises(before) | cleared

    # -- results

    def learn(self, scanned: Mapping[str, Scanned], is_scan: bool) -> None:
        """Give the database the sums that a digest has found by reading rows."""
        self._costs_s |= {name: each.cost_s for name, each in scanned.items()}
        if not is_scan:
            self._learned_at |= dict.fromkeys(scanned, self._server.clock.seconds())
        if (sums := self._extras.txraft_sums) and (wrong := sums.learn(scanned)):
            _log.error("{sentence}", sentence=_damage_in(wrong))

    def save_corrections(self, raft: Raft, findings: Findings, own: Report | None) -> None:
        """
        Take a snapshot once a majority's scans agree with the rows whose sum was corrected.

        Otherwise a restart would bring the wrong sum back. But a damaged row looks just like a wrong sum, and until the
        peers agree, an older snapshot may be the last good one.
        """
        sums, current = self._extras.txraft_sums, findings.current
        if sums and sums.corrected and own and current.is_scan:
            majority = current.majority()
            if majority and majority.says_same(own) and len(current.like(own)) > 1:
                _log.info("the other servers have the same rows, so only the running checksum was wrong")
                sums.corrected.clear()
                self._unsaved_index = raft.applied_index
        if self._snapshots.newest_index < self._unsaved_index:
            self._snapshots.begin(CORRECTED_SUM)

    def reasons(self, raft: Raft) -> Iterator[Reason]:
        """Yield a warning if rows may be damaged, and there is no peer to compare them with."""
        if (sums := self._extras.txraft_sums) and sums.corrected and len(raft.membership.members) < 2:
            yield Reason(reason_codes.DAMAGED_TABLE, _damage_in(sorted(sums.corrected)))


def has_failed(round_: Round) -> bool:
    """Return whether a server has failed to compute its digest at this check."""
    return any(each.problem.startswith(DIGEST_FAILED) for each in round_.reports.values())


def _damage_in(tables: list[str]) -> str:
    return (
        f"The rows of the table {', '.join(tables)} don't fit their running checksum, so a row may be damaged. Unless "
        "other servers confirm the rows, compare them with a backup, and check this host's memory; see "
        "docs/replicas.md#a-database."
    )
