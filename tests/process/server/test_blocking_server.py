"""A server inside of a blocking program: `with txraft.serve(...)`."""

import asyncio
import contextlib
import logging
import os
import re
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import httpx
import pytest

import txraft
from tests.support.embedded import AT_EXIT, FLASK, TASK, configure, prepare
from tests.support.processes import DEADLINE_S, ROOT, free_ports, run, started, wait_until
from txraft import Machine, command, helper, query
from txraft.client import Remote, watch
from txraft.errors import CannotStart, OutcomeUnknown, Stopped, StorageError, Unavailable
from txraft.frontend import Plugin
from txraft.parts import Jobs, Locks

pytestmark = pytest.mark.process

GATE = threading.Event()


class Shop(Machine):
    total: int = 0
    locks: Locks
    mails: Jobs[str]

    @command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @command
    def hang(self) -> None:
        GATE.wait(DEADLINE_S)

    @query
    def read(self) -> int:
        return self.total

    @helper
    async def doze(self) -> None:
        await Remote.of(self).sleep(DEADLINE_S)


@pytest.fixture
def path(tmp_path):
    return configure(tmp_path)[0]


@pytest.fixture
def pool():
    with ThreadPoolExecutor(10) as pool:
        yield pool


def snapshots(path):
    return [*path.parent.glob("raft-data/snapshots/*.snapshot")]


@pytest.mark.full
def test_calls_watches_and_parts_block(path):
    threads, outside = set(threading.enumerate()), txraft.serve(path, Shop)
    with outside as server:
        assert server.call_blocking(Shop.add, 20) == 20
        assert server is outside
        results, shop = outside.watch(Shop.read), outside.part(Shop)
        assert (next(results), shop.add(1), next(results), next(watch(shop.read))) == (20, 21, 21, 21)
        with server.part(Shop.locks).hold("report", owner="ann"):
            assert shop.locks.owner("report") == "ann"
        assert shop.locks.owner("report") is None
        for text in "abc":
            server.part(Shop.mails).put(text)
        done, worker = [], shop.mails.work()
        for job in worker:
            with job:
                done.append(job.payload)
                if len(done) == 3:
                    worker.stop()
        assert (done, shop.mails.overview()) == ([*"abc"], [])
        with pytest.raises(RuntimeError, match="use `call_blocking`"):
            outside.call(Shop.add, 1)
        with pytest.raises(TypeError, match="amount"):
            server.call_blocking(Shop.add, "ten")
        with pytest.raises(CannotStart, match="still running"), outside:
            pass

        async def from_a_loop():
            return await server.call(Shop.add, 1)

        async def nested():
            async with outside:
                pass

        with pytest.raises(CannotStart, match="still running"):
            asyncio.run(nested())
        assert asyncio.run(from_a_loop()) == 22
    assert snapshots(path)
    for late in (shop.read, lambda: next(results), lambda: outside.call_blocking(Shop.read)):
        with pytest.raises(Stopped):
            late()
    wait_until(lambda: set(threading.enumerate()) <= threads, "the end of the server's threads")

    async def again():
        async with outside:
            seen = await anext(outside.watch(Shop.read))
        with outside:
            return seen, next(outside.watch(Shop.read))

    assert asyncio.run(again()) == (22, 22)


@pytest.mark.full
def test_each_call_of_eight_threads_ends_with_the_server_and_counts_as_it_says(path, pool):
    def add_until_stopped(server):
        count = 0
        try:
            while server.call_blocking(Shop.add, 1):
                count += 1
        except (Stopped, Unavailable, OutcomeUnknown) as error:
            return count, count + isinstance(error, OutcomeUnknown)

    with txraft.serve(path, Shop) as server:
        threads = [pool.submit(add_until_stopped, server) for _ in range(8)]
        wait_until(lambda: server.call_blocking(Shop.read) > 100, "calls")
    least, most = map(sum, zip(*(each.result(DEADLINE_S) for each in threads), strict=True))
    with txraft.serve(path, Shop) as server:
        assert least <= server.call_blocking(Shop.read) <= most


@pytest.mark.full
def test_a_stop_ends_the_waits_of_threads_which_still_give_back_what_they_have(tmp_path, pool):
    paths = configure(tmp_path, 3)
    with txraft.serve(paths[0], Shop) as one, txraft.serve(paths[1], Shop), contextlib.ExitStack() as held:
        seen = one.part(Shop)
        with txraft.serve(paths[2], Shop) as server:
            shop = server.part(Shop)
            held.enter_context(shop.locks.hold("report"))
            waits = [
                pool.submit(shop.locks.hold("report").__enter__),
                pool.submit(list, shop.mails.work(queue="empty")),
                pool.submit(list, server.watch(Shop.read)),
                pool.submit(Remote.of(shop).run, shop.doze()),
                pool.submit(server.when_failed),
            ]
            wait_until(lambda: seen.locks.overview()[0].waiting, "the waiter")
        for each in waits:
            assert isinstance(each.exception(DEADLINE_S), Stopped | Unavailable | OutcomeUnknown), each.exception()
        with pytest.raises(Stopped), shop.locks.hold("another"):
            pass
        held.close()
        assert seen.locks.overview() == []


@pytest.mark.full
def test_a_job_that_runs_during_the_stop_is_finished_at_the_other_servers(tmp_path):
    paths = configure(tmp_path, 3)
    with txraft.serve(paths[0], Shop) as one, txraft.serve(paths[1], Shop), contextlib.ExitStack() as third:
        mails = third.enter_context(txraft.serve(paths[2], Shop)).part(Shop.mails)
        mails.put("hello")
        jobs = iter(mails.work())
        with pytest.raises(Stopped), next(jobs):
            third.close()
        jobs.close()
        assert one.part(Shop.mails).overview() == []


@pytest.mark.full
def test_a_stop_without_a_majority_ends_the_command_of_a_waiter(tmp_path, pool):
    with txraft.serve(configure(tmp_path, 2)[0], Shop, timeout=10 * DEADLINE_S) as server:
        waiter = pool.submit(server.part(Shop.locks).hold("report").__enter__)
        wait_until(lambda: server._service._client._driver._waiting, "the command")
    assert isinstance(waiter.exception(DEADLINE_S), Stopped)


@pytest.mark.full
def test_another_thread_stops_an_idle_worker(path, pool):
    with txraft.serve(path, Shop) as server:
        worker = server.part(Shop.mails).work()
        jobs = pool.submit(list, worker)
        wait_until(lambda: any(each.remote._caller._waits for each in worker._loops), "the wait for a job")
        worker.stop()
        assert jobs.result(DEADLINE_S) == []


@pytest.mark.full
def test_a_failure_is_reported_and_ends_the_calls(path, pool):
    with txraft.serve(path, Shop) as server:
        failure = pool.submit(server.when_failed)
        server.node.fail_with(StorageError("the disk is gone"))
        assert str(failure.result(DEADLINE_S)) == str(server.node.failure) == "the disk is gone"
        with pytest.raises(Stopped, match="the disk is gone"):
            server.call_blocking(Shop.read)


@pytest.mark.full
def test_a_start_that_fails_raises_in_the_program(path):
    with pytest.raises(CannotStart, match="did you mean client_port"), txraft.serve(path, Shop, client_prt=1):
        pass
    assert not any(each.name == "txraft-server" for each in threading.enumerate())


@pytest.mark.full
def test_a_call_ends_at_its_timeout_without_a_majority(tmp_path):
    async def main():
        async with txraft.serve(configure(tmp_path, 2)[0], Shop, timeout=0.2) as server:
            await server.call(Shop.read)

    with pytest.raises(Unavailable, match=r"0\.2 s"):
        asyncio.run(main())
    for wrong in (None, 0, "5", timedelta(seconds=5)):
        with pytest.raises(ValueError, match="pass a number of seconds"):
            txraft.RaftService(Shop, timeout=wrong)


@pytest.mark.full
def test_a_call_ends_at_its_timeout_while_a_command_blocks_the_server(path):
    GATE.clear()
    with txraft.serve(path, Shop, timeout=0.5) as server:
        wait_until(lambda: server.node.status().role == "leader", "a leader")
        try:
            with pytest.raises((OutcomeUnknown, Unavailable)):
                server.call_blocking(Shop.hang)
            with pytest.raises(Unavailable, match=r"0\.5 s"):
                wait_until(lambda: server.call_blocking(Shop.read), "a late query")
        finally:
            GATE.set()


@pytest.mark.full
def test_a_closed_twin_doesnt_know_the_outcome_of_its_command(path, pool):
    GATE.clear()
    with txraft.serve(path, Shop) as server:
        shop = server.part(Shop)
        twin = Remote.of(shop).twin()
        try:
            call = pool.submit(twin.run, twin.call(shop.hang))
            wait_until(lambda: server._service._client._driver._waiting, "the command")
            twin.close()
            assert isinstance(call.exception(DEADLINE_S), OutcomeUnknown)
            with pytest.raises(Unavailable):
                twin.run(twin.call(shop.add, 1))
        finally:
            GATE.set()


class Echo:
    def apply(self, first_index, commands, time_ms):
        return [(each, threading.current_thread().name) for each in commands]

    def query(self, request):
        return request

    def snapshot(self):
        return [b"."]

    def restore(self, chunks):
        list(chunks)


class EchoPlugin(Plugin):
    name = "echo"
    description = "Returns its commands."

    def build(self, options):
        return Echo()


@pytest.mark.full
def test_a_plugin_is_called_through_the_node(path):
    with txraft.serve(path, EchoPlugin()) as server:
        wait_until(lambda: server.node.status().role == "leader", "a leader")
        assert server.node.propose(b"hello") == (b"hello", "txraft-server")
        with pytest.raises(Stopped, match=r"use `node\.propose`"):
            server.call_blocking(Shop.read)


@pytest.mark.parametrize("user", ["", "ann"])
def test_a_password_without_a_user_gets_a_warning(path, caplog, monkeypatch, user):
    monkeypatch.setattr("txraft.server.embedded.stdlib_log._has_other_observers", lambda: False)
    with (
        caplog.at_level(logging.WARNING),
        pytest.raises(CannotStart),
        txraft.serve(path, Shop, user=user, password="secret", client_prt=1),
    ):
        pass
    assert ("pass user to log in, and set tls_dir" in caplog.text) == (not user)
    assert "secret" not in caplog.text


# -- whole programs

REFUSING = """
import _thread, os, threading

def refusing(function):
    def call(*args):
        if not threading.main_thread().is_alive():
            raise RuntimeError("not at interpreter shutdown")
        return function(*args)
    return call

os.fork = refusing(os.fork)
threading.Thread.start = refusing(threading.Thread.start)
_thread.start_new_thread = refusing(_thread.start_new_thread)
"""
"""What Python 3.12.0 to 3.12.2 do."""

STOPS_AT_EXIT = f"""
import txraft
from bank import Bank

server = txraft.serve("raft.conf", Bank)
{AT_EXIT}
print(server.call_blocking(Bank.deposit, "ann", 20))
"""
WITH_ATEXIT = STOPS_AT_EXIT.replace(AT_EXIT.strip().splitlines()[-1], "import atexit; atexit.register(stack.close)")

STARTS_LATE = """
import asyncio, threading

async def in_asyncio(txraft, Bank):
    async with txraft.serve("raft.conf", Bank) as server:
        print(await server.call(Bank.deposit, "ann", 20))

def blocking(txraft, Bank):
    with txraft.serve("raft.conf", Bank) as server:
        print(server.call_blocking(Bank.deposit, "ann", 20))

def late():
    threading.main_thread().join()
    import txraft
    from bank import Bank
    {}

threading.Thread(target=late).start()
"""
BLOCKS_LATE = STARTS_LATE.format("blocking(txraft, Bank)")
AWAITS_LATE = STARTS_LATE.format("asyncio.run(in_asyncio(txraft, Bank))")
LATE = {
    "atexit": WITH_ATEXIT,
    "atexit without threads": REFUSING + WITH_ATEXIT,
    "the manual's recipe without threads": REFUSING + STOPS_AT_EXIT,
    "thread": BLOCKS_LATE,
    "thread without threads": REFUSING + AWAITS_LATE,
}


@pytest.mark.full
@pytest.mark.cold
@pytest.mark.parametrize("name", LATE)
def test_a_server_works_while_the_program_ends(path, name):
    prepare(path.parent)
    ended = run([sys.executable, "-c", LATE[name]], path.parent)
    assert (ended.stdout, "Traceback" in ended.stderr, len(snapshots(path))) == ("20\n", False, 1), ended.stderr


@pytest.mark.full
@pytest.mark.cold
def test_a_plain_with_says_that_it_needs_a_thread(path):
    prepare(path.parent)
    ended = run([sys.executable, "-c", REFUSING + BLOCKS_LATE], path.parent)
    assert "CannotStart: the server needs a thread" in ended.stderr


INTERRUPTED = """
import os, signal, threading, txraft
from bank import Bank

with txraft.serve("raft.conf", Bank) as server:
    server.call_blocking(Bank.deposit, "ann", 20)
    node = server.node._txraft_target
    leave = node.leave

    def interrupt_and_leave():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        return leave()

    node.leave = interrupt_and_leave
"""


@pytest.mark.full
def test_ctrl_c_during_the_stop_waits_for_the_snapshot(path):
    prepare(path.parent)
    with started([sys.executable, "-c", INTERRUPTED], path.parent) as program:
        assert program.wait(DEADLINE_S) != 0
    assert "KeyboardInterrupt" in (path.parent / "output").read_text()
    assert snapshots(path)


@pytest.mark.full
def test_one_of_three_programs_does_the_task_and_another_takes_over(tmp_path):
    paths = configure(tmp_path, 3)

    def tokens(path):
        return {*map(int, re.findall(r"working with token (\d+)", (path.parent / "output").read_text()))}

    def holder_of(token):
        wait_until(lambda: any(token in tokens(each) for each in paths), f"a holder with token {token}")
        [holder] = [each for each in paths if token in tokens(each)]
        return holder

    with contextlib.ExitStack() as stack:
        programs = {each: stack.enter_context(started([sys.executable, "-c", TASK], each.parent)) for each in paths}
        wait_until(lambda: all((each.parent / "raft-data" / "embedded.conf").exists() for each in paths), "the starts")
        first = holder_of(1)
        began = time.monotonic()
        programs[first].terminate()
        second = holder_of(2)
        assert time.monotonic() - began < 10, "the lock has expired, instead of being released"
        assert programs[first].wait(DEADLINE_S) == 0
        [waiter] = {*paths} - {first, second}
        programs[waiter].send_signal(signal.SIGINT)
        programs[waiter].wait(DEADLINE_S)
        assert (tokens(waiter), first == second) == (set(), False)


@pytest.mark.full
@pytest.mark.parametrize("host", ["flask", "gunicorn"])
def test_the_threads_of_a_web_server_lose_no_deposit(path, pool, host):
    pytest.importorskip(host)
    prepare(path.parent)
    [port] = free_ports(1)
    if host == "flask":
        (path.parent / "web.py").write_text(FLASK.replace("app.run(", f"app.run(port={port}, "))
        line = "web.py"
    else:
        (path.parent / "web.py").write_text(FLASK + AT_EXIT)
        line = f"-m gunicorn -w 2 -k gthread --threads 4 -t 120 -b 127.0.0.1:{port} web:app"

    def pay(_=None):
        with contextlib.suppress(httpx.ConnectError):
            return httpx.post(f"http://127.0.0.1:{port}/accounts/ann/1", timeout=DEADLINE_S).json()["balance"]

    with started([sys.executable, *line.split()], path.parent, ROOT) as program:
        try:
            wait_until(pay, "the first deposit")
            assert sorted(pool.map(pay, range(40))) == [*range(2, 42)]
        finally:
            os.kill(program.pid, signal.SIGINT if host == "flask" else signal.SIGTERM)
            program.wait(DEADLINE_S)
    assert snapshots(path), (path.parent / "output").read_text()


@pytest.mark.full
@pytest.mark.cold
def test_gevent_is_refused_with_advice(path):
    pytest.importorskip("gevent")
    prepare(path.parent)
    ended = run([sys.executable, "-c", "from gevent import monkey; monkey.patch_all()\n" + STOPS_AT_EXIT], path.parent)
    assert "with twistd, and use `connect`" in ended.stderr
