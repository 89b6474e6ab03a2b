"""The blocking client with a server that answers on a real socket."""

from __future__ import annotations

import _socket
import asyncio
import contextlib
import gc
import multiprocessing
import os
import pickle
import signal
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from time import monotonic
from typing import Any

import msgspec
import pytest
from twisted.internet.task import Clock

from tests.support.client_bank import Bank
from tests.support.processes import wait_until
from tests.support.socket_server import MAX_COMMAND_BYTES, answer, listening, until_reset
from txraft import Machine, command
from txraft.client import AsyncClient, DeferredClient, disconnect
from txraft.client.blocking import _Client, _Method, connect
from txraft.client.connection import CONNECT_S
from txraft.client.driver import result_of
from txraft.client.protocol import ClientSettings, Ready
from txraft.errors import CommandTooLarge, OutcomeUnknown, Unavailable
from txraft.net.addresses import parse_address
from txraft.typed.calls.methods import encode_result, signature_of
from txraft.typed.calls.wire import (
    Command,
    Forget,
    Hello,
    Open,
    Opened,
    Reader,
    Reason,
    Refused,
    Request,
    Result,
    Welcome,
    encode,
)
from txraft.typed.model.numbering import Numbering

LONG = "x" * MAX_COMMAND_BYTES


@pytest.fixture
def client() -> Iterator[_Client]:
    """A client of a server that answers the n-th deposit of a connection with n."""
    with listening(answer) as address:
        client = _Client(ClientSettings(address, 30.0))
        yield client
        client.close()


def test_a_command_that_is_too_large_does_not_harm_the_next_one(client: _Client) -> None:
    with pytest.raises(CommandTooLarge):
        _Method(client, Bank.deposit)(LONG, 1)
    assert _Method(client, Bank.deposit)("ann", 1) == 1


def test_an_interrupted_call_does_not_leave_its_result_to_the_next_one(client: _Client) -> None:
    """Ctrl-C may come after the result has arrived. The next command must still be sent."""
    assert _Method(client, Bank.deposit)("ann", 1) == 1
    received = client.protocol.received

    def interrupted(data: bytes, now: float) -> None:
        client.protocol.received = received  # type: ignore[method-assign]
        received(data, now)
        raise KeyboardInterrupt

    client.protocol.received = interrupted  # type: ignore[method-assign]
    with pytest.raises(KeyboardInterrupt):
        _Method(client, Bank.deposit)("ann", 1)
    assert _Method(client, Bank.deposit)("ann", 1) == 1, "the first one of a new connection"


def test_a_call_that_is_interrupted_before_its_data_are_sent_does_not_harm_the_next_one(client: _Client) -> None:
    """Without this, the client waited for a session that it had never asked for."""
    client.protocol.calls._timeout_s = 2.0
    ready = client.protocol.ready

    def interrupted(now: float) -> Ready:
        result = ready(now)
        if client.protocol.calls._is_opening:
            client.protocol.ready = ready  # type: ignore[method-assign]
            raise KeyboardInterrupt
        return result

    client.protocol.ready = interrupted  # type: ignore[method-assign]
    with pytest.raises(KeyboardInterrupt):
        _Method(client, Bank.deposit)("ann", 1)
    assert _Method(client, Bank.deposit)("ann", 1) == 1


def test_a_forked_process_has_its_own_connection_and_session(client: _Client) -> None:
    """Otherwise, commands of both processes get the same numbers, and the servers carry out only one of them."""
    deposit = _Method(client, Bank.deposit)
    assert deposit("ann", 1) == 1
    context = multiprocessing.get_context("fork")
    results = context.SimpleQueue()
    with client._lock:  # Another thread is just calling.
        child = context.Process(target=lambda: results.put(deposit("ann", 1)), daemon=True)
        child.start()
    child.join(10)
    assert (child.exitcode, results.empty()) == (0, False)
    assert results.get() == 1
    assert deposit("ann", 1) == 2


def test_a_fork_without_the_hooks_of_python_is_noticed(client: _Client, monkeypatch: pytest.MonkeyPatch) -> None:
    deposit = _Method(client, Bank.deposit)
    assert [deposit("ann", 1), deposit("ann", 1)] == [1, 2]
    monkeypatch.setattr(os, "getpid", lambda: 1)
    assert [deposit("ann", 1), deposit("ann", 1)] == [1, 2]


def test_the_tasks_of_a_pool_share_one_copy_of_a_pickled_client(client: _Client) -> None:
    with connect(Bank, client.settings.servers) as bank:
        assert bank.deposit("ann", 1) == 1
        for _ in range(2):
            assert pickle.loads(pickle.dumps(bank.deposit))("ann", 1) == 1
            with pickle.loads(pickle.dumps(bank)) as copy:
                assert copy.deposit("ann", 1) == 2
        assert bank.deposit("ann", 1) == 2


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A host name with the addresses of two servers. The first one doesn't even refuse connections."""
    with (
        listening(answer) as address,
        socket.create_server(("127.0.0.1", 0), backlog=0) as dead,
        contextlib.ExitStack() as stack,
    ):
        for _ in range(3):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(dead.getsockname())
        ends = dead.getsockname(), parse_address(address, None)
        found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", end) for end in ends]
        look_up = socket.getaddrinfo

        def getaddrinfo(host: str, *arguments: Any, **options: Any) -> Any:
            return found if host == "cluster" else look_up(host, *arguments, **options)

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        monkeypatch.setattr("txraft.client.connection.CONNECT_S", 0.1)
        yield "cluster:1"


def test_a_client_finds_the_server_that_answers_behind_a_host_name(cluster: str) -> None:
    async def deposit() -> int:
        async with AsyncClient(Bank, cluster, timeout=5) as client:
            return await client.call(Bank.deposit, "ann", 1)

    with connect(Bank, cluster, timeout=5) as bank:
        assert bank.deposit("ann", 1) == 1
    assert asyncio.run(deposit()) == 1


def test_an_attempt_that_is_noticed_late_gets_no_more_time(client: _Client) -> None:
    client.protocol.query(b"query", 0)
    client.protocol.ready(0)
    assert client.protocol.ready(CONNECT_S + 0.2).disconnect


@pytest.mark.gate
def test_a_connection_without_with_stays_open(client: _Client) -> None:
    bank = connect(Bank, client.settings.servers)
    gc.collect()
    assert [bank.deposit("ann", 1), bank.deposit("ann", 1)] == [1, 2]
    with bank as same:
        assert same.deposit("ann", 1) == 3
    with pytest.raises(Unavailable, match="the client was closed"):
        bank.deposit("ann", 1)


@pytest.mark.gate
def test_the_timeout_also_counts_while_other_threads_call() -> None:
    """Else the threads of a web server would wait for each other's timeouts while the cluster is down."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        client = _Client(ClientSettings(f"127.0.0.1:{unused.getsockname()[1]}", 1.0))
        began = monotonic()
        outcomes: list[Any] = []
        call = partial(client.outcome, Bank.balance, ("ann",), {})
        threads = [threading.Thread(target=lambda: outcomes.append(call())) for _ in range(5)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert monotonic() - began < 3
        assert [type(outcome) for outcome in outcomes] == [Unavailable] * 5
        client.close()


def test_a_signal_handler_that_calls_in_the_middle_of_a_call_gets_an_error(client: _Client) -> None:
    """It would wait for the call that it has interrupted, and so for ever."""
    deposit = _Method(client, Bank.deposit)
    received = client.protocol.received

    def interrupted(data: bytes, now: float) -> None:
        client.protocol.received = received  # type: ignore[method-assign]
        with pytest.raises(RuntimeError, match="a signal handler needs a client of its own"):
            deposit("ann", 1)
        received(data, now)

    client.protocol.received = interrupted  # type: ignore[method-assign]
    assert deposit("ann", 1) == 1
    assert deposit("ann", 1) == 2


@pytest.mark.parametrize("exits", [False, True])
def test_a_signal_handler_closes_the_client_in_the_middle_of_a_call(client: _Client, exits: bool) -> None:
    deposit = _Method(client, Bank.deposit)
    received = client.protocol.received

    def interrupted(data: bytes, now: float) -> None:
        client.protocol.received = received  # type: ignore[method-assign]
        client.close()
        if exits:
            raise SystemExit
        received(data, now)

    client.protocol.received = interrupted  # type: ignore[method-assign]
    if exits:
        with pytest.raises(SystemExit):
            deposit("ann", 1)
    else:
        assert deposit("ann", 1) == 1
    assert client._socket is None and client.caller().is_closed
    with pytest.raises(Unavailable, match="closed"):
        deposit("ann", 1)


class Door(Machine):
    bank: Bank

    @command
    def close(self) -> int:
        return 0


@pytest.mark.parametrize("close", [disconnect, lambda bank: bank.close()])
def test_a_client_is_closed_without_with(client, close):
    bank = connect(Bank, client.settings.servers)
    assert bank.deposit("ann", 1) == 1
    close(bank)
    close(bank)
    with pytest.raises(Unavailable, match="closed"):
        bank.deposit("ann", 1)


def test_a_command_with_the_name_close_stays_a_command_and_a_part_has_no_close(client):
    door = connect(Door, client.settings.servers)
    assert (door.close(), door.close()) == (1, 2)
    assert not hasattr(door.bank, "close")
    disconnect(door)
    with pytest.raises(Unavailable, match="closed"):
        door.close()
    with pytest.raises(TypeError, match="pass an object from `connect`"):
        disconnect(Door())


class Slow:
    """A server that answers each deposit with its amount, and that of the account `slow` only after `go`."""

    def __init__(self) -> None:
        self.address = ""
        self.held: SimpleQueue[tuple[socket.socket, Command]] = SimpleQueue()
        self.forgotten: SimpleQueue[int] = SimpleQueue()
        self.sessions = 0
        self.amounts: list[int] = []

    def answer(self, connection: socket.socket) -> None:
        reader: Reader[Request] = Reader(Request, 1 << 20)
        with contextlib.suppress(OSError):
            while data := connection.recv(1 << 16):
                for request in reader.feed(data):
                    if isinstance(request, Hello):
                        connection.sendall(encode(Welcome(1, (), "", MAX_COMMAND_BYTES)))
                    elif isinstance(request, Open):
                        self.sessions += 1
                        connection.sendall(encode(Opened(request.id, "1-00000000", 10_000)))
                    elif isinstance(request, Forget):
                        self.forgotten.put(request.id)
                    elif b"slow" in request.body:
                        self.held.put((connection, request))
                    else:
                        self.go(connection, request)

    def go(self, connection: socket.socket, command: Command) -> None:
        amount = command.body[-1]
        self.amounts.append(amount)
        connection.sendall(encode(Result(command.id, encode_result(signature_of(Bank.deposit), amount))))


@pytest.fixture
def slow(monkeypatch) -> Iterator[Slow]:
    # Otherwise, a thread that nobody wakes would only be late.
    monkeypatch.setattr("txraft.client.blocking_connection.LOST_S", 60)
    slow = Slow()
    with listening(slow.answer) as slow.address:
        yield slow


def in_thread(function, *args) -> Future[Any]:
    pool = ThreadPoolExecutor(1)
    future = pool.submit(function, *args)
    pool.shutdown(wait=False)
    return future


def test_threads_do_not_wait_for_each_others_calls(slow, monkeypatch):
    # No timer lets the thread with the connection notice the others.
    monkeypatch.setattr("txraft.client.blocking_connection._wait_s", lambda *_: 15)
    bank = connect(Bank, slow.address)
    first = in_thread(bank.deposit, "slow", 1)
    held_first = slow.held.get(timeout=10)
    assert in_thread(bank.deposit, "ann", 2).result(10) == 2
    second = in_thread(bank.deposit, "slow", 3)
    held_second = slow.held.get(timeout=10)
    slow.go(*held_first)
    assert first.result(10) == 1
    # Now the second thread has the connection.
    slow.go(*held_second)
    assert second.result(10) == 3
    assert slow.sessions == 1
    disconnect(bank)


def test_each_of_many_threads_gets_its_own_results(slow):
    with connect(Bank, slow.address) as bank:
        threads = [in_thread(lambda n: {bank.deposit("ann", n) for _ in range(40)}, n) for n in range(16)]
        assert [each.result(20) for each in threads] == [{n} for n in range(16)]


def test_ctrl_c_in_the_thread_that_has_the_connection_withdraws_only_its_own_call(slow, monkeypatch):
    # The thread with the connection stays in its wait until the signal comes.
    monkeypatch.setattr("txraft.client.blocking_connection._wait_s", lambda *_: 15)
    others = []

    def interrupt() -> None:
        others.append(slow.held.get(timeout=10)[1])
        others.append(in_thread(bank.deposit, "slow", 2))
        others.append(slow.held.get(timeout=10))
        wait_until(lambda: bank.txraft_client._is_waiting, "the client waits for the server")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    with connect(Bank, slow.address) as bank:
        with pytest.raises(KeyboardInterrupt):
            in_thread(interrupt)
            bank.deposit("slow", 1)
        signal.signal(signal.SIGUSR1, before)
        interrupted, other, held = others
        assert slow.forgotten.get(timeout=10) == interrupted.id
        slow.go(*held)
        assert other.result(10) == 2
        assert slow.held.empty() and slow.forgotten.empty(), "no call is repeated"


@pytest.mark.parametrize("step", ["begin", "received"])
def test_a_thread_that_is_interrupted_while_it_handles_another_call_neither_loses_nor_doubles_it(slow, step):
    with connect(Bank, slow.address) as bank:
        protocol = bank.txraft_client.protocol
        owner = protocol.calls if step == "begin" else protocol
        first = in_thread(bank.deposit, "slow", 1)
        slow.held.get(timeout=10)

        def interrupted(*arguments):
            delattr(owner, step)
            getattr(owner, step)(*arguments)
            raise KeyboardInterrupt

        setattr(owner, step, interrupted)
        assert in_thread(bank.deposit, "ann", 2).result(10) == 2
        assert isinstance(first.exception(10), KeyboardInterrupt)
        assert slow.amounts == [2]


def test_a_call_whose_outcome_an_interruption_has_lost_ends_as_unknown(slow, monkeypatch):
    monkeypatch.setattr("txraft.client.blocking_connection.LOST_S", 0.01)
    client = _Client(ClientSettings(slow.address, 0.2))
    ready = client.protocol.ready
    client.protocol.ready = lambda now: msgspec.structs.replace(ready(now), outcomes=())
    assert isinstance(client.outcome(Bank.deposit, ("ann", 1), {}), OutcomeUnknown)
    client.close()


def test_closing_waits_for_the_calls_of_other_threads_and_refuses_new_ones(slow):
    bank = connect(Bank, slow.address)
    pending = in_thread(bank.deposit, "slow", 1)
    held = slow.held.get(timeout=10)
    closing = in_thread(disconnect, bank)
    wait_until(lambda: bank.txraft_client.is_closed, "the client refuses calls")
    with pytest.raises(Unavailable, match="closed"):
        bank.deposit("ann", 1)
    assert not closing.done()
    slow.go(*held)
    assert (pending.result(10), closing.result(10)) == (1, None)


def test_a_child_that_is_forked_during_a_call_of_another_thread_does_not_repeat_it(slow):
    with connect(Bank, slow.address) as bank:
        pending = in_thread(bank.deposit, "slow", 1)
        held = slow.held.get(timeout=10)
        child = multiprocessing.get_context("fork").Process(target=lambda: os._exit(bank.deposit("ann", 7)))
        child.start()
        child.join(10)
        slow.go(*held)
        assert (child.exitcode, pending.result(10), slow.sessions, slow.held.empty()) == (7, 1, 2, True)


def test_a_client_that_no_threads_share_needs_no_file_besides_its_socket(slow, monkeypatch):
    pairs, pair = [], _socket.socketpair
    monkeypatch.setattr(_socket, "socketpair", lambda: pairs.append(None) or pair())
    with connect(Bank, slow.address) as bank:
        pending = in_thread(bank.deposit, "slow", 1)
        held = slow.held.get(timeout=10)
        assert not pairs
        assert bank.deposit("ann", 2) == 2
        assert len(pairs) == 1
        slow.go(*held)
        assert pending.result(10) == 1


def test_a_command_moves_to_a_new_session_if_the_server_has_closed_the_idle_connection(monkeypatch):
    """The session has expired meanwhile, and the server has restarted."""
    monkeypatch.setattr("txraft.client.blocking_connection.IDLE_S", 0)
    connections = []

    @until_reset()
    def handle(connection):
        connections.append(connection)
        reader, session = Reader(Request, 1 << 20), f"{len(connections)}-00000000"
        while data := connection.recv(1 << 16):
            for request in reader.feed(data):
                if isinstance(request, Hello):
                    reply = Welcome(1, (), "", MAX_COMMAND_BYTES)
                elif isinstance(request, Open):
                    reply = Opened(request.id, session, 100)
                elif request.session == session:
                    reply = Result(request.id, encode_result(signature_of(Bank.deposit), len(connections)))
                else:
                    reply = Refused(request.id, Reason.SESSION_EXPIRED, "expired")
                connection.sendall(encode(reply))

    with listening(handle) as address, connect(Bank, address) as bank:
        assert bank.deposit("ann", 1) == 1
        # The end of the stream may come behind an answer that the client has yet to read.
        connections[0].sendall(encode(Welcome(1, (), "", MAX_COMMAND_BYTES)))
        connections[0].shutdown(socket.SHUT_RDWR)
        assert bank.deposit("ann", 1) == 2


@pytest.mark.parametrize("is_background", [False, True])
def test_calls_go_on_at_a_follower_until_the_leader_answers_and_then_use_that_connection(is_background, monkeypatch):
    for module in ("connection", "background"):
        monkeypatch.setattr(f"txraft.client.{module}.CONNECT_S", 60)
    accepted, outcomes = SimpleQueue(), SimpleQueue()

    def deposit():
        if not is_background:
            return bank.deposit("ann", 1)
        background.call(Bank.deposit, ("ann", 1), None, outcomes.put)
        return result_of(Bank.deposit, outcomes.get(timeout=10))

    with (
        listening(accepted.put) as leader,
        listening(partial(answer, leader=leader)) as follower,
        connect(Bank, follower) as bank,
    ):
        background = bank.txraft_client.caller().background()
        lease = background.call_later(60, lambda: None)
        assert [deposit(), deposit(), deposit()] == [1, 2, 3]
        threading.Thread(target=answer, args=(accepted.get(timeout=10),), daemon=True).start()
        wait_until(lambda: deposit() == 1, "the leader gets a call")
        lease.cancel()
        assert accepted.empty()


def test_clones_pools_and_pickles_inherit_spread() -> None:
    with connect(Bank, "a:1,b:1", spread=True) as bank, pickle.loads(pickle.dumps(bank)) as copy:
        client = vars(bank)["txraft_client"]
        with client._pool.borrowed() as borrowed:
            derived = [client.clone(), borrowed, client._pool.background()._driver, copy.txraft_client]
            assert all(each.protocol._choice.spreads for each in derived)


def test_a_pickle_of_release_0_14_without_spread_loads() -> None:
    with connect(Bank, "a:1", 5, user="ann", password="secret") as bank:
        load, _ = vars(bank)["txraft_client"].__reduce__()
    loaded = load("a:1", 5, None, ("ann", "secret"), Numbering.of(Bank))
    assert loaded.settings == ClientSettings("a:1", 5, None, ("ann", "secret"), spread=False)


def test_forked_processes_pick_their_servers_independently(monkeypatch: pytest.MonkeyPatch) -> None:
    client = _Client(ClientSettings("a:1,b:1", spread=True))
    picked = set()
    for pid in range(40):
        monkeypatch.setattr(os, "getpid", partial(int, pid))
        client.notice_fork()
        picked.add(client.protocol._choice.own)
    assert picked == {"a:1", "b:1"}


@pytest.mark.parametrize("make", [connect, AsyncClient, partial(DeferredClient, Clock())])
@pytest.mark.parametrize("spread", ["no", 1, None])
def test_spread_must_be_a_bool(make: Any, spread: object) -> None:
    with pytest.raises(TypeError, match=f"spread is {spread!r}; use True or False"):
        make(Bank, "a:1", spread=spread)


def test_a_login_of_none_counts_as_empty() -> None:
    with listening(answer) as address, connect(Bank, address, 5, user=None, password=None) as bank:
        assert bank.deposit("ann", 1) == 1


@pytest.mark.parametrize("make", [connect, AsyncClient, partial(DeferredClient, Clock())])
@pytest.mark.parametrize("name", ["user", "password"])
def test_a_login_that_is_no_string_is_refused_without_showing_it(make: Any, name: str) -> None:
    with pytest.raises(TypeError, match=rf"^{name} is of type bytes; use a string$"):
        make(Bank, "a:1", **{name: b"secret"})
