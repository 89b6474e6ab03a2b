"""The monitoring service: it sends health reports, logs changes of the verdict, and keeps a few minutes of history."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger, LogLevel

from txraft import reason_codes
from txraft.monitoring import reports
from txraft.monitoring.health import ClusterHealth, Health
from txraft.monitoring.verdict import HEALTHY, UNAVAILABLE, Verdict
from txraft.node.diagnosis.status import VOTING
from txraft.node.reason import private_in_failure
from txraft.reason_codes import meaning_of
from txraft.seams import USUAL_ABSENCE_S
from txraft.util.clock import Periodic

LOOK_S = 0.25
SAMPLE_S = 1.0
KEPT_SAMPLES = 300
KEPT_EVENTS = 100

BUSY_SAMPLES = 10
"""The number of one-second samples over which `Meters.busy_share` is averaged."""

SETTLE_S = 0.5
"""
A changed verdict is logged only after it has differed from the logged one for this long. Most elections are shorter.
"""

START_S = 5.0
"""The grace period after startup, in which a server can find its peers before it logs an unhealthy verdict."""


@attrs.frozen
class Sample:
    """
    The cluster's load during one second, as the leader reported it. Without a report, the values are None.

    :ivar time_s: seconds since 1970.
    :ivar latency_s: the mean write latency; None if there were no writes.
    :ivar lag: how many entries the slowest member was behind, ignoring voters that are down.
    """

    time_s: float
    writes_per_s: float | None
    latency_s: float | None
    lag: int | None


@attrs.frozen
class Event:
    """
    A cluster event that this server has observed, such as an election.

    :ivar time_s: seconds since 1970.
    :ivar kind: "election", "members", "code", "snapshot", "start", or the state of a new verdict.
    """

    time_s: float
    kind: str
    sentence: str


@attrs.define
class History:
    """
    The last samples and events since this server started, the oldest first.

    :ivar public_events: the same events, without the texts that may contain users' data.
    """

    samples: deque[Sample] = attrs.field(factory=lambda: deque(maxlen=KEPT_SAMPLES))
    events: deque[Event] = attrs.field(factory=lambda: deque(maxlen=KEPT_EVENTS))
    public_events: deque[Event] = attrs.field(factory=lambda: deque(maxlen=KEPT_EVENTS))


class Monitor(Periodic):
    """
    A service that checks the cluster's health and fills `history`: four times a second, or once a second while healthy.
    """

    _log = Logger()

    def __init__(
        self, health: Health, history: History, clock: IReactorTime, wall_s: Callable[[], float] = time.time
    ) -> None:
        super().__init__(clock, LOOK_S, self._look_safely)
        self._health = health
        self._history = history
        self._clock = clock
        self._wall_s = wall_s
        self._last: ClusterHealth | None = None
        self._announced_term = 0
        self._regular_indexes: dict[str, int] = {}
        self._announced_code = "", False
        """The active fingerprint at the last check, and whether this server was running different code then."""
        self._logged: object = None
        self._outdated_since: float | None = None
        self._has_failed = False
        self._has_warned = False
        """Whether a warning was logged since the cluster was last healthy."""
        self._routine_until: float | None = None
        """Until when the current problems count as routine, so that they are logged as info instead of as a warning."""

    def startService(self) -> None:
        """Start receiving the peers' reports, and start the periodic health checks."""
        super().startService()
        node = self._health.node
        node.on_report = self._health.receive
        node.on_failing = self._send_failure
        self._began = self._clock.seconds()
        self._sampled = self._began, 0, 0.0
        self._busy = deque([(self._began, node.inspector.busy_s())], maxlen=BUSY_SAMPLES)
        """For each recent sample, its time and the state machine's total busy time up to then."""
        self._record_event("start", f"{node.settings.server_id} started.")

    def stopService(self) -> None:
        """Tell the peers that this server is shutting down deliberately, and stop the checks."""
        if self.running:
            self._health.notices.send(attrs.evolve(self._health.own, is_stopping=True))
        super().stopService()

    def _send_failure(self, error: BaseException) -> None:
        report = reports.ServerReport(failure=str(error), is_failure_public=not private_in_failure(error))
        self._health.notices.send(report)

    def _look_safely(self) -> None:
        try:
            self._look()
        except Exception:
            # A program's own check may raise. That would stop the loop, and with it all reports.
            if not self._has_failed:
                self._log.failure("cannot check the cluster's health")
            self._has_failed = True
        else:
            self._has_failed = False

    def _look(self) -> None:
        now = self._clock.seconds()
        is_due = now - self._sampled[0] >= SAMPLE_S - LOOK_S / 2
        if is_due:
            self._measure_load(now)
            self._measure_busy_share(now)
        elif self._is_settled and self._health.is_still_healthy():
            return
        health = self._health.look()
        self._send()
        if is_due:
            self._sample()
        for kind, sentence in self._changes(health):
            self._record_event(kind, sentence)
        self._log_verdict(health, now)
        self._last = health

    @property
    def _is_settled(self) -> bool:
        """Whether this monitor has logged that the cluster is healthy, and hasn't seen anything else since."""
        return self._logged == (HEALTHY, set()) and self._outdated_since is None

    def _measure_load(self, now: float) -> None:
        applied = self._health.node.meters.applied
        then, count, sum_s = self._sampled
        self._sampled = now, applied.count, applied.sum_s
        writes = applied.count - count
        self._health.load = writes / (now - then), (applied.sum_s - sum_s) / writes if writes else None

    def _measure_busy_share(self, now: float) -> None:
        node = self._health.node
        then, earlier_s = self._busy[0]
        busy_s = node.inspector.busy_s()
        node.meters.busy_share = round((busy_s - earlier_s) / (now - then), 3)
        self._busy.append((now, busy_s))

    def _send(self) -> None:
        """
        Send this server's report to the peers if there is a new sample, or if its term, leader or problems have
        changed.
        """
        own = self._health.own
        news = own.term, own.leader_id, [*own.down], [finding.code for finding in own.findings]
        self._health.notices.tell(own, (self._sampled, news))

    def _sample(self) -> None:
        report, now = self._health.leaders, self._wall_s()
        if report is None:
            self._history.samples.append(Sample(now, None, None, None))
        else:
            lag = max((lag for server_id, lag in report.lags.items() if server_id not in report.down), default=0)
            self._history.samples.append(Sample(now, report.writes_per_s, report.latency_s, lag))

    def _record_event(self, kind: str, sentence: str, public: str = "") -> None:
        now = self._wall_s()
        self._history.events.append(Event(now, kind, sentence))
        self._history.public_events.append(Event(now, kind, public or sentence))

    def _changes(self, health: ClusterHealth) -> Iterator[tuple[str, str]]:
        """Yield the kind and the message of each event since the last check."""
        own = self._health.own
        if own.leader_id is not None and own.term > self._announced_term:
            self._announced_term = own.term
            yield "election", f"{own.leader_id} is the leader of term {own.term}."
        yield from self._switch(health)
        yield from self._new_snapshots()
        if self._last is None or not self._last.servers:
            return
        before = {server.server_id: server for server in self._last.servers}
        for server in health.servers:
            old, role = before.pop(server.server_id, None), _place(server.role)
            if old is None or _place(old.role) != role:
                yield "members", f"{server.server_id} is {role if role == 'catching up' else f'now a {role}'}."
            elif old.address != server.address:
                yield "members", f"{server.server_id} has moved to {server.address}."
        for server_id in before:
            yield "members", f"{server_id} was removed."

    def _new_snapshots(self) -> Iterator[tuple[str, str]]:
        """Yield an event for each new regular snapshot. Timed ones would push out all other events within minutes."""
        before = self._regular_indexes
        self._regular_indexes = self._health.regular_indexes()
        for server_id, index in sorted(self._regular_indexes.items()):
            if index > before.get(server_id, index):
                yield "snapshot", f"{server_id} has a new snapshot, up to entry {index:,}."

    def _switch(self, health: ClusterHealth) -> Iterator[tuple[str, str]]:
        """Yield an event if different code has become active. Switches that occur during a replay are ignored."""
        active, (before, had_other) = health.machine.fingerprint, self._announced_code
        if not active or self._health.node.inspector.is_replaying:
            return
        has_other = any(each.server_id == health.server_id and each.has_active_code is False for each in health.servers)
        self._announced_code = active, has_other
        # The fingerprint stays the same if only a library or a data file has changed.
        if active != before or (had_other and not has_other):
            names = ", ".join(sorted({each.distribution for each in health.servers if each.has_active_code} - {""}))
            code = f"{active} ({names})" if names else active
            yield "code", f"The cluster has switched to code {code}." if before else f"The active code is {code}."

    def _log_verdict(self, health: ClusterHealth, now: float) -> None:
        verdict = health.verdict
        if verdict.state == HEALTHY and verdict.migration:
            # A migration logs its own messages. "Healthy" follows when it has ended.
            return
        gist = verdict.state, {(problem.code, problem.server_ids) for problem in verdict.problems}
        is_overdue = self._routine_until is not None and now >= self._routine_until
        if gist == self._logged and not is_overdue:
            self._outdated_since = None
            return
        if self._outdated_since is None:
            self._outdated_since = now
        is_first = self._logged is None
        is_starting = is_first and verdict.state != HEALTHY and now - self._began < START_S
        if is_starting or now - self._outdated_since < SETTLE_S - LOOK_S / 2:
            return
        is_new, self._logged, self._outdated_since = gist != self._logged, gist, None
        level, text = self._level_of(verdict, is_first, now), _full_text(verdict)
        codes = [problem.code for problem in verdict.problems]
        self._log.emit(level, "{text}", text=text, verdict=verdict.state, problems=codes)
        if is_new:
            self._record_event(verdict.state, text, _full_text(self._health.public_verdict()))

    def _level_of(self, verdict: Verdict, is_first: bool, now: float) -> Any:
        """
        Return the log level for a verdict, and update the warning state. Starts and restarts warn only if they take
        long.
        """
        had_warned, until = self._has_warned, self._routine_until
        self._has_warned, self._routine_until = False, None
        if verdict.state == HEALTHY:
            # After a warning, log the recovery as a warning too, so that it reaches everyone who saw the problem.
            return LogLevel.warn if had_warned else LogLevel.info
        is_in_time = not had_warned and (until is None or now < until)
        if is_in_time and self._is_routine(verdict, expects_election=is_first or until is not None):
            self._routine_until = now + USUAL_ABSENCE_S if until is None else until
            return LogLevel.info
        self._has_warned = True
        # A server that waits to be added, or was removed, is no outage.
        is_outage = verdict.state == UNAVAILABLE and verdict.failures_survived is not None
        return LogLevel.error if is_outage else LogLevel.warn

    def _is_routine(self, verdict: Verdict, expects_election: bool) -> bool:
        """Return whether all of the verdict's problems are explained by servers starting or shutting down cleanly."""
        problems = [(each, meaning_of(each.code)) for each in verdict.problems]
        absent = [server_id for each, meaning in problems if meaning.is_absence for server_id in each.server_ids]
        others = {each.code for each, meaning in problems if not (meaning.is_absence or meaning.is_passing)}
        if absent or expects_election:
            others.discard(reason_codes.NO_LEADER)
        return not others and all(map(self._health.may_be_absent, absent))


def _full_text(verdict: Verdict) -> str:
    return " ".join([verdict.summary, *(problem.sentence for problem in verdict.problems[1:])])


def _place(role: str) -> str:
    return "voter" if role == "leader" or role in VOTING else role
