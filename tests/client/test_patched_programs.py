"""A blocking client in a program that gevent has patched, wholly or in part, and in one that is ending."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.processes import DEADLINE_S, ROOT, environment
from tests.support.socket_server import answer, listening

pytestmark = pytest.mark.process

CLIENT = """
import os, socket, sys
from tests.support.client_bank import Bank
from txraft.client import connect

real = socket.getaddrinfo
socket.getaddrinfo = lambda host, *args, **options: real(host.replace("bank.test", "127.0.0.1"), *args, **options)
"""
MANY_CLIENTS = """
before = len(os.listdir("/dev/fd"))
for _ in range(30):
    with connect(Bank, sys.argv[1], timeout=10) as bank:
        bank.deposit("ann", 1)
print(len(os.listdir("/dev/fd")) - before)
"""
AT_THE_END = """
class Last:
    def __del__(self, bank=connect(Bank, sys.argv[1]), write=os.write):
        write(1, b"%d" % bank.deposit("ann", 1))

with connect(Bank, sys.argv[1]) as bank:
    bank.deposit("ann", 1)
sys.modules["late"] = type(sys)("late")
sys.modules["late"].last = Last()
"""


def output_of(program: str, host: str) -> str:
    with listening(answer) as address:
        command = [sys.executable, "-c", program, address.replace("127.0.0.1", host)]
        return subprocess.check_output(command, cwd=ROOT, env=environment(), text=True, timeout=DEADLINE_S)


@pytest.mark.skipif(not os.path.isdir("/dev/fd"), reason="counts the open files")
@pytest.mark.parametrize("options", ["", "thread=False, select=False", "time=False"])
def test_clients_connect_under_gevent_and_leave_no_files_open(options):
    pytest.importorskip("gevent")
    program = f"from gevent import monkey; monkey.patch_all({options}){CLIENT}{MANY_CLIENTS}"
    assert int(output_of(program, "bank.test")) < 30


def test_a_finalizer_connects_to_a_host_name_while_python_ends():
    assert output_of(CLIENT + AT_THE_END, "localhost") == "1"
