"""
`Schedule`: queues a job for each slot (scheduled time) of an interval or a cron expression.

The slots of an interval are plain arithmetic. Those of a cron expression depend on time zone files, which may differ
between servers. So the leader computes them outside `apply`, and writes them to the log as a *plan*: the next slot of
each schedule and, after an outage, the missed slots. Until that entry is applied, the schedule is *unplanned*.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal

from txraft import Machine, before_sending, command, helper, on_leader, query
from txraft.errors import QueueFull, UpgradePending
from txraft.parts import changes, timers
from txraft.parts.arguments import LEASE, MAX_ROWS, require_duration, require_number, require_text
from txraft.parts.jobs.state import ATTEMPTS, BACKOFF, Jobs, require_valid_job
from txraft.parts.schedule.cron import slots_of

if TYPE_CHECKING:
    from txraft.parts.jobs.working import Worker

Missed = Literal["all", "last", "none"]

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
SECOND = timedelta(seconds=1)
GRACE = timedelta(minutes=1)
REPLAN = timedelta(minutes=1)
"""
The retry delay after the leader has failed to compute a cron slot.

By then, another server may be the leader, or a missing time zone file may have been installed.
"""

MAX_SCHEDULES = 1000
MAX_SLOTS = 100
"""After an outage, at most this many missed slots of one schedule get a job. They are the latest ones."""
MAX_PLANS = 20
"""The maximum number of schedules whose next slot the leader computes for one entry."""


@dataclass(frozen=True)
class Slot:
    """
    The payload of a scheduled job.

    :ivar name: the name of the schedule.
    :ivar time: when the job was due, in UTC.
    """

    name: str
    time: datetime


@dataclass(frozen=True)
class ScheduleInfo:
    """
    A schedule and its status. See `Schedule.add` for the first fields.

    :ivar next: the next slot, in UTC. None while the leader is computing it, or if it can't.
    :ivar problem: why the leader can't compute the next slot; otherwise empty.
    :ivar dropped: how many slots got no job because the queue was full.
    :ivar skipped: how many slots got no job because of `overlap=False`.
    """

    name: str
    every: timedelta | None
    cron: str | None
    zone: str
    missed: Missed
    queue: str
    next: datetime | None
    problem: str
    dropped: int
    overlap: bool = True
    skipped: int = 0


@dataclass(frozen=True, slots=True)
class _Rule:
    """The arguments of `Schedule.add` in revision 1. Servers of release 0.3 read this class in snapshots."""

    every: timedelta | None
    cron: str | None
    zone: str
    missed: Missed
    queue: str
    grace: timedelta
    attempts: int
    backoff: timedelta


@dataclass(slots=True)
class _Entry:
    """
    The stored state of one schedule.

    :ivar after: all slots up to this time have been handled.
    :ivar due: the next slot or, if `problem` is set, when to try computing it again. None while the schedule is waiting
        for the leader's plan.
    """

    rule: _Rule
    after: datetime
    due: datetime | None
    problem: str
    dropped: int


@dataclass(frozen=True)
class _Plan:
    """
    The slots that the leader has computed for a cron schedule. `slots` are in the past, and `due` is as in `_Entry`.
    """

    name: str
    ticket: int
    slots: list[datetime]
    due: datetime
    problem: str


def _require_known(name: str, *, cron: str | None = None, zone: str = "UTC", **_: object) -> None:
    """In the client, raise ValueError for a cron expression or a time zone that the leader couldn't use."""
    if isinstance(cron, str) and isinstance(zone, str):
        now = datetime.now(UTC)
        slots_of(cron, zone, now, now, 1)


class Schedule(Machine):
    """
    Runs jobs at fixed times, like cron. Programs use `add`, and workers use `work`.

    Each schedule has a name. A time at which it is due is called a slot, and it queues one job for each slot.

    :ivar jobs: the queues of these jobs. Each holds at most 10,000, and a slot gets no job while its queue is full.
    """

    _txraft_revision = 2

    jobs: Jobs[Slot] = Jobs(max_jobs=10_000)

    _entries: dict[str, _Entry]
    _dues: list[tuple[datetime, str]]  # Timers: (due time, name) of each planned schedule.
    # For each unplanned schedule, the ticket number that its plan must have, so that a late or duplicate plan is
    # ignored.
    _unplanned: dict[str, int]
    _last_ticket: int
    # From revision 2 on:
    __skipped: dict[str, int]  # How many slots each schedule with `overlap=False` has skipped.

    @command
    @before_sending(_require_known)
    def add(
        self,
        name: str,
        *,
        every: timedelta | None = None,
        cron: str | None = None,
        zone: str = "UTC",
        missed: Missed = "last",
        queue: str = "",
        grace: timedelta = GRACE,
        attempts: int = ATTEMPTS,
        backoff: timedelta = BACKOFF,
        overlap: bool = True,
    ) -> None:
        """
        Add a schedule. Pass either `every` or `cron`. A new schedule's first slot is after now.

        If the schedule exists with the same arguments, nothing changes. If the arguments differ, it is replaced.
        It keeps its missed slots, unless `every`, `cron` or `zone` differs.

        :param every: the slots are the multiples of this interval since 1970 in UTC. So hourly slots are at minute 0.
            It must be at least one second.
        :param cron: minute, hour, day, month and weekday, as in a crontab, or a name such as "@daily". An optional
            sixth field in front gives the second. A range may wrap around, as in "SAT-SUN".
        :param zone: the time zone of `cron`, such as "Europe/Berlin". "UTC" may also be written as "utc".
        :param missed: which slots get a job after the cluster was down: "all" (the latest 100), the "last", or "none".
        :param grace: a slot counts as missed if the cluster handles it more than this long after its time.
        :param queue: the queue for the jobs. See `Jobs.put`, also for `attempts` and `backoff`.
        :param overlap: if False, skip a slot while the schedule's last job is still waiting or running, including
            between its attempts.
        :raises ValueError: an argument is invalid. Only a client checks `cron` and `zone`. If your command passes
            invalid ones, `overview` shows the problem.
        """
        if self._txraft_revision >= 2 and isinstance(zone, str) and zone.upper() == "UTC":
            zone = "UTC"
        rule = _Rule(every, cron, zone, missed, queue, grace, attempts, backoff)
        _require_valid(name, rule, overlap)
        if not overlap and self._txraft_revision < 2:
            raise UpgradePending("overlap=False needs txraft 0.4; upgrade txraft on all servers")
        if name in self._entries and (self._entries[name].rule, name not in self.__skipped) == (rule, overlap):
            return
        after = self.__handled_until(name, rule)
        if not self.remove(name) and len(self._entries) >= MAX_SCHEDULES:
            raise ValueError(f"there are {MAX_SCHEDULES} schedules already; remove one, or use delayed jobs")
        changes.put(self, self._entries, name, _Entry(rule, after, None, "", 0))
        if not overlap:
            changes.put(self, self.__skipped, name, 0)
            # The schedule's last job has no key if it was queued with `overlap=True`.
            self.jobs._txraft_give_key(queue, name, lambda slot: getattr(slot, "name", None) == name)
        self._advance(name)

    @command
    def remove(self, name: str) -> bool:
        """Remove a schedule, but not the jobs that it has queued. Return False if there is no such schedule."""
        if name not in self._entries:
            return False
        self._set_due(name, None)
        changes.discard(self, self._unplanned, name)
        changes.discard(self, self.__skipped, name)
        changes.pop(self, self._entries, name)
        return True

    @query
    def overview(self, limit: int = 100) -> list[ScheduleInfo]:
        """Return up to `limit` schedules, the oldest first."""
        require_number("limit", limit, 0, MAX_ROWS)
        return [_info(name, entry, self.__skipped.get(name)) for name, entry in islice(self._entries.items(), limit)]

    @helper
    def work(self, queue: str = "", *, lease: timedelta = LEASE, batch: int = 1) -> Worker[Slot]:
        """Return the jobs of the schedules that use this queue, to iterate over. See `Jobs.work`."""
        return self.jobs.work(queue, lease=lease, batch=batch)

    @command
    def plan(self, plans: list[_Plan]) -> None:
        """Record the cron slots that the leader has computed, and queue jobs for past ones. Clients can't call this."""
        for plan in plans:
            if self._unplanned.get(plan.name) == plan.ticket:
                changes.pop(self, self._unplanned, plan.name)
                changes.assign(self, self._entries[plan.name], "problem", plan.problem)
                self._put(plan.name, plan.slots)
                self._set_due(plan.name, plan.due)

    @on_leader(plan)
    def _compute_plans(self) -> tuple[list[_Plan]] | None:
        plans: list[_Plan] = []
        for name, ticket in islice(self._unplanned.items(), MAX_PLANS):
            entry = self._entries[name]
            try:
                slots, due = slots_of(entry.rule.cron or "", entry.rule.zone, entry.after, self.now, MAX_SLOTS)
                plans.append(_Plan(name, ticket, slots, due, ""))
            except ValueError as error:
                plans.append(_Plan(name, ticket, [], self.now + REPLAN, str(error)[:500]))
            # Limit the work, since the leader sends no heartbeats while this runs.
            if sum(len(plan.slots) for plan in plans) >= MAX_SLOTS:
                break
        return (plans,) if plans else None

    def wake_at(self) -> datetime | None:
        return self._dues[0][0] if self._dues else None

    def wake(self) -> None:
        for due, name in timers.due(self._dues, self.now):
            entry = self._entries[name]
            # A missed slot is left to the leader, since only the leader can compute whether later slots were missed,
            # too.
            if entry.rule.cron is not None and not entry.problem and self.now - due <= entry.rule.grace:
                self._put(name, [due])
            self._advance(name)

    def check(self) -> None:
        dues = [(entry.due, name) for name, entry in self._entries.items() if entry.due is not None]
        assert self._dues == sorted(dues), "the timers aren't those of the schedules"
        assert {*self._unplanned} == {*self._entries} - {name for _, name in dues}, "a schedule has no next slot"
        assert all(self._entries[name].after < due for due, name in dues), "a slot would get a second job"
        assert self.__skipped.keys() <= self._entries.keys(), "a removed schedule has left its count behind"

    def __handled_until(self, name: str, rule: _Rule) -> datetime:
        """
        Return the time after which the slots of a new `rule` start.

        After an outage, `add` may be applied before the leader's plan for the missed slots. So from revision 12 of
        `jobs` on, a rule with the same slots continues where the old rule stopped.
        """
        old = self._entries.get(name)
        if old is None or self.jobs._txraft_revision < 12:
            return self.now
        has_same_slots = (old.rule.every, old.rule.cron, old.rule.zone) == (rule.every, rule.cron, rule.zone)
        return old.after if has_same_slots else self.now

    def _advance(self, name: str) -> None:
        """
        Advance a schedule to now.

        For an interval, queue the jobs of past slots and set the timer. For a cron expression, request a plan from the
        leader.
        """
        entry = self._entries[name]
        every = entry.rule.every
        if every is None:
            self._set_due(name, None)
            self._last_ticket += 1
            changes.put(self, self._unplanned, name, self._last_ticket)
            return
        first, stop = (entry.after - EPOCH) // every + 1, (self.now - EPOCH) // every + 1
        self._put(name, [EPOCH + number * every for number in range(first, stop)[-MAX_SLOTS:]])
        self._set_due(name, EPOCH + stop * every)

    def _put(self, name: str, slots: list[datetime]) -> None:
        """Queue jobs for a schedule's newly passed `slots`, as far as its `missed` policy allows."""
        if not slots:
            return
        entry = self._entries[name]
        rule = entry.rule
        changes.assign(self, entry, "after", slots[-1])
        if rule.missed != "all" and self.now - slots[0] > rule.grace:
            slots = slots[-1:] if rule.missed == "last" or self.now - slots[-1] <= rule.grace else []
        # For `overlap=False`, give the jobs a key. A queue has at most one waiting or running job for each key.
        keyed: dict[str, Any] = {"key": name} if name in self.__skipped else {}
        for time in slots:
            before = self.jobs.totals().put
            try:
                self.jobs.put(Slot(name, time), queue=rule.queue, attempts=rule.attempts, backoff=rule.backoff, **keyed)
            except QueueFull:
                changes.assign(self, entry, "dropped", entry.dropped + 1)
                continue
            if keyed and self.jobs.totals().put == before:
                changes.put(self, self.__skipped, name, self.__skipped[name] + 1)

    def _set_due(self, name: str, due: datetime | None) -> None:
        entry = self._entries[name]
        if entry.due is not None:
            changes.remove_timer(self, self._dues, (entry.due, name))
        changes.assign(self, entry, "due", due)
        if due is not None:
            changes.add_timer(self, self._dues, (due, name))


def _require_valid(name: str, rule: _Rule, overlap: bool) -> None:
    require_text("name", name)
    require_text("zone", rule.zone)
    if (rule.every is None) == (rule.cron is None):
        raise ValueError("pass either `every`, such as timedelta(hours=1), or `cron`, such as '30 2 * * *'")
    if rule.every is None:
        require_text("cron", rule.cron)
    else:
        require_duration("every", rule.every, SECOND)
        if rule.zone != "UTC":
            raise ValueError(f"zone is {rule.zone!r}, but an interval has no time zone; use `cron`")
    if rule.missed not in ("all", "last", "none"):
        raise ValueError(f"missed is {rule.missed!r}; use 'all', 'last' or 'none'")
    if not isinstance(overlap, bool):
        raise TypeError(f"overlap is {overlap!r}; use True or False")
    require_duration("grace", rule.grace, SECOND)
    require_valid_job(rule.queue, rule.attempts, rule.backoff)


def _info(name: str, entry: _Entry, skipped: int | None) -> ScheduleInfo:
    rule, due = entry.rule, None if entry.problem else entry.due
    arguments = rule.every, rule.cron, rule.zone, rule.missed, rule.queue
    return ScheduleInfo(name, *arguments, due, entry.problem, entry.dropped, skipped is None, skipped or 0)
