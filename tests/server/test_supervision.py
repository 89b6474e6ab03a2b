"""How a server stops, and how it starts again after it was killed."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from txraft.server.process.supervision import remove_stale_pid_file
from txraft.server.service import ServerService
from txraft.testing.world.cluster import Cluster


def stopped_leader(down):
    """Stop the service of a leader, after `down` followers have crashed. Return the cluster and the old leader."""
    cluster = Cluster(seed=1)
    cluster.start()
    leader = cluster.elect()
    cluster.run(1)
    for server_id in [each for each in cluster.ids if cluster.node(each) is not leader][:down]:
        cluster.crash(server_id)
    cluster.run(0.5)
    done = []
    ServerService(leader, [], lambda: None).stopService().addCallback(done.append)
    assert cluster.run_until(lambda: bool(done))
    return cluster, leader


@pytest.mark.parametrize("down", [0, 1])
def test_a_leader_stops_only_when_a_running_voter_leads(down):
    cluster, old = stopped_leader(down)
    assert cluster.node(old.status().leader_id) is not old


def test_a_leader_without_followers_stops_all_the_same():
    _, old = stopped_leader(2)
    assert old.status().transfer_to is None


@pytest.mark.parametrize(("name", "stays"), [("twistd", True), ("another-program", False)])
def test_a_pid_file_stays_only_if_its_process_may_be_a_server(tmp_path, name, stays):
    command = [sys.executable, "-c", "print(flush=True); import sys; sys.stdin.read()", name]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        (tmp_path / "pid").write_text(str(other.pid))
        remove_stale_pid_file(str(tmp_path / "pid"))
    assert (tmp_path / "pid").exists() is stays
    remove_stale_pid_file(str(tmp_path / "pid"))
    assert not (tmp_path / "pid").exists(), "the process has ended"


def test_a_pid_file_with_the_own_number_is_removed(tmp_path):
    (tmp_path / "pid").write_text(str(os.getpid()))
    remove_stale_pid_file(str(tmp_path / "pid"))
    assert not (tmp_path / "pid").exists()
