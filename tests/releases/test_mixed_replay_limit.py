"""Real servers take the snapshots of `max_replay_time` beside the previous release, which can receive and open them."""

import json
import re

import attrs
import pytest

from tests.support.processes import wait_until
from tests.support.releases import PREVIOUS, check_out
from tests.support.rollouts import KEPT, Cluster, Release, shop

SLOW = shop("price = 3\nthreading.Event().wait(0.03)", "import threading")
SETTINGS = ["snapshot_keep=1", "log_segment_bytes=4096", "check_percent=50"]


def status_of(host):
    return json.loads(host.get("/v1/status")[1])


def work_until(cluster, condition, what):
    wait_until(lambda: cluster.order(3) and condition(), what)


@pytest.mark.full
def test_each_release_works_beside_the_other_and_with_its_files(tmp_path, tmp_path_factory, stack):
    new = Release({"app/shop.py": SLOW}, environment={"TXRAFT_MAX_REPLAY_TIME": "300ms"})
    old = attrs.evolve(new, environment={"PYTHONPATH": str(check_out(PREVIOUS, tmp_path_factory.mktemp("old")))})
    cluster = Cluster(tmp_path, stack, old, 3, SETTINGS)
    stack.callback(lambda: print(cluster.logs()))
    upgraded, follower, late = cluster.hosts
    wait_until(lambda: all(host.serves() for host in cluster.hosts), "all servers serve")
    cluster.make_leader(follower)
    cluster.order()
    upgraded.kill()
    upgraded.start(new)
    work_until(cluster, lambda: upgraded.serves() and status_of(upgraded)["snapshots"]["index"], "a timed snapshot")
    cluster.make_leader(upgraded)
    late.kill()
    missed = status_of(upgraded)["last_index"] + 1
    work_until(cluster, lambda: status_of(upgraded)["first_index"] > missed, "the log in memory is shorter")
    late.start()
    wait_until(
        lambda: late.serves() and status_of(late)["snapshots"]["received"], "the previous release gets a transfer"
    )
    assert status_of(follower)["snapshots"]["received"] == 0
    assert re.search(r"replay +about \d+\.\d s", upgraded.raftctl("status").stdout)
    assert "txraft_replay_seconds " in upgraded.get("/metrics")[1]
    assert cluster.outcome() == KEPT

    # Neither another server nor the history may stand in for this one's log.
    assert not [*upgraded.directory.rglob("*history/*")]
    only = f"--server=127.0.0.1:{upgraded.http_port}"
    assert status_of(upgraded)["history"]["first_index"] == 2
    entry = upgraded.raftctl("log", only, "--from", "1", "--grep", "order 2").stdout.split()[0]
    made = upgraded.raftctl("backup", only, str(path := tmp_path / "before"), "--before", entry)
    assert made.returncode == 0, made.stderr
    assert b"order 1" in path.read_bytes() and b"order 2" not in path.read_bytes()

    assert [*upgraded.directory.glob("*/snapshots/.*.timed")]
    cluster.crash(old)
    assert (cluster.outcome(), cluster.logged_alarms()) == (KEPT, [])
