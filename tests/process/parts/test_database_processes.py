"""A `Database` on real servers: kills, forked children, a full disk, a migration, a rebuild and a restore."""

import asyncio
import contextlib
import pathlib
import re
import sqlite3
import subprocess
import threading

import pytest

import txraft
from tests.support import stored
from tests.support.deployed import Deployed, deploy, stop
from tests.support.processes import DEADLINE_S, RAFTCTL, free_ports, run, wait_until
from tests.support.stored import Shop, Shop2
from txraft.client import AsyncClient, connect
from txraft.parts import ConstraintError
from txraft.parts.database.exporting import export

pytestmark = pytest.mark.full

SOURCE = pathlib.Path(stored.__file__).read_text()
SETTINGS = "state_machine=bank:Shop", "min_election_timeout=1000", "max_election_timeout=2000"
SNAPSHOTS = "snapshot_log_bytes=16KiB", "snapshot_log_limit=1000", "log_keep_entries=10"
CATCHING = """
        try:
            self.db.execute("UPDATE orders SET note = zeroblob(?)", (size,))
        except BaseException:
            self.count = -1
        return
"""


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def client(servers, machine=Shop):
    return connect(machine, ",".join(f"127.0.0.1:{server.client_port}" for server in servers), timeout=DEADLINE_S)


def succeeds(server, *arguments):
    done = server.raftctl(*arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def assert_equal(servers):
    wait_until(lambda: "equal at entry" in servers[0].raftctl("check").stdout, "a comparison finds no difference")
    assert not any("differ" in server.output for server in servers)


class Orders:
    """A thread that orders, fails and changes many pages, so that each child sees the file change under it."""

    def __init__(self, stack, servers):
        self.ids, self.errors, self._is_over = [], [], threading.Event()
        self.shop = stack.enter_context(client(servers))
        self._thread = threading.Thread(target=self._work, daemon=True)
        stack.callback(self._is_over.set)
        self._thread.start()

    def _work(self):
        try:
            while not self._is_over.wait(0.01):
                self.ids.append(self.shop.order("ann", 1))
                with contextlib.suppress(ConstraintError):
                    self.shop.order("ann" * 300, -1)
                self.shop.annotate(3000 + len(self.ids) % 3)
        except Exception as error:
            self.errors.append(error)

    def goes_on(self):
        goal = len(self.ids) + 20
        wait_until(lambda: self.errors or len(self.ids) >= goal, "more orders")
        assert not self.errors

    def end(self):
        """Check that each order has counted once, and return their number."""
        self.goes_on()
        self._is_over.set()
        self._thread.join(DEADLINE_S)
        count = len(self.ids)
        assert (self.errors, self.ids, self.shop.totals()) == ([], [*range(1, count + 1)], (count, count))
        assert self.shop.mails.totals().put == count
        return count


def test_acknowledged_rows_survive_kills_and_are_in_a_backup(tmp_path, stack):
    servers = deploy(tmp_path, stack, source=SOURCE, settings=SETTINGS + SNAPSHOTS)
    orders = Orders(stack, servers)
    orders.goes_on()
    wait_until(lambda: re.search("snapshot at .* fork", servers[0].output), "a child has written a snapshot")
    orders.goes_on()
    for server in servers:
        server.kill()
    for server in servers:
        server.start()
    count = orders.end()
    assert_equal(servers)
    files = [str(each.resolve()) for each in pathlib.Path(f"/proc/{servers[0].process.pid}/fd").iterdir()]
    assert any(re.search(r"raft-data/[^/]* \(deleted\)", each) for each in files), "the rows aren't in memory"

    backup = tmp_path / "shop.backup"
    succeeds(servers[0], "backup", str(backup))
    shop = txraft.load_backup(Shop2, backup)
    assert (shop.cents(), shop.order("bob", 1)) == (100 * count, count + 1)
    export(str(backup), str(tmp_path / "shop.sqlite"))
    with contextlib.closing(sqlite3.connect(tmp_path / "shop.sqlite")) as plain:
        assert plain.execute("SELECT count(*), (SELECT * FROM pragma_integrity_check) FROM orders").fetchall() == [
            (count, "ok")
        ]
    orders.shop.order("bob", 1)
    stop(*servers)
    assert not any("no snapshot" in server.output for server in servers)


def outsider(directory, stack, *lines):
    server = Deployed(directory / "new", stack, *free_ports(3))
    server.directory.mkdir()
    ports = f"rpc_port={server.rpc_port}", f"client_port={server.client_port}", f"http_server_port={server.http_port}"
    (server.directory / "raft.conf").write_text("\n".join([*ports, f"server_id={server.server_id}", *lines, ""]))
    (server.directory / "bank.py").write_text(SOURCE)
    return server


def test_servers_catch_up_by_snapshot_under_load_and_a_watch_sees_rows(tmp_path, stack):
    servers = deploy(tmp_path, stack, source=SOURCE, settings=SETTINGS + SNAPSHOTS)
    orders = Orders(stack, servers)
    for server in servers:
        server.kill()
        orders.goes_on()
        for other in servers:
            assert other is server or succeeds(other, "snapshot", other.server_id)
        server.start()
        server.wait_until_ready()
    new = outsider(tmp_path, stack, *SETTINGS)
    new.start()
    wait_until(lambda: new.raftctl("status").returncode == 0, "the new server runs")
    succeeds(servers[0], "add", new.server_id)
    assert_equal([*servers, new])
    count = orders.end()

    async def watch():
        async with AsyncClient(Shop, f"127.0.0.1:{new.client_port}", timeout=DEADLINE_S) as shop:
            async for _, rows in shop.watch(Shop.totals):
                if rows > count:
                    break
                await shop.call(Shop.order, "bob", 1)
        return rows

    assert asyncio.run(asyncio.wait_for(watch(), DEADLINE_S)) == count + 1


def test_a_full_disk_stops_one_server_with_advice_and_the_others_go_on(tmp_path, stack):
    data = tmp_path / "small"
    data.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", data], check=False).returncode:
        pytest.skip("needs the right to mount a small disk")
    stack.callback(subprocess.run, ["umount", "--lazy", data], check=True)
    catching = SOURCE.replace("        recent = ", CATCHING + "        recent = ")
    servers = deploy(tmp_path, stack, source=catching, settings=(*SETTINGS, "log_segment_bytes=256KiB"))
    full = outsider(tmp_path, stack, *SETTINGS, "log_segment_bytes=256KiB", f"data_dir={data}/raft")
    full.start(catching)
    wait_until(lambda: full.raftctl("status").returncode == 0, "the new server runs")
    succeeds(servers[0], "add", full.server_id)
    with client([full, *servers]) as shop:
        shop.order("ann", 1)
        shop.annotate(30_000_000)
        assert shop.totals() == (1, 1)
    for _ in range(2):
        assert full.process.wait(DEADLINE_S) == 1
        assert "No space left on device. Free some space, and start the server again" in full.output
        assert "skip-failing" not in full.output
        full.start()
    assert full.process.wait(DEADLINE_S) == 1
    subprocess.run(["mount", "-o", "remount,size=200m", data], check=True)
    full.start()
    full.wait_until_ready()
    assert "skip-failing" not in full.output
    assert_equal([*servers, full])


def test_a_rolling_deployment_migrates_the_tables_under_load(tmp_path, stack):
    old, _, new = SOURCE.partition("class Shop2(Shop):")
    servers = deploy(tmp_path, stack, source=old, settings=SETTINGS)
    orders = Orders(stack, servers)
    source = f"import bank_v1\nfrom bank_v1 import *\nclass Shop(bank_v1.Shop):{new.replace('old: ', 'old: bank_v1.')}"
    for server in servers:
        orders.goes_on()
        stop(server)
        (server.directory / "bank_v1.py").write_text(old)
        server.start(source)
        server.wait_until_ready()
    servers[0].wait_for("version 2 of Shop is active")
    servers[0].kill()
    servers[0].start()
    count = orders.end()
    with client(servers, Shop2) as shop:
        assert 6000 <= shop.cents() < 100 * count
    assert_equal(servers)


def test_different_rows_are_noticed_and_rebuilt_and_a_backup_restores(tmp_path, stack):
    odd_source = "import os\n" + SOURCE.replace(
        "(customer, amount % 2**62", "(customer, os.path.exists('odd') + amount"
    )
    odd, *good = servers = deploy(tmp_path, stack, source=odd_source, settings=SETTINGS)
    (odd.directory / "odd").touch()
    with client(good) as shop:
        shop.order("ann", 5)
    wait_until(lambda: "db orders" in good[0].raftctl("check").stdout, "the table differs")
    succeeds(good[0], "rebuild", odd.server_id)
    with client([odd]) as shop:
        assert [order.amount for order in shop.orders("ann")] == [5]
    succeeds(odd, "backup", str(tmp_path / "shop.backup"), odd.server_id)
    stop(*servers)

    new = outsider(tmp_path, stack, *SETTINGS)
    (new.directory / "bank.py").write_text(odd_source)
    restored = run([*RAFTCTL, "restore", str(tmp_path / "shop.backup"), "--config", "raft.conf"], new.directory)
    assert restored.returncode == 0, restored.stderr
    new.start()
    with client([new]) as shop:
        assert (shop.order("bob", 1), shop.totals()) == (2, (2, 2))
