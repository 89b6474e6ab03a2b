"""Workers and locks wait for the version that adds their part, and for no other."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from twisted.internet.defer import Deferred

from tests.support.lone_parts import seconds
from tests.support.processes import DEADLINE_S, wait_until
from tests.support.served_parts import Server, Shop, in_thread, spoil_calls
from txraft import Machine
from txraft.client import AsyncClient, DeferredClient, connect, watch
from txraft.errors import LockTimeout, UpgradePending
from txraft.parts import Jobs, Locks, Schedule
from txraft.server.embedded.embedding import LoopReactor

pytestmark = pytest.mark.gate


class Before(Machine):
    locks: Locks


class After(Before):
    version = 2
    letters: Jobs[str]
    timetable: Schedule
    doors: Locks


class Misspelt(After):
    version = Shop.version


Before.__name__ = After.__name__ = "Shop"


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "txraft.client"]


def work(address):
    with connect(After, address) as shop:
        for job in shop.letters.work("blocking", batch=8):
            with job:
                return job.payload, job.is_last_attempt
    return None


def hold(address):
    with connect(After, address) as shop, shop.doors.hold("blocking") as lock:
        return lock.is_held


def add_schedule(address):
    with connect(After, address) as shop:
        next(watch(shop.timetable.overview))
        shop.timetable.add("report", every=seconds(1), queue="asyncio")


async def hold_and_work(client, part, queue):
    async with client.part(After.doors).hold(queue):
        async for job in client.part(part).work(queue):
            async with job:
                return job.attempt
    return None


async def with_asyncio(address):
    async with AsyncClient(After, address) as client:
        return await hold_and_work(client, After.timetable, "asyncio")


async def with_twisted(address):
    reactor = LoopReactor(loop := asyncio.get_running_loop())
    client = DeferredClient(reactor, After, address)
    try:
        return await Deferred.fromCoroutine(hold_and_work(client, After.letters, "twisted")).asFuture(loop)
    finally:
        client.close()
        await reactor.close()


@pytest.mark.full
def test_workers_and_locks_of_each_client_start_after_the_switch(tmp_path, caplog):
    server = Server(tmp_path)
    server.start(Before)
    try:
        results = [in_thread(partial(each, server.address)) for each in (work, hold, add_schedule)]
        results += [in_thread(partial(asyncio.run, each(server.address))) for each in (with_asyncio, with_twisted)]
        wait_until(lambda: len(warnings_in(caplog)) == 5 or any(each.done() for each in results), "all wait")
        server.stop()
        server.start(After)
        with connect(After, server.address) as shop:
            shop.letters.put("a", queue="blocking", attempts=1)
            shop.letters.put("b", queue="twisted")
        assert [each.result(DEADLINE_S) for each in results] == [("a", True), True, None, 1, 1]
    finally:
        server.stop()
    assert len(warnings_in(caplog)) == 5


def test_a_worker_that_waits_for_its_part_writes_nothing_and_can_be_stopped(server, caplog):
    with connect(After, server.address) as shop:
        entries, worker = server.entries, shop.letters.work()
        jobs = in_thread(partial(list, worker))
        wait_until(lambda: warnings_in(caplog) or jobs.done(), "it waits")
        written = server.entries - entries
        worker.stop()
        assert (jobs.result(DEADLINE_S), written) == ([], 0)


@pytest.mark.parametrize(("timeout_s", "error"), [(0.2, LockTimeout), (0, UpgradePending)])
def test_a_hold_waits_for_its_part_only_until_its_timeout(server, timeout_s, error):
    with connect(After, server.address) as shop, pytest.raises(error) as caught:
        shop.doors.hold("front", timeout=seconds(timeout_s)).__enter__()
    assert "doesn't have this Shop.doors" in str(caught.value.__cause__ or caught.value)


def test_a_part_that_no_higher_version_adds_fails_immediately(server):
    with connect(Misspelt, server.address) as shop:
        with pytest.raises(UpgradePending, match=r"doesn't have this Shop\.letters"):
            next(iter(shop.letters.work()))
        with pytest.raises(UpgradePending, match=r"doesn't have this Shop\.doors"):
            shop.doors.hold("front").__enter__()


def test_a_hold_that_has_seen_its_part_does_not_wait_for_it_again(shop, name, monkeypatch):
    calls = []

    def lose_the_part(method):
        calls.append(method)
        if calls.count("acquire") == 2 and method == "acquire":
            raise UpgradePending("the part is gone")

    shop.locks.acquire(name, "other")
    spoil_calls(monkeypatch, lose_the_part)
    with pytest.raises(UpgradePending):
        shop.locks.hold(name, lease=seconds(0.1), timeout=seconds(2)).__enter__()
