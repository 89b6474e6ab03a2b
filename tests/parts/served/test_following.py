"""Followers of a feed, with each kind of client, through restarts and deployments."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from dataclasses import make_dataclass
from itertools import islice
from typing import Any, Literal

import pytest
from twisted.internet.defer import Deferred

from tests.support.feeds import Bare, Change, Converted, Dropped, Leases, Renamed, Returned
from tests.support.processes import DEADLINE_S, wait_until
from tests.support.served_parts import Server, in_thread
from txraft import Machine, serve
from txraft.client import AsyncClient, DeferredClient, connect
from txraft.errors import EventsLost, Unavailable, UpgradePending
from txraft.parts import Feed
from txraft.server.embedded.embedding import LoopReactor

pytestmark = pytest.mark.gate


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = Server(tmp_path_factory.mktemp("feed"))
    server.start(Leases)
    yield server
    server.stop()


@pytest.fixture
def own(tmp_path: Any) -> Iterator[Server]:
    """A server that the test starts."""
    server = Server(tmp_path)
    yield server
    server.stop()


def watches(server: Server) -> int:
    return len(server.embedded.node.watches)


def take(follower: Any, count: int) -> Any:
    return in_thread(lambda: [*islice(follower, count)])


def deploy(server: Server, machine: Any) -> None:
    server.stop()
    server.start(machine)
    wait_until(lambda: server.embedded.node.machine.version_in_force == machine.version, "the switch")


async def follow_and_cancel(client: Any, cancel: Any) -> list[str]:
    follower = client.part(Leases.changes).follow()
    await client.call(Leases.add, names=["a"])
    found = [await anext(follower)]
    await cancel(anext(follower))
    awaited = await client.part(Leases.changes).follow()
    await client.call(Leases.add, names=["b"])
    found += [await anext(follower), await anext(awaited)]
    with pytest.raises(RuntimeError, match="async for"):
        next(follower)
    return [change.name for _, change in found]


async def cancel_task(waiting: Any) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(waiting, 0.01)


def test_an_asyncio_follower_starts_before_the_next_command_and_survives_a_cancellation(server: Server) -> None:
    async def work() -> list[str]:
        async with AsyncClient(Leases, server.address) as client, asyncio.timeout(DEADLINE_S):
            return await follow_and_cancel(client, cancel_task)

    embedded = asyncio.run_coroutine_threadsafe(follow_and_cancel(server.embedded, cancel_task), server.loop)
    assert embedded.result(DEADLINE_S) == asyncio.run(work()) == [*"abb"]


def test_a_twisted_follower_starts_before_the_next_command_and_survives_a_cancellation(server: Server) -> None:
    async def cancel(waiting: Any) -> None:
        Deferred.fromCoroutine(waiting).addErrback(lambda _: None).cancel()

    async def work() -> list[str]:
        reactor = LoopReactor(loop := asyncio.get_running_loop())
        client = DeferredClient(reactor, Leases, server.address)
        try:
            async with asyncio.timeout(DEADLINE_S):
                return await Deferred.fromCoroutine(follow_and_cancel(client, cancel)).asFuture(loop)
        finally:
            client.close()
            await reactor.close()

    assert asyncio.run(work()) == [*"abb"]


def test_closing_the_client_ends_a_blocking_follower(server: Server) -> None:
    wait_until(lambda: not watches(server), "earlier watches end")
    with connect(Leases, server.address) as leases:
        waiting = take(leases.changes.follow(), 1)
        wait_until(lambda: watches(server), "it waits")
    with pytest.raises(Unavailable):
        waiting.result(DEADLINE_S)


def test_a_blocking_embedded_server_follows_its_feed(tmp_path: Any) -> None:
    with serve(Leases, http_server_port=None, **Server(tmp_path)._settings) as embedded:
        follower = embedded.part(Leases.changes).follow()
        embedded.part(Leases).add(names=["a"])
        assert take(follower, 1).result(DEADLINE_S) == [(1, Change("a"))]


def test_an_older_class_gets_each_event_before_the_one_that_it_would_misread(server: Server) -> None:
    # This type's description is too large for a watch.
    older = make_dataclass("Change", [("name", Literal["a", "b", "x" * 5000])])
    machine = type("Leases", (Machine,), {"version": 2, "__annotations__": {"changes": Feed[older]}})
    with connect(Leases, server.address) as leases, connect(machine, server.address) as old:
        follower = old.changes.follow()
        leases.add(names=["a"])
        leases.own("ann")
        [number] = leases.add(names=["b"])
        assert next(follower) == (number - 1, older("a"))
        with pytest.raises(EventsLost) as caught:
            next(follower)
    assert (caught.value.reason, caught.value.resume_after) == ("unreadable", number)


@pytest.mark.full
def test_a_follower_outlasts_an_outage_that_is_longer_than_its_timeout(own: Server, records: list[Any]) -> None:
    own.start(Leases)
    with connect(Leases, own.address, timeout=0.3) as impatient, connect(Leases, own.address) as leases:
        found = take(impatient.changes.follow(0), 2)
        leases.add(names=["a"])
        own.stop()
        wait_until(lambda: records or found.done(), "it reports the outage")
        own.start(Leases)
        leases.add(names=["b"])
        assert found.result(DEADLINE_S) == [(1, Change("a")), (2, Change("b"))]


@pytest.mark.full
def test_followers_wait_for_the_version_that_adds_their_feed_or_converts_its_events(
    own: Server, records: list[Any]
) -> None:
    own.start(Bare)
    with connect(Leases, own.address) as old, connect(Converted, own.address) as new:
        follower, converted = old.changes.follow(), take(new.changes.follow(), 2)
        deploy(own, Leases)
        old.add(names=["a"])
        assert take(follower, 1).result(DEADLINE_S) == [(1, Change("a"))]
        wait_until(lambda: any("waits for version 3" in it.getMessage() for it in records), "it waits")
        deploy(own, Converted)
        new.announce("b")
        assert converted.result(DEADLINE_S) == [(1, Renamed("a")), (2, Renamed("b"))]
        with pytest.raises(EventsLost, match="can't read event 2"):
            next(follower)


@pytest.mark.full
def test_a_follower_that_waited_for_its_feed_does_not_skip_what_was_dropped_since(own: Server) -> None:
    own.start(Bare)
    with connect(Leases, own.address) as leases:
        follower = leases.changes.follow()
        deploy(own, Leases)
        leases.add(names=[*"abcdefg"])
        with pytest.raises(EventsLost, match="only has those after 2"):
            next(follower)


@pytest.mark.full
def test_a_follower_does_not_continue_in_a_new_cluster_that_has_reached_its_number(own: Server, tmp_path: Any) -> None:
    own.start(Leases)
    with connect(Leases, own.address) as leases:
        leases.add(names=["a"])
        next(follower := leases.changes.follow(0))
        own.stop()
        shutil.rmtree(tmp_path)
        own.start(Leases)
        with connect(Leases, own.address) as other:
            assert other.add(names=[*"xy"]) == [1, 2]
        with pytest.raises(EventsLost) as caught:
            next(follower)
    assert (caught.value.reason, caught.value.resume_after) == ("replaced", 0)


@pytest.mark.full
def test_a_feed_that_returns_refuses_its_old_followers(own: Server) -> None:
    own.start(Leases)
    with connect(Leases, own.address) as old, connect(Returned, own.address) as new:
        old.add(names=["a"])
        follower = old.changes.follow()
        deploy(own, Dropped)
        with pytest.raises(UpgradePending):
            next(follower)
        deploy(own, Returned)
        new.add(names=[*"bc"])
        with pytest.raises(EventsLost) as caught:
            next(follower)
        assert next(new.changes.follow(caught.value.resume_after)) == (3, Change("b"))
