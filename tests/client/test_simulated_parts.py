"""A machine with parts in a simulated cluster: upgrades of a part, timers, and commands of the leader."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.parts import Alarms, Leases, Leases2, Mail, Queue, Shop
from tests.support.simulated_clients import Network
from txraft import Machine, query
from txraft.client.driver import Driver, result_of
from txraft.config.plugins import id_of
from txraft.core.change import Change
from txraft.errors import OutcomeUnknown, Unavailable, UpgradePending
from txraft.testing import simulate
from txraft.testing.world.cluster import Cluster
from txraft.typed.calls.wire import digest
from txraft.typed.plugin import TypedPlugin
from txraft.typed.state_machine import TypedStateMachine

pytestmark = pytest.mark.gate


class World:
    """A cluster in which each server can have another class."""

    def __init__(self, machine: Any, latest: Any = None, seed: int = 0, passive: int = 0) -> None:
        self.classes: dict[str, Any] = {}
        self.cluster = Cluster(
            seed,
            machine_of=lambda server_id: TypedStateMachine(self.classes.get(server_id, latest or machine)),
            passive=passive,
            snapshot_log_bytes=2000,
        )
        for server_id in self.cluster.ids:
            self.install(server_id, machine)
        self.network = Network(self.cluster, seed)
        self.client: Driver = self.network.client(machine=latest or machine)

    def install(self, server_id: str, machine: Any) -> None:
        self.classes[server_id] = machine
        self.cluster.servers[server_id].machine_id = id_of(TypedPlugin(machine))

    def call(self, method: Any, *args: Any, **options: Any) -> Any:
        outcomes: list[bytes | Exception] = []
        self.client.call(method, args, {}, outcomes.append, **options)
        assert self.cluster.run_until(lambda: bool(outcomes), 40)
        return result_of(method, outcomes[0])

    def replicas(self) -> list[Any]:
        return [self.cluster.servers[server_id].machine for server_id in self.cluster.founders]


class Old(Machine):
    notes: Queue[int]
    locks: Leases


class NewPart(Machine):
    notes: Queue[int]
    locks: Leases2


class MoreParts(Old):
    version = 2
    alarms: Alarms


Old.__name__ = NewPart.__name__ = MoreParts.__name__ = "Hall"


@pytest.mark.parametrize(
    ("new", "method", "arguments", "versions"),
    [
        (NewPart, NewPart.locks.clear, (), {"notes": 1, "locks": 2}),
        (MoreParts, MoreParts.alarms.set, ("tea", 1), {"notes": 1, "locks": 1, "alarms": 1, "alarms.rung": 1}),
    ],
)
def test_servers_are_upgraded_one_by_one_while_clients_call(
    new: Any, method: Any, arguments: Any, versions: Any
) -> None:
    world = World(Old, new)
    cluster, sizes = world.cluster, []
    cluster.start()

    def work() -> None:
        for number in range(15):
            sizes.append(world.call(new.notes.put, number))
            world.call(new.locks.take, f"lock {len(sizes)}", 1)

    work()
    for server_id in cluster.ids:
        with pytest.raises(UpgradePending, match=rf"uses version 1 of Hall.* later version, upgrade .*{server_id}"):
            world.call(method, *arguments)
        world.network.crash(server_id)
        work()
        world.install(server_id, new)
        cluster.start(server_id)
        cluster.run(0.5)
    work()
    world.call(method, *arguments)
    cluster.run(3)
    assert sizes == list(range(1, len(sizes) + 1))
    assert [replica.parts_in_force for replica in world.replicas()] == [versions] * 3
    assert len({tuple(replica.snapshot()) for replica in world.replicas()}) == 1
    assert world.replicas()[0].machine.locks.ends == {}
    cluster.check_replay()


class Counted(Leases):
    @query
    def counted(self) -> int:
        return len(self.ends)


class Counted2(Counted):
    version = 2


def hall(locks: Any, version: int = 1) -> Any:
    annotations = {"notes": Queue[int], "locks": locks}
    return type("Hall", (Machine,), {"__annotations__": annotations, "version": version, "__module__": __name__})


def watching(world: World, client: Driver, machine: Any, seen: bytes = b"") -> list[bytes | Exception]:
    """Watch a query that the cluster doesn't have, and return the outcomes after five seconds."""
    outcomes: list[bytes | Exception] = []
    client.call(machine.locks.counted, (), {}, outcomes.append, seen)
    world.cluster.run(5)
    return outcomes


@pytest.mark.parametrize("new", [hall(Counted, version=2), hall(Counted2)], ids=["machine", "part"])
def test_watches_wait_for_a_higher_version_with_one_warning(new: Any, caplog: Any) -> None:
    world = World(Old, new)
    world.cluster.start()
    client = world.network.client(2, new)
    first, second = watching(world, client, new), watching(world, client, new)
    for server_id in world.cluster.ids:
        assert first == second == []
        world.network.crash(server_id)
        world.install(server_id, new)
        world.cluster.start(server_id)
        world.cluster.run(3)
    assert [result_of(new.locks.counted, each) for each in first + second] == [0, 0]
    [warning] = [each.getMessage() for each in caplog.records if each.name == "txraft.client"]
    assert "waiting for the switch" in warning and "Hall.locks.counted" in warning


@pytest.mark.parametrize(
    ("served", "machine", "seen"),
    [
        (2, hall(Counted, 2), b""),
        (2, hall(Counted, 1), b""),
        (2, hall(Counted2, 1), b""),
        (1, hall(Counted, 2), digest(b"=0")),
    ],
    ids=["misspelt", "removed", "replaced part", "was seen"],
)
def test_a_watch_fails_unless_it_is_new_and_has_a_higher_version(served: int, machine: Any, seen: bytes) -> None:
    world = World(hall(Leases, served))
    world.cluster.start()
    [outcome] = watching(world, world.network.client(machine=machine), machine, seen)
    with pytest.raises(UpgradePending):
        result_of(machine.locks.counted, outcome)


def test_a_watch_that_waits_for_the_switch_still_notices_an_outage() -> None:
    world, new = World(Old), hall(Counted, version=2)
    world.cluster.start()
    outcomes = watching(world, world.network.client(2, new), new)
    assert not outcomes
    for server_id in world.cluster.ids:
        world.network.crash(server_id)
    world.cluster.run(4)
    assert [*map(type, outcomes)] == [Unavailable]


def test_a_new_server_with_an_earlier_part_gets_no_vote() -> None:
    world = World(NewPart, passive=1)
    world.install("s4", Old)
    world.cluster.start()
    leader, errors = world.cluster.elect(), []
    world.cluster.run(1)
    leader.change_membership(Change(voters=("s4",))).addErrback(lambda failure: errors.append(str(failure.value)))
    assert world.cluster.run_until(lambda: bool(errors), 30)
    assert "it has version 1 of the part locks, but the cluster uses version 2" in errors[0]


def test_a_time_of_day_that_was_missed_fires_after_a_restart_and_a_lease_does_not() -> None:
    world = World(Shop)
    cluster = world.cluster
    cluster.start()
    world.call(Shop.alarms.set, "soon", 1)
    world.call(Shop.alarms.set, "later", 600)
    world.call(Shop.locks.take, "a", 600)
    cluster.run(0.8)
    assert [len(replica.machine.alarms.due) for replica in world.replicas()] == [2] * 3
    cluster.run(0.5)
    assert [replica.machine.alarms.rung.size() for replica in world.replicas()] == [1] * 3
    for server_id in cluster.ids:
        world.network.crash(server_id)
    cluster.run(3600)
    cluster.start()
    assert cluster.run_until(lambda: all(each.machine.alarms.rung.size() == 2 for each in world.replicas()), 5)
    assert world.call(Shop.locks.is_held, "a")


def test_a_machine_that_waits_for_a_time_of_day_writes_nothing() -> None:
    world = World(Shop)
    world.cluster.start()
    world.call(Shop.mails.put, Mail("ann"))
    world.call(Shop.alarms.set, "later", 600)
    world.cluster.run(0.5)
    raft = world.cluster.elect().raft
    assert raft is not None
    before = raft.log.last_index
    world.cluster.run(3)
    assert raft.log.last_index == before


def test_a_call_can_have_a_shorter_timeout_than_its_client() -> None:
    world = World(Shop)
    world.cluster.start()
    world.call(Shop.notes.put, "a", timeout_s=20)
    for server_id in world.cluster.ids:
        world.cluster.pause(server_id)
    began = world.cluster.clock.now
    with pytest.raises(OutcomeUnknown, match=r"no answer within 0\.5 s"):
        world.call(Shop.notes.put, "b", timeout_s=0.5)
    assert world.cluster.clock.now - began == pytest.approx(0.5)
    assert not world.client._limits


@pytest.mark.full
def test_the_simulation_runs_a_machine_with_parts() -> None:
    assert simulate("tests.support.parts:Shop", seeds=1).seeds == 1
