"""Closing a client ends the waits of other threads, so that the program can exit."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

import pytest

from tests.support.processes import DEADLINE_S, wait_until
from tests.support.served_parts import SHORT, Server, Shop
from txraft.client import connect, watch
from txraft.errors import Unavailable
from txraft.testing import InMemory

Connect = Callable[[], Any]


@pytest.fixture(params=["real", "in memory"])
def new_client(request: pytest.FixtureRequest, server: Server) -> Connect:
    return partial(connect, Shop, server.address) if request.param == "real" else InMemory(Shop).connect


def in_thread(work: Callable[[], object]) -> Future[object]:
    """Run `work` in a daemon thread, so that a wait that never ends only fails its test."""
    outcome: Future[object] = Future()

    def run() -> None:
        try:
            outcome.set_result(work())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


def test_closing_a_client_ends_its_running_watch(new_client: Connect, name: str) -> None:
    with new_client() as shop:
        owners = watch(shop.locks.owner, name)
        assert next(owners) is None
        change = in_thread(partial(next, owners))
    assert isinstance(change.exception(DEADLINE_S), Unavailable)


def test_closing_a_client_ends_its_wait_for_a_lock(new_client: Connect, name: str) -> None:
    def waiting() -> int:
        return sum(each.waiting for each in holder.locks.overview() if each.name == name)

    with new_client() as holder, holder.locks.hold(name):
        with new_client() as shop:
            waiter = in_thread(shop.locks.hold(name, lease=SHORT).__enter__)
            wait_until(waiting, "the thread waits")
        assert isinstance(waiter.exception(DEADLINE_S), Unavailable)
        assert waiting() == 0


def test_a_watch_or_a_hold_that_starts_after_the_close_works(new_client: Connect, name: str) -> None:
    """A web framework may close a request's client before it starts the generator of a streaming response."""
    with new_client() as shop:
        owners = watch(shop.locks.owner, name)
    with shop.locks.hold(name, owner="ann"):
        assert next(owners) == "ann"
    assert next(owners) is None
