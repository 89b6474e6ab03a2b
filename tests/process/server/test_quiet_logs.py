"""A warning in a real server's log means that something is wrong."""

import re

import pytest

from tests.support.deployed import deploy, stop
from tests.support.processes import wait_until

pytestmark = pytest.mark.process

SETTINGS = "state_machine=bank:Bank", "min_election_timeout=1000", "max_election_timeout=2000"


def warnings(*servers):
    return [line for each in servers for line in re.findall(r".*#(?:warn|error|critical)\].*", each.output)]


def wait_until_healthy(servers):
    for server in servers:
        wait_until(lambda: "Healthy" in server.output.rpartition("Monitor#")[2], "a healthy verdict")  # noqa: B023


@pytest.mark.full
def test_a_start_a_restart_and_a_stop_give_no_warning_but_a_crash_does(tmp_path, stack):
    servers = first, *others = deploy(tmp_path, stack, settings=SETTINGS)
    wait_until_healthy(servers)
    stop(first)
    for server in others:
        server.wait_for("1 of 3 voters is down")
    assert warnings(*servers) == []
    first.start()
    wait_until_healthy(servers)
    stop(*servers)
    assert warnings(*servers) == []

    for server in servers:
        server.start()
    wait_until_healthy(servers)
    assert warnings(*servers) == []
    first.kill()
    for server in others:
        wait_until(lambda: "1 of 3 voters is down" in "".join(warnings(server)), "a warning")  # noqa: B023
