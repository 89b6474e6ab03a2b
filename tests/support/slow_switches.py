"""Real servers that take a small shop for a large one, so that the last server with the old code copies its state."""

from __future__ import annotations

import concurrent.futures
import contextlib
import json
import signal
import time
from functools import partial

import attrs

from tests.support.processes import DEADLINE_S, free_ports, wait_until
from tests.support.releases import post_with_key
from tests.support.rollouts import Cluster, Host, Release, Shop, shop
from txraft.client import connect
from txraft.deploy.replicas.confirmation import SLOW_CHECK_S

SITECUSTOMIZE = f"""\
import os, pathlib, time
from txraft.typed.state_machine import TypedStateMachine

HOST = pathlib.Path(__file__).parents[1]
SERVER_PID = os.getpid()
digest, chunks = TypedStateMachine.digest, TypedStateMachine.chunks

def slow_digest(self, progress):
    if (HOST.parent / "slow-digests").exists():
        # So many values move the digest to a child process.
        progress(1_000_000)
        time.sleep({SLOW_CHECK_S + 0.2})
    return digest(self, progress)

def held_chunks(self):
    while os.getppid() == SERVER_PID and (HOST / "hold-snapshots").exists():
        (HOST / "snapshot-began").touch()
        time.sleep(0.02)
    return chunks(self)

TypedStateMachine.digest, TypedStateMachine.chunks = slow_digest, held_chunks
"""
OLD = Release({"app/shop.py": shop("price = 3"), "src/sitecustomize.py": SITECUSTOMIZE})
NEW = OLD.changed({"app/shop.py": shop("price = 4")})
SETTINGS = ["min_election_timeout=1000", "max_election_timeout=2000", "check_percent=0", "snapshot_child_timeout=60s"]


class SlowSwitch(Cluster):
    """
    Three servers in a rollout that raises the price from 3 to 4. Only `last` still has the old code.

    :param checkouts: for each host, the directory of an earlier release of txraft, or None for this one.
    """

    def __init__(self, directory, stack, checkouts=(None, None, None)):
        self._checkouts = checkouts
        self._api_ports = free_ports(3)
        self._slow_digests = directory / "slow-digests"
        super().__init__(directory, stack, OLD, 3, SETTINGS)
        stack.callback(lambda: print(self.logs()))
        *self.standbys, self.last = self.hosts
        wait_until(lambda: all(map(Host.serves, self.hosts)), "all servers serve")
        self.order()
        for host in self.standbys:
            host.stop()
            self.start(host, NEW)
            host.wait_until_ready()
        self.order()
        self._slow_digests.touch()
        wait_until(self.last.leads, "the old code leads")
        # The first call may join a check that had begun while digests were quick.
        wait_until(self._is_check_slow, "the servers know that a check is slow")
        self.order(name="last old order")

    def _is_check_slow(self):
        began = time.monotonic()
        self.last.post("/v1/check")
        return time.monotonic() - began > SLOW_CHECK_S

    def start(self, host, release):
        at = self.hosts.index(host)
        environment = {"TXRAFT_API_PORT": str(self._api_ports[at])}
        if checkout := self._checkouts[at]:
            environment["PYTHONPATH"] = f"{checkout}:{host.directory / 'src'}"
        host.start(attrs.evolve(release, environment=environment))

    @contextlib.contextmanager
    def during_the_copy(self):
        """Stop the last server. Its final snapshot lasts as long as the block."""
        hold = self.last.directory / "hold-snapshots"
        hold.touch()
        self.last.process.terminate()
        try:
            wait_until((self.last.directory / "snapshot-began").exists, "the final snapshot begins")
            yield
        finally:
            hold.unlink()
        assert self.last.process.wait(DEADLINE_S) == -signal.SIGTERM

    def switch_under_calls(self):
        """Stop the last server, and assert that queries pass the commands that wait for the new code."""
        hosts = self.last, self.standbys[0]
        addresses = ",".join(f"127.0.0.1:{host.client_port}" for host in self.hosts)
        with connect(Shop, addresses, timeout=DEADLINE_S) as client, concurrent.futures.ThreadPoolExecutor() as pool:
            assert self._order_with(client.order, "opens the session") == {"3"}
            book = client.book()
            ways = [client.order, *(partial(self._call_over_http, host, "order") for host in hosts)]
            with self.during_the_copy():
                orders = [pool.submit(self._order_with, way, f"waiting {at}") for at, way in enumerate(ways)]
                # The third command waits at the standby, which repeats it after each refusal.
                wait_until(lambda: self._queued() >= 2, "the commands wait at the last server")
                # This order comes from a new client, which has no session yet.
                orders.append(pool.submit(self.order, 1))
                assert client.book() == book
                for host in hosts:
                    assert [*map(tuple, self._call_over_http(host, "book"))] == book
                assert not any(order.done() for order in orders)
        assert [order.result() for order in orders] == [{"4"}] * len(orders)

    def finish(self):
        """Start the last server with the new code, and return the outcome."""
        self._slow_digests.unlink()
        self.start(self.last, NEW)
        return self.outcome()

    def _queued(self):
        assert self.last.process.poll() is None, "the last server has left before its snapshot was complete"
        return json.loads(self.last.get("/v1/status")[1])["queued"]

    def _order_with(self, order, name):
        position, price, _ = order(name=name)
        self.told[position] = name, price
        return {price}

    def _call_over_http(self, host, method, **arguments):
        port = self._api_ports[self.hosts.index(host)]
        status, answer = post_with_key(port, method, arguments, f"{method}-{port}", "detail")
        assert status == 200, answer
        return answer
