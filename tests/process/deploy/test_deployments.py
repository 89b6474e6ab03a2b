"""Real servers get changed code. tests/deploy/test_replays.py has more cases in the simulator."""

from __future__ import annotations

import json
import re
import shutil
import signal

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

ADVICE = "Start the old code once, with its old files and environment, and stop it"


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


def restart(server, source, *arguments):
    stop(server)
    server.start(source, *arguments)
    server.wait_until_ready()


@pytest.mark.full
def test_a_single_server_takes_an_edit_after_a_crash_with_each_acknowledged_write(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1)
    deposit_5020(server)
    server.kill()
    server.start(VERSION_2)
    assert balance(server) == 5020
    assert_limit_holds([server])

    # The new code is the active one now.
    server.kill()
    server.start()
    assert balance(server) == 5020


@pytest.mark.full
def test_without_a_copy_a_single_server_refuses_and_the_override_accepts_one_code_only(tmp_path, stack):
    [server] = deploy(tmp_path, stack, 1)
    deposit_5020(server)
    server.kill()
    server.lose_kept_source()
    server.start(LIMITED)
    override = server.wait_for(ADVICE)
    assert server.process.wait(DEADLINE_S) == 1
    assert (
        "(in bank)" in server.output
        and "has no source archive" in server.output
        and "--skip-failing" not in server.output
    )
    server.start(VERSION_2, "--set", override)
    assert server.process.wait(DEADLINE_S) == 1
    server.start(LIMITED, "--set", override)
    assert balance(server) == 20


def after_a_fatal_command(tmp_path, stack, fault):
    """Return three servers that have acknowledged 5020, and have then got a command that runs this line."""
    source = OLD.replace("if amount < 0:", f"if amount == 1313:\n            {fault}\n        if amount < 0:")
    servers = deploy(tmp_path, stack, source=f"import os\n{source}")
    deposit_5020(*servers)
    with client_of(*servers, timeout=2) as bank, pytest.raises(TxraftError):
        bank.deposit("ann", 1313)
    return servers


@pytest.mark.full
@pytest.mark.parametrize("fault", ["os._exit(9)", "while True: pass"])
def test_the_correction_of_a_fatal_command_needs_the_operator_and_changes_no_earlier_result(tmp_path, stack, fault):
    servers = after_a_fatal_command(tmp_path, stack, fault)
    for server in servers:
        server.kill()
    for server in servers:
        server.start(LIMITED)
    override = servers[0].wait_for("all earlier results stay")
    assert re.search(r'fails at entry (\d+), deposit\("ann", 1313\).* applies entry \1 and', servers[0].output)
    stop(servers[0])
    servers[0].start(None, "--set", override)
    wait_until_all_have(servers, 5020)


@pytest.mark.full
def test_the_correction_needs_no_operator_if_each_server_has_noted_that_it_stopped_before_the_entry(tmp_path, stack):
    servers = after_a_fatal_command(tmp_path, stack, "raise MemoryError")
    assert [server.process.wait(DEADLINE_S) for server in servers] == [1, 1, 1]
    for server in servers:
        server.start(LIMITED)
    wait_until_all_have(servers, 5020)


@pytest.mark.full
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


@pytest.mark.full
@pytest.mark.parametrize("killed", [1, 3])
def test_the_cluster_serves_again_when_the_last_old_server_is_killed_and_returns_with_the_new_file(
    tmp_path, stack, killed
):
    servers = deploy(tmp_path, stack)
    for server in servers[killed:]:
        restart(server, LIMITED)
    deposit_5020(*servers)
    for server in servers[:killed]:
        server.kill()
    if killed == 1:
        assert balance(*servers) == 5020
    for server in servers[:killed]:
        server.start(LIMITED)
    wait_until_all_have(servers, 5020)
    assert_limit_holds(servers)


@pytest.mark.full
def test_a_learner_with_the_old_code_keeps_no_voter_from_taking_over(tmp_path, stack):
    *voters, learner = deploy(tmp_path, stack, 4)
    assert voters[0].raftctl("add", "--learner", learner.server_id).returncode == 0
    for server in voters[1:]:
        restart(server, LIMITED)
    deposit_5020(*voters)
    voters[0].kill()
    voters[0].start(LIMITED)
    assert balance(learner, *voters) == 5020
    assert_limit_holds(voters)


@pytest.mark.full
def test_without_copies_the_old_code_on_one_server_is_enough_after_a_crash_of_all(tmp_path, stack):
    first, *_ = servers = deploy(tmp_path, stack)
    deposit_5020(*servers)
    for server in servers:
        server.kill()
        server.lose_kept_source()
    for server in servers:
        server.start(LIMITED)
    for server in servers:
        server.wait_for(ADVICE)
    assert first.health().startswith("Unavailable") and ADVICE in first.health()
    assert {server.get("/readyz")[0] for server in servers} == {503}
    with client_of(*servers, timeout=3) as bank, pytest.raises(TxraftError, match="the code has changed"):
        bank.balance("ann")

    stop(first)
    first.start(OLD)
    assert balance(first) == 5020
    stop(first)
    first.start(LIMITED)
    wait_until_all_have(servers, 5020)


@pytest.mark.full
@pytest.mark.parametrize("source", [LIMITED, GUARDED], ids=["no call meets the change", "a guard covers it"])
def test_a_rolling_deployment_under_load_needs_no_transfer_if_the_states_stay_equal(tmp_path, stack, source):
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


WITH_FEES = OLD.replace(
    "        return self.balances[account]\n",
    '        self.balances["fees"] = self.balances.get("fees", 0) + 1\n        return self.balances[account]\n',
)
"""Each deposit gives another state."""


@pytest.mark.gate
def test_a_change_of_a_busy_command_and_its_rollback_need_no_guard(tmp_path, stack):
    servers = deploy(tmp_path, stack)
    deposit_5020(*servers)
    load = Load(stack, servers)
    for source in (WITH_FEES, OLD):
        for server in servers:
            stop(server)
            load.goes_on()
            server.start(source)
            if server is servers[0]:
                server.wait_for("It computes a different state, in balances")
                wait_until(
                    lambda: "computes a different state" in servers[1].raftctl("members").stdout, "members say so"
                )
            server.wait_until_ready()
            wait_until(lambda: server.health().startswith("Healthy"), "healthy")  # noqa: B023
    fees = balance(*servers, account="fees")
    load.end()
    wait_until_all_have(servers, 5020)
    assert balance(*servers, account="fees") == fees > 0


LISTING = OLD.replace("(Machine):\n", "(Machine):\n    version = 2\n    large: list[int]\n").replace(
    "        return self.balances[account]\n",
    "        self.large += [amount] * (amount > 1000)\n        return self.balances[account]\n",
)


@pytest.mark.full
def test_a_write_to_an_addition_is_kept_and_the_host_that_missed_the_file_never_takes_over(tmp_path, stack):
    *others, last = servers = deploy(tmp_path, stack)
    for server in others:
        restart(server, LISTING)
    stop(last)
    deposit_5020(*others)
    last.start(OLD)
    assert last.process.wait(DEADLINE_S) == 1 and "Install version 2" in last.output
    stop(*others)
    for server in servers:
        server.start(LISTING)
    wait_until_all_have(servers, 5020)
    assert [json.loads(server.raftctl("show", "large").stdout) for server in servers] == [[5000]] * 3


@pytest.mark.full
def test_an_accepted_code_loses_nothing_when_the_old_server_pauses_later(tmp_path, stack):
    *others, last = servers = deploy(tmp_path, stack)
    deposit_5020(*servers)
    restart(others[0], LIMITED)
    fingerprint = re.search(r"changed \((\w+)\)", others[0].raftctl("members").stdout)[1]
    for server in others:
        restart(server, LIMITED, "--set", f"accept_changed_code={fingerprint}")
    with client_of(*servers) as bank:
        assert bank.deposit("ann", 7000) == 12_020
    last.process.send_signal(signal.SIGSTOP)
    assert balance(*others) == 12_020
    last.process.send_signal(signal.SIGCONT)
    restart(last, LIMITED)
    wait_until_all_have(servers, 12_020)


WITH_LIBRARY = "import rates\n" + OLD.replace("+ amount", "+ amount * rates.FACTOR")


def install_rates(server, factor):
    """Put version `factor` of a library into a directory like site-packages."""
    site = server.directory / "site-packages"
    shutil.rmtree(site, ignore_errors=True)
    (info := site / f"rates-{factor}.0.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: rates\nVersion: {factor}.0\n")
    (info / "RECORD").write_text("rates.py,,\n")
    (site / "rates.py").write_text(f"FACTOR = {factor}\n")
    server.paths = (site,)


@pytest.mark.full
def test_a_library_that_is_upgraded_host_by_host_is_a_deployment(tmp_path, stack):
    *others, last = servers = deploy(tmp_path, stack, source=WITH_LIBRARY, prepare=lambda each: install_rates(each, 1))
    for server in others:
        install_rates(server, 2)
        restart(server, WITH_LIBRARY)
    deposit_5020(*servers)
    others[0].wait_for("rates 2.0 instead of 1.0")
    wait_until(lambda: f"the cluster needs {last.server_id}" in last.health(), "health names the last old server")
    install_rates(last, 2)
    restart(last, WITH_LIBRARY)
    wait_until_all_have(servers, 5020)
    with client_of(*servers) as bank:
        assert bank.deposit("bob", 1) == 2


WITH_ENVIRONMENT = "import pathlib\n" + OLD.replace(
    "+ amount", '+ min(amount, int(pathlib.Path("limit").read_text()))  # deterministic'
)


@pytest.mark.full
@pytest.mark.parametrize("count", [1, 3])
def test_servers_whose_replay_differs_refuse_until_they_are_corrected(tmp_path, stack, count):
    def set_limit(server, limit=1000):
        (server.directory / "limit").write_text(str(limit))

    first, *_ = servers = deploy(tmp_path, stack, count, WITH_ENVIRONMENT, prepare=set_limit)
    with client_of(*servers) as bank:
        assert bank.deposit("ann", 20) == 20
        deposit_index = max(json.loads(server.get("/v1/status")[1])["applied_index"] for server in servers)

    def has_all_digests(server):
        found = json.loads(server.get("/v1/status")[1])["comparison"]
        return found["index"] > deposit_index and len(found["equal"]) == count

    wait_until(lambda: all(map(has_all_digests, servers)), "each server has its digest in its log")
    for server in servers:
        server.kill()
    for server in servers[:2]:
        set_limit(server, 13)
    # The server with the right state is up before the others have a leader.
    for server in reversed(servers):
        server.start()
        wait_until(lambda: server.get("/livez")[0] == 200, "it runs")  # noqa: B023
    if count == 1:
        assert first.process.wait(60) != 0 and "the state differs" in first.output
        set_limit(first)
        first.start()
        assert balance(first) == 20
    else:
        # Two copies of the right state would outvote the only server with the right environment.
        for server in servers[:2]:
            server.wait_for("which it could then outvote")
        assert balance(servers[2]) == 20
        for server in servers[:2]:
            stop(server)
            set_limit(server)
            server.start()
            server.wait_until_ready()
        wait_until_all_have(servers, 20)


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


@pytest.mark.full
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
