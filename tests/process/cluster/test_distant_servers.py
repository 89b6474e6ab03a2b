"""Real servers on thin, long and lossy lines: no election, no failed call, no false alarm."""

from __future__ import annotations

import functools
import random

import pytest

from tests.support.hosts import Hosts, why_not_possible
from tests.support.processes import wait_until
from tests.support.sleepers import Sleepers, repeating

pytestmark = [pytest.mark.process, pytest.mark.full]

LINES = {
    "thin": {"round_trip_ms": 30, "mbit": 10},
    "lossy": {"round_trip_ms": 70, "mbit": 100, "loss": 0.002},
    "long": {"round_trip_ms": 320},
}


def text_of(size, seed=0):
    return random.Random(seed).randbytes(size // 2).hex()


def start(directory, stack, line, congestion, tls, *settings):
    """Start a cluster. The test's clients and commands have a host of their own."""
    if reason := why_not_possible(congestion):
        pytest.skip(reason)
    hosts = stack.enter_context(Hosts(5, congestion=congestion, **LINES[line]))
    stack.enter_context(hosts.inside(5))
    cluster = Sleepers(directory, stack, *settings, tls=tls, hosts=hosts)

    def has_measured(server):
        # The first ping may have waited for a server that was starting.
        times_ms = [1000 * (member["round_trip_s"] or 0) for member in server.admin("status")["members"]]
        return sum(0 < each < 2 * LINES[line]["round_trip_ms"] for each in times_ms) == 2

    wait_until(lambda: all(map(has_measured, cluster.servers)), "all know their round trips")
    return cluster


def assert_healthy(cluster, line):
    leader, follower, _ = cluster.by_role()
    assert (health := follower.raftctl("health")).startswith("Healthy"), health
    assert "rtt ms" in follower.raftctl("members")
    for member in leader.admin("status")["members"]:
        if member["server_id"] != leader.server_id:
            assert 0.9 < 1000 * member["round_trip_s"] / LINES[line]["round_trip_ms"] < 3


def test_a_message_that_takes_longer_than_the_election_timeout_disturbs_nothing(tmp_path, stack):
    # On a busy host, the default timeouts would cause elections of their own. Each command fills the line for 1.6 s.
    cluster = start(tmp_path, stack, "thin", "cubic", True, "min_election_timeout=800", "max_election_timeout=1000")
    terms, text = cluster.terms(), text_of(1_000_000)
    with repeating(*(functools.partial(cluster.client().put, key, text) for key in range(2))) as go_on:
        go_on(2)
        assert_healthy(cluster, "thin")
    assert cluster.terms() == terms


@pytest.mark.parametrize(
    ("line", "congestion", "tls", "through"),
    [
        ("thin", "cubic", True, "client"),
        ("thin", "cubic", False, "follower"),
        ("thin", "bbr", True, "client"),
        ("lossy", "cubic", True, "client"),
        ("long", "cubic", True, "follower"),
    ],
)
def test_four_clients_with_large_commands_need_no_tuning(tmp_path, stack, line, congestion, tls, through):
    cluster = start(tmp_path, stack, line, congestion, tls)
    (_, follower, _), terms = cluster.by_role(), cluster.terms()
    puts = [cluster.client().put if through == "client" else functools.partial(follower.call, "put") for _ in range(4)]
    with repeating(*(functools.partial(put, key=0, text=text_of(400_000)) for put in puts)) as go_on:
        go_on(6)
        assert_healthy(cluster, line)
    assert cluster.terms() == terms


@pytest.mark.parametrize(
    ("line", "congestion", "tls"), [("thin", "cubic", True), ("thin", "bbr", False), ("long", "cubic", True)]
)
def test_a_snapshot_for_a_new_member_and_a_backup_disturb_nothing(tmp_path, stack, line, congestion, tls):
    cluster = start(tmp_path, stack, line, congestion, tls, "log_keep_entries=0")
    (leader, *_), terms, client = cluster.by_role(), cluster.terms(), cluster.client()
    cluster.spare.start()
    for key in range(3):
        client.put(key, text_of(900_000, seed=key))
    leader.raftctl("snapshot")
    wait_until(lambda: cluster.spare.admin("status"), "the new server runs")
    with repeating(lambda: client.run(0)):
        leader.raftctl("add", cluster.spare.server_id)
        leader.raftctl("backup", "backup")
    assert [*cluster.spare.directory.glob("raft-data/snapshots/*.snapshot")]
    assert cluster.spare.call("count") == client.count()
    assert cluster.terms() == terms
    assert_healthy(cluster, line)


@pytest.mark.parametrize("tls", [False, True])
def test_servers_on_three_continents_are_healthy_and_replace_their_leader(tmp_path, stack, tls):
    cluster = start(tmp_path, stack, "long", None, tls)
    terms, client = cluster.terms(), cluster.client()
    assert client.run(0) == 1
    assert_healthy(cluster, "long")
    assert cluster.terms() == terms
    cluster.by_role()[0].kill()
    assert client.run(0) == 2


@pytest.mark.parametrize("round_trip_ms", [320, 600])
def test_a_near_cluster_adds_its_first_distant_voter(tmp_path, stack, round_trip_ms):
    if reason := why_not_possible():
        pytest.skip(reason)
    hosts = stack.enter_context(Hosts(2, round_trip_ms))
    stack.enter_context(hosts.inside(1))
    cluster = Sleepers(tmp_path, stack, tls=True, hosts=hosts, places=(1, 1, 1, 2))
    cluster.spare.start()
    wait_until(lambda: cluster.spare.admin("status"), "the new server runs")
    assert cluster.client().run(0) == 1
    cluster.by_role()[0].raftctl("add", cluster.spare.server_id)
    assert cluster.spare.call("count") == 1
