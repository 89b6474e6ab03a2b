"""The thread that renews leases, in programs of their own: under gevent, with TLS, and with 10,000 locks."""

from __future__ import annotations

import contextlib
import pathlib
import sys

import pytest

from tests.support.processes import free_ports, started
from tests.support.real_servers import Server
from txraft.admin.cli.certs import write_certificates

pytestmark = [pytest.mark.process, pytest.mark.full]

HEAD = """
import contextlib, os, sys, threading, time
from datetime import timedelta
from txraft.client import connect
from txraft.parts import Coordinator, LockLost
client = connect(Coordinator, sys.argv[1], timeout=60, tls_dir=sys.argv[2])
locks, jobs = client.locks, client.jobs

def compute(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass
"""


def output_of(program: str, directory: pathlib.Path, stack: contextlib.ExitStack) -> list[str]:
    """Run a program against a new encrypted server, and return its lines."""
    client_port, rpc_port = free_ports(2)
    server_id = f"127.0.0.1:{rpc_port}"
    write_certificates(str(directory / "certs"), [server_id], ["alice"])
    lines = [f"servers={server_id}", f"rpc_port={rpc_port}", f"client_port={client_port}", "http_server_port=off"]
    lines += ["state_machine=coordinator", f"tls_dir=certs/{server_id}", ""]
    (directory / "raft.conf").write_text("\n".join(lines))
    Server(directory, client_port, rpc_port).start(stack)
    (own := directory / "program").mkdir()
    command = [sys.executable, "-c", program, f"127.0.0.1:{client_port}", str(directory / "certs" / "alice")]
    stack.enter_context(started(command, own)).wait(300)
    return (own / "output").read_text().splitlines()


GEVENT = f"""
from gevent import monkey
monkey.patch_all()
import gevent, gevent.event
{HEAD}
lease = timedelta(seconds=1.5)
jobs.put("a")
for job in jobs.work(lease=lease):
    with job, locks.hold("a", lease=lease) as lock:
        compute(2)
        print(job.attempt, job.is_held, lock.is_held, locks.owner("a") is not None)
    break
print(jobs.totals().finished)

def on_lost():
    print("in the program's thread:", gevent.get_hub() is hub)
    lost.set()

hub, lost = gevent.get_hub(), gevent.event.Event()
try:
    with locks.hold("b", lease=lease, on_lost=on_lost) as lock:
        locks.release("b", lock._claim)
        # Without a timeout, so gevent has nothing else to wait for.
        lost.wait()
except LockLost:
    print("lost")
"""


def test_under_gevent_leases_outlast_a_computation_and_a_loss_reaches_a_greenlet(tmp_path, stack) -> None:
    pytest.importorskip("gevent")
    assert output_of(GEVENT, tmp_path, stack) == ["1 True True True", "1", "in the program's thread: True", "lost"]


REAL_THREADS = f"""
from gevent import monkey
monkey.patch_all(thread=False)
import gevent
from txraft.client import watch
{HEAD}
inside, done = [], []

def produce(number):
    with locks.hold("a", lease=timedelta(seconds=5)):
        inside.append(number)
        jobs.put(str(number))
        print(inside == [number])
        inside.clear()

def work():
    for job in worker:
        with job:
            done.append(job.payload)

def stop_when_done():
    next(totals for totals in watch(jobs.totals) if totals.finished == 3)
    worker.stop()

worker = jobs.work()
greenlets = [gevent.spawn(work), gevent.spawn(stop_when_done), *(gevent.spawn(produce, each) for each in range(3))]
greenlets += [gevent.spawn(locks.owner, "b") for _ in range(3)]
gevent.joinall(greenlets, raise_error=True)
print(*sorted(done), locks.size())
"""


def test_greenlets_share_locks_jobs_and_watches_if_gevent_leaves_threads_alone(tmp_path, stack) -> None:
    pytest.importorskip("gevent")
    assert output_of(REAL_THREADS, tmp_path, stack) == ["True", "True", "True", "0 1 2 0"]


MANY = f"""
{HEAD}
with contextlib.ExitStack() as stack:
    held = [stack.enter_context(locks.hold(str(number))) for number in range(10_000)]
    compute(35)
    # Count first. The next call reopens the idle connection, in a short-lived thread.
    threads = len(os.listdir("/proc/self/task"))
    print(sum(each.is_held for each in held), locks.size(), threads)
print(locks.size())
"""


def test_a_busy_process_holds_ten_thousand_locks_with_one_more_thread(tmp_path, stack) -> None:
    assert output_of(MANY, tmp_path, stack) == ["10000 10000 2", "0"]
