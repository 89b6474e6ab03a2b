"""
What a typed call costs above the node, in Python calls and in turns of the loop. That is the same on any computer.

If a feature is worth more calls, raise its budget in the same commit. `tests/node/test_budgets.py` has the node's.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter

import pytest
from twisted.internet.defer import succeed

import txraft
from tests.support.counting_calls import assert_within
from tests.support.processes import free_ports
from tests.support.simulated_clients import Network
from txraft import Machine, command, query
from txraft.client.driver import result_of
from txraft.client.embedded.direct import OwnPort
from txraft.parts import Database, Jobs
from txraft.testing.checks import store_truth
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine

LAYERS = {
    "client": ("txraft.client", "txraft.client.embedded.direct", "inspect"),
    "port": ("txraft.typed.port", "txraft.frontend", "txraft.typed.calls.wire"),
    "machine": ("txraft.typed", "txraft.sessions", "txraft.parts", "copy"),
}
"""The first match counts. The codecs are in the last layer, also when the client calls them."""


class Till(Machine):
    total: int

    @command
    def add(self, amount: int) -> None:
        pass

    @query
    def read(self) -> int:
        return self.total


class Shop(Machine):
    db: Database = Database("CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT)")
    mails: Jobs[str]

    @command
    def order(self, customer: str) -> None:
        self.db.execute("INSERT INTO orders VALUES (NULL, ?)", (customer,))
        self.mails.put(customer)

    @query
    def find(self, id: int) -> list[tuple[str]]:
        return self.db.execute("SELECT customer FROM orders WHERE id = ?", (id,))


class Office(Machine):
    mails: Jobs


def is_for_a_check(frame):
    """Return whether the simulator has made this call to compare the sessions."""
    while frame is not None and frame.f_globals.get("__name__") != store_truth.__name__:
        frame = frame.f_back
    return frame is not None


def calls_in_layers(work):
    """Comprehensions don't count, since they are calls only before Python 3.12."""
    modules = Counter()

    def note(frame, event, _):
        if event == "call" and not frame.f_code.co_name.endswith("comp>") and not is_for_a_check(frame):
            modules[frame.f_globals.get("__name__", "")] += 1

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        work()
    finally:
        sys.setprofile(before)
    layers = Counter()
    for module, count in modules.items():
        layers[next((name for name, starts in LAYERS.items() if module.startswith(starts)), None)] += count
    return layers


def costs(machine, method, args, kwargs, in_flight, directory):
    """Return the calls for one embedded call at a single server. The least of several rounds has no tick in it."""
    replica = TypedStateMachine(machine)
    if replica.txraft_files is not None:
        # In memory, each command would end SQLite's transaction.
        replica.txraft_files.keep_in(str(directory))
    cluster = Cluster(seed=1, size=1, machine=lambda: replica)
    network = Network(cluster, 1)
    cluster.start()
    node = cluster.elect()
    cluster.run(1)
    client = network.client(machine=machine, servers="s1:1")
    OwnPort(node, network.factories["s1"], "s1:1", succeed(None)).attach(client)
    outcomes = []

    def work():
        outcomes.clear()
        for _ in range(in_flight):
            client.call(method, args, kwargs, outcomes.append)
        assert cluster.run_until(lambda: len(outcomes) == in_flight)

    for _ in range(2):
        work()
        cluster.run(0.2)
    rounds = []
    for _ in range(5):
        # The machine's timers are only asked when the time has changed.
        cluster.run(0.003)
        rounds.append(calls_in_layers(work))
    result_of(client.methods[method], outcomes[-1])
    return {name: round(min(each[name] for each in rounds) / in_flight, 1) for name in LAYERS}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("machine", "method", "args", "kwargs", "in_flight", "budget"),
    [
        pytest.param(Till, Till.add, (1,), {}, 1, (26, 19, 21), id="one command"),
        pytest.param(Till, Till.read, (), {}, 1, (24, 18, 7), id="one query"),
        pytest.param(Till, Till.add, (1,), {}, 256, (2.5, 0.3, 5.5), id="256 commands"),
        pytest.param(Shop, Shop.order, ("ann",), {}, 1, (26, 19, 74), id="one order"),
        pytest.param(Shop, Shop.order, ("ann",), {}, 64, (2.7, 0.5, 58), id="64 orders"),
        pytest.param(Shop, Shop.find, (1,), {}, 1, (24, 18, 34), id="one read by key"),
        pytest.param(Office, Office.mails.put, ("ann",), {"key": None}, 1, (26, 19, 51), id="one job"),
    ],
)
def test_a_call_stays_within_its_budget(monkeypatch, tmp_path, machine, method, args, kwargs, in_flight, budget):
    # The measured time of a command decides how many share a pack.
    monkeypatch.setattr("txraft.typed.counts.perf_counter", lambda: 0.0)
    # Each new second would start to time every call again.
    monkeypatch.setattr("txraft.typed.state_machine.perf_counter", lambda: 0.0)
    found = costs(machine, method, args, kwargs, in_flight, tmp_path)
    assert_within([found[name] for name in LAYERS], budget)


@pytest.mark.full
@pytest.mark.process
def test_an_embedded_query_takes_two_turns_of_the_loop(tmp_path):
    """In one, the server answers. In the other, the caller's task goes on."""
    rpc_port, client_port = free_ports(2)
    ports = {"rpc_port": rpc_port, "client_port": client_port, "http_server_port": "off"}

    async def main():
        loop, turns, taken = asyncio.get_running_loop(), [0], []

        def count():
            turns[0] += 1
            loop.call_soon(count)

        async with txraft.serve(Till, servers=f"127.0.0.1:{rpc_port}", data_dir=tmp_path, **ports) as server:
            await server.call(Till.read)
            count()
            for _ in range(21):
                before = turns[0]
                await server.call(Till.read)
                taken.append(turns[0] - before)
        return sorted(taken)[10]

    assert asyncio.run(main()) == 2
