"""The client of an embedded server in a simulated cluster: in memory at its own server, over the network elsewhere."""

from __future__ import annotations

import random

import pytest
from twisted.internet.defer import Deferred, succeed

from tests.support.client_bank import Bank
from tests.support.nodes import stop_serving
from tests.support.simulated_clients import Network
from txraft.client.driver import result_of
from txraft.client.embedded.direct import OwnPort
from txraft.client.server_choice import KnownCluster, ServerChoice
from txraft.errors import CommandTooLarge, NotAllowed
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine


class Program:
    """A program with one server of three inside."""

    def __init__(self, leads=True, seed=0, accepting=None, login=("", ""), **settings):
        self.cluster = Cluster(seed, machine=lambda: TypedStateMachine(Bank), **settings)
        self.network = Network(self.cluster, seed)
        self.cluster.start()
        self.leader_id = self.cluster.elect().settings.server_id
        self.cluster.run(1)
        self.own_id = self.leader_id if leads else min({*self.cluster.servers} - {self.leader_id})
        self.node = self.cluster.servers[self.own_id].node
        self.factory = self.network.factories[self.own_id]
        self.client = self.network.client(servers=f"{self.own_id}:1", login=login)
        OwnPort(self.node, self.factory, f"{self.own_id}:1", accepting or succeed(None)).attach(self.client)
        self.outcomes = []
        self.calls = 0

    def deposit(self, count=1, account="ann"):
        self.calls += count
        for _ in range(count):
            self.client.call(Bank.deposit, (account, 1), {}, self.outcomes.append)

    def results(self):
        assert self.cluster.run_until(lambda: len(self.outcomes) == self.calls, 29)
        return sorted(result_of(Bank.deposit, outcome) for outcome in self.outcomes)

    def work(self, seconds):
        for _ in range(10 * seconds):
            self.deposit()
            self.cluster.run(0.1)

    @property
    def wires(self):
        return [wire.server_id for wire in self.network.wires]

    def has_each_deposit_once(self):
        return self.results() == list(range(1, self.calls + 1))


@pytest.mark.gate
@pytest.mark.parametrize("leads", [True, False])
def test_a_program_calls_its_own_server_without_the_network(leads):
    program = Program(leads)
    program.deposit(300)
    program.work(3)
    assert program.has_each_deposit_once()
    assert program.wires == []
    assert [connection.address for connection in program.factory.connections] == ["this program"]


@pytest.mark.parametrize("leads", [True, False])
def test_commands_that_the_own_server_has_taken_run_once_although_it_fails(leads):
    program = Program(leads)
    program.deposit()
    program.results()
    logged = program.node.raft.log.last_index
    program.deposit(50)
    others = [each.node for each in program.cluster.servers.values() if each.node is not program.node]
    while not all(node.raft.log.last_index > logged for node in others):
        program.cluster.run(0.00005)
    assert len(program.outcomes) == 1, "the others will apply them, and the program has no answer"
    program.node.fail_with(OSError("the disk is gone"))
    program.factory.finish()
    program.network.crash(program.own_id)
    assert program.has_each_deposit_once()
    assert program.wires and program.own_id not in program.wires


@pytest.mark.gate
def test_a_program_leaves_its_server_while_that_is_cut_off_and_comes_back():
    program = Program()
    program.work(1)
    program.cluster.network.partition([program.own_id], sorted({*program.cluster.servers} - {program.own_id}))
    program.deposit(20)
    assert program.has_each_deposit_once()
    assert program.wires
    program.cluster.network.heal()
    program.work(8)
    assert program.has_each_deposit_once()
    assert program.wires == []


@pytest.mark.gate
@pytest.mark.parametrize("state", ["restriction", "refuses_clients"])
def test_an_own_server_that_must_not_serve_gives_no_result(state):
    program = Program(leads=False)
    program.work(1)
    stop_serving(program.node, state)
    program.deposit(5)
    assert program.has_each_deposit_once()
    assert program.wires == [program.leader_id]
    program.work(3)
    assert program.wires == [program.leader_id]


def test_a_program_leaves_its_server_while_that_is_behind():
    program = Program(leads=False)
    program.work(1)
    program.node.succession._backlog.tick = lambda raft, now: None
    program.node.succession._backlog.is_behind = True
    program.work(3)
    assert program.wires == [program.leader_id]


def test_a_server_that_seems_ready_and_refuses_does_not_keep_the_calls_from_the_leader():
    program = Program(leads=False)
    program.client.protocol.home = lambda: f"{program.own_id}:1"
    stop_serving(program.node, "restriction")
    # Otherwise, it would pass the calls on.
    program.node.typed_tunnels.is_too_old = lambda peer_id: True
    program.deposit()
    assert program.results() == [1]


def test_a_client_that_has_left_its_own_server_returns_only_after_a_result():
    choice = ServerChoice("own:1,leader:1", KnownCluster(), random.Random(0), encrypts=False, spreads=False)
    choice.left(now=0)
    assert not choice.prefer_home_or_leader("leader:1", home="own:1", now=1)
    choice.moves = 0
    assert choice.prefer_home_or_leader("leader:1", home="own:1", now=1) and choice.next_address(now=1) == "own:1"


def test_calls_wait_until_the_port_accepts_connections():
    accepting = Deferred()
    program = Program(accepting=accepting)
    program.deposit()
    program.cluster.run(1)
    assert program.outcomes == []
    accepting.callback(None)
    assert program.results() == [1]


def test_the_limits_of_the_port_hold():
    program = Program(max_command_bytes=2000)
    program.deposit(account="x" * 2000)
    with pytest.raises(CommandTooLarge):
        program.results()


def test_requests_wait_while_the_port_does_not_read():
    program = Program()
    program.work(1)
    [connection] = program.factory.connections
    connection.pauseProducing()
    program.work(1)
    assert len(program.outcomes) == 10
    connection.resumeProducing()
    assert program.has_each_deposit_once()


def test_the_port_decides_on_the_rights_of_the_program():
    program = Program()
    program.factory.host.logins.present = lambda user=None: None
    program.deposit()
    with pytest.raises(NotAllowed, match="this cluster has users"):
        program.results()


def test_closing_the_client_closes_its_connection_at_the_port():
    program = Program()
    program.work(1)
    program.client.close()
    assert not program.factory.connections


def test_a_login_of_the_program_has_a_source_for_the_log():
    program, sources = Program(), []
    program.work(1)
    [connection] = program.factory.connections
    program.factory.host.logins.login = lambda source, *_: succeed(sources.append(source))
    connection.log_in("ann", b"wrong")
    assert sources == ["this program"]
