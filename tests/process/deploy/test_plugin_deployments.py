"""Real servers of a plugin without digests get other code."""

import contextlib

import pytest

from tests.support.plugin_rollouts import FRONT_END, SERVICE, PluginCluster, ask, plugin_shop
from tests.support.processes import DEADLINE_S, TWISTD, run, wait_until
from tests.support.rollouts import KEPT, Outcome, Release, program

pytestmark = pytest.mark.process


def release(*arguments, is_embedded=False, **options):
    if is_embedded:
        return Release({"app/shop.py": plugin_shop(*arguments, ports=FRONT_END, **options), "app/main.py": program()})
    return Release({"app/shop.py": plugin_shop(*arguments, **options)})


@pytest.fixture
def start(tmp_path):
    def start(first, size=1):
        cluster = PluginCluster(tmp_path, stack, first, size)
        stack.callback(lambda: print(cluster.logs()))
        for host in cluster.hosts:
            host.wait_until_ready()
        return cluster

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.gate
def test_a_crash_keeps_the_results_and_only_new_code_needs_a_child_to_replay(start, tmp_path):
    top = f"""
for folder in Path({str(tmp_path)!r}).rglob("kept-source"):
    open(folder.parent / "own", "a").write("w")
"""
    cluster = start(release(top=top))
    cluster.crash(release(top=top))
    assert (cluster.outcome(), "with the source archive" in cluster.logs()) == (KEPT, False)
    cluster.crash(release("price = 5"))
    assert (cluster.outcome(), cluster.order(), "with the source archive" in cluster.logs()) == (KEPT, {"5"}, True)
    # Only the second start has written to the real file, and no child has.
    assert [path.read_text() for path in tmp_path.rglob("own") if "kept-source" not in path.parts] == ["w"]


@pytest.mark.full
def test_the_old_code_replays_with_the_servers_decimal_context(start):
    # Like an embedding program's setting, this one isn't repeated in the child.
    top = """
import decimal, sys
if "raftcore" in sys.argv:
    decimal.getcontext().prec = 4
"""
    cluster = start(release("price = decimal.Decimal(1) / 3", top=top))
    assert cluster.order() == {"0.3333"}
    cluster.crash(release("price = 5"))
    assert cluster.outcome() == KEPT


@pytest.mark.full
@pytest.mark.parametrize("is_embedded", [False, True])
def test_each_server_gives_the_old_results_until_the_switch(start, is_embedded):
    cluster = start(release(is_embedded=is_embedded, is_ordered=False), 3)
    for step, host in enumerate(cluster.hosts):
        for at, each in enumerate(cluster.hosts):
            position, price = ask(each, name := f"step {step} at {at}")
            assert (price, ask(each, "book")[-1]) == ("3", [name, "3"])
            cluster.told[position] = name, price
        host.stop()
        host.start(release("price = 5", is_embedded=is_embedded, is_ordered=False))
        host.wait_until_ready()
    assert (cluster.outcome(), cluster.order(), cluster.logged_alarms()) == (KEPT, {"5"}, [])


@pytest.mark.full
def test_a_standby_gives_the_old_result_although_its_class_has_moved(start):
    def with_receipts(module, price):
        shop = plugin_shop(f"price = {price}", f"from {module} import Receipt")
        shop = shop.replace("return self.orders.get(name)", "return Receipt(*self.orders[name])")
        receipt = "import typing\nclass Receipt(typing.NamedTuple):\n    position: int\n    price: str\n"
        return Release({"app/shop.py": shop, f"app/{module}.py": receipt})

    cluster = start(with_receipts("receipts", 3), 3)
    cluster.order()
    standby = cluster.hosts[0]
    standby.stop()
    standby.start(with_receipts("results", 5))
    standby.wait_until_ready()
    assert ask(standby, "moved") == [4, "3"]
    refused = standby.raftctl("transfer", standby.server_id)
    assert (refused.returncode, "it is on standby" in refused.stderr) == (1, True)


@pytest.mark.full
def test_raftctl_check_says_whether_the_snapshots_differ(start):
    cluster = start(release("price = os.getpid()  # deterministic"), 3)
    assert "Replicas: equal at" in cluster.hosts[0].raftctl("check").stdout
    cluster.order()
    checked = cluster.hosts[0].raftctl("check")
    assert (checked.returncode, "Replicas: the snapshots differ" in checked.stdout) == (1, True)
    assert all(host.is_ready() for host in cluster.hosts)


@pytest.mark.full
def test_a_mended_apply_starts_without_a_setting_or_an_alarm(start):
    cluster = start(release("price = 3 // (name != 'poison')"))
    (host,) = cluster.hosts
    cluster.order()
    assert isinstance(ask(host, "poison"), str)
    assert host.process.wait(DEADLINE_S)
    host.start(release("price = 5 * (name != 'poison')"))
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"5"})


@pytest.mark.full
def test_without_its_archive_a_server_goes_on_with_a_warning(start):
    cluster = start(release())
    (host,) = cluster.hosts
    cluster.order()
    host.kill()
    host.lose_kept_source()
    host.start(release("price = 5"))
    assert (cluster.outcome().alarms, cluster.order()) == ({"past_changed"}, {"5"})


@pytest.mark.full
def test_what_only_the_program_sets_up_outlasts_a_crash_and_an_edit(start):
    first = release("price = PRICES.get('tea')", "PRICES = dict()", is_embedded=True)
    first = first.changed({"app/main.py": program("import shop; shop.PRICES['tea'] = 3")})
    cluster = start(first)
    cluster.crash(first.edited())
    assert cluster.outcome() == Outcome({"past_changed"}, [])
    assert "A child only calls the plugin's `build`" in cluster.logs()


def set_up(statement):
    return SERVICE.replace("return port", f"{statement}; return port")


@pytest.mark.full
def test_a_release_that_moves_the_setup_out_of_the_service_keeps_the_results(start):
    cluster = start(release("price = PRICES.get('tea')", "PRICES = dict()", ports=set_up("PRICES['tea'] = 3")))
    cluster.crash(release("price = PRICES.get('tea')", "PRICES = dict(tea=3)"))
    assert cluster.outcome() == Outcome({"past_changed"}, [])
    assert "had set up PRICES" in cluster.logs()


@pytest.mark.full
def test_setup_that_no_command_uses_is_harmless(start):
    options = {"top": "import time; STARTED = time.time()", "ports": set_up("machine.node = node")}
    cluster = start(release(**options))
    cluster.crash(release("price = 5", **options))
    assert cluster.outcome() == KEPT


@pytest.mark.full
@pytest.mark.parametrize("is_ordered", [True, False])
def test_a_crash_and_a_rewording_keep_a_price_whose_digits_a_child_has_in_another_order(start, is_ordered):
    first = release(
        "price = self.price", members="Book.price = 12", ports=set_up("machine.price = 21"), is_ordered=is_ordered
    )
    cluster = start(first)
    assert cluster.order() == {"21"}
    cluster.crash(first.edited())
    assert (cluster.outcome(), "so this server keeps its state" in cluster.logs()) == (KEPT, True)


@pytest.mark.full
def test_a_crash_and_a_release_whose_service_sets_such_a_price_keep_the_old_one(start):
    cluster = start(release("price = self.price", members="Book.price = 12"))
    cluster.crash(release("price = self.price", members="Book.price = 12", ports=set_up("machine.price = 21")))
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"21"})


@pytest.mark.full
def test_a_harmless_rollout_restores_no_snapshot_into_a_used_machine(start):
    only_once = "lambda self, chunks, restore=Book.restore: os._exit(3) if self.orders else restore(self, chunks)"
    first = release(members=f"Book.restore = {only_once}")
    cluster = start(first, 3)
    cluster.rolling_restart(first.edited())
    assert (cluster.outcome(), cluster.logged_alarms()) == (KEPT, [])


@pytest.mark.full
def test_a_release_that_raises_on_two_standbys_leaves_the_old_code_serving(start):
    cluster = start(release(), 3)
    *standbys, old = cluster.hosts
    for host in standbys:
        host.stop()
        host.start(release("price = 5 // (name != 'poison')"))
        host.wait_until_ready()
    assert [ask(standbys[0], name)[1] for name in ("poison", "tea")] == ["3", "3"]
    wait_until(lambda: "ZeroDivisionError at " in old.raftctl("health").stdout, "health names the exception")
    assert [host.is_ready() for host in cluster.hosts] == [False, False, True]
    waited = old.raftctl("health", "--wait", "10m")
    assert waited.returncode == 1 and "Degraded" in waited.stdout


@pytest.mark.full
def test_a_canary_is_backed_up_and_purged_with_the_old_results(start):
    canary = start(release(), 3).hosts[0]
    canary.stop()
    canary.start(release("price = 77"))
    canary.wait_until_ready()
    assert ask(canary, "tea") == [1, "3"]
    done = canary.raftctl("backup", "canary.backup", canary.server_id)
    assert done.returncode == 0, done.stderr
    assert b'["tea", [1, "3"]]' in (canary.directory / "canary.backup").read_bytes()
    assert ask(canary, "ann@example") == [2, "3"]
    done = canary.raftctl("snapshot", "--purge")
    assert (done.returncode, done.stdout.count(": purged")) == (0, 3), done.stdout
    files = [path for path in canary.directory.rglob("*") if path.is_file()]
    assert [path.suffix for path in files if b"ann@example" in path.read_bytes()] == [".snapshot"]


@pytest.mark.full
def test_a_set_in_the_snapshot_and_a_log_in_the_package_raise_no_alarm(start):
    def packaged(body):
        top = "print('started', file=open(Path(__file__).with_name('shop.log'), 'a'), flush=True)"
        return Release({"app/shop/__init__.py": plugin_shop(body, top, is_ordered=False)})

    cluster = start(packaged("price = 3"))
    cluster.order(10)
    cluster.crash(packaged("price = 5"))
    assert (cluster.outcome(), "shop.log" in cluster.logs()) == (KEPT, False)


@pytest.mark.full
def test_the_release_that_opts_out_still_replays_with_the_archive(start):
    cluster = start(release())
    cluster.crash(release("price = 5", members="protected = False"))
    cluster.hosts[0].wait_for("deployments are unprotected")
    assert {price for _, price in cluster.book_of(cluster.hosts[0])} == {"3"}


@pytest.mark.full
def test_a_file_beside_the_module_is_kept_but_is_no_code_and_a_secret_is_neither(start, tmp_path):
    first = release("price = PRICE", "PRICE, KEY = int(open('price.txt').read()), 'shop.key'")
    cluster = start(first.changed({"app/price.txt": "3"}))
    (host,) = cluster.hosts
    (host.directory / "app" / "shop.key").touch(0o600)
    cluster.crash(first.edited().changed({"app/price.txt": "5"}))
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"5"})
    assert "price.txt" not in host.output
    archives = [path.read_bytes() for path in tmp_path.rglob("kept-source/*.zip")]
    assert {(b"/price.txt" in each, b"/shop.key" in each) for each in archives} == {(True, False)}


@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [
        {"members": "protected = False"},
        {"members": "implementer(IVersionedMachine)(Book); Book.version_in_force, Book.upgrade = 1, None"},
    ],
    ids=["opted out", "versioned"],
)
def test_some_plugins_manage_their_own_upgrades(start, tmp_path, options):
    top = "from txraft.interfaces import IVersionedMachine"
    cluster = start(release(top=top, **options))
    cluster.crash(release("price = 5", top, **options))
    wait_until(cluster.hosts[0].is_ready, "the server is back")
    assert {price for _, price in cluster.book_of(cluster.hosts[0])} == {"5"}
    assert not [*tmp_path.rglob("kept-source")]
    assert "protected" not in cluster.logs()


@pytest.mark.full
def test_an_older_cluster_and_an_unreadable_snapshot_get_advice(start):
    cluster = start(release(members="protected = False"))
    (host,) = cluster.hosts
    cluster.order()
    host.stop()
    host.start(release(members="Book.restore = None"))
    host.wait_for("make `restore` read that format")
    check = [*TWISTD, "raftcore", "-c", "../raft.conf", "--set", "state_machine=shop:Shop", "--check-config"]
    assert "make `restore` read that format" in run(check, host.directory / "app").stderr
    host.install(release())
    assert "Add `protected = True`" in run(check, host.directory / "app").stdout


@pytest.mark.full
def test_a_service_may_open_a_udp_port(start):
    ports = """
    def service(self, node, machine, options):
        from twisted.application.internet import UDPServer
        from twisted.internet.protocol import DatagramProtocol
        return UDPServer(0, DatagramProtocol(), interface="127.0.0.1")
"""
    assert "Traceback" not in start(release(ports=ports)).logs()
