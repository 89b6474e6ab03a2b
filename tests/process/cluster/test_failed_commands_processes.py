"""A wallet on three real servers keeps its total through a bug at any line, and across `kill -9`."""

import contextlib
import operator
import os
import pathlib
import re
import time

import pytest

from tests.support import wallet
from tests.support.deployed import deploy, stop
from tests.support.processes import DEADLINE_S, wait_until
from tests.support.wallet import LINES, Wallet
from txraft.client import connect

pytestmark = pytest.mark.full

SOURCE = pathlib.Path(wallet.__file__).read_text()
SETTINGS = "state_machine=bank:Wallet", "min_election_timeout=1000", "max_election_timeout=2000"
SNAPSHOTS = "snapshot_log_bytes=4KiB", "log_keep_entries=10"


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def client(*servers):
    return connect(Wallet, ",".join(f"127.0.0.1:{server.client_port}" for server in servers), timeout=DEADLINE_S)


def fail_in_each_way(remote):
    before = [*remote.books().items()], remote.history()
    with pytest.raises(KeyError, match="nobody"):
        remote.transfer("ann", "nobody", 5)
    with pytest.raises(ValueError, match="insufficient funds"):
        remote.pay("ann", "cleo", 500)
    for method, count in LINES.items():
        for line in range(1, count + 1):
            with pytest.raises(ZeroDivisionError):
                getattr(remote, method)("ann", "bob", 5, line)
    assert ([*remote.books().items()], remote.history()) == before


@pytest.mark.parametrize("snapshots", [(), SNAPSHOTS], ids=["replay", "snapshots"])
def test_the_total_survives_a_bug_at_any_line_and_kills(tmp_path, stack, snapshots):
    servers = deploy(tmp_path, stack, source=SOURCE, settings=[*SETTINGS, *snapshots])
    remote, expected = stack.enter_context(client(*servers)), {"ann": 50, "bob": 0}
    for account, amount in expected.items():
        remote.deposit(account, amount)
    # Each server is killed once, and so the leader is, too.
    for killed in [*([server] for server in servers), servers]:
        fail_in_each_way(remote)
        for method in LINES:
            getattr(remote, method)("ann", "bob", 1)
            expected = {"ann": expected["ann"] - 1, "bob": expected["bob"] + 1}
        for server in killed:
            server.kill()
        if killed is not servers:
            fail_in_each_way(remote)
        for server in killed:
            server.start()
        for server in servers:
            server.wait_until_ready()
    fail_in_each_way(remote)
    for server in servers:
        with client(server) as local:
            assert (local.books(), len(local.history())) == (expected, 2 + 4 * 4)
    assert sum(expected.values()) == 50
    wait_until(lambda: "equal at entry" in servers[0].raftctl("check").stdout, "a comparison finds no difference")
    assert not any("differ" in server.output for server in servers)


def test_a_wake_that_keeps_failing_is_reported_once_and_does_not_spin(tmp_path, stack):
    [server] = deploy(tmp_path, stack, count=1, source=SOURCE, settings=SETTINGS)
    remote = stack.enter_context(client(server))
    remote.refund_later("nobody", 5)
    wait_until(lambda: "keep_changes()" in server.health(), "the health has the advice")

    def usage():
        times = pathlib.Path(f"/proc/{server.process.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        [index] = re.findall(r"^txraft_applied_index (\d+)", server.get("/metrics")[1], re.MULTILINE)
        return time.monotonic(), sum(map(int, times)) / os.sysconf("SC_CLK_TCK"), int(index)

    before = usage()
    time.sleep(3)
    seconds, cpu_s, entries = map(operator.sub, usage(), before)
    assert cpu_s < seconds / 4 and 1 <= entries < 3 * seconds
    assert server.output.count("Traceback") == 1
    remote.deposit("nobody", 0)
    wait_until(lambda: remote.books() == {"nobody": 5} and "Healthy" in server.health(), "the timer works again")


@pytest.mark.parametrize("fix", ["keep_changes()\n            {}", "with suppress(KeyError):\n                {}"])
def test_a_deployment_that_follows_the_advice_gets_past_the_failing_item(tmp_path, stack, fix):
    servers = deploy(tmp_path, stack, source=SOURCE, settings=SETTINGS)
    remote = stack.enter_context(client(*servers))
    remote.deposit("ann", 0)
    remote.refund_later("nobody", 5)
    remote.refund_later("ann", 7)
    wait_until(lambda: "keep_changes()" in servers[0].health(), "the health has the advice")
    assert remote.books() == {"ann": 0}
    credit = "self.balances[account] += amount"
    source = SOURCE.replace(credit, fix.format(credit))
    source = source.replace("from txraft import", "from contextlib import suppress\nfrom txraft import keep_changes,")
    for server in servers:
        stop(server)
        server.start(source)
        server.wait_until_ready()
    wait_until(lambda: remote.books() == {"ann": 7}, "the next refund is paid")
