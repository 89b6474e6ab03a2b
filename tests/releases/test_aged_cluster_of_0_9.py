"""A cluster of 0.9 with a full log is upgraded by a stop of all servers, crashes, and can still undo each mistake."""

import asyncio
import json
import re
import runpy
import subprocess
import time

import pytest

import txraft
from tests.support.deployed import OLD, Deployed, Load, balance, client_of, stop
from tests.support.processes import DEADLINE_S, RAFTCTL, environment, free_ports, started, wait_until
from tests.support.releases import check_out, server_command
from txraft.client import AsyncClient

BULK = "b" * 4000
"""A deposit to this account takes 4 ms and 4 kB. So the replay of a full log takes a minute, but little CPU time."""
SOURCE = "import threading\n" + OLD.replace(
    "        if amount < 0:", "        threading.Event().wait(len(account) / 1e6)\n        if amount < 0:"
)
FULL_BYTES = 60 << 20
"""Just below the default of `snapshot_log_bytes`."""
REPLAY_DEADLINE_S = 600


def start_old_cluster(directory, stack, release):
    ports = free_ports(9)
    servers = [Deployed(directory / f"n{at + 1}", stack, *ports[at::3]) for at in range(3)]
    for server in servers:
        lines = [f"servers={','.join(each.server_id for each in servers)}", f"rpc_port={server.rpc_port}"]
        lines += [f"client_port={server.client_port}", f"http_server_port={server.http_port}"]
        server.directory.mkdir()
        (server.directory / "raft.conf").write_text("\n".join([*lines, "state_machine=bank:Bank", ""]))
        (server.directory / "bank.py").write_text(SOURCE)
        server.process = stack.enter_context(started(server_command(release), server.directory))
    wait_until_healthy(servers)
    return servers


def status_of(server):
    return json.loads(server.get("/v1/status")[1])


def wait_until_healthy(servers):
    def is_healthy(server):
        assert server.process.poll() is None, server.output
        return '"Healthy' in server.get("/v1/health")[1]

    wait_until(lambda: all(map(is_healthy, servers)), "all servers are healthy", REPLAY_DEADLINE_S)


async def work(bank, servers, count):
    """Make this many slow deposits, and return the balance."""
    addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in servers)
    async with AsyncClient(bank, addresses, timeout=DEADLINE_S) as client:
        for _ in range(count // 10):
            totals = await asyncio.gather(*(client.call(bank.deposit, BULK, 1) for _ in range(10)))
    return max(totals)


def make_mistake(servers, account):
    with client_of(*servers) as client:
        assert client.deposit(account, 5000) == 5000


def balances_before_mistake(bank, server, account):
    """Follow docs/undo.md."""

    def raftctl(*arguments):
        command = [*RAFTCTL, *arguments, "--server", f"127.0.0.1:{server.http_port}"]
        options = {"cwd": server.directory, "env": environment(), "timeout": REPLAY_DEADLINE_S}
        done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
        assert done.returncode == 0, done.stderr
        return done.stdout

    [line] = raftctl("log", "--since", "1h", "--grep", account).splitlines()
    said = raftctl("backup", account, "--before", line.split()[0])
    assert "verified" in said.lower() and "not verified" not in said.lower(), said
    return txraft.load_backup(bank, server.directory / account).balances


@pytest.mark.full
def test_nothing_is_lost_and_the_replay_gets_short(tmp_path, tmp_path_factory, stack):
    servers = start_old_cluster(tmp_path, stack, check_out("0.9", tmp_path_factory.mktemp("old")))
    stack.callback(lambda: print(*(server.output for server in servers), sep="\n"))
    bank = runpy.run_path(str(servers[0].directory / "bank.py"))["Bank"]
    while status_of(servers[0])["snapshots"]["log_bytes"] < FULL_BYTES:
        old_total = asyncio.run(work(bank, servers, 250))
    make_mistake(servers, "early")
    assert [status_of(server)["snapshots"]["index"] for server in servers] == [0, 0, 0]
    assert [member["version"] for member in status_of(servers[0])["members"]] == ["0.9.0"] * 3

    # A clean stop takes a snapshot. So one server is killed, and the new release must replay its full log.
    servers.sort(key=lambda server: status_of(server)["role"] == "leader")
    servers[0].kill()
    stop(*servers[1:])
    for server in servers:
        server.start()
    wait_until_healthy(servers)
    load = Load(stack, servers, threads=1)
    assert servers[0].raftctl("members").stdout.count(f" {txraft.__version__}") == 3

    new_total = asyncio.run(work(bank, servers, 2500))
    make_mistake(servers, "recent")
    asyncio.run(work(bank, servers, 2500))
    worked_index = status_of(servers[0])["applied_index"]
    last_total = asyncio.run(work(bank, servers, 5000))

    for server in servers:
        server.kill()
    crashed = time.monotonic()
    for server in servers:
        server.start()
    assert balance(*servers, account=BULK) == last_total == old_total + 10_000
    print(f"The first answer came {time.monotonic() - crashed:.1f} s after the crash.")
    load.end()
    wait_until_healthy(servers)
    loaded = [int(re.search(r"snapshot at (\d+), log to", server.output)[1]) for server in servers]
    assert min(loaded) > worked_index, "at most the last half of the work was replayed"
    checked = servers[0].raftctl("check")
    assert checked.returncode == 0, checked

    assert balances_before_mistake(bank, servers[0], "early") == {BULK: old_total}
    recent = balances_before_mistake(bank, servers[2], "recent")
    assert recent.pop("load0") in load.totals["load0"]
    assert recent == {BULK: new_total, "early": 5000}
