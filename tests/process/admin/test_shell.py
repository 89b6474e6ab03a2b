"""`raftctl call`, `show` and `log` with real processes. raftctl runs in a directory that doesn't have the class."""

import contextlib
import json
import os
import pty
import signal
import subprocess

import psutil
import pytest

from tests.support.observed import CALM, get, make_servers, start_healthy
from tests.support.processes import DEADLINE_S, RAFTCTL, environment, run, wait_until

pytestmark = [pytest.mark.process, pytest.mark.full]

BANK = """
from dataclasses import dataclass
from txraft import Machine, command, query

@dataclass
class Guest:
    name: str
    tags: list[int]

class Bank(Machine):
    balances: dict[str, int]
    guests: dict[int, Guest]

    @command
    def deposit(self, account: str, amount: int) -> int:
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @query
    def balance(self, account: str) -> int:
        return self.balances.get(account, 0)

    @command
    def fill(self, count: int) -> None:
        self.guests |= {n: Guest(f"é{n}", [n]) for n in range(len(self.guests), len(self.guests) + count)}
"""


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def banks(directory, stack, count):
    servers = make_servers(directory, "state_machine=bank:Bank", *CALM, count=count, port_key="client_port")
    for server in servers:
        (server.directory / "bank.py").write_text(BANK)
    return start_healthy(servers, stack)


def command(server, *words):
    return [*RAFTCTL, *words, "--server", f"127.0.0.1:{server.http_port}"]


def begin(stack, server, *words, stderr=subprocess.PIPE):
    process = subprocess.Popen(command(server, *words), env=environment(), stdout=subprocess.PIPE, stderr=stderr)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def test_call_show_and_log(tmp_path, stack):
    [server] = banks(tmp_path, stack, 1)
    assert run(command(server, "call", "fill", "20000"), tmp_path).stdout == "null\n"
    guests = json.loads(run(command(server, "show", "guests"), tmp_path).stdout)
    assert (len(guests), guests["19999"]) == (20_000, {"name": "é19999", "tags": [19999]})
    server.kill()
    assert " command fill(20000) at 20" in server.raftctl("log").stdout


def test_watch_outlives_its_server_and_ends_quietly(tmp_path, stack):
    leader, follower, _ = banks(tmp_path, stack, 3)
    watch = begin(stack, leader, "call", "balance", "ann", "--watch")
    assert watch.stdout.readline() == b"0\n"
    assert run(command(follower, "call", "deposit", "ann", "-5"), tmp_path).stdout == "-5\n"
    assert watch.stdout.readline() == b"-5\n"
    leader.kill()
    assert run(command(follower, "call", "deposit", "ann", "25"), tmp_path).stdout == "20\n"
    assert watch.stdout.readline() == b"20\n"
    watch.send_signal(signal.SIGINT)
    assert (watch.communicate(timeout=DEADLINE_S), watch.returncode) == ((b"", b""), 0)


def test_large_state_is_consistent_and_has_a_bar_and_never_comes_out_in_part(tmp_path, stack):
    [server] = banks(tmp_path, stack, 1)
    for _ in range(3):
        assert run(command(server, "call", "fill", "200000"), tmp_path).returncode == 0

    def is_writing():
        return "showing" in get(server.http_port, "/v1/progress")[1]

    controller, terminal = pty.openpty()
    stack.callback(os.close, controller)
    stack.callback(os.close, terminal)
    show = begin(stack, server, "show", stderr=terminal)
    wait_until(is_writing, "a child writes the state")
    [child] = psutil.Process(server.process.pid).children()[-1:]
    child.suspend()
    assert run(command(server, "call", "fill", "1"), tmp_path).returncode == 0
    assert b"/600000 [" in os.read(controller, 1000)
    child.resume()
    assert len(json.loads(show.communicate(timeout=DEADLINE_S)[0])["guests"]) == 600_000

    show = begin(stack, server, "show")
    show.stdout.read(10)
    show.stdout.close()
    assert show.stderr.read() == b""

    server.kill()
    server.configure("snapshot_bandwidth=1MiB")
    start_healthy([server], stack)
    asked = server.output.count("asked for /v1/state")
    show = begin(stack, server, "show")
    wait_until(lambda: server.output.count("asked for /v1/state") > asked, "the transfer begins")
    get(server.http_port, "/livez")
    server.kill()
    out, err = show.communicate(timeout=DEADLINE_S)
    assert (show.returncode, out, b"The download from" in err) == (1, b"", True), err
