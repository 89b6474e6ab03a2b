"""Real servers of release 0.15 with half-done commands are upgraded, and a higher version starts the transactions."""

import json
import shutil

import pytest

from tests.releases.after_0_15 import SETTINGS, check_config, refusal_at_start, upgrade
from tests.releases.upgrading import checked_out
from tests.support.processes import RAFTCTL, run, wait_until
from tests.support.rollouts import Cluster, Host, Release, UpgradingCluster, shop

pytestmark = [pytest.mark.full, pytest.mark.cold]

MEMBERS = """
version = {version}
failures: int

@command
def log_in(self, password: str) -> int:
    if password != "right":
        self.failures += 1
        {keep}
        raise PermissionError(password)
    return self.failures
"""
MIGRATION = """
@txraft.migration
def convert(self, old: shop_v{}.Shop) -> None:
    self.failures = old.failures + 100
"""
KEEP = "txraft.keep_changes()"


def source(version=1, keep="", migrates=False):
    """Return a shop in which an order named "half" is stored, and then fails. It also counts wrong passwords."""
    members = MEMBERS.format(version=version, keep=keep) + MIGRATION.format(version - 1) * migrates
    top = "import txraft" + f", shop_v{version - 1}" * migrates
    return shop(top=top, after="int(name if name.startswith('half') else 0)", members=members)


def release(*arguments):
    return Release({"app/shop.py": source(*arguments)})


FIRST = release()


def old_cluster(tmp_path, tmp_path_factory, stack, size):
    cluster = UpgradingCluster(tmp_path, stack, FIRST, size, SETTINGS, checked_out("0.15", tmp_path_factory))
    stack.callback(lambda: print(cluster.logs()))
    return cluster


def fail(cluster):
    """Make an order fail half way, and enter a wrong password."""
    assert cluster.order(1, name="half") == {None}
    assert "PermissionError" in cluster.hosts[0].raftctl("call", "log_in", "wrong").stderr


def remains(cluster):
    """Return how many failed orders are stored, and how many wrong passwords are counted. All replicas must agree."""
    wait_until(lambda: all(map(Host.serves, cluster.hosts)), "all servers serve")
    failures = int(cluster.hosts[0].raftctl("call", "log_in", "right").stdout)
    if len(cluster.hosts) > 1:
        wait_until(lambda: "equal at entry" in cluster.hosts[0].raftctl("check").stdout, "the replicas are equal")
    assert [each for each in cluster.logged_alarms() if "this server has failed and stops: " not in each] == []
    return sum(name.startswith("half") for name, _ in cluster.book_of(cluster.hosts[0])), failures


def is_atomic(host):
    found = json.loads(host.raftctl("status", "--json").stdout)["machine"]["is_atomic"]
    assert ("change nothing" if found else "keep their changes") in host.raftctl("status").stdout
    return found


def data_dir(host):
    return next(host.directory.rglob("kept-source")).parent


def test_the_upgrade_keeps_half_done_commands_and_the_next_version_undoes_them(tmp_path, tmp_path_factory, stack):
    cluster = old_cluster(tmp_path, tmp_path_factory, stack, 3)
    first, *_, last = cluster.hosts
    for host in cluster.hosts:
        fail(cluster)
        upgrade(cluster, host)
        if host is first:
            assert "with txraft 0.16 on all members" in check_config(first, release(2, KEEP))
            assert check_config(first, FIRST.edited()) == ""
    fail(cluster)
    assert remains(cluster) == (4, 4) and not is_atomic(first)
    cluster.crash(FIRST)
    assert remains(cluster) == (4, 4)

    assert "write `version = 2` in the class Shop (shop.py:" in check_config(last, FIRST.edited())
    assert "call txraft.keep_changes() before raising" in check_config(last, release(2))
    assert check_config(last, release(2, KEEP)) == ""
    last.stop()
    assert "write `version = 2`" in refusal_at_start(last, FIRST.edited())
    assert "call txraft.keep_changes() before raising" in refusal_at_start(last, release(2))

    # An empty server can't know the rule until it has joined.
    shutil.rmtree(data_dir(last))
    assert "write `version = 2`" in refusal_at_start(last, FIRST.edited())
    shutil.rmtree(data_dir(last))
    last.start(FIRST)
    assert remains(cluster) == (4, 4)
    wait_until(lambda: "survives 1 more failure" in first.health(), "the empty server votes")

    cluster.rolling_restart(release(2, KEEP))
    fail(cluster)
    assert remains(cluster) == (4, 5) and is_atomic(first)
    cluster.crash(release(2, KEEP))
    assert remains(cluster) == (4, 5)
    assert check_config(first, release(2, KEEP).edited()) == ""


def test_a_rollback_to_code_that_has_been_active_keeps_the_old_rule(tmp_path, tmp_path_factory, stack):
    cluster = old_cluster(tmp_path, tmp_path_factory, stack, 1)
    [host] = cluster.hosts
    cluster.full_restart(FIRST.edited())
    fail(cluster)
    upgrade(cluster, host)
    assert "write `version = 2`" in check_config(host, FIRST.edited().edited())
    assert check_config(host, FIRST) == ""
    cluster.full_restart(FIRST)
    fail(cluster)
    assert remains(cluster) == (2, 2) and not is_atomic(host)


def test_a_backup_keeps_its_rule_unless_the_class_has_a_higher_version(tmp_path, tmp_path_factory, stack):
    cluster = old_cluster(tmp_path, tmp_path_factory, stack, 1)
    [host] = cluster.hosts

    def restore(name, restored):
        host.stop()
        shutil.rmtree(data_dir(host))
        host.install(restored)
        host.checkout = None
        done = run([*RAFTCTL, "restore", str(tmp_path / name), "--config", "../raft.conf"], host.directory / "app")
        assert done.returncode == 0, done.stderr
        host.start()
        fail(cluster)
        return *remains(cluster), is_atomic(host)

    fail(cluster)
    assert host.raftctl("backup", str(tmp_path / "old")).returncode == 0
    assert restore("old", FIRST.edited()) == (2, 2, False)
    assert restore("old", release(2, KEEP)) == (1, 2, True)
    assert host.raftctl("backup", str(tmp_path / "new")).returncode == 0
    assert restore("new", release(2, KEEP)) == (1, 3, True)


def test_one_migration_starts_the_rule_and_the_next_runs_under_it(tmp_path, tmp_path_factory, stack):
    cluster = old_cluster(tmp_path, tmp_path_factory, stack, 3)
    for host in cluster.hosts:
        upgrade(cluster, host)
    fail(cluster)
    migrating = FIRST
    for version in (2, 3):
        copy = {f"app/shop_v{version - 1}.py": migrating.files["app/shop.py"]}
        migrating = migrating.changed(copy | {"app/shop.py": source(version, KEEP, migrates=True)})
        cluster.rolling_restart(migrating)
        for host in cluster.hosts:
            host.wait_for(f"version {version} of Shop is active")
        fail(cluster)
        cluster.crash(migrating)
        assert remains(cluster) == (1, 101 * version - 100) and is_atomic(cluster.hosts[0])


@pytest.mark.parametrize("size", [1, 3])
def test_a_new_cluster_refuses_a_lockout_before_its_first_command(tmp_path, stack, size):
    cluster = Cluster(tmp_path, stack, FIRST, size, SETTINGS)
    stack.callback(lambda: print(cluster.logs()))
    # The last of three servers has no majority, and keeps waiting.
    wait_until(lambda: sum(host.process.poll() == 1 for host in cluster.hosts) > size // 2, "the servers exit")
    assert "call txraft.keep_changes() before raising" in cluster.logs()
    for host in cluster.hosts:
        host.kill()
        host.start(release(1, KEEP))
    fail(cluster)
    assert cluster.book_of(cluster.hosts[0]) == [] and is_atomic(cluster.hosts[0])
    assert cluster.hosts[0].raftctl("call", "log_in", "right").stdout == "1\n"
