"""The treatment of records that only txraft has enabled follows from the log, and from snapshots."""

import pytest

from tests.support.simulated_deployments import World, show_code
from tests.support.tills import logged
from txraft.core.levels import Level
from txraft.node.upgrades import Upgrades
from txraft.testing.world import server as simulated
from txraft.util.extra_records import ExtraRecords


@pytest.mark.parametrize(("oldest", "before"), [(Level.V0_5, ExtraRecords.OFF), (Level.V0_6, ExtraRecords.RAISING)])
def test_entries_keep_their_releases_treatment_of_log_records(monkeypatch, oldest, before):
    show_code(monkeypatch)
    monkeypatch.setattr(simulated, "DEATHS", 0)
    behind = Upgrades.behind
    with monkeypatch.context() as patch:
        patch.setattr(Upgrades, "behind", lambda own, level: ["s3"] if level > oldest else behind(own, level))
        world = World(code=logged, check_percent=0).with_other_hosts()
        world.sell(1)
        taken = []
        world.node("s1").take_snapshot().addCallback(taken.append)
        world.wait(lambda: taken)
        world.sell(1)
    world.wait(lambda: all(world.node(name).upgrades.active_level is Level.V0_8 for name in world.ids))
    world.sell(1)
    assert [*map(ExtraRecords, world.told.values())] == [before, before, ExtraRecords.GUARDED]
    world.kill(*world.ids)
    for name in world.ids:
        world.start(name)
    machines = [world.cluster.servers[name].machine for name in world.ids]
    world.wait(lambda: all(each.machine.receipts == world.told for each in machines))
