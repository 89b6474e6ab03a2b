"""`InMemory`, as the tests of a user's program use it."""

import asyncio
import dataclasses
import pathlib
import socket
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.readme import blocks
from txraft import Machine, command, helper, query
from txraft.client import Remote, disconnect, watch
from txraft.errors import AnswerNotKept, CommandTooLarge, LockLost, LockTimeout, Stopped, Unavailable
from txraft.parts import Coordinator, Jobs, Locks, Schedule
from txraft.testing import InMemory
from txraft.testing.memory import replica

SECOND, HOUR, DAY = timedelta(seconds=1), timedelta(hours=1), timedelta(days=1)
START = datetime(2030, 1, 1, tzinfo=UTC)
DEADLINE_S = 30


@dataclasses.dataclass
class Order:
    items: list[str]


class SoldOut(Exception):
    pass


class Shop(Machine):
    orders: list[Order]
    alarms: list[timedelta]
    rings: list[datetime]
    mails: Jobs[Order]
    locks: Locks
    reports: Schedule

    @command
    def order(self, order: Order) -> Order:
        if not order.items:
            raise SoldOut(self.orders)
        self.orders.append(order)
        self.mails.put(order)
        return order

    @command
    def echo(self, text: str, times: int = 1) -> str:
        return text * times

    @command
    def ring_in(self, delay: timedelta) -> None:
        self.alarms = sorted([*self.alarms, self.elapsed + delay])

    @query
    def count(self) -> int:
        return len(self.orders)

    @helper
    async def nap(self, seconds: float) -> None:
        await Remote.of(self).sleep(seconds)

    def wake_at(self):
        return min(self.alarms, default=None)

    def wake(self):
        self.alarms.pop(0)
        self.rings.append(self.now)


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("a socket was used"))
    return InMemory(Shop, now=START)


@pytest.fixture
def shop(cluster):
    with cluster.connect(Shop, "127.0.0.1:1", timeout=3) as shop:
        yield shop


@pytest.mark.gate
def test_arguments_results_and_exceptions_are_copies(cluster, shop):
    order = Order(["tea"])
    shop.order(order).items.append("from the result")
    order.items.append("from the argument")
    cluster.queued(Shop.mails)[0].items.append("from the job")
    with pytest.raises(SoldOut) as raised:
        shop.order(Order([]))
    assert raised.value.args[0] is not cluster.machine.orders
    assert cluster.machine.orders == cluster.queued(Shop.mails) == [Order(["tea"])]


def test_calls_are_checked_as_by_a_cluster(shop):
    with pytest.raises(TypeError, match="Expected `str`"):
        shop.echo(1)
    with pytest.raises(CommandTooLarge):
        shop.echo("x" * (2 << 20))
    with pytest.raises(AnswerNotKept):
        shop.echo("x", 70_000)
    with pytest.raises(AttributeError, match="neither a @command nor a @query"):
        _ = shop.orders
    with pytest.raises(TypeError, match="only a @query can be watched"):
        next(watch(shop.echo, "x"))
    disconnect(shop)
    with pytest.raises(Unavailable, match="closed"):
        shop.count()


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda _: InMemory(Shop()), "pass the class"),
        (lambda _: InMemory(Machine), "neither a @command nor a @query"),
        (lambda _: InMemory(Shop, now=datetime(2030, 1, 1)), "time zone"),
        (lambda cluster: cluster.connect(Coordinator, ""), "make another InMemory for Coordinator"),
        (lambda cluster: cluster.serve("raft.conf", machine=Coordinator), "make another InMemory"),
        (lambda cluster: cluster.pass_time(5), "not a timedelta"),
        (lambda cluster: cluster.pass_time(-HOUR), "can't go back"),
        (lambda cluster: cluster.queued(Shop.reports), "Shop.reports.jobs for a Schedule"),
        (lambda cluster: cluster.queued(Coordinator.jobs), "not a Jobs part of Shop"),
    ],
)
def test_a_mistake_in_the_test_is_named(cluster, mistake, message):
    with pytest.raises((TypeError, ValueError), match=message):
        mistake(cluster)


def test_each_timer_fires_at_its_own_time(cluster, shop):
    for delay in (DAY, HOUR, timedelta(), 2 * DAY):
        shop.ring_in(delay)
    assert cluster.machine.rings == [START]
    cluster.pass_time(DAY)
    assert cluster.machine.rings == [START, START + HOUR, START + DAY]


@pytest.mark.gate
@pytest.mark.parametrize(("wake", "message"), [(lambda self: {}[7], "KeyError: 7"), (lambda self: None, "always has")])
def test_a_broken_timer_fails_the_test(wake, message, monkeypatch):
    monkeypatch.setattr(replica, "MAX_ROUNDS", 100)
    cluster = InMemory(type("Broken", (Shop,), {"wake": wake}))
    cluster.connect().ring_in(HOUR)
    with pytest.raises(RuntimeError, match=message):
        cluster.pass_time(DAY)


def test_a_schedule_queues_a_job_for_each_slot(cluster, shop):
    shop.reports.add("daily", cron="0 3 * * *", zone="Europe/Berlin")
    cluster.pass_time(3 * DAY)
    assert [slot.time for slot in cluster.queued(Shop.reports.jobs)] == [START + 2 * HOUR + n * DAY for n in range(3)]


def test_a_loop_ends_when_no_job_is_due_and_a_failed_attempt_waits_for_its_backoff(cluster, shop):
    def work():
        attempts = []
        for job in worker:
            with job:
                attempts.append((*job.payload.items, job.attempt))
                assert attempts[-1] != ("tea", 1)
        return attempts

    worker = shop.mails.work()
    shop.order(Order(["tea"]))
    shop.order(Order(["milk"]))
    assert work() == [("tea", 1), ("milk", 1)]
    assert (work(), cluster.queued(Shop.mails), cluster.queued(Shop.mails, "other")) == ([], [Order(["tea"])], [])
    cluster.pass_time(HOUR)
    assert (work(), cluster.queued(Shop.mails)) == ([("tea", 2)], [])


def test_a_loop_goes_on_to_a_last_attempt_after_a_batch_that_ends_with_a_failure(shop, monkeypatch):
    monkeypatch.setattr("txraft.parts.jobs.working.PREFETCHED_S", 1000)
    for item in ("first", "done", "fails", "once"):
        shop.mails.put(Order([item]), attempts=1 if item == "once" else 2)
    seen = []
    for job in shop.mails.work(lease=DAY, batch=64):
        with job:
            seen += job.payload.items
            assert seen[-1] != "fails"
    assert seen == ["first", "done", "fails", "once"]


def test_a_client_keeps_its_lock_and_its_job_while_time_passes_and_a_dead_one_loses_them(cluster, shop):
    shop.order(Order(["tea"]))
    shop.locks.acquire("other", "dead", 10 * SECOND)
    for job in shop.mails.work():
        with job, shop.locks.hold("report", owner="ann") as hold:
            cluster.pass_time(1000 * DAY)
            seen = hold.is_held, shop.locks.owner("report"), shop.locks.owner("other"), cluster.queued(Shop.mails)
    assert seen == (True, "ann", None, [])
    assert (job.attempt, shop.mails.totals().finished) == (1, 1)


@pytest.mark.parametrize("duration", [10 * SECOND, HOUR])
def test_time_that_passes_between_two_jobs_lets_none_run_twice(cluster, shop, duration):
    for item in "abc":
        shop.order(Order([item]))
    done = []
    for job in shop.mails.work():
        with job:
            done.append((*job.payload.items, job.attempt, job.is_held))
        cluster.pass_time(duration)
    assert sorted(done) == [(item, 1, True) for item in "abc"]


def test_after_time_has_passed_a_lease_has_its_usual_length(cluster, shop):
    with shop.locks.hold("report", lease=10 * SECOND):
        cluster.pass_time(DAY)
        assert cluster.machine.locks.wake_at() == DAY + 10 * SECOND


def test_a_holder_learns_of_a_loss_and_a_waiter_times_out(cluster, shop):
    with pytest.raises(LockLost), shop.locks.hold("report") as hold:
        with pytest.raises(LockTimeout), shop.locks.hold("report", timeout=SECOND / 100):
            pass
        shop.locks.release("report", hold._claim)
        cluster.pass_time(SECOND)


def test_other_threads_watch_and_work_in_the_background():
    cluster = InMemory(Shop, workers_wait=True)
    shop = cluster.connect()
    worker = shop.mails.work()

    def work():
        for job in worker:
            with job:
                shop.echo("done")

    with ThreadPoolExecutor() as pool:
        working = pool.submit(work)
        try:
            for count in (1, 2):
                finished = pool.submit(next, (each for each in watch(shop.mails.totals) if each.finished == count))
                shop.mails.put(Order(["tea"]), delay=HOUR)
                cluster.pass_time(DAY)
                assert finished.result(DEADLINE_S).put == count
        finally:
            worker.stop()
        working.result(DEADLINE_S)


def test_asyncio_calls_watches_works_and_holds(cluster):
    async def program():
        async with asyncio.timeout(DEADLINE_S), cluster.serve("raft.conf", Shop, data_dir="x") as server:
            counts = server.watch(Shop.count)
            assert await anext(counts) == 0
            news = asyncio.ensure_future(anext(counts))
            await asyncio.to_thread(server.call_blocking, Shop.order, Order(["tea"]))
            assert await news == 1
            async for job in server.part(Shop.mails).work():
                async with job, server.part(Shop.locks).hold("report"):
                    cluster.pass_time(HOUR / 60)
            assert (await server.call(Shop.mails.totals)).finished == 1
            with pytest.raises(RuntimeError, match="would block"):
                server.call_blocking(Shop.count)
            nap = asyncio.ensure_future(server.part(Shop).nap(3000))
            await server.call(Shop.count)
            await server.call(Shop.count)
            cluster.pass_time(HOUR)
            await nap
            news = asyncio.ensure_future(anext(counts))
            await server.call(Shop.count)
        with pytest.raises(Unavailable, match="stopped"):
            await news
        with pytest.raises(Stopped):
            await server.call(Shop.count)
        assert await cluster.serve().call(Shop.count) == 1

    asyncio.run(program())


def test_overlapping_blocks_share_the_stand_in_for_an_async_client():
    async def program():
        async with InMemory(Shop).serve() as client:
            async with client:
                await client.call(Shop.count)
            assert await client.call(Shop.count) == 0
        with pytest.raises(Stopped):
            await client.call(Shop.count)

    asyncio.run(program())


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore:Using `httpx` with")
def test_the_examples_of_the_guide(tmp_path, monkeypatch):
    shop, first, second, death = blocks("python", "testing.md")
    (tmp_path / "shop.py").write_text(shop)
    (tmp_path / "app.py").write_text(next(each for each in blocks("python", "embed.md") if "FastAPI(" in each))
    monkeypatch.syspath_prepend(pathlib.Path(__file__).parents[2] / "examples" / "bank")
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("shop", "app", "bank"):
        # Other tests have modules of these names. Both steps are undone at the end.
        monkeypatch.setitem(sys.modules, name, None)
        monkeypatch.delitem(sys.modules, name)
    names = {}
    exec(f"{first}{textwrap.indent(death, '    ')}\n{second}", names)
    names["test_a_mail_follows_a_week_after_the_order"]()
    names["test_a_deposit"](monkeypatch)


def test_another_cluster_of_the_same_class_resolves_no_annotations(monkeypatch):
    InMemory(Shop)
    monkeypatch.setattr("typing.get_type_hints", lambda kind, **_: pytest.fail(f"{kind} was resolved again"))
    InMemory(Shop)
