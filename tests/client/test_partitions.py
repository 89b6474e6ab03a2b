"""How long clients wait, and how often they connect, when servers can't reach each other or can't be reached."""

from __future__ import annotations

import pytest

from tests.support.client_bank import Bank
from tests.support.simulated_clients import Site, Watcher
from txraft.client.driver import result_of


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_commands_queries_and_watches_leave_a_server_that_is_cut_off_within_a_second(role):
    site, answers = Site(), []
    network, server_id = site.network, getattr(site, role)
    network.unreachable = {*site.others(server_id)}
    writer, reader, watcher = network.client(), network.client(), Watcher(network)
    site.deposit(writer)
    reader.call(Bank.balance, ("ann",), {}, answers.append)
    site.cluster.run(4)
    assert [wire.server_id for wire in network.wires] == [server_id] * 3
    site.cut_off(server_id)
    site.deposit(writer)
    reader.call(Bank.balance, ("ann",), {}, answers.append)
    # Until then, a follower still names its leader.
    site.cluster.run(0.3)
    network.unreachable = set()
    assert site.cluster.run_until(lambda: (site.balances, len(answers), watcher.values[-1]) == ([1, 2], 2, 2), 0.7)
    assert result_of(Bank.balance, answers[1]) in (1, 2)
    site.cluster.network.heal()
    site.cluster.run(1)
    assert watcher.values[-1] == 2


def test_a_new_client_leaves_a_server_that_is_cut_off_at_once():
    site = Site()
    site.cut_off(site.leader)
    site.cluster.run(1)
    site.deposit(site.network.client(servers=f"{site.leader}:1"))
    assert site.has_deposits(1, 0.1)


def test_a_client_that_reaches_no_other_server_is_served_as_soon_as_its_own_has_a_leader():
    site = Site()
    site.network.silent = {*site.others(site.follower)}
    site.cut_off(site.follower)
    site.deposit(site.network.client(servers=f"{site.follower}:1"))
    site.cluster.run(3)
    site.cluster.network.heal()
    assert site.cluster.run_until(lambda: site.cluster.node(site.follower).raft.leader_id)
    assert site.has_deposits(1, 0.2)
    assert site.network.attempts.count(site.follower) == 1
    assert not site.cluster.node(site.follower).isolation.is_cut_off


@pytest.mark.gate
def test_a_client_looks_around_ever_less_often_while_no_server_has_a_leader():
    site = Site()
    site.cluster.network.partition(*[[each] for each in site.cluster.servers])
    site.cluster.run(1)
    site.deposit(site.network.client())
    site.cluster.run(4)
    assert 3 <= len(site.network.attempts) <= 9


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(3))
def test_an_ordinary_election_sends_no_client_away(seed):
    site = Site(seed)
    site.network.silent = {*site.others(site.follower)}
    site.cut_off(site.leader)
    site.deposit(site.network.client(servers=f"{site.follower}:1"))
    assert not site.cluster.run_until(lambda: site.cluster.node(site.follower).isolation.is_cut_off, 1)
    assert (site.balances, site.network.attempts.count(site.follower)) == ([1], 1)


def test_a_client_behind_a_load_balancer_asks_that_for_another_server():
    site = Site()
    client, picks = site.network.client(servers="balancer:1"), [site.follower, site.leader, site.leader]
    client.connect = lambda link, host, port: host == "balancer" and site.network.connect(link, picks.pop(), port)
    site.cut_off(site.leader)
    site.deposit(client)
    assert site.has_deposits(1, 1)


def test_no_call_waits_for_a_leader_that_is_out_of_reach():
    site = Site()
    site.network.silent = {*site.others(site.follower)}
    client = site.network.client(servers=f"{site.follower}:1")
    for count in range(1, 31):
        site.deposit(client)
        assert site.has_deposits(count, 0.1)
        site.cluster.run(0.25)
    assert site.network.attempts == [site.follower, site.leader, site.leader]


def test_a_fail_over_costs_a_client_at_most_one_connection_to_each_server():
    site = Site()
    clients = [site.network.client() for _ in range(20)]
    for client in clients:
        site.deposit(client)
    assert site.has_deposits(20, 1)
    site.network.attempts.clear()
    site.network.crash(site.leader)
    for client in clients:
        site.deposit(client)
    assert site.has_deposits(40, 1)
    assert max(map(site.network.attempts.count, site.cluster.servers)) <= 20


def test_a_client_moves_to_the_leader_on_the_connection_of_its_scout():
    site = Site()
    site.deposit(site.network.client(servers=f"{site.follower}:1"))
    assert site.has_deposits(1, 1)
    assert site.network.attempts == [site.follower, site.leader]
    assert [wire.server_id for wire in site.network.wires] == [site.leader]
