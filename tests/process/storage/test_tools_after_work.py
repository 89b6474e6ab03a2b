"""The operator's tools on real servers whose logs were shortened by snapshots."""

import contextlib
import json
import subprocess
import sys

import pytest

from tests.support.processes import wait_until
from tests.support.rollouts import Cluster, Release, shop

pytestmark = pytest.mark.full

TIMEOUTS = ["min_election_timeout=1000", "max_election_timeout=2000"]


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def slow_shop(sql=False):
    source = shop("price = 3\nthreading.Event().wait(0.03)", "import threading", sql=sql)
    schema = "CREATE TABLE orders (id INTEGER PRIMARY KEY, name TEXT, price TEXT)"
    return Release({"app/shop.py": source, "app/schema.sql": schema})


def get(host, path):
    return json.loads(host.get(path)[1])


def log_reader(host, typed):
    [snapshots] = host.directory.glob("*/snapshots")
    command = [sys.executable, "-m", "txraft.admin.cli.log_reader", snapshots.parent]
    return subprocess.check_output(command, input=typed, text=True)


def indexes_of_orders(host):
    entries = []
    while page := get(host, f"/v1/log?first={len(entries) + 1}&count=20&payloads=true")["entries"]:
        entries += page
    assert [each["index"] for each in entries] == [*range(1, len(entries) + 1)]
    return [each["index"] for each in entries if "order" in each.get("call", "")]


@pytest.mark.parametrize("sql", [False, True])
def test_the_whole_log_can_be_read_and_chopped(tmp_path, stack, sql):
    cluster = Cluster(tmp_path, stack, slow_shop(sql), 1, ["max_replay_time=300ms", "log_segment_bytes=4096"])
    [host] = cluster.hosts
    wait_until(lambda: cluster.order() and get(host, "/v1/status")["first_index"] > 20, "the log in memory is shorter")
    orders = indexes_of_orders(host)
    assert len(orders) == len(cluster.told)
    host.kill()
    assert "timed snapshot" in log_reader(host, f"chop {orders[2]}\nyes\n")
    host.start()
    wait_until(host.serves, "the server serves")
    assert [name for name, _ in cluster.book_of(host)] == ["order 1", "order 2"]


def test_another_member_verifies_a_backup_before_a_gap_of_the_leader(tmp_path, stack):
    cluster = Cluster(tmp_path, stack, slow_shop(), 3, [*TIMEOUTS, "log_keep_entries=0"])
    late, *others = cluster.hosts
    wait_until(lambda: all(host.serves() for host in cluster.hosts), "all servers serve")
    cluster.make_leader(others[0])

    lines = []

    def stops_between_checks():
        cluster.order(4)
        late.kill()
        lines[:] = log_reader(late, "show\n").splitlines()[-3:]
        if all("order" in each for each in lines):
            return True
        late.start()
        wait_until(late.serves, "it serves again")
        return False

    wait_until(stops_between_checks, "its log ends with three orders")
    cluster.order()
    for host in others:
        host.post("/v1/snapshot")
    late.start()
    wait_until(late.serves, "it has caught up")
    cluster.make_leader(late)

    def backup(*member):
        made = late.raftctl("backup", "good", *member, "--force", "--before", lines[1].split()[0])
        assert made.returncode == 0, made.stderr
        return made.stdout

    assert "not verified" in backup(late.server_id)
    assert ", verified" in backup()
    for host in others:
        assert host.raftctl("snapshot", "--purge", host.server_id).returncode == 0
    assert "not verified" in backup()
