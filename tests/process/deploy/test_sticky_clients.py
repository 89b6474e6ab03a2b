"""Typed clients of this release and the previous one reach only one real server, which is the first to get new code."""

import subprocess
import sys

import pytest

from tests.support.deployed import LIMITED, OLD, deploy, stop
from tests.support.processes import ROOT, environment
from tests.support.releases import PREVIOUS, check_out

pytestmark = pytest.mark.process

CLIENT = """
import sys
from bank import Bank
from txraft.client import connect, watch

def firewall(event, arguments):
    if event == "socket.connect" and arguments[1][1] != int(sys.argv[1]):
        raise ConnectionRefusedError()

sys.addaudithook(firewall)
with connect(Bank, f"127.0.0.1:{sys.argv[1]}") as bank:
    balances = iter(watch(bank.balance, sys.argv[2]))
    for line in sys.stdin:
        print(bank.deposit(sys.argv[2], int(line)), bank.balance(sys.argv[2]), next(balances), flush=True)
"""


@pytest.mark.full
def test_clients_at_a_standby_are_served_throughout_a_deployment(tmp_path, stack):
    standby, *others = deploy(tmp_path, stack)
    stop(standby)
    standby.start(LIMITED)
    standby.wait_until_ready()
    (tmp_path / "bank.py").write_text(OLD)

    def client_of(release):
        (tmp_path / release).mkdir()
        path = ROOT if release == "this" else check_out(release, tmp_path / release)
        command = [sys.executable, "-c", CLIENT, str(standby.client_port), release]
        variables, pipe = environment() | {"PYTHONPATH": str(path)}, subprocess.PIPE
        client = stack.enter_context(subprocess.Popen(command, 0, stdin=pipe, stdout=pipe, cwd=tmp_path, env=variables))
        stack.callback(client.kill)
        return client

    clients = [*map(client_of, [PREVIOUS, "this"])]

    def deposit(amount):
        for client in clients:
            client.stdin.write(b"%d\n" % amount)
        return [int(word) for client in clients for word in client.stdout.readline().split()]

    # Only the old code accepts 5000.
    assert deposit(5000) == [5000] * 6
    others[0].kill()
    assert deposit(5000) == [10_000] * 6
    others[0].start(LIMITED)
    others[0].wait_until_ready()
    stop(others[1])
    assert deposit(1) == [10_001] * 6
    assert "Traceback" not in "".join(each.output for each in (standby, *others))
