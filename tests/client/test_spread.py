"""Clients with `spread=True` stay at a server of their own, leave it while it is unusable, and then return."""

from __future__ import annotations

import itertools
from collections import Counter
from functools import partial

import pytest
from twisted.internet.task import LoopingCall

from tests.support.client_bank import Bank
from tests.support.seeds import seeds
from tests.support.simulated_clients import Network, Site, Watcher
from txraft.client import stale
from txraft.client.driver import result_of
from txraft.client.server_choice import MAX_RETURN_S, STABLE_S
from txraft.core.change import Change
from txraft.node.slow_disk import EXPIRY_S
from txraft.testing.checks.history import HistoryRecorder
from txraft.testing.checks.linearizability import require_linearizable
from txraft.testing.checks.models import Counter as CounterModel
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate

ALL = "s1:1,s2:1,s3:1"
NAME = "cluster"
RETURN_S = MAX_RETURN_S + 3
"""A busy client notices within 2 s that its backoff is over."""


class Crowd(Site):
    """
    Clients with `spread` that each send a query, wait for its result, and pause for `pause_s`.

    The host `NAME` leads to each running server in turn, like a name with several addresses.

    :ivar longest_s: the longest time that a query has taken.
    """

    def __init__(self, size=3, pause_s=0.25):
        super().__init__(size=size)
        self.clients, self.longest_s, self.pause_s = [], 0.0, pause_s
        self.reaches_members = True
        self.behind_name = [*self.cluster.servers]

    def add(self, servers, count=1, method=Bank.balance):
        for _ in range(count):
            client = self.network.client(servers=servers, spread=True)
            client.connect = partial(self._connect, itertools.count(self.network.rng.randrange(60)))
            self.clients.append(client)
            self._ask(client, method)
        self.cluster.run(0.1)

    def add_at(self, server_id, servers=ALL, method=Bank.balance):
        """Add a client that lists several servers, and has picked this one."""
        while True:
            client = self.network.client(servers=servers, spread=True)
            if client.protocol._choice.own == f"{server_id}:1":
                self.clients.append(client)
                self._ask(client, method)
                self.cluster.run(0.1)
                return client

    def _connect(self, turns, link, host, port):
        if host == NAME:
            running = [each for each in self.behind_name if self.cluster.servers[each].node]
            self.network.connect(link, running[next(turns) % len(running)], port)
        elif self.reaches_members:
            self.network.connect(link, host, port)

    def _ask(self, client, method):
        clock = self.cluster.clock
        began = clock.now

        def answered(outcome):
            result_of(Bank.balance, outcome)
            self.longest_s = max(self.longest_s, clock.now - began)
            clock.callLater(self.pause_s, self._ask, client, method)

        client.call(method, ("ann",), {}, answered)

    def places(self):
        """Return the server of each client; None while it has no connection."""
        servers = {wire.link: wire.server_id for wire in self.network.wires}
        return [servers.get(client.link) for client in self.clients]

    def reaches(self, places, within_s):
        return self.cluster.run_until(lambda: self.places() == places, within_s)

    def leaves(self, server_id, within_s):
        return self.cluster.run_until(lambda: {server_id, None}.isdisjoint(self.places()), within_s)

    def restart(self, server_id, down_s):
        self.network.crash(server_id)
        self.cluster.run(down_s)
        self.cluster.start(server_id)


# -- the choice


@pytest.mark.parametrize("servers", [ALL, f"{NAME}:1"])
def test_clients_pick_their_servers_at_random_and_stay_there(servers):
    crowd = Crowd(pause_s=1)
    crowd.add(servers, 30)
    places = crowd.places()
    assert min(map(places.count, crowd.cluster.servers)) >= 5
    for client in crowd.clients:
        crowd.deposit(client)
    assert crowd.has_deposits(30, 1)
    crowd.cluster.run(3)
    assert (crowd.places(), len(crowd.network.attempts)) == (places, 30)


def test_a_client_stays_at_a_follower_while_the_leader_is_replaced():
    crowd = Crowd()
    crowd.add(f"{crowd.follower}:1")
    crowd.restart(crowd.leader, 3)
    crowd.cluster.run(3)
    assert crowd.network.attempts == [crowd.follower]
    assert crowd.longest_s < 1


def test_a_further_connection_of_a_client_makes_its_own_choice():
    crowd = Crowd()
    first = crowd.add_at(crowd.leader)
    for _ in range(12):
        crowd.clients.append(further := crowd.network.client(spread=True))
        further.protocol.learn_from(first.protocol)
        crowd.deposit(further)
    assert crowd.has_deposits(12, 0.1)
    assert {*crowd.places()} == {*crowd.cluster.servers}
    assert len(crowd.network.attempts) == len(crowd.clients)


# -- faults


def crash(crowd, server_id):
    crowd.network.crash(server_id)
    return partial(crowd.cluster.start, server_id)


def freeze(crowd, server_id):
    crowd.cluster.pause(server_id)
    crowd.network.frozen.add(server_id)
    return lambda: (crowd.cluster.resume(server_id), crowd.network.thaw())


def cut_off(crowd, server_id):
    crowd.cut_off(server_id)
    return crowd.cluster.network.heal


def mute(crowd, server_id):
    """The server hears the leader, so its `Welcome` looks healthy. It refuses calls only after `forward_timeout`."""
    for other in crowd.others(server_id):
        crowd.cluster.network.cut(server_id, other)
    return crowd.cluster.network.heal


@pytest.mark.parametrize(("fault", "limit_s"), [(crash, 0.1), (freeze, 1), (cut_off, 1), (mute, 5.2)])
def test_a_client_moves_to_another_listed_server_and_returns_when_its_own_is_usable(fault, limit_s):
    crowd = Crowd(size=5)
    own, other = crowd.others(crowd.leader)[-2:]
    crowd.add_at(own, f"{own}:1,{other}:1")
    repair = fault(crowd, own)
    assert crowd.reaches([other], limit_s + crowd.pause_s)
    crowd.cluster.run(0.1)
    assert crowd.longest_s < limit_s
    crowd.longest_s = 0
    assert not crowd.reaches([own], 8)
    repair()
    assert crowd.reaches([own], RETURN_S)
    assert not crowd.leaves(own, 3)
    assert crowd.longest_s < 0.1


@pytest.mark.parametrize("fault", [freeze, cut_off])
def test_a_client_leaves_a_failed_substitute_while_it_waits_for_an_answer_from_its_own_server(fault):
    crowd = Crowd(size=5)
    own, other = crowd.others(crowd.leader)[-2:]
    client = crowd.add_at(own, f"{own}:1,{other}:1")
    freeze(crowd, own)
    assert crowd.reaches([other], 3)
    assert crowd.cluster.run_until(lambda: (scout := client.protocol._connection.scout) and scout.wanted, 10)
    crowd.longest_s = 0
    fault(crowd, other)
    assert crowd.leaves(other, 1.3)
    crowd.cluster.run(1)
    assert 0 < crowd.longest_s < 1


def test_a_client_leaves_a_substitute_that_only_greets_it():
    crowd = Crowd(size=5)
    own, other = crowd.others(crowd.leader)[-2:]
    crowd.add_at(own, f"{own}:1,{other}:1")
    mute(crowd, other)
    crash(crowd, own)
    crowd.cluster.run(6)
    assert other in crowd.network.attempts and crowd.longest_s < 1


@pytest.mark.parametrize("fault", [crash, freeze, cut_off])
def test_a_client_that_lists_only_its_own_server_uses_the_others_meanwhile(fault):
    crowd = Crowd()
    crowd.add(f"{crowd.follower}:1")
    repair = fault(crowd, crowd.follower)
    assert crowd.leaves(crowd.follower, 1.3)
    crowd.cluster.run(1)
    repair()
    assert crowd.reaches([crowd.follower], 5)


@pytest.mark.parametrize("fault", [crash, freeze, cut_off])
def test_clients_prefer_a_listed_server_to_the_other_members(fault):
    crowd = Crowd(size=5)
    for _ in range(6):
        crowd.add_at(crowd.follower, f"{crowd.follower}:1,{crowd.third}:1")
    fault(crowd, crowd.follower)
    assert crowd.leaves(crowd.follower, 1.3)
    assert {*crowd.places()} == {crowd.third}


def test_a_client_waits_before_it_tries_a_server_that_it_has_left_by_its_own_choice():
    crowd = Crowd()
    crowd.add_at(crowd.follower)
    crowd.cut_off(crowd.follower)
    assert crowd.leaves(crowd.follower, 1.3)
    crowd.cluster.run(1.5)
    assert crowd.network.attempts.count(crowd.follower) == 1


def test_a_client_leaves_the_listed_servers_if_all_of_them_are_cut_off():
    crowd = Crowd(size=5)
    minority = crowd.others(crowd.leader)[:2]
    crowd.add(",".join(f"{each}:1" for each in minority), 2)
    crowd.cluster.network.partition(minority, sorted({*crowd.cluster.servers} - {*minority}))
    assert crowd.cluster.run_until(lambda: {None, *minority}.isdisjoint(crowd.places()), 1.5)


@pytest.mark.parametrize("fault", [crash, freeze, cut_off])
@pytest.mark.parametrize("lists_all", [False, True])
def test_the_clients_of_a_failed_server_go_to_different_substitutes(fault, lists_all):
    crowd = Crowd()
    for _ in range(12):
        crowd.add_at(crowd.follower, ALL if lists_all else f"{crowd.follower}:1")
    fault(crowd, crowd.follower)
    assert crowd.leaves(crowd.follower, 1.3)
    assert {*crowd.places()} == {crowd.leader, crowd.third}


def test_a_client_leaves_a_follower_that_is_behind_until_it_has_caught_up():
    crowd = Crowd()
    crowd.add_at(crowd.follower, f"{crowd.follower}:1,{crowd.third}:1")
    crowd.cluster.servers[crowd.follower].apply_seconds = 0.05
    writer = crowd.network.client(servers=f"{crowd.leader}:1")
    for count in range(1, 201):
        crowd.deposit(writer)
        assert crowd.has_deposits(count, 0.1)
    assert crowd.reaches([crowd.third], 4)
    assert crowd.cluster.node(crowd.follower).succession.has_backlog
    assert crowd.reaches([crowd.follower], 10 + RETURN_S)
    assert not crowd.cluster.node(crowd.follower).succession.has_backlog


def keep_writing(crowd, pause_s=0.1):
    writer = crowd.network.client()

    def write():
        crowd.deposit(writer)
        crowd.cluster.clock.callLater(pause_s, write)

    write()


def set_disks(crowd, seconds, *server_ids):
    for server_id in server_ids:
        crowd.cluster.servers[server_id].disk_seconds = lambda: seconds * crowd.network.rng.uniform(0.7, 1.3)


@pytest.mark.parametrize("pause_s", [0.05, 1])
def test_a_client_leaves_a_follower_with_a_slow_disk_until_it_has_recovered(pause_s):
    crowd = Crowd()
    crowd.add_at(crowd.follower, f"{crowd.follower}:1,{crowd.third}:1")
    keep_writing(crowd, pause_s)
    set_disks(crowd, 0.4, crowd.follower)
    assert crowd.reaches([crowd.third], 6)
    assert not crowd.reaches([crowd.follower], 8)
    set_disks(crowd, 0.001, crowd.follower)
    assert crowd.reaches([crowd.follower], RETURN_S)


def test_a_client_returns_to_a_slow_disk_once_nothing_is_written():
    crowd = Crowd()
    crowd.add_at(crowd.follower)
    set_disks(crowd, 0.4, crowd.follower)
    writer = crowd.network.client()
    while crowd.places() == [crowd.follower]:
        assert crowd.cluster.clock.now < 10
        crowd.deposit(writer)
        crowd.cluster.run(0.2)
    assert crowd.reaches([crowd.follower], EXPIRY_S + RETURN_S)


@pytest.mark.parametrize("slow", ["all disks", "two disks", "one sync", "queries"])
def test_clients_stay_if_their_disk_is_not_persistently_slower_than_the_others(slow):
    crowd = Crowd()
    crowd.add_at(crowd.follower)
    keep_writing(crowd)
    server = crowd.cluster.servers[crowd.follower]
    if slow == "queries":
        set_disks(crowd, 0.005, *crowd.cluster.servers)
        busy = LoopingCall(server.be_busy, 0.06)
        busy.clock = server.clock
        busy.start(0.061)
    else:
        slower = {"all disks": crowd.cluster.servers, "two disks": [crowd.follower, crowd.third]}
        set_disks(crowd, 0.1 if slow == "two disks" else 0.4, *slower.get(slow, [crowd.follower]))
    if slow == "one sync":
        crowd.cluster.run(0.5)
        set_disks(crowd, 0.001, crowd.follower)
    assert not crowd.cluster.run_until(lambda: server.node.succession.delays_answers, 8)
    assert crowd.places() == [crowd.follower]


def test_a_slow_disk_does_not_keep_clients_at_a_frozen_leader():
    crowd = Crowd(size=5)
    keep_writing(crowd)
    set_disks(crowd, 0.4, crowd.follower)
    succession = crowd.cluster.node(crowd.follower).succession
    assert crowd.cluster.run_until(lambda: succession.delays_answers, 5)
    crowd.add_at(crowd.leader, f"{crowd.leader}:1,{crowd.follower}:1")
    crowd.network.unreachable = {*crowd.cluster.servers} - {crowd.leader, crowd.follower}
    freeze(crowd, crowd.leader)
    assert crowd.reaches([crowd.follower], 2)


def test_a_new_client_does_not_wait_for_a_follower_that_only_greets():
    crowd = Crowd()
    mute(crowd, crowd.follower)
    crowd.add_at(crowd.follower)
    assert crowd.leaves(crowd.follower, 1)


def test_a_client_with_only_stale_queries_stays_at_a_server_that_is_cut_off():
    crowd = Crowd()
    crowd.add_at(crowd.follower, method=stale(Bank.balance))
    crowd.cut_off(crowd.follower)
    crowd.cluster.run(5)
    assert crowd.network.attempts == [crowd.follower]


def test_a_watch_moves_and_returns_and_sees_each_change():
    site = Site()
    client = site.network.client(servers=f"{site.leader}:1")
    watcher = Watcher(site.network, servers=f"{site.follower}:1", spread=True)
    site.cluster.run(0.1)
    site.network.crash(site.follower)
    site.deposit(client)
    assert site.cluster.run_until(lambda: watcher.values == [0, 1], 0.2)
    site.cluster.start(site.follower)
    assert site.cluster.run_until(lambda: len(site.cluster.node(site.follower).watches), 5)
    site.deposit(client)
    assert site.cluster.run_until(lambda: watcher.values == [0, 1, 2], 0.2)


# -- the return


@pytest.mark.parametrize("servers", [ALL, f"{NAME}:1"])
def test_each_client_is_back_at_its_server_after_a_rolling_restart(servers):
    crowd = Crowd(pause_s=0.5)
    crowd.add(servers, 9)
    places = crowd.places()
    for server_id in crowd.cluster.servers:
        crowd.restart(server_id, 1)
        crowd.cluster.run(0.7)
    assert crowd.places() != places
    assert crowd.reaches(places, 4 * RETURN_S)


def test_a_client_that_reaches_only_a_load_balancer_finds_its_server_again():
    crowd = Crowd(pause_s=0.5)
    crowd.reaches_members = False
    crowd.add(f"{NAME}:1", 3)
    places = crowd.places()
    crowd.restart(places[0], 1)
    assert crowd.reaches(places, 15 * RETURN_S)
    assert crowd.longest_s < 1


def test_a_client_that_starts_while_its_server_is_down_goes_there_later():
    crowd = Crowd()
    crowd.network.crash(crowd.follower)
    crowd.add_at(crowd.follower)
    crowd.cluster.start(crowd.follower)
    assert crowd.reaches([crowd.follower], 5)


def test_a_client_tries_its_server_ever_less_often_but_returns_soon_after_a_long_outage():
    crowd = Crowd(pause_s=1)
    crowd.add_at(crowd.follower)
    crowd.restart(crowd.follower, 70)
    assert crowd.network.attempts.count(crowd.follower) <= 4 + 70 / MAX_RETURN_S
    assert crowd.reaches([crowd.follower], RETURN_S)


def test_the_backoff_grows_while_a_server_keeps_failing_and_is_reset_once_it_is_stable():
    crowd = Crowd(pause_s=0.5)
    crowd.add_at(crowd.follower)

    def absence_s():
        began = crowd.cluster.clock.now
        crowd.network.reset(lambda wire: True)
        assert crowd.reaches([crowd.follower], RETURN_S)
        crowd.cluster.run(0.1)
        return crowd.cluster.clock.now - began

    first, _, third = absence_s(), absence_s(), absence_s()
    crowd.cluster.run(STABLE_S)
    assert max(first, absence_s()) < 5 < 8 < third


def test_a_client_adopts_another_server_if_its_own_has_left_the_cluster():
    crowd = Crowd(pause_s=0.5)
    crowd.behind_name = [crowd.follower]
    crowd.add(f"{NAME}:1")
    crowd.behind_name = [crowd.leader]
    crowd.network.crash(crowd.follower)
    crowd.cluster.node(crowd.leader).change_membership(Change(removed=(crowd.follower,)))
    assert crowd.reaches([crowd.leader], 1)
    crowd.behind_name = [crowd.third]
    assert crowd.reaches([crowd.third], 3 * RETURN_S)


# -- linearizability


class Caller:
    """A client that makes one call at a time, mostly queries, and records them."""

    def __init__(self, network, recorder):
        self._network, self._recorder = network, recorder
        self._client = network.client(servers="s1:1,s2:1,s3:1,s4:1", spread=True)
        self.is_stopping = self.has_stopped = False
        self._call()

    def _call(self):
        self.has_stopped = self.is_stopping
        if self.has_stopped:
            return
        if self._network.rng.random() < 0.3:
            method, arguments, call = Bank.deposit, ("ann", 1), self._recorder.call(b"", "add", 1)
        else:
            method, arguments, call = Bank.balance, ("ann",), self._recorder.call(b"", "read")
        self._client.call(method, arguments, {}, partial(self._answered, method, call))

    def _answered(self, method, call, outcome):
        call.returned(result_of(method, outcome))
        self._network.cluster.clock.callLater(self._network.rng.uniform(0, 0.2), self._call)


def slow_down(site, server_id):
    server = site.cluster.servers[server_id]
    before, server.apply_seconds = server.apply_seconds, 0.1
    return partial(setattr, server, "apply_seconds", before)


def break_connections(site, server_id):
    site.network.reset(lambda wire: wire.server_id == server_id)
    return lambda: None


class SiteWithLearner(Site):
    """Three voters, and the learner s4."""

    def __init__(self, seed, **settings):
        self.cluster = Cluster(seed, machine=lambda: TypedStateMachine(Bank), passive=1, **settings)
        self.network = Network(self.cluster, seed)
        self.cluster.start()
        added = self.cluster.elect().change_membership(Change(learners=("s4",)))
        assert self.cluster.run_until(lambda: added.called)


@pytest.mark.parametrize("seed", seeds(2, 12))
def test_calls_are_linearizable_while_servers_fail(seed):
    site = SiteWithLearner(seed, read_lease=100 * (seed % 2))
    cluster, rng = site.cluster, site.network.rng
    recorder = HistoryRecorder(lambda: int(cluster.clock.now * 1e9))
    callers = [Caller(site.network, recorder) for _ in range(8)]
    faults = [crash, freeze, cut_off, mute, slow_down, break_connections]
    for fault in rng.sample(faults, len(faults)):
        cluster.run(rng.uniform(0, 2))
        repair = fault(site, rng.choice(cluster.ids))
        cluster.run(rng.uniform(0, 3))
        repair()
    for caller in callers:
        caller.is_stopping = True
    assert cluster.run_until(lambda: all(caller.has_stopped for caller in callers))
    history = recorder.history()
    require_linearizable(history, CounterModel())
    assert Counter(each.operation for each in history)["add"] > 50
    assert len({*site.network.attempts}) > 2
