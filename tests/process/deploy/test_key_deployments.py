"""Real servers of a plugin get other values for its keys."""

import contextlib
import json

import attrs
import pytest

from tests.support.plugin_rollouts import FRONT_END, SERVICE, PluginCluster, plugin_shop
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Cluster, Release, program

pytestmark = [pytest.mark.process, pytest.mark.full]

TOP = """
from txraft.frontend.options import PORT, TEXT, Key, whole
from txraft.interfaces import IComparedMachine
"""
DECLARED = """keys = {
        "shop_port": Key(PORT, None, ""), "shop_price": Key(whole(0, 99), "3", ""), "shop_token": Key(TEXT, None, "")
    }"""
DIGEST = """
@implementer(IComparedMachine)
class Compared(Book):
    digest_method = "1"

    def digest(self, progress):
        return {"orders": b"".join(self.snapshot())}

Book = Compared
"""


def release(has_digests=False, is_declared=False, is_embedded=False):
    """Return a shop whose `build` takes the price from a key."""
    ports = FRONT_END if is_embedded else SERVICE
    source = plugin_shop("price = self.price", TOP, members=DECLARED * is_declared, ports=ports)
    price = 'self.parse(options)["shop_price"]' if is_declared else 'int(options.get("shop_price", 3))'
    source = source.replace("return Book()", f"book = Book()\n        book.price = {price}\n        return book")
    return Release({"app/shop.py": source + DIGEST * has_digests} | ({"app/main.py": program()} if is_embedded else {}))


def having(base, **variables):
    return attrs.evolve(base, environment=base.environment | variables)


@pytest.fixture
def start(tmp_path):
    def start(first, size=1, settings=()):
        cluster = PluginCluster(tmp_path, stack, first, size, settings)
        stack.callback(lambda: print(cluster.logs()))
        for host in cluster.hosts:
            host.wait_until_ready()
        return cluster

    with contextlib.ExitStack() as stack:
        yield start


def test_a_crash_keeps_the_results_of_each_value_and_no_value_leaves_the_host(start, tmp_path):
    first = having(release(is_embedded=True), TXRAFT_SHOP_TOKEN="hunter2")
    cluster = start(first)
    cluster.crash(having(first, TXRAFT_SHOP_PRICE="5"))
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"5"})
    cluster.crash(having(first, TXRAFT_SHOP_TOKEN="hunter3"))
    assert (cluster.outcome(), cluster.order(), cluster.logged_alarms()) == (KEPT, {"3"}, [])
    assert cluster.hosts[0].raftctl("backup", str(tmp_path / "backup")).returncode == 0
    assert "hunter" not in cluster.logs() and b"hunter" not in (tmp_path / "backup").read_bytes()


def test_a_replay_gets_the_old_value_of_a_variable_that_a_key_names(start):
    first = release(is_declared=True)
    cluster = start(first, settings=["shop_price=${PRICE:-4}"])
    cluster.crash(having(first, PRICE="5"))
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"5"})
    cluster.crash(having(first, PRICE="6"))
    assert (cluster.outcome(), cluster.order(), cluster.logged_alarms()) == (KEPT, {"6"}, [])


def with_service_keys(base):
    """Return the release with a `build` that takes no key but the port and the price, and a service that needs one."""
    source = base.files["app/shop.py"].replace("    keys = {", '    service_keys = {"shop_token"}\n    keys = {')
    strict = 'assert {*self.parse(options)} == {"shop_port", "shop_price"}\n        book = Book()'
    source = source.replace("book = Book()", strict).replace("**where):", '**where):\n    options["shop_token"]')
    return base.changed({"app/shop.py": source})


def files_with(cluster, secret):
    paths = [path for host in cluster.hosts for path in host.directory.rglob("*") if path.is_file()]
    return [path for path in paths if secret.encode() in path.read_bytes()]


def test_a_key_of_the_service_stays_off_the_disk_and_old_archives_replay(start):
    first = having(release(is_declared=True, is_embedded=True), TXRAFT_SHOP_TOKEN="hunter2")
    listing = having(with_service_keys(first), TXRAFT_SHOP_TOKEN="hunter3", TXRAFT_SHOP_PRICE="5")
    cluster = start(first)
    cluster.crash(listing)
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"5"})
    cluster.crash(having(listing, TXRAFT_SHOP_PRICE="6"))
    assert (cluster.outcome(), cluster.order(), cluster.logged_alarms()) == (KEPT, {"6"}, [])
    assert files_with(cluster, "hunter2") and not files_with(cluster, "hunter3")


def test_a_purge_leaves_only_the_archive_of_the_running_code(start):
    first = having(release(is_declared=True), TXRAFT_SHOP_TOKEN="hunter2")
    cluster = start(first)
    (host,) = cluster.hosts
    cluster.rolling_restart(rotated := having(first, TXRAFT_SHOP_TOKEN="hunter3"))
    assert cluster.outcome() == KEPT
    [old] = files_with(cluster, "hunter2")
    old.with_name(f"{0:08}-{0:016}.zip").write_bytes(b"a damaged archive with hunter2")
    purged = host.raftctl("snapshot", "--purge")
    assert (purged.returncode, files_with(cluster, "hunter2")) == (0, []), purged.stderr
    cluster.crash(having(rotated, TXRAFT_SHOP_PRICE="5"))
    assert (cluster.outcome(), cluster.logged_alarms()) == (KEPT, [])


def test_a_purge_removes_a_value_that_never_counted_and_keeps_what_a_standby_needs(start):
    first = having(release(is_declared=True), TXRAFT_SHOP_TOKEN="hunter2")
    cluster = start(first, 3)
    standby = cluster.hosts[0]
    for release_with_typo in having(first, TXRAFT_SHOP_TOKEN="hunter3"), having(first, TXRAFT_SHOP_PRICE="5"):
        standby.stop()
        cluster._return(standby, release_with_typo)
    cluster.order()
    assert standby.raftctl("snapshot", "--purge").returncode == 0
    assert not files_with(cluster, "hunter3")
    assert len([*standby.directory.rglob("kept-source/*.zip")]) == 2


def test_rotating_a_key_of_the_service_is_no_deployment(start):
    first = having(with_service_keys(release(is_declared=True)), TXRAFT_SHOP_TOKEN="hunter2")
    cluster = start(first, 3)
    cluster.rolling_restart(having(first, TXRAFT_SHOP_TOKEN="hunter3"))
    assert cluster.outcome() == KEPT and "from the active code" not in cluster.logs()
    assert not files_with(cluster, "hunter")


def test_a_backup_of_an_earlier_time_has_the_results_of_each_value(start, tmp_path):
    cluster = start(first := release(has_digests=True))
    (host,) = cluster.hosts
    for price in "5", "7":
        cluster.rolling_restart(having(first, TXRAFT_SHOP_PRICE=price))
    cluster.order()
    assert cluster.outcome() == KEPT
    for place in 3, 6, 9:
        entry = host.raftctl("log", "--grep", f"order {place}").stdout.split()[0]
        made = host.raftctl("backup", str(path := tmp_path / f"before-{place}"), "--before", entry)
        assert made.returncode == 0, made.stderr
        told = [[name, [at, price]] for at, (name, price) in cluster.told.items() if at < place]
        assert json.dumps(told).encode() in path.read_bytes()


@pytest.mark.parametrize("has_digests", [False, True])
@pytest.mark.parametrize("event", [Cluster.rolling_restart, Cluster.crash, Cluster.midway])
def test_three_servers_keep_each_result(start, event, has_digests):
    cluster = start(first := release(has_digests), 3)
    event(cluster, having(first, TXRAFT_SHOP_PRICE="5"))
    assert (cluster.outcome(), cluster.order(), cluster.logged_alarms()) == (KEPT, {"5"}, [])


@pytest.mark.parametrize("upgrade", [Cluster.full_restart, Cluster.crash])
def test_the_upgrade_from_0_7_is_no_deployment_and_then_a_key_counts(start, tmp_path_factory, upgrade):
    def have_new_snapshots():
        return all("SnapshotTaker" in host.output.rpartition("--- start")[2] for host in cluster.hosts)

    new, old = release(), check_out("0.7", tmp_path_factory.mktemp("old"))
    cluster = start(having(new, PYTHONPATH=str(old)), 3, ["shop_price=4"])
    for host in cluster.hosts:
        with (host.directory / "raft.conf").open("a") as file:
            print(f"shop_node={host.directory.name}", file=file)
    upgrade(cluster, new)
    warning = "The servers have differed in the key shop_node,"
    cluster._wait(lambda: all(warning in host.output for host in cluster.hosts), "the keys count")
    # After a clean stop, the old release's snapshots already include all commands.
    if upgrade is Cluster.crash:
        cluster._wait(have_new_snapshots, "each server has a snapshot")
    assert cluster.outcome() == KEPT and "from the active code" not in cluster.logs()
    cluster.crash(having(new, TXRAFT_SHOP_PRICE="5"))
    assert (cluster.outcome(), cluster.order(), cluster.logged_alarms()) == (KEPT, {"5"}, [])
