"""
Ordinary operations work while a revision of txraft's parts waits for the last member's upgrade.

That member runs the previous release. The others run a copy of this one with a higher revision, because not every
release has a new one.
"""

import json
import runpy
import shutil

import pytest

import txraft
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, TWISTD, run, wait_until
from tests.support.releases import PREVIOUS, check_out
from tests.support.rollouts import KEPT, SCHEMA, Release, UpgradingCluster, shop
from txraft.parts import Database, Jobs, Locks, Schedule

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.cold]

REVISION = 1 + max(part._txraft_revision for part in (Database, Jobs, Locks, Schedule))

SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000"]
WITH_COLUMN = SCHEMA.replace("price TEXT", "price TEXT, note TEXT")
TOP = """
import dataclasses
from txraft import migration
from txraft.parts import Jobs, Locks, Schedule

@dataclasses.dataclass(frozen=True)
class Receipt:
    name: str
"""
SUBCLASS = """
@dataclasses.dataclass(frozen=True)
class GiftReceipt(Receipt):
    message: str = "enjoy"
"""
MEMBERS = """
receipt: Receipt | None
mails: Jobs[str]
locks: Locks
schedule: Schedule
"""
MIGRATION = """
@migration
def from_version_2(self, old: shop_v2.Shop) -> None:
    self.db.execute("UPDATE orders SET note = 'migrated'")
"""


def release_with(price=3, version=1, schema=SCHEMA, has_subclass=False, has_migration=False):
    after = f"self.receipt = {'Gift' * has_subclass}Receipt(name); self.mails.put(name)"
    top = TOP + SUBCLASS * has_subclass + "import shop_v2" * has_migration
    members = f"{MEMBERS}version = {version}{MIGRATION * has_migration}"
    source = shop(f"price = {price}", top, after=after, members=members, sql=True)
    return Release({"app/shop.py": source, "app/schema.sql": schema})


def copy_with_new_revision(directory):
    """Copy this release into a directory, and raise the revision of its `Jobs` to `REVISION`."""
    shutil.copytree(ROOT / "txraft", directory / "txraft")
    path, line = directory / "txraft/parts/jobs/state.py", "_txraft_revision = {}\n".format
    source = path.read_text()
    assert line(Jobs._txraft_revision) in source
    path.write_text(source.replace(line(Jobs._txraft_revision), line(REVISION)))
    return directory


class MixedCluster(UpgradingCluster):
    def __init__(self, directory, stack, release):
        (checkout := directory / "earlier").mkdir()
        check_out(PREVIOUS, checkout)
        self._later = copy_with_new_revision(directory / "later")
        super().__init__(directory, stack, release, 3, SETTINGS, checkout)

    def upgrade(self, host):
        host.stop()
        host.checkout = self._later
        host.start()
        wait_until(host.serves, "the upgraded server serves")

    def active_revision(self):
        versions = json.loads(self.hosts[0].get("/v1/status")[1])["machine"]["version"]
        return int(versions.rpartition("txraft-parts=")[2])


@pytest.fixture
def cluster(tmp_path, stack):
    """Three servers of the previous release."""
    cluster = MixedCluster(tmp_path, stack, release_with())
    stack.callback(lambda: print(cluster.logs()))
    cluster.order()
    return cluster


def begin_upgrade(cluster):
    """Upgrade all servers except the last."""
    wait_until(lambda: all(host.serves() for host in cluster.hosts), "all servers serve")
    for host in cluster.hosts[:-1]:
        cluster.upgrade(host)


def finish_upgrade(cluster):
    """Check that the revision is still pending, and that it becomes active with all data intact."""
    assert cluster.outcome() == KEPT
    assert cluster.active_revision() < REVISION
    cluster.upgrade(cluster.hosts[-1])
    wait_until(lambda: cluster.active_revision() == REVISION, "the revision is active")
    cluster.order()
    assert cluster.outcome() == KEPT


def raftctl(host, *arguments):
    done = host.raftctl(*arguments)
    assert done.returncode == 0, done
    return done.stdout


def check_config(host):
    command = [*TWISTD, "raftcore", "--config", "../raft.conf", "--set", "state_machine=shop:Shop", "--check-config"]
    return run(["env", f"PYTHONPATH={host.checkout}", *command], host.directory / "app")


def test_the_leader_says_that_it_waits_for_txraft_and_not_for_a_new_version(cluster):
    first = cluster.hosts[0]
    begin_upgrade(cluster)
    raftctl(first, "transfer", first.server_id)
    wait_until(
        lambda: "A new version of txraft's built-in parts waits for" in first.raftctl("why").stdout, "it says so"
    )


def test_a_class_with_a_new_column_is_refused_until_its_script_has_run(cluster):
    first, second, _ = cluster.hosts
    begin_upgrade(cluster)
    assert "Changed the schema" in raftctl(first, "sql", "--write", "CREATE INDEX by_name ON orders (name)")
    with_column = release_with(schema=f"{WITH_COLUMN} CREATE INDEX by_name ON orders (name);")
    second.stop()
    second.install(with_column)
    refused = check_config(second)
    assert refused.returncode and "the version of Shop is still 1" in refused.stdout + refused.stderr
    second.start()
    assert second.process.wait(DEADLINE_S) == 1 and "the version of Shop is still 1" in second.output

    second.start(first.release)
    wait_until(second.serves, "the active code serves again")
    assert "Changed the schema" in raftctl(first, "sql", "--write", "ALTER TABLE orders ADD note TEXT")
    cluster.rolling_restart(with_column)
    finish_upgrade(cluster)


def test_digests_backups_and_replays_cover_a_subclass_that_was_added_without_a_new_version(cluster):
    first = cluster.hosts[0]
    cluster.crash(release_with(has_subclass=True))
    cluster.order()
    begin_upgrade(cluster)
    cluster.order(1, name="mistake")
    assert "Replicas: equal at entry" in raftctl(first, "check")
    book = cluster.book_of(first)
    index = raftctl(first, "log", "--since", "1h", "--grep", "mistake").split()[0]
    raftctl(first, "backup", "now")
    said = raftctl(first, "backup", "earlier", "--before", index).lower()
    assert "verified" in said and "not verified" not in said, said
    machine = runpy.run_path(str(first.directory / "app" / "shop.py"))["Shop"]
    books = [txraft.load_backup(machine, first.directory / name).book() for name in ("now", "earlier")]
    assert books == [book, book[:-1]]

    cluster.crash(release_with(price=4, has_subclass=True))
    assert cluster.order() == {"4"}
    finish_upgrade(cluster)
    assert cluster.logged_alarms() == []


def test_a_new_version_and_a_migration_become_active_without_the_revision(cluster):
    begin_upgrade(cluster)
    cluster.rolling_restart(release_with(price=4, version=2, schema=WITH_COLUMN))
    assert cluster.order() == {"4"}
    for host in cluster.hosts:
        assert run([*RAFTCTL, "copy-code", "shop:Shop"], host.directory / "app").returncode == 0
    cluster.rolling_restart(release_with(price=5, version=3, schema=WITH_COLUMN, has_migration=True))
    wait_until(lambda: cluster.order(1) == {"5"}, "the migration")
    assert "migrated" in raftctl(cluster.hosts[0], "sql", "SELECT note FROM orders WHERE id = 1")
    finish_upgrade(cluster)
    assert cluster.logged_alarms() == []
