"""A plugin of a cluster of 0.7 gets timed snapshots after the upgrade."""

import contextlib

import attrs
import pytest

from tests.support.plugin_rollouts import PluginCluster, plugin_shop
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Release
from tests.support.snapshot_formats import await_timed_checks


@pytest.mark.full
@pytest.mark.process
def test_the_table_of_an_operators_check_opens_and_the_snapshots_begin(tmp_path, tmp_path_factory):
    new = Release({"app/shop.py": plugin_shop(is_ordered=False)})
    old = attrs.evolve(new, environment={"PYTHONPATH": str(check_out("0.7", tmp_path_factory.mktemp("old")))})
    with contextlib.ExitStack() as stack:
        cluster = PluginCluster(tmp_path, stack, old, 3)
        stack.callback(lambda: print(cluster.logs()))
        assert (cluster.order(), cluster.outcome()) == ({"3"}, KEPT)
        cluster.full_restart(new)
        assert cluster.outcome() == KEPT
        await_timed_checks(cluster)
        assert (cluster.outcome(), cluster.logged_alarms()) == (KEPT, [])
