"""Projects with data files, several packages and libraries are deployed. tests/rig/projects.py draws more of them."""

from __future__ import annotations

import json
import os
import re
import shutil

import attrs
import pytest

from tests.support.processes import wait_until
from tests.support.rollouts import KEPT, NOTHING_SERVED, SCHEMA, Cluster, Outcome, Release, installed, program, shop

pytestmark = [pytest.mark.process, pytest.mark.full]

REFUSED = Outcome({"refused"}, [])
TEA = 'price = PRICES["tea"]'
BESIDE = (
    'FILE = Path(__file__).with_name("prices.json")\nPRICES = json.loads(FILE.read_text()) if FILE.exists() else {}'
)
WITH_PRICES = Release({"app/shop.py": shop(TEA, BESIDE), "app/prices.json": '{"tea": 3}'})
DEARER = {"app/prices.json": '{"tea": 5}'}
WITH_SCHEMA = Release({"app/shop.py": shop(sql=True), "app/schema.sql": SCHEMA})
WITH_RATES = Release({"app/shop.py": shop("price = rates.PRICE", "import rates")})


def rates(version, price):
    return installed("rates", version, {"rates/__init__.py": f"PRICE = {price}"})


@pytest.fixture
def start(tmp_path, stack):
    def start(release, size):
        cluster = Cluster(tmp_path, stack, release, size)
        stack.callback(lambda: print(cluster.logs()))
        return cluster

    return start


@pytest.fixture
def running(start):
    """Return a healthy cluster that has acknowledged some orders."""

    def running(release, size):
        cluster = start(release, size)
        assert cluster.outcome() == KEPT
        assert None not in cluster.order()
        return cluster

    return running


def assert_deployed(cluster, price):
    """Each order is kept, there was no alarm, and new orders have this price."""
    assert cluster.outcome() == KEPT
    assert cluster.order() == {str(price)}
    assert not cluster.logged_alarms()


# Data files


def test_a_file_that_is_read_only_if_it_exists_is_there_for_the_replay(running):
    cluster = running(WITH_PRICES, 3)
    cluster.midway(WITH_PRICES.edited())
    assert_deployed(cluster, 3)


def test_old_orders_keep_the_prices_of_the_old_file_in_the_working_directory(running):
    old = WITH_PRICES.changed({"app/shop.py": shop(TEA, 'PRICES = json.load(open("prices.json"))')})
    cluster = running(old, 3)
    cluster.midway(old.edited().changed(DEARER))
    assert_deployed(cluster, 5)


def test_a_command_that_reads_a_file_above_its_module_loses_no_order(running):
    body = 'price = (Path(__file__).parents[1] / "price.txt").read_text()'
    old = Release({"app/shop.py": shop(body), "price.txt": "3"})
    cluster = running(old, 1)
    cluster.rolling_restart(old)
    cluster.crash(old.edited())
    if cluster.outcome() == REFUSED:
        cluster.hosts[0].start(old)
        cluster.rolling_restart(old.edited())
    assert cluster.outcome() == KEPT


def test_a_change_of_only_a_data_file_is_a_deployment(running):
    cluster = running(WITH_PRICES, 3)
    cluster.rolling_restart(WITH_PRICES.changed(DEARER))
    assert_deployed(cluster, 5)


def test_a_schema_file_gets_a_table_that_a_command_fills(running):
    source = shop("price = 5", after='self.db.execute("INSERT INTO audit VALUES (1)")', members="version = 2", sql=True)
    cluster = running(WITH_SCHEMA, 3)
    cluster.rolling_restart(Release({"app/shop.py": source, "app/schema.sql": SCHEMA + "CREATE TABLE audit (n INT);"}))
    assert_deployed(cluster, 5)


def test_an_unchanged_schema_file_is_there_for_the_replay(running):
    cluster = running(WITH_SCHEMA, 3)
    cluster.midway(WITH_SCHEMA.changed({"app/shop.py": shop("price = 5", sql=True)}))
    assert_deployed(cluster, 5)


@pytest.mark.parametrize("name", ["shop.log", "logs/shop.log"])
def test_a_module_may_open_a_log_file_beside_itself(running, name):
    top = "import logging\nLOG = logging.Logger('shop')\n"
    top += f"LOG.addHandler(logging.FileHandler(Path(__file__).parent / {name!r}))"
    old, new = (
        Release({"app/shop.py": shop(f"price = {price}", top, after="LOG.info(name)"), f"app/{name}": ""})
        for price in (3, 5)
    )
    cluster = running(old, 1)
    cluster.crash(new)
    assert_deployed(cluster, 5)


# Modules


def test_orders_survive_a_pause_of_the_old_server_if_the_program_fills_a_registry(running):
    files = {"app/shop.py": shop('price = RULES["tea"]()', "RULES = {}"), "app/main.py": program("import rules")}
    old = Release(files | {"app/rules.py": 'import shop\nshop.RULES["tea"] = lambda: 3'})
    cluster = running(old, 3)
    cluster.midway_with_a_pause(old.edited())
    assert_deployed(cluster, 3)


def test_new_code_that_reorders_a_dict_leaves_the_order_that_clients_were_told(running):
    cluster = running(Release({"app/shop.py": shop()}), 3)
    # Only the old code gets orders, since the new code would reorder the book by right.
    cluster.traffic = lambda: cluster.hosts[-1].serves() and cluster.order()
    reorder = "self.orders = dict(sorted(self.orders.items(), reverse=True))"
    cluster.rolling_restart(Release({"app/shop.py": shop(after=reorder)}))
    assert cluster.outcome() == KEPT
    assert not cluster.logged_alarms()


@pytest.mark.parametrize(
    ("files", "path"),
    [
        ({"app/shop.py": shop("from acme.rates import fees\nprice = fees.PRICE")}, "app/acme/rates/fees.py"),
        (WITH_RATES.files | installed("other", "1.0", {"other.py": ""}, "src"), "src/rates.py"),
        (WITH_RATES.files | installed("other", "1.0", {"other.py": ""}, "app"), "app/rates.py"),
    ],
    ids=["without __init__", "beside a dist-info", "beside a dist-info and the class"],
)
def test_a_module_of_the_user_is_code_wherever_it_lies(running, files, path):
    cluster = running(Release(files | {path: "PRICE = 3"}), 1)
    cluster.crash(Release(files | {path: "PRICE = 50"}))
    assert_deployed(cluster, 50)


@pytest.mark.parametrize(
    ("old", "name", "text"),
    [
        (Release({"app/shop.py": shop()}), "shop.py", shop("price = 50")),
        (WITH_RATES.changed({"app/rates.py": "PRICE = 3"}), "rates.py", "PRICE = 50"),
        (WITH_PRICES, "prices.json", '{"tea": 50}'),
    ],
    ids=["the class", "a module", "a data file"],
)
def test_a_file_that_is_replaced_between_the_import_and_serve_does_not_pass_for_what_runs(start, old, name, text):
    old = old.changed({"app/next": text, "app/main.py": program(f'os.replace("next", "{name}")')})
    new = old.changed({"app/main.py": program()})
    cluster = start(old, 1)
    if cluster.outcome() == REFUSED:
        assert name in cluster.logs()
        cluster.hosts[0].start(new)
    cluster.crash(new)
    if name == "prices.json":
        # The server has started, but no archive has the old prices. So the operator must bring them back once.
        assert cluster.outcome() == REFUSED
        cluster.hosts[0].start(new.changed({"app/prices.json": '{"tea": 3} '}))
        assert not cluster.outcome().changes and cluster.order() == {"3"}
        cluster.rolling_restart(new.changed({"app/prices.json": text}))
    assert cluster.outcome() == KEPT
    assert cluster.order() == {"50"}


@pytest.mark.parametrize("is_edited_again", [True, False])
def test_stale_bytecode_does_not_pass_for_the_source(running, is_edited_again):
    old, new = (Release({"app/shop.py": shop(f"price = {price}")}) for price in (30, 60))
    cluster = running(old, 1)
    [host] = cluster.hosts
    path = host.directory / "app" / "shop.py"
    before = path.stat()
    host.stop()
    host.install(new)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    host.start()
    outcome = cluster.outcome()
    shutil.rmtree(path.with_name("__pycache__"))
    if outcome == REFUSED:
        host.start()
    cluster.crash(new.edited() if is_edited_again else new)
    assert cluster.outcome() == KEPT
    assert cluster.order() == {"60"}


# The environment, libraries and Python


@pytest.mark.parametrize("price", ["5", "0"], ids=["other results", "exceptions"])
def test_the_state_of_servers_with_another_environment_does_not_pass_for_the_past(running, price):
    files = {"app/shop.py": shop('price = int(os.environ["PRICE"])  # deterministic')}
    cluster = running(Release(files, environment={"PRICE": "3"}), 3)
    last = cluster.hosts[-1]

    def order_at_the_old_server():
        cluster.make_leader(last)
        cluster.order()

    cluster.traffic = order_at_the_old_server
    cluster.midway(Release(files, environment={"PRICE": price}))
    outcome = cluster.outcome(may_refuse=True)
    assert outcome.alarms or not outcome.changes


@pytest.mark.parametrize("size", [1, 3])
def test_a_start_without_djangos_settings_refuses_and_the_next_one_has_all_orders(running, size):
    pytest.importorskip("django")
    files = {
        "app/shop.py": shop("price = settings.PRICE", "from django.conf import settings"),
        "app/conf.py": "PRICE = 3",
    }
    proper = Release(files, environment={"DJANGO_SETTINGS_MODULE": "conf"})
    cluster = running(proper, size)
    cluster.crash(Release(files))
    assert cluster.outcome(may_refuse=True).alarms & NOTHING_SERVED
    for host in cluster.hosts:
        host.process.terminate()
        host.process.wait()
    for host in cluster.hosts:
        host.start(proper)
    assert (cluster.outcome(), cluster.order()) == (KEPT, {"3"})


@pytest.mark.parametrize("value", ["uuid.uuid4().int", "int(time.time())"])
def test_a_command_that_no_replay_can_repeat_only_warns(running, value):
    release = Release({"app/shop.py": shop(f"price = {value}  # deterministic", "import time, uuid")})
    cluster = running(release, 1)
    wait_until(lambda: json.loads(cluster.hosts[0].get("/v1/status")[1])["comparison"]["equal"], "there is a digest")
    cluster.crash(release)
    assert cluster.outcome().alarms == {"past_changed"} and "the state differs" in cluster.logged_alarms()[0]


@pytest.mark.parametrize("event", ["crash", "rolling_restart"])
@pytest.mark.parametrize("version", ["0.1.0", "0.2.0"], ids=["the same number", "two dist-infos"])
def test_a_changed_library_is_noticed_whatever_its_metadata_says(running, version, event):
    old = WITH_RATES.changed(rates("0.1.0", 3))
    cluster = running(old, 1 if event == "crash" else 3)
    getattr(cluster, event)(old.changed(rates(version, 5)))
    if event == "crash":
        # It refuses if a digest has come before the crash.
        assert cluster.outcome().alarms in ({"past_changed"}, {"refused"})
        assert re.search(r"(past may have changed|libraries have changed).*rates", cluster.logs())
    else:
        assert_deployed(cluster, 5)


def test_the_new_image_may_lack_a_library_that_only_the_old_code_imports(running):
    cluster = running(WITH_RATES.changed(rates("1.0", 3)), 3)
    cluster.midway(Release({"app/shop.py": shop("price = 3")}))
    assert cluster.outcome() in (KEPT, Outcome({"past_changed"}, []))
    assert cluster.order() == {"3"}


def test_without_that_library_new_code_that_refuses_the_old_orders_serves_nothing(running):
    cluster = running(WITH_RATES.changed(rates("1.0", 3)), 3)
    cluster.midway(Release({"app/shop.py": shop("price = 0")}))
    assert cluster.outcome(may_refuse=True) == Outcome({"past_unconfirmed"}, [])


@pytest.mark.skipif("TXRAFT_TEST_NEWER_PYTHON" not in os.environ, reason="TXRAFT_TEST_NEWER_PYTHON isn't set")
def test_a_newer_python_is_a_deployment(running):
    """The variable names a Python from 3.12 on that has txraft's requirements. Its `sum` is more exact than 3.11's."""
    old = Release({"app/shop.py": shop("price = sum([0.1] * 10)")})
    cluster = running(old, 3)
    cluster.rolling_restart(attrs.evolve(old, python=os.environ["TXRAFT_TEST_NEWER_PYTHON"]))
    assert_deployed(cluster, 1.0)


@pytest.mark.skipif("TXRAFT_TEST_NEWER_PYTHON" not in os.environ, reason="TXRAFT_TEST_NEWER_PYTHON isn't set")
def test_a_newer_python_serves_after_a_crash(running):
    old = Release({"app/shop.py": shop("price = rates.PRICE", "import rates"), "app/rates.py": "import os\nPRICE = 3"})
    cluster = running(old, 1)
    cluster.crash(attrs.evolve(old, python=os.environ["TXRAFT_TEST_NEWER_PYTHON"]))
    assert (cluster.outcome(), cluster.order()) == (Outcome({"past_changed"}, []), {"3"})
    assert "The code has changed (in Python 3." in cluster.logs()
