"""Holders of locks and workers as programs of their own, which get signals or block their embedded server."""

from __future__ import annotations

import contextlib
import os
import pathlib
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from functools import partial

import pytest

from tests.support.mailing_shop import Shop
from tests.support.processes import DEADLINE_S, started, wait_until
from tests.support.real_servers import three_servers
from txraft.client import connect

pytestmark = [pytest.mark.process, pytest.mark.full]


HEAD = f"""
import asyncio, signal, sys, time
from datetime import timedelta
from {Shop.__module__} import Shop
from txraft import serve
from txraft.client import connect
shop = connect(Shop, sys.argv[1])
"""


class Site:
    """Three servers, of which the third is left to a test, and a client."""

    def __init__(self, directory: pathlib.Path, stack: contextlib.ExitStack) -> None:
        self.servers = three_servers(directory, f"state_machine={Shop.__module__}:Shop", port_key="client_port")
        self.addresses = ",".join(f"127.0.0.1:{server.client_port}" for server in self.servers)
        self.stack, self._directory = stack, directory
        for server in self.servers[:2]:
            server.start(stack)
        self.shop = stack.enter_context(connect(Shop, self.addresses, DEADLINE_S))

    def run(self, program: str) -> subprocess.Popen[bytes]:
        line = [sys.executable, "-u", "-c", HEAD + program, self.addresses, str(self.servers[2].directory)]
        return self.stack.enter_context(started(line, self._directory))

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in (self._directory / "output").read_text(), f"a program prints {text!r}")


@pytest.fixture
def site(tmp_path: pathlib.Path) -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path, stack)


HOLDER = """
with shop.locks.hold("a", lease=timedelta(seconds=3), on_lost=lambda: print("called back")) as lock:
    signal.raise_signal(signal.SIGSTOP)
    print(f"is held: {lock.is_held}")
    signal.pause()
"""

WORKER = """
worker = shop.mails.work(lease=timedelta(days=1))
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(worker.stop()))
for job in worker:
    with job:
        print("begins", job.payload)
        while job.payload == "slow" and not signals:
            time.sleep(0.01)
"""


def test_a_paused_holder_knows_at_once_that_its_lock_is_gone(site: Site) -> None:
    site.servers[2].start(site.stack)
    holder = site.run(HOLDER)
    wait_until(lambda: site.shop.locks.owner("a"), "it holds the lock")
    with site.shop.locks.hold("a") as lock:
        holder.send_signal(signal.SIGCONT)
        site.wait_for("is held: False")
        site.wait_for("called back")
        assert lock.token == 2


@pytest.mark.parametrize(
    ("number", "payload", "status", "finished"),
    [
        (signal.SIGTERM, "quick", 0, 1),
        (signal.SIGTERM, "slow", 0, 1),
        (signal.SIGINT, "quick", -signal.SIGINT, 1),
        (signal.SIGINT, "slow", -signal.SIGINT, 0),
    ],
)
def test_a_signal_ends_a_worker_and_leaves_no_job_running(
    site: Site, number: int, payload: str, status: int, finished: int
) -> None:
    site.servers[2].start(site.stack)
    worker, mails = site.run(WORKER), site.shop.mails
    mails.put(payload, attempts=1)
    site.wait_for(f"begins {payload}")
    wait_until(lambda: payload == "slow" or mails.totals().finished, "the worker is idle")
    worker.send_signal(number)
    assert worker.wait(DEADLINE_S) == status
    assert mails.totals().finished == finished
    assert [each.state for each in mails.listing()] == ([] if finished else ["failed"])


BATCH_WORKER = """
import os
for job in shop.mails.work(lease=timedelta(seconds=3), batch=64):
    with job:
        os.write(1, f"job {job.payload}\\n".encode())
        if job.payload == "poison":
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.001)
"""


def begun(directory: pathlib.Path) -> list[str]:
    return re.findall(r"job (\w+)$", (directory / "output").read_text(), re.MULTILINE)


def test_batches_lose_no_job_while_workers_and_servers_are_killed(site: Site, tmp_path: pathlib.Path) -> None:
    def has_reached(count: int) -> bool:
        workers[:] = [each if each.poll() is None else site.run(BATCH_WORKER) for each in workers]
        return mails.totals().finished + mails.totals().failed >= count

    site.servers[2].start(site.stack)
    mails, payloads = site.shop.mails, [*map(str, range(300)), "poison", *map(str, range(300, 1500))]
    site.shop.put_all(payloads)
    workers = [site.run(BATCH_WORKER) for _ in range(2)]
    for number, server in enumerate(site.servers):
        wait_until(partial(has_reached, 100 + 400 * number), "more jobs are done")
        workers[0].kill()
        server.kill()
        server.start(site.stack)
    wait_until(partial(has_reached, len(payloads)), "all jobs have ended")
    assert [each.payload for each in mails.listing()] == ["poison"]
    assert {*begun(tmp_path)} == {*payloads}
    assert begun(tmp_path).count("poison") <= 1


def test_a_killed_idle_worker_neither_keeps_a_job_nor_uses_its_attempt(site: Site) -> None:
    site.servers[2].start(site.stack)
    mails, worker = site.shop.mails, site.run(BATCH_WORKER.replace("seconds=3", "seconds=30"))
    mails.put("first")
    wait_until(lambda: mails.totals().finished, "the worker is idle after a short job")
    worker.kill()
    worker.wait()
    mails.put("second", attempts=1)
    assert [each.state for each in mails.listing()] == ["waiting"]
    site.run(BATCH_WORKER)
    wait_until(lambda: mails.totals().finished == 2, "another worker has done the job")


FREEZING_WORKER = """
import os
for job in shop.mails.work():
    with job:
        print("job", job.payload)
        if job.payload.isdigit():
            os.kill(int(job.payload), signal.SIGSTOP)
"""


def test_a_job_runs_once_although_the_leader_falls_silent(site: Site, tmp_path: pathlib.Path) -> None:
    def leads(server) -> bool:
        return re.findall(r"(\w+) in term \d+, leader", (server.directory / "output").read_text())[-1:] == ["leader"]

    site.servers[2].start(site.stack)
    site.run(FREEZING_WORKER)
    site.shop.mails.put("first")
    wait_until(lambda: site.shop.mails.totals().finished, "the worker is idle")
    pid = next(filter(leads, site.servers)).process.pid
    site.stack.callback(os.kill, pid, signal.SIGCONT)
    site.shop.mails.put(str(pid))
    wait_until(lambda: site.shop.mails.totals().finished == 2, "the job is done")
    assert begun(tmp_path) == ["first", str(pid)]


EMBEDDED = """
async def main():
    async with serve(sys.argv[2] + "/raft.conf", Shop) as server:
        async with server.part(Shop.locks).hold("a", lease=timedelta(seconds=15)) as lock:
            time.sleep(20)
        print("held to the end")
asyncio.run(main())
"""


def test_a_lock_is_renewed_at_other_servers_while_the_body_blocks_the_embedded_one(site: Site) -> None:
    program = site.run(EMBEDDED)
    wait_until(lambda: site.shop.locks.owner("a"), "it holds the lock")
    with site.shop.locks.hold("a", timeout=timedelta(seconds=DEADLINE_S)):
        site.wait_for("held to the end")
    assert program.wait(DEADLINE_S) == 0
