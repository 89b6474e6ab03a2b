"""Clients and servers together: each command takes effect once, whatever breaks."""

from __future__ import annotations

import pytest

from tests.support.client_bank import Bank
from tests.support.simulated_clients import Network, Watcher
from txraft.client.driver import result_of
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(3))
def test_every_command_is_carried_out_once_while_servers_crash_and_connections_break(seed: int) -> None:
    cluster = Cluster(seed, machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, seed)
    cluster.start()
    clients = [network.client() for _ in range(3)]
    outcomes: list[bytes | Exception] = []
    calls = 0
    for step in range(60):
        for client in clients:
            for _ in range(network.rng.randrange(8)):
                client.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
                calls += 1
        leader = cluster.leader()
        if step % 20 == 10 and leader is not None:
            leader_id = leader.settings.server_id
            network.crash(leader_id)
            cluster.run(network.rng.uniform(0, 2))
            cluster.start(leader_id)
        elif step % 5 == 0:
            network.reset(lambda wire: network.rng.random() < 0.5)
        cluster.run(network.rng.uniform(0, 0.1))
    assert cluster.run_until(lambda: len(outcomes) == calls, 40)
    results = [result_of(Bank.deposit, outcome) for outcome in outcomes]
    assert sorted(results) == list(range(1, calls + 1))
    assert calls > 500


def test_a_client_that_cannot_reach_the_leader_uses_followers_that_forward() -> None:
    cluster = Cluster(machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, 0)
    cluster.start()
    network.unreachable = {cluster.elect().settings.server_id}
    client = network.client()
    outcomes: list[bytes | Exception] = []
    for count in range(1, 21):
        client.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
        assert cluster.run_until(lambda: len(outcomes) == count, 1)  # noqa: B023 (called at once)
    assert result_of(Bank.deposit, outcomes[-1]) == 20


def test_a_follower_forwards_many_commands_although_few_fit_into_a_message() -> None:
    cluster = Cluster(machine=lambda: TypedStateMachine(Bank), max_append_bytes=1024)
    network = Network(cluster, 0)
    cluster.start()
    network.unreachable = {cluster.elect().settings.server_id}
    client = network.client()
    outcomes: list[bytes | Exception] = []
    for _ in range(60):
        client.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
    assert cluster.run_until(lambda: len(outcomes) == 60, 5)
    assert result_of(Bank.deposit, outcomes[-1]) == 60


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(2))
def test_a_watch_ends_at_the_last_value_and_never_goes_back(seed: int) -> None:
    cluster = Cluster(seed, machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, seed)
    cluster.start()
    client, watchers = network.client(), [Watcher(network, pause_s) for pause_s in (0, 0, 0.1, 1)]
    outcomes: list[bytes | Exception] = []
    for step in range(60):
        client.call(Bank.deposit, ("ann", 1), {}, outcomes.append)
        server_id = network.rng.choice(sorted(cluster.servers))
        if step % 15 == 3:
            network.crash(server_id)
        elif step % 15 == 9:
            cluster.network.partition([server_id], [other for other in cluster.servers if other != server_id])
            # Then some clients ask followers.
            network.unreachable = {network.rng.choice(sorted(cluster.servers))}
        elif step % 15 == 14:
            cluster.network.heal()
            cluster.start(*[each for each in cluster.servers if cluster.servers[each].node is None])
        elif step % 4 == 0:
            network.reset(lambda wire: network.rng.random() < 0.5)
        cluster.run(network.rng.uniform(0, 0.5))
    assert cluster.run_until(lambda: len(outcomes) == 60 and all(each.values[-1] == 60 for each in watchers), 20)
    for watcher in watchers:
        assert watcher.values == sorted(set(watcher.values))
    assert len(watchers[0].values) > len(watchers[-1].values)


@pytest.mark.parametrize("seed", range(4))
def test_a_watch_notices_a_single_entry(seed: int) -> None:
    cluster = Cluster(seed, machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, seed)
    cluster.start()
    client, watcher = network.client(), Watcher(network)
    for count in range(1, 4):
        client.call(Bank.deposit, ("ann", 1), {}, lambda _: None)
        assert cluster.run_until(lambda: len(watcher.values) > count, 10)  # noqa: B023 (called at once)
    assert watcher.values == [0, 1, 2, 3]


def followers_watcher(cluster: Cluster, network: Network) -> tuple[str, Watcher]:
    """Return a follower, and a watcher that waits there for a change."""
    leader_id = cluster.elect().settings.server_id
    network.unreachable = {leader_id}
    watcher = Watcher(network)
    assert cluster.run_until(lambda: any(len(node.watches) for node in cluster.running()))
    [follower_id] = [node.settings.server_id for node in cluster.running() if len(node.watches)]
    assert follower_id != leader_id
    network.unreachable = set()
    return follower_id, watcher


def test_a_watch_leaves_a_server_that_has_lost_the_others() -> None:
    cluster = Cluster(machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, 0)
    cluster.start()
    follower_id, watcher = followers_watcher(cluster, network)
    cluster.network.partition([follower_id], [other for other in cluster.servers if other != follower_id])
    network.client().call(Bank.deposit, ("ann", 5), {}, lambda _: None)
    assert cluster.run_until(lambda: watcher.values == [0, 5], 10)


def test_a_watch_never_gets_the_old_value_of_a_slower_server() -> None:
    cluster = Cluster(machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, 0)
    cluster.start()
    leader_id = cluster.elect().settings.server_id
    slow_id = next(server_id for server_id in cluster.servers if server_id != leader_id)
    watcher = Watcher(network)
    assert cluster.run_until(lambda: watcher.values == [0])
    others = {server_id for server_id in cluster.servers if server_id != slow_id}
    cluster.network.partition([slow_id], sorted(others))
    network.client().call(Bank.deposit, ("ann", 5), {}, lambda _: None)
    assert cluster.run_until(lambda: watcher.values == [0, 5])
    network.unreachable = others
    network.reset(lambda wire: True)
    cluster.run(3)
    assert {wire.server_id for wire in network.wires} == {slow_id}
    assert watcher.values == [0, 5]
    cluster.network.heal()
    cluster.run(3)
    assert watcher.values == [0, 5]


def test_a_watch_notices_a_change_that_comes_with_a_snapshot() -> None:
    cluster = Cluster(machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, 0)
    cluster.start()
    follower_id, watcher = followers_watcher(cluster, network)
    # The client reaches no other server, so it stays here.
    watcher.client.connect = lambda link, host, port: None
    cluster.network.partition([follower_id], [other for other in cluster.servers if other != follower_id])
    outcomes: list[bytes | Exception] = []
    network.client().call(Bank.deposit, ("ann", 5), {}, outcomes.append)
    assert cluster.run_until(lambda: outcomes, 1)
    cluster.elect().take_snapshot()
    cluster.run(0.5)
    cluster.network.heal()
    assert cluster.run_until(lambda: watcher.values == [0, 5], 3)
    log = cluster.node(follower_id).raft.log  # type: ignore[union-attr]
    assert log.base_index > 0
    assert follower_id in {wire.server_id for wire in network.wires}


def test_a_watch_that_is_given_up_ends_at_the_server() -> None:
    cluster = Cluster(machine=lambda: TypedStateMachine(Bank))
    network = Network(cluster, 0)
    cluster.start()
    follower_id, watcher = followers_watcher(cluster, network)
    watcher.client.give_up(watcher.call_id)
    assert cluster.run_until(lambda: not len(cluster.node(follower_id).watches), 0.1)
    assert [wire for wire in network.wires if wire.server_id == follower_id]


def test_with_a_lease_queries_see_each_command_and_most_are_answered_as_they_arrive() -> None:
    cluster = Cluster(machine=lambda: TypedStateMachine(Bank), read_lease=100)
    network = Network(cluster, 0)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    client, outcomes = network.client(), []
    for amount in range(1, 51):
        for method, arguments in ((Bank.deposit, ("ann", 1)), (Bank.balance, ("ann",))):
            client.call(method, arguments, {}, outcomes.append)
            assert cluster.run_until(lambda: outcomes)
            assert result_of(method, outcomes.pop()) == amount
    assert leader.raft.lease_reads >= 50 and leader._reads.last_id < 25
