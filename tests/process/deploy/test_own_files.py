"""A plugin that keeps its state in files of its own applies each command once, whatever those files held before."""

from __future__ import annotations

import contextlib
import shutil
import sqlite3

import attrs
import pytest

from tests.support.plugin_rollouts import PluginCluster, ask, plugin_shop
from tests.support.processes import DEADLINE_S
from tests.support.releases import check_out
from tests.support.rollouts import KEPT, Release
from tests.support.systems import needs_linux
from txraft.deploy.replay.initial_state import InitialState

pytestmark = [pytest.mark.process, pytest.mark.full]

TILL = """
class Book(Book):
    orders = property(lambda self: {f"{name}"[:-6]: (at, price) for at, (name, price) in enumerate(rows(), 1)})

    def __init__(self):
        start()

    def apply(self, first_index, commands, time_ms):
        return [self.order(each.decode(), index) for index, each in enumerate(commands, first_index)]

    def order(self, name, index):
        # Only the same entry is booked twice, so that a client may repeat an order.
        if name not in self.orders or [f"{name}{index:6}", "3"] in rows():
            save([*rows(), [f"{name}{index:6}", "3"]])
        return self.orders[name]

    def query(self, request):
        return [(name[:-6], price) for name, price in rows()]

    def snapshot(self):
        return [json.dumps(rows()).encode()]

    def restore(self, chunks):
        save(json.loads(b"".join(chunks)))
"""
SQL = """
import functools, sqlite3
def connect():
    db = sqlite3.connect("till.sqlite", isolation_level=None)
    db.execute("CREATE TABLE IF NOT EXISTS sales (name, price)")
    return db
def rows():
    return [*map(list, connect().execute("SELECT * FROM sales"))]
def save(rows):
    connect().execute("DELETE FROM sales").executemany("INSERT INTO sales VALUES (?, ?)", rows)
start = lambda: None
"""
STORES = {
    "sqlite": SQL + "start = connect = functools.cache(connect)\n",
    "sqlite at import": SQL + "connect = functools.cache(connect)\nconnect()\n",
    "sqlite for each call": SQL,
    "shelve": """
import functools, shelve
start = functools.cache(lambda: shelve.open("till"))
rows = lambda: start().get("sales", [])
def save(rows):
    start()["sales"] = rows
    start().close()
    start.cache_clear()
""",
    "json": """
ROWS = []
rows = lambda: [*ROWS]
def start():
    if os.path.exists("till.json"):
        ROWS[:] = json.loads(Path("till.json").read_text())
def save(rows):
    ROWS[:] = rows
    Path("till.json").write_text(json.dumps(rows))
""",
}
STORES["json that restore doesn't save"] = (
    STORES["json"] + "Book.restore = lambda _, c: ROWS.__init__(json.loads(c[0]))"
)
REFUSAL = "commands would count twice"


def till(store="sqlite"):
    return Release({"app/shop.py": plugin_shop() + TILL + STORES[store]})


@pytest.fixture
def running(tmp_path, stack):
    def running(release, size=1):
        cluster = PluginCluster(tmp_path, stack, release, size)
        stack.callback(lambda: print(cluster.logs()))
        assert cluster.outcome() == KEPT
        cluster.order()
        return cluster

    return running


def follow_the_refusal(host):
    assert host.process.wait(DEADLINE_S) == 1 and REFUSAL in host.output
    for path in [*host.directory.rglob("till*")]:
        assert str(path) in host.output
        path.unlink()
    host.start()


@pytest.mark.parametrize(("store", "size"), [*((each, 1) for each in STORES), ("sqlite", 3)])
def test_a_crash_repeats_no_sale_and_a_backup_works(running, tmp_path, store, size):
    cluster = running(till(store), size)
    cluster.crash(till(store))
    assert cluster.outcome() == KEPT
    assert cluster.hosts[0].raftctl("backup", str(tmp_path / "backup")).returncode == 0
    cluster.order()
    cluster.crash(till(store))
    assert cluster.outcome() == KEPT


@pytest.mark.parametrize("store", ["sqlite", "shelve", "json"])
def test_the_old_code_replays_from_the_initial_state_in_a_private_copy(running, store):
    cluster = running(till(store))
    cluster.crash(till(store).edited())
    assert cluster.outcome() == KEPT


@pytest.mark.parametrize("store", ["sqlite", "shelve", "json"])
def test_a_wiped_server_refuses_its_leftover_file(running, store):
    [host] = running(till(store)).hosts
    host.kill()
    shutil.rmtree(host.directory / "raft-data")
    host.start()
    follow_the_refusal(host)
    host.wait_until_ready()
    assert ask(host, "") == []


@pytest.mark.parametrize("store", ["sqlite", "json that restore doesn't save"])
def test_a_server_of_0_15_is_refused_until_its_file_is_moved_away(running, tmp_path_factory, store):
    old = {"PYTHONPATH": str(check_out("0.15", tmp_path_factory.mktemp("old")))}
    cluster = running(attrs.evolve(till(store), environment=old))
    [host] = cluster.hosts
    host.kill()
    host.start(till(store))
    follow_the_refusal(host)
    assert cluster.outcome() == KEPT


def test_a_database_whose_table_the_plugin_doesnt_create_is_refused_until_it_is_empty(running):
    [host] = running(till()).hosts
    host.kill()
    shutil.rmtree(host.directory / "raft-data")
    release = Release({"app/shop.py": till().files["app/shop.py"].replace('db.execute("CREATE', '("')})
    host.start(release)
    assert host.process.wait(DEADLINE_S) == 1 and "empty its tables" in host.output
    with contextlib.closing(sqlite3.connect(*host.directory.rglob("till.sqlite"), isolation_level=None)) as db:
        db.execute("DELETE FROM sales")
    host.start()
    host.wait_until_ready()
    assert ask(host, "") == []


def test_a_plugin_without_files_stores_no_initial_state(running):
    [host] = running(Release({"app/shop.py": plugin_shop()})).hosts
    initial = InitialState.read(str(host.directory / "raft-data"))
    assert initial.code and (initial.uses_files, initial.chunks) == (False, None)


STUB = "def stub(*_):\n    raise NotImplementedError\n"


@pytest.mark.parametrize(
    "methods",
    [
        STUB + "Book.snapshot = Book.restore = stub",
        STUB + "Book.restore = stub",
        "Book.restore = lambda self, chunks: save(rows() + json.loads(chunks[0]))",
    ],
    ids=["two stubs", "a stub for restore", "a restore that only adds"],
)
def test_old_data_that_restore_cannot_remove_is_refused(running, methods):
    release = Release({"app/shop.py": till().files["app/shop.py"] + methods})
    cluster = running(release)
    [host] = cluster.hosts
    cluster.crash(release)
    follow_the_refusal(host)
    assert cluster.outcome() == KEPT


def test_a_server_still_forks_if_the_snapshot_doesnt_use_the_file(running):
    cluster = running(Release({"app/shop.py": till("json").files["app/shop.py"] + MARKS_ITS_PROCESS}))
    [host] = cluster.hosts
    cluster.crash(host.release)
    assert cluster.outcome() == KEPT
    assert host.raftctl("backup", str(backup := host.directory / "backup")).returncode == 0
    assert f"child of {host.process.pid}".encode() in backup.read_bytes()


MARKS_ITS_PROCESS = """
Book.snapshot = lambda self: [json.dumps(rows()).encode(), b"child of %d" % os.getppid()]
Book.restore = lambda self, chunks: save(json.loads(chunks[0]))
"""
AUDITED = 'with open("audit.log", "a") as file:\n    print(name, file=file)\nprice = 3'
SEEDED = """
Book.__init__ = lambda self: vars(self).update(orders={}, seed=set(Path(__file__).read_text().split()))
Book.snapshot = lambda self: [json.dumps([*self.seed, os.getpid()]).encode()]
Book.restore = lambda self, chunks: chunks / 0
"""


def test_an_audit_file_constant_data_and_an_unstable_snapshot_cause_no_restore(running):
    release = Release({"app/shop.py": plugin_shop(AUDITED) + SEEDED})
    cluster = running(release)
    cluster.crash(release)
    assert cluster.outcome() == KEPT and "`restore`" not in cluster.logs()


WRITES_IN_C = """
import ctypes
libc = ctypes.CDLL(None)
store = libc.open(b"store.bin", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
def mark(build=Book.__init__):
    return lambda self: (build(self), libc.write(store, b"%9d" % os.getpid(), 9))[0]
Book.__init__ = mark()
"""


@needs_linux("Landlock")
def test_the_old_code_cannot_write_to_a_live_file_through_a_c_library(running):
    release = Release({"app/shop.py": plugin_shop() + WRITES_IN_C})
    cluster = running(release)
    [host] = cluster.hosts
    (store,), first_pid = host.directory.rglob("store.bin"), host.process.pid
    cluster.crash(release.edited())
    assert cluster.outcome() == KEPT
    assert {*map(int, store.read_bytes().split())} == {first_pid, host.process.pid}
