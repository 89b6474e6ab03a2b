"""The clients for typed machines with real servers: kill -9 of the leader neither loses nor repeats a command."""

from __future__ import annotations

import asyncio
import contextlib
import pathlib
import sys
import threading
from collections.abc import Callable

import pytest
from twisted.internet.defer import ensureDeferred, gatherResults
from twisted.internet.selectreactor import SelectReactor

from tests.support.client_bank import Bank
from tests.support.processes import DEADLINE_S, ROOT, started, wait_until
from tests.support.readme import blocks
from tests.support.real_servers import Server, last_term_as_leader, three_servers
from txraft.client import AsyncClient, DeferredClient, connect
from txraft.errors import Unavailable

pytestmark = [pytest.mark.process, pytest.mark.full]

WORKERS, CALLS = 20, 50


@pytest.fixture
def servers(tmp_path: pathlib.Path, stack: contextlib.ExitStack) -> list[Server]:
    """Three servers of the bank, running."""
    servers = three_servers(tmp_path, "state_machine=tests.support.client_bank:Bank", port_key="client_port")
    for server in servers:
        server.paths = (ROOT / "tests" / "client",)
        server.start(stack)
    return servers


def addresses(servers: list[Server]) -> str:
    return ",".join(f"127.0.0.1:{server.client_port}" for server in servers)


def deposit_blocking(servers: str, kill_leader: Callable[[], None]) -> list[int]:
    totals: list[int] = []

    def work() -> None:
        for _ in range(CALLS):
            totals.append(bank.deposit("ann", 1))  # noqa: PERF401 (the main thread watches it)

    with connect(Bank, servers) as bank:
        bank.balance("ann")
        threads = [threading.Thread(target=work) for _ in range(WORKERS)]
        for thread in threads:
            thread.start()
        wait_until(lambda: len(totals) > CALLS, "the first deposits")
        kill_leader()
        for thread in threads:
            thread.join()
    return totals


def deposit_in_asyncio(servers: str, kill_leader: Callable[[], None]) -> list[int]:
    totals: list[int] = []

    async def work(client: AsyncClient[Bank]) -> None:
        for _ in range(CALLS):
            totals.append(await client.call(Bank.deposit, "ann", 1))
            if len(totals) == WORKERS * 10:
                threading.Thread(target=kill_leader).start()

    async def main() -> None:
        async with AsyncClient(Bank, servers) as client:
            await asyncio.gather(*(work(client) for _ in range(WORKERS)))

    asyncio.run(main())
    return totals


def deposit_in_twisted(servers: str, kill_leader: Callable[[], None]) -> list[int]:
    totals: list[int] = []
    # Not the global one, which runs only once in a process.
    reactor = SelectReactor()
    client = DeferredClient(reactor, Bank, servers)

    async def work() -> None:
        for _ in range(CALLS):
            totals.append(await client.call(Bank.deposit, "ann", 1))
            if len(totals) == WORKERS * 10:
                threading.Thread(target=kill_leader).start()

    def end(outcome: object) -> object:
        client.close()
        reactor.stop()
        return outcome

    def start() -> None:
        done = gatherResults([ensureDeferred(work()) for _ in range(WORKERS)], consumeErrors=True)
        done.addBoth(end)

    reactor.callWhenRunning(start)
    reactor.run(installSignalHandlers=False)
    return totals


def test_each_deposit_counts_once_although_the_leader_is_killed(
    servers: list[Server], stack: contextlib.ExitStack
) -> None:
    def kill_leader() -> None:
        leader = max(servers, key=last_term_as_leader)
        assert last_term_as_leader(leader)
        leader.kill()

    balance = 0
    for deposit in (deposit_blocking, deposit_in_asyncio, deposit_in_twisted):
        for server in servers:
            if server.process is None:
                server.start(stack)
        totals = deposit(addresses(servers), kill_leader)
        assert sorted(totals) == list(range(balance + 1, balance + WORKERS * CALLS + 1))
        assert [server.process for server in servers].count(None) == 1
        balance += WORKERS * CALLS
    with connect(Bank, addresses(servers)) as bank:
        assert bank.balance("ann") == balance
        with pytest.raises(ValueError, match="a deposit is not negative"):
            bank.deposit("ann", -1)


CLIENTS, CALLS_EACH = 6, 500
CLIENT = """
import sys
from tests.support.client_bank import Bank
from txraft.client import connect

with connect(Bank, sys.argv[1], timeout=60) as bank:
    for _ in range(int(sys.argv[2])):
        bank.deposit("ann", 1)
"""


def test_no_deposit_fails_or_counts_twice_although_servers_are_killed(
    servers: list[Server], tmp_path: pathlib.Path, stack: contextlib.ExitStack
) -> None:
    """Four times the leader, and once all servers. They start again at once."""
    command = [sys.executable, "-c", CLIENT, addresses(servers), str(CALLS_EACH)]
    clients = []
    for number in range(CLIENTS):
        directory = tmp_path / f"client{number}"
        directory.mkdir()
        clients.append(stack.enter_context(started(command, directory, ROOT / "tests" / "client")))
    bank = stack.enter_context(connect(Bank, addresses(servers), timeout=DEADLINE_S))
    killed_term = 0
    for kill in range(1, 6):
        wait_until(lambda: bank.balance("ann") >= kill * 500, f"{kill * 500} deposits")  # noqa: B023
        wait_until(lambda: max(map(last_term_as_leader, servers)) > killed_term, "a new leader")  # noqa: B023
        leader = max(servers, key=last_term_as_leader)
        killed_term = last_term_as_leader(leader)
        killed = servers if kill == 3 else [leader]
        for server in killed:
            server.kill()
        for server in killed:
            server.start(stack)
    for number, client in enumerate(clients):
        assert client.wait(2 * DEADLINE_S) == 0, (tmp_path / f"client{number}" / "output").read_text()
    assert bank.balance("ann") == CLIENTS * CALLS_EACH


def test_the_watches_of_the_documentation_go_on_after_kill_9_of_their_server(
    servers: list[Server], tmp_path: pathlib.Path, stack: contextlib.ExitStack
) -> None:
    examples = [block for block in blocks("python", "clients.md") if "watch(" in block]
    assert len(examples) == 2
    directories = [tmp_path / str(number) for number in range(len(examples))]
    with connect(Bank, addresses(servers)) as bank:
        bank.deposit("ann", 1)
        for directory, example in zip(directories, examples, strict=True):
            directory.mkdir()
            code = example.replace("10.0.0.1:29921,10.0.0.2:29921", addresses(servers))
            command = [sys.executable, "-u", "-c", code]
            stack.enter_context(started(command, directory, ROOT / "examples" / "bank"))

        def wait_for(balances: str) -> None:
            outputs = [directory / "output" for directory in directories]
            wait_until(lambda: all(path.read_text().split() == balances.split() for path in outputs), balances)

        wait_for("1")
        bank.deposit("ann", 1)
        wait_for("1 2")
        # The clients are connected to the leader.
        max(servers, key=last_term_as_leader).kill()
        bank.deposit("ann", 1)
        wait_for("1 2 3")


def test_a_call_without_any_server_fails_and_says_why() -> None:
    with connect(Bank, "127.0.0.1:1", timeout=0.3) as bank, pytest.raises(Unavailable, match="Connection refused"):
        bank.balance("ann")
