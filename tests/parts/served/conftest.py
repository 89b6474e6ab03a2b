"""A server for each file, and each kind of client."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from twisted.internet.defer import Deferred

from tests.support.processes import DEADLINE_S, wait_until
from tests.support.served_parts import (
    Run,
    Server,
    Shop,
)
from txraft.client import AsyncClient, DeferredClient, connect
from txraft.server.embedded.embedding import LoopReactor


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = Server(tmp_path_factory.mktemp("parts"))
    server.start()
    yield server
    server.stop()


@pytest.fixture
def shop(server: Server) -> Iterator[Shop]:
    with connect(Shop, server.address) as shop:
        yield shop
        ours = ("txraft lock", "txraft worker", "txraft leases")
        wait_until(lambda: not any(each.name.startswith(ours) for each in threading.enumerate()), "threads end")


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """A name of this test's own, for a lock or a queue."""
    return request.node.name


@pytest.fixture(params=["asyncio", "twisted", "embedded"])
def run(request: pytest.FixtureRequest, server: Server) -> Run:
    """Runs a coroutine function with a client of each kind that doesn't block."""

    async def with_asyncio(work: Any) -> Any:
        async with AsyncClient(Shop, server.address) as client:
            return await work(client)

    async def with_twisted(work: Any) -> Any:
        reactor = LoopReactor(asyncio.get_running_loop())
        client = DeferredClient(reactor, Shop, server.address)
        try:
            return await Deferred.fromCoroutine(work(client)).asFuture(asyncio.get_running_loop())
        finally:
            client.close()
            await reactor.close()

    if request.param == "embedded":
        return lambda work: asyncio.run_coroutine_threadsafe(work(server.embedded), server.loop).result(DEADLINE_S)
    wrapper = with_asyncio if request.param == "asyncio" else with_twisted
    return lambda work: asyncio.run(asyncio.wait_for(wrapper(work), DEADLINE_S))


@pytest.fixture
def records(monkeypatch) -> list[logging.LogRecord]:
    """The log of the parts. pytest doesn't get it, since it can't pass broken Unicode between its processes."""
    kept: list[logging.LogRecord] = []
    # A filter that returns None drops the record.
    monkeypatch.setattr(logging.getLogger("txraft.parts"), "filters", [kept.append])
    return kept
