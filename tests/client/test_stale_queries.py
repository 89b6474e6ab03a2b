"""Stale queries as programs make them. tests/node/test_stale_reads.py has the server's rules."""

import asyncio
from datetime import timedelta

import pytest

from tests.support.client_bank import Bank
from tests.support.migrating import bank, bank_v1
from tests.support.simulated_clients import Network
from txraft import Machine, command, helper, query
from txraft.client import Remote, stale, watch
from txraft.client.driver import result_of
from txraft.client.embedded.own_reads import OwnReads
from txraft.client.stale_queries import max_age_ms
from txraft.config.plugins import id_of
from txraft.errors import NotAllowed, Unavailable
from txraft.sessions.passwords import PasswordHash
from txraft.sessions.users import ChangeKind, User, UserChange
from txraft.testing import InMemory
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.methods import encode_call
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine

BALANCE = stale(Bank.balance)
SECRET = "correct horse"
READER = User("reader", str(PasswordHash.of(SECRET.encode(), cost=2)), may_write=False)


class Flags(Machine):
    enabled: list[str]

    @command
    def enable(self, name: str) -> None:
        self.enabled.append(name)

    @query
    def names(self, *, max_age: int = 0) -> list[str]:
        if max_age:
            raise KeyError(max_age)
        return self.enabled

    @helper
    async def count(self) -> int:
        return len(await Remote.of(self).call(stale(self.names)))


class Shop(Machine):
    flags: Flags


# -- the wrapper


def test_clients_in_memory_get_copies_and_exceptions_of_a_part():
    cluster = InMemory(Shop)
    shop = cluster.connect()
    shop.flags.enable("a")
    stale(shop.flags.names, 5)().clear()
    assert stale(shop.flags.names, 5)() == ["a"]
    with pytest.raises(KeyError, match="7"):
        stale(shop.flags.names, max_age=5)(max_age=7)
    server = cluster.serve()
    assert server.call_blocking(stale(Shop.flags.names)) == ["a"]
    assert asyncio.run(server.part(Shop.flags).count()) == 1


def test_only_a_query_can_be_stale():
    flags = InMemory(Flags).connect()
    for method in (Flags.enable, flags.enable, Shop.flags.enable):
        with pytest.raises(TypeError, match="enable is a command; only a @query can be stale"):
            stale(method)
    for other in (Flags.count, flags.count, Flags().names, Shop.flags, flags, [], None):
        with pytest.raises(TypeError, match="isn't a query"):
            stale(other)
    with pytest.raises(TypeError, match="only names the query"):
        stale(Flags.names)(Flags())
    with pytest.raises(TypeError, match="a stale query can't be watched"):
        next(watch(stale(flags.names)))
    with pytest.raises(TypeError, match="isn't a command or query of Flags"):
        InMemory(Flags).serve().call_blocking(BALANCE, "ann")


@pytest.mark.parametrize("max_age", [0, -1, float("nan"), timedelta(), "5", True])
def test_a_wrong_bound_is_refused(max_age):
    with pytest.raises((TypeError, ValueError), match="max_age is"):
        stale(Bank.balance, max_age)


def test_bounds_are_rounded_down_so_that_computed_ones_need_few_functions():
    bounds = [0.3, 125, timedelta(hours=1), 1.23999, float("inf"), 10**400]
    expected = [300, 125_000, 3_600_000, 1240, max_age_ms(BALANCE), max_age_ms(BALANCE)]
    assert [max_age_ms(stale(BALANCE, each)) for each in bounds] == expected
    assert len({stale(Bank.balance, 60 + number / 1000) for number in range(1000)}) == 10


# -- in a simulated cluster


class World:
    """Three servers that know the balance 20."""

    def __init__(self, machine=Bank):
        self.machine = machine
        self.cluster = Cluster(0, machine=lambda: TypedStateMachine(self.machine))
        self.network = Network(self.cluster, 0, has_users=True)
        for server in self.cluster.servers.values():
            server.machine_id = id_of(TypedPlugin(machine))
        self.cluster.start()
        self.call(self.network.client(machine=machine), machine.deposit, "ann", 20)
        self.network.reset(lambda wire: True)
        self.cluster.run(0.3)
        self.leader = self.cluster.elect().settings.server_id
        self.near, self.far = (each for each in self.cluster.ids if each != self.leader)

    def client(self, server_id, login=("", ""), is_embedded=False):
        client = self.network.client(2, self.machine, login, f"{server_id}:1")
        client.own_reads = OwnReads(self.cluster.node(server_id), login) if is_embedded else None
        return client

    def call(self, client, method, *args):
        outcomes = []
        client.call(method, args, {}, outcomes.append)
        assert self.cluster.run_until(lambda: bool(outcomes))
        return result_of(method, outcomes[0])

    def cut_off(self, server_id):
        self.cluster.network.partition([server_id], [each for each in self.cluster.ids if each != server_id])

    def change(self, change):
        done = []
        self.cluster.node(self.leader).logins.change(change).addBoth(done.append)
        assert self.cluster.run_until(lambda: done == [None])
        self.cluster.run(0.2)


def test_a_client_that_connects_when_the_majority_is_down_gets_answers():
    world = World()
    world.change(UserChange.adding(READER))
    world.network.crash(world.leader)
    world.network.crash(world.far)
    world.cluster.run(1)
    client = world.network.client(2, login=("reader", SECRET))
    assert world.call(client, stale(Bank.balance, 5), "ann") == 20
    with pytest.raises(Unavailable):
        world.call(client, stale(Bank.balance, 0.5), "ann")
    with pytest.raises(TypeError, match="can't be watched"):
        client.call(BALANCE, ("ann",), {}, print, b"")


def test_a_command_that_waits_for_a_session_delays_no_stale_query():
    world = World()
    world.cut_off(world.near)
    world.cluster.run(1)
    client, outcomes = world.client(world.near), []
    client.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
    assert (world.call(client, BALANCE, "ann"), outcomes) == (20, [])


def test_a_client_stays_at_its_server_until_it_needs_the_leader():
    world = World()
    client = world.client(world.near)
    for _ in range(3):
        assert world.call(client, BALANCE, "ann") == 20
        world.cluster.run(0.1)
    assert [wire.server_id for wire in world.network.wires] == [world.near]
    for _ in range(3):
        world.call(client, Bank.balance, "ann")
        world.cluster.run(0.5)
    assert {wire.server_id for wire in world.network.wires} == {world.leader}


@pytest.mark.parametrize("is_embedded", [False, True])
def test_a_client_tries_another_server_if_the_state_is_too_old(is_embedded):
    world = World()
    world.cut_off(world.near)
    world.call(world.client(world.leader), Bank.deposit, "ann", 1)
    world.cluster.run(1)
    client = world.client(world.near, is_embedded=is_embedded)
    assert world.call(client, stale(Bank.balance, 5), "ann") == 20
    assert world.call(client, stale(Bank.balance, 0.5), "ann") == 21


@pytest.mark.parametrize("is_embedded", [False, True])
def test_a_bound_below_the_time_between_heartbeats_is_met_and_delays_no_other_call(is_embedded):
    world = World()
    client, outcomes = world.client(world.near, is_embedded=is_embedded), []
    client.call(stale(Bank.balance, 0.001), ("ann",), {}, outcomes.append)
    assert world.call(client, Bank.deposit, "ann", 1) == 21
    assert [result_of(Bank.balance, each) for each in outcomes] == [20]


def test_a_callback_that_asks_again_neither_overflows_the_stack_nor_holds_the_turn():
    world = World()
    client, outcomes = world.client(world.near, is_embedded=True), []

    def ask(outcome=None):
        outcomes.append(outcome)
        if len(outcomes) < 2000:
            client.call(BALANCE, ("ann",), {}, ask)

    ask()
    assert 1 < len(outcomes) < 100
    assert world.cluster.run_until(lambda: len(outcomes) == 2000)
    assert client.link is None


@pytest.mark.gate
@pytest.mark.parametrize("is_embedded", [False, True])
def test_rights_hold_as_far_as_the_server_knows_them(is_embedded):
    world = World()
    world.change(UserChange.adding(READER))
    world.change(UserChange.adding(User("other", READER.password)))
    for login in (("", ""), ("reader", "wrong")):
        client = world.network.client(5, Bank, login, f"{world.near}:1")
        client.own_reads = OwnReads(world.cluster.node(world.near), login) if is_embedded else None
        for _ in range(2):
            with pytest.raises(NotAllowed):
                world.call(client, BALANCE, "ann")
    informed, cut_off = (world.client(each, ("reader", SECRET), is_embedded) for each in (world.leader, world.far))
    assert world.call(informed, BALANCE, "ann") == 20
    if is_embedded:
        assert informed.link is None, "it has needed no connection"
    world.cut_off(world.far)
    world.change(UserChange(ChangeKind.REMOVE, "reader"))
    assert world.call(cut_off, BALANCE, "ann") == 20
    world.network.unreachable = {world.far}
    with pytest.raises((NotAllowed, Unavailable)):
        world.call(informed, BALANCE, "ann")


@pytest.mark.gate
def test_a_server_answers_from_the_old_state_while_it_migrates(monkeypatch):
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)
    world = World(bank_v1.Bank)
    world.machine = bank.Bank
    for server_id, server in world.cluster.servers.items():
        world.network.crash(server_id)
        server.machine_id = id_of(TypedPlugin(bank.Bank))
    world.cluster.start()
    node, answers = world.cluster.node(world.near), set()
    switching, request = node.upgrades.switching, encode_call(bank_v1.Bank.total, (), {})

    def has_switched():
        if switching.pending_index and node.why_not_serving() is None:
            answers.add(node.stale_reads.answer(request, 5000))
        return switching.switched_index

    assert world.cluster.run_until(has_switched)
    assert {result_of(bank_v1.Bank.total, each) for each in answers} == {20}
    assert world.call(world.client(world.near, is_embedded=True), stale(bank.Bank.total_cents)) == 2000
