"""A shop of 0.10 is upgraded by a stop of all servers, gets new code, crashes, and can go back to each time."""

import json
import runpy

import attrs
import pytest

import txraft
from tests.support.processes import wait_until
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, SCHEMA, Cluster, Host, Release, shop
from tests.support.slow_switches import SITECUSTOMIZE

pytestmark = [pytest.mark.process, pytest.mark.cold]

SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000"]


def release_with(price, has_database, version=1):
    members = f"revenue: int = 0\nversion = {version}"
    source = shop(f"price = {price}", after="self.revenue += price", members=members, sql=has_database)
    return Release({"app/shop.py": source, "app/schema.sql": SCHEMA, "src/sitecustomize.py": SITECUSTOMIZE})


def raftctl(host, *arguments):
    done = host.raftctl(*arguments)
    assert done.returncode == 0, done
    return done.stdout


def indexes_of(host, text):
    return [int(line.split()[0]) for line in raftctl(host, "log", "--since", "1h", "--grep", text).splitlines()]


def wait_until_healthy(cluster):
    wait_until(lambda: all(host.serves() and not host.problems() for host in cluster.hosts), "all servers are healthy")


def has_revision_9(host):
    versions = json.loads(host.get("/v1/status")[1])["machine"]["version"]
    return "txraft-parts=9" in versions.split(",")


def upgrade(cluster, release):
    """Stop all servers, and start them with this checkout. The second one is killed, so it must replay its log."""
    cluster.order()
    for host, end in zip(cluster.hosts, [Host.stop, Host.kill, Host.stop], strict=True):
        end(host)
    for host in cluster.hosts:
        host.start(release)
    wait_until_healthy(cluster)
    assert "Replicas: equal" in raftctl(cluster.hosts[0], "check")


def deploy(cluster, release, slow_digests):
    """Roll out new code. At the switch, reading the whole state is slow, as if it were large."""
    *standbys, last = cluster.hosts
    for host in standbys:
        host.stop()
        host.start(release)
        host.wait_until_ready()
    slow_digests.touch()
    wait_until(last.leads, "the old code leads")
    # The first call may join a check that had begun while digests were quick.
    for _ in range(2):
        last.post("/v1/check")
    assert cluster.order(1, name="before the switch") == {"3"}
    last.stop()
    slow_digests.unlink()
    last.start(release)
    wait_until_healthy(cluster)


def book_before(host, index):
    """Follow docs/undo.md, and return the orders in the verified backup."""
    path = host.directory / f"before-{index}"
    said = raftctl(host, "backup", str(path), "--before", str(index)).lower()
    assert "verified" in said and "not verified" not in said, said
    restored = txraft.load_backup(runpy.run_path(str(host.directory / "app" / "shop.py"))["Shop"], path)
    assert restored.revenue == sum(int(price) for _, price in restored.book())
    return restored.book()


@pytest.mark.full
@pytest.mark.parametrize("has_database", [True, False], ids=["database", "attributes"])
def test_no_order_is_lost_and_each_backup_is_exact(tmp_path, tmp_path_factory, stack, has_database):
    # Without a Database, the first edit after the upgrade needs a higher version.
    cheap, dear = release_with(3, has_database), release_with(4, has_database, 1 if has_database else 2)
    checkout = check_out("0.10", tmp_path_factory.mktemp("old"))
    cluster = Cluster(tmp_path, stack, attrs.evolve(cheap, environment={"PYTHONPATH": str(checkout)}), 3, SETTINGS)
    stack.callback(lambda: print(cluster.logs()))
    first, second, last = cluster.hosts
    wait_until_healthy(cluster)
    cluster.order(200, together=True)
    assert [member["version"] for member in json.loads(first.get("/v1/members")[1])["members"]] == ["0.10.0"] * 3

    with cluster.under_load():
        cluster.order(1, name="before the upgrade")
        wait_until(cluster.check, "the old servers record digests")
        upgrade(cluster, cheap)
        assert raftctl(first, "members").count(f" {txraft.__version__} ") == 3
        if has_database:
            wait_until(lambda: has_revision_9(first), "the revision that needs no new version is active")
        cluster.order(1, name="after the upgrade")
        deploy(cluster, dear, tmp_path / "slow-digests")
        if not has_database:
            assert "is sending its snapshot to the standbys" in last.output
        assert cluster.order(1, name="before the crash") == {"4"}
        cluster.crash(dear)
        cluster.order(1, name="after the crash")
    assert cluster.outcome() == KEPT

    book = [cluster.told[position] for position in sorted(cluster.told)]
    # A server that catches up from a snapshot gets a gap in its history. So ask one that was serving at that moment.
    witnesses = {
        "before the upgrade": second,
        "after the upgrade": last,
        "before the switch": last,
        "before the crash": first,
        "after the crash": second,
    }
    for moment, host in witnesses.items():
        [count] = [at for at, (name, _) in enumerate(book) if name.startswith(moment)]
        assert book_before(host, indexes_of(host, moment)[0]) == book[:count], moment
    switch_index = indexes_of(first, "activate code")[-1]
    assert book_before(first, switch_index) == [(name, price) for name, price in book if price == "3"]

    assert "Replicas: equal" in raftctl(last, "check")
    assert cluster.logged_alarms() == []
