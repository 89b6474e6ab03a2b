"""`examples/locks`: never two owners of a lock, and never a lower token after a higher one."""

from __future__ import annotations

import asyncio
import contextlib
import pathlib
import sys
from datetime import timedelta
from itertools import pairwise

import pytest

from tests.support.processes import DEADLINE_S, ROOT
from tests.support.real_servers import last_term_as_leader, three_servers
from tests.support.seeds import seeds
from tests.support.simulated_clients import Network
from txraft.client import AsyncClient
from txraft.client.driver import result_of
from txraft.testing.world.cluster import Cluster
from txraft.typed.state_machine import TypedStateMachine

EXAMPLE = ROOT / "examples" / "locks"
sys.path.append(str(EXAMPLE))
from locks import Locks, held  # noqa: E402

LEASE_S = 1.0


class Owner:
    """
    Takes the lock again and again, and holds it for a random time.

    `held` has the token of each term as the owner, with its begin and its end as this client knows them.
    """

    def __init__(self, network: Network, name: str) -> None:
        self.held: list[tuple[float, float, int]] = []
        self._name = name
        self._network = network
        self._client = network.client(machine=Locks)
        self._ask()

    def _ask(self) -> None:
        asked_at = self._network.cluster.clock.now
        arguments = ("lock", self._name, LEASE_S)
        self._client.call(Locks.take, arguments, {}, lambda outcome: self._answered(outcome, asked_at))

    def _answered(self, outcome: bytes | Exception, asked_at: float) -> None:
        clock, rng = self._network.cluster.clock, self._network.rng
        token = result_of(Locks.take, outcome)
        if token is None:
            clock.callLater(rng.uniform(0, LEASE_S / 4), self._ask)
            return
        if clock.now < asked_at + LEASE_S:
            if self.held and self.held[-1][2] == token:
                self.held[-1] = (self.held[-1][0], asked_at + LEASE_S, token)
            else:
                self.held.append((clock.now, asked_at + LEASE_S, token))
        # Either it renews the lease, or it has died and begins anew when the lease is over.
        clock.callLater(rng.choice((0.3, 0.3, 2.5)) * LEASE_S, self._ask)


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(1, 3))
def test_a_lock_never_has_two_owners_while_leaders_crash_and_clocks_jump(seed: int) -> None:
    cluster = Cluster(seed, machine=lambda: TypedStateMachine(Locks))
    network = Network(cluster, seed)
    cluster.start()
    owners = [Owner(network, name) for name in ("ann", "bob", "cid")]
    for _ in range(20):
        cluster.run(network.rng.uniform(0, 3))
        leader = cluster.leader()
        if leader is not None:
            leader_id = leader.settings.server_id
            network.crash(leader_id)
            cluster.run(network.rng.uniform(0, 1))
            cluster.start(leader_id)
            cluster.servers[leader_id].wall_shift_ms += network.rng.choice((0, 86_400_000))
    terms = sorted(term for owner in owners for term in owner.held)
    assert len({token for _, _, token in terms}) > 5
    for (_, end, token), (begin, _, next_token) in pairwise(terms):
        assert end <= begin or token == next_token
        assert token <= next_token


class Unreachable:
    """A client that has taken a lock, and then can't reach any server."""

    async def call(self, method: object, *_: object) -> int:
        if method is not Locks.take:
            await asyncio.sleep(3600)
        return 1


def test_a_body_that_has_ended_in_time_is_a_success_even_if_the_lock_cannot_be_released() -> None:
    async def work() -> int:
        async with held(Unreachable(), "lock", "ann", 0.1) as token:
            return token

    assert asyncio.run(work()) == 1


class Direct:
    """A client of a machine in this process. The test moves the loop's clock, which is also that of the machine."""

    def __init__(self) -> None:
        self.locks, self.now, self.answer_s = Locks(), 0.0, [0.0]
        asyncio.get_running_loop().time = lambda: self.now

    def spend(self, seconds: float) -> None:
        self.now += seconds
        self.locks.elapsed = timedelta(seconds=self.now)
        self.locks.wake()

    async def call(self, method, *args):
        result = method(self.locks, *args)
        self.spend(self.answer_s.pop() if self.answer_s else 0)
        return result

    async def watch(self, method, *args):
        while True:
            await asyncio.sleep(0)
            yield method(self.locks, *args)


async def turns() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


def test_two_holders_with_the_same_name_exclude_each_other() -> None:
    events = []

    async def work(client: Direct) -> None:
        async with held(client, "lock", "host") as token:
            events.append(token)
            await turns()
            client.locks.release("lock", "host")
            await turns()
            events.append(-token)

    async def main() -> None:
        client = Direct()
        await asyncio.gather(work(client), work(client))

    asyncio.run(main())
    assert events == [1, -1, 2, -2]


def test_a_body_does_not_begin_with_a_lease_that_has_ended_on_the_way() -> None:
    async def main() -> None:
        client = Direct()
        client.answer_s = [31]
        async with held(client, "lock", "ann") as token:
            assert client.locks.leases["lock"].token == token == 2

    asyncio.run(main())


@pytest.mark.parametrize("way", ["blocks", "ignores the cancellation", "is robbed"])
def test_a_body_that_outlasts_its_lock_is_no_success(way: str) -> None:
    async def main() -> None:
        client = Direct()
        async with held(client, "lock", "ann"):
            await turns()
            if way == "is robbed":
                client.locks.leases.clear()
            client.spend(10 if way == "is robbed" else 31)
            with contextlib.suppress(asyncio.CancelledError):
                if way != "blocks":
                    await turns()
            assert client.locks.owner("lock") is None, "a renewal takes no new lease"

    with pytest.raises(TimeoutError):
        asyncio.run(main())


@pytest.mark.full
@pytest.mark.process
def test_the_lock_survives_the_leader_and_passes_on_from_a_dead_owner(tmp_path: pathlib.Path) -> None:
    async def use(addresses: str) -> None:
        async with AsyncClient(Locks, addresses) as ann, AsyncClient(Locks, addresses) as bob:
            async with held(ann, "lock", "ann", 15) as token:
                max(servers, key=last_term_as_leader).kill()
                end = await bob.call(Locks.end, "lock")
                while await bob.call(Locks.end, "lock") == end:
                    await asyncio.sleep(0.1)
                assert await bob.call(Locks.owner, "lock") == "ann"
            async with held(bob, "lock", "bob") as next_token:
                assert next_token > token
            assert await ann.call(Locks.take, "lock", "dead", 0.5) == next_token + 1
            async with held(bob, "lock", "bob") as last_token:
                assert last_token == next_token + 2

    servers = three_servers(tmp_path, "state_machine=locks:Locks", port_key="client_port")
    with contextlib.ExitStack() as stack:
        for server in servers:
            server.paths = (EXAMPLE,)
            server.start(stack)
        addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in servers)
        asyncio.run(asyncio.wait_for(use(addresses), DEADLINE_S))
