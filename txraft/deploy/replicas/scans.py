"""
When a check reads all rows of a `Database`, and what follows if they don't fit their running sum.

Most checks compare the tables' running sums, which costs the same at any size. But a sum misses a row that changed
behind SQLite's back, and may itself be wrong. So only a *scan*, a check that reads all rows, raises or clears an alarm.
"""

from __future__ import annotations

import math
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
from txraft.sessions.comparisons import Alarm, Findings, Report, Round, differing_parts

SHARE = 0.5
"""Scans may take this part of `check_percent`, and the checks between them the rest."""

URGENT_FACTOR = 10
"""If differing sums have caused a scan in vain, they cause the next one only after this many times its cost."""

_SUMS_DIFFER = "the checksums of {servers} differ in {parts} at entry {index}, so the servers compare all rows now"

_log = Logger()


class Scans:
    """Tracks what reading a `Database` costs, decides when it is due, and saves the sums that it has corrected."""

    def __init__(self, server: LocalServer, state: TrackedState, snapshots: SnapshotKeeper) -> None:
        self._server = server
        self._extras = state.extras
        self._snapshots = snapshots
        self._costs_s: dict[str, float] = {}
        self._learned_at: dict[str, float] = {}
        """When each table was last read while its sum was unknown, in seconds of the clock."""
        self._alarms: dict[str, Alarm] = {}
        self._urgent_at = -math.inf
        """When differing sums last caused a scan, unless the alarms have changed since."""
        self._unsaved_index = 0
        """A snapshot must reach this entry to have the corrected sums."""

    @property
    def are_on(self) -> bool:
        """Whether the machine has running sums, and so two kinds of checks."""
        return self._extras.txraft_sums is not None

    # -- when

    @property
    def _unknown(self) -> list[str]:
        sums = self._extras.txraft_sums
        return sums.unknown if sums else []

    def learning_s(self, findings: Findings | None) -> float:
        """Return how long the next check will read the tables whose sums are unknown; in doubt, as long as a scan."""
        if self._costs_s.keys() >= {*self._unknown}:
            return sum(self._costs_s[name] for name in self._unknown)
        return _scan_s(findings)

    def may_learn_at(self, factor: float) -> float:
        """
        Return when a check may read those tables, so that their pauses are `factor` times their cost.

        One purge delays no check. But with one bulk statement after the other, the servers would do little else.
        """
        again = [(self._costs_s[name], self._learned_at[name]) for name in self._unknown if name in self._learned_at]
        total_s = sum(cost_s for cost_s, _ in again)
        return sum(cost_s * at for cost_s, at in again) / total_s + factor * total_s if total_s else 0.0

    def is_affordable(self, raft: Raft, findings: Findings | None) -> bool:
        """Return whether the last scan was long enough ago for `check_percent`."""
        percent = self._server.settings.check_percent
        if not (percent and findings and findings.last_scan):
            return bool(percent)
        # Where sums save little, no other check fits between two scans, and these get the whole budget.
        share = 1 if findings.current.is_scan else SHARE
        # The time of day survives restarts and elections, but may go back.
        return abs(raft.time_ms - findings.last_scan.time_ms) / 1000 >= _scan_s(findings) * 100 / percent / share

    def is_urgent(self, findings: Findings) -> bool:
        """Return whether to scan at once, since the sums of the last check contradict the alarms."""
        is_rested = self._server.clock.seconds() >= self._urgent_at + URGENT_FACTOR * _scan_s(findings)
        return is_rested and bool(findings.surprises(findings.current))

    def applied(self, findings: Findings, is_check: bool) -> None:
        """Follow the entries about comparisons, to know whether the last urgent scan has decided anything."""
        if findings.alarms != self._alarms:
            self._alarms, self._urgent_at = {**findings.alarms}, -math.inf
        before = findings.previous
        if is_check and before and findings.current.is_scan and not (before.is_scan or self._server.is_replaying):
            if surprises := findings.surprises(before):
                self._urgent_at = self._server.clock.seconds()
            if differing := sorted(surprises - findings.alarms.keys()):
                # If the differing row is gone by now, this is its only trace.
                parts = differing_parts(before.reports[differing[0]], before.compared)
                _log.warn(_SUMS_DIFFER, servers=", ".join(differing), parts=", ".join(parts), index=before.at.index)

    # -- results

    def learn(self, scanned: Mapping[str, Scanned]) -> None:
        """Give the database the sums that a digest has found by reading rows."""
        self._costs_s |= {name: each.cost_s for name, each in scanned.items()}
        self._learned_at |= dict.fromkeys(scanned.keys() & self._unknown, self._server.clock.seconds())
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


def _scan_s(findings: Findings | None) -> float:
    return findings.last_scan.cost_ms / 1000 if findings and findings.last_scan else 0.0


def _damage_in(tables: list[str]) -> str:
    return (
        f"The rows of the table {', '.join(tables)} don't fit their running checksum, so a row may be damaged. Unless "
        "other servers confirm the rows, compare them with a backup, and check this host's memory; see "
        "docs/replicas.md#a-database."
    )
