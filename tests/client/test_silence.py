"""When a client leaves a silent server early, when it stays, and what its questions cost."""

from __future__ import annotations

import pytest

from tests.support.client_bank import Bank
from tests.support.clients import HELLO, Client, no_probe
from tests.support.simulated_clients import Site, Watcher
from txraft.client import stale
from txraft.client.connection import CONNECT_S, SILENCE_S
from txraft.client.silence import MEMORY_S
from txraft.typed.calls.wire import VERSION, Unchanged, Welcome, encode

MEMBERS = ("a:1", "b:1", "c:1")


def freeze(site, server_id):
    site.cut_off(server_id)
    site.network.frozen.add(server_id)


def served_client(site, server_id, count=1):
    """Return a client that has been at this server for a while."""
    site.network.unreachable = {*site.others(server_id)}
    site.deposit(client := site.network.client(servers=f"{server_id}:1"))
    assert site.has_deposits(count, 1)
    site.network.unreachable = set()
    site.network.attempts.clear()
    return client


def reads(site, client, within_s):
    answers = []
    client.call(stale(Bank.balance), ("ann",), {}, answers.append)
    return site.cluster.run_until(lambda: answers, within_s)


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(4))
def test_a_command_leaves_a_frozen_leader_within_a_second_and_counts_once(seed):
    site = Site(seed)
    client = served_client(site, site.leader)
    site.cluster.run(5)
    freeze(site, site.leader)
    site.deposit(client)
    assert site.has_deposits(2, 1)
    site.cluster.network.heal()
    site.network.thaw()
    site.cluster.run(1)
    site.deposit(client)
    assert site.has_deposits(3, 1)


def test_a_watch_leaves_a_frozen_leader_within_three_seconds():
    site = Site()
    watcher = Watcher(site.network)
    site.cluster.run(5.2)
    freeze(site, site.leader)
    site.deposit(site.network.client(servers=f"{site.follower}:1"))
    assert site.cluster.run_until(lambda: watcher.values == [0, 1], 3)


def test_a_client_of_a_follower_is_served_within_a_second_if_the_leader_freezes():
    site = Site()
    client = served_client(site, site.follower)
    freeze(site, site.leader)
    site.deposit(client)
    assert site.has_deposits(2, 1)


@pytest.mark.parametrize("accepts", [False, True])
def test_a_new_client_does_not_wait_for_a_frozen_leader(accepts):
    site = Site()
    freeze(site, site.leader)
    site.network.silent = set() if accepts else {site.leader}
    for _ in range(6):
        site.deposit(site.network.client())
    assert site.has_deposits(6, 1)
    assert site.leader in site.network.attempts[:6]


def test_stale_queries_leave_a_frozen_follower_within_a_second_and_come_back():
    site = Site()
    client = site.network.client(servers=f"{site.follower}:1")
    assert reads(site, client, 1)
    freeze(site, site.follower)
    assert reads(site, client, 1)
    site.cluster.network.heal()
    site.network.thaw()
    for _ in range(8):
        site.cluster.run(1)
        assert reads(site, client, 0.1)
    assert [wire.server_id for wire in site.network.wires] == [site.follower]


def test_a_follower_that_may_be_in_a_slow_command_keeps_its_clients():
    site = Site()
    client = site.network.client(servers=f"{site.follower}:1")
    assert reads(site, client, 1)
    for each in site.others(site.follower):
        server = site.cluster.node(each)._server
        server.peers_busy_until = server.clock.seconds() + 3
    site.network.frozen.add(site.follower)
    assert not reads(site, client, 2)


def test_a_silent_server_that_still_leads_keeps_its_client_who_asks_on_one_connection():
    site = Site()
    client = served_client(site, site.leader)
    site.network.frozen.add(site.leader)
    site.deposit(client)
    assert not site.has_deposits(2, 3)
    site.network.thaw()
    assert site.has_deposits(2, 0.1)
    assert len(site.network.attempts) == 1
    assert [wire.server_id for wire in site.network.wires] == [site.leader]


def test_a_client_asks_nobody_for_a_while_after_a_false_alarm():
    site = Site()
    client = served_client(site, site.leader)
    for count, pause_s, attempts in [(2, 0, 1), (3, 1, 1), (4, MEMORY_S, 2)]:
        site.cluster.run(pause_s)
        site.network.frozen.add(site.leader)
        site.deposit(client)
        site.cluster.run(0.8)
        site.network.thaw()
        assert site.has_deposits(count, 0.1)
        assert len(site.network.attempts) == attempts


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_far_client_stays_at_its_server(role):
    site = Site()
    site.network.delay_s, server_id = 0.2, getattr(site, role)
    client = site.network.client(servers=f"{server_id}:1")
    for _ in range(10):
        assert reads(site, client, 2)
    assert site.network.attempts.count(server_id) <= 2
    assert [wire.server_id for wire in site.network.wires] == [server_id]


def welcome(address="a:1", leader="", term=1, **more):
    return Welcome(VERSION, MEMBERS, leader, 1000, term=term, address=address, **more)


def waiting_client(own, servers="a:1"):
    """Return a client whose query is pending at a server that has sent `own`. Its scouts get no answers."""
    client = Client(servers)
    client.silent.update(MEMBERS)
    client.query()
    client.run()
    client.reply(own)
    return client


def next_scout(client):
    count = len(client.scouts)
    while len(client.scouts) == count and client.now < SILENCE_S:
        client.sleep()
    return [*client.scouts][-1] if len(client.scouts) > count else None


@pytest.mark.parametrize(
    ("witness", "moves"),
    [
        (welcome("b:1", "", 6), True),
        (welcome("b:1", "c:1", 6), True),
        (welcome("b:1", "a:1", 6), False),
        (welcome("a:1", "", 6), False),
        (welcome("b:1", "c:1", 4), False),
        (welcome("b:1", "", 0), False),
        (welcome("", "c:1", None), False),
        (welcome("b:1", "", 6, cluster_id="another"), False),
    ],
    ids=["leads", "follows", "elected again", "the same", "behind", "no leader", "old release", "another cluster"],
)
def test_only_a_later_leader_is_a_reason_to_leave_a_silent_one(witness, moves):
    client = waiting_client(welcome(term=5, cluster_id="ours"), "name:1")
    scout = next_scout(client)
    assert scout.address == "b:1"
    scout.received(encode(witness), no_probe)
    client.run()
    while client.wake_at < 1 and client.address == "name:1":
        client.sleep()
    assert client.address == ("b:1" if moves else "name:1")


def test_a_silent_witness_is_replaced():
    client = waiting_client(welcome())
    assert [next_scout(client).address, next_scout(client).address] == ["b:1", "c:1"]
    assert client.now < 1


def test_a_witness_that_is_connected_has_time_for_a_crowd():
    client = waiting_client(welcome())
    next_scout(client).is_made = True
    assert next_scout(client) is None


def test_an_overloaded_client_does_not_blame_its_witness():
    client = waiting_client(welcome())
    scout = next_scout(client)
    assert client.protocol.ready(client.wake_at + 0.5).scout is scout


def test_a_client_that_no_server_greets_makes_hardly_more_attempts_than_without_witnesses():
    client, attempts = Client(), 0
    client.query()
    while client.now < 20:
        ready = client.protocol.ready(client.now)
        attempts += ready.connect is not None
        client.scouts[ready.scout], client.now = client.now, ready.wake_at
    assert attempts + len(client.scouts.keys() - {None}) <= 20 / CONNECT_S + 2


def test_a_client_whose_server_has_crashed_waits_for_the_greeting_of_the_next_one():
    client = waiting_client(welcome())
    client.lose()
    assert next_scout(client) is None


def test_nobody_is_asked_about_a_server_of_an_earlier_release():
    assert next_scout(waiting_client(welcome("", term=None))) is None


def test_nobody_is_asked_about_the_server_in_the_same_process():
    client = waiting_client(welcome())
    client.protocol.home = lambda: "a:1"
    assert next_scout(client) is None


def count_hellos(client, seconds):
    end, count = client.now + seconds, 0
    while client.wake_at <= end:
        client.sleep()
        if HELLO in client.requests:
            count += 1
            client.reply(welcome())
    return count


def test_a_call_that_waits_at_a_running_server_costs_few_hellos_and_no_connection():
    client = waiting_client(welcome())
    assert count_hellos(client, 10) <= 11
    assert not client.scouts


def test_an_idle_watch_costs_one_hello_in_two_seconds():
    client = Client("a:1")
    watch = client.watch(b"seen")
    client.run()
    client.reply(welcome())
    client.reply(Unchanged(watch))
    count_hellos(client, 5)
    assert (count_hellos(client, 20), client.scouts) == (10, {})
