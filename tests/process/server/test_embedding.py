"""Servers inside of other programs: `txraft.serve` and `RaftService`."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import multiprocessing
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from typing import Any

import google_crc32c
import httpx
import pytest
from twisted.internet.defer import Deferred
from twisted.logger import capturedLogs, formatEvent

import txraft
from tests.support.embedded import ASYNCIO, BLOCKING, FASTAPI, REACT, TAC, TELLER, WITHOUT_FILE, configure, prepare
from tests.support.processes import ROOT, free_ports, run, started, wait_until
from tests.support.readme import Shell, command, transcript
from txraft import Machine, query
from txraft import command as machine_command
from txraft.client import AsyncClient
from txraft.errors import CannotStart, OutcomeUnknown, Stopped, StorageError, Unavailable
from txraft.frontend import Host
from txraft.server.embedded.embedding import LoopReactor, RaftService

pytestmark = pytest.mark.process


class Bank(Machine):
    balances: dict[str, int]

    @machine_command
    def deposit(self, account: str, amount: int) -> int:
        if amount < 0:
            raise StopIteration("a future can't hold this exception")
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @query
    def balance(self, account: str) -> int:
        return self.balances.get(account, 0)


class Shop(Bank):
    """Another machine."""


@pytest.mark.full
def test_a_whole_cluster_runs_in_one_program_and_starts_again(tmp_path: pathlib.Path) -> None:
    paths = configure(tmp_path, 3)

    async def pay() -> list[int]:
        async with txraft.serve(paths[0], Bank) as one, txraft.serve(paths[1], Bank) as two:
            async with txraft.serve(paths[2], Bank) as three:
                paid = [await server.call(Bank.deposit, "ann", 20) for server in (one, two, three)]
            # Two of three are a majority.
            return [*paid, await one.call(Bank.balance, "ann"), await two.call(Bank.deposit, "ann", 1)]

    assert asyncio.run(pay()) == [20, 40, 60, 60, 61]
    assert asyncio.run(pay()) == [81, 101, 121, 121, 122]


@pytest.mark.full
@pytest.mark.parametrize("gc_freeze", [None, True])
def test_the_program_keeps_its_garbage_collector_unless_it_asks(tmp_path: pathlib.Path, gc_freeze: bool | None) -> None:
    [path] = configure(tmp_path)

    async def is_frozen() -> bool:
        async with txraft.serve(path, Bank, gc_freeze=gc_freeze) as server:
            await server.call(Bank.deposit, "ann", 1)
            return not any(each is server for each in gc.get_objects())

    assert asyncio.run(is_frozen()) == bool(gc_freeze)
    assert any(each is path for each in gc.get_objects())


@pytest.mark.full
@pytest.mark.parametrize(("implementation", "count"), [("c", 0), ("python", 1)])
def test_checksums_in_python_get_a_warning_and_a_note(tmp_path, monkeypatch, implementation, count) -> None:
    [path] = configure(tmp_path)
    monkeypatch.setattr(google_crc32c, "implementation", implementation)

    async def why() -> tuple[str, str]:
        async with txraft.serve(path, Bank) as server:
            await server.call(Bank.deposit, "ann", 1)
            return " ".join(server.node.inspector.notes(False)), " ".join(server.node.status().waiting_for)

    with capturedLogs() as events:
        notes, waiting_for = asyncio.run(why())
    logged = " ".join(map(formatEvent, events))
    assert [text.count("lacks its C extension") for text in (logged, notes, waiting_for)] == [count, count, 0]


@pytest.mark.full
def test_the_program_keeps_its_signal_handlers_logging_and_files(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)

    def of_the_program() -> object:
        signals = [
            signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD)
        ]
        return signals, sys.stdout, sys.stderr, logging.root.handlers[:], len(os.listdir("/dev/fd"))

    async def main() -> None:
        for attempt in range(3):
            async with txraft.serve(path, Bank) as server:
                assert await server.call(Bank.deposit, "ann", 1) == attempt + 1
                with pytest.raises(RuntimeError, match="StopIteration"):
                    await server.call(Bank.deposit, "ann", -1)
            # Twisted reserves a descriptor in the first run.
            after.append(of_the_program())
            assert len(asyncio.all_tasks()) == 1

    after: list[object] = []
    asyncio.run(main())
    assert after[1] == after[2]


@pytest.mark.full
@pytest.mark.parametrize("kind", ["asyncio", "twisted"])
def test_servers_leave_the_interpreter_as_they_found_it(tmp_path: pathlib.Path, kind: str) -> None:
    paths = map(str, configure(tmp_path) + configure(tmp_path))
    done = run([sys.executable, "-m", "tests.support.guest_program", kind, *paths], tmp_path)
    assert done.returncode == 0, done.stderr


WAITING = """
import asyncio, os, time, txraft

class Slow(txraft.Machine):
    @txraft.query
    def answer(self) -> int:
        return 42

if os.environ.setdefault("PROGRAM", str(os.getpid())) != str(os.getpid()):
    # This is the server's child. Only the program's loop lets it go on.
    while "go" not in os.listdir():
        time.sleep(0.01)

async def release():
    import psutil
    while not psutil.Process().children():
        await asyncio.sleep(0.01)
    os.mkdir("go")

async def main():
    released = asyncio.create_task(release())
    async with txraft.serve("raft.conf", Slow):
        print(released.done())
"""


@pytest.mark.full
def test_the_loop_runs_while_a_child_imports_the_class(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)
    (path.parent / "slow.py").write_text(WAITING)
    done = run([sys.executable, "-c", "import asyncio, slow; asyncio.run(slow.main())"], path.parent)
    assert (done.stdout, done.stderr) == ("True\n", "")


@pytest.mark.full
def test_a_failed_server_ends_its_calls_and_leaves_the_program_alone(tmp_path: pathlib.Path) -> None:
    paths = configure(tmp_path, 2)

    async def main() -> None:
        async with txraft.serve(paths[0], Bank) as server:
            # One of two servers has no majority, so this call waits.
            pending = asyncio.create_task(server.call(Bank.deposit, "ann", 20))
            failed = asyncio.create_task(server.when_failed())
            await asyncio.sleep(0)
            server.node.fail_with(StorageError("the disk is gone"))
            assert str(await failed) == "the disk is gone"
            with pytest.raises((Unavailable, OutcomeUnknown), match="this server has stopped: the disk is gone"):
                await pending
            with pytest.raises(Stopped, match="this server has stopped: the disk is gone"):
                await server.call(Bank.balance, "ann")
        async with txraft.serve(paths[0], Bank) as server, txraft.serve(paths[1], Bank):
            assert await server.call(Bank.deposit, "ann", 20) == 20
        with pytest.raises(Stopped, match="this server has stopped"):
            await server.call(Bank.balance, "ann")

    asyncio.run(main())


@pytest.mark.full
def test_the_other_servers_answer_the_pending_calls_of_a_failed_server(tmp_path: pathlib.Path, monkeypatch) -> None:
    paths = configure(tmp_path, 3)

    async def main() -> None:
        async with contextlib.AsyncExitStack() as stack:
            servers = [await stack.enter_async_context(txraft.serve(path, Bank)) for path in paths]
            assert await servers[0].call(Bank.deposit, "bob", 1) == 1
            [leader] = [server for server in servers if server.node.status().role == "leader"]
            assert await leader.call(Bank.deposit, "bob", 1) == 2
            [port] = [host.ports[0] for part in leader._service._made.parts for host in part if isinstance(host, Host)]
            assert "this program" in [each.address for each in port.factory.connections]
            logged = leader.node.raft.log.last_index
            pending = asyncio.gather(*(leader.call(Bank.deposit, "ann", 1) for _ in range(50)))
            while leader.node.raft.log.last_index == logged:
                await asyncio.sleep(0)
            leader.node.fail_with(StorageError("the disk is gone"))
            await leader.when_failed()
            with pytest.raises(Stopped, match="the disk is gone"):
                await leader.call(Bank.balance, "ann")
            assert sorted(await pending) == list(range(1, 51))
            servers.remove(leader)
            assert await servers[0].call(Bank.balance, "ann") == 50
            # Now no server is left to answer.
            monkeypatch.setattr("txraft.server.embedded.embedding.FAILOVER_S", 0.05)
            servers[1].node.fail_with(StorageError("the disk is gone"))
            unanswered = asyncio.create_task(servers[0].call(Bank.deposit, "ann", 1))
            await asyncio.sleep(0)
            servers[0].node.fail_with(StorageError("this disk, too"))
            with pytest.raises((Unavailable, OutcomeUnknown), match="this server has stopped: this disk, too"):
                await unanswered

    asyncio.run(main())


@pytest.mark.full
def test_a_callback_of_a_failed_call_can_start_the_server_again(tmp_path: pathlib.Path) -> None:
    """With Twisted, callbacks run in the middle of the stop."""
    [path] = configure(tmp_path)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        reactor = LoopReactor(loop)
        server = RaftService(path, Bank, reactor)

        async def start_again() -> int:
            with pytest.raises((Unavailable, OutcomeUnknown), match="the disk is gone"):
                await server.call(Bank.balance, "ann")
            await server.stopService()
            server.startService()
            return await server.call(Bank.deposit, "ann", 20)

        server.startService()
        paid = Deferred.fromCoroutine(start_again())
        server.node.fail_with(StorageError("the disk is gone"))
        assert await paid.asFuture(loop) == 20
        await server.stopService().asFuture(loop)
        await reactor.close()

    asyncio.run(main())


@pytest.mark.full
def test_a_server_watches_a_query_until_it_stops(tmp_path: pathlib.Path) -> None:
    paths = configure(tmp_path, 2)

    async def main() -> None:
        async with txraft.serve(paths[0], Bank) as one, txraft.serve(paths[1], Bank) as two:
            watch = one.watch(Bank.balance, "ann")
            for balance in (0, 20, 40):
                assert await anext(watch) == balance
                await two.call(Bank.deposit, "ann", 20)
            waiting = one.watch(Bank.balance, "bob")
            assert await anext(waiting) == 0
            last = asyncio.create_task(anext(waiting))
            await asyncio.sleep(0)
        for ended in (last, anext(watch)):
            with pytest.raises(Unavailable, match="this server has stopped"):
                await ended
        with pytest.raises(Stopped, match="this server has stopped"):
            await anext(one.watch(Bank.balance, "ann"))

    asyncio.run(main())


@pytest.mark.full
def test_an_exception_or_a_cancellation_stops_the_server(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)

    async def fail() -> None:
        async with txraft.serve(path, Bank):
            raise LookupError("in the body")

    async def wait(is_running: asyncio.Event) -> None:
        async with txraft.serve(path, Bank) as server:
            await server.call(Bank.balance, "ann")
            is_running.set()
            await asyncio.Event().wait()

    async def main() -> None:
        with pytest.raises(LookupError, match="in the body"):
            await fail()
        is_running = asyncio.Event()
        waiting = asyncio.create_task(wait(is_running))
        await is_running.wait()
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        async with txraft.serve(path, Bank) as server:
            assert await server.call(Bank.balance, "ann") == 0

    asyncio.run(main())


@pytest.mark.full
def test_a_cancellation_while_the_server_stops_leaves_nothing_behind(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)

    async def pay() -> None:
        task = asyncio.current_task()
        assert task is not None
        async with txraft.serve(path, Bank) as server:
            await server.call(Bank.deposit, "ann", 20)
            # This ends the next `await`, which is that of the stop.
            task.cancel()

    # The event loop ends at once. The data directory would still be locked if the server hadn't stopped.
    for _ in range(2):
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(pay())


@pytest.mark.full
def test_a_server_stops_while_all_threads_of_the_program_are_busy(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)
    is_over = threading.Event()

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        job = asyncio.create_task(asyncio.to_thread(is_over.wait, 20))
        async with txraft.serve(path, Bank) as server:
            assert await server.call(Bank.deposit, "ann", 20) == 20
        assert not job.done()
        is_over.set()
        await job

    asyncio.run(main())


@pytest.mark.full
def test_a_server_starts_again_although_the_program_has_forked(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)

    async def main() -> None:
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
            for attempt in range(2):
                async with txraft.serve(path, Bank) as server:
                    assert await server.call(Bank.deposit, "ann", 1) == attempt + 1
                    # The first time, this starts a process. It has the server's files and sockets, and lives on.
                    assert await asyncio.get_running_loop().run_in_executor(pool, abs, -1) == 1

    asyncio.run(main())


@pytest.mark.full
def test_other_threads_can_call_and_watch(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)
    address = "127.0.0.1:{}".format(*re.findall(r"client_port=(\d+)", path.read_text()))

    async def first(results: Any) -> int:
        return int(await anext(results))

    async def main() -> Any:
        async with txraft.serve(path, Bank) as server, AsyncClient(Bank, address) as client:
            assert await asyncio.to_thread(server.call_blocking, Bank.deposit, "ann", 1) == 1
            for balance, each in enumerate((server, client), 2):
                assert await asyncio.to_thread(asyncio.run, each.call(Bank.deposit, "ann", 1)) == balance
                assert await asyncio.to_thread(asyncio.run, first(each.watch(Bank.balance, "ann"))) == balance
            with pytest.raises(RuntimeError, match="would block the event loop for ever"):
                server.call_blocking(Bank.deposit, "ann", 1)
        return server

    with pytest.raises(Stopped, match="has ended"):
        asyncio.run(main()).call_blocking(Bank.balance, "ann")


THREADS = """
from bank import Bank
from twisted.internet.task import react
from twisted.internet.threads import deferToThread
from txraft import RaftService

async def main(reactor):
    server = RaftService("raft.conf", Bank)
    server.startService()
    print(await deferToThread(server.call_blocking, Bank.deposit, "ann", 20))
    print(await deferToThread(server.call, Bank.deposit, "ann", 1).addErrback(lambda failure: repr(failure.value)))
    await server.stopService()

react(main)
"""


@pytest.mark.full
def test_a_thread_of_twisted_can_call_and_is_told_how(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)
    prepare(path.parent)
    ended = run([sys.executable, "-c", THREADS], path.parent)
    assert re.match(r"20\nRuntimeError.*only the reactor's thread may call this", ended.stdout), ended.stderr


@pytest.mark.full
def test_a_blocking_call_of_the_service_uses_its_own_call_and_ends_with_it(tmp_path, monkeypatch) -> None:
    class Doubling(RaftService):
        def call(self, method, account, amount):
            return super().call(method, account, 2 * amount)

    errors = []

    def call_late(server):
        try:
            server.call_blocking(Bank.deposit, "ann", 1)
        except Unavailable as error:
            errors.append(str(error))

    async def main() -> None:
        loop = asyncio.get_running_loop()
        server = Doubling(*configure(tmp_path), Bank, reactor := LoopReactor(loop))
        server.startService()
        monkeypatch.setattr("txraft.client.embedded.own_client.is_other_thread", lambda _: True)
        try:
            assert await asyncio.to_thread(server.call_blocking, Bank.deposit, "ann", 10) == 20
            # A reactor that ends before it begins the call.
            real, has_asked = reactor.callFromThread, asyncio.Event()

            def hold_back(function, *args):
                if threading.current_thread().name.startswith("txraft"):
                    real(function, *args)
                else:
                    real(has_asked.set)

            monkeypatch.setattr(reactor, "callFromThread", hold_back)
            # A daemon, so that a call that hangs fails this test, and doesn't keep pytest alive.
            late = threading.Thread(target=call_late, args=[server], daemon=True)
            late.start()
            await has_asked.wait()
        finally:
            await server.stopService().asFuture(loop)
            await reactor.close()
        late.join(10)
        assert errors == ["this server has stopped"]

    asyncio.run(main())


class Shelf(Machine):
    things: list[Any]

    @machine_command
    def put(self, count: int, is_storable: bool = True, padding: str = "") -> int:
        self.things = [*range(count)] if is_storable else [range(count)]
        return count

    @machine_command
    def add(self) -> int:
        self.things.append(len(self.things))
        return len(self.things)


@pytest.mark.full
def test_a_command_can_repair_a_state_that_has_filled_the_log(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)

    async def main() -> None:
        async with txraft.serve(path, Shelf, snapshot_log_bytes="1MiB", snapshot_log_limit=2) as server:
            while not server.node.snapshots.limit.is_reached:
                await server.call(Shelf.put, 3, False, "x" * 200_000)
            while not server.node.status().snapshots.taking.failure:
                await asyncio.sleep(0.01)
            why = " ".join(server.node.status().waiting_for)
            assert "Shelf.things has the range range(0, 3), which no snapshot can hold" in why
            assert await server.call(Shelf.put, 3) == 3
            await server.node.take_snapshot().asFuture(asyncio.get_running_loop())

    asyncio.run(main())


@pytest.mark.full
def test_a_server_that_cannot_fork_writes_one_state_in_slices(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    [path] = configure(tmp_path)

    def refuse() -> int:
        raise OSError(12, "Cannot allocate memory")

    async def main() -> None:
        async with txraft.serve(path, Shelf, snapshot_slice_ms=1) as server:
            await server.call(Shelf.put, 300_000)
            monkeypatch.setattr(os, "fork", refuse)
            taken = server.node.take_snapshot().asFuture(asyncio.get_running_loop())
            while not server.node.snapshots.taker.holds_state:
                assert not taken.done()
                await asyncio.sleep(0)
            assert await server.call(Shelf.add) == 300_001
            await taken
        async with txraft.serve(path, Shelf) as server:
            assert await server.call(Shelf.add) == 300_002

    asyncio.run(main())


def start_error(path: pathlib.Path, machine: Any = Bank) -> str:
    async def start() -> None:
        async with txraft.serve(path, machine):
            pass

    with pytest.raises(CannotStart) as caught:
        asyncio.run(start())
    return str(caught.value)


@pytest.mark.full
def test_errors_at_the_start_say_what_is_wrong(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)
    text = path.read_text()
    missing = tmp_path / "raft.conf"
    assert start_error(missing).startswith(f"{missing}: can't read this file: No such file or directory")
    path.write_text(f"{text}client_prt=1\n")
    assert start_error(path) == f"{path}:5: unknown key client_prt; did you mean client_port?"
    path.write_text(text)
    assert "Machine can't be served: " in start_error(path, Machine)
    assert start_error(path, "bank:Bank").startswith("'bank:Bank' is not a plugin; name a subclass of txraft.Machine")
    with pytest.raises(Stopped, match="this server hasn't been started"):
        asyncio.run(txraft.serve(path, Bank).call(Bank.balance, "ann"))

    async def start_twice() -> None:
        async with txraft.serve(path, Bank) as server:
            await server.call(Bank.deposit, "ann", 20)
            async with txraft.serve(path, Bank):
                pass

    with pytest.raises(CannotStart, match=rf"{path}:2: .*Address already in use"):
        asyncio.run(start_twice())
    assert re.search(r"\bbank\b.*\bshop\b|\bshop\b.*\bbank\b", start_error(path, Shop))
    state = path.parent / "raft-data" / "raft.state"
    state.write_bytes(b"?" + state.read_bytes()[1:])
    assert re.match(f"data_dir: .*{state}", start_error(path))


def test_importing_txraft_imports_neither_twisted_nor_asyncio(tmp_path: pathlib.Path) -> None:
    program = "import sys, txraft; print([name for name in ('twisted', 'asyncio') if name in sys.modules])"
    assert run([sys.executable, "-c", program], tmp_path).stdout == "[]\n"


# -- the examples in docs/embed.md


@pytest.mark.full
def test_the_short_programs_pay(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)
    prepare(path.parent)
    for program, balance in ((ASYNCIO, "20\n"), (REACT, "40\n"), (BLOCKING, "60\n")):
        ended = run([sys.executable, "-c", program], path.parent)
        assert (ended.returncode, ended.stdout) == (0, balance), ended.stderr


@pytest.mark.full
def test_the_tools_work_with_a_server_that_has_no_file(shell: Shell, tmp_path: pathlib.Path) -> None:
    prepare(tmp_path)
    ports = "rpc_port={}, client_port={}, http_server_port=None, ".format(*free_ports(2))
    program = ASYNCIO.replace(
        'txraft.serve("raft.conf", Bank)', WITHOUT_FILE.strip().replace("Bank, ", f"Bank, {ports}")
    )
    assert run([sys.executable, "-c", program], tmp_path).stdout == "20\n"
    checked = run(shell("twistd raftcore --config bank-data/embedded.conf --check-config"), tmp_path)
    assert re.match(rf"ok: .*state machine bank, data in {tmp_path}/bank-data\n", checked.stdout), checked.stderr


@pytest.mark.full
def test_the_tools_work_with_a_file_that_names_no_state_machine(shell: Shell, tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)
    prepare(path.parent)
    assert run([sys.executable, "-c", ASYNCIO], path.parent).stdout == "20\n"
    check = shell("twistd raftcore --config raft.conf --check-config")
    assert "state machine bank" in run(check, path.parent).stdout
    # As release 0.2 has left it.
    (path.parent / "raft-data" / "embedded.conf").unlink()
    refused = run(check, path.parent)
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "data of the state machine 'bank', but the configuration says 'kv'" in refused.stderr
    recovered = run(shell("raftctl recover --config raft.conf"), path.parent)
    assert "already a cluster with the voters" in recovered.stdout, recovered.stderr


@pytest.mark.full
def test_a_backup_is_restored_with_a_file_that_names_no_state_machine(shell: Shell, tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)

    async def pay() -> int:
        async with txraft.serve(path, Bank) as server:
            balance = await server.call(Bank.deposit, "ann", 20)
            await server.node.take_snapshot().asFuture(asyncio.get_running_loop())
            return balance

    asyncio.run(pay())
    [saved] = (path.parent / "raft-data").rename(tmp_path / "lost").glob("snapshots/*")
    restored = run(shell(f"raftctl restore {saved} --config raft.conf"), path.parent)
    assert restored.returncode == 0, restored.stderr
    assert asyncio.run(pay()) == 40


def test_a_wrong_argument_is_named() -> None:
    with pytest.raises(CannotStart, match=r"the argument client_prt: unknown key client_prt; did you mean client_port"):
        asyncio.run(txraft.serve(Bank, client_prt=1).__aenter__())


LOGGED = """
import asyncio, sys, txraft
from twisted.logger import globalLogBeginner, textFileLogObserver

class Clock(txraft.Machine):
    read = txraft.query(lambda self: 0)

async def main():
    async with txraft.serve("raft.conf", Clock):
        pass

if sys.argv[1:]:
    globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stdout)], redirectStandardIO=False)
asyncio.run(main())
"""


@pytest.mark.full
def test_warnings_go_to_the_logging_of_python_unless_that_of_twisted_is_set_up(tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)
    (path.parent / "clock.py").write_text(LOGGED)
    warning = "Clock.read has the name '<lambda>'"
    plain, twisted = (run([sys.executable, "clock.py", *more], path.parent) for more in ((), ("twisted",)))
    assert (plain.stdout, plain.stderr.count(warning)) == ("", 1)
    assert (twisted.stdout.count(warning), twisted.stderr) == (1, "")


@pytest.mark.full
def test_twistd_runs_the_service_and_reports_that_it_can_not_start(shell: Shell, tmp_path: pathlib.Path) -> None:
    [path] = configure(tmp_path)
    prepare(path.parent)
    [port] = free_ports(1)
    (path.parent / "bank.tac").write_text(TAC + TELLER.replace("8900", str(port)))
    # `exec` of the test's shell takes no variables.
    line = command("PYTHONPATH=. twistd").removeprefix("PYTHONPATH=. ")
    output = path.parent / "output"
    with started(shell(line), path.parent, path.parent) as twistd:
        wait_until(lambda: "leader in term" in output.read_text(), "a leader")
        with socket.create_connection(("127.0.0.1", port), 30) as teller:
            teller.sendall(b"ann\r\n")
            assert teller.recv(99) == b"0\r\n"
        (path.parent / "bank.tac").write_text(TAC)
        second = run(shell(f"{line} --pidfile=second"), path.parent, str(path.parent))
        assert second.returncode == 1
        assert re.search(r"CannotStart: .*raft.conf:2: .*Address already in use", second.stdout + second.stderr)
        twistd.terminate()
        twistd.wait(30)


@pytest.mark.full
def test_calls_go_on_when_one_of_three_programs_is_killed(shell: Shell, tmp_path: pathlib.Path) -> None:
    paths, ports = configure(tmp_path, 3), free_ports(3)

    def pay(port: int) -> Sequence[str]:
        url = command("curl -X POST").split("'")[1].replace("8000", str(port))
        try:
            return httpx.post(url, timeout=60).text.splitlines()
        except httpx.TransportError:
            return []

    programs: list[subprocess.Popen[bytes]] = []
    try:
        for path, port in zip(paths, ports, strict=True):
            prepare(path.parent)
            (path.parent / "app.py").write_text(FASTAPI)
            line = [sys.executable, "-m", *command("uvicorn app:app").split(), "--port", str(port)]
            environment = os.environ | {"PYTHONPATH": str(ROOT)}
            programs.append(subprocess.Popen(line, cwd=path.parent, env=environment))
        wait_until(lambda: pay(ports[0]) == transcript("curl -X POST"), "the first call")
        wait_until(lambda: pay(ports[1]), "the second program")
        wait_until(lambda: pay(ports[2]), "the third program")
        programs[0].kill()
        assert [pay(port) for port in ports[1:]] == [["80"], ["100"]]
        programs[1].send_signal(signal.SIGINT)
        assert programs[1].wait(60) in (0, -signal.SIGINT), "uvicorn ends as without txraft"
    finally:
        for program in programs:
            program.kill()
            program.wait()
