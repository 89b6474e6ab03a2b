"""
The replicated record of comparisons between replicas.

1. The leader appends a `Check`. At that entry, each member computes a digest of its state.
2. Each member proposes its `DigestReport`, in the same way as a client's command.
3. Each server applies the reports to its `ComparisonTable`, and so reaches the same verdict at the same entry.

The table is part of the replicated state, so an alarm survives restarts, snapshots and leader changes.

A machine without digests is compared by hashes of its snapshots, at *timed* checks. Different snapshots don't prove
that the states differ, so they create a `Suspicion` instead of an `Alarm`; see `txraft.deploy.replicas.timed_checks`.

The table also records which code is active; see `txraft.sessions.active_code`.

**Log entries** of the kind CHECK are msgpack maps with a field `type`. In a snapshot, the table is a record of the
session table: the letter "k", 4 bytes length (big-endian), and a msgpack map. The record exists from the first check
on. The active code, or `NoActiveCode`, is another such record, with the letter "f".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from txraft.core.quorum import is_majority
from txraft.sessions.active_code import Activate

LETTER = b"k"
CODE_LETTER = b"f"
_LENGTH_BYTES = 4

ATTEMPTS = 3
"""
A server counts as diverged once its snapshots have differed from the majority's at this many consecutive checks.
"""


class Point(Struct, frozen=True, order=True):
    """The index of a log entry, and its time in ms since 1970. Index 0 means never."""

    index: int = 0
    time_ms: int = 0


class Check(Struct, frozen=True, tag="check"):
    """
    A log entry at which the members compare their states.

    :ivar halves: the sets of voters. During a membership change there are two, the old and the new, and each needs a
        majority.
    :ivar members: the data directory id of each member; 0 if it isn't known.
    :ivar attempt: 1 for a timed check, and up to `ATTEMPTS` for its repetitions.
    :ivar scans: True if the members read all rows of their `Database`, False if they use its running checksums. Unset
        without a `Database`, and before its revision 9. See `txraft.deploy.replicas.scans`.
    """

    cluster_id: str
    halves: tuple[tuple[str, ...], ...]
    members: dict[str, int]
    attempt: int | UnsetType = UNSET
    scans: bool | UnsetType = UNSET


class Announcement(Struct, frozen=True, tag="announcement"):
    """
    A log entry that announces an early `Check`, so that the members take their timed snapshots now. It doesn't change
    the table. See `txraft.deploy.timed_snapshots`.
    """


class DigestReport(Struct, frozen=True, tag="report"):
    """
    A log entry with one server's digest of its state at the check with this `index`.

    :ivar directory: the id of the server's data directory.
    :ivar origin: the last entry of the snapshot that the server's state was restored from; 0 if there was none.
    :ivar method: only digests with the same method are compared. See `IComparedMachine.digest_method`.
    :ivar digests: a hash of each part of the state, by name. If `problem` is set, it holds a hash of the snapshot
        instead, which never raises an alarm.
    :ivar cost_ms: the CPU time that the digest took. At a check of running checksums, this excludes scanning the tables
        whose checksums were unknown.
    :ivar problem: why there is no digest; empty if there is one.
    :ivar asks_again: whether the server requests another check, because its current state didn't exist at this one.
    :ivar changed_parts: only with a `problem`: the parts for which this server's changed code produced a different
        state.
    :ivar is_partial: whether the state has values in fields that the active version doesn't have, which the digests
        omit.
    :ivar exact: see `MachineExtras.exact_digest`. It is set only while a server is unconfirmed or on standby. At a
        timed check, it is an ordinary hash of the snapshot, which affects only what operators are shown, so logs
        that were written without it replay as before.
    """

    index: int
    server_id: str
    directory: int
    origin: int = 0
    method: str = ""
    digests: dict[str, bytes] = {}
    cost_ms: int = 0
    problem: str = ""
    asks_again: bool = False
    changed_parts: tuple[str, ...] | UnsetType = UNSET
    is_partial: bool | UnsetType = UNSET
    exact: bytes | UnsetType = UNSET

    def agrees_with(self, other: DigestReport) -> bool:
        """Return whether both describe the same state, or have the same problem."""
        return (self.method, self.digests, self.problem) == (other.method, other.digests, other.problem)


class Rebuild(Struct, frozen=True, tag="rebuild"):
    """
    A log entry that tells some servers to replace their state with a snapshot that includes this entry.

    :ivar servers: the data directory id of each of those servers; 0 if it isn't known.
    :ivar kept: the server whose state the operator has chosen to keep. If empty, the majority's state is kept.
    """

    servers: dict[str, int]
    kept: str = ""


class NoActiveCode(Struct, frozen=True, tag="no code"):
    """
    A log entry that clears the active code. After it, a plugin's code may be activated even if the plugin doesn't set
    `protected = True`.

    It ends the protection of a plugin that sets `protected = False`. It also marks a new cluster whose first command
    can't wait for an `Activate`.

    :ivar first_index: the next `Activate` covers the entries from this index on.
    """

    first_index: int


class Alarm(Struct, frozen=True):
    """
    Records that one server's state differs. It lasts until the server agrees with a majority, is rebuilt, or is
    removed.

    :ivar parts: the names of the parts that differ.
    :ivar is_quarantined: whether a majority, or the operator, has chosen a different state.
    :ivar rebuild_index: the index of the `Rebuild` that names this server; 0 if there is none.
    """

    directory: int
    parts: tuple[str, ...]
    is_quarantined: bool
    rebuild_index: int = 0

    def is_about(self, directory: int) -> bool:
        """
        Return whether this alarm applies to the given data directory (0 if unknown). A new directory means a new state.
        """
        return not directory or self.directory in (0, directory)


class Suspicion(Struct, frozen=True):
    """Records that the snapshots from this data directory have differed from the majority's `count` times in a row."""

    directory: int
    count: int


class LastScan(Struct, frozen=True):
    """
    The time of the last check at which a server read all SQL rows, and the highest `DigestReport.cost_ms` there.
    """

    time_ms: int
    cost_ms: int


class Round(Struct):
    """A check, and the reports on it so far, by server id."""

    check: Check
    at: Point
    reports: dict[str, DigestReport] = {}

    @property
    def is_scan(self) -> bool:
        """
        Whether the digests were computed from the whole state, not from running checksums. Only such rounds raise
        alarms.
        """
        return self.check.scans is not False

    @property
    def cost_ms(self) -> int:
        """The highest CPU time that any member needed for its digest."""
        return max((report.cost_ms for report in self.reports.values()), default=0)

    @property
    def missing(self) -> list[str]:
        """The members that haven't reported."""
        return [server_id for server_id in self.check.members if server_id not in self.reports]

    @property
    def compared(self) -> list[DigestReport]:
        """The reports that have a digest, sorted by server id."""
        return [report for _, report in sorted(self.reports.items()) if not report.problem]

    def of_snapshots(self) -> Round:
        """Return a copy of this round with only the reports that have snapshot hashes, treating those as digests."""
        hashed = [each for each in self.reports.values() if each.problem and each.digests]
        return Round(self.check, self.at, {each.server_id: replace(each, problem="") for each in hashed})

    def like(self, report: DigestReport) -> list[str]:
        """Return the ids of the servers that reported the same state as `report`."""
        return [other.server_id for other in self.compared if other.agrees_with(report)]

    def majority(self) -> DigestReport | None:
        """Return a report of the state that a majority of the voters has, or None."""
        for report in self.compared:
            group = self.like(report)
            if all(is_majority(half, group) for half in self.check.halves):
                return report
        return None


class Findings(Struct):
    """
    The accumulated results of one cluster's replica checks.

    :ivar previous: the round before `current`. It is the latest result while the current round's reports are pending.
    :ivar all_agreed: the last check at which all members had the same state.
    :ivar agreed: by server id, the last check at which that server had the majority's state.
    :ivar sources: the servers from which others may be rebuilt: the last majority, or the operator's choice.
    :ivar suspicions: by server id. Unset until the first timed check, so that the table equals that of earlier
        releases.
    :ivar last_scan: likewise unset until a check with `scans` has received a report.
    """

    current: Round
    previous: Round | None = None
    all_agreed: Point = Point()
    agreed: dict[str, Point] = {}
    alarms: dict[str, Alarm] = {}
    sources: list[str] = []
    suspicions: dict[str, Suspicion] | UnsetType = UNSET
    last_scan: LastScan | UnsetType = UNSET

    @property
    def has_difference(self) -> bool:
        """
        Whether the replicas are known to differ, not counting unconfirmed servers. A rebuild after a deployment doesn't
        count as a difference.
        """
        # A suspicion alone doesn't restrict a server, except that it can't be the source of a rebuild.
        has_diverged = bool(self.alarms and self.diverged_in_snapshots(self.current.check.members))
        return has_diverged or any(alarm.parts for alarm in self.alarms.values())

    def diverged_in_snapshots(self, members: Mapping[str, int]) -> list[str]:
        """
        Return the members whose snapshots differed at `ATTEMPTS` consecutive checks. `members` maps ids to data
        directories.
        """
        found = sorted((self.suspicions or {}).items())
        return [name for name, each in found if each.count == ATTEMPTS and members.get(name) in (0, each.directory)]

    @property
    def next_attempt(self) -> int:
        """
        The `Check.attempt` number of the next repeated check of a server whose snapshot differed; 0 if no repetition is
        needed. An operator's check doesn't reset it.
        """
        counts = {each.count for each in (self.suspicions or {}).values()} - {ATTEMPTS}
        return max((count + 1 for count in counts if self.current.check.attempt in (count, UNSET)), default=0)

    @property
    def changed(self) -> dict[str, tuple[str, ...]]:
        """The parts that differ because of changed code, by server id. Each server's last report counts."""
        reports = {**(self.previous.reports if self.previous else {}), **self.current.reports}
        return {
            server_id: report.changed_parts
            for server_id, report in sorted(reports.items())
            if report.changed_parts is not UNSET and server_id not in self.alarms
        }

    def surprises(self, round_: Round) -> set[str]:
        """
        Return the servers whose report in this round contradicts the recorded alarms.

        Either the server's state differs although it has no alarm, or its state matches the others' although it has an
        alarm.
        """
        majority = round_.majority()
        others = (
            [majority] if majority else [each for each in round_.compared if not self.is_quarantined(each.server_id)]
        )
        differing = {each.server_id for each in round_.compared if differing_parts(each, others)}
        return differing ^ ({each.server_id for each in round_.compared} & self.alarms.keys())

    def begin(self, round_: Round) -> None:
        """
        Start the next round of comparison, and discard the earlier results for servers that are no longer members.
        """
        members = round_.check.members
        self.previous, self.current = self.current, round_
        self.agreed = {server_id: at for server_id, at in self.agreed.items() if server_id in members}
        self.alarms = self.alarms_of(members)
        if round_.check.attempt == 1:
            known = self.suspicions or {}
            self.suspicions = {server_id: known[server_id] for server_id in self.diverged_in_snapshots(members)}

    def alarms_of(self, members: Mapping[str, int]) -> dict[str, Alarm]:
        """Return the alarms about these servers with these data directories, sorted by server id."""
        return {
            server_id: alarm
            for server_id, alarm in sorted(self.alarms.items())
            if server_id in members and alarm.is_about(members[server_id])
        }

    def add(self, report: DigestReport) -> None:
        """
        Record one server's digest report, and update the comparison results. A server that has replayed its log may
        replace its earlier report.
        """
        current, alarm = self.current, self.alarms.get(report.server_id)
        if report.index != current.at.index or report.server_id not in current.check.members:
            return
        if alarm is not None and alarm.rebuild_index:
            if report.origin < alarm.rebuild_index and alarm.is_about(report.directory):
                # This report describes the old state, which the rebuild is about to replace.
                return
            del self.alarms[report.server_id]
        if not (report.asks_again and report.server_id in current.reports):
            current.reports[report.server_id] = report
            if current.check.scans and (report.cost_ms or not report.problem):
                self.last_scan = LastScan(current.at.time_ms, current.cost_ms)
            if current.is_scan:
                self._judge()
                self._judge_snapshots()
            else:
                self._judge_sums()

    def _judge_sums(self) -> None:
        current = self.current
        if (majority := current.majority()) is not None:
            agreeing = [server_id for server_id in current.like(majority) if server_id not in self.alarms]
            self.agreed |= dict.fromkeys(agreeing, current.at)
            if len(agreeing) == len(current.check.members):
                self.all_agreed = current.at

    def _judge_snapshots(self) -> None:
        if self.suspicions is UNSET:
            if not self.current.check.attempt:
                return
            self.suspicions = {}
        # After a deployment, the machine may have digests.
        hashed = self.current if self.current.compared else self.current.of_snapshots()
        if (majority := hashed.majority()) is None:
            return
        self.sources = hashed.like(majority)
        for report in hashed.compared:
            known = self.suspicions.get(report.server_id, Suspicion(report.directory, 0))
            if report.agrees_with(majority):
                self.suspicions.pop(report.server_id, None)
                self.agreed[report.server_id] = hashed.at
            elif hashed.check.attempt == known.count + 1 and len(self.sources) > 1:
                # Require two agreeing servers: a single voter is a majority, but agrees with itself regardless.
                self.suspicions[report.server_id] = Suspicion(report.directory, known.count + 1)

    def _judge(self) -> None:
        current = self.current
        majority = current.majority()
        if majority is not None:
            self.sources = current.like(majority)
            if len(self.sources) == len(current.check.members):
                self.all_agreed = current.at
        # Ignore quarantined servers, since differing from a state that is known to be wrong isn't a fault.
        serving = [report for report in current.compared if not self.is_quarantined(report.server_id)]
        for report in current.compared:
            if majority is None or report.method != majority.method:
                self._compare(report, serving, is_outvoted=False)
            elif report.agrees_with(majority):
                self.alarms.pop(report.server_id, None)
                self.agreed[report.server_id] = current.at
            else:
                self._compare(report, [majority], is_outvoted=True)

    def is_quarantined(self, server_id: str) -> bool:
        """Return whether a majority, or the operator, has chosen a state that differs from this server's."""
        return server_id in self.alarms and self.alarms[server_id].is_quarantined

    def _compare(self, report: DigestReport, others: Iterable[DigestReport], is_outvoted: bool) -> None:
        """Record an alarm for the reporting server if its state differs from that in any of the other reports."""
        parts = differing_parts(report, others)
        # The loss of a good server must not bring a bad one back into service.
        is_kept_out = self.is_quarantined(report.server_id) and not is_outvoted
        if parts and not is_kept_out:
            self.alarms[report.server_id] = Alarm(report.directory, parts, is_outvoted)

    def rebuild(self, index: int, entry: Rebuild) -> None:
        """Apply a `Rebuild`: quarantine its servers until they report a state restored from a newer snapshot."""
        if entry.kept:
            self.alarms.pop(entry.kept, None)
            self.sources = [entry.kept]
        for server_id, directory in entry.servers.items():
            before = self.alarms.get(server_id)
            self.alarms[server_id] = Alarm(directory, before.parts if before else (), True, index)
            self.current.reports.pop(server_id, None)
        self.sources = [server_id for server_id in self.sources if server_id not in entry.servers]
        if self.suspicions:
            self.suspicions = {
                name: each for name, each in self.suspicions.items() if name not in (*entry.servers, entry.kept)
            }


def differing_parts(report: DigestReport, others: Iterable[DigestReport]) -> tuple[str, ...]:
    """
    Return the sorted names of the parts whose digests differ between `report` and any other report with the same
    method.
    """
    parts = {
        name
        for other in others
        if other.method == report.method
        for name in other.digests.keys() | report.digests.keys()
        if other.digests.get(name) != report.digests.get(name)
    }
    return tuple(sorted(parts))


Entry = Check | Announcement | DigestReport | Rebuild | Activate | NoActiveCode

encode = msgspec.msgpack.encode
_entries = msgspec.msgpack.Decoder(Entry)
_records = msgspec.msgpack.Decoder(tuple[bool, Findings])
_codes = msgspec.msgpack.Decoder(Activate | NoActiveCode)


def decode(data: bytes) -> Entry | None:
    """
    Decode a log entry of the kind CHECK. Return None if it is empty or damaged; all servers then ignore it alike.
    """
    try:
        entry: Entry = _entries.decode(data)
    except (ValueError, RecursionError):
        return None
    return entry


class ComparisonTable:
    """
    The replicated state of replica comparisons and of the active code, as of one log index.

    :ivar is_stale: whether the state may have changed since the last check, so that a new check could find something.
    :ivar code: the active code; None if there is none yet. It is retained in a restored or recovered cluster.
    :ivar no_code: the `NoActiveCode` entry, while it is still in effect.
    """

    def __init__(self) -> None:
        self.is_stale = False
        self.code: Activate | None = None
        self.no_code: NoActiveCode | None = None
        self._findings: Findings | None = None

    @property
    def last(self) -> Findings | None:
        """
        The results of the replica checks so far, even if they were made under a different cluster id; None if there has
        been no check.
        """
        return self._findings

    def of(self, cluster_id: str) -> Findings | None:
        """
        Return the results of this cluster's replica checks, or None before its first check.

        A restored or recovered cluster has a new id, and all its replicas start from the same state, so earlier
        findings don't apply.
        """
        findings = self._findings
        return findings if findings is not None and findings.current.check.cluster_id == cluster_id else None

    def needs_check(self, cluster_id: str, members: Mapping[str, int]) -> bool:
        """Return whether the state, the cluster or its members may have changed since the last check."""
        check = self._findings.current.check if self._findings is not None else None
        return self.is_stale or (check is not None and (check.cluster_id, check.members) != (cluster_id, members))

    def apply(self, at: Point, data: bytes) -> None:
        """Apply an entry of the kind CHECK."""
        entry, findings = decode(data), self._findings
        if isinstance(entry, Check):
            self.is_stale = False
            if (findings := self.of(entry.cluster_id)) is None:
                self._findings = Findings(Round(entry, at))
            else:
                findings.begin(Round(entry, at))
        elif isinstance(entry, DigestReport) and findings is not None:
            self.is_stale |= entry.asks_again and entry.index == findings.current.at.index
            findings.add(entry)
        elif isinstance(entry, Rebuild) and findings is not None:
            findings.rebuild(at.index, entry)
        elif isinstance(entry, Activate | NoActiveCode):
            self._set_code(entry)

    def _set_code(self, entry: Activate | NoActiveCode) -> None:
        self.code, self.no_code = (entry, None) if isinstance(entry, Activate) else (None, entry)

    # -- snapshots

    def records(self) -> list[bytes]:
        """
        Return the table's snapshot records: one for the results of the replica checks, and one for the active code or
        `NoActiveCode`.

        Each is omitted while there is nothing to record.
        """
        values = {LETTER: self._findings and (self.is_stale, self._findings), CODE_LETTER: self.code or self.no_code}
        records = {letter: encode(value) for letter, value in values.items() if value is not None}
        return [letter + len(data).to_bytes(_LENGTH_BYTES) + data for letter, data in records.items()]

    def read(self, chunk: bytes, at: int) -> int:
        """
        Load the snapshot record that starts at offset `at`, and return the offset of its end.

        :raises ValueError: the record is damaged.
        """
        start = at + len(LETTER) + _LENGTH_BYTES
        stop = start + int.from_bytes(chunk[at + len(LETTER) : start])
        if chunk.startswith(CODE_LETTER, at):
            self._set_code(_codes.decode(chunk[start:stop]))
        else:
            self.is_stale, self._findings = _records.decode(chunk[start:stop])
        return stop

    def become(self, other: ComparisonTable) -> None:
        """Replace this table's contents with those of `other`, which was read from a snapshot."""
        self._findings, self.code, self.no_code = other._findings, other.code, other.no_code
        self.is_stale = other.is_stale or other._findings is None
