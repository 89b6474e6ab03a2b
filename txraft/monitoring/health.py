"""The cluster's health as one server sees it: the verdict, each server's state, and whether this server is ready."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping

import attrs

from txraft import reason_codes
from txraft.core.leader import Leader
from txraft.core.membership import Membership
from txraft.formats.sentences import LINKED
from txraft.monitoring import reports
from txraft.monitoring.reports import Absence, ServerReport
from txraft.monitoring.verdict import HEALTHY, Verdict, is_explained_by, judge, leader_in, rough, voters_down
from txraft.node import MemberStatus, NodeStatus, RaftNode
from txraft.node.diagnosis.machine_status import MachineStatus
from txraft.node.diagnosis.status import VOTING
from txraft.node.diagnosis.why import silent_voters
from txraft.node.lag import Lag, Target
from txraft.node.notices import FRESH_S, NoticeKind
from txraft.node.reason import USUAL_WAIT_S, Reason
from txraft.node.report_kinds import ReportKind
from txraft.seams import LinkDiagnosis, LinkState

_KIND = NoticeKind(ReportKind.HEALTH, repeat_s=math.inf, decode=reports.decode, encode=reports.encode)
"""The notice type for health reports. They are never resent, since `Monitor` sends a new one with each sample."""

MANY_LEADERS = 6
"""This many elections within a minute are reported as a problem. A rolling restart causes fewer."""

MAX_LAG_TARGETS = 600
"""
To measure its lag in time, a follower remembers up to this many of the applied indexes that the leader reports. The
leader reports one each second.
"""

_WHY_DOWN = {
    LinkState.CONNECTED: "no answer to the leader",
    LinkState.CONNECTING: "connecting",
    LinkState.SILENT: "no answer",
    LinkState.CLOSED: "connection closed",
    LinkState.REFUSED: "handshake refused",
}


@attrs.frozen
class ServerHealth:
    """
    The health of one cluster member. A field is None if neither that server nor the leader has reported it recently.

    :ivar role: "leader", or as in `MemberStatus`.
    :ivar state: "up"; "warning" if a problem concerns it; "out" if it is running, but can't serve; or "down".
    :ivar why_down: such as "connection refused"; empty unless it is down.
    :ivar lag: how many entries it is behind the leader.
    :ivar machine_version: as in `MemberStatus`, like `fingerprint`, `has_active_code`, `code_failed` and
        `changed_keys`.
    :ivar distribution: the installed package that contains its code, such as "shop 1.4.0"; empty if none is known.
    """

    server_id: str
    address: str
    role: str
    state: str
    why_down: str
    down_s: float | None
    version: str
    client_address: str
    admin_address: str
    lag: int | None
    applied_index: int | None
    snapshot_index: int | None
    clients: int | None
    uptime_s: float | None
    machine_version: str = ""
    fingerprint: str = ""
    has_active_code: bool | None = None
    distribution: str = ""
    code_failed: bool = False
    changed_keys: tuple[str, ...] = ()


@attrs.frozen
class ClusterHealth:
    """
    The verdict and the members, as the server `server_id` sees them.

    :ivar replicas: the result of the last comparison of replicas, as in `ComparisonStatus`.
    """

    server_id: str
    cluster_id: str
    term: int
    leader_id: str | None
    replicas: str
    verdict: Verdict
    servers: tuple[ServerHealth, ...]
    machine: MachineStatus = attrs.field(factory=MachineStatus)


class Health:
    """
    Collects the health reports of this server and its peers, and evaluates them.

    It has no timer of its own: `Monitor` calls `look` periodically, and sends `own` to the peers.

    :ivar own: this server's report, as of the last `look`.
    :ivar leaders: the leader's report, as of the last `look`; None if there was none.
    :ivar load: `writes_per_s` and `latency_s` for this server's report.
    """

    def __init__(
        self, node: RaftNode, seconds: Callable[[], float], warnings: Callable[[], Iterable[str]] = tuple
    ) -> None:
        """:param warnings: returns the current warnings about this server's certificate."""
        self.node = node
        self.notices = node.inspector.notices(_KIND)
        self.own = ServerReport()
        self.leaders: ServerReport | None = None
        self.load: tuple[float, float | None] = 0.0, None
        self._seconds = seconds
        self._warnings = warnings
        self._began = self._looked = seconds()
        self._last_reports: dict[str, ServerReport] = {}
        self._known: dict[str, ServerReport] = {}
        """The reports, by server id, on which the last `look` based its verdict."""
        self._migration = ""
        self._grace = _Debouncer()
        self._down_since: dict[str, float] = {}
        self._elections: deque[tuple[int, float]] = deque(maxlen=MANY_LEADERS)
        """The most recent terms that had a leader, each with the time at which this server noticed it."""
        self._lag = Lag()
        self._paused_at = 0.0
        """
        When this server was last seen pausing for a comparison of replicas. Its lag is measured from then at the
        earliest.
        """
        self._has_caught_up = False
        self._healthy_glance: object = None
        """
        The result of `inspector.glance()` at the last `look`, for `is_still_healthy`.

        None unless the cluster was healthy then, and no peer has reported a problem since.
        """

    def receive(self, sender: str, payload: bytes) -> None:
        """Decode and store a health report from a peer."""
        raft, report = self.node.raft, reports.decode(payload)
        if raft is None or report is None or sender not in raft.membership.members:
            return
        self._last_reports[sender] = report
        if report.failure or report.findings or report.down:
            self._healthy_glance = None
        if not report.failure:
            self.notices.keep(sender, report)

    def look(self) -> ClusterHealth:
        """Evaluate and return the cluster's current health. This is cheap, and works in every phase of the node."""
        (status, reasons), now = self.node.inspector.inspect(), self._seconds()
        own_id = status.server_id
        linked = {member.server_id for member in status.members if member.link == "connected"}
        for sender in self.notices.heard.keys() - linked:
            self.notices.keep(sender, None)
        known = self.notices.fresh()
        self._track_leader(status, known.get(status.leader_id or ""), now)
        self.own = known[own_id] = self._report(status, reasons, now)
        self._looked, self._migration = now, _migration_in(reasons)
        self._known, verdict = known, self._judge(known)
        leader_id, down = leader_in(own_id, known), voters_down(own_id, known)
        self.leaders = known.get(leader_id or "")
        servers = tuple(self._server(member, leader_id, verdict, down, known) for member in status.members)
        is_calm = verdict.state == HEALTHY and not self._grace.is_counting
        self._healthy_glance, replicas = self.node.inspector.glance() if is_calm else None, status.comparison.result
        return ClusterHealth(
            own_id, status.cluster_id, status.term, leader_id, replicas, verdict, servers, status.machine
        )

    def public_verdict(self) -> Verdict:
        """Return the verdict of the last `look`, without the texts that may contain users' data."""
        return self._judge({server_id: reports.public(report) for server_id, report in self._known.items()})

    def _judge(self, known: Mapping[str, ServerReport]) -> Verdict:
        node = self.node
        membership = node.raft.membership if node.raft else Membership("", ())
        verdict = judge(node.settings.server_id, membership, known, node.inspector.outlook)
        return verdict.with_migration(self._migration)

    def regular_indexes(self) -> dict[str, int]:
        """Return the index of each server's newest regular snapshot, as of the last `look`, by server id."""
        return {name: each.regular_index for name, each in self._known.items() if each.regular_index is not None}

    def may_be_absent(self, server_id: str) -> bool:
        """
        Return whether a peer's absence is expected: it announced its shutdown, or hasn't reported since we started.
        """
        last = self._last_reports.get(server_id)
        is_refused = self.node.inspector.link(server_id).state is LinkState.REFUSED
        return not is_refused and server_id != self.node.settings.server_id and (last is None or last.is_stopping)

    def is_still_healthy(self) -> bool:
        """
        Return whether the cluster was healthy at the last `look` and a quick check finds no change, so no look is
        needed.
        """
        if self._healthy_glance is None or self._healthy_glance != self.node.inspector.glance():
            return False
        self._looked = self._seconds()
        return True

    def ready(self) -> str:
        """
        Return why this server can't serve clients, or "" if it is ready. The text is public, so it omits users' data.
        """
        health = self.look()
        for problem in self.public_verdict().problems if health.verdict.problems else ():
            is_down = problem.code == reason_codes.VOTERS_DOWN
            if problem.code == reason_codes.NO_MAJORITY or (
                health.server_id in problem.server_ids and (problem.is_out or is_down)
            ):
                return problem.sentence
        is_ready = self._has_caught_up and self.node.inspector.is_fit_for_clients()
        return "" if is_ready else "This server hasn't caught up with the leader yet."

    def _track_leader(self, status: NodeStatus, leaders: ServerReport | None, now: float) -> None:
        if status.leader_id is None:
            self._lag.clear()
            return
        if not self._elections or self._elections[-1][0] != status.term:
            self._elections.append((status.term, now))
        if self.node.inspector.pauses_to_compare:
            self._paused_at = now
        lag = self._lag
        if leaders is not None and leaders.leader_id == status.leader_id:
            is_news = not lag or lag[-1].index < leaders.applied_index
            if is_news and len(lag) < MAX_LAG_TARGETS:
                lag.append(Target(leaders.applied_index, now))
        if lag:
            self._has_caught_up |= lag.advance(status.applied_index) is not None
        elif status.role == "leader" or now - self._elections[-1][1] > FRESH_S:
            # No report says how far the leader is.
            raft = self.node.raft
            self._has_caught_up |= raft is not None and raft.has_applied_own_term

    def _report(self, status: NodeStatus, reasons: list[Reason], now: float) -> ServerReport:
        reasons = [reason for reason in reasons if reason.code != reason_codes.VOTERS_DOWN]
        reasons += [Reason(reason_codes.ENCRYPTION, _as_sentence(sentence)) for sentence in self._warnings()]
        down = self._down(status, now)
        if status.leader_id is not None:
            reasons += self._slow_reasons(status, down, now)
        # A reason's grace period must not run out while its server is down, or it would be reported upon the return.
        reasons = [each for each in reasons if not is_explained_by(each, down)]
        count_clients = self.node.meters.count_clients
        return ServerReport(
            term=status.term,
            leader_id=status.leader_id,
            applied_index=status.applied_index,
            snapshot_index=status.snapshots.index,
            regular_index=self.node.inspector.regular_index,
            uptime_s=now - self._began,
            clients=count_clients() if count_clients else None,
            findings=self._grace.lasting(reasons, now - self._looked),
            down=down,
            # A new leader doesn't know the match index of a member that hasn't responded.
            lags={each.server_id: each.lag for each in status.members if each.lag is not None and each.match_index},
            writes_per_s=self.load[0],
            latency_s=self.load[1],
            distribution=self.node.inspector.distribution,
        )

    def _down(self, status: NodeStatus, now: float) -> dict[str, Absence]:
        raft = self.node.live_raft()
        if raft is None:
            return {}
        # For a leader, a voter without a link is down. A follower goes by its own links only until a new leader has had
        # time to notice which voters are silent.
        notice_s = 2 * raft.liveness.longest_timeout_s()
        by_link = status.leader_id in (None, status.server_id) or now - self._elections[-1][1] < notice_s
        silent = silent_voters(raft) if status.leader_id is not None else ()
        down = {
            member.server_id: member
            for member in status.members
            if raft.membership.is_voter(member.server_id)
            and (member.server_id in silent or (by_link and member.link not in LINKED))
        }
        self._down_since = {server_id: self._down_since.get(server_id, now) for server_id in down}
        return {
            server_id: self._absence(member, now - self._down_since[server_id]) for server_id, member in down.items()
        }

    def _absence(self, member: MemberStatus, for_s: float) -> Absence:
        link = self.node.inspector.link(member.server_id)
        why = _why_down(link)
        if link.state is LinkState.REFUSED:
            return Absence(why, for_s, _as_sentence(member.link), needs_upgrade=link.needs_upgrade)
        if (last := self._last_reports.get(member.server_id)) and last.failure:
            detail = _as_sentence(last.failure)
            return Absence("stopped by itself", for_s, detail, "" if last.is_failure_public else detail)
        return Absence(why, for_s)

    def _slow_reasons(self, status: NodeStatus, down: Mapping[str, Absence], now: float) -> Iterator[Reason]:
        """
        Yield the problems that matter only if they persist: broken links, learners that are down, lag, frequent
        elections.
        """
        for member in status.members:
            if (member.link in LINKED and not self._is_silent_learner(member)) or member.server_id in down:
                continue
            absence = self._absence(member, 0)
            server_id, why = member.server_id, absence.detail.rstrip(".") or absence.why
            private = why if absence.private else ""
            if member.role in VOTING:
                sentence = (
                    f"{status.server_id} has no link to {server_id} ({why}), although the leader is in contact with "
                    "both."
                )
                yield Reason(reason_codes.LINK_DOWN, sentence, server_id, grace_s=USUAL_WAIT_S, private=private)
            elif member.role == "learner" and status.role == "leader":
                sentence = f"The learner {server_id} is down ({why})."
                yield Reason(reason_codes.LEARNER_DOWN, sentence, server_id, is_out=True, grace_s=1.0, private=private)
        if self._lag and (lag_s := now - max(self._lag[0].since, self._paused_at)) >= USUAL_WAIT_S:
            yield Reason(reason_codes.LAGGING, f"This server is {rough(lag_s)} behind the leader.")
        if len(self._elections) == MANY_LEADERS and now - self._elections[0][1] < 60:
            yield Reason(
                reason_codes.LEADER_CHANGES, f"There were at least {MANY_LEADERS} elections in the last minute."
            )

    def _is_silent_learner(self, member: MemberStatus) -> bool:
        """Return whether this server leads, and a learner accepts its messages, but nothing arrives in return."""
        raft = self.node.live_raft()
        if raft is None or not isinstance(raft.role, Leader) or (member.role, member.link) != ("learner", "connected"):
            return False
        # A learner with a hanging disk is silent, too, but it still sends reports that name the cause.
        return raft.role.is_silent(member.server_id) and member.server_id not in self.notices.heard

    def _server(
        self,
        member: MemberStatus,
        leader_id: str | None,
        verdict: Verdict,
        down: Mapping[str, Absence],
        known: Mapping[str, ServerReport],
    ) -> ServerHealth:
        server_id = member.server_id
        absence, report = down.get(server_id), known.get(server_id)
        about = [
            each for each in verdict.problems if server_id in each.server_ids and each.code != reason_codes.NO_LEADER
        ]
        # Only the leader watches learners.
        is_absent = member.role not in VOTING and member.link not in LINKED
        if absence is not None or is_absent:
            state = "down"
        else:
            state = "out" if any(problem.is_out for problem in about) else "warning" if about else "up"
        return ServerHealth(
            server_id=server_id,
            address=member.address,
            role="leader" if server_id == leader_id else member.role,
            state=state,
            why_down=absence.why if absence else _why_down(self.node.inspector.link(server_id)) if is_absent else "",
            down_s=absence.for_s if absence else None,
            version=member.version,
            client_address=member.client_address,
            admin_address=member.admin_address,
            lag=self.leaders.lags.get(server_id) if self.leaders else None,
            applied_index=report.applied_index if report else None,
            snapshot_index=report.snapshot_index if report else None,
            clients=report.clients if report else None,
            uptime_s=report.uptime_s if report else None,
            machine_version=member.machine_version,
            fingerprint=member.fingerprint,
            has_active_code=member.has_active_code,
            distribution=report.distribution if report else "",
            code_failed=member.code_failed,
            changed_keys=member.changed_keys,
        )


class _Debouncer:
    """
    Debounces reasons: reports each one only after it has lasted for its `grace_s`.

    A reason's timer runs up while the reason is present, and down while it is absent. So a slow disk is detected
    although every write eventually completes, but a busy server isn't blamed for a few waits.
    """

    def __init__(self) -> None:
        self._lasted_s: dict[tuple[str, str], float] = {}
        self._counting: dict[tuple[str, str], Reason] = {}

    @property
    def is_counting(self) -> bool:
        """Whether any reason's timer is above zero, because that reason was present recently."""
        return bool(self._lasted_s)

    def lasting(self, reasons: Iterable[Reason], passed_s: float) -> tuple[Reason, ...]:
        """
        Advance the timers by `passed_s`, given the reasons that are present now, and return the reasons to report.
        """
        reasons = list(reasons)
        at_once = [reason for reason in reasons if not reason.grace_s]
        waiting = {(reason.code, reason.server_id): reason for reason in reasons if reason.grace_s}
        # What happened during a pause of this process is unknown.
        passed_s = min(passed_s, 1.0)
        for key in [key for key in self._lasted_s if key not in waiting]:
            self._lasted_s[key] -= passed_s
            if self._lasted_s[key] <= 0:
                del self._lasted_s[key]
                self._counting.pop(key, None)
        for key, reason in waiting.items():
            self._lasted_s[key] = min(self._lasted_s.get(key, 0.0) + passed_s, reason.grace_s)
            if key in self._counting or self._lasted_s[key] >= reason.grace_s:
                self._counting[key] = reason
        worse = {(reason.code, reason.server_id) for reason in at_once}
        return (*at_once, *(reason for key, reason in self._counting.items() if key not in worse))


def _migration_in(reasons: Iterable[Reason]) -> str:
    """
    Return the sentence about a migration that is running or imminent; empty if there is none.

    A migration is imminent unless it waits for a member that is known to have different code. Otherwise, a script could
    take the moment between the last restart and the migration's start for the end of the deployment.
    """
    codes = reason_codes.MIGRATION_RUNS, reason_codes.MIGRATION_WAITS
    return next((each.sentence for each in reasons if each.code in codes and not each.server_id), "")


def _why_down(link: LinkDiagnosis) -> str:
    """Say in a few words why a member is down, such as "connection refused"."""
    return link.cause.lower() if link.state is LinkState.UNREACHABLE else _WHY_DOWN[link.state]


def _as_sentence(text: str) -> str:
    return text[:1].upper() + text[1:].rstrip(".") + "."
