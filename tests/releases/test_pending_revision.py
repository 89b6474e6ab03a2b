"""
Ordinary operations work during a rolling upgrade of a cluster that has the revisions of txraft's parts from 0.14.

Revision 13 begins only with a higher version of the user's class.
"""

import json
import runpy

import pytest

import txraft
from tests.releases.upgrading import checked_out
from tests.support.processes import DEADLINE_S, RAFTCTL, ROOT, TWISTD, run, wait_until
from tests.support.releases import PREVIOUS
from tests.support.rollouts import KEPT, SCHEMA, Release, UpgradingCluster, shop

pytestmark = [pytest.mark.process, pytest.mark.full, pytest.mark.cold]

SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000"]
WITH_COLUMN = SCHEMA.replace("price TEXT", "price TEXT, note TEXT")
TOP = """
import dataclasses
from decimal import Decimal
from txraft import migration
from txraft.parts import InvalidStatement, Jobs, Locks, Schedule

@dataclasses.dataclass(frozen=True)
class Receipt:
    name: str
"""
SUBCLASS = """
@dataclasses.dataclass(frozen=True)
class GiftReceipt(Receipt):
    message: str = "enjoy"
"""
MEMBERS = '''
receipt: Receipt | None
mails: Jobs[str]
locks: Locks
schedule: Schedule
bills: Jobs[dict]

def surcharge(self) -> int:
    """Return 10 if SQL refuses a Decimal, plus 100 if a queue does."""
    total = 0
    try:
        self.db.execute("SELECT ?", (Decimal(1),))
    except InvalidStatement:
        total += 10
    try:
        self.bills.put({"price": Decimal(1)})
    except TypeError:
        total += 100
    return total

'''
MIGRATION = """
@migration
def from_version_2(self, old: shop_v2.Shop) -> None:
    self.db.execute("UPDATE orders SET note = 'migrated'")
"""


def release_with(price=3, version=1, schema=SCHEMA, has_subclass=False, has_migration=False):
    after = f"self.receipt = {'Gift' * has_subclass}Receipt(name); self.mails.put(name)"
    top = TOP + SUBCLASS * has_subclass + "import shop_v2" * has_migration
    members = f"{MEMBERS}version = {version}{MIGRATION * has_migration}"
    source = shop(f"price = {price} + self.surcharge()", top, after=after, members=members, sql=True)
    return Release({"app/shop.py": source, "app/schema.sql": schema})


class MixedCluster(UpgradingCluster):
    """Three servers of the previous release, with the data of release 0.14."""

    def __init__(self, directory, tmp_path_factory, stack, release):
        super().__init__(directory, stack, release, 3, SETTINGS, checked_out("0.14", tmp_path_factory))
        stack.callback(lambda: print(self.logs()))
        self.order()
        for host in self.hosts:
            host.checkout = checked_out(PREVIOUS, tmp_path_factory)
        self.full_restart(release)
        self.order()

    def active_revision(self):
        versions = json.loads(self.hosts[0].get("/v1/status")[1])["machine"]["version"]
        return int(versions.rpartition("txraft-parts=")[2])


@pytest.fixture
def cluster(tmp_path, tmp_path_factory, stack):
    return MixedCluster(tmp_path, tmp_path_factory, stack, release_with())


def begin_upgrade(cluster):
    """Upgrade all servers except the last."""
    wait_until(lambda: all(host.serves() for host in cluster.hosts), "all servers serve")
    for host in cluster.hosts[:-1]:
        cluster.upgrade(host)


def finish_upgrade(cluster):
    """Upgrade the last server, and check that all data is intact, and that this begins no refusal."""
    assert cluster.outcome() == KEPT
    cluster.upgrade(cluster.hosts[-1])
    [price] = cluster.order()
    assert (int(price) < 10, cluster.active_revision(), cluster.outcome()) == (True, 12, KEPT)


def raftctl(host, *arguments):
    done = host.raftctl(*arguments)
    assert done.returncode == 0, done
    return done.stdout


def check_config(host):
    command = [*TWISTD, "raftcore", "--config", "../raft.conf", "--set", "state_machine=shop:Shop", "--check-config"]
    return run(["env", f"PYTHONPATH={host.checkout or ROOT}", *command], host.directory / "app")


def migrate(cluster, **changes):
    for host in cluster.hosts:
        assert run([*RAFTCTL, "copy-code", "shop:Shop"], host.directory / "app").returncode == 0
    cluster.rolling_restart(release_with(version=3, schema=WITH_COLUMN, has_migration=True, **changes))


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


@pytest.mark.parametrize("is_mixed", [True, False], ids=["mixed", "upgraded"])
@pytest.mark.parametrize("has_migration", [False, True], ids=["version", "migration"])
def test_the_refusals_begin_with_the_next_version(tmp_path, tmp_path_factory, stack, has_migration, is_mixed):
    second = release_with(price=4, version=2, schema=WITH_COLUMN)
    cluster = MixedCluster(tmp_path, tmp_path_factory, stack, second)
    begin_upgrade(cluster)
    if not is_mixed:
        finish_upgrade(cluster)
        cluster.crash(second)
    assert cluster.order() == {"4"}
    if has_migration:
        migrate(cluster, price=5)
    else:
        cluster.rolling_restart(release_with(price=5, version=3, schema=WITH_COLUMN))
    wait_until(lambda: cluster.order(1) == {"115"}, "the refusals")
    notes = raftctl(cluster.hosts[0], "sql", "SELECT note FROM orders WHERE id = 1")
    assert ("migrated" in notes) == has_migration
    cluster.crash(cluster.hosts[0].release)
    assert (cluster.outcome(), cluster.active_revision(), cluster.logged_alarms()) == (KEPT, 13, [])
    assert (cluster.hosts[-1].checkout is not None) == is_mixed
