"""The manual's rollout script stops before a release with a bug becomes active."""

import json

import pytest

from tests.support.deployed import OLD, Load, client_of, deploy, stop
from tests.support.processes import wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

WITH_FEES = OLD.replace("if amount < 0:", 'if account == "ann" or amount < {"load0": 0}[account]:')
"""It refuses "ann" deliberately, and raises KeyError for the second account of `Load`."""


def restart(server, source, asked):
    stop(server)
    server.start(source)
    return asked.raftctl("health", "--wait", "10m")


def test_a_rollout_stops_at_a_bug_also_when_it_is_retried_and_can_continue_anyway(tmp_path, stack):
    first, second, third = servers = deploy(tmp_path, stack)
    stop(first)
    # After this new refusal, the bug counts only because the source archive doesn't have its line.
    with client_of(second, third) as bank:
        bank.deposit("ann", 1)
    load = Load(stack, servers)
    first.start(WITH_FEES)
    line = WITH_FEES[: WITH_FEES.index("load0")].count("\n") + 1
    for done in (second.raftctl("health", "--wait", "10m"), restart(first, WITH_FEES, first)):
        assert done.returncode == 1
        assert f"Bank.deposit raised KeyError at bank.py:{line}" in done.stdout and "load1" not in done.stdout
    assert first.get("/readyz")[0] == 503
    why = first.raftctl("why").stdout
    assert "Roll this server back" in why and "Finish the deployment" not in why
    assert 'txraft_problem{code="standby_bug"' in third.get("/metrics")[1]

    assert restart(first, OLD, third).returncode == 0

    for server in (first, second):
        restart(server, WITH_FEES, third)
        wait_until(lambda server=server: "The new code has a bug" in server.raftctl("why").stdout, "it has the bug")
    # Once the load has ended, no further command raises the exception.
    load.end()
    first.kill()
    first.start()
    problems = json.loads(third.raftctl("health", "--wait", "10m", "--json").stdout)["verdict"]["problems"]
    assert {each["code"] for each in problems} == {"standby_bug"}
    assert {name for each in problems for name in each["server_ids"]} == {first.server_id, second.server_id}
    assert restart(third, WITH_FEES, first).returncode == 0
