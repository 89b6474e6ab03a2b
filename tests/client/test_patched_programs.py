"""A blocking client in a program that gevent has patched, wholly or in part, and in one that is ending."""

from __future__ import annotations

import contextlib
import os
import ssl
import subprocess
import sys

import pytest

from tests.support.processes import DEADLINE_S, ROOT, environment
from tests.support.socket_server import answer, listening
from txraft.admin.cli.certs import write_certificates
from txraft.net.client_tls import own_files

pytestmark = [pytest.mark.process, pytest.mark.full]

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


def output_of(program: str, host: str, handle=answer) -> str:
    with listening(handle) as address:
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


def output_with_gevent(patch: str, program: str) -> list[str]:
    pytest.importorskip("gevent")
    return output_of(f"import gevent, gevent.monkey\n{patch}{CLIENT}{program}", "127.0.0.1").splitlines()


GREENLETS_AND_THREADS = """
import threading
bank, results = connect(Bank, sys.argv[1], timeout=10), []

def deposit():
    results.extend([bank.deposit("ann", 1) for _ in range(10)])

def with_greenlets():
    others = [gevent.spawn(deposit) for _ in range(3)]
    gevent.sleep(0)
    deposit()
    gevent.joinall(others, raise_error=True)

threads = [threading.Thread(target=work, daemon=True) for work in (deposit, with_greenlets)]
for thread in threads:
    thread.start()
with_greenlets()
for thread in threads:
    thread.join()
print(sorted(results) == [*range(1, 91)])
"""


@pytest.mark.parametrize("options", ["thread=False", "thread=False, select=False", "thread=False, time=False"])
def test_greenlets_and_real_threads_share_a_client(options):
    assert output_with_gevent(f"gevent.monkey.patch_all({options})", GREENLETS_AND_THREADS) == ["True"]


def test_they_also_do_without_the_private_function_of_gevent():
    # gevent's own modules still need the name, so only the view from outside loses it.
    patch = "gevent.monkey.patch_all(thread=False); gevent.hub = type('hub', (), {'Hub': gevent.hub.Hub})"
    assert output_with_gevent(patch, GREENLETS_AND_THREADS) == ["True"]


HANDLER = """
import signal
silent = socket.create_server(("127.0.0.1", 0))
bank = connect(Bank, "127.0.0.1:%d" % silent.getsockname()[1], timeout=60)

def handler(*_):
    try:
        bank.deposit("bob", 1)
    except RuntimeError as error:
        print(gevent.getcurrent() is gevent.get_hub(), str(error).partition("; ")[2])
    bank.close()
    print("closed")

signal.signal(signal.SIGUSR1, handler)
caller = gevent.spawn(bank.deposit, "ann", 1)
connection, _ = silent.accept()
connection.recv(1)
gevent.get_hub().loop.run_callback(signal.raise_signal, signal.SIGUSR1)
gevent.sleep(0)
caller.kill()
"""


@pytest.mark.parametrize("options", ["", "thread=False"])
def test_a_signal_handler_gets_its_error_while_a_greenlet_waits_for_an_answer(options):
    """The handler then runs in gevent's hub, and not in the greenlet that it interrupts."""
    lines = output_with_gevent(f"gevent.monkey.patch_all({options})", HANDLER)
    assert lines == ["True a signal handler needs a client of its own", "closed"]


PAUSE = """
from txraft.client.blocking_connection import Flag
flag = Flag()
gevent.monkey.patch_all({})
gevent.spawn(flag.set)
print(flag.wait(10), Flag().wait(0.01))
"""


@pytest.mark.parametrize("options", ["", "thread=False"])
def test_other_greenlets_run_while_a_helper_pauses_even_if_it_is_older_than_the_patch(options):
    assert output_with_gevent("", PAUSE.format(options)) == ["True False"]


PATCHED_LATER = """
import shutil
bank = connect(Bank, sys.argv[1], timeout=10, tls_dir={0!r})
# A worker of gunicorn may have another user, who can't read the key.
shutil.rmtree({0!r})
from gevent import monkey
monkey.patch_all()
print(bank.deposit("ann", 1))
"""


def test_a_client_encrypts_although_gevent_patches_ssl_after_it_was_made(tmp_path):
    pytest.importorskip("gevent")
    write_certificates(str(tmp_path), ["127.0.0.1:1"], ["alice"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*own_files(str(tmp_path / "127.0.0.1:1"))[:2])

    def answer_encrypted(connection):
        with contextlib.suppress(ssl.SSLError), context.wrap_socket(connection, server_side=True) as encrypted:
            answer(encrypted)

    assert output_of(CLIENT + PATCHED_LATER.format(str(tmp_path / "alice")), "127.0.0.1", answer_encrypted) == "1\n"
