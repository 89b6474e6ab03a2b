"""What idle workers and a lock's waiters cost a simulated server, and how long those that have died delay a job."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import Deferred

from tests.support.simulated_clients import Network
from txraft import Machine, command, query
from txraft.client import Remote
from txraft.client.remote import LoopCaller, part_for
from txraft.errors import NotLeader
from txraft.node.requests.wait_queues import REACTION_S
from txraft.parts import Jobs, Locks
from txraft.parts.jobs.idle_list import QUIET, ROLL_CALL
from txraft.parts.jobs.working import MAX_TURNS, TURN_S, _Loop
from txraft.parts.locks import holding
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.state_machine import TypedStateMachine

DAY = timedelta(days=1)


class OwnJobs(Jobs[int]):
    is_open: bool

    @query
    def turn(self, worker: str, queue: str = "") -> int | None:
        return 7 if self.is_open else None


class OwnLocks(Locks):
    is_open: bool

    @query
    def token(self, name: str, claim: str) -> int | None:
        return 7 if self.is_open else None


class Shop(Machine):
    jobs: Jobs[int]
    locks: Locks
    own_jobs: OwnJobs
    own_locks: OwnLocks

    @command
    def open(self) -> None:
        self.own_jobs.is_open = self.own_locks.is_open = True


class Site:
    """One server and one client. `began` has the worker of each job that has begun."""

    def __init__(self) -> None:
        self.cluster = Cluster(size=1, machine=lambda: TypedStateMachine(Shop))
        network = Network(self.cluster, 0)
        self.cluster.start()
        self.node, self.replica = self.cluster.elect(), self.cluster.servers["s1"].machine
        self.driver = network.client(machine=Shop, servers="s1:1")
        caller = LoopCaller(self._outcome, None, self.cluster.clock.seconds, None, bool, False)
        self.remote, self.shop = Remote(caller), part_for(Shop, Shop, caller)
        self.began: list[str] = []

    def _outcome(self, method: Any, args: Any, kwargs: Any, seen: bytes | None, timeout_s: float | None) -> Any:
        outcome: Deferred[Any] = Deferred()
        self.driver.call(method, args, kwargs, outcome.callback, seen, timeout_s)
        return outcome

    def call(self, method: Any, *args: object, **kwargs: object) -> None:
        self._outcome(method, args, kwargs, None, None)

    def watch(self, method: Any, *args: object) -> tuple[Deferred[Any], list[Any]]:
        """Watch a query at the node. The list gets its next result, or the error."""
        request, results = encode_call(method, args, {}), []
        watching = self.node.watches.wait(request, self.node.query(request).__ne__)
        watching.addCallbacks(partial(decode_outcome, method), lambda failure: failure.value).addBoth(results.append)
        return watching, results

    def add_workers(self, count: int, kind: str = "quick") -> None:
        """They are ahead of all earlier ones. A `slow` one never ends its job. A `frozen` one has left its watch."""
        for number in range(count):
            Deferred.fromCoroutine(self._work(f"{kind} {number}", kind))
        self.cluster.run(0.2)

    async def _work(self, name: str, kind: str) -> None:
        jobs, done = self.shop.jobs, ()
        loop = SimpleNamespace(remote=self.remote, _jobs=jobs, _queue="", _batch=SimpleNamespace(name=name))
        while not (done and kind == "slow"):
            job = (await self.remote.call(jobs.claim_next, name, DAY, "", done))[3]
            done = ((job.id, job.token),) if job else ()
            if kind == "frozen":
                self.watch(Shop.jobs.turn, name)
            if kind in ("frozen", "dead"):
                return
            if job:
                self.began.append(name)
            else:
                await _Loop._wait_for_turn(loop)

    def cost(self, action: Callable[[], object], seconds: float = 2) -> dict[str, int]:
        """Return how often each method runs after an action."""
        before = self._calls()
        action()
        self.cluster.run(seconds)
        return self._calls() - before

    def _calls(self) -> Counter[str]:
        return Counter({name: count.calls for name, count in self.replica.counts.items()})

    def put(self, count: int, within_s: float) -> None:
        wanted = len(self.began) + count
        for number in range(count):
            self.call(Shop.jobs.put, number)
        assert self.cluster.run_until(lambda: len(self.began) == wanted, within_s)


@pytest.fixture
def site() -> Site:
    return Site()


@pytest.mark.gate
@pytest.mark.parametrize("workers", [2, 200])
def test_idle_workers_add_nothing_to_the_cost_of_a_job_or_of_another_write(site: Site, workers: int) -> None:
    site.add_workers(workers)
    for _ in range(2):
        cost = site.cost(lambda: site.put(1, REACTION_S / 2), 0.5)
        assert cost == {"jobs.put": 1, "jobs.turn": 2, "jobs.claim_next": 2}
        assert (len(site.node.watches), len(site.node.watches.waiting)) == (workers, 1), "all are asleep"
    assert site.cost(lambda: site.call(Shop.jobs.put, 1, queue="other")) == {"jobs.put": 1}


@pytest.mark.gate
def test_a_steady_flow_of_jobs_leaves_the_other_workers_asleep(site: Site) -> None:
    def flow() -> None:
        for number in range(400):
            site.call(Shop.jobs.put, number)
            site.cluster.run(0.002)

    site.add_workers(100)
    cost = site.cost(flow)
    assert len(site.began) == 400
    assert sum(cost.values()) <= 4.5 * 400
    assert len({*site.began}) <= 10


def test_a_burst_of_jobs_reaches_all_workers_at_once(site: Site) -> None:
    site.add_workers(200, "slow")
    cost = site.cost(lambda: site.put(200, REACTION_S / 2))
    assert cost == {"jobs.put": 200, "jobs.turn": 200, "jobs.claim_next": 200}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kind", "count", "jobs", "within_s"),
    [
        ("dead", 1, 1, REACTION_S + TURN_S),
        ("frozen", 1, 1, REACTION_S + TURN_S),
        ("dead", 120, 1, REACTION_S + MAX_TURNS * TURN_S),
        ("frozen", 120, 1, 7 * REACTION_S + MAX_TURNS * TURN_S),
        ("frozen", 40, 20, 2 * REACTION_S + 2 * TURN_S),
    ],
)
def test_workers_that_do_not_react_delay_jobs_briefly(
    site: Site, kind: str, count: int, jobs: int, within_s: float
) -> None:
    site.add_workers(20, "slow")
    site.add_workers(count, kind)
    assert site.cost(lambda: site.put(jobs, within_s + 0.05))["jobs.claim_next"] == jobs


def test_one_worker_answers_a_roll_call_and_a_delayed_job(site: Site) -> None:
    site.add_workers(20)
    cost = site.cost(lambda: None, (QUIET + ROLL_CALL).total_seconds())
    assert cost == {"jobs.turn": 2, "jobs.claim_next": 1}
    site.cost(lambda: site.call(Shop.jobs.put, 1, delay=timedelta(seconds=1)), 1 + REACTION_S)
    assert len(site.began) == 1


@pytest.mark.gate
@pytest.mark.parametrize("listed", [0, 1])
def test_each_watch_gets_the_last_answer_even_if_its_worker_is_not_listed(site: Site, listed: int) -> None:
    site.add_workers(listed, "dead")
    watches = [site.watch(Shop.jobs.turn, name)[1] for name in "aabcdefg"]
    site.cost(lambda: site.call(Shop.jobs.put, 1))
    assert watches == [[listed]] * 8


def test_a_worker_of_0_4_sleeps_until_it_has_a_job(site: Site) -> None:
    _, results = site.watch(Shop.jobs._txraft_jobs_of, "old", "", 1)
    assert site.cost(lambda: site.call(Shop.jobs.put, 1, queue="other")) == {"jobs.put": 1}
    site.cost(lambda: site.call(Shop.jobs.claim, "old", DAY, "other"))
    assert [turn for turn, _, _ in results] == [0]


@pytest.mark.parametrize("count", [1, 3])
def test_a_release_concerns_only_the_next_waiter(site: Site, count: int) -> None:
    claims = [*map(str, range(count + 100))]
    site.cost(lambda: [site.call(Shop.locks.acquire, "a", claim, count=count) for claim in claims])
    holder, *waiters = [site.watch(Shop.locks.token, "a", claim)[1] for claim in ["0", *claims[count:]]]
    assert site.cost(lambda: site.call(Shop.locks.release, "a", "0")) == {"locks.release": 1, "locks.token": 2}
    assert (holder, waiters) == ([None], [[count + 1]] + [[]] * 99)
    assert site.cost(lambda: site.call(Shop.locks.acquire, "a", "50", count=count)) == {"locks.acquire": 1}


def test_waiters_renew_their_places_together_and_in_time(site: Site, monkeypatch) -> None:
    clock = site.cluster.clock
    monkeypatch.setattr(holding, "clock", clock.seconds)
    monkeypatch.setattr(holding, "time", SimpleNamespace(time=lambda: 1e9 + clock.seconds()))
    site.call(Shop.locks.acquire, "a", "holder", DAY)
    for _ in range(33):
        site.cluster.run(0.1)
        Deferred.fromCoroutine(site.shop.locks.hold("a")._take(site.remote))
    site.cluster.run(4)
    renewals = []
    for _ in range(100):
        renewals.append(site.cost(lambda: None, 0.1)["locks.acquire"])
        assert site.replica.machine.locks.wake_at() - site.replica.machine.elapsed > timedelta(seconds=6.6)
    assert (sum(renewals), sum(map(bool, renewals))) == (3 * 33, 6)


def test_the_watch_of_an_overridden_query_stays_awake(site: Site) -> None:
    watches = [site.watch(method, "a", "b")[1] for method in (Shop.own_jobs.turn, Shop.own_locks.token)]
    site.cost(lambda: site.call(Shop.open))
    assert watches == [[7], [7]]


def test_watches_follow_a_part_that_a_migration_has_replaced(site: Site) -> None:
    site.add_workers(3)
    other = TypedStateMachine(Shop)
    other.restore(site.replica.snapshot())
    site.replica.become(other)
    assert site.cost(lambda: site.call(Shop.open)) == {"open": 1, "jobs.turn": 3}
    assert site.cost(lambda: site.call(Shop.open)) == {"open": 1}
    site.put(1, REACTION_S / 2)


def test_sleeping_watches_end_like_others_and_leave_nothing_behind(site: Site) -> None:
    site.add_workers(1, "dead")
    watches, error = site.node.watches, NotLeader(None)
    site.watch(Shop.locks.token, "a", "x")[0].cancel()
    assert (len(watches), watches.waiting) == (0, {})
    _, results = site.watch(Shop.jobs.turn, "a")
    site.cost(lambda: site.call(Shop.jobs.put, 1), REACTION_S / 2)
    (queue,) = watches.waiting.values()
    timer = queue._timer
    watches.end(error)
    assert (results, len(watches), watches.waiting, timer.active()) == ([error], 0, {}, False)


@pytest.mark.parametrize(
    "call", [b"", b"\x91" * 5000, b"\x91\xabjobs.turn/0", b"\x91\xa3a.b", b"\x91\xa1\xff"], ids=len
)
def test_a_malformed_query_has_no_place(call: bytes) -> None:
    assert TypedStateMachine(Shop).place_of(call) is None
