"""Calls with a timeout of their own. tests/process/clients/test_within_processes.py has the real clients."""

import asyncio
import pickle
from datetime import timedelta
from math import inf, nan

import pytest
from twisted.internet.testing import MemoryReactorClock

from tests.support.busy_site import BusySite, Mill
from tests.support.client_bank import Bank
from tests.support.clients import Client
from txraft import Machine, helper
from txraft.client import DeferredClient, Remote, connect, stale, watch, within
from txraft.client.calls import QUERY
from txraft.errors import OutcomeUnknown, Unavailable
from txraft.parts import Locks
from txraft.testing import InMemory
from txraft.typed.calls.methods import signature_of
from txraft.typed.calls.wire import Result, digest


class Town(Machine):
    bank: Bank

    @helper
    async def donate(self) -> int:
        deposit = within(self.bank.deposit, 2)
        assert await Remote.of(self).is_active(deposit)
        return await Remote.of(self).call(deposit, "ann", 1)


@pytest.fixture
def site():
    site = BusySite()
    yield site
    site.check()


def test_clients_in_memory_take_it_for_parts_watches_and_in_helpers():
    cluster = InMemory(Town)
    bank = cluster.connect().bank
    assert within(bank.deposit, 2)("ann", amount=5) == 5
    assert within(stale(bank.balance), timedelta(1))("ann") == stale(within(bank.balance, inf))("ann") == 5
    assert next(watch(within(bank.balance, 2), "ann")) == 5
    with pytest.raises(ValueError, match="not negative"):
        within(bank.deposit, 2)("ann", -1)
    server = cluster.serve()
    assert server.call_blocking(within(Town.bank.deposit, 2), "ann", 1) == 6
    assert asyncio.run(server.call(within(Town.bank.deposit, 2), "ann", 1)) == 7
    assert asyncio.run(server.part(Town).donate()) == 8


@pytest.mark.parametrize("timeout", [0, -1, nan, timedelta(), "5", True, None])
def test_a_wrong_timeout_is_refused(timeout):
    with pytest.raises((TypeError, ValueError), match="timeout is"):
        within(Bank.deposit, timeout)


@pytest.mark.gate
def test_only_a_command_or_query_can_have_a_timeout():
    cluster = InMemory(Town)
    town = cluster.connect()
    for other in (
        town.bank.deposit("ann", 1),
        None,
        [],
        len,
        Town.donate,
        town.donate,
        Bank().deposit,
        Town.bank,
        town,
    ):
        with pytest.raises(TypeError, match="isn't a command or query"):
            within(other, 2)
    with pytest.raises(TypeError, match="only names the method"):
        within(Bank.deposit, 2)("ann", 1)
    with pytest.raises(TypeError, match="would block"):
        within(cluster.serve().part(Town.bank).deposit, 2)("ann", 1)
    with pytest.raises(TypeError, match="only a @query can be stale"):
        stale(within(town.bank.deposit, 2))
    with pytest.raises(TypeError, match="isn't a command or query of Town"):
        cluster.serve().call_blocking(within(Mill.count, 2), 1)


def test_the_order_with_stale_does_not_matter_and_the_last_timeout_counts():
    for balance in (Bank.balance, InMemory(Bank).connect().balance):
        assert stale(within(balance, 2), 5) == within(stale(balance, 5), 2)
        assert within(within(balance, 2), 7) == within(balance, 7)


def test_a_process_pool_can_get_it():
    with connect(Bank, "127.0.0.1:1") as bank:
        assert pickle.loads(pickle.dumps(within(bank.deposit, 2))).method == within(Bank.deposit, 2)


def test_computed_timeouts_fill_no_cache():
    client = DeferredClient(MemoryReactorClock(), Bank, "127.0.0.1:5")
    client.call(Bank.balance, "ann")
    before = signature_of.cache_info().currsize
    for timeout in [*range(1, 20), 10**400]:
        client.call(within(Bank.balance, timeout), "ann")
    assert (signature_of.cache_info().currsize, len(client._driver.methods)) == (before, 1)


def test_the_timers_of_answered_calls_do_not_pile_up_behind_a_pending_one():
    client = Client()
    client.query()
    client.run()
    client.welcome()
    calls = client.protocol.calls
    for _ in range(50):
        ids = [calls.begin(QUERY, b"query", client.now, None, timeout_s=each) for each in (0.1, 3600)]
        client.run()
        client.reply(*[Result(each, b"done") for each in ids])
    assert len(calls._timers) < 10


def test_each_call_ends_at_its_own_deadline(site):
    client = site.client(timeout_s=1)
    site.network.crash(site.follower)
    site.network.crash(site.third)
    methods = [within(Mill.note, 2), Mill.note, within(Mill.note, 0.25), within(Mill.count, 1.5)]
    calls = site.finish([site.call(client, method) for method in methods])
    assert [each.seconds for each in calls] == pytest.approx([2, 1, 0.25, 1.5])
    assert [type(each.outcome) for each in calls] == [OutcomeUnknown] * 3 + [Unavailable]
    assert "no answer within 0.25 s" in str(calls[2].outcome)
    site.cluster.start(site.follower)


def test_a_longer_call_outlives_the_others_and_a_failover_and_runs_once(site):
    client = site.client(timeout_s=0.1)
    calls = [site.call(client, method) for method in (Mill.note, within(Mill.note, 20), Mill.note)]
    assert site.cluster.run_until(lambda: calls[1].number in site.done())
    site.network.crash(site.leader)
    assert [type(each.outcome) for each in site.finish(calls)] == [OutcomeUnknown, int, OutcomeUnknown]


def test_a_short_call_leaves_the_queue_alone_and_the_others_keep_their_order(site):
    client = site.client()
    site.finish([site.call(client, Mill.note) for _ in range(3)])
    methods = [Mill.grind] * 30 + [Mill.note] * 3 + [within(Mill.note, 0.4)] + [Mill.note] * 3 + [Mill.grind]
    calls = site.finish([site.call(client, method) for method in methods])
    assert isinstance(calls.pop(33).outcome, Unavailable)
    assert site.done()[4:] == [each.number for each in calls]


def test_a_watch_only_times_out_without_a_server(site):
    client = site.client()
    outcomes = []
    client.call(Mill.count, (0,), {}, outcomes.append)
    assert site.cluster.run_until(lambda: outcomes)
    client.call(within(Mill.count, 0.3), (0,), {}, outcomes.append, digest(outcomes.pop()))
    assert not site.cluster.run_until(lambda: outcomes, 1)
    for server_id in site.cluster.servers:
        site.network.crash(server_id)
    assert site.cluster.run_until(lambda: outcomes, 0.35)
    assert isinstance(outcomes[0], Unavailable)


def test_swapped_arguments_and_helpers_get_their_own_advice():
    with pytest.raises(TypeError, match="the method comes before the timeout"):
        within(2, Bank.deposit)
    with pytest.raises(TypeError, match="but a helper; use its `timeout`"):
        within(Locks.hold, 2)
