"""Real servers get changed code. Each row of the table in docs/deploy.md is here."""

from __future__ import annotations

import pytest

from tests.support.deployed import (
    GUARDED,
    LIMITED,
    OLD,
    VERSION_2,
    Load,
    balance,
    client_of,
    deploy,
    deposit_5020,
    stop,
)
from tests.support.processes import DEADLINE_S, ROOT, ask, converse, terminate, wait_until
from tests.support.real_servers import three_servers
from txraft.errors import TxraftError

pytestmark = pytest.mark.process

ADVICE = "Start the old code once, and stop it"


def wait_until_all_have(servers, expected):
    """Each server must have this balance in its own state, since all of them serve and their states are equal."""
    for server in servers:
        server.wait_until_ready()
    wait_until(lambda: servers[0].raftctl("check").returncode == 0, "the replicas are equal")
    assert [balance(server) for server in servers] == [expected] * len(servers)
    wait_until(lambda: servers[0].raftctl("health").stdout.startswith("Healthy"), "the cluster is healthy")


def assert_limit_holds(servers):
    def is_refused():
        try:
            bank.deposit("bob", 5000)
        except ValueError:
            return True

    with client_of(*servers) as bank:
        wait_until(is_refused, "the new code is active")


def test_a_single_server_keeps_its_past_after_a_clean_stop_and_after_a_crash(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1)
    deposit_5020(server)
    server.kill()
    server.start(VERSION_2)
    assert server.process.wait(DEADLINE_S) == 1
    assert ADVICE in server.output and "(in bank)" in server.output and "--skip-failing" not in server.output

    server.start(OLD)
    assert balance(server) == 5020
    stop(server)
    assert "--skip-failing" not in server.output
    server.start(VERSION_2)
    assert balance(server) == 5020
    assert_limit_holds([server])

    # The new code is the active one now.
    server.kill()
    server.start()
    assert balance(server) == 5020


@pytest.mark.long
def test_the_override_accepts_one_code_only(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1)
    deposit_5020(server)
    server.kill()
    server.start(LIMITED)
    override = server.wait_for(ADVICE)
    server.process.wait(DEADLINE_S)
    server.start(VERSION_2, "--set", override)
    assert server.process.wait(DEADLINE_S) == 1
    server.start(LIMITED, "--set", override)
    assert balance(server) == 20


@pytest.mark.long
def test_a_clean_stop_of_all_servers_under_load_needs_no_replay(tmp_path, stack):
    servers = deploy(tmp_path, stack)
    deposit_5020(*servers)
    load = Load(stack, servers, threads=8)
    load.goes_on()
    stop(*servers)
    for server in servers:
        server.start(VERSION_2)
    load.end()
    wait_until_all_have(servers, 5020)
    assert_limit_holds(servers)


@pytest.mark.long
def test_after_a_crash_of_all_servers_the_old_code_on_one_of_them_is_enough(tmp_path, stack):
    first, *_ = servers = deploy(tmp_path, stack)
    deposit_5020(*servers)
    for server in servers:
        server.kill()
    for server in servers:
        server.start(LIMITED)
    for server in servers:
        server.wait_for(ADVICE)
    assert ADVICE in first.raftctl("health").stdout
    assert {server.get("/readyz")[0] for server in servers} == {503}
    with client_of(*servers, timeout=3) as bank, pytest.raises(TxraftError, match="the code has changed"):
        bank.balance("ann")

    stop(first)
    first.start(OLD)
    assert balance(first) == 5020
    stop(first)
    first.start(LIMITED)
    wait_until_all_have(servers, 5020)


@pytest.mark.long
@pytest.mark.parametrize("source", [LIMITED, GUARDED], ids=["no call meets the change", "a guard covers it"])
def test_a_rolling_upgrade_under_load_completes(tmp_path, stack, source):
    servers = deploy(tmp_path, stack)
    deposit_5020(*servers)
    load = Load(stack, servers)
    for server in servers:
        if source is GUARDED:
            with client_of(*servers) as bank:
                bank.deposit("eve", 5000)
        stop(server)
        # Clients are served while the last server with the old code is down.
        load.goes_on()
        server.start(source)
        server.wait_until_ready()
        wait_until(lambda: server.raftctl("health").stdout.startswith("Healthy"), "healthy")  # noqa: B023
        load.goes_on()
    load.end()
    wait_until_all_have(servers, 5020)
    assert_limit_holds(servers)
    assert balance(*servers, account="eve") == (15_000 if source is GUARDED else 0)
    assert not any("rebuilt" in server.output for server in servers)


@pytest.mark.long
def test_a_minority_with_the_active_code_is_right_when_a_call_meets_the_change(tmp_path, stack):
    old, back, ahead = servers = deploy(tmp_path, stack)
    for server in (back, ahead):
        stop(server)
        server.start(VERSION_2)
        server.wait_until_ready()
    deposit_5020(ahead)
    for server in (back, ahead):
        server.wait_for("gives another state than the active code, in balances")
    assert [server.get("/readyz")[0] for server in servers] == [200, 503, 503]
    assert [balance(server) for server in servers] == [5020] * 3
    health = old.raftctl("health").stdout
    assert all(way in health for way in ("start the old code", "`self.version`", "migration", "raftctl rebuild"))
    assert old.raftctl("check").returncode == 3

    stop(back)
    back.start(OLD)
    assert old.raftctl("rebuild", ahead.server_id).returncode in (0, 3)
    wait_until_all_have(servers, 5020)


PLUGIN = """
from zope.interface import implementer
from txraft.interfaces import IStateMachine
from txraft_counter.machine import Counter, CounterPlugin

@implementer(IStateMachine)
class Capped(Counter):
    def add(self, amount):
        return super().add(min(amount, %d))

class Plugin(CounterPlugin):
    def build(self, options):
        return Capped()

plugin = Plugin()
"""


@pytest.mark.long
def test_a_plugin_without_digests_keeps_its_past_at_clean_stops(tmp_path, stack):
    servers = three_servers(tmp_path, "state_machine=capped:plugin", port_key="counter_port")

    def start(server, limit):
        (server.directory / "capped.py").write_text(PLUGIN % limit)
        server.paths = (ROOT / "examples" / "counter",)
        server.start(stack)

    def assert_each_has(total):
        for server in servers:
            wait_until(lambda: ask(server.client_port, "?").isdigit(), "an answer")  # noqa: B023
            assert ask(server.client_port, "?") == total

    for server in servers:
        start(server, 100_000)
    assert_each_has("0")
    assert converse(servers[0].client_port, ["20", "5000"]) == ["20", "5020"]
    for server in servers:
        server.process.terminate()
    for server in servers:
        server.process.wait(DEADLINE_S)
    for server in servers:
        start(server, 1000)
    assert_each_has("5020")
    assert ask(servers[0].client_port, "5000") == "6020"
    for server in servers:
        terminate(server.process)
        start(server, 10)
        assert_each_has("6020")
