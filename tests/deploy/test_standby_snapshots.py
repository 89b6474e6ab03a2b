"""Operators get a snapshot, a backup and a purge from a standby, although its code writes no snapshot."""

import pytest

from tests.support.machine_kinds import PLUGIN, TYPED
from tests.support.simulated_deployments import World, visible_code  # noqa: F401
from tests.support.tills import capped, first, plain, plain_capped, plain_failing
from txraft.errors import SnapshotRefused
from txraft.node.snapshots import keeper

pytestmark = pytest.mark.gate

CANARIES = {
    "a plugin": (PLUGIN, plain, plain_capped),
    "a plugin that has raised": (PLUGIN, plain, plain_failing),
    "a typed class": (TYPED, first, capped),
}


@pytest.fixture(params=CANARIES.values(), ids=CANARIES)
def world(request):
    kind, world_code, canary = request.param
    world = World(kind=kind).with_other_hosts()
    world.sell(20)
    world.deploy("s1", canary)
    world.old_code = world_code
    return world


def outcome(world, deferred):
    found = []
    deferred.addBoth(found.append)
    world.wait(lambda: found, 2 * keeper.FETCH_TIMEOUT_S)
    return found[0]


def last_index(world):
    return max(node.raft.applied_index for node in world.cluster.running())


def counts(world):
    """Return how many snapshots the canary has written, and how many it has received."""
    status = world.node("s1").snapshots.status()
    return status.taking.taken, status.received


def backup(world):
    """Return the total that the active code finds in a backup of the canary."""
    held, chunks = outcome(world, world.node("s1").snapshots.hold(last_index(world))), []
    while (chunk := outcome(world, held.reader.next_chunk())) is not None:
        chunks.append(chunk)
    held.reader.close()
    replica = world.build(world.old_code)
    replica.restore(chunks[2:])
    return replica.machine.total


def test_a_backup_has_the_results_of_the_active_code(world):
    world.sell(5000)
    assert (backup(world), counts(world)) == (5020, (0, 1))


def test_a_backup_keeps_the_warning_that_the_new_code_computes_another_state():
    world = World()
    world.old_code = first
    world.deploy("s1", capped)
    world.sell(5000)
    world.wait(lambda: "standby_differs" in world.reasons("s1"))
    before = world.reasons("s1")
    backup(world)
    world.wait(lambda: not world.node("s1").replicas.is_unconfirmed)
    assert world.reasons("s1") == before
    for name in ("s2", "s3"):
        world.deploy(name, capped)
    world.check(capped)
    assert not world.reasons("s1")


def test_an_idle_cluster_sends_no_snapshot(world):
    assert (backup(world), counts(world)[1]) == (20, 0)


def test_a_snapshot_has_the_last_command(world):
    world.sell(5000)
    index = last_index(world)
    world.wait(lambda: world.node("s1").raft.applied_index >= index)
    assert outcome(world, world.node("s1").take_snapshot()).meta.last_index >= index


@pytest.mark.parametrize("is_idle", [False, True])
def test_a_purge_leaves_one_snapshot_and_the_release_can_be_rolled_back(world, is_idle):
    if not is_idle:
        world.sell(5000)
    index, node = last_index(world), world.node("s1")
    purged = outcome(world, node.purger.purge())
    assert [*node._store.snapshots.kept()] == [purged.snapshot] and node.raft.log.base_index >= index
    world.deploy("s1", world.old_code)
    world.check(world.old_code)


def test_a_leader_that_takes_no_snapshot_ends_the_wait(monkeypatch):
    monkeypatch.setattr(keeper, "FETCH_TIMEOUT_S", 3.0)
    world = World(kind=PLUGIN).with_other_hosts()
    world.deploy("s1", plain_capped)
    world.sell(5000)
    for name in ("s2", "s3"):
        world.cluster.servers[name].snapshot_seconds = lambda: 60.0
    refusal = outcome(world, world.node("s1").snapshots.hold(last_index(world)))
    assert refusal.check(SnapshotRefused) and "hasn't received the leader's snapshot" in refusal.getErrorMessage()
