"""Real servers: a command that takes seconds on each of them costs no election."""

from __future__ import annotations

import contextlib
import json

import pytest

from tests.support.deployed import deploy
from tests.support.processes import wait_until

pytestmark = pytest.mark.process

NIGHTLY = """
import ctypes, txraft

class Bank(txraft.Machine):
    runs: int = 0

    @txraft.command
    def run(self, seconds: int) -> int:
        ctypes.PyDLL(None).sleep(seconds)  # It keeps the GIL, like a dict that doubles.
        self.runs += 1
        return self.runs
"""
# On a busy host, shorter timeouts would cause elections of their own.
SETTINGS = ("state_machine=bank:Bank", "heartbeat_rate=200", "min_election_timeout=700", "max_election_timeout=1200")


def statuses(servers):
    return [json.loads(server.get("/v1/status")[1]) for server in servers]


@pytest.mark.full
def test_a_slow_command_leaves_the_leader_in_place_wherever_it_is_sent(tmp_path):
    with contextlib.ExitStack() as stack:
        servers = deploy(tmp_path, stack, source=NIGHTLY, settings=SETTINGS)
        before = [(status["role"], status["term"]) for status in statuses(servers)]
        leader = servers[[role for role, _ in before].index("leader")]
        follower = next(server for server in servers if server is not leader)
        for runs, server in enumerate((leader, follower), 1):
            assert server.raftctl("call", "run", "3").stdout.strip() == str(runs)
            wait_until(lambda: len({status["applied_index"] for status in statuses(servers)}) == 1, "all have run it")
        assert [(status["role"], status["term"]) for status in statuses(servers)] == before
