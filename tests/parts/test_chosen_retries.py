"""A job decides about its next attempt with `RetryIn` and `GiveUp`."""

import asyncio
import pickle
from datetime import timedelta

import pytest

from tests.support.lone_parts import seconds
from tests.support.typed_log import Log
from txraft import Machine, command
from txraft.core.levels import Level
from txraft.errors import UpgradePending
from txraft.parts import Failed, GiveUp, Jobs, RetryIn, Schedule, on_failed
from txraft.testing import InMemory
from txraft.typed.json.description import describe_machine
from txraft.typed.state_machine import TypedStateMachine

DAY = timedelta(days=1)


class Counting(Jobs[str]):
    failures: int

    @command
    def fail(self, id: int, token: int, error: str) -> bool:
        self.failures += 1
        return super().fail(id, token, f"counted: {error}")


class Shop(Machine):
    charges: Jobs[str]
    counting: Counting
    schedule: Schedule
    given_up: list[tuple[str, int, str]]

    @on_failed("charges")
    def note(self, job: Failed[str]) -> None:
        self.given_up.append((job.payload, job.attempts, job.error))
        if other := self.counting.job_of("other"):
            self.counting.fail(other.id, other.token, "by the hook")

    @command
    def postpone(self) -> None:
        raise RetryIn(DAY)


@pytest.fixture
def cluster():
    return InMemory(Shop)


@pytest.fixture
def shop(cluster):
    return cluster.connect()


def work(jobs, choose, **options):
    """Run the due jobs, each of which raises what `choose` returns for its payload. Return the payloads."""
    payloads = []
    for job in jobs.work(**options):
        with job:
            payloads.append(job.payload)
            if error := choose(job.payload):
                raise error
    return payloads


def listed(jobs):
    return [(each.state, each.attempt, each.due) for each in jobs.listing()]


@pytest.mark.gate
def test_a_retry_waits_for_its_delay_and_uses_an_attempt(cluster, shop):
    shop.charges.put("a", attempts=3, backoff=2 * DAY)
    assert work(shop.charges, lambda _: RetryIn(DAY)) == ["a"]
    assert listed(shop.charges) == [("waiting", 1, DAY)]
    cluster.pass_time(DAY)
    assert work(shop.charges, lambda _: RetryIn(seconds(0))) == ["a", "a"]
    assert cluster.machine.given_up == [("a", 3, "the job asked for a retry in 0 seconds")]


def test_a_job_that_gives_up_is_a_dead_letter_and_can_be_retried_with_all_its_attempts(cluster, shop):
    shop.charges.put("a", key="a")
    work(shop.charges, lambda _: GiveUp("declined"))
    assert cluster.machine.given_up == [("a", 1, "declined")]
    assert shop.charges.retry(1)
    work(shop.charges, lambda _: OSError())
    assert listed(shop.charges) == [("waiting", 1, seconds(1))]


def test_a_choice_affects_only_its_own_job_in_a_batch(cluster, shop):
    for number in range(30):
        shop.charges.put(str(number))
    choices = {"10": GiveUp, "11": RetryIn(DAY), "12": OSError()}
    assert work(shop.charges, choices.get, batch=16) == [*map(str, range(30))]
    assert listed(shop.charges) == [("failed", 1, None), ("waiting", 1, DAY), ("waiting", 1, seconds(1))]
    cluster.machine.charges.check()


def test_a_job_that_a_hook_fails_keeps_its_back_off(shop):
    shop.charges.put("a")
    shop.counting.put("b")
    shop.counting.claim("other")
    work(shop.charges, lambda _: GiveUp())
    assert listed(shop.counting) == [("waiting", 1, seconds(1))]


def test_a_postponed_slot_holds_up_a_schedule_without_overlap_until_it_gives_up(cluster, shop):
    shop.schedule.add("report", every=DAY, overlap=False)
    for choice, count in ((RetryIn(1.5 * DAY), 1), (None, 0), (GiveUp(), 1), (None, 1)):
        cluster.pass_time(DAY)
        assert len(work(shop.schedule, lambda _: choice)) == count  # noqa: B023
    assert listed(shop.schedule.jobs) == [("failed", 2, None)]


def test_a_choice_goes_through_an_overridden_fail(cluster, shop):
    shop.counting.put("a")
    work(shop.counting, lambda _: GiveUp("declined"))
    assert (cluster.machine.counting.failures, shop.counting.failed()[0].error) == (1, "counted: declined")


@pytest.mark.parametrize("delay", ["120", 120, float("nan"), None, seconds(-1), 367 * DAY], ids=repr)
def test_an_invalid_delay_is_an_ordinary_failure_that_names_the_mistake(shop, delay, caplog):
    shop.charges.put("a")
    work(shop.charges, lambda _: RetryIn(delay))
    assert listed(shop.charges) == [("waiting", 1, seconds(1))]
    assert str(caplog.records[0].exc_info[1]).startswith("the delay of RetryIn is ")


def test_the_servers_refuse_an_invalid_delay(shop):
    shop.charges.put("a")
    job = shop.charges.claim("worker")
    with pytest.raises(ValueError, match="delay is -1 seconds"):
        shop.charges._txraft_fail(job.id, job.token, "", seconds(-1))


def test_a_reason_of_any_size_and_type_is_stored(shop):
    reasons = {"a": "x" * 2_000_000, "b": "\ud83d", "c": KeyError("card"), "d": ""}
    for payload in reasons:
        shop.charges.put(payload)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("txraft.parts.leases.log.disabled", True)
        work(shop.charges, lambda payload: GiveUp(reasons[payload]))
    errors = [each.error for each in shop.charges.failed()]
    assert errors[:3] == ["x" * 1000, "\\ud83d", "'card'"] and errors[3].endswith("GiveUp")


def test_a_delay_survives_a_command_and_a_process_pool(shop):
    for payload in ("command", "pool"):
        shop.charges.put(payload)
    work(shop.charges, lambda it: shop.postpone() if it == "command" else pickle.loads(pickle.dumps(RetryIn(DAY))))
    assert listed(shop.charges) == [("waiting", 1, DAY)] * 2


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ([RetryIn(seconds(5)), OSError(), ExceptionGroup("", [RetryIn(DAY)])], ("waiting", 1, DAY)),
        ([RetryIn(DAY), GiveUp()], ("failed", 1, None)),
    ],
)
def test_a_choice_is_found_among_the_exceptions_of_a_task_group(cluster, shop, errors, expected):
    async def main():
        async for job in cluster.serve().part(Shop.charges).work():
            async with job:
                raise ExceptionGroup("tasks", errors)

    shop.charges.put("a")
    asyncio.run(main())
    assert listed(shop.charges) == [expected]


# -- upgrades


@pytest.mark.gate
def test_choices_begin_with_the_level_and_need_no_version():
    log = Log.of_level(Level.V0_14, Shop)
    log.call(Shop.charges.put, "a")
    job = log.call(Shop.charges.claim, "worker")
    with pytest.raises(UpgradePending):
        log.call(Shop.charges._txraft_fail, job.id, job.token, "early", None)
    log.append(log.replica.next_upgrade(Level.V0_15, False))
    assert log.replica.machine.charges._txraft_revision == 12
    # The HTTP port describes the active schema, which doesn't list the new command yet.
    assert "charges.put" in describe_machine(log.replica).methods
    restored = TypedStateMachine(Shop)
    restored.restore(log.replica.snapshot())
    assert log.call(Shop.charges._txraft_fail, job.id, job.token, "late", None)
    restored.apply(len(log.entries), log.entries[-1:], 1000)
    assert restored.machine.given_up == log.replayed(Shop).machine.given_up == [("a", 1, "late")]
