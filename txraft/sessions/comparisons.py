"""
The comparison of replicas, as the log records it.

1. The leader appends a `Check`. At that entry, each member computes a digest of its state.
2. Each member proposes its `Report`, as it proposes a client's command.
3. Each server applies the reports to its `ComparisonTable`, and so reaches the same verdict at the same entry.

The table is part of the replicated state. So an alarm survives restarts, snapshots and changes of the leader.

A machine without digests is compared by hashes of its snapshots, at *timed* checks. A difference there proves nothing.
So it makes a `Suspicion` instead of an `Alarm`; see `txraft.deploy.replicas.timed_checks`.

The table also knows which code is active, see `txraft.sessions.active_code`.

**Log entries** of the kind CHECK are msgpack maps with a field `type`. In a snapshot, the table is a record of the
session table: the letter "k", 4 bytes length (big-endian), and a msgpack map. It is there from the first check on.
The active code, or `NoActiveCode`, is another such record, with the letter "f".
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
"""A server's snapshots must differ from a majority's at so many checks in a row."""


class Point(Struct, frozen=True, order=True):
    """An entry of the log, and its time in ms since 1970. Index 0: never."""

    index: int = 0
    time_ms: int = 0


class Check(Struct, frozen=True, tag="check"):
    """
    An entry at which the states are compared.

    :ivar halves: the voters. While they change, both the old and the new ones need a majority.
    :ivar members: the data directory id of each member; 0 if it isn't known.
    :ivar attempt: 1 for a timed check, and up to `ATTEMPTS` for its repetitions. All members must run release 0.8.
    :ivar scans: whether the members read all rows of their `Database`, or use its running sums. It is unset before
        revision 9 of `Database`, and without one. See `txraft.deploy.replicas.scans`.
    """

    cluster_id: str
    halves: tuple[tuple[str, ...], ...]
    members: dict[str, int]
    attempt: int | UnsetType = UNSET
    scans: bool | UnsetType = UNSET


class Report(Struct, frozen=True, tag="report"):
    """
    An entry with one server's digest of its state at the check `index`.

    :ivar directory: the id of the server's data directory.
    :ivar origin: the last entry of the snapshot that the server's state was restored from; 0 if there was none.
    :ivar method: only digests with the same method are compared. See `IComparedMachine.digest_method`.
    :ivar digests: a hash of each part of the state, by name. Beside a `problem`, it is a hash of the snapshot, which
        raises no alarm.
    :ivar cost_ms: the processor time that the digest took. At a check of sums, reading unknown ones doesn't count.
    :ivar problem: why there is no digest; empty if there is one.
    :ivar asks_again: the server's present state wasn't there at this check, so it asks for another one.
    :ivar changed_parts: with a `problem`: the parts in which this server's changed code has given another state.
    :ivar is_partial: the state has values in fields that the active version lacks, which the digests leave out.
    :ivar exact: see `MachineExtras.exact_digest`. It is set only while a server is unconfirmed or on standby. At a
        timed check, it is an ordinary hash of the snapshot, which affects only what operators are shown.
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

    def says_same(self, other: Report) -> bool:
        """Return whether both describe the same state, or have the same problem."""
        return (self.method, self.digests, self.problem) == (other.method, other.digests, other.problem)


class Rebuild(Struct, frozen=True, tag="rebuild"):
    """
    An entry after which servers give up their state for a snapshot that includes this entry.

    :ivar servers: the data directory id of each of them; 0 if it isn't known.
    :ivar kept: the server whose state the operator has chosen. Empty: the majority's state is kept.
    """

    servers: dict[str, int]
    kept: str = ""


class NoActiveCode(Struct, frozen=True, tag="no code"):
    """
    An entry after which no code is active, and a plugin's code may become active without `protected = True`.

    It ends the protection of a plugin that says `protected = False`. It also marks a new cluster whose first command
    can't wait for an `Activate`. All members must run release 0.7.

    :ivar first_index: the next `Activate` covers the entries from here on.
    """

    first_index: int


class Alarm(Struct, frozen=True):
    """
    The state of one server differs. This lasts until it agrees with a majority, is rebuilt, or leaves the cluster.

    :ivar parts: the names of the parts that differ.
    :ivar is_quarantined: a majority, or the operator, has chosen another state.
    :ivar rebuild_index: the `Rebuild` that names this server; 0 if there is none.
    """

    directory: int
    parts: tuple[str, ...]
    is_quarantined: bool
    rebuild_index: int = 0

    def is_about(self, directory: int) -> bool:
        """Return whether the server still has that data directory. One with a new directory has a new state."""
        return not directory or self.directory in (0, directory)


class Suspicion(Struct, frozen=True):
    """The snapshots of the server with this data directory have differed from a majority's, `count` times in a row."""

    directory: int
    count: int


class LastScan(Struct, frozen=True):
    """The time of the last check at which a server has read all rows, and the highest `Report.cost_ms` there."""

    time_ms: int
    cost_ms: int


class Round(Struct):
    """A check, and the reports on it so far, by server id."""

    check: Check
    at: Point
    reports: dict[str, Report] = {}

    @property
    def is_scan(self) -> bool:
        """Whether the digests come from the whole state, and not from running sums. Only then do alarms follow."""
        return self.check.scans is not False

    @property
    def cost_ms(self) -> int:
        """The most processor time that a member has needed."""
        return max((report.cost_ms for report in self.reports.values()), default=0)

    @property
    def missing(self) -> list[str]:
        """The members that haven't reported."""
        return [server_id for server_id in self.check.members if server_id not in self.reports]

    @property
    def compared(self) -> list[Report]:
        """The reports that have a digest, sorted by server id."""
        return [report for _, report in sorted(self.reports.items()) if not report.problem]

    def of_snapshots(self) -> Round:
        """Return this round with only the hashes of snapshots, as if they were digests."""
        hashed = [each for each in self.reports.values() if each.problem and each.digests]
        return Round(self.check, self.at, {each.server_id: replace(each, problem="") for each in hashed})

    def like(self, report: Report) -> list[str]:
        """Return the servers that have reported this state."""
        return [other.server_id for other in self.compared if other.says_same(report)]

    def majority(self) -> Report | None:
        """Return a report of the state that a majority of the voters has, or None."""
        for report in self.compared:
            group = self.like(report)
            if all(is_majority(half, group) for half in self.check.halves):
                return report
        return None


class Findings(Struct):
    """
    What the checks of one cluster have found.

    :ivar previous: the round before `current`. It is the last result while reports are on their way.
    :ivar all_agreed: the last check at which all members had the same state.
    :ivar agreed: by server id, the last check at which that server had the majority's state.
    :ivar sources: the servers from which others may be rebuilt: the last majority, or the operator's choice.
    :ivar suspicions: by server id. It is unset until the first timed check, so that earlier releases have equal tables.
    :ivar last_scan: likewise unset until a check with `scans` has had a report.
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
        """Whether confirmed states are known to differ. A rebuild after a deployment is no sign of that."""
        # A suspicion restricts no server, except as the source of a rebuild.
        has_outlier = bool(self.alarms and self.outliers(self.current.check.members))
        return has_outlier or any(alarm.parts for alarm in self.alarms.values())

    def outliers(self, members: Mapping[str, int]) -> list[str]:
        """Return those of these members, with these data directories, whose snapshots have differed often enough."""
        found = sorted((self.suspicions or {}).items())
        return [name for name, each in found if each.count == ATTEMPTS and members.get(name) in (0, each.directory)]

    @property
    def next_attempt(self) -> int:
        """The `Check.attempt` that would test a suspicion; 0 if none is due. An operator's check only interrupts."""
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
        """Return the servers that differ in this round without an alarm, or agree with the others despite one."""
        majority = round_.majority()
        others = (
            [majority] if majority else [each for each in round_.compared if not self.is_quarantined(each.server_id)]
        )
        differing = {each.server_id for each in round_.compared if differing_parts(each, others)}
        return differing ^ ({each.server_id for each in round_.compared} & self.alarms.keys())

    def begin(self, round_: Round) -> None:
        """Begin the next round, and forget servers that have left."""
        members = round_.check.members
        self.previous, self.current = self.current, round_
        self.agreed = {server_id: at for server_id, at in self.agreed.items() if server_id in members}
        self.alarms = self.alarms_of(members)
        if round_.check.attempt == 1:
            known = self.suspicions or {}
            self.suspicions = {server_id: known[server_id] for server_id in self.outliers(members)}

    def alarms_of(self, members: Mapping[str, int]) -> dict[str, Alarm]:
        """Return the alarms about these servers with these data directories, sorted by server id."""
        return {
            server_id: alarm
            for server_id, alarm in sorted(self.alarms.items())
            if server_id in members and alarm.is_about(members[server_id])
        }

    def add(self, report: Report) -> None:
        """Take a report. A server that has replayed its log may correct its earlier one."""
        current, alarm = self.current, self.alarms.get(report.server_id)
        if report.index != current.at.index or report.server_id not in current.check.members:
            return
        if alarm is not None and alarm.rebuild_index:
            if report.origin < alarm.rebuild_index and alarm.is_about(report.directory):
                # This is about the state that the server has to give up.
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
            if report.says_same(majority):
                self.suspicions.pop(report.server_id, None)
                self.agreed[report.server_id] = hashed.at
            elif hashed.check.attempt == known.count + 1 and len(self.sources) > 1:
                # A single voter is a majority, but agrees with itself whatever its snapshots contain.
                self.suspicions[report.server_id] = Suspicion(report.directory, known.count + 1)

    def _judge(self) -> None:
        current = self.current
        majority = current.majority()
        if majority is not None:
            self.sources = current.like(majority)
            if len(self.sources) == len(current.check.members):
                self.all_agreed = current.at
        # To differ from a state that is known to be wrong is no fault.
        serving = [report for report in current.compared if not self.is_quarantined(report.server_id)]
        for report in current.compared:
            if majority is None or report.method != majority.method:
                self._compare(report, serving, is_outvoted=False)
            elif report.says_same(majority):
                self.alarms.pop(report.server_id, None)
                self.agreed[report.server_id] = current.at
            else:
                self._compare(report, [majority], is_outvoted=True)

    def is_quarantined(self, server_id: str) -> bool:
        """Return whether a majority, or the operator, has chosen another state than this server's."""
        return server_id in self.alarms and self.alarms[server_id].is_quarantined

    def _compare(self, report: Report, others: Iterable[Report], is_outvoted: bool) -> None:
        """Raise an alarm if one of the others has another state."""
        parts = differing_parts(report, others)
        # The loss of a good server must not bring a bad one back into service.
        is_kept_out = self.is_quarantined(report.server_id) and not is_outvoted
        if parts and not is_kept_out:
            self.alarms[report.server_id] = Alarm(report.directory, parts, is_outvoted)

    def rebuild(self, index: int, entry: Rebuild) -> None:
        """Quarantine the servers until they report a state that comes from a newer snapshot."""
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


def differing_parts(report: Report, others: Iterable[Report]) -> tuple[str, ...]:
    """Return the names of the parts in which any of the others has another state, sorted."""
    parts = {
        name
        for other in others
        if other.method == report.method
        for name in other.digests.keys() | report.digests.keys()
        if other.digests.get(name) != report.digests.get(name)
    }
    return tuple(sorted(parts))


Entry = Check | Report | Rebuild | Activate | NoActiveCode

encode = msgspec.msgpack.encode
_entries = msgspec.msgpack.Decoder(Entry)
_records = msgspec.msgpack.Decoder(tuple[bool, Findings])
_codes = msgspec.msgpack.Decoder(Activate | NoActiveCode)


def decode(data: bytes) -> Entry | None:
    """Return an entry of the kind CHECK, or None if it is damaged. All servers ignore such an entry alike."""
    try:
        entry: Entry = _entries.decode(data)
    except (ValueError, RecursionError, msgspec.DecodeError):
        return None
    return entry


class ComparisonTable:
    """
    The comparisons up to one index of the log.

    :ivar is_stale: whether a check could find something new, since the state may have changed after the last one.
    :ivar code: the active code; None if there is none yet. It stays in a restored or recovered cluster.
    :ivar no_code: the entry that says that no code is active, if that is still so.
    """

    def __init__(self) -> None:
        self.is_stale = False
        self.code: Activate | None = None
        self.no_code: NoActiveCode | None = None
        self._findings: Findings | None = None

    @property
    def last(self) -> Findings | None:
        """The findings of the cluster that has made the last check, or None."""
        return self._findings

    def of(self, cluster_id: str) -> Findings | None:
        """
        Return the findings of this cluster, or None before its first check.

        A restored or recovered cluster has a new id, and all its states come from one. Earlier findings don't count.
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
        elif isinstance(entry, Report) and findings is not None:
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
        """Return the table as it is now. Before the first check there is no record, which release 0.2 would refuse."""
        values = {LETTER: self._findings and (self.is_stale, self._findings), CODE_LETTER: self.code or self.no_code}
        records = {letter: encode(value) for letter, value in values.items() if value is not None}
        return [letter + len(data).to_bytes(_LENGTH_BYTES) + data for letter, data in records.items()]

    def read(self, chunk: bytes, at: int) -> int:
        """
        Become the record that begins at `at`, and return where it ends.

        :raises ValueError: the record is damaged.
        """
        start = at + len(LETTER) + _LENGTH_BYTES
        stop = start + int.from_bytes(chunk[at + len(LETTER) : start])
        try:
            if chunk.startswith(CODE_LETTER, at):
                self._set_code(_codes.decode(chunk[start:stop]))
            else:
                self.is_stale, self._findings = _records.decode(chunk[start:stop])
        except msgspec.DecodeError as error:
            # Before msgspec 0.21, this is no `ValueError`.
            raise ValueError(str(error)) from None
        return stop

    def become(self, other: ComparisonTable) -> None:
        """Take over a table that was read from a snapshot."""
        self._findings, self.code, self.no_code = other._findings, other.code, other.no_code
        self.is_stale = other.is_stale or other._findings is None
