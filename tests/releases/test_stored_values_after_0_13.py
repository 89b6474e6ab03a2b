"""A cluster or a backup of release 0.13 has no record of its stored values, and gets one from the first new leader."""

import shutil

import pytest

from tests.support.processes import RAFTCTL, run, wait_until
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Cluster, UpgradingCluster
from tests.support.stored_statuses import FIRST, INSERTED, MOVED, require_refusal, with_statuses

pytestmark = [pytest.mark.full, pytest.mark.cold]

SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000"]


class OfRelease013(UpgradingCluster):
    def __init__(self, directory, stack, size):
        pytest.importorskip("apsw")
        (directory / "earlier").mkdir()
        checkout = check_out("0.13", directory / "earlier")
        super().__init__(directory, stack, FIRST, size, [*SETTINGS, "state_machine=shop:Shop"], checkout)
        stack.callback(lambda: print(self.logs()))


@pytest.mark.parametrize("upgrade", [Cluster.full_restart, Cluster.crash])
def test_an_upgraded_cluster_gets_a_record_and_keeps_it_in_a_new_version(tmp_path, stack, upgrade):
    cluster = OfRelease013(tmp_path, stack, 3)
    first, _, third = cluster.hosts
    cluster.upgrade_all(upgrade)
    assert (cluster.order(), cluster.outcome()) == ({"PAID"}, KEPT)
    first.stop()
    require_refusal(first, INSERTED, MOVED)
    first.start(FIRST)
    assert cluster.outcome() == KEPT

    cluster.rolling_restart(with_statuses("OPEN PAID LOST", version=2))
    assert (cluster.order(), cluster.outcome()) == ({"PAID"}, KEPT)
    third.stop()
    require_refusal(third, with_statuses("OPEN LOST PAID", version=2), "`Status.LOST` now belongs to `Status.PAID`")
    third.start(first.release)
    assert cluster.outcome() == KEPT
    assert all("could change their meaning" in line for line in cluster.logged_alarms())


def test_a_record_that_went_stale_under_0_13_does_not_refuse_the_active_code(tmp_path, tmp_path_factory, stack):
    """A leader with release 0.14 has written the record, and 0.13 has deployed an edit after that."""
    cluster = OfRelease013(tmp_path, stack, 3)
    host = cluster.hosts[0]
    host.stop()
    host.checkout = check_out("0.14", tmp_path_factory.mktemp("release"))
    host.start()
    wait_until(host.serves, "the server of 0.14 serves")
    cluster.make_leader(host)
    cluster.order(1, name="invalid")
    host.stop()
    require_refusal(host, INSERTED, MOVED)
    host.checkout = cluster.checkout
    host.start(FIRST)
    assert cluster.outcome() == KEPT
    # No row is stored yet, so this edit is harmless.
    cluster.traffic = lambda: None
    cluster.rolling_restart(INSERTED)
    assert cluster.outcome() == KEPT

    cluster.upgrade_all(Cluster.full_restart)
    assert cluster.order() == {"PAID"}
    assert cluster.outcome() == KEPT


def test_a_restored_backup_of_0_13_gets_a_record_that_its_own_backups_keep(tmp_path, stack):
    cluster = OfRelease013(tmp_path, stack, 1)
    [host] = cluster.hosts
    cluster.order()

    def restore():
        backup = f"{host.starts}.backup"
        assert host.raftctl("backup", backup).returncode == 0
        host.stop()
        host.checkout = None
        shutil.rmtree(next(host.directory.rglob("kept-source")).parent)
        command = [*RAFTCTL, "restore", f"../{backup}", "--config", "../raft.conf"]
        restored = run(command, host.directory / "app")
        assert restored.returncode == 0, restored.stderr

    restore()
    host.start()
    assert cluster.outcome() == KEPT
    cluster.order()

    restore()
    require_refusal(host, INSERTED, MOVED)
    host.start(FIRST)
    assert cluster.outcome() == KEPT
