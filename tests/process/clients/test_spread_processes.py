"""Clients with `spread=True` and real servers, which are killed, frozen and given new code under load."""

from __future__ import annotations

import contextlib
import multiprocessing
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from tests.support import each_client, rollouts
from tests.support.processes import DEADLINE_S, wait_until
from tests.support.releases import RELEASES, check_out
from txraft import Machine, command, query
from txraft.client import connect, watch
from txraft.parts import Jobs, Locks

pytestmark = [pytest.mark.process, pytest.mark.full]

SOURCE = """\
import os
from txraft import Machine, command, query
from txraft.parts import Jobs, Locks


class Shop(Machine):
    total: int
    locks: Locks
    mails: Jobs[str]

    @command
    def deposit(self, account: str, amount: int) -> int:
        self.total += amount
        return self.total

    @query
    def look(self) -> tuple[int, int]:
        return self.total, os.getpid()
"""
RELEASE = rollouts.Release({"app/shop.py": SOURCE})


class Shop(Machine):
    locks: Locks
    mails: Jobs[str]

    @command
    def deposit(self, account: str, amount: int) -> int:
        """Return the new total."""

    @query
    def look(self) -> tuple[int, int]:
        """Return the total, and the id of the process that has run the query."""


class Cluster(rollouts.Cluster):
    """Three servers that are ready. `checkout` has an earlier txraft for them."""

    def __init__(self, directory, stack, checkout=None):
        self.checkout = checkout
        super().__init__(directory, stack, RELEASE, 3)
        self.addresses = ",".join(f"127.0.0.1:{host.client_port}" for host in self.hosts)
        for host in self.hosts:
            host.wait_until_ready()

    def start(self, host, release):
        host.checkout = self.checkout
        host.start(release)

    def follower(self):
        return next(host for host in self.hosts if not host.leads())

    def host_with(self, pid):
        return next((host for host in self.hosts if host.process.pid == pid), None)


class Load(contextlib.ExitStack):
    """
    Two clients for each server, a watch and a job worker. Each client deposits under a lock, puts a job, and queries.

    :ivar totals: the result of each deposit.
    """

    def __init__(self, cluster):
        super().__init__()
        self.cluster, self.totals, self.mails, self.watched = cluster, [], set(), [0]
        self.homes, self.pids = {}, {}
        self.is_over = threading.Event()
        while len(self.homes) < 2 * len(cluster.hosts):
            client = self.connect()
            if [*self.homes.values()].count(host := cluster.host_with(client.look()[1])) < 2:
                self.homes[client] = host
        pool = self.enter_context(ThreadPoolExecutor(len(self.homes) + 2))
        self.worker = client.mails.work()
        self.callers = [pool.submit(self._call, each) for each in self.homes]
        self.helpers = [pool.submit(self._work), pool.submit(self._watch, client)]
        self.callback(self._stop, client)

    def connect(self):
        return self.enter_context(connect(Shop, self.cluster.addresses, DEADLINE_S, spread=True))

    def _call(self, client):
        while not self.is_over.wait(0.02):
            with client.locks.hold("till"):
                self.totals.append(total := client.deposit("ann", 1))
            client.mails.put(str(total))
            acknowledged = max(self.totals)
            total, self.pids[client] = client.look()
            assert total >= acknowledged

    def _work(self):
        for job in self.worker:
            with job:
                self.mails.add(int(job.payload))

    def _watch(self, client):
        for total, _ in watch(client.look):
            if total > len(self.totals) and self.is_over.is_set() and all(each.done() for each in self.callers):
                return
            self.watched.append(total)

    def _stop(self, client):
        self.is_over.set()
        self.worker.stop()
        for each in self.callers:
            each.exception()
        client.deposit("ann", 1)  # This ends the watch.

    def wait_until(self, condition, what):
        def is_met():
            for each in [*self.callers, *self.helpers]:
                if each.done():
                    each.result()
            return condition()

        wait_until(is_met, what, 2 * DEADLINE_S)

    def proceed(self):
        """Wait until each client has got another answer."""
        self.pids.clear()
        self.wait_until(lambda: len(self.pids) == len(self.homes), "each client is served")

    def wait_until_even(self):
        def is_even():
            return all(self.pids.get(client) == host.process.pid for client, host in self.homes.items())

        self.pids.clear()
        self.wait_until(is_even, "each client is back at its own server")

    def check(self):
        """End the load. Each command must have run once, and the worker and the watch must have kept up."""
        self.is_over.set()
        for each in self.callers:
            each.result()
        count = len(self.totals)
        assert sorted(self.totals) == [*range(1, count + 1)]
        self.wait_until(
            lambda: (len(self.mails), self.watched[-1]) == (count, count), "the worker and the watch are done"
        )
        assert self.watched == sorted(self.watched)
        assert self.connect().look()[0] == count


@pytest.mark.parametrize("release", [None, pytest.param([*RELEASES][-1], id="last")])
def test_clients_leave_a_killed_and_a_frozen_follower_and_return(tmp_path, stack, release):
    checkout = release and check_out(release, tmp_path)
    cluster = Cluster(tmp_path, stack, checkout)
    with Load(cluster) as load:
        load.proceed()
        (follower := cluster.follower()).kill()
        load.proceed()
        load.proceed()
        follower.start()
        load.wait_until_even()
        (follower := cluster.follower()).process.send_signal(signal.SIGSTOP)
        try:
            load.proceed()
            load.proceed()
        finally:
            follower.process.send_signal(signal.SIGCONT)
        load.wait_until_even()
        load.check()
    assert not any("Traceback" in host.output for host in cluster.hosts)


@pytest.mark.parametrize("release", [RELEASE, RELEASE.edited()], ids=["same code", "new code"])
def test_the_load_is_even_again_after_a_rolling_restart(tmp_path, stack, release):
    cluster = Cluster(tmp_path, stack)
    with Load(cluster) as load:
        cluster.traffic = load.proceed
        cluster.rolling_restart(release)
        load.wait_until_even()
        load.check()
    assert cluster.logged_alarms() == []


def test_forked_workers_pick_their_servers_independently(tmp_path, stack):
    cluster = Cluster(tmp_path, stack)
    shop = stack.enter_context(connect(Shop, cluster.addresses, DEADLINE_S, spread=True))
    assert shop.deposit("ann", 1) == 1
    context = multiprocessing.get_context("fork")
    answers = context.SimpleQueue()
    pids = set()
    # 50 workers miss a server in one of 200 million runs.
    for count in range(2, 52):
        worker = context.Process(target=lambda: answers.put((shop.deposit("ann", 1), shop.look()[1])))
        worker.start()
        worker.join(DEADLINE_S)
        assert worker.exitcode == 0
        total, pid = answers.get()
        assert total == count
        pids.add(pid)
    assert pids == {host.process.pid for host in cluster.hosts}


@pytest.mark.parametrize("kind", each_client.KINDS)
def test_each_kind_of_client_returns_to_its_follower(tmp_path, stack, kind):
    cluster = Cluster(tmp_path, stack)
    follower = cluster.follower()
    deposit = stack.enter_context(kind(f"127.0.0.1:{follower.client_port}", DEADLINE_S, spread=True))
    totals = [deposit()]
    follower.kill()
    totals.append(deposit())
    follower.start()

    def is_back():
        totals.append(deposit())
        ports = [each.raddr.port for each in psutil.Process().net_connections() if each.status == "ESTABLISHED"]
        return {host for host in cluster.hosts if host.client_port in ports} == {follower}

    wait_until(is_back, "the client is connected only to its own server")
    assert totals == [*range(1, len(totals) + 1)]
