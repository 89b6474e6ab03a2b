"""A plugin without digests keeps its past through a crash, and its servers notice if their states differ."""

from __future__ import annotations

import pytest

from tests.support.plugin_rollouts import PluginCluster, ask, plugin_shop
from tests.support.processes import wait_until
from tests.support.rollouts import KEPT, Release
from tests.support.snapshot_formats import FORMATS, QUICK_CHECKS, await_timed_checks, in_format

pytestmark = [pytest.mark.process, pytest.mark.full]

FROM_ENVIRONMENT = plugin_shop('price = os.environ["PRICE"]  # deterministic', QUICK_CHECKS)
SERIAL = """
def apply(self, first_index, commands, time_ms, apply=Book.apply):
    self.orders["serial"] = 0, str(int(self.orders.get("serial", (0, 0))[1]) + 1)
    return apply(self, first_index, commands, time_ms)

Book.apply = apply
"""


def priced(price, source=FROM_ENVIRONMENT):
    return Release({"app/shop.py": source}, environment={"PRICE": str(price)})


@pytest.fixture
def running(tmp_path, stack):
    def running(release, size, *settings):
        cluster = PluginCluster(tmp_path, stack, release, size, settings)
        stack.callback(lambda: print(cluster.logs()))
        assert cluster.outcome() == KEPT
        return cluster

    return running


def test_a_crash_changes_neither_a_result_from_the_environment_nor_a_serial_for_each_batch(running):
    cluster = running(priced(3, FROM_ENVIRONMENT + SERIAL), 1)
    [host] = cluster.hosts
    for _ in range(3):
        await_timed_checks(cluster)
    book = [*cluster.book_of(host)]
    host.kill()
    host.start(priced(5, FROM_ENVIRONMENT + SERIAL))
    assert [*cluster.book_of(host)] == book
    assert "snapshot at" not in host.output.replace(", snapshot at", "")
    assert not [*host.directory.rglob("*history/*.snapshot")]


def test_a_host_with_another_variable_degrades_the_cluster_until_it_is_rebuilt(running):
    cluster = running(priced(3), 3)
    first, _, odd = cluster.hosts
    odd.stop()
    odd.start(priced(5))
    wait_until(odd.serves, "n3 serves")
    cluster.make_leader(first)
    assert ask(first, "tea") == [1, "3"]
    cluster.told[1] = "tea", "3"
    wait_until(lambda: first.problems() == {"diverged"}, "health has noticed")
    assert f"`raftctl rebuild {odd.server_id}`" in first.raftctl("health").stdout
    check = first.raftctl("check")
    assert (check.returncode, check.stdout[:30]) == (1, "Replicas: the snapshots differ")
    odd.stop()
    odd.start(priced(3))
    wait_until(odd.serves, "n3 serves again")
    rebuild = first.raftctl("rebuild", odd.server_id)
    assert (rebuild.returncode, rebuild.stdout[:15]) == (0, "Replicas: equal")
    wait_until(lambda: not any(host.problems() for host in cluster.hosts), "all health reports show the rebuild")
    assert cluster.outcome() == KEPT


def test_a_snapshot_that_hangs_in_a_child_leaves_the_server_healthy(running):
    hanging = "\nimport time\nBook.snapshot = lambda self: time.sleep(60)\n"
    cluster = running(priced(3, FROM_ENVIRONMENT + hanging), 1, "snapshot_child_timeout=500")
    cluster.order()
    wait_until(lambda: "a timed snapshot has failed" in cluster.logs(), "the child is killed")
    assert (cluster.order(), cluster.outcome()) == ({"3"}, KEPT)
    cluster.hosts[0].kill()


@pytest.mark.parametrize("name", FORMATS)
def test_no_format_raises_an_alarm_in_a_restart_a_catch_up_or_a_rollout(running, name):
    release = priced(3, in_format(FROM_ENVIRONMENT, name))
    cluster = running(release, 3, "log_keep_entries=0")
    *others, last = cluster.hosts
    await_timed_checks(cluster)
    last.kill()
    await_timed_checks(cluster)
    for host in others:
        host.post("/v1/snapshot")
    last.start()
    assert cluster.outcome() == KEPT
    await_timed_checks(cluster)
    cluster.rolling_restart(release.edited())
    assert cluster.outcome() == KEPT
    await_timed_checks(cluster)
    assert (cluster.outcome(), cluster.logged_alarms()) == (KEPT, [])
