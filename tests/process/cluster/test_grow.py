"""
Real servers and operator commands: add, remove and replace servers, and transfer the leadership, while a client writes.
"""

from __future__ import annotations

import contextlib
import json
import pathlib
import re
import shlex
import signal
from collections.abc import Iterator

import pytest

from tests.support.growing import Cluster, ids, server_id, succeeded
from tests.support.processes import RAFTCTL, free_ports, run, started, wait_until
from tests.support.real_servers import Server, Writer, assert_all_is_there

pytestmark = [pytest.mark.process, pytest.mark.full]

# On a busy machine, a follower can stall for longer than the default timeouts. Such elections would spoil the count.


@pytest.fixture
def cluster(tmp_path: pathlib.Path) -> Iterator[Cluster]:
    with contextlib.ExitStack() as stack:
        yield Cluster(tmp_path, stack)


def test_every_change_keeps_all_writes_of_a_client(cluster: Cluster) -> None:
    """M07, M13, M20. Each step says how many elections it may cost, which is counted in terms."""
    a, b, c = cluster.start(is_first=True), cluster.start(), cluster.start()
    wait_until(lambda: a.is_leader, "the first server leads")
    writer = Writer(cluster.servers)
    writer.has_gone_on()
    term = cluster.status(a)["term"]

    def all_went_well(elections: int, at: Server, *voters: Server) -> None:
        nonlocal term
        assert cluster.voters(at) == ids(*voters)
        writer.has_gone_on()
        now = cluster.status(at)["term"]
        assert now <= term + elections, (now, term)
        term = now

    # These are the steps in raftcore's README. A starts alone and adds B and C.
    said = succeeded(cluster.reconfigure("-a", f"{server_id(b)},{server_id(c)}", at=a))
    assert said.count("succeed") == 2
    all_went_well(0, a, a, b, c)
    # Any server can be asked.
    succeeded(cluster.reconfigure(f"--del_servers={server_id(b)}", at=c))
    all_went_well(0, a, a, c)
    wait_until(lambda: cluster.status(b)["role"] == "removed", "the removed server knows it")
    succeeded(cluster.raftctl("add", server_id(b), at=a))
    all_went_well(0, a, a, b, c)
    # Transfer the leadership, without an election timeout.
    succeeded(cluster.reconfigure("-t", server_id(b), at=a))
    assert re.search(r"(?m)^role +leader$", succeeded(cluster.raftctl("status", at=b)))
    all_went_well(1, b, a, b, c)
    # Replace a dead server by an empty one.
    c.kill()
    writer.has_gone_on()
    d = cluster.start()
    succeeded(cluster.raftctl("replace", server_id(c), server_id(d), at=a))
    all_went_well(0, b, a, b, d)
    # The leader removes itself.
    assert "Done." in succeeded(cluster.raftctl("remove", server_id(b), at=b))
    wait_until(lambda: a.is_leader or d.is_leader, "another leads")
    all_went_well(1, a, a, d)
    shown = succeeded(cluster.reconfigure("--show_servers", at=d))
    assert shown == f"server address list: {','.join(ids(a, d))}\n"
    assert_all_is_there([a, d], writer.stop())


def test_a_dry_run_names_unreachable_servers_and_changes_nothing(cluster: Cluster) -> None:
    a, b = cluster.start(is_first=True), cluster.start()
    wait_until(lambda: a.is_leader, "the first server leads")
    before = cluster.status(a)["last_index"]
    planned = cluster.raftctl("add", "--plan", server_id(b), at=a)
    assert f"{server_id(b)}: can be reached from the leader." in succeeded(planned)
    [nobody] = free_ports(1)
    planned = cluster.raftctl("add", "--plan", f"127.0.0.1:{nobody}", "--json", at=a)
    assert planned.returncode == 1
    assert json.loads(planned.stdout)["servers"][0]["is_reachable"] is False
    assert cluster.raftctl("remove", "--plan", server_id(a), at=a).returncode == 1
    assert cluster.raftctl("transfer", "--plan", server_id(b), at=a).returncode == 1
    assert (cluster.voters(a), cluster.status(a)["last_index"]) == (ids(a), before)


def test_a_failed_change_is_exit_status_1_and_changes_nothing(cluster: Cluster, tmp_path: pathlib.Path) -> None:
    a = cluster.start(is_first=True, timings=())
    wait_until(lambda: a.is_leader, "the first server leads")
    refused = cluster.raftctl("remove", server_id(a), at=a)
    assert (refused.returncode, refused.stderr) == (1, "No voter would be left. Nothing was done.\n")
    # The leader gives up after ten election timeouts without an answer.
    given_up = cluster.reconfigure("-a", f"127.0.0.1:{free_ports(1)[0]}", at=a)
    assert given_up.returncode == 1
    assert "could not catch up" in given_up.stderr
    assert "nobody answers there" in given_up.stderr
    assert cluster.voters(a) == ids(a)
    assert "Healthy: nothing is pending." in succeeded(cluster.raftctl("why", at=a))
    piped = f"{shlex.join(RAFTCTL)} status --server {cluster.admin(a)} | true"
    assert run(["/bin/sh", "-c", piped], tmp_path).stderr == "", "a closed pipe is not an error"


def test_an_interrupted_change_may_still_happen(cluster: Cluster, tmp_path: pathlib.Path) -> None:
    a = cluster.start(is_first=True)
    wait_until(lambda: a.is_leader, "the first server leads")
    command = [*RAFTCTL, "add", f"127.0.0.1:{free_ports(1)[0]}", "--server", cluster.admin(a)]
    output = tmp_path / "output"
    with started(command, tmp_path) as raftctl:
        wait_until(lambda: "nobody answers there" in output.read_text(), "it waits")
        raftctl.send_signal(signal.SIGINT)
        assert raftctl.wait(30) == 1
    assert output.read_text().splitlines()[1:] == [
        "Interrupted. If you asked for a change, it may still happen: see `raftctl members`."
    ]


def test_the_first_server_of_a_grown_cluster_says_which_list_to_write(cluster: Cluster) -> None:
    first, second = cluster.start(is_first=True), cluster.start()
    wait_until(lambda: first.is_leader, "the first server leads")
    assert "servers=" not in succeeded(cluster.raftctl("why", at=first))
    succeeded(cluster.raftctl("add", "--learner", server_id(second), at=first))
    line = f"servers={','.join(ids(first, second))}"
    healthy, note = succeeded(cluster.raftctl("why", at=first)).splitlines()
    assert healthy.startswith("Healthy") and f"Set {line} " in note
    assert "servers=" not in succeeded(cluster.raftctl("why", at=second))

    first.kill()
    first.start(cluster.stack)
    wait_until(lambda: f"Set {line} " in (first.directory / "output").read_text(), "a warning at the start")
    first.kill()
    config = first.directory / "raft.conf"
    config.write_text(re.sub("servers=.*", line, config.read_text()))
    first.start(cluster.stack)
    wait_until(lambda: first.is_leader, "the first server leads")
    assert "servers=" not in succeeded(cluster.raftctl("why", at=first))
