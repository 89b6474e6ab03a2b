"""Real servers refuse a release that would misread stored values, and the running servers are unaffected."""

import pytest

from tests.support.processes import DEADLINE_S, TWISTD, run, wait_until
from tests.support.rollouts import KEPT, Cluster
from tests.support.stored_statuses import APPENDED, FIRST, INSERTED, MOVED, RENAMED, in_cents, require_refusal

pytestmark = pytest.mark.process


def check_config(host, release):
    host.install(release)
    command = [*TWISTD, "raftcore", "--check-config", "--config", "../raft.conf", "--set", "state_machine=shop:Shop"]
    return run(command, host.directory / "app")


@pytest.mark.gate
def test_an_inserted_member_is_refused_after_one_that_was_appended_without_a_version(tmp_path, stack):
    pytest.importorskip("apsw")
    cluster = Cluster(tmp_path, stack, FIRST, 3)
    stack.callback(lambda: print(cluster.logs()))
    cluster.rolling_restart(APPENDED)
    assert cluster.outcome() == KEPT

    host = cluster.hosts[0]
    checked = check_config(host, INSERTED)
    assert checked.returncode == 1 and MOVED in checked.stderr
    host.stop()
    # Only the record from the second release has this member.
    require_refusal(host, INSERTED, "the value of `Status.LOST` now belongs to `Status.PAID`")
    assert cluster.order() == {"PAID"}

    host.start(APPENDED)
    assert cluster.outcome() == KEPT
    assert len(cluster.logged_alarms()) == 1


@pytest.mark.full
@pytest.mark.parametrize("is_clean", [True, False], ids=["stopped", "killed"])
def test_it_never_becomes_active_when_all_servers_start_together(tmp_path, stack, is_clean):
    pytest.importorskip("apsw")
    cluster = Cluster(tmp_path, stack, FIRST, 3)
    stack.callback(lambda: print(cluster.logs()))
    cluster.order()
    for host in cluster.hosts:
        host.process.terminate() if is_clean else host.process.kill()
    for host in cluster.hosts:
        host.process.wait(DEADLINE_S)
    for host in cluster.hosts:
        host.start(INSERTED)
    # The last server may never learn that its log is committed, and then waits for a leader.
    wait_until(lambda: sum(host.process.poll() == 1 for host in cluster.hosts) >= 2, "a majority stops")
    assert all(MOVED in host.output for host in cluster.hosts if host.process.returncode)

    for host in cluster.hosts:
        host.kill()
        host.start(FIRST)
    assert cluster.outcome() == KEPT


@pytest.mark.full
def test_a_vanished_value_is_warned_of_by_the_check_and_at_the_start(tmp_path, stack):
    pytest.importorskip("apsw")
    cluster = Cluster(tmp_path, stack, APPENDED, 1)
    [host], warning = cluster.hosts, "the old value of `Status.LOST` can no longer be read"
    cluster.order()
    host.stop()
    checked = check_config(host, RENAMED)
    assert checked.returncode == 0 and checked.stdout.count(warning) == 1
    host.start()
    assert cluster.outcome() == KEPT
    assert host.output.count(warning) == 1


@pytest.mark.full
def test_a_migration_from_the_second_of_two_branches_is_refused(tmp_path, stack):
    cluster = Cluster(tmp_path, stack, in_cents(1), 3)
    stack.callback(lambda: print(cluster.logs()))
    cluster.rolling_restart(in_cents(2))
    assert cluster.outcome() == KEPT

    host = cluster.hosts[0]
    host.stop()
    # Only the migration differs, and the fingerprint ignores it.
    require_refusal(host, in_cents(2, "pass"), "Shop.convert would never run")
    assert cluster.order() == {"3"}


@pytest.mark.full
def test_an_edited_migration_is_warned_of_at_the_start(tmp_path, stack):
    cluster = Cluster(tmp_path, stack, in_cents(1), 1)
    [host], warning = cluster.hosts, "Shop.convert is new or has changed"
    cluster.rolling_restart(in_cents(2, "pass"))
    wait_until(lambda: "version 2 of Shop is active" in host.output, "the migration has run")
    cluster.rolling_restart(in_cents(2, "pass"))
    assert warning not in host.output
    cluster.rolling_restart(in_cents(2, "self.orders = dict(old.orders)"))
    assert cluster.outcome() == KEPT
    assert host.output.count(warning) == 1
