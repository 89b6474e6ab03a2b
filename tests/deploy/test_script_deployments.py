"""A script changes the tables of a simulated cluster, and classes come and go."""

import contextlib
import importlib.util
import math

import pytest
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.support.simulated_deployments import World, show_code
from tests.support.tills import scripted, tabled
from txraft.admin.operations.operations import Operations
from txraft.admin.problems import BadRequest
from txraft.errors import WrongVersion
from txraft.parts import Database
from txraft.parts.database.admin.operations import Sql
from txraft.testing.world import server as simulated
from txraft.typed.model.stores import fingerprinted

pytestmark = pytest.mark.gate

SCRIPT = "ALTER TABLE sales ADD note CHECK (note != 0)"


@pytest.fixture
def world(monkeypatch):
    show_code(monkeypatch)
    monkeypatch.setattr(simulated, "DEATHS", 0)
    world = World(code=tabled, max_append_bytes=64).with_other_hosts()
    assert world.sell(20) == 20
    return world


def write(world, text, name="s1"):
    async def at_once(work, _):
        return work(60)

    sql, ended = Sql(Operations(world.node(name))), []
    sql._machine, sql._in_child = world.cluster.servers[name].machine, at_once
    Deferred.fromCoroutine(sql.write(text)).addBoth(ended.append)
    world.wait(lambda: ended)
    if isinstance(ended[0], Failure):
        ended[0].raiseException()


def test_the_class_of_a_script_is_deployed_and_rolled_back(world):
    write(world, SCRIPT)
    reason = world.reasons("s1")["tables_differ"]
    assert ("note check" in reason.sentence, reason.grace_s) == (True, math.inf)
    for code, total in [(scripted, 21), (tabled, 22)]:
        for name in world.ids:
            world.deploy(name, code)
        world.wait(lambda code=code: world.all_serve(code))
        assert (world.sell(1), "tables_differ" in world.reasons("s1")) == (total, code is tabled)


def test_the_new_class_starts_after_a_crash_although_its_snapshot_precedes_the_script(world):
    world.deploy("s3", tabled)
    world.kill("s3")
    for _ in range(5):
        world.sell(1)
    write(world, SCRIPT)
    world.kill("s1", "s2")
    for name in world.ids:
        world.start(name, scripted)
    world.wait(lambda: world.all_serve(scripted))
    assert (world.sell(1), world.alarms()) == (26, [])


def test_a_server_that_has_missed_the_script_catches_up_with_the_new_class(world):
    name = next(name for name in ("s2", "s3") if world.node(name) is not world.cluster.leader())
    world.stop(name)
    world.sell(1)
    write(world, SCRIPT)
    world.start(name, scripted)
    world.wait(lambda: world.is_ready(name))
    assert world.node(name).failure is None


def test_only_rows_can_change_during_a_rollout(world):
    write(world, SCRIPT)
    world.deploy("s3", scripted)
    for name in ("s1", "s2"):
        with pytest.raises(BadRequest, match="during a deployment"):
            write(world, "CREATE TABLE more (a)", name)
    write(world, "DELETE FROM sales; INSERT INTO sales (amount) VALUES (5)")
    assert world.sell(1) == 6


def test_a_script_changes_the_schema_while_a_revision_is_pending(monkeypatch):
    show_code(monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(Database, "_txraft_revision", 4)
        of_earlier_release = importlib.util.module_from_spec(tabled.__spec__)
        tabled.__spec__.loader.exec_module(of_earlier_release)
        world = World(code=of_earlier_release)
    machines = world.cluster.servers
    world.deploy("s1", tabled)
    assert machines["s1"].machine.upgrade is not None
    write(world, SCRIPT)
    for name in ("s2", "s3"):
        world.deploy(name, tabled)
    world.wait(lambda: all(each.machine.upgrade is None for each in machines.values()))
    write(world, "INSERT INTO sales (amount, note) VALUES (5, 1)")
    assert (world.sell(1), world.alarms()) == (6, [])


def refused(world, seconds=20):
    """Return the servers that stop for their tables within this time."""
    nodes, end_s = {name: world.node(name) for name in world.up()}, world.cluster.clock.seconds() + seconds
    while world.cluster.clock.seconds() < end_s:
        with contextlib.suppress(WrongVersion):
            world.run(0.1)
    return [name for name, node in nodes.items() if "raftctl sql --write --file" in str(node.failure)]


@pytest.mark.parametrize("end", [World.stop, World.kill])
def test_a_class_whose_script_is_missing_never_becomes_active(world, end):
    end(world, *world.ids)
    for name in world.ids:
        world.start(name, scripted)
    # Without a snapshot and a leader, the last server knows no tables.
    left = {*world.ids} - {*refused(world)}
    assert [world.node(name).raft.applied_index for name in left] in ([], [0])
    world.kill(*world.up())
    for name in world.ids:
        world.start(name, tabled)
    assert (world.sell(1), world.alarms()) == (21, [])


@pytest.mark.parametrize("has_script", [False, True])
def test_the_new_class_waits_for_a_leader_only_with_a_script_in_its_log(world, has_script):
    world.deploy("s1", tabled)
    write(world, SCRIPT if has_script else "DELETE FROM sales")
    world.kill(*world.ids)
    world.start("s1", scripted)
    assert refused(world) == ([] if has_script else ["s1"])


def test_a_script_that_fails_only_in_the_replay_of_the_new_class_stops_nobody(world):
    # The new class can't repeat the sale, so its count is 0.
    write(world, f"{SCRIPT}; INSERT INTO sales SELECT 99, 5, count(*) FROM sales")
    world.kill(*world.ids)
    for name in world.ids:
        world.start(name, scripted)
    assert refused(world) == []
    assert (world.sell(1), world.alarms()) == (26, [])


def test_a_failed_script_lets_no_class_become_active_without_its_tables(world):
    write(world, f"{SCRIPT}; INSERT INTO sales SELECT 99, 5, count(*) FROM sales")
    world.kill(*world.ids)
    for name in world.ids:
        world.kept[name].copies.clear()
        world.start(name, scripted, accept_changed_code=fingerprinted(scripted.Till).fingerprint)
    assert refused(world, 40) == [*world.ids]
    world.kill(*world.up())
    for name in world.ids:
        world.start(name, tabled)
    assert (world.sell(1), world.alarms()) == (26, [])
