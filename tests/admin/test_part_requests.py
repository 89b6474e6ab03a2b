"""`raftctl lock` and `raftctl jobs put` do the same at the admin port and at the port for clients."""

from __future__ import annotations

import enum
import io
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from tests.support.coordinated import Site
from txraft import Machine
from txraft.admin.cli import raftctl
from txraft.parts import Coordinator, Jobs
from txraft.parts.locks.admin import command as lock
from txraft.parts.locks.admin.watchdog import Outcome

pytestmark = pytest.mark.gate


class Speed(enum.Enum):
    SLOW = 1
    FAST = 2


class Place(NamedTuple):
    x: int
    y: int = 7


class Card(msgspec.Struct, tag=True, rename="camel"):
    card_number: str


class Cash(msgspec.Struct, tag=True):
    pass


class Extra(TypedDict, total=False):
    note: str | None


@dataclass
class Order:
    count: Annotated[int, msgspec.Meta(ge=1)]
    price: Decimal = Decimal(0)
    scan: bytes = b""
    within: timedelta | None = None
    at: datetime | None = None
    speed: Speed = Speed.SLOW
    size: Literal["s", "m"] = "s"
    places: tuple[Place, ...] = ()
    paid: Card | Cash | None = None
    stock: dict[int, frozenset[UUID]] = field(default_factory=dict)
    extra: Extra | None = None
    parts: list[Order] = field(default_factory=list)


class Shop(Machine):
    orders: Jobs[Order]
    texts: Jobs[str]
    numbers: Jobs[int]
    anything: Jobs[Any]


ID = UUID(int=5)
FULL = (
    '{"count": 2, "price": 1.10, "scan": "aGk=", "within": 90, "at": "2030-01-02T03:04:05Z", "speed": 2, "size": "m", '
    f'"places": [[1, 2], [3, 7]], "paid": {{"type": "Card", "cardNumber": "42"}}, "stock": {{"3": ["{ID}"]}}, '
    '"extra": {"note": null}, "parts": [{"count": 1, "scan": "aGk="}]}'
)
AT = datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC)
ORDER = Order(
    *(2, Decimal("1.10"), b"hi", timedelta(seconds=90), AT, Speed.FAST, "m", (Place(1, 2), Place(3)), Card("42")),
    *({3: frozenset([ID])}, {"note": None}, [Order(1, scan=b"hi")]),
)


@pytest.fixture(params=["client", "port_client"])
def way(request):
    return request.param


def test_a_payload_of_any_type_arrives_as_typed(way):
    site = Site(Shop)
    client = getattr(site, way)()
    for part, text, value in [
        ("orders", FULL, ORDER),
        ("orders", '{"count": 1}', Order(1)),
        *[("texts", each, each) for each in ("12", "{", '"a"', "null", "")],
        ("numbers", str(-(2**80)), -(2**80)),
        ("anything", '{"a": [1, 0.5, null]}', {"a": [1, 0.5, None]}),
        ("anything", '"12"', "12"),
        *[("anything", each, each) for each in ("two words", "007", "+4930123", "no")],
    ]:
        answer = site.servers.result(client.put_job({"part": part, "payload": text}))
        assert isinstance(answer, dict), (text, answer)
        job = site.call(getattr(Shop, part).claim, f"worker {answer['id']}")
        assert (job.id, repr(job.payload)) == (answer["id"], repr(value))


def test_a_wrong_put_says_why_and_queues_nothing(way):
    site = Site(Shop)
    client = getattr(site, way)()
    for body, said in [
        ({"payload": "x"}, "choose one with --part"),
        ({"part": "none", "payload": "x"}, "has no Jobs part 'none'"),
        ({"part": "orders", "payload": '{"count": 0}'}, ">= 1"),
        ({"part": "orders", "payload": '{"cuont": 1}'}, 'Order has no field "cuont"'),
        ({"part": "orders", "payload": "{}"}, "count"),
        ({"part": "numbers", "payload": "many"}, "expected an integer"),
        ({"part": "anything", "payload": '{"a": 1'}, "as JSON"),
        ({"part": "texts", "payload": "\udc80"}, "UTF-8" if way == "client" else "Unicode"),
        ({"part": "texts", "payload": "x", "attempts": 0}, "attempts is 0"),
        ({"part": "texts", "payload": "x", "delay_ms": 2**62}, "delay"),
    ]:
        error = site.servers.result(client.put_job(body))
        assert said in str(error)
    assert not any(site.call_query(getattr(Shop, part).totals).put for part in Shop.__annotations__)


def test_a_put_takes_the_options_and_leaves_the_schedules_queue_alone(way):
    site = Site()
    client = getattr(site, way)()
    site.call(Coordinator.set_limits, 1)
    body = {"payload": "x", "queue": "q", "key": "k", "delay_ms": 60_000, "attempts": 2, "backoff_ms": 500}
    assert [site.servers.result(client.put_job(body)) for _ in range(2)] == [{"part": "jobs", "id": 1}] * 2
    [job] = site.call_query(Coordinator.jobs.listing)
    assert (job.queue, job.key, job.attempts, round(job.due.total_seconds())) == ("q", "k", 2, 60)
    assert "max_jobs is 1" in str(site.servers.result(client.put_job(body | {"key": "other"})))


class Host:
    """Runs `raftctl lock backup`, with a simulated command that takes 4 s."""

    def __init__(self, site, way, monkeypatch, status, *words):
        self.out, self.ran = io.StringIO(), False
        clock = site.cluster.clock
        monkeypatch.setattr(lock, "now", clock.seconds)
        monkeypatch.setattr(lock.os, "isatty", lambda descriptor: False)
        options = raftctl.parse(["lock", "backup", "--lease", "1m", *words, "--", "true"])
        locked = lock._LockedRun(options, getattr(site, way)(), lock._LockScreen(self.out, self.out), clock, None)
        locked._owner = f"host:{id(self)}"

        async def run_command(token, asked_at):
            self.ran, done = True, Deferred()
            clock.callLater(4, done.callback, Outcome(status))
            return await done

        locked._run_command = run_command
        self.done = Deferred.fromCoroutine(locked.run())


def statuses_of(site, hosts):
    return [site.servers.result(host.done, 120) for host in hosts]


def test_hosts_run_one_after_the_other(way, monkeypatch):
    site = Site()
    began = site.cluster.clock.seconds()
    assert statuses_of(site, [Host(site, way, monkeypatch, 7) for _ in range(2)]) == [7, 7]
    assert round(site.cluster.clock.seconds() - began) == 8


@pytest.mark.parametrize(("words", "runs", "last"), [([], 1, 143), (["--give-back"], 2, 0)])
def test_after_a_failure_one_other_host_tries_but_only_with_give_back(way, monkeypatch, words, runs, last):
    site, words = Site(), ["--once-per", "1d", *words]
    hosts = [Host(site, way, monkeypatch, -15, *words)]
    site.servers.result(deferLater(site.cluster.clock, 1))
    hosts += [Host(site, way, monkeypatch, 0, *words) for _ in range(2)]
    assert (statuses_of(site, hosts), sum(host.ran for host in hosts)) == ([-15, 0, 0], runs)
    assert site.call_query(Coordinator.locks.last_run, "backup").status == last
    assert [host.out.getvalue() for host in hosts] == [""] * 3


def test_a_host_that_waits_for_a_long_run_does_not_begin_the_next_period(way, monkeypatch):
    site = Site()
    hosts = [Host(site, way, monkeypatch, 0, "--once-per", "4s", "--give-back") for _ in range(2)]
    assert (statuses_of(site, hosts), sum(host.ran for host in hosts)) == ([0, 0], 1)


def test_a_host_stops_waiting_for_one_that_has_died(way, monkeypatch):
    site = Site()
    site.call(Coordinator.locks.once, "backup", timedelta(days=1), "dead")
    host = Host(site, way, monkeypatch, 0, "--once-per", "1d", "--give-back", "--timeout", "2")
    assert (statuses_of(site, [host]), host.ran) == ([0], False)


def test_a_run_that_never_got_the_lock_is_recorded_as_failed(way, monkeypatch):
    site = Site()
    site.call(Coordinator.locks.acquire, "backup", "other")
    assert statuses_of(site, [Host(site, way, monkeypatch, 0, "--once-per", "1d", "--no-wait")]) == [lock.BUSY]
    assert site.call_query(Coordinator.locks.last_run, "backup").status == lock.BUSY


def test_a_successful_run_keeps_its_period(monkeypatch):
    site, ran = Site(), []
    for _ in range(2):
        host = Host(site, "client", monkeypatch, 0, "--once-per", "1d", "--give-back")
        ran += [*statuses_of(site, [host]), host.ran]
    assert ran == [0, True, 0, False]
