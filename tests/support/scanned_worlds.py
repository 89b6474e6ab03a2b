"""A simulated cluster with a `Database` whose rows are slow to read."""

from __future__ import annotations

import pytest

from tests.support.simulated_deployments import show_code
from tests.support.switches import rollout_world
from tests.support.tills import booked
from txraft.testing.checks.machine_truth import Witness

SCAN_S = 5
OFTEN = {"check_percent": 40}
PAUSE_S = 25
"""With `OFTEN`, regular scans begin this far apart. By default, it is 500 s."""


@pytest.fixture(autouse=True)
def database_as_on_disk(monkeypatch):
    """Let snapshots carry the sums, reports name the real method, and `booked.PURGE` be a bulk command."""
    show_code(monkeypatch)
    monkeypatch.setattr("txraft.testing.world.server.DEATHS", 0)
    monkeypatch.setattr("txraft.parts.database.frozen.MemoryFile", type(None))
    monkeypatch.setattr("txraft.parts.database.sums.BULK_ROWS", booked.PURGED_ROWS // 2)
    monkeypatch.setattr(Witness, "txraft_files", property(lambda witness: witness._machine.txraft_files))
    monkeypatch.setattr(Witness, "digest_method", property(lambda witness: witness._machine.digest_method))


def scanned_world(scan_s=SCAN_S, code=booked, **options):
    """Return a `rollout_world` right after a scan, so that the servers know its cost. Their snapshots have the sums."""
    world = rollout_world(code=code, **options).with_other_hosts()
    world.set_times(scan_s=scan_s)
    leader = world.cluster.elect()
    leader.replicas.append_check(leader.raft, scans=True)
    world.run(scan_s + 0.2)
    for node in world.cluster.running():
        node.take_snapshot()
    world.run(0.3)
    forget_history(world)
    return world


def work(world, seconds, amount=1):
    """Sell about twice a second."""
    end = world.now + seconds
    while world.now < end:
        world.sell(amount, *filter(world.serves, world.up()))
        world.run(0.5)


def save(world, name):
    """Sell, and take a snapshot on this server."""
    work(world, 0.5)
    world.node(name).take_snapshot()
    world.run(0.5)


# -- faults


def _store_of(world, name):
    store = world.cluster.servers[name].machine.transactions.store
    store.freeze()
    return store


def plant_wrong_sum(world, name):
    _store_of(world, name).sums._tables["sales"].change += 1


def plant_wrong_row(world, name):
    """Change a row, and leave the running sum as it is."""
    table = _store_of(world, name).sums._tables["sales"]
    change = table.change
    _store_of(world, name).connection.own("UPDATE sales SET amount = -1 WHERE rowid = 1")
    assert _store_of(world, name).sums._tables["sales"].change != change
    table.change = change


# -- looking


def forget_history(world):
    world.checks.clear()
    world.slowness.jobs.clear()


def findings(world):
    return max(world.cluster.running(), key=lambda node: node.raft.applied_index).sessions.comparisons.last


def has_scanned_all(world):
    """Return whether the last check is a scan at which all servers have agreed."""
    last = findings(world)
    return last and world.checks.kinds.endswith("S") and last.all_agreed == last.current.at


def stays_idle(world, seconds):
    leader = world.cluster.elect()
    index = leader.raft.log.last_index
    world.run(seconds)
    return leader.raft.log.last_index == index
