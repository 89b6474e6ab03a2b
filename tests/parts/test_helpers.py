"""`hold` and `work` with each kind of client, at a real server in a thread of this process."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import pathlib
import signal
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred

from tests.support.lone_parts import seconds
from tests.support.processes import DEADLINE_S, free_ports, wait_until
from txraft import Machine, command, serve
from txraft.client import AsyncClient, DeferredClient, Remote, connect
from txraft.errors import Unavailable
from txraft.parts import Claimed, JobLost, Jobs, LockLost, Locks, LockTimeout, QueueFull, Schedule, leases
from txraft.parts.jobs import state, working
from txraft.parts.locks import holding
from txraft.server.embedded.embedding import LoopReactor
from txraft.typed import port

SHORT = seconds(1)
"""A lease that tests can outlast."""
DAY = timedelta(days=1)


@dataclass
class Picky:
    """Can be made, but not decoded."""

    value: Any

    def __post_init__(self) -> None:
        if self.value == "refused":
            raise KeyError("not this one")


class OneAtATime(Jobs[str]):
    @command
    def claim(self, worker: str, lease: timedelta = SHORT, queue: str = "") -> Claimed[str] | None:
        is_busy = any(each.running for each in self.overview()) and self.job_of(worker) is None
        return None if is_busy else super().claim(worker, lease, queue)


class Shop(Machine):
    limited: OneAtATime
    picky: Jobs[Picky]
    orders: list[str]
    mails: Jobs[str]
    locks: Locks
    few: Jobs[str] = Jobs(max_jobs=1)
    schedule: Schedule

    @command
    def order(self, item: str) -> None:
        self.orders.append(item)
        self.mails.put(f"Thank you for ordering {item}")

    @command
    def careful_order(self, item: str, token: int) -> int:
        self.locks.require("orders", token)
        self.few.require_space()
        self.orders.append(item)
        return self.few.put(item)

    @command
    def put_a_number(self, queue: str) -> None:
        self.mails.put(17, queue=queue, attempts=1)

    @command
    def put_spoiled(self, queue: str, how: str, attempts: int = 1) -> None:
        payload = Picky(None)
        payload.value = {"half an emoji": "\ud83d", "large": "x" * 300_000, "an object": Ellipsis}.get(how, how)
        self.picky.put(payload, queue=queue, attempts=attempts, backoff=DAY)

    @command
    def sent(self, id: int, token: int) -> None:
        self.orders.append(self.mails.complete(id, token))

    @command
    def rob(self, name: str) -> None:
        self.locks.release(name, *self.locks._locks[name].holders)


class Server:
    """A cluster of one server, which tests can stop and start."""

    def __init__(self, directory: pathlib.Path) -> None:
        rpc_port, client_port = free_ports(2)
        self.address = f"127.0.0.1:{client_port}"
        self._settings = {"data_dir": directory, "rpc_port": rpc_port, "client_port": client_port}

    def start(self) -> None:
        async def run() -> None:
            async with serve(Shop, http_server_port=None, **self._settings) as self.embedded:
                await self.embedded.call(Shop.locks.size)
                self.loop, self._stopping = asyncio.get_running_loop(), asyncio.Event()
                is_up.set()
                await self._stopping.wait()

        is_up = threading.Event()
        self._thread = threading.Thread(target=asyncio.run, args=[run()], daemon=True)
        self._thread.start()
        assert is_up.wait(DEADLINE_S)

    def stop(self) -> None:
        self.loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(DEADLINE_S)

    @contextlib.contextmanager
    def down(self) -> Iterator[None]:
        self.stop()
        try:
            yield
        finally:
            self.start()

    @property
    def entries(self) -> int:
        return self.embedded.node.raft.log.last_index


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = Server(tmp_path_factory.mktemp("parts"))
    server.start()
    yield server
    server.stop()


@pytest.fixture
def shop(server: Server) -> Iterator[Shop]:
    with connect(Shop, server.address) as shop:
        yield shop
        ours = ("txraft lock", "txraft worker", "txraft leases")
        wait_until(lambda: not any(each.name.startswith(ours) for each in threading.enumerate()), "threads end")


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """A name of this test's own, for a lock or a queue."""
    return request.node.name


Run = Callable[[Callable[[Any], Awaitable[Any]]], Any]


@pytest.fixture(params=["asyncio", "twisted", "embedded"])
def run(request: pytest.FixtureRequest, server: Server) -> Run:
    """Runs a coroutine function with a client of each kind that doesn't block."""

    async def with_asyncio(work: Any) -> Any:
        async with AsyncClient(Shop, server.address) as client:
            return await work(client)

    async def with_twisted(work: Any) -> Any:
        reactor = LoopReactor(asyncio.get_running_loop())
        client = DeferredClient(reactor, Shop, server.address)
        try:
            return await Deferred.fromCoroutine(work(client)).asFuture(asyncio.get_running_loop())
        finally:
            client.close()
            await reactor.close()

    if request.param == "embedded":
        return lambda work: asyncio.run_coroutine_threadsafe(work(server.embedded), server.loop).result(DEADLINE_S)
    wrapper = with_asyncio if request.param == "asyncio" else with_twisted
    return lambda work: asyncio.run(asyncio.wait_for(wrapper(work), DEADLINE_S))


def counts(shop: Shop, queue: str) -> tuple[int, int, int]:
    """Return how many jobs wait, run and have failed."""
    found = [(each.waiting, each.running, each.failed) for each in shop.mails.overview(1000) if each.name == queue]
    return found[0] if found else (0, 0, 0)


def attempts(shop: Shop, queue: str) -> list[int]:
    """Return how many attempts each job has used."""
    return [each.attempt for each in shop.mails.listing(queue)]


def waiting(shop: Shop, name: str) -> int:
    return sum(each.waiting for each in shop.locks.overview() if each.name == name)


def idle(server: Server, queue: str) -> int:
    found = server.embedded.node.machine.machine.mails._queues.get(queue)
    return len(found.idle) if found else 0


# -- locks


def test_a_command_checks_a_token_and_the_space_before_it_changes_anything(shop: Shop) -> None:
    with shop.locks.hold("orders") as lock:
        assert shop.careful_order("tea", lock.token) == 1
        with pytest.raises(QueueFull):
            shop.careful_order("milk", lock.token)
    with pytest.raises(LockLost, match="doesn't hold the lock 'orders'"):
        shop.careful_order("rum", lock.token)
    with pytest.raises(LockLost, match="isn't held outside of `with`"):
        lock.check()


def test_threads_get_a_lock_in_the_order_in_which_they_came(shop: Shop, name: str) -> None:
    def hold() -> int:
        with shop.locks.hold(name) as lock:
            return lock.token

    with ThreadPoolExecutor(3) as pool, shop.locks.hold(name, owner="first") as lock:
        tokens = []
        for number in (1, 2, 3):
            tokens.append(pool.submit(hold))
            wait_until(lambda: waiting(shop, name) == number, "it waits")  # noqa: B023
        assert shop.locks.owner(name) == "first"
    assert [each.result() - lock.token for each in tokens] == [1, 2, 3]


@pytest.mark.parametrize("timeout_s", [0, 0.05])
def test_a_waiter_whose_time_is_over_leaves_the_line(shop: Shop, name: str, timeout_s: float) -> None:
    with shop.locks.hold(name, count=2, timeout=seconds(timeout_s)), shop.locks.hold(name, count=2):
        with pytest.raises(LockTimeout, match="is still held by others"):
            shop.locks.hold(name, count=2, timeout=seconds(timeout_s)).__enter__()
        with pytest.raises(ValueError, match="in use with count=2"):
            shop.locks.hold(name).__enter__()
        assert waiting(shop, name) == 0
    assert shop.locks.owner(name) is None


def test_leases_and_places_are_renewed_while_the_body_blocks_the_event_loop(
    server: Server, shop: Shop, name: str
) -> None:
    def wait_in_line() -> int:
        with shop.locks.hold(name, lease=SHORT) as lock:
            return lock.token

    async def main() -> None:
        async with AsyncClient(Shop, server.address) as client:
            async for job in client.part(Shop.mails).work(name, lease=SHORT):
                async with job, client.part(Shop.locks).hold(name, lease=SHORT) as lock:
                    waiter = pool.submit(wait_in_line)
                    time.sleep(1.5 * SHORT.total_seconds())
                    seen.append((lock.is_held, job.is_held, waiting(shop, name), shop.mails.claim("other", queue=name)))
                break
        assert waiter.result() == lock.token + 1

    seen: list[object] = []
    shop.mails.put("a", queue=name)
    with ThreadPoolExecutor(1) as pool:
        asyncio.run(main())
    assert (seen, counts(shop, name)) == ([(True, True, 1, None)], (0, 0, 0))


def test_a_holder_knows_by_its_own_clock_that_a_pause_may_have_cost_the_lock(
    shop: Shop, name: str, monkeypatch
) -> None:
    real = leases.clock
    with pytest.raises(LockLost, match="wasn't renewed in time"), shop.locks.hold(name) as lock:
        monkeypatch.setattr(leases, "clock", lambda: real() + 27)
        seen = lock.is_held
        monkeypatch.undo()
        assert (seen, lock.is_held, shop.locks.owner(name)) == (False, False, leases.process_name())


class SlowAnswers:
    """Stops the holders' clock at `now`. The answers to one command take `DELAY_S`, and other renewals fail."""

    DELAY_S = 40
    LEASE = seconds(100)

    def __init__(self, monkeypatch: pytest.MonkeyPatch, command: Callable[..., object]) -> None:
        self.now = 0.0
        real = Remote.call

        async def call(remote: Remote, method: Any, /, *args: object) -> object:
            called = method.method.__name__.rpartition(".")[2]
            if called == "renew" != command.__name__:
                raise Unavailable("no renewal")
            result = await real(remote, method, *args)
            self.now += self.DELAY_S * (called == command.__name__)
            return result

        monkeypatch.setattr(Remote, "call", call)
        for module in (leases, holding, working):
            monkeypatch.setattr(module, "clock", lambda: self.now)

    def held_at(self, is_held: Callable[[], bool], *times: float) -> list[bool]:
        found = []
        for self.now in times:
            found.append(is_held())
        return found


def test_the_lease_of_a_lock_counts_from_the_request(shop: Shop, name: str, monkeypatch) -> None:
    """The servers may have begun it at once. From a late answer, it would last until the next holder has the lock."""
    slow = SlowAnswers(monkeypatch, Locks.acquire)
    with contextlib.suppress(LockLost), shop.locks.hold(name, lease=slow.LEASE) as lock:
        seen = slow.now, slow.held_at(lambda: lock.is_held, 89, 91)
    assert seen == (slow.DELAY_S, [True, False])


def test_the_lease_of_a_job_counts_from_the_request(shop: Shop, name: str, monkeypatch) -> None:
    shop.mails.put("a", queue=name)
    slow = SlowAnswers(monkeypatch, Jobs.claim_next)
    with contextlib.closing(iter(shop.mails.work(name, lease=slow.LEASE))) as loop, next(loop) as job:
        seen = slow.now, slow.held_at(lambda: job.is_held, 89, 91)
    assert seen == (slow.DELAY_S, [True, False])


def test_a_holder_is_called_back_while_the_cluster_is_down(server: Server, shop: Shop, name: str) -> None:
    lost = threading.Event()
    hold = shop.locks.hold(name, lease=SHORT, on_lost=lost.set)
    with pytest.raises(LockLost, match="wasn't renewed in time"), hold, server.down():
        assert lost.wait(DEADLINE_S)


@pytest.mark.parametrize("hangs", [True, False])
def test_a_holder_is_called_back_if_the_look_up_of_the_server_hangs_or_fails(
    shop: Shop, name: str, monkeypatch, hangs: bool
) -> None:
    def broken(*_: object, **__: object) -> None:
        if hangs:
            is_over.wait()
        raise OSError("too many open files")

    lost, is_over = threading.Event(), threading.Event()
    why = r"wasn't renewed in time" + ("" if hangs else r" \(.*too many open files")
    try:
        hold = shop.locks.hold(name, lease=SHORT, on_lost=lost.set)
        with pytest.raises(LockLost, match=why), hold, monkeypatch.context() as patch:
            patch.setattr("socket.getaddrinfo", broken)
            assert lost.wait(DEADLINE_S)
    finally:
        is_over.set()


def test_one_thread_renews_many_locks_while_a_callback_hangs(server: Server, shop: Shop, name: str) -> None:
    def hang() -> None:
        is_called.set()
        is_over.wait()

    is_called, is_over, threads = threading.Event(), threading.Event(), threading.active_count()
    with contextlib.ExitStack() as stack:
        stack.callback(is_over.set)
        stack.enter_context(pytest.raises(LockLost, match="the cluster has ended its lease"))
        stack.enter_context(shop.locks.hold(name, lease=SHORT, on_lost=hang))
        held = [stack.enter_context(shop.locks.hold(f"{name} {each}", lease=2 * SHORT)) for each in range(50)]
        shop.rob(name)
        assert is_called.wait(DEADLINE_S)
        since = leases.clock()
        wait_until(lambda: all(each._lease.asked > since for each in held), "all are renewed")
        # The other one has the callback.
        assert (all(each.is_held for each in held), threading.active_count() - threads) == (True, 2)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_child_renews_its_own_locks(shop: Shop, name: str) -> None:
    with shop.locks.hold(name) as parents:
        if not (child := os.fork()):
            status = 1
            try:
                with shop.locks.hold(f"{name} child", lease=SHORT) as lock:
                    first = lock._lease.asked
                    wait_until(lambda: lock._lease.asked > first or not lock.is_held, "a renewal")
                status = 0
            finally:
                os._exit(status)
        assert (os.waitpid(child, 0)[1], parents.is_held) == (0, True)


def test_a_lost_lock_cancels_its_body_in_asyncio(server: Server, shop: Shop, name: str) -> None:
    async def main() -> None:
        async with AsyncClient(Shop, server.address) as client:
            with pytest.raises(LockLost, match="the cluster has ended its lease"):
                async with client.part(Shop.locks).hold(name, lease=SHORT):
                    await client.call(Shop.rob, name)
                    await asyncio.Event().wait()
            assert asyncio.current_task().cancelling() == 0

    asyncio.run(asyncio.wait_for(main(), DEADLINE_S))


def test_a_cancelled_waiter_leaves_the_line(server: Server, shop: Shop, name: str) -> None:
    async def main() -> None:
        async with AsyncClient(Shop, server.address) as client, client.part(Shop.locks).hold(name):
            waiter = asyncio.create_task(client.part(Shop.locks).hold(name).__aenter__())
            await asyncio.to_thread(wait_until, lambda: waiting(shop, name) == 1, "it waits")
            waiter.cancel()
            await asyncio.wait([waiter])
            assert (waiter.cancelled(), waiting(shop, name)) == (True, 0)

    asyncio.run(main())


# -- jobs


def test_the_first_example_runs(shop: Shop) -> None:
    sent = []
    shop.order("tea")
    for job in shop.mails.work(lease=timedelta(seconds=30)):
        with job:
            sent.append((job.payload, job.attempt))
        break
    assert (sent, counts(shop, "")) == ([("Thank you for ordering tea", 1)], (0, 0, 0))


@pytest.fixture
def records(monkeypatch) -> list[logging.LogRecord]:
    """The log of the parts. pytest doesn't get it, since it can't pass broken Unicode between its processes."""
    kept: list[logging.LogRecord] = []
    # A filter that returns None drops the record.
    monkeypatch.setattr(logging.getLogger("txraft.parts"), "filters", [kept.append])
    return kept


def test_each_client_holds_locks_and_goes_on_after_an_exception(run: Run, shop: Shop, name: str, records) -> None:
    async def work(client: Any) -> None:
        worker = client.part(Shop.mails).work(name)
        async with client.part(Shop.locks).hold(name, owner="me"):
            assert await client.call(Shop.locks.owner, name) == "me"
            async for job in worker:
                async with job:
                    seen.append((job.payload, job.attempt))
                    if len(seen) == 3:
                        worker.stop()
                    if job.payload == "bad":
                        raise OSError("no \udc80 mail")

    seen: list[object] = []
    shop.mails.put("bad", queue=name, attempts=2, backoff=seconds(0.05))
    shop.mails.put("good", queue=name)
    run(work)
    assert seen == [("bad", 1), ("good", 1), ("bad", 2)]
    assert [each.error for each in shop.mails.failed(name)] == ["OSError: no \\udc80 mail"]
    assert [each.exc_info[0] for each in records] == [OSError, OSError]
    assert shop.locks.owner(name) is None


def test_break_gives_the_next_job_back_with_each_client(run: Run, shop: Shop, name: str) -> None:
    async def work(client: Any) -> None:
        async for job in client.part(Shop.mails).work(name, lease=timedelta(days=1)):
            async with job:
                break

    for payload in "ab":
        shop.mails.put(payload, queue=name)
    run(work)
    wait_until(lambda: counts(shop, name) == (1, 0, 0), "the job is back")
    assert shop.mails.claim("next " + name, queue=name).attempt == 1


def test_stop_ends_an_idle_loop_with_each_client(run: Run, server: Server, name: str) -> None:
    async def work(client: Any) -> list[object]:
        worker, loop = client.part(Shop.mails).work(name), asyncio.get_running_loop()
        stopping = loop.run_in_executor(None, wait_until, lambda: idle(server, name), "it is idle")
        stopping.add_done_callback(lambda _: worker.stop())
        return [job async for job in worker]

    assert (run(work), idle(server, name)) == ([], 0)


def test_a_cancellation_ends_the_loop_and_the_attempt(run: Run, shop: Shop, name: str) -> None:
    async def work(client: Any) -> None:
        kind = CancelledError if isinstance(client, DeferredClient) else asyncio.CancelledError
        with pytest.raises(kind):
            async for job in client.part(Shop.mails).work(name):
                async with job:
                    if kind is CancelledError:
                        raise kind
                    asyncio.current_task().cancel()
                    await asyncio.Event().wait()
        if kind is not CancelledError:
            asyncio.current_task().uncancel()

    shop.mails.put("a", queue=name, attempts=1)
    run(work)
    assert counts(shop, name) == (0, 0, 1)


@pytest.mark.parametrize(("error", "expected"), [(KeyboardInterrupt, (1, 0, 0)), (SystemExit, (0, 0, 1))])
def test_ctrl_c_gives_the_job_back_and_exit_counts_as_an_attempt(shop: Shop, name: str, error, expected) -> None:
    shop.mails.put("a", queue=name, attempts=1)
    with pytest.raises(error):
        for job in shop.mails.work(name):
            with job:
                raise error
    assert counts(shop, name) == expected


def test_a_job_that_is_never_entered_is_an_error_and_goes_back(shop: Shop, name: str) -> None:
    shop.mails.put("a", queue=name, attempts=1)
    with pytest.raises(RuntimeError, match="write `with job:` in the loop"):
        [*shop.mails.work(name)]
    job = next(iter(shop.mails.work(name)))
    with pytest.raises(RuntimeError, match="its loop has ended"), job:
        pass
    assert counts(shop, name) == (1, 0, 0)


def test_a_job_costs_one_entry_and_a_slow_loop_does_not_keep_the_next_one(
    server: Server, shop: Shop, name: str
) -> None:
    entries, attempts = [], []
    for payload in "abcd":
        shop.mails.put(payload, queue=name)
    for job in shop.mails.work(name):
        with job:
            entries.append(server.entries)
            attempts.append(job.attempt)
        if job.payload == "c":
            wait_until(lambda: counts(shop, name) == (1, 0, 0), "the next job is back")
        if job.payload == "d":
            break
    assert (entries[2] - entries[0], attempts) == (2, [1, 1, 1, 1])


def test_only_one_of_the_idle_workers_answers_a_put(server: Server, shop: Shop, name: str, monkeypatch) -> None:
    def work() -> None:
        for job in worker:
            with job:
                done.append(job.payload)

    # So that a busy machine doesn't make the first worker look dead.
    monkeypatch.setattr(working, "TURN_S", 20)
    # As with long jobs, for which `put` starts nothing.
    monkeypatch.setattr(working, "SHORT", 0)
    worker, done = shop.mails.work(name), []
    with ThreadPoolExecutor(6) as pool:
        loops = [pool.submit(work) for _ in range(6)]
        try:
            wait_until(lambda: idle(server, name) == 6, "all are idle")
            before = server.entries
            for number in range(10):
                shop.mails.put(str(number), queue=name)
                wait_until(lambda: counts(shop, name) == (0, 0, 0), "the job is done")
            # Put, claim and finish. Timers of other tests' leases may add some.
            assert 30 <= server.entries - before <= 33
        finally:
            worker.stop()
    assert ([each.result() for each in loops], done, idle(server, name)) == ([None] * 6, [*"0123456789"], 0)


def test_a_dead_idle_worker_does_not_keep_a_job_from_the_others(server: Server, shop: Shop, name: str) -> None:
    def work() -> str:
        return next(iter(shop.mails.work(name))).payload

    with ThreadPoolExecutor(1) as pool:
        payload = pool.submit(work)
        wait_until(lambda: idle(server, name), "it is idle")
        shop.mails.claim("dead", queue=name)
        shop.mails.put("a", queue=name, delay=seconds(0.05))
        assert payload.result(DEADLINE_S) == "a"


def test_a_payload_of_the_wrong_type_fails_its_job_and_not_the_worker(shop: Shop, name: str) -> None:
    shop.put_a_number(name)
    shop.mails.put("a", queue=name)
    assert next(iter(shop.mails.work(name))).payload == "a"
    assert counts(shop, name) == (1, 0, 1)


def test_a_worker_of_another_version_uses_up_no_attempt(shop: Shop, server: Server, name: str, caplog: Any) -> None:
    other = type("Shop", (Machine,), {"__annotations__": {"mails": Jobs[list[int]]}})
    shop.mails.put("a", queue=name, attempts=1)
    with connect(other, server.address) as client, ThreadPoolExecutor() as pool:
        worker = client.mails.work(name)
        jobs = pool.submit(list, worker)
        try:
            wait_until(lambda: "a worker" in caplog.text, "it has claimed the job")
        finally:
            worker.stop()
        assert jobs.result(DEADLINE_S) == []
    assert "the active class has another payload type" in caplog.text
    assert shop.mails.claim("fitting", queue=name).attempt == 1


def test_each_kind_of_client_finds_out_that_a_payload_is_to_blame(shop: Shop, name: str, run: Run) -> None:
    async def work(client: Any) -> str | None:
        async for job in client.part(Shop.mails).work(name):
            async with job:
                return job.payload
        return None

    shop.put_a_number(name)
    shop.mails.put("a", queue=name)
    assert run(work) == "a"
    assert counts(shop, name)[2] == 1


def test_payloads_may_be_larger_than_the_result_of_a_command(shop: Shop, name: str) -> None:
    payloads, seen = [each * 100_000 for each in "ab"], []
    for payload in payloads:
        shop.mails.put(payload, queue=name)
    worker = shop.mails.work(name)
    (limit := threading.Timer(DEADLINE_S, worker.stop)).start()
    for job in worker:
        with job:
            seen.append((job.payload, job.attempt))
        if len(seen) == 2:
            break
    limit.cancel()
    assert (seen, counts(shop, name)) == ([(each, 1) for each in payloads], (0, 0, 0))


def test_a_late_finish_is_logged_and_the_loop_goes_on(shop: Shop, name: str, caplog) -> None:
    shop.mails.put("a", queue=name, backoff=timedelta())
    for job in shop.mails.work(name):
        with job:
            if job.attempt == 2:
                break
            shop.mails.fail(job.id, job.token, "as if the lease had ended")
    assert f"job {job.id} may run again: its lease has ended" in caplog.text
    assert counts(shop, name) == (0, 0, 0)


def test_a_worker_and_a_waiter_outlast_an_outage(server: Server, shop: Shop, name: str, caplog) -> None:
    def work() -> None:
        for job in impatient.mails.work(name):
            with job:
                attempts.append(job.attempt)
                assert is_down.wait(DEADLINE_S)
            if len(attempts) == 2:
                break

    def hold() -> None:
        with impatient.locks.hold(name):
            pass

    attempts: list[int] = []
    is_down = threading.Event()
    with ThreadPoolExecutor(2) as pool, connect(Shop, server.address, timeout=0.3) as impatient:
        shop.mails.put("a", queue=name)
        tasks = [pool.submit(work)]
        wait_until(lambda: attempts, "the job runs")
        with server.down():
            is_down.set()
            tasks.append(pool.submit(hold))
            # A new client. One with a connection from before the outage sends its command there: `OutcomeUnknown`.
            with connect(Shop, server.address, timeout=0.3) as new, pytest.raises(Unavailable):
                new.locks.hold(name, timeout=timedelta()).__enter__()
            for who in ("a worker", f"the waiter for the lock {name!r}"):
                wait_until(lambda: f"{who} can't reach the cluster" in caplog.text, "a warning")  # noqa: B023
        shop.mails.put("b", queue=name)
        assert [each.result(DEADLINE_S) for each in tasks] == [None, None]
    assert (attempts, counts(shop, name)) == ([1, 1], (0, 0, 0))


def test_a_loop_ends_with_an_error_when_its_client_is_closed(server: Server, name: str) -> None:
    with ThreadPoolExecutor(1) as pool:
        with connect(Shop, server.address) as shop:
            loop = pool.submit(list, shop.mails.work(name))
            wait_until(lambda: idle(server, name), "it is idle")
        assert isinstance(loop.exception(DEADLINE_S), Unavailable)


@pytest.mark.parametrize("how", ["half an emoji", "large", "an object", "refused"])
def test_a_payload_that_cannot_be_delivered_fails_its_attempt(shop: Shop, name: str, how: str, records, monkeypatch):
    monkeypatch.setattr(port, "MAX_RESULT_BYTES", 200_000)
    for each in (how, "first", how, "second"):
        shop.put_spoiled(name, each)
    seen = []
    for job in shop.picky.work(name):
        with job:
            seen.append(job.payload.value)
        if len(seen) == 2:
            break
    listed = [(each.state, each.error.partition(":")[0]) for each in shop.picky.listing(name)]
    assert (seen, listed) == (["first", "second"], [("failed", "the payload can't be delivered")] * 2)
    assert shop.picky.drop_all(name) == 2


def spoil_calls(monkeypatch, spoil: Callable[[str], object]) -> None:
    """Let a function see the name of each method that a helper has called, before the helper gets the result."""
    real = Remote.call

    async def call(remote: Remote, method: Any, /, *args: object) -> object:
        result = await real(remote, method, *args)
        spoil(method.method.__name__.rpartition(".")[2])
        return result

    monkeypatch.setattr(Remote, "call", call)


def test_a_payload_that_never_arrives_in_time_fails_its_attempt(shop: Shop, name: str, records, monkeypatch) -> None:
    def time_out(method: str) -> None:
        if method == "job_of":
            raise Unavailable("no answer in time")

    shop.mails.put("x" * 100_000, queue=name, attempts=1)
    shop.mails.put("a", queue=name)
    spoil_calls(monkeypatch, time_out)
    assert (next(iter(shop.mails.work(name))).payload, counts(shop, name)) == ("a", (1, 0, 1))


def test_a_payload_that_takes_half_the_lease_to_arrive_is_worked_on(shop: Shop, name: str, monkeypatch) -> None:
    shop.mails.put("x" * 100_000, queue=name)
    slow = SlowAnswers(monkeypatch, Jobs.renew)
    slow.DELAY_S = 0

    def take_long(method: str) -> None:
        slow.now += 60 * (method == "job_of")
        assert slow.now < 100, "the worker has claimed the job again"

    spoil_calls(monkeypatch, take_long)
    with contextlib.closing(iter(shop.mails.work(name, lease=slow.LEASE))) as loop, next(loop) as job:
        seen = job.attempt, job.is_held
    assert (seen, counts(shop, name)) == ((1, True), (0, 0, 0))


def test_an_exception_of_a_signal_handler_is_not_blamed_on_the_payload(shop: Shop, name: str, monkeypatch) -> None:
    def interrupt_once(method: str) -> None:
        if errors:
            raise errors.pop()

    errors = [InterruptedError("shut down")]
    shop.mails.put("a", queue=name, attempts=1)
    spoil_calls(monkeypatch, interrupt_once)
    with pytest.raises(InterruptedError):
        next(iter(shop.mails.work(name)))
    assert counts(shop, name) == (1, 0, 0)


def test_a_command_completes_a_job_and_its_worker_has_no_complaint(shop: Shop, name: str, records) -> None:
    for payload in "ab":
        shop.mails.put(payload, queue=name, attempts=2, backoff=timedelta())
    finished, seen = shop.mails.totals().finished, []
    for job in shop.mails.work(name):
        with job:
            seen.append((job.payload, job.is_last_attempt))
            if seen[-1] == ("b", False):
                shop.mails.fail(job.id, job.token, "as if the lease had ended")
            shop.sent(job.id, job.token)
        if job.is_last_attempt:
            break
    assert seen == [("a", False), ("b", False), ("b", True)]
    assert ([each.exc_info[0] for each in records], shop.mails.totals().finished - finished) == ([JobLost], 2)


async def work_on(server: Server, queue: str, body: Callable[[Any], Awaitable[object]]) -> None:
    """Work until a job's body returns something."""
    async with AsyncClient(Shop, server.address) as client:
        is_done = None
        async for job in client.part(Shop.mails).work(queue, lease=timedelta(days=1)):
            async with job:
                is_done = await body(job)
            if is_done:
                break


def test_a_program_that_ends_after_break_gives_the_next_job_back(server: Server, shop: Shop, name: str, monkeypatch):
    monkeypatch.setattr(working, "PREFETCHED_S", 1000)
    for payload in "ab":
        shop.mails.put(payload, queue=name)
    asyncio.run(work_on(server, name, lambda job: asyncio.sleep(0, True)))
    wait_until(lambda: counts(shop, name) == (1, 0, 0), "the job is back")
    assert attempts(shop, name) == [0]


def test_a_program_that_stops_the_only_server_after_break_gives_the_next_job_back(tmp_path: pathlib.Path) -> None:
    async def main() -> list[tuple[str, int]]:
        async with serve(Shop, http_server_port=None, **settings) as server:
            for payload in "ab":
                await server.call(Shop.mails.put, payload)
            async for job in server.part(Shop.mails).work():
                async with job:
                    break
        async with serve(Shop, http_server_port=None, **settings) as server:
            return [(each.state, each.attempt) for each in await server.call(Shop.mails.listing)]

    settings = dict(zip(("rpc_port", "client_port"), free_ports(2), strict=True), data_dir=tmp_path)
    assert asyncio.run(main()) == [("waiting", 0)]


def test_a_loop_that_nothing_ends_gives_the_next_job_back_at_the_exit(shop: Shop, name: str, monkeypatch) -> None:
    monkeypatch.setattr(working, "PREFETCHED_S", 1000)
    for payload in "ab":
        shop.mails.put(payload, queue=name)
    with contextlib.closing(iter(shop.mails.work(name))) as loop:
        with next(loop):
            pass
        assert counts(shop, name) == (0, 1, 0)
        working._leave_at_exit()
        assert (counts(shop, name), attempts(shop, name)) == ((1, 0, 0), [0])


def test_each_client_claims_a_last_attempt_only_when_its_loop_asks(run: Run, shop: Shop, name: str) -> None:
    async def work(client: Any) -> None:
        async for job in client.part(Shop.mails).work(name, batch=64):
            async with job:
                pass
            seen.append([each.state for each in await client.call(Shop.mails.listing, name)])
            if not seen[-1]:
                break

    seen = []
    fill(shop, name, 3, attempts=1)
    run(work)
    assert seen == [["waiting", "waiting"], ["waiting"], []]


def test_a_job_that_is_done_when_its_client_closes_is_finished(server: Server, shop: Shop, name: str) -> None:
    async def main() -> None:
        async with AsyncClient(Shop, server.address) as client:
            async for job in client.part(Shop.mails).work(name, lease=timedelta(days=1)):
                async with job:
                    await client.__aexit__()

    shop.mails.put("a", queue=name)
    with pytest.raises(Unavailable):
        asyncio.run(main())
    wait_until(lambda: counts(shop, name) == (0, 0, 0), "the job is finished")


def test_a_cancellation_of_the_jobs_own_fails_the_attempt_and_the_loop_goes_on(server, shop, name, records) -> None:
    async def body(job: Any) -> bool:
        if job.payload == "task":
            (task := asyncio.create_task(asyncio.Event().wait())).cancel()
            await task
        elif job.payload == "caught":
            # Like a library that forgets `uncancel`.
            asyncio.current_task().cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
        elif job.payload != "last":
            raise BaseExceptionGroup("", [asyncio.CancelledError()]) if job.payload == "group" else CancelledError()
        return job.payload == "last"

    for payload in ("task", "caught", "task", "group", "twisted", "last"):
        shop.mails.put(payload, queue=name, attempts=1)
    asyncio.run(work_on(server, name, body))
    assert [each.payload for each in shop.mails.listing(name)] == ["task", "task", "group", "twisted"]


def test_a_blocking_loop_goes_on_after_a_cancellation_in_its_job(shop: Shop, name: str, records) -> None:
    shop.mails.put("a", queue=name, backoff=timedelta())
    for job in shop.mails.work(name):
        with job:
            if job.attempt == 2:
                break
            raise asyncio.CancelledError
    assert (job.attempt, counts(shop, name)) == (2, (0, 0, 0))


def test_a_timeout_of_gevent_ends_the_loop_only_if_it_is_outside_of_the_job(shop: Shop, name: str, records) -> None:
    gevent = pytest.importorskip("gevent")
    shop.mails.put("a", queue=name, attempts=2, backoff=timedelta())
    with pytest.raises(gevent.Timeout) as raised, gevent.Timeout(DEADLINE_S) as outer:
        for job in shop.mails.work(name):
            with job, gevent.Timeout(DEADLINE_S) as inner:
                raise outer if job.is_last_attempt else inner
    assert (raised.value, counts(shop, name)) == (outer, (0, 0, 1))


@pytest.mark.parametrize("where", ["main task", "task that outlives its client"])
def test_ctrl_c_under_asyncio_uses_no_attempt(server: Server, shop: Shop, name: str, where: str) -> None:
    async def body(job: Any) -> None:
        signal.raise_signal(signal.SIGINT)
        await asyncio.Event().wait()

    async def work(client: Any) -> None:
        async for job in client.part(Shop.mails).work(name, lease=timedelta(days=1)):
            async with job:
                await body(job)

    async def in_the_background() -> None:
        async with AsyncClient(Shop, server.address) as client:
            await asyncio.wait([asyncio.create_task(work(client))])

    shop.mails.put("a", queue=name, attempts=1)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            asyncio.run(work_on(server, name, body) if where == "main task" else in_the_background())
    finally:
        signal.signal(signal.SIGINT, before)
    wait_until(lambda: counts(shop, name)[1] == 0, "the job has ended")
    assert counts(shop, name) == (1, 0, 0)


@pytest.mark.parametrize(("is_stopped", "expected"), [(True, (1, 0, 0)), (False, (0, 0, 1))])
def test_a_timeout_around_the_job_uses_an_attempt_unless_the_worker_is_stopped(
    server: Server, shop: Shop, name: str, is_stopped: bool, expected: tuple[int, ...]
) -> None:
    async def main() -> None:
        async with AsyncClient(Shop, server.address) as client:
            async for job in (worker := client.part(Shop.mails).work(name)):
                if is_stopped:
                    worker.stop()
                async with asyncio.timeout(0), job:
                    await asyncio.Event().wait()

    shop.mails.put("a", queue=name, attempts=1)
    with pytest.raises(TimeoutError):
        asyncio.run(main())
    assert counts(shop, name) == expected


def test_an_idle_worker_answers_the_roll_call_and_a_dead_one_loses_its_queue(server, shop, name, monkeypatch) -> None:
    def queues() -> set[str]:
        return {each.name for each in shop.mails.overview(1000)}

    monkeypatch.setattr(state, "QUIET", seconds(0.05))
    worker, claims = shop.mails.work(name), []
    spoil_calls(monkeypatch, claims.append)
    with ThreadPoolExecutor(1) as pool:
        loop = pool.submit(list, worker)
        try:
            wait_until(lambda: claims.count("claim_next") > 2, "it has answered twice")
            assert name in queues()
        finally:
            worker.stop()
        assert loop.result(DEADLINE_S) == []
    monkeypatch.setattr(state, "ROLL_CALL", seconds(0.05))
    shop.mails.claim("dead", queue=name)
    wait_until(lambda: name not in queues(), "the queue ends")


# -- batches


@pytest.fixture
def patient(monkeypatch) -> None:
    """Lets all jobs count as short, and keeps a batch, however busy this host is. Leases must be `DAY`."""
    monkeypatch.setattr(working, "PREFETCHED_S", 1000)


def fill(shop: Shop, queue: str, count: int, **options: Any) -> None:
    for number in range(count):
        shop.mails.put(str(number), queue=queue, **options)


def begin_a_batch(loop: Iterator[Any]) -> None:
    """Do jobs 0 and 1. A loop begins with one job, so jobs 1 to 4 are its first batch."""
    for _ in range(2):
        with next(loop):
            pass


def test_each_client_works_in_batches_and_reports_them_when_it_stops(run, shop, name, patient, records, monkeypatch):
    async def work(client: Any) -> None:
        async for job in (worker := client.part(Shop.mails).work(name, lease=DAY, batch=6)):
            async with job:
                seen.append(job.id)
                if job.payload == "2":
                    raise OSError("as planned")
                if job.payload == "3":
                    await client.call(Shop.sent, job.id, job.token)
                if job.payload == "12":
                    worker.stop()

    seen, calls = [], []
    fill(shop, name, 15, backoff=DAY)
    spoil_calls(monkeypatch, calls.append)
    run(work)
    assert (seen, counts(shop, name), len(records)) == ([*range(seen[0], seen[0] + 13)], (3, 0, 0), 1)
    assert attempts(shop, name) == [1, 0, 0]
    # Batches of 1, 4, 6 and 4 jobs.
    assert [each for each in calls if each != "_txraft_jobs_of"] == [
        *("claim_next", "claim_next", "fail", "claim_next", "claim_next", "_txraft_report", "leave")
    ]


def test_a_slow_job_gives_its_batch_back_and_reports_what_is_done(shop: Shop, name: str, patient, records) -> None:
    fill(shop, name, 6)
    worker = shop.mails.work(name, lease=DAY, batch=64)
    with contextlib.closing(iter(worker)) as loop:
        with next(loop):
            worker._loops[0]._patience_s = 1
            worker._loops[0]._began = leases.clock() + 1000
        with next(loop):
            pass
        with next(loop) as slow:
            wait_until(lambda: counts(shop, name) == (3, 1, 0), "only the slow job runs")
            assert shop.mails.renew(slow.id, slow.token)
        with next(loop) as job:
            # After a slow job, the loop takes one at a time.
            assert (job.payload, job.attempt, counts(shop, name)) == ("3", 1, (2, 1, 0))
    assert records == []


@pytest.mark.parametrize("how", ["break", "exit", "ctrl-c", "sys.exit", "closed in a job"])
def test_the_end_of_a_loop_in_a_batch_repeats_no_job_and_keeps_none(shop: Shop, name: str, patient, how: str) -> None:
    fill(shop, name, 5)
    with contextlib.closing(iter(shop.mails.work(name, lease=DAY, batch=64))) as loop:
        begin_a_batch(loop)
        assert counts(shop, name) == (0, 4, 0)
        if how == "break":
            loop.close()
        elif how == "exit":
            working._leave_at_exit()
        elif how == "closed in a job":
            with pytest.raises(Unavailable, match="closed"), next(loop):
                loop.close()
                assert counts(shop, name) == (2, 1, 0)
            wait_until(lambda: counts(shop, name)[1] == 0, "a thread has finished the job")
        else:
            with pytest.raises((KeyboardInterrupt, SystemExit)), next(loop):
                raise KeyboardInterrupt if how == "ctrl-c" else SystemExit
            loop.close()
        used = {"sys.exit": [1, 0, 0], "closed in a job": [0, 0]}.get(how, [0, 0, 0])
        assert (counts(shop, name), attempts(shop, name)) == ((len(used), 0, 0), used)


@pytest.mark.parametrize("how", ["half an emoji", "large", "refused"])
def test_a_bad_payload_in_a_batch_fails_only_its_own_job(shop, name, how, patient, records, monkeypatch) -> None:
    monkeypatch.setattr(port, "MAX_RESULT_BYTES", 200_000)
    good = ["a", "b", "x" * 70_000, "d", "e"]
    for each in (*good[:3], how, *good[3:]):
        shop.put_spoiled(name, each, attempts=2)
    seen = []
    for job in shop.picky.work(name, lease=DAY, batch=64):
        with job:
            seen.append(job.payload.value)
        if len(seen) == len(good):
            break
    assert (seen, [(each.state, each.attempt) for each in shop.picky.listing(name)]) == (good, [("waiting", 1)])


def test_a_subclass_that_limits_the_running_jobs_gets_each_claim(shop: Shop, name: str, patient) -> None:
    for payload in "abc":
        shop.limited.put(payload, queue=name)
    with contextlib.closing(iter(shop.limited.work(name, lease=DAY, batch=64))) as loop:
        begin_a_batch(loop)
        assert shop.limited.totals().finished == 2
        with next(loop):
            pass
        assert shop.limited.cancel(shop.limited.put("d", queue=name))


def test_the_leases_of_a_batch_count_from_the_request(shop: Shop, name: str, patient, monkeypatch) -> None:
    fill(shop, name, 3)
    slow = SlowAnswers(monkeypatch, Jobs._txraft_jobs_of)
    with contextlib.closing(iter(shop.mails.work(name, lease=DAY, batch=64))) as loop:
        with next(loop):
            pass
        with next(loop) as job:
            trusted_s = leases.TRUSTED * DAY.total_seconds()
            seen = slow.now, slow.held_at(lambda: job.is_held, trusted_s - 1, trusted_s + 1)
    assert seen == (slow.DELAY_S, [True, False])


def test_servers_of_revision_2_start_no_job_with_a_short_lease_for_a_worker(server, shop, name, patient, monkeypatch):
    monkeypatch.setitem(vars(server.embedded.node.machine.machine.mails), "_txraft_revision", 2)
    shop.mails.put("a", queue=name)
    with contextlib.closing(iter(shop.mails.work(name))) as loop:
        with next(loop):
            pass
        shop.mails.put("b", queue=name)
        assert counts(shop, name) == (1, 0, 0)


def test_a_wrong_size_of_a_batch_is_named(shop: Shop) -> None:
    for work in (shop.mails.work, shop.schedule.work):
        with pytest.raises(ValueError, match="batch is 0; use 1 to 1000"):
            work(batch=0)


def test_a_schedule_gets_its_slots_from_the_leader(shop: Shop) -> None:
    with pytest.raises(ValueError, match="bad hour"):
        shop.schedule.add("tick", cron="0 24 * * *")
    shop.schedule.add("tick", cron="* * * * * *", zone="Asia/Tokyo")
    slot = next(iter(shop.schedule.work())).payload
    assert (slot.name, slot.time.microsecond, shop.schedule.remove("tick")) == ("tick", 0, True)


# -- mistakes


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_child_neither_has_nor_ends_the_lock_and_the_job_of_its_parent(shop: Shop, name: str) -> None:
    shop.mails.put("a", queue=name)
    loop = iter(shop.mails.work(name))
    with next(loop) as job, shop.locks.hold(name, owner="parent") as lock:
        if not (child := os.fork()):
            try:
                assert not (lock.is_held or job.is_held)
                with pytest.raises(LockLost, match="has forked this one"):
                    lock.__exit__(None, None, None)
                job.__exit__(SystemExit, SystemExit(), None)
                with pytest.raises(RuntimeError, match="has forked this one"):
                    next(loop)
                os._exit(0)
            finally:
                os._exit(1)
        seen = os.waitpid(child, 0)[1], shop.locks.owner(name), counts(shop, name)
    loop.close()
    assert seen == (0, "parent", (0, 1, 0))


def test_the_wrong_keyword_for_a_client_is_named(server: Server, shop: Shop, name: str) -> None:
    async def main() -> None:
        with pytest.raises(RuntimeError, match="write `with` without `async`"):
            await shop.locks.hold(name).__aenter__()
        with pytest.raises(RuntimeError, match="write `for` without `async`"):
            await anext(aiter(shop.mails.work(name)))
        async with AsyncClient(Shop, server.address) as client:
            with pytest.raises(RuntimeError, match="write `async with`"):
                client.part(Shop.locks).hold(name).__enter__()
            with pytest.raises(RuntimeError, match="write `async for`"):
                next(iter(client.part(Shop.mails).work(name)))

    asyncio.run(main())
    with server.embedded.part(Shop.locks).hold(name) as lock:
        assert lock.is_held, "another thread may block"
    with pytest.raises(RuntimeError, match="was already used"), lock:
        pass


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda shop: shop.locks.hold("a", lease=30), "lease is 30; use a timedelta"),
        (lambda shop: shop.locks.hold("a", timeout=float("nan")), "timeout is nan; use a timedelta"),
        (lambda shop: shop.locks.hold("a", count=0), "count is 0"),
        (lambda shop: shop.locks.hold("a", on_lost="stop"), "on_lost is 'stop'; pass a function"),
        (lambda shop: shop.mails.work(lease=timedelta()), "lease is 0 seconds"),
        (lambda shop: shop.mails.work(SHORT), "queue is datetime.timedelta.*; use a text"),
        (lambda shop: shop.schedule.work(lease=timedelta.max), "to 366 days"),
        (lambda shop: Shop().locks.hold("a"), "needs a client"),
    ],
)
def test_a_wrong_argument_is_refused_before_any_call(call: Callable[[Shop], object], text: str) -> None:
    with connect(Shop, f"127.0.0.1:{free_ports(1)[0]}") as shop, pytest.raises((TypeError, ValueError), match=text):
        call(shop)
