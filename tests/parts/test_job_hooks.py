"""`on_failed`: the machine learns that a job has failed for good, in the same entry."""

from __future__ import annotations

import copy
from datetime import timedelta

import pytest
from twisted.logger import capturedLogs

from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.parts import Database, Failed, Jobs, Locks, Schedule, on_failed
from txraft.testing import InMemory, pass_time
from txraft.typed.state_machine import TypedStateMachine


class Billing(Machine):
    charges: Jobs[list[str]] = Jobs(max_failed=1)
    seen: list[str]

    @on_failed("charges")
    def note(self, job: Failed[list[str]]) -> None:
        self.seen.append(f"{job.id} {job.payload.pop()} {job.attempts} {job.error[:15]}")


class Shop(Machine):
    billing: Billing
    other: Jobs[list[str]]
    schedule: Schedule
    seen: list[str]

    @on_failed("billing.charges", queue="cards")
    @on_failed("schedule.jobs")
    def raises(self, job: Failed) -> None:
        self.seen.append(f"before {job.id}")
        raise KeyError(job.id)

    @on_failed("billing.charges", queue="cards")
    def then(self, job: Failed[list[str]]) -> None:
        self.seen.append(f"{job.payload} after {len(self.billing.seen)}")


def fail(jobs: Jobs, payload: object, queue: str = "") -> None:
    jobs.put(payload, attempts=1, queue=queue)
    job = jobs.claim("worker", queue=queue)
    assert jobs.fail(job.id, job.token, "oops")


def test_each_way_to_fail_for_good_calls_the_hook_once_and_nothing_else_does() -> None:
    shop = Shop()
    charges = shop.billing.charges
    charges.put(["fails twice"], attempts=2, backoff=timedelta())
    for token in (1, 2, 2):
        charges.claim("ann")
        charges.fail(1, token, "oops")
    for payload in ("dies", "unreadable", "dropped", "cancelled"):
        charges.put([payload], attempts=1)
    for worker in ("ann", "bob", "cleo"):
        charges.claim(worker)
    charges.leave("bob", error="unreadable")
    assert charges.drop(4, force=True) and charges.cancel(5)
    pass_time(shop, timedelta(seconds=30))
    fail(shop.other, ["of another part"])
    assert shop.billing.seen == ["1 fails twice 2 oops", "3 unreadable 1 unreadable", "2 dies 1 the lease ended"]
    assert ([each.payload for each in charges.failed()], shop.seen) == ([["dies"]], [])


@pytest.mark.gate
def test_an_exception_of_a_hook_is_logged_and_stops_nothing() -> None:
    log = Log(Shop)
    charges = Shop.billing.charges
    log.call(charges.put, ["a"], queue="cards", attempts=1)
    log.call(charges.claim, "worker", queue="cards")
    with capturedLogs() as events:
        assert log.call(charges.fail, 1, 1, "oops") is True
    assert [(each["hook"], each["log_failure"].type) for each in events] == [("Shop.raises", KeyError)]
    assert isinstance(log.replica.bug[0], KeyError), "the simulation reports it"
    assert (log.replica.machine.seen, len(log.ask(charges.failed, "cards"))) == (["before 1", "['a'] after 1"], 1)


def test_an_error_that_depends_on_the_server_is_no_outcome_of_a_hook() -> None:
    class Greedy(Billing):
        def note(self, job: Failed[list[str]]) -> None:
            raise MemoryError

    with pytest.raises(MemoryError):
        fail(Greedy().charges, ["an override inherits the hook"])


def test_a_hook_may_end_other_jobs_whose_leases_are_over() -> None:
    class Strict(Machine):
        jobs: Jobs[int]

        @on_failed("jobs")
        def drop_the_rest(self, job: Failed[int]) -> None:
            self.jobs.drop(2, force=True)
            self.jobs.retry(job.id)

    strict = Strict()
    for number in (1, 2):
        strict.jobs.put(number, attempts=1)
        strict.jobs.claim(str(number))
    pass_time(strict, timedelta(seconds=30))
    strict.jobs.check()
    assert [(each.id, each.state) for each in strict.jobs.listing()] == [(1, "waiting")]


@pytest.mark.gate
def test_hooks_are_code_so_a_restored_a_copied_and_a_migrated_machine_have_theirs() -> None:
    class Later(Machine):
        version = 2
        payments: Jobs[list[str]]
        lost: list[int]

        @migration(drop="seen")
        def from_1(self, old: Billing) -> None:
            self.payments = old.charges

        @on_failed("payments")
        def note_id(self, job: Failed[list[str]]) -> None:
            self.lost.append(job.id)

    log = Log(Later, Billing)
    log.call(Billing.charges.put, ["a"], attempts=1)
    log.call(Billing.charges.claim, "worker")
    restored = TypedStateMachine(Billing)
    restored.restore(log.replica.snapshot())
    for billing in (restored.machine, copy.deepcopy(log.replica.machine)):
        billing.charges.fail(1, 1, "oops")
        assert billing.seen == ["1 a 1 oops"]
    assert not log.migrate()
    log.call(Later.payments.fail, 1, 1, "oops")
    assert log.replica.machine.lost == log.replayed(Later).machine.lost == [1]


class Stored(Machine):
    db: Database = Database("CREATE TABLE lost (id INTEGER PRIMARY KEY)")
    jobs: Jobs[str]
    count: int

    @on_failed("jobs")
    def note(self, job: Failed[str]) -> None:
        self.count += 1
        self.db.execute("INSERT INTO lost VALUES (?)", (job.id,))
        self.jobs.put("follow-up", queue="later")
        if job.payload == "raise":
            raise ValueError("as asked")

    @command
    def complete_and_raise(self, id: int, token: int) -> None:
        self.jobs.complete(id, token)
        raise ValueError("as asked")

    @command
    def put_half_an_emoji(self) -> None:
        self.jobs.put("\ud83d", attempts=1)

    @query
    def effects(self) -> tuple[int, int, int]:
        return self.count, len(self.db.execute("SELECT * FROM lost")), len(self.jobs.listing("later"))


@pytest.mark.parametrize(("payload", "effects"), [("raise", (0, 0, 0)), ("return", (1, 1, 1))])
def test_with_a_database_only_the_hook_is_rolled_back(payload: str, effects: tuple[int, ...]) -> None:
    log = Log(Stored)
    log.call(Stored.jobs.put, payload, attempts=1)
    log.call(Stored.jobs.claim, "worker")
    with pytest.raises(ValueError, match="as asked"):
        log.call(Stored.complete_and_raise, 1, 1)
    assert log.call(Stored.jobs.fail, 1, 1, "oops")
    assert (log.ask(Stored.effects), len(log.ask(Stored.jobs.failed))) == (effects, 1)


def test_a_job_that_cannot_be_delivered_fails_although_its_claim_is_rolled_back() -> None:
    stored, seen = InMemory(Stored).connect(), []
    for payload in "ab":
        stored.put_half_an_emoji()
        stored.jobs.put(payload)
    for job in stored.jobs.work():
        with job:
            seen.append(job.payload)
    assert (seen, stored.effects(), stored.jobs.totals().finished) == (["a", "b"], (2, 2, 2), 2)


async def waits(self, job): ...
def takes_nothing(self): ...


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (
            lambda: on_failed("job")(lambda self, job: None),
            r"Wrong.hook has @on_failed\('job'\), but Wrong has no Jobs",
        ),
        (lambda: on_failed("locks")(lambda self, job: None), "has no Jobs of that name"),
        (lambda: on_failed("jobs.jobs")(lambda self, job: None), "has no Jobs of that name"),
        (lambda: on_failed(takes_nothing), "needs the name of a part as a string"),
        (lambda: on_failed("jobs", queue=7), "queue is 7"),
        (lambda: on_failed("jobs")(waits), "without `async` or `yield`"),
        (lambda: on_failed("jobs")(takes_nothing), "must take `self` and one argument"),
    ],
)
def test_a_hook_that_could_never_run_is_refused_at_the_start(make, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        body = {"__annotations__": {"jobs": Jobs[int], "locks": Locks}, "hook": make()}
        TypedStateMachine(type("Wrong", (Machine,), body))
