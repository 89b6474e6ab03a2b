"""A cluster of 0.6 with a plugin without digests is upgraded."""

import contextlib

import attrs
import pytest

from tests.support.plugin_rollouts import PluginCluster, plugin_shop
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Release


def release(*arguments, **options):
    return Release({"app/shop.py": plugin_shop(*arguments, is_ordered=False, **options)})


@pytest.mark.full
@pytest.mark.process
def test_it_stays_as_it_is_until_the_plugin_asks_for_protection(tmp_path, tmp_path_factory):
    old = attrs.evolve(release(), environment={"PYTHONPATH": str(check_out("0.6", tmp_path_factory.mktemp("old")))})
    with contextlib.ExitStack() as stack:
        cluster = PluginCluster(tmp_path, stack, old, 3)
        stack.callback(lambda: print(cluster.logs()))
        cluster.order()
        assert not [*tmp_path.rglob("kept-source")]
        cluster.full_restart(release())
        cluster._wait(lambda: all(host.is_ready() for host in cluster.hosts), "all servers are ready")
        assert [host.output.count("Add `protected = True`") for host in cluster.hosts] == [1, 1, 1]
        assert not any(host.serves() for host in cluster.hosts)
        assert "unprotected" not in cluster.hosts[0].problems()
        cluster.rolling_restart(release(members="protected = True"))
        assert cluster.outcome() == KEPT
        cluster.midway(release("price = 5", members="protected = True"))
        assert (cluster.outcome(), cluster.order(), cluster.logged_alarms()) == (KEPT, {"5"}, [])
