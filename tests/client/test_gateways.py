"""Clients that know only a load balancer, a tunnel or a second name of a server."""

from __future__ import annotations

import pytest

from tests.support.client_bank import Bank
from tests.support.clients import Client, no_probe
from tests.support.simulated_clients import Site
from txraft.client import stale
from txraft.client.connection import SILENCE_S
from txraft.typed.calls.wire import VERSION, Welcome, encode

CLOSES, REFUSES = "accepts and closes", "refuses"


class Gateway(Site):
    """
    The host 10.0.0.9 leads to each of `picks` once, and then always to the last one.

    :ivar dialled: the hosts of all attempts to connect.
    """

    def __init__(self, reaches_members=False):
        super().__init__()
        self.picks, self.dialled = [], []
        self._reaches_members = reaches_members
        self.client = self.new_client()

    def new_client(self):
        client = self.network.client(servers="10.0.0.9:1")
        client.connect = self._connect
        return client

    def _connect(self, link, host, port):
        self.dialled.append(host)
        if host == "10.0.0.9":
            host = self.picks.pop(0) if len(self.picks) > 1 else self.picks[0]
        elif not self._reaches_members:
            return
        if host == CLOSES:
            self.cluster.clock.callLater(0.001, link.made, lambda data: None, lambda: None)
        if host in (CLOSES, REFUSES):
            self.cluster.clock.callLater(0.002, link.lost, host)
        else:
            self.network.connect(link, host, port)

    def begin_at(self, server_id, idle_s=5):
        self.picks = [server_id]
        self.deposit(self.client)
        assert self.has_deposits(1, 0.1)
        self.cluster.run(idle_s)
        self.dialled.clear()

    def freeze(self, server_id):
        self.cut_off(server_id)
        self.network.frozen.add(server_id)

    def close_connections(self):
        self.network.reset(lambda wire: True)


@pytest.mark.gate
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("failures", [0, 2])
def test_a_client_returns_to_its_gateway_at_once(role, failures):
    site = Gateway()
    site.begin_at(getattr(site, role))
    site.close_connections()
    site.picks = [*[CLOSES] * failures, site.leader]
    site.deposit(site.client)
    assert site.has_deposits(2, 0.3 if failures else 0.02)
    assert site.dialled == ["10.0.0.9"] * (failures + 1)


def test_a_client_does_not_wait_for_the_members_while_its_gateway_restarts():
    site = Gateway()
    site.begin_at(site.leader)
    site.close_connections()
    site.picks = [REFUSES, REFUSES, site.leader]
    site.deposit(site.client)
    assert site.has_deposits(2, 0.6)


@pytest.mark.gate
@pytest.mark.parametrize("offers", range(4))
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_frozen_server_costs_a_second_and_a_little_more_each_time_that_the_gateway_offers_it(role, offers):
    site = Gateway()
    site.begin_at(frozen := getattr(site, role))
    site.freeze(frozen)
    site.picks = [*[frozen] * offers, site.third]
    site.deposit(site.client)
    assert site.has_deposits(2, 1 + 0.7 * offers)


@pytest.mark.gate
@pytest.mark.parametrize("offers", [0, 1])
def test_a_client_whose_connection_has_timed_out_returns_to_its_gateway(offers):
    site = Gateway()
    site.begin_at(site.leader)
    site.freeze(site.leader)
    site.deposit(site.client)
    site.cluster.run(SILENCE_S)
    site.picks = [*[site.leader] * offers, site.third]
    assert site.has_deposits(2, 0.5 + 1.5 * offers)


def test_a_scout_to_the_leader_does_not_keep_a_client_at_a_frozen_follower():
    site = Gateway()
    site.begin_at(site.follower, idle_s=0)
    site.freeze(site.follower)
    site.picks = [site.third]
    site.deposit(site.client)
    assert site.has_deposits(2, 1)


@pytest.mark.parametrize("is_new", [False, True])
def test_a_client_asks_its_gateway_again_if_a_connection_gets_no_greeting(is_new):
    site = Gateway()
    site.begin_at(site.leader)
    site.close_connections()
    site.freeze(site.follower)
    site.picks = [site.follower, site.follower, site.leader]
    site.deposit(site.new_client() if is_new else site.client)
    assert site.has_deposits(2, 1.7)


@pytest.mark.gate
@pytest.mark.parametrize("offers", [0, 2])
def test_a_client_leaves_a_follower_that_is_behind_and_its_command_runs_once(offers):
    site = Gateway()
    site.begin_at(site.follower)
    site.cluster.servers[site.follower].apply_seconds = 0.05
    other = site.network.client(servers=f"{site.leader}:1")
    for count in range(2, 402):
        site.deposit(other)
        assert site.has_deposits(count, 0.1)
    site.picks = [*[site.follower] * offers, site.third]
    site.deposit(site.client)
    assert site.has_deposits(402, 6)
    assert site.cluster.node(site.follower).succession.has_backlog


def test_stale_queries_leave_a_frozen_server_through_the_gateway():
    site, answers = Gateway(), []
    site.picks = [site.follower, site.third]
    for count in (1, 2):
        site.client.call(stale(Bank.balance), ("ann",), {}, answers.append)
        assert site.cluster.run_until(lambda: len(answers) == count, 1)  # noqa: B023
        site.freeze(site.follower)


def test_a_further_connection_of_a_client_knows_that_the_gateway_has_worked():
    site = Gateway()
    site.begin_at(site.follower)
    site.close_connections()
    further = site.new_client()
    further.protocol._choice.cluster = site.client.protocol._choice.cluster
    further.protocol.learn_from(site.client.protocol)
    site.deposit(further)
    assert site.has_deposits(2, 0.1)


def test_a_client_moves_from_its_gateway_to_a_leader_that_answers():
    site = Gateway(reaches_members=True)
    site.begin_at(site.follower)
    assert [wire.server_id for wire in site.network.wires] == [site.leader]
    site.close_connections()
    site.picks = [REFUSES]
    site.deposit(site.client)
    assert site.has_deposits(2, 0.1)


@pytest.mark.parametrize("fault", ["crashes", "freezes", "is gone behind a tunnel"])
def test_a_second_name_of_the_leader_does_not_keep_a_client_from_the_other_servers(fault):
    site = Gateway(reaches_members=True)
    site.begin_at(site.leader)
    if fault == "freezes":
        site.freeze(site.leader)
    else:
        site.network.crash(site.leader)
        site.picks = [REFUSES if fault == "crashes" else CLOSES]
    site.deposit(site.client)
    assert site.has_deposits(2, 0.6)
    assert site.dialled.count("10.0.0.9") == {"crashes": 1, "freezes": 0}.get(fault, 3)


@pytest.mark.parametrize("server_id", ["s1", "s2", "s3"])
def test_a_client_does_not_try_the_own_address_of_a_server_whose_second_name_has_vanished(server_id):
    site = Gateway(reaches_members=True)
    site.picks, answers = [server_id], []
    site.client.call(stale(Bank.balance), ("ann",), {}, answers.append)
    assert site.cluster.run_until(lambda: answers, 1)
    site.network.crash(server_id)
    site.network.silent = {server_id}
    site.deposit(site.client)
    assert site.has_deposits(1, 0.6)


LOOPBACK = ("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")


def tunnelled(servers):
    """Return a client with a query at a follower, whose leader advertises a loopback port."""
    client = Client(servers)
    client.silent.update(LOOPBACK)
    client.query()
    client.run()
    client.reply(Welcome(VERSION, LOOPBACK, LOOPBACK[0], 1000, cluster_id="ours", term=1, address=LOOPBACK[1]))
    return client


def test_a_client_keeps_to_its_tunnel_if_another_cluster_has_the_advertised_port():
    client = tunnelled("127.0.0.1:9")
    [scout] = client.scouts
    scout.received(
        encode(Welcome(VERSION, LOOPBACK, "", 1000, cluster_id="theirs", term=9, address=LOOPBACK[0])), no_probe
    )
    client.run()
    assert (scout.address, client.address) == (LOOPBACK[0], "127.0.0.1:9")
    client.lose()
    assert client.address == "127.0.0.1:9"


def test_a_client_stays_if_its_tunnel_has_the_port_that_the_leader_advertises():
    client = tunnelled(LOOPBACK[0])
    assert (client.address, client.scouts) == (LOOPBACK[0], {})
