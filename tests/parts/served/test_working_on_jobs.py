"""`work` claims jobs and reports their outcomes, however the job or the loop ends."""

from __future__ import annotations

import asyncio
import contextlib
import pathlib
import signal
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
from twisted.internet.defer import CancelledError

from tests.support.lone_parts import seconds
from tests.support.processes import DEADLINE_S, free_ports, wait_until
from tests.support.served_parts import (
    Run,
    Server,
    Shop,
    SlowAnswers,
    attempts,
    counts,
    fill,
    idle,
    spoil_calls,
)
from txraft import Machine, serve
from txraft.client import AsyncClient, DeferredClient, connect
from txraft.errors import Unavailable
from txraft.parts import JobLost, Jobs
from txraft.parts.jobs import idle_list, working
from txraft.typed import port

pytestmark = pytest.mark.gate


def test_the_first_example_runs(shop: Shop) -> None:
    sent = []
    shop.order("tea")
    for job in shop.mails.work(lease=timedelta(seconds=30)):
        with job:
            sent.append((job.payload, job.attempt))
        break
    assert (sent, counts(shop, "")) == ([("Thank you for ordering tea", 1)], (0, 0, 0))


def test_the_lease_of_a_job_counts_from_the_request(shop: Shop, name: str, monkeypatch) -> None:
    shop.mails.put("a", queue=name)
    slow = SlowAnswers(monkeypatch, Jobs._txraft_claim)
    with contextlib.closing(iter(shop.mails.work(name, lease=slow.LEASE))) as loop, next(loop) as job:
        seen = slow.now, slow.held_at(lambda: job.is_held, 89, 91)
    assert seen == (slow.DELAY_S, [True, False])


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


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_cancellation_ends_the_loop_and_a_single_attempt(run: Run, shop: Shop, name: str, is_stopped: bool) -> None:
    async def work(client: Any) -> None:
        kind = CancelledError if isinstance(client, DeferredClient) else asyncio.CancelledError
        with pytest.raises(kind):
            async for job in (worker := client.part(Shop.mails).work(name)):
                async with job:
                    if is_stopped:
                        worker.stop()
                    if kind is CancelledError:
                        raise kind
                    asyncio.current_task().cancel()
                    await asyncio.Event().wait()
        if kind is not CancelledError:
            asyncio.current_task().uncancel()

    shop.mails.put("a", queue=name, attempts=1)
    run(work)
    assert counts(shop, name) == (0, 0, 1)


@pytest.mark.parametrize(
    ("error", "limit", "state", "used"),
    [
        (KeyboardInterrupt, 2, "waiting", 0),
        (KeyboardInterrupt, 1, "failed", 1),
        (GeneratorExit, 1, "failed", 1),
        (SystemExit, 2, "waiting", 1),
        (SystemExit, 1, "failed", 1),
    ],
)
def test_ctrl_c_uses_only_a_single_attempt_and_exit_uses_any(shop: Shop, name: str, error, limit, state, used) -> None:
    shop.mails.put("a", queue=name, attempts=limit)
    with pytest.raises(error):
        for job in shop.mails.work(name, lease=timedelta(days=1)):
            with job:
                raise error
    assert [(each.state, each.attempt) for each in shop.mails.listing(name)] == [(state, used)]


def test_ctrl_c_in_the_last_of_several_attempts_gives_the_job_back(shop: Shop, name: str, records) -> None:
    shop.mails.put("a", queue=name, attempts=2, backoff=seconds(0))
    with pytest.raises(KeyboardInterrupt):
        for job in shop.mails.work(name):
            with job:
                raise KeyboardInterrupt if job.is_last_attempt else OSError
    assert (counts(shop, name), attempts(shop, name)) == ((1, 0, 0), [1])


def test_ctrl_c_before_a_single_attempt_has_begun_gives_the_job_back(shop: Shop, name: str) -> None:
    for payload in "ab":
        shop.mails.put(payload, queue=name, attempts=1)
    with pytest.raises(KeyboardInterrupt):
        for job in shop.mails.work(name, batch=8):
            if job.payload == "b":
                raise KeyboardInterrupt
            with job:
                pass
    assert (counts(shop, name), attempts(shop, name)) == ((1, 0, 0), [0])


@pytest.mark.parametrize("error", [KeyboardInterrupt, GeneratorExit])
def test_a_loop_that_catches_an_interruption_does_not_repeat_a_single_attempt(shop: Shop, name: str, error) -> None:
    for payload in "ab":
        shop.mails.put(payload, queue=name, attempts=1)
    with contextlib.closing(iter(shop.mails.work(name))) as loop:
        with contextlib.suppress(error), next(loop):
            raise error
        with next(loop) as job:
            assert job.payload == "b"
    [failed] = shop.mails.failed(name)
    assert failed.payload == "a" and "the worker was interrupted" in failed.error


@pytest.mark.parametrize("error", [None, OSError])
def test_a_single_attempt_that_ends_normally_is_reported_once(shop, name, error, records, monkeypatch) -> None:
    shop.mails.put("a", queue=name, attempts=1)
    spoil_calls(monkeypatch, (calls := []).append)
    with contextlib.closing(iter(shop.mails.work(name))) as loop, next(loop):
        if error:
            raise error
    assert calls.count("fail") == bool(error)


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
    assert "the active class has a different payload type" in caplog.text
    assert shop.mails.claim("fitting", queue=name).attempt == 1


def test_a_worker_that_waits_for_its_release_writes_nothing(shop: Shop, server: Server, name: str, monkeypatch) -> None:
    other, calls = type("Shop", (Machine,), {"__annotations__": {"mails": Jobs[int]}}), []
    fill(shop, name, 30)
    monkeypatch.setattr(working, "OTHER_CLASS_S", 0.001)
    spoil_calls(monkeypatch, calls.append)
    with connect(other, server.address) as client, ThreadPoolExecutor() as pool:
        worker = client.mails.work(name)
        jobs = pool.submit(list, worker)
        try:
            wait_until(lambda: calls.count("_txraft_readable") > 5, "it has looked several times")
        finally:
            worker.stop()
        assert jobs.result(DEADLINE_S) == []
    assert (calls.count("_txraft_claim"), attempts(shop, name)) == (1, [0] * 30)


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


@pytest.mark.full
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
@pytest.mark.parametrize(("limit", "used"), [(2, 0), (1, 1)])
def test_ctrl_c_under_asyncio_uses_only_a_single_attempt(server, shop, name, where: str, limit: int, used: int) -> None:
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

    shop.mails.put("a", queue=name, attempts=limit)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            asyncio.run(work_on(server, name, body) if where == "main task" else in_the_background())
    finally:
        signal.signal(signal.SIGINT, before)
    wait_until(lambda: counts(shop, name)[1] == 0, "the job has ended")
    assert (counts(shop, name), attempts(shop, name)) == ((1 - used, 0, used), [used])


@pytest.mark.parametrize(("is_stopped", "limit", "used"), [(True, 2, 0), (False, 2, 1), (True, 1, 1), (False, 1, 1)])
def test_a_timeout_around_the_job_uses_an_attempt_unless_the_worker_is_stopped(
    server: Server, shop: Shop, name: str, is_stopped: bool, limit: int, used: int
) -> None:
    async def main() -> None:
        async with AsyncClient(Shop, server.address) as client:
            async for job in (worker := client.part(Shop.mails).work(name)):
                if is_stopped:
                    worker.stop()
                async with asyncio.timeout(0), job:
                    await asyncio.Event().wait()

    shop.mails.put("a", queue=name, attempts=limit)
    with pytest.raises(TimeoutError):
        asyncio.run(main())
    assert (counts(shop, name), attempts(shop, name)) == ((1, 0, 0) if used < limit else (0, 0, 1), [used])


def test_an_idle_worker_answers_the_roll_call_and_a_dead_one_loses_its_queue(server, shop, name, monkeypatch) -> None:
    def queues() -> set[str]:
        return {each.name for each in shop.mails.overview(1000)}

    monkeypatch.setattr(idle_list, "QUIET", seconds(0.05))
    worker, claims = shop.mails.work(name), []
    spoil_calls(monkeypatch, claims.append)
    with ThreadPoolExecutor(1) as pool:
        loop = pool.submit(list, worker)
        try:
            wait_until(lambda: claims.count("_txraft_claim") > 2, "it has answered twice")
            assert name in queues()
        finally:
            worker.stop()
        assert loop.result(DEADLINE_S) == []
    monkeypatch.setattr(idle_list, "ROLL_CALL", seconds(0.05))
    shop.mails.claim("dead", queue=name)
    wait_until(lambda: name not in queues(), "the queue ends")


def test_a_schedule_gets_its_slots_from_the_leader(shop: Shop) -> None:
    with pytest.raises(ValueError, match="bad hour"):
        shop.schedule.add("tick", cron="0 24 * * *")
    shop.schedule.add("tick", cron="* * * * * *", zone="Asia/Tokyo")
    slot = next(iter(shop.schedule.work())).payload
    assert (slot.name, slot.time.microsecond, shop.schedule.remove("tick")) == ("tick", 0, True)
