"""`idempotent` with real sockets and threads, and beside real servers of the previous release."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from twisted.internet.defer import gatherResults

import txraft
from tests.support.client_bank import Bank
from tests.support.processes import DEADLINE_S, free_ports, wait_until
from tests.support.releases import check_out, post_with_key, reply_to
from tests.support.rollouts import KEPT, Release, Shop, UpgradingCluster, shop
from txraft.client import AsyncClient, DeferredClient, Remote, connect, idempotent, within
from txraft.errors import KeyReused, UpgradePending
from txraft.server.embedded.embedding import LoopReactor, RaftService
from txraft.typed.calls.keys import key_for
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.wire import Keyed, Reason

pytestmark = [pytest.mark.process, pytest.mark.full]


def serve(directory):
    """Return a function that creates a server, its address for clients, and its `api_port`."""
    client_port, rpc_port, api_port = free_ports(3)
    settings = {"rpc_port": rpc_port, "client_port": client_port, "api_port": api_port, "http_server_port": None}
    serving = partial(txraft.serve, Bank, servers=f"127.0.0.1:{rpc_port}", data_dir=directory, **settings)
    return serving, f"127.0.0.1:{client_port}", api_port


def test_asyncio_programs_and_their_threads_share_a_key(tmp_path):
    serving, address, _ = serve(tmp_path)
    deposit = idempotent(Bank.deposit, "k")

    async def main():
        async with serving() as server, AsyncClient(Bank, address) as client:
            in_thread = partial(asyncio.to_thread, server.call_blocking)
            calls = [call(deposit, "ann", 5) for call in (server.call, client.call, in_thread) * 3]
            assert await asyncio.gather(*calls) == [5] * 9
            with pytest.raises(KeyReused):
                await client.call(within(deposit, 60), "ann", 6)
            assert await server.call(Bank.balance, "ann") == 5

    asyncio.run(main())


def test_twisted_programs_share_a_key(tmp_path):
    serving, address, _ = serve(tmp_path)
    deposit = idempotent(Bank.deposit, "k")

    async def main():
        reactor = LoopReactor(loop := asyncio.get_running_loop())
        service, client = RaftService(Bank, reactor=reactor, **serving.keywords), DeferredClient(reactor, Bank, address)
        service.startService()
        try:
            calls = [each.call(deposit, "ann", 5) for each in (service, client) * 3]
            assert await gatherResults(calls).asFuture(loop) == [5] * 6
            for each in service, client:
                with pytest.raises(KeyReused):
                    await each.call(deposit, "ann", 6).asFuture(loop)
            assert await client.call(Bank.balance, "ann").asFuture(loop) == 5
        finally:
            client.close()
            await service.stopService().asFuture(loop)
            await reactor.close()

    asyncio.run(main())


def test_blocking_programs_share_a_key_with_http_also_after_a_restart(tmp_path):
    serving, address, api_port = serve(tmp_path)
    with serving() as server, connect(Bank, address) as bank, ThreadPoolExecutor() as pool:
        remote = Remote.of(bank)
        calls = [
            partial(server.call_blocking, idempotent(Bank.deposit, "k")),
            idempotent(server.part(Bank).deposit, "k"),
            idempotent(bank.deposit, "k"),
            lambda *args: remote.run(remote.call(idempotent(bank.deposit, "k"), *args)),
        ]
        assert [*pool.map(lambda call: call("ann", 5), calls * 3)] == [5] * 12
        assert post_with_key(api_port, "deposit", {"amount": 5, "account": "ann"}, "k") == (200, 5)
        assert bank.deposit("ann", 1) == 6
    with serving() as server:
        assert server.call_blocking(idempotent(Bank.deposit, "k"), "ann", 5) == 5


@pytest.mark.cold
def test_beside_servers_of_0_15_a_keyed_call_runs_once_or_is_refused(tmp_path, stack):
    (old := tmp_path / "earlier").mkdir()
    release, settings = Release({"app/shop.py": shop()}), ["min_election_timeout=1000", "max_election_timeout=2000"]
    cluster = UpgradingCluster(tmp_path, stack, release, 3, settings, check_out("0.15", old))
    stack.callback(lambda: print(cluster.logs()))
    first, second, _ = cluster.hosts

    def order(host, key):
        with connect(Shop, f"127.0.0.1:{host.client_port}", DEADLINE_S, spread=True) as client:
            position, price, _ = idempotent(client.order, key)(key)
        assert cluster.told.setdefault(position, (key, price)) == (key, price)
        return position

    cluster.order(1)
    with pytest.raises(UpgradePending, match=r"upgrade it to txraft 0\.16"):
        order(first, "a")
    cluster.upgrade(first)
    cluster.make_leader(second)
    with pytest.raises(UpgradePending):
        order(second, "a")
    assert order(first, "a") == order(first, "a") == 2
    cluster.make_leader(first)
    assert (order(first, "a"), order(first, "b")) == (2, 3)

    cluster.make_leader(second)
    first.stop()
    first.start(release.edited())
    wait_until(first.is_ready, "the standby is ready")
    # A client would move to the leader, unless it is behind a load balancer.
    call = encode_call(Shop.order, ("c",), {})
    refused = reply_to(first.client_port, Keyed(1, call, key_for(b"c", Shop.order, ("c",), {}, call)))
    assert (refused.reason, second.server_id in refused.text) == (Reason.UPGRADE_PENDING, True)
    first.stop()
    first.start(release)
    assert cluster.outcome() == KEPT
    assert len(cluster.book_of(second)) == 3
