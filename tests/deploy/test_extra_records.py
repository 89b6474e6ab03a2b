"""The treatment of records that only txraft has enabled follows from the log, and from snapshots."""

import pytest

from tests.support.old_worlds import old_world
from tests.support.simulated_deployments import visible_code  # noqa: F401
from tests.support.tills import logged
from txraft.core.levels import Level
from txraft.util.extra_records import ExtraRecords


def have_told_receipts(world):
    return all(world.cluster.servers[name].machine.machine.receipts == world.told for name in world.ids)


@pytest.mark.parametrize(("level", "before"), [(5, ExtraRecords.OFF), (6, ExtraRecords.RAISING)])
def test_entries_keep_their_releases_treatment_of_log_records(level, before):
    world = old_world(f"level_{level}_log_records", check_percent=0).with_other_hosts()
    world.start_all(logged)
    world.wait(lambda: all(world.node(name).sessions.comparisons.code.level is Level.V0_8 for name in world.ids))
    assert have_told_receipts(world)
    world.sell(1)
    assert [*map(ExtraRecords, world.told.values())] == [before, before, ExtraRecords.GUARDED]
    world.start_again(*world.ids)
    world.wait(lambda: have_told_receipts(world))
