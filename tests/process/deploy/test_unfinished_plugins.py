"""A plugin whose `snapshot` or `restore` doesn't work yet survives a crash, as long as its log reaches back."""

from __future__ import annotations

import json
import shutil

import attrs
import pytest

from tests.support.plugin_rollouts import PluginCluster, plugin_shop
from tests.support.processes import DEADLINE_S, wait_until
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Outcome, Release
from tests.support.snapshot_formats import QUICK_CHECKS, await_timed_checks

pytestmark = [pytest.mark.process, pytest.mark.full]

NO_SNAPSHOT = "Book.snapshot = lambda self: []\nBook.restore = lambda self, chunks: None\n"
NO_RESTORE = """
def restore(self, chunks):
    raise NotImplementedError

Book.restore = restore
"""
HALF_A_RESTORE = """
def restore(self, chunks, restore=Book.restore):
    if len(json.loads(b"".join(chunks))) > int(os.environ.get("RESTORABLE", 0)):
        self.orders["ghost"] = 1, "9"
        raise KeyError("price")
    restore(self, chunks)

Book.restore = restore
"""
WARNING = "`restore` has raised"


def shop(methods, **environment):
    return Release({"app/shop.py": plugin_shop(top=QUICK_CHECKS) + methods}, environment=environment)


@pytest.fixture
def running(tmp_path, stack):
    def running(release, size=1, *settings):
        cluster = PluginCluster(tmp_path, stack, release, size, settings)
        stack.callback(lambda: print(cluster.logs()))
        assert cluster.outcome() == KEPT
        return cluster

    return running


def crash(cluster, release=None):
    for host in cluster.hosts:
        host.kill()
    for host in cluster.hosts:
        host.start(release)


def restart_as_systemd_does(host, release=None):
    assert host.process.wait(DEADLINE_S) == 75 and "start this server again" in host.output
    host.start(release)


def snapshots_of(host, folder="snapshots"):
    return sorted(path.name for path in host.directory.rglob("*.snapshot") if path.parent.match(folder))


def await_a_check(cluster):
    """Place an order, and wait until the server has reported on the timed check after it."""
    [host] = cluster.hosts

    def status():
        return json.loads(host.get("/v1/status")[1])

    cluster.order(1)
    index = status()["applied_index"]
    wait_until(lambda: status()["comparison"]["index"] >= index and status()["last_index"] > index, "a timed check")


def test_an_empty_timed_snapshot_is_discarded_and_is_no_failure(running):
    cluster = running(shop(NO_SNAPSHOT))
    for _ in range(2):
        await_a_check(cluster)
    assert cluster.logs().count("has returned no bytes") == 1 and "failed" not in cluster.logs()
    assert not snapshots_of(cluster.hosts[0])
    why = json.loads(cluster.hosts[0].get("/v1/why")[1])
    assert why["waiting_for"] == [] and "has returned no bytes" in why["notes"][0]
    crash(cluster)
    assert cluster.outcome() == KEPT


@pytest.mark.parametrize("size", [1, 3])
def test_the_manuals_steps_correct_a_stub_without_losing_the_state(running, size):
    cluster = running(shop(NO_SNAPSHOT), size)
    cluster.order()
    wait_until(lambda: cluster.logs().count("has returned no bytes") == size, "a timed check")
    for host in cluster.hosts:
        host.kill()
        [archives] = host.directory.rglob("kept-source")
        shutil.rmtree(archives)
    for host in cluster.hosts:
        host.start(shop(""))
    assert cluster.outcome() == Outcome({"past_changed"}, [])


def test_a_start_skips_the_empty_timed_snapshot_of_0_8(running, tmp_path_factory):
    new = shop(NO_SNAPSHOT)
    cluster = running(
        attrs.evolve(new, environment={"PYTHONPATH": str(check_out("0.8", tmp_path_factory.mktemp("old")))})
    )
    await_timed_checks(cluster)
    for _ in range(2):
        crash(cluster, new)
        assert (cluster.outcome(), snapshots_of(cluster.hosts[0])) == (KEPT, [])


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("methods", [NO_RESTORE, HALF_A_RESTORE], ids=["stub", "half"])
def test_the_log_stands_in_for_a_timed_snapshot_that_cannot_be_restored(running, methods, size):
    cluster = running(shop(methods), size)
    await_timed_checks(cluster)
    taken = [snapshots_of(host) for host in cluster.hosts]
    crash(cluster)
    for host in cluster.hosts if methods == HALF_A_RESTORE else ():
        restart_as_systemd_does(host)
    assert cluster.outcome() == KEPT
    assert [snapshots_of(host, "before-replay-*") for host in cluster.hosts] == taken
    assert [host.output.count(WARNING) for host in cluster.hosts] == [1] * size
    if size == 1:
        await_a_check(cluster)
    cluster.rolling_restart(cluster.hosts[0].release)
    assert cluster.outcome() == KEPT and all(WARNING in each for each in cluster.logged_alarms())
    assert cluster.logs().count(WARNING) == size


def test_the_replay_begins_at_an_older_snapshot_that_can_be_restored(running):
    cluster = running(shop(HALF_A_RESTORE), 1, "log_keep_entries=0")
    [host] = cluster.hosts
    cluster.order()
    assert host.raftctl("snapshot", "--purge").returncode == 0
    release = shop(HALF_A_RESTORE, RESTORABLE=str(len(cluster.told)))
    # A timed snapshot may already have followed.
    regular = snapshots_of(host)[0]
    await_timed_checks(cluster)

    crash(cluster)
    restart_as_systemd_does(host)
    assert host.process.wait(DEADLINE_S) == 1 and "cannot be restored from the snapshot" in host.output
    assert snapshots_of(host) == [regular]

    host.start(release)
    assert (cluster.outcome(), snapshots_of(host)) == (KEPT, [regular])


def test_new_code_that_cannot_restore_the_old_snapshot_stops_at_once(running):
    cluster = running(shop(""))
    [host] = cluster.hosts
    cluster.order()
    host.post("/v1/snapshot")
    # It can read the regular snapshot, but not the timed one.
    release = shop(HALF_A_RESTORE, RESTORABLE=str(len(cluster.told)))
    await_timed_checks(cluster)
    before = snapshots_of(host)
    crash(cluster, release)
    assert host.process.wait(DEADLINE_S) == 1 and "cannot be restored from the snapshot" in host.output
    assert snapshots_of(host) == before


@pytest.mark.parametrize("is_edited", [False, True])
def test_the_log_stands_in_for_a_restore_that_is_still_pass(running, is_edited):
    release = shop("Book.restore = lambda self, chunks: None\n")
    cluster = running(release)
    await_timed_checks(cluster)
    crash(cluster, release.edited() if is_edited else release)
    assert cluster.outcome() == KEPT
    assert cluster.logs().count("`restore` has read no chunk") == 1


def test_after_a_clean_stop_such_a_restore_gets_a_warning_and_its_correction_finds_the_state(running):
    cluster = running(shop("Book.restore = lambda self, chunks: None\n"), 1, "check_percent=0")
    [host] = cluster.hosts
    cluster.order()
    host.stop()
    host.start()
    host.wait_for("`restore` doesn't use its argument")
    host.wait_until_ready()
    host.stop()
    host.start(shop(""))
    assert cluster.outcome() == KEPT


def test_a_class_attribute_that_a_failing_restore_has_filled_does_not_reach_the_replay(running):
    cluster = running(shop("del Book.__init__\nBook.orders = {}\n" + HALF_A_RESTORE))
    await_timed_checks(cluster)
    crash(cluster)
    restart_as_systemd_does(cluster.hosts[0])
    assert cluster.outcome() == KEPT


def test_a_restore_that_changes_the_state_before_it_raises_not_implemented_is_no_stub(running):
    cluster = running(shop(HALF_A_RESTORE.replace("KeyError", "NotImplementedError")))
    await_timed_checks(cluster)
    crash(cluster)
    restart_as_systemd_does(cluster.hosts[0])
    assert cluster.outcome() == KEPT
