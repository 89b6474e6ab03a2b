"""A script changes the tables of a simulated cluster, and classes come and go."""

import math

import pytest
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.support.simulated_deployments import World, show_code
from tests.support.tills import scripted, tabled
from txraft.admin.operations.operations import sql_of
from txraft.admin.problems import BadRequest
from txraft.errors import WrongVersion
from txraft.frontend import Host
from txraft.testing.world import server as simulated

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

    sql, ended = sql_of(Host(world.node(name), world.cluster.clock), world.node(name)), []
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


def test_a_class_whose_script_is_missing_never_becomes_active(world):
    world.stop(*world.ids)
    for name in world.ids:
        world.start(name, scripted)
    with pytest.raises(WrongVersion, match="raftctl sql --write --file"):
        world.run(10)
        raise next(node.failure for node in world.cluster.running() if node.failure)
    world.kill(*world.up())
    for name in world.ids:
        world.start(name, tabled)
    assert world.sell(1) == 21


def test_only_rows_can_change_during_a_rollout(world):
    write(world, SCRIPT)
    world.deploy("s3", scripted)
    for name in ("s1", "s2"):
        with pytest.raises(BadRequest, match="during a deployment"):
            write(world, "CREATE TABLE more (a)", name)
    write(world, "DELETE FROM sales; INSERT INTO sales (amount) VALUES (5)")
    assert world.sell(1) == 6
