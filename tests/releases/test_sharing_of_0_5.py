"""Followers of release 0.5 commit among themselves while their leader is silent. Reads must never go back."""

from __future__ import annotations

import functools
import time

import pytest

from tests.support.processes import ROOT, wait_until
from tests.support.releases import check_out
from tests.support.sleepers import Sleepers, leader_of, repeating

pytestmark = [pytest.mark.process, pytest.mark.soak]


def let_lead(cluster, server):
    def leads():
        leader = leader_of(cluster.servers)
        return leader is server or leader.admin("transfer", server=server.server_id)

    wait_until(leads, "the server leads")


@pytest.mark.parametrize("leader_is", ["new", "old"])
def test_reads_never_go_back_during_slow_commands_and_an_upgrade(tmp_path, tmp_path_factory, stack, leader_is):
    old = check_out("0.5", tmp_path_factory.mktemp("release"))
    releases = (ROOT, old, old) if leader_is == "new" else (old, old, ROOT)
    cluster = Sleepers(tmp_path, stack, "min_election_timeout=700", "max_election_timeout=1200", releases=releases)
    (leader, upgraded, _), client = cluster.servers, cluster.client()
    assert sum(member["version"].startswith("0.5.") for member in leader.admin("status")["members"]) == 2
    written, seen, readers = [], [0], set()

    def write(seconds):
        written.append(runs := client.run(seconds))
        seen.append(runs)

    def read(server):
        before, (status, answer) = max(seen), server.attempt("count")
        if status == 200:
            assert int(answer) >= before
            seen.append(int(answer))
            readers.add(server)
        time.sleep(0.01)

    def run_slow_commands():
        let_lead(cluster, leader)
        for seconds in (0.3, 0.3, 1.5):
            write(seconds)
        for server in cluster.servers:
            server.wait_until_serving()

    with repeating(lambda: write(0.01), *(functools.partial(read, server) for server in cluster.servers)):
        run_slow_commands()
        upgraded.kill()
        upgraded.start()
        upgraded.wait_until_serving()
        run_slow_commands()
    assert readers == {*cluster.servers}
    assert sorted(written) == [*range(1, client.count() + 1)]
