"""All servers are replaced one by one, under running programs of each kind."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from twisted.internet.defer import ensureDeferred
from twisted.internet.selectreactor import SelectReactor
from twisted.internet.threads import blockingCallFromThread

from tests.support.processes import DEADLINE_S, free_ports
from tests.support.rollouts import Cluster, Host, Release
from txraft import Machine, command
from txraft.client import AsyncClient, DeferredClient, connect
from txraft.client.connection import CHECK_S
from txraft.parts import Jobs, Locks

pytestmark = pytest.mark.process

LEASE = timedelta(seconds=6)
TIMEOUT_S = 10

SOURCE = """\
from txraft import Machine, command
from txraft.parts import Jobs, Locks


class Shop(Machine):
    locks: Locks
    mails: Jobs[str]

    @command
    def deposit(self, account: str, amount: int) -> int:
        return amount
"""
RELEASE = Release({"app/shop.py": SOURCE})


class Shop(Machine):
    locks: Locks
    mails: Jobs[str]

    @command
    def deposit(self, account: str, amount: int) -> int:
        """Return the amount."""


class Blocking:
    def __init__(self, stack, addresses, spread=False):
        self.shop = stack.enter_context(connect(Shop, addresses, TIMEOUT_S, spread=spread))

    def deposit(self):
        return self.shop.deposit("ann", 1)

    def hold(self, name):
        return self.shop.locks.hold(name, lease=LEASE, timeout=timedelta(seconds=TIMEOUT_S))

    def work(self, queue):
        for job in self.shop.mails.work(queue, lease=LEASE):
            with job:
                return job.payload
        return None


class Spreading(Blocking):
    def __init__(self, stack, addresses):
        super().__init__(stack, addresses, spread=True)


class InLoop:
    """A subclass has a `client` in an event loop's thread, and its method `run` awaits a coroutine there."""

    def deposit(self):
        async def deposit():
            return await self.client.call(Shop.deposit, "ann", 1)

        return self.run(deposit())

    @contextlib.contextmanager
    def hold(self, name):
        hold = self.client.part(Shop.locks).hold(name, lease=LEASE, timeout=timedelta(seconds=TIMEOUT_S))
        yield self.run(hold.__aenter__())
        self.run(hold.__aexit__(None, None, None))

    def work(self, queue):
        async def work():
            async for job in self.client.part(Shop.mails).work(queue, lease=LEASE):
                async with job:
                    return job.payload
            return None

        return self.run(work())


class InAsyncio(InLoop):
    def __init__(self, stack, addresses):
        self.loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        thread.start()
        stack.callback(self.loop.close)
        stack.callback(thread.join)
        stack.callback(self.loop.call_soon_threadsafe, self.loop.stop)
        self.client = self.run(AsyncClient(Shop, addresses, TIMEOUT_S).__aenter__())
        stack.callback(lambda: self.run(self.client.__aexit__()))

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result()


class InTwisted(InLoop):
    def __init__(self, stack, addresses):
        self.reactor = SelectReactor()
        self.reactor._registerAsIOThread = False
        self.client = DeferredClient(self.reactor, Shop, addresses, TIMEOUT_S)
        thread = threading.Thread(target=self.reactor.run, args=(False,), daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(self.reactor.callFromThread, self.reactor.stop)
        stack.callback(self.reactor.callFromThread, self.client.close)

    def run(self, coroutine):
        return blockingCallFromThread(self.reactor, ensureDeferred, coroutine)


def only_holds(program, name, is_replaced):
    with program.hold(name) as lock:
        is_replaced.wait()
        assert lock.is_held


def only_works(program, name, is_replaced):
    assert program.work(name) == "mail"


def only_calls(program, name, is_replaced):
    with program.hold(name):
        pass
    while not is_replaced.wait(0.2):
        program.deposit()


def replace(cluster, old, stack):
    new = Host(old.directory.with_name(f"{old.directory.name}0"), stack, *free_ports(3))
    lines = [f"servers={','.join(each.server_id for each in cluster.hosts)}", f"rpc_port={new.rpc_port}"]
    lines += [f"client_port={new.client_port}", f"http_server_port={new.http_port}", ""]
    new.directory.mkdir()
    (new.directory / "raft.conf").write_text("\n".join(lines))
    new.start(RELEASE)
    cluster._wait(new.view, "the new server runs")
    cluster.hosts = [*(each for each in cluster.hosts if each is not old), new]
    done = cluster.hosts[0].raftctl("replace", old.server_id, new.server_id)
    assert done.returncode == 0, done
    new.wait_until_ready()
    old.kill()
    time.sleep(CHECK_S)  # A waiting client asks for the members this often.


@pytest.mark.full
def test_all_connections_of_a_client_follow_if_one_of_them_is_in_use(tmp_path, stack):
    cluster, is_replaced = Cluster(tmp_path, stack, RELEASE, 3), threading.Event()
    addresses = ",".join(f"127.0.0.1:{host.client_port}" for host in cluster.hosts)
    for host in cluster.hosts:
        host.wait_until_ready()

    def live(program, activity, name):
        activity(program, name, is_replaced)
        is_replaced.wait()
        assert program.deposit() == 1
        with program.hold(name) as lock:
            time.sleep(LEASE.total_seconds() + 1)
            assert lock.is_held

    pool, lives = stack.enter_context(ThreadPoolExecutor(12)), {}
    for kind in (Blocking, Spreading, InAsyncio, InTwisted):
        for activity in (only_holds, only_works, only_calls):
            name = f"{kind.__name__} {activity.__name__}"
            lives[name] = pool.submit(live, kind(stack, addresses), activity, name)
    stack.callback(is_replaced.set)
    for old in [*cluster.hosts]:
        replace(cluster, old, stack)
    with connect(Shop, f"127.0.0.1:{cluster.hosts[0].client_port}") as shop:
        for name in lives:
            shop.mails.put("mail", queue=name)
    is_replaced.set()
    assert {name: error for name, life in lives.items() if (error := life.exception(DEADLINE_S))} == {}
