"""What the clients' users see, without a server. tests/process has the rest."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, ensureDeferred
from twisted.internet.testing import MemoryReactorClock, StringTransport

from tests.support.client_bank import Bank
from tests.support.clients import HELLO
from txraft import Machine, query
from txraft.client import AsyncClient, DeferredClient, connect, watch
from txraft.client.driver import GROUP_CALLS
from txraft.errors import Stopped, Unavailable
from txraft.server.embedded.embedding import RaftService, serve
from txraft.typed.calls.methods import encode_result, signature_of
from txraft.typed.calls.wire import Forget, Hello, Open, Opened, Reader, Request, Result, Watch, Welcome, digest, encode


class Server:
    """Plays the server that a `DeferredClient` connects to."""

    def __init__(self) -> None:
        self.reactor: Any = MemoryReactorClock()
        self.client = DeferredClient(self.reactor, Bank, "127.0.0.1:5")
        self.transport = StringTransport()
        self._reader: Reader[Request] = Reader(Request, 1 << 20)

    def accept(self) -> None:
        self.reactor.advance(0)
        factory = self.reactor.tcpClients[0][2]
        self.protocol = factory.buildProtocol(None)
        self.protocol.makeConnection(self.transport)
        assert self.requests() == [HELLO]
        self.send(Welcome(1, (), "", 1000))

    def send(self, reply: Any) -> None:
        self.protocol.dataReceived(encode(reply))

    def requests(self) -> list[Request]:
        data = self.transport.value()
        self.transport.clear()
        return self._reader.feed(data)


def test_a_deferred_fires_with_the_result_of_the_method() -> None:
    server = Server()
    results: list[int] = []
    server.client.call(Bank.deposit, "ann", 5).addCallback(results.append)
    server.accept()
    [opening] = server.requests()
    assert isinstance(opening, Open)
    server.send(Opened(opening.id, "S", 10))
    [command] = server.requests()
    assert not isinstance(command, Hello)
    server.send(Result(command.id, encode_result(signature_of(Bank.deposit), 25)))
    assert results == [25]


def test_a_client_from_before_the_reactor_ran_belongs_to_the_process_that_connects(monkeypatch: Any) -> None:
    """twistd reads a .tac file, and then forks to become a daemon."""
    server, pid = Server(), os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: pid + 1)
    server.client.call(Bank.balance, "ann")
    server.accept()
    assert len(server.requests()) == 1
    monkeypatch.setattr(os, "getpid", lambda: pid + 2)
    with pytest.raises(RuntimeError, match="forked"):
        server.client.call(Bank.balance, "ann")


def test_many_calls_of_one_turn_are_sent_in_groups() -> None:
    server = Server()
    server.client.call(Bank.balance, "ann")
    server.accept()
    assert len(server.requests()) == 1
    for _ in range(GROUP_CALLS + 1):
        server.client.call(Bank.balance, "ann")
    assert len(server.requests()) == GROUP_CALLS
    server.reactor.advance(0)
    assert len(server.requests()) == 1


def sequential_client() -> Server:
    server = Server()
    server.client.call(Bank.balance, "ann")
    server.accept()
    [query] = server.requests()
    assert not isinstance(query, Hello)
    server.send(Result(query.id, encode_result(signature_of(Bank.balance), 0)))
    return server


def test_a_program_that_makes_one_call_at_a_time_does_not_wait_for_the_end_of_the_turn() -> None:
    server = sequential_client()
    for _ in range(3):
        server.client.call(Bank.balance, "ann")
    first = server.requests()
    server.reactor.advance(0)
    rest = server.requests()
    assert (len(first), len(rest)) == (1, 2)
    # Now the client knows that calls come together.
    for asked in first + rest:
        assert not isinstance(asked, Hello)
        server.send(Result(asked.id, encode_result(signature_of(Bank.balance), 0)))
    server.client.call(Bank.balance, "ann")
    assert server.requests() == []


def test_a_lone_call_that_cannot_be_sent_fails_after_its_turn() -> None:
    server = sequential_client()
    errors: list[Any] = []
    server.client.call(Bank.balance, "a" * 1000).addErrback(errors.append)
    assert errors == []
    server.reactor.advance(0)
    assert len(errors) == 1


def test_a_caller_learns_of_an_error_only_after_its_turn() -> None:
    server = Server()
    server.client.call(Bank.balance, "ann")
    server.accept()
    errors: list[Any] = []
    for _ in range(GROUP_CALLS):
        server.client.call(Bank.balance, "a" * 1000).addErrback(errors.append)
    assert errors == []
    server.reactor.advance(0)
    assert len(errors) == GROUP_CALLS


def test_a_watch_asks_again_only_when_its_caller_wants_another_value() -> None:
    server = Server()
    values = server.client.watch(Bank.balance, "ann")
    first = ensureDeferred(anext(values))
    server.accept()
    [request] = server.requests()
    assert isinstance(request, Watch)
    outcome = encode_result(signature_of(Bank.balance), 25)
    server.send(Result(request.id, outcome))
    assert first.result == 25
    server.reactor.advance(1)
    assert not any(isinstance(each, Watch) for each in server.requests())
    second = ensureDeferred(anext(values))
    server.reactor.advance(0)
    [request] = server.requests()
    assert isinstance(request, Watch)
    assert request.seen == digest(outcome)
    second.addErrback(lambda _: None).cancel()
    server.reactor.advance(0)
    assert server.requests() == [Forget(request.id)]


def test_only_queries_can_be_watched() -> None:
    async def main() -> None:
        async with AsyncClient(Bank, "127.0.0.1:1") as client:
            await anext(client.watch(Bank.deposit, "ann", 1))

    with pytest.raises(TypeError, match="deposit is a command"):
        asyncio.run(main())
    with pytest.raises(TypeError, match="pass a query of an object from `connect`"):
        next(watch(Bank().balance, "ann"))


def test_a_cancelled_deferred_is_not_waited_for() -> None:
    server = Server()
    call = server.client.call(Bank.balance, "ann")
    errors: list[Any] = []
    call.addErrback(errors.append)
    server.accept()
    [query] = server.requests()
    call.cancel()
    assert errors[0].check(CancelledError)
    assert not isinstance(query, Hello)
    server.send(Result(query.id, encode_result(signature_of(Bank.balance), 25)))


def test_closing_fails_the_calls_and_leaves_no_timer() -> None:
    server = Server()
    errors: list[Any] = []
    server.client.call(Bank.balance, "ann").addErrback(errors.append)
    server.accept()
    server.client.close()
    assert errors[0].check(Unavailable)
    assert server.transport.disconnecting
    assert server.reactor.getDelayedCalls() == []


def test_a_call_that_is_repeated_when_the_client_closes_fails_again() -> None:
    server = Server()
    errors: list[Any] = []
    server.client.call(Bank.balance, "ann").addErrback(lambda _: server.client.call(Bank.balance, "ann")).addErrback(
        errors.append
    )
    server.accept()
    server.client.close()
    server.reactor.advance(0)
    assert errors[0].check(Unavailable)
    assert server.reactor.getDelayedCalls() == []


class Library(Machine):
    @query
    def find(self, query: str, *, method: str) -> int:
        return 0


def test_a_parameter_may_have_any_name() -> None:
    client = DeferredClient(MemoryReactorClock(), Library, "127.0.0.1:5")
    assert not client.call(Library.find, query="x", method="y").called
    with connect(Library, "127.0.0.1:5") as library:
        assert watch(library.find, query="x", method="y")

    async def main() -> None:
        async with AsyncClient(Library, "127.0.0.1:5") as client:
            client.call(Library.find, query="x", method="y").close()
            assert client.watch(Library.find, query="x", method="y")

    asyncio.run(main())
    server = RaftService("raft.conf", Library)
    server.call(Library.find, query="x", method="y").addErrback(lambda failure: failure.trap(Stopped))
    with pytest.raises(Stopped):
        server.watch(Library.find, query="x", method="y")
    serve("raft.conf", Library).call(Library.find, query="x", method="y").close()


@pytest.mark.parametrize("arguments", [(), ("raft.conf",), ("bank:Bank",), (Bank, "raft.conf")])
def test_a_server_needs_its_class_after_its_file(arguments: Any) -> None:
    with pytest.raises(TypeError, match="pass the machine's class, after the configuration file"):
        serve(*arguments)


def test_wrong_calls_are_refused_at_once() -> None:
    client = DeferredClient(MemoryReactorClock(), Bank, "127.0.0.1:5")
    call: Any = client.call
    with pytest.raises(TypeError, match="amount"):
        call(Bank.deposit, "ann", "much")
    for wrong in (print, "deposit", Bank().deposit):
        with pytest.raises(TypeError, match="isn't a command or query of Bank; pass a method of the class, such as"):
            call(wrong, "ann")
    with connect(Bank, "127.0.0.1:5") as bank:
        with pytest.raises(AttributeError, match=r"Bank\.total is neither a @command"):
            print(bank.total)
        with pytest.raises(AttributeError, match=r"Bank\.total can't be set by a client; write a @command"):
            bank.total = 5


@pytest.mark.gate
def test_the_event_loop_may_have_transports_of_its_own() -> None:
    """Those of uvloop don't have asyncio's classes."""
    transport: Any = StringTransport()
    transport.abort, transport.get_extra_info = transport.abortConnection, {}.get

    async def connect(factory: Any, *_: Any, **__: Any) -> None:
        factory().connection_made(transport)

    async def main() -> None:
        loop: Any = asyncio.get_running_loop()
        loop.create_connection = connect
        async with AsyncClient(Bank, "127.0.0.1:1", timeout=1) as client:
            with pytest.raises(Unavailable):
                await client.call(Bank.balance, "ann")

    asyncio.run(main())
    assert Reader[Request](Request, 1 << 20).feed(transport.value())[0] == HELLO


def test_a_cancelled_task_ends_and_closing_fails_the_others() -> None:
    async def main() -> list[Any]:
        async with AsyncClient(Bank, "127.0.0.1:1") as client:
            tasks = [asyncio.ensure_future(client.call(Bank.balance, name)) for name in ("ann", "bob")]
            await asyncio.sleep(0)
            tasks[0].cancel()
        return await asyncio.gather(*tasks, return_exceptions=True)

    cancelled, closed = asyncio.run(main())
    assert isinstance(cancelled, asyncio.CancelledError)
    assert isinstance(closed, Unavailable)


def test_an_ip_address_needs_no_thread_of_the_event_loop() -> None:
    async def main() -> None:
        loop: Any = asyncio.get_running_loop()
        loop.run_in_executor, asked = None, asyncio.Queue[tuple[str, int]]()
        loop.create_connection = lambda factory, *address: asked.put(address)
        async with AsyncClient(Bank, "127.0.0.1:1") as client:
            call = asyncio.ensure_future(client.call(Bank.balance, "ann"))
            assert await asyncio.wait_for(asked.get(), 10) == ("127.0.0.1", 1)
            call.cancel()

    asyncio.run(main())
