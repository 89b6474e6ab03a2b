"""Each kind of client as a function that deposits 1, and blocks until it has the new balance."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import Any

from twisted.internet.selectreactor import SelectReactor
from twisted.internet.threads import blockingCallFromThread

from tests.support.client_bank import Bank
from txraft.client import AsyncClient, DeferredClient, Remote, connect
from txraft.client.driver import result_of

Deposit = Callable[[], int]


@contextlib.contextmanager
def blocking(servers: str, timeout: float, spread: bool = False) -> Iterator[Deposit]:
    with connect(Bank, servers, timeout, spread=spread) as bank:
        yield lambda: bank.deposit("ann", 1)


@contextlib.contextmanager
def of_helpers(servers: str, timeout: float, spread: bool = False) -> Iterator[Deposit]:
    """The connection of a lock's waiter or of a worker."""
    bank: Any
    with connect(Bank, servers, timeout, spread=spread) as bank:
        remote = Remote.of(bank)
        yield lambda: remote.run(remote.call(bank.deposit, "ann", 1))


@contextlib.contextmanager
def of_leases(servers: str, timeout: float, spread: bool = False) -> Iterator[Deposit]:
    """The thread that renews leases."""
    outcomes: SimpleQueue[bytes | Exception] = SimpleQueue()

    def deposit() -> Any:
        background.call(Bank.deposit, ("ann", 1), None, outcomes.put)
        return result_of(Bank.deposit, outcomes.get())

    with connect(Bank, servers, timeout, spread=spread) as bank:
        background = Remote.of(bank)._background()
        lease = background.call_later(600, lambda: None)
        try:
            yield deposit
        finally:
            lease.cancel()


@contextlib.contextmanager
def in_asyncio(servers: str, timeout: float, spread: bool = False) -> Iterator[Deposit]:
    with asyncio.Runner() as runner:
        client = runner.run(AsyncClient(Bank, servers, timeout, spread=spread).__aenter__())
        try:
            yield lambda: runner.run(client.call(Bank.deposit, "ann", 1))
        finally:
            runner.run(client.__aexit__())


@contextlib.contextmanager
def in_twisted(servers: str, timeout: float, spread: bool = False) -> Iterator[Deposit]:
    # Not the global reactor, which runs only once in a process.
    reactor: Any = SelectReactor()
    reactor._registerAsIOThread = False
    client = DeferredClient(reactor, Bank, servers, timeout, spread=spread)
    thread = threading.Thread(target=reactor.run, args=(False,), daemon=True)
    thread.start()
    try:
        yield lambda: blockingCallFromThread(reactor, client.call, Bank.deposit, "ann", 1)
    finally:
        reactor.callFromThread(client.close)
        reactor.callFromThread(reactor.stop)
        thread.join()


KINDS = [blocking, of_helpers, of_leases, in_asyncio, in_twisted]
