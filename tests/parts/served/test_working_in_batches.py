"""`work(batch=...)` claims several jobs at once, and neither repeats nor keeps one."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.processes import wait_until
from tests.support.served_parts import (
    DAY,
    Shop,
    SlowAnswers,
    attempts,
    counts,
    fill,
    spoil_calls,
)
from txraft.errors import Unavailable
from txraft.parts import Jobs, leases
from txraft.parts.jobs import working
from txraft.typed import port

pytestmark = pytest.mark.gate


@pytest.fixture
def patient(monkeypatch) -> None:
    """Lets all jobs count as short, and keeps a batch, however busy this host is. Leases must be `DAY`."""
    monkeypatch.setattr(working, "PREFETCHED_S", 1000)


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
    assert [each.removeprefix("_txraft_") for each in calls if each != "_txraft_jobs_of"] == [
        *("readable", "claim", "claim", "fail", "claim", "claim", "report", "leave")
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
            trusted_s = leases.TRUSTED_FRACTION * DAY.total_seconds()
            seen = slow.now, slow.held_at(lambda: job.is_held, trusted_s - 1, trusted_s + 1)
    assert seen == (slow.DELAY_S, [True, False])


@pytest.mark.parametrize("unchecked_until", [0, float("inf")], ids=["checked claim", "claim of 0.13"])
def test_servers_of_revision_2_start_no_job_with_a_short_lease_for_a_worker(
    server, shop, name, patient, monkeypatch, unchecked_until
):
    fixed = property(lambda _: unchecked_until, lambda *_: None)
    monkeypatch.setattr("txraft.parts.jobs.working._Loop._unchecked_until", fixed, raising=False)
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
