"""`Jobs` as a machine, without a cluster."""

from __future__ import annotations

import contextlib
import functools
import gc
import heapq
import random
import sys
import threading
from collections.abc import Callable, Iterable
from dataclasses import astuple
from datetime import timedelta

import pytest

from tests.support.lone_parts import seconds, spend, state_of
from tests.support.typed_log import Log
from txraft import Machine
from txraft.core.levels import Level
from txraft.parts import (
    Claimed,
    Coordinator,
    Failed,
    JobInfo,
    JobLost,
    Jobs,
    QueueFull,
    QueueInfo,
    Totals,
    on_failed,
)
from txraft.typed.calls.methods import encode_call, encode_result, signature_of
from txraft.typed.model import hooks
from txraft.typed.model.machine import attributes_of
from txraft.typed.model.transactions import Undo
from txraft.typed.undo.saving import watch


def run(jobs: Jobs, error: str | None = None, queue: str = "") -> object:
    """Finish the next job, or fail it with an error. Return its payload, or None."""
    job = jobs.claim("worker", queue=queue)
    if job is not None:
        assert jobs.finish(job.id, job.token) if error is None else jobs.fail(job.id, job.token, error)
    jobs.check()
    return job and job.payload


def test_jobs_come_by_due_time_and_then_in_their_order() -> None:
    jobs = Jobs()
    assert [jobs.put("late", delay=seconds(5)), jobs.put("a"), jobs.put("other", queue="q"), jobs.put("b")] == [
        1,
        2,
        3,
        4,
    ]
    assert [run(jobs) for _ in range(3)] == ["a", "b", None]
    assert jobs.wake_at() == seconds(5)
    spend(jobs, 5)
    assert [run(jobs), run(jobs, queue="q"), jobs.wake_at()] == ["late", "other", None]


def test_a_late_worker_is_refused() -> None:
    jobs = Jobs()
    jobs.put("a")
    assert jobs.claim("slow", seconds(10)) == Claimed(1, 1, "a", 1)
    spend(jobs, 9)
    assert jobs.renew(1, 1, seconds(10))
    assert jobs.renew(1, 1, seconds(1))
    spend(jobs, 9)
    assert jobs.claim("next") is None
    spend(jobs, 1)
    assert not jobs.finish(1, 1)
    assert jobs.claim("next") == Claimed(1, 2, "a", 2)
    state = state_of(jobs)
    assert not (jobs.finish(1, 1) or jobs.fail(1, 1, "late") or jobs.renew(1, 1, seconds(99)))
    assert state_of(jobs) == state
    assert [jobs.finish(1, 2), jobs.finish(1, 2)] == [True, False]


def test_a_repeated_claim_returns_the_same_job() -> None:
    jobs = Jobs()
    for payload in "abc":
        jobs.put(payload)
    assert jobs.claim("w") == jobs.claim("w") == Claimed(1, 1, "a", 1)
    assert jobs.finish_and_claim(1, 1, "w") == (True, Claimed(2, 2, "b", 1))
    assert jobs.finish_and_claim(1, 1, "w") == (False, Claimed(2, 2, "b", 1))
    assert jobs.turn("w") == 0


@pytest.mark.parametrize(
    ("backoff", "pauses"), [(1000, [1000, 2000, 3600, 3600]), (0, [0] * 50), (366 * 86400, [366 * 86400] * 50)]
)
def test_the_pause_doubles_up_to_an_hour_until_the_job_has_failed(backoff: int, pauses: list[int]) -> None:
    jobs = Jobs()
    jobs.put("a", attempts=len(pauses) + 1, backoff=seconds(backoff))
    for pause in pauses:
        assert run(jobs, "oops") == "a"
        assert jobs.overview()[0].due == seconds(pause)
        spend(jobs, pause)
    run(jobs, "x" * 5000)
    assert jobs.failed() == [Failed(1, "a", len(pauses) + 1, "x" * 1000, jobs.now)]


def test_a_job_that_kills_its_workers_ends_as_failed_and_can_be_retried() -> None:
    jobs = Jobs()
    jobs.put("poison", attempts=2)
    for worker in ("ann", "bob"):
        assert jobs.claim(worker) is not None
        spend(jobs, 30)
    assert jobs.claim("cleo") is None
    assert "the lease ended: the worker bob has died" in jobs.failed()[0].error
    assert [jobs.retry(1), jobs.retry(1), jobs.drop(1)] == [True, False, False]
    assert jobs.claim("cleo") == Claimed(1, 3, "poison", 1)


def test_a_worker_that_leaves_gives_its_job_back_to_the_front() -> None:
    jobs = Jobs()
    jobs.put("a", attempts=1)
    spend(jobs, 1)
    jobs.put("b")
    jobs.claim("ann")
    jobs.leave("ann")
    assert jobs.claim("bob") == Claimed(1, 2, "a", 1)
    jobs.leave("bob", error="unreadable")
    assert [each.error for each in jobs.failed()] == ["unreadable"]


def test_only_the_newest_failed_jobs_are_kept_and_come_in_pages() -> None:
    jobs = Jobs(max_failed=3)
    for payload in "abcde":
        jobs.put(payload, attempts=1)
        run(jobs, "oops")
    assert [[each.payload for each in jobs.failed(limit=2, after=after)] for after in (0, 4)] == [["c", "d"], ["e"]]
    assert [jobs.drop(3), jobs.retry_all(), run(jobs), run(jobs, "again"), jobs.drop_all()] == [True, 2, "d", "e", 1]
    assert jobs.totals() == Totals(put=5, finished=1, failed=6, queues=0)


def test_a_key_counts_while_its_job_waits_or_runs() -> None:
    jobs = Jobs(max_jobs=1)
    assert [jobs.put("a", key="k", attempts=1), jobs.put("b", key="k"), jobs.put("c", key="k", queue="q")] == [1, 1, 2]
    jobs.claim("worker")
    assert jobs.put("d", key="k") == 1
    run(jobs, "oops")
    assert jobs.put("e", key="k") == 3
    assert not jobs.retry(1)
    assert run(jobs) == "e"
    assert jobs.retry(1)
    assert jobs.put("f", key="k") == 1


def with_successor(attempts: int = 2) -> Jobs:
    """Return a queue in which job 2 has taken the key from the running job 1, whose token is 1."""
    jobs = Jobs()
    jobs.put("first", key="k", attempts=attempts)
    jobs.claim("worker")
    assert [jobs.put("now", key="k"), *(jobs.put(each, key="k", delay=seconds(100)) for each in "ab")] == [1, 2, 2]
    return jobs


@pytest.mark.parametrize(
    ("attempts", "end", "state"),
    [
        (2, lambda jobs: None, "running"),
        (2, lambda jobs: jobs.finish(1, 1), None),
        (2, lambda jobs: jobs.complete(1, 1), None),
        (2, lambda jobs: jobs.drop(1, force=True), None),
        (2, lambda jobs: jobs.fail(1, 1, "oops"), "waiting"),
        (2, lambda jobs: jobs.leave("worker"), "waiting"),
        (2, lambda jobs: spend(jobs, 30), "waiting"),
        (2, lambda jobs: jobs.leave("worker") or jobs.cancel(1), None),
        (1, lambda jobs: jobs.fail(1, 1, "oops"), "failed"),
        (1, lambda jobs: jobs.fail(1, 1, "oops") and jobs.retry(1), "waiting"),
    ],
)
def test_a_delayed_put_takes_the_key_from_a_running_job_for_good(attempts: int, end, state: str | None) -> None:
    jobs = with_successor(attempts)
    end(jobs)
    jobs.check()
    listed = [(each.id, each.state, each.key) for each in jobs.listing()]
    assert listed == [(1, state, None)] * bool(state) + [(2, "waiting", "k")]
    assert (jobs.put("c", key="k"), jobs.cancel(key="k"), len(jobs.listing())) == (2, True, bool(state))


def test_a_retried_job_that_queues_its_successor_again_leaves_one_chain() -> None:
    jobs = with_successor()
    jobs.fail(1, 1, "oops")
    spend(jobs, 1)
    assert (jobs.claim("worker").id, jobs.put("again", key="k", delay=seconds(100))) == (1, 2)


def test_a_delayed_put_is_not_lost_behind_a_job_of_a_batch() -> None:
    jobs = Jobs()
    for key in "ab":
        jobs.put(key, key=key)
    assert jobs.claim_next("worker", count=2)[1] == 2
    assert jobs.put("later", key="b", delay=seconds(1)) == 3
    jobs.leave("worker")
    spend(jobs, 1)
    assert [run(jobs) for _ in range(4)] == ["a", "b", "later", None]


@pytest.mark.parametrize(("max_jobs", "payload", "error"), [(1, "b", QueueFull), (2, threading.Lock(), TypeError)])
def test_a_refused_successor_leaves_the_key_with_the_running_job(max_jobs: int, payload: object, error) -> None:
    jobs = Jobs(max_jobs=max_jobs)
    jobs.put("a", key="k")
    jobs.claim("worker")
    before = state_of(jobs)
    with pytest.raises(error):
        jobs.put(payload, key="k", delay=seconds(1))
    assert state_of(jobs) == before and jobs.listing()[0].key == "k"


class Chain(Machine):
    jobs: Jobs[str]


def test_a_delayed_put_is_a_duplicate_until_the_cluster_has_logged_its_level() -> None:
    log = Log(Chain)
    log.append(log.replica.versions_entry(Level.V0_14))
    log.call(Chain.jobs.put, "a", key="k")
    log.call(Chain.jobs.claim, "worker")
    assert log.call(Chain.jobs.put, "b", key="k", delay=seconds(1)) == 1
    log.append(log.replica.versions_entry(Level.V0_15))
    assert log.call(Chain.jobs.put, "c", key="k", delay=seconds(1)) == 2
    assert [each.payload for each in log.replayed(Chain).machine.jobs.listing()] == ["a", "c"]


def test_a_full_queue_refuses_a_job_and_can_say_so_in_advance() -> None:
    jobs = Jobs(max_jobs=2)
    jobs.put("a")
    jobs.claim("worker")
    jobs.require_space()
    with pytest.raises(QueueFull):
        jobs.require_space(2)
    jobs.put("b")
    state = state_of(jobs)
    with pytest.raises(QueueFull, match="the queue has 2 jobs, and max_jobs is 2"):
        jobs.put("c")
    assert state_of(jobs) == state
    jobs.set_limits(None)
    jobs.put("c", delay=seconds(1))
    assert jobs.overview() == [QueueInfo("", waiting=2, ready=1, running=1, failed=0, due=timedelta())]


def test_the_coordinator_has_a_limit_and_only_there_can_clients_change_it() -> None:
    coordinator = Coordinator()
    assert coordinator.jobs.max_jobs == 1_000_000
    coordinator.set_limits(5)
    assert (coordinator.jobs.max_jobs, coordinator.jobs.max_failed) == (5, 10_000)
    with pytest.raises(TypeError, match="isn't a command"):
        encode_call(Jobs.set_limits, (1,), {})


def test_a_payload_does_not_change_with_the_state_that_it_came_from() -> None:
    jobs, cart = Jobs(), ["nuts"]
    jobs.put(cart)
    cart.clear()
    assert run(jobs) == ["nuts"]


def test_as_many_idle_workers_have_their_turn_as_jobs_are_due() -> None:
    jobs, workers = Jobs(), ["w0", "w1", "w2", "w3"]
    for worker in reversed(workers):
        jobs.claim(worker)
    jobs.put("later", delay=seconds(1))
    assert [*map(jobs.turn, workers)] == [None] * 4
    spend(jobs, 1)
    assert [*map(jobs.turn, workers)] == [0, 1, 2, 3]
    jobs.put("now")
    assert [*map(jobs.turn, workers)] == [0, 0, 1, 1]
    jobs.claim("w0")
    assert [*map(jobs.turn, workers[1:])] == [0, 1, 2]


def test_random_commands_keep_the_state_sound_and_leave_nothing_behind() -> None:
    rng, jobs = random.Random(1), Jobs(max_failed=2)
    queues, workers, claims = ["", "q"], ["ann", "bob", "cleo"], [Claimed(0, 0, None, 0)]
    for _ in range(3000):
        queue, worker, old = rng.choice(queues), rng.choice(workers), rng.choice(claims[-3:])
        match rng.randrange(9):
            case 0 | 1:
                jobs.put(0, queue=queue, key=rng.choice([None, "k"]), delay=seconds(rng.randrange(3)), attempts=2)
            case 2 | 3:
                claims += filter(None, [jobs.claim(worker, seconds(2), queue)])
            case 4:
                jobs.finish(old.id, old.token)
            case 5:
                jobs.fail(old.id, old.token, "oops")
            case 6:
                jobs.leave(worker, queue)
            case 7:
                rng.choice([jobs.retry, jobs.drop])(old.id)
        spend(jobs, rng.choice([0, 0, 1]))
    spend(jobs, 100)
    for queue in queues:
        jobs.retry_all(queue)
        while run(jobs, queue=queue) is not None:
            pass
        jobs.drop_all(queue)
        for worker in [*workers, "worker"]:
            jobs.leave(worker, queue)
    assert [name for name, value in state_of(jobs).items() if value and not isinstance(value, int)] == []


class Counted(timedelta):
    """A due time that counts how often C code, such as that of a heap, compares it."""

    comparisons = 0

    def __eq__(self, other: object) -> bool:
        Counted.comparisons += 1
        return super().__eq__(other)

    __hash__ = timedelta.__hash__


def lines_of(work: Callable[[], object]) -> int:
    """Return how many lines of Python a function runs."""
    events = []

    def trace(*event: object) -> object:
        events.append(event)
        return trace

    # A collection would run the callbacks and finalizers that earlier tests have left.
    gc.disable()
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
        gc.enable()
    return len(events)


def cost_with(size: int) -> tuple[int, int]:
    """Return the lines and the comparisons that each kind of call costs while so many jobs become due at once."""
    jobs = Jobs()
    for number in range(size):
        jobs.put(number, delay=seconds(1), key=str(number))
    heap = jobs._queues[""].waiting

    def work() -> None:
        jobs.elapsed += seconds(100)
        jobs.wake()
        jobs.put(0, key="new")
        for worker in ("finishes", "fails", "leaves", "dies"):
            job = jobs.claim(worker)
            jobs.renew(job.id, job.token)
            if worker == "finishes":
                jobs.finish_and_claim(job.id, job.token, worker)
            elif worker == "fails":
                jobs.fail(job.id, job.token, "oops")
        jobs.leave("leaves")
        jobs.cancel(jobs.put(0))
        jobs.wake_at(), jobs.turn("idle"), jobs.overview(), jobs.totals(), jobs.failed()

    lines = lines_of(work)
    heap[:] = [(Counted(seconds=due.total_seconds()), job_id) for due, job_id in heap]
    heapq.heapify(heap)
    Counted.comparisons = 0
    work()
    return lines, Counted.comparisons


@pytest.mark.parametrize("size", [20_000, pytest.param(1_000_000, marks=pytest.mark.full)])
def test_calls_cost_the_same_with_many_jobs_apart_from_the_heap(size: int) -> None:
    (few_lines, few_comparisons), (lines, comparisons) = cost_with(1100), cost_with(size)
    assert lines < 1.01 * few_lines
    assert few_comparisons < comparisons < 2.5 * few_comparisons


def page_costs_with(size: int) -> list[int]:
    """Return the lines that various pages cost, with this many jobs and a gap in their ids."""
    jobs = Jobs()
    jobs.put("old", queue="rare")
    jobs._raise_counters(2**40)
    for number in range(size):
        jobs.put(number, attempts=1)
    jobs.put("last", queue="rare")
    for _ in range(size // 4):
        jobs.fail(*astuple(jobs.claim("worker"))[:2], "oops")
    pages = [
        lambda: jobs.failed(limit=5, after=2**40),
        lambda: jobs.listing(limit=5, after=2**40),
        lambda: jobs.listing("", "waiting", 5, after=2**40 + size // 2),
        lambda: jobs.listing(after=2**40 + size - 5),
        lambda: jobs.listing("rare"),
        lambda: jobs.listing(state="running"),
    ]
    return [*map(lines_of, pages)]


def test_a_page_costs_the_same_with_many_jobs() -> None:
    assert page_costs_with(1000) == page_costs_with(2000)


def test_a_page_after_a_gap_only_compares_the_ids_of_later_jobs() -> None:
    jobs = Jobs()
    jobs._raise_counters(2**40)
    for number in range(2000):
        jobs.put(number, delay=seconds(2000 - number))
    # A large heap is slow to read, so its items must stay untouched.
    jobs._queues[""].waiting[:] = [None] * 2000
    assert lines_of(lambda: jobs.listing(limit=5)) < 3 * 2000


@pytest.mark.parametrize("near_share", [1, 4])
def test_pages_have_all_matching_jobs_in_order(near_share: int, monkeypatch) -> None:
    monkeypatch.setattr("txraft.parts.jobs.state.NEAR_SHARE", near_share)
    monkeypatch.setattr(hooks, "_report", lambda *_: None)
    rng, jobs = random.Random(near_share), Shop().jobs
    for _ in range(400):
        random_step(jobs, rng)
        # A rollback can change the order of the jobs.
        jobs._jobs = dict(rng.sample([*jobs._jobs.items()], len(jobs._jobs)))
        queue, state = rng.choice([None, "", "q"]), rng.choice([None, "waiting", "running", "failed"])
        after, limit = rng.randint(-1, jobs._last_id + 1), rng.randrange(9)
        everything = map(jobs._Jobs__info, sorted(jobs._jobs))
        wanted = [job for job in everything if job.id > after and queue in (None, job.queue)]
        assert jobs.listing(queue, state, limit, after) == [job for job in wanted if state in (None, job.state)][:limit]


def test_the_overview_counts_only_due_jobs_that_are_not_cancelled(monkeypatch) -> None:
    monkeypatch.setattr("txraft.parts.jobs.state.MAX_READY", 10)
    jobs = Jobs()
    for number in range(20):
        jobs.put(number, delay=seconds(number))
    counts = []
    for step in (lambda: spend(jobs, 8), lambda: spend(jobs, 1), lambda: jobs.cancel(5), lambda: spend(jobs, 9)):
        step()
        counts.append(jobs.overview()[0].ready)
    assert counts == [9, 10, 9, 10]


def test_renewals_and_finished_jobs_leave_no_timers() -> None:
    jobs = Jobs()
    jobs.put("long")
    jobs.claim("long", timedelta(days=1))
    for _ in range(50):
        jobs.put("short")
        jobs.renew(1, 1, timedelta(days=1))
        spend(jobs, 1)
        run(jobs)
    assert (len(jobs._ends), jobs._alarms, jobs._queues[""].waiting) == (1, [], [])


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda jobs: jobs.put("a", delay=seconds(-1)), "delay is -1 seconds; use 0 seconds to 366 days"),
        (lambda jobs: jobs.put("a", delay=5), "delay is 5; use a timedelta"),
        (lambda jobs: jobs.put("a", backoff=timedelta.max), "backoff is"),
        (lambda jobs: jobs.put("a", attempts=0), "attempts is 0; use 1 to"),
        (lambda jobs: jobs.put("a", attempts=float("nan")), "attempts is nan; use a whole number"),
        (lambda jobs: jobs.put("a", key=""), "key has 0 characters"),
        (lambda jobs: jobs.put("a", key=17), "key is 17; use a text"),
        (lambda jobs: jobs.put("a", queue=None), "queue is None; use a text"),
        (lambda jobs: jobs.claim(""), "worker has 0 characters"),
        (lambda jobs: jobs.renew(1, 1, timedelta.max), "lease is"),
        (lambda jobs: jobs.finish_and_claim(1, 1, "w", timedelta()), "lease is 0 seconds"),
        (lambda jobs: jobs.claim_next("w", done=((1, 1), (1, 1)), count=0), "count is 0; use 1 to 1000"),
        (lambda jobs: jobs.claim_next("w" * 257, done=((1, 1), (1, 1))), "worker has 257 characters"),
        (lambda jobs: jobs.claim("w", queue="\ud83d"), "isn't valid Unicode"),
        (lambda jobs: jobs.set_limits(0), "max_jobs is 0; use 1 to"),
        (lambda jobs: jobs.set_limits(5, -1), "max_failed is -1"),
        (lambda jobs: jobs.failed(limit=10**9), "limit is 1000000000; use 0 to 1000"),
        (lambda jobs: jobs.cancel(), "pass either the id of a job, or its key"),
        (lambda jobs: jobs.cancel(1, key="k"), "pass either the id of a job, or its key"),
        (lambda jobs: jobs.cancel("k"), "id is 'k'; use the number that put has returned, or write key="),
        (lambda jobs: jobs.cancel(key=7), "key is 7; use a text"),
        (lambda jobs: jobs.listing(state="ready"), "state is 'ready'; use 'waiting'"),
        (lambda jobs: jobs.listing(limit=-1), "limit is -1"),
        (lambda jobs: Jobs(max_jobs=0), "max_jobs is 0"),
    ],
)
def test_a_wrong_argument_is_named_and_changes_nothing(call: Callable[[Jobs], object], text: str) -> None:
    jobs = Jobs()
    jobs.put("a")
    jobs.claim("w")
    state = state_of(jobs)
    with pytest.raises((ValueError, TypeError), match=text):
        call(jobs)
    assert state_of(jobs) == state


# -- prefetched jobs


def prefetch(jobs: Jobs, worker: str = "ann") -> Claimed | None:
    """Do the first job, and return the one that comes with its finish."""
    first = jobs.claim(worker)
    return jobs.finish_and_claim(first.id, first.token, worker)[1]


def of_revision(revision: int) -> Jobs:
    jobs = Jobs()
    jobs._txraft_revision = revision
    return jobs


def test_the_lost_lease_of_a_prefetched_job_uses_an_attempt() -> None:
    jobs = with_jobs("ab", attempts=2)
    assert prefetch(jobs).payload == "b"
    spend(jobs, 30)
    assert jobs.claim("bob").attempt == 2


@pytest.mark.parametrize("attempts", [1, 2, 3])
def test_a_last_attempt_waits_until_a_worker_asks_for_it(attempts: int) -> None:
    jobs = with_jobs(["last"], attempts=attempts, backoff=timedelta())
    for _ in range(attempts - 1):
        run(jobs, "oops")
    jobs.put("later")
    for worker, payload in (("of 0.3", "a"), ("of 0.4", "b")):
        jobs.put(payload, queue="q")
        done = astuple(jobs.claim(worker, queue="q"))[:2]
        if worker == "of 0.3":
            assert jobs.finish_and_claim(*done, worker) == (True, None)
        else:
            assert jobs.claim_next(worker, done=(done,), count=64, is_watching=True)[:2] == ([], 0)
        assert jobs.turn(worker) == 0
    assert (jobs.claim_next("of 0.4", count=64)[3].attempt, held_by(jobs, "of 0.4")) == (attempts, ["last"])
    spend(jobs, 30)
    assert [each.payload for each in jobs.failed()] == ["last"]


@pytest.mark.parametrize("batch", [1, 3])
def test_dying_workers_get_a_job_no_more_often_than_its_attempts_allow(batch: int) -> None:
    """A batch may cost one more run, but not for a job with one attempt."""
    rng, jobs, tokens, limits = random.Random(batch), Jobs(), {}, {}
    for _ in range(1500):
        worker, attempts = rng.choice("abc"), rng.randint(1, 3)
        done = tuple(astuple(job)[:2] for job, _ in jobs._txraft_jobs_of(worker, count=3)[1]) or ((0, 0),)
        if (step := rng.randrange(5)) == 0:
            limits[jobs.put(None, attempts=attempts)] = attempts + (batch > 1 and attempts > 1)
        elif step == 1:
            spend(jobs, 30)
        else:
            jobs.claim_next(worker, done=done if step == 2 else (), count=batch, is_watching=True)
        for job_id, each in jobs._runs.items():
            tokens.setdefault(job_id, set()).add(each.token)
    assert max(len(tokens[each]) - limits[each] for each in tokens) == 0
    assert {each.attempts for each in jobs.failed()} == {1, 2, 3}


def test_in_revision_2_the_first_lost_lease_of_a_prefetched_job_is_no_attempt_and_the_next_one_is() -> None:
    jobs = of_revision(2)
    jobs.put("first")
    jobs.put("poison", attempts=1)
    jobs.put("other", queue="q")
    assert prefetch(jobs).payload == "poison"
    spend(jobs, 30)
    assert [(each.state, each.attempt) for each in jobs.listing("")] == [("waiting", 0)]
    other = jobs.claim("bob", queue="q")
    assert jobs.finish_and_claim(other.id, other.token, "bob") == (True, None)
    assert jobs.turn("bob") == 0
    assert jobs.claim("bob").attempt == 1
    spend(jobs, 30)
    assert [each.payload for each in jobs.failed()] == ["poison"]


def test_in_revision_2_a_prefetched_job_has_begun_once_it_is_renewed() -> None:
    jobs = of_revision(2)
    for payload in "ab":
        jobs.put(payload, attempts=1)
    job = prefetch(jobs)
    jobs.renew(job.id, job.token)
    spend(jobs, 30)
    assert [each.payload for each in jobs.failed()] == ["b"]


def test_a_claim_says_how_many_attempts_its_job_has() -> None:
    jobs = Jobs()
    jobs.put("a", attempts=3)
    jobs.put("b", attempts=2)
    assert jobs.claim_next("w", with_payload=False)[:4] == ([], 1, 3, None)
    assert jobs.claim_next("w")[:4] == ([], 1, 3, Claimed(1, 1, "a", 1))
    assert jobs.claim_next("w", done=((1, 1),))[:4] == ([], 1, 2, Claimed(2, 2, "b", 1))
    assert [jobs.claim_next("w", done=((2, 2),))[:4] for _ in range(2)] == [([], 0, 0, None), ([2], 0, 0, None)]


# -- batches


def with_jobs(payloads: Iterable[object], **options: object) -> Jobs:
    jobs = Jobs()
    for payload in payloads:
        jobs.put(payload, **options)
    return jobs


def held_by(jobs: Jobs, worker: str) -> list[object]:
    jobs.check()
    return [job.payload for job, _ in jobs._txraft_jobs_of(worker, count=1000)[1]]


def test_one_command_finishes_a_batch_and_claims_the_next_one() -> None:
    jobs = with_jobs("abcde", attempts=2)
    jobs.put("later", delay=seconds(1))
    assert jobs.claim_next("w", count=3) == ([], 3, 2, None, timedelta())
    assert jobs._txraft_jobs_of("w", count=2) == (
        0,
        [(Claimed(1, 1, "a", 1), 2), (Claimed(2, 2, "b", 1), 2)],
        seconds(30),
    )
    done = (1, 1), (2, 2), (3, 3)
    assert (jobs.claim_next("w", done=done, count=3)[:2], held_by(jobs, "w")) == (([], 2), ["d", "e"])
    assert (jobs.totals().finished, jobs.wake_at()) == (3, seconds(1))
    # The answer was lost.
    assert (jobs.claim_next("w", done=done, count=3)[:2], held_by(jobs, "w")) == (([1, 2, 3], 2), ["d", "e"])


def test_a_repeated_claim_takes_no_job_away_and_renews_them_all() -> None:
    jobs = with_jobs("abcd")
    jobs.claim_next("w", count=3)
    spend(jobs, 20)
    assert jobs.claim_next("w")[1:4] == (3, 10, Claimed(1, 1, "a", 1))
    spend(jobs, 20)
    assert held_by(jobs, "w") == [*"abc"]


def test_a_lost_batch_uses_no_attempt_and_then_only_the_job_that_kills_its_worker_does() -> None:
    jobs = with_jobs(["a", "poison", "c"])
    jobs.claim_next("dies", count=64)
    spend(jobs, 30)
    assert [(each.state, each.attempt) for each in jobs.listing()] == [("waiting", 0)] * 3
    jobs.put("new")
    seen = []
    for worker in ("ann", "bob", "cleo"):
        jobs.claim_next(worker, count=64)
        seen.append(held_by(jobs, worker))
    assert seen == [["a"], ["poison"], ["c"]]
    assert jobs.finish(1, 4) and jobs.finish(3, 6)
    spend(jobs, 30)
    assert [(each.payload, each.attempt) for each in jobs.listing()] == [("poison", 1), ("new", 0)]


def test_a_job_of_a_batch_has_begun_once_it_is_renewed() -> None:
    jobs = with_jobs("ab")
    jobs.claim_next("dies", count=2)
    jobs.renew(1, 1)
    spend(jobs, 30)
    assert [each.attempt for each in jobs.listing()] == [1, 0]


def test_a_batch_ends_before_a_last_attempt() -> None:
    jobs = with_jobs("ab")
    jobs.put("once", attempts=1)
    jobs.put("d")
    jobs.claim_next("w", count=64)
    assert held_by(jobs, "w") == [*"ab"]


def test_a_batch_ends_before_a_job_that_must_run_alone() -> None:
    jobs = with_jobs("abc")
    jobs.claim("ann")
    jobs.claim_next("dies", count=2)
    jobs.leave("ann")
    spend(jobs, 30)
    jobs.claim_next("bob", count=64)
    assert held_by(jobs, "bob") == ["a"]


def test_a_report_finishes_some_jobs_keeps_one_and_gives_the_others_back() -> None:
    jobs = with_jobs("abcd")
    jobs.claim_next("w", count=4)
    assert [jobs._txraft_report("w", ((1, 1),), keep=2) for _ in range(2)] == [[], [1]]
    assert held_by(jobs, "w") == ["b"]
    assert [(each.payload, each.attempt) for each in jobs.listing(state="waiting")] == [("c", 0), ("d", 0)]


@pytest.mark.parametrize(("error", "used"), [(None, 0), ("unreadable", 1)])
def test_a_worker_that_leaves_gives_its_whole_batch_back(error: str | None, used: int) -> None:
    jobs = with_jobs("abc")
    assert jobs.claim_next("w", count=3)[1] == 3
    jobs.leave("w", error=error)
    assert (held_by(jobs, "w"), [each.attempt for each in jobs.listing(state="waiting")]) == ([], [used, 0, 0])


def test_each_job_of_a_batch_has_its_key_and_its_space_and_ends_on_its_own() -> None:
    jobs = Jobs(max_jobs=4)
    for key in "abcd":
        jobs.put(key, key=key)
    jobs.claim_next("w", count=4)
    assert (jobs.put("again", key="d"), jobs.cancel(4)) == (4, False)
    with pytest.raises(QueueFull):
        jobs.put("e")
    assert jobs.complete(1, 1) == "a" and jobs.fail(3, 3, "oops") and jobs.drop(4, force=True)
    assert (held_by(jobs, "w"), jobs.claim("w").payload) == (["b"], "b")
    assert jobs.claim_next("w", done=((1, 1), (2, 2), (4, 4)))[:2] == ([4], 0)
    assert (jobs._runs, jobs.totals().finished) == ({}, 2)


@pytest.mark.parametrize(
    ("payloads", "count"), [(["x" * 400_000] * 4, 2), (["a", "\ud83d", "c"], 1), ([Ellipsis, "b"], 0)]
)
def test_the_answers_about_a_batch_stay_small_and_can_be_encoded(payloads: list[object], count: int) -> None:
    jobs = with_jobs(payloads)
    assert len(encode_result(signature_of(Jobs.claim_next), jobs.claim_next("w", count=64))) < 100
    assert held_by(jobs, "w") == payloads[:count]


# -- idle workers that let `put` start a job, as those of 0.4 do


@pytest.mark.parametrize("listed_in", [2, 3])
def test_put_starts_no_job_so_each_gets_its_whole_lease(listed_in: int) -> None:
    jobs = of_revision(listed_in)
    jobs.claim_next("w", is_watching=True)
    jobs._txraft_revision = 3
    jobs.put("a")
    assert jobs._txraft_jobs_of("w") == (0, [], timedelta())
    jobs.claim_next("w", is_watching=True)
    spend(jobs, 29)
    assert (held_by(jobs, "w"), jobs._Jobs__watchers) == (["a"], {})


def test_a_lease_of_revision_2_keeps_its_terms_after_the_upgrade() -> None:
    jobs = of_revision(2)
    jobs.claim_next("dead", is_watching=True)
    jobs.put("a", attempts=1)
    jobs._txraft_revision = 3
    spend(jobs, 10)
    assert jobs.claim("ann") == Claimed(1, 2, "a", 1)


def test_in_revision_2_put_starts_a_job_for_the_latest_idle_worker_with_a_short_lease() -> None:
    jobs = of_revision(2)
    jobs.claim_next("ann", seconds(1), is_watching=True)
    jobs.claim_next("bob", is_watching=True)
    assert (jobs._txraft_jobs_of("bob"), jobs.wake_at()) == ((None, [], timedelta()), seconds(50))
    for payload in "abc":
        jobs.put(payload)
    assert jobs._txraft_jobs_of("bob") == (0, [(Claimed(1, 1, "a", 1), 10)], seconds(10))
    assert jobs._txraft_jobs_of("ann") == (0, [(Claimed(2, 2, "b", 1), 10)], seconds(1))
    assert jobs.renew(1, 1)
    spend(jobs, 29)
    assert held_by(jobs, "bob") == ["a"]


def test_in_revision_2_a_dead_idle_worker_holds_one_job_for_ten_seconds_and_costs_it_no_attempt() -> None:
    jobs = of_revision(2)
    jobs.claim_next("dead", timedelta(days=1), is_watching=True)
    jobs.put("a", attempts=1)
    spend(jobs, 10)
    jobs.put("b")
    assert (held_by(jobs, "dead"), jobs.claim("ann")) == ([], Claimed(1, 2, "a", 1))


@pytest.mark.parametrize("name", ["claim", "finish_and_claim", "job_of"])
@pytest.mark.parametrize("revision", [2, 3])
def test_a_subclass_that_decides_who_gets_a_job_is_never_bypassed(name: str, revision: int) -> None:
    """The worker may have an earlier class, as after a deployment."""
    inherited = getattr(Jobs, name)
    jobs = type("Own", (Jobs,), {name: functools.wraps(inherited)(lambda *all: inherited(*all))})()
    jobs._txraft_revision = revision
    jobs.claim_next("w", is_watching=True)
    for payload in "abc":
        jobs.put(payload)
    assert held_by(jobs, "w") == []
    jobs.claim_next("w", count=3)
    assert held_by(jobs, "w") == ["a"]


@pytest.mark.parametrize(
    "before",
    [
        lambda jobs: jobs.claim("of 0.3"),
        lambda jobs: jobs.claim("w"),
        lambda jobs: jobs.leave("w"),
        lambda jobs: (jobs.put("keeps the queue", delay=seconds(99)), spend(jobs, 60)),
        lambda jobs: (jobs.put("comes first", delay=seconds(1)), spend(jobs, 1)),
        lambda jobs: (jobs.claim("w", queue="q"), jobs.claim_next("w", queue="q", is_watching=True)),
    ],
)
def test_put_starts_no_job_out_of_order_or_for_a_worker_that_may_not_watch(before: Callable[[Jobs], object]) -> None:
    jobs = of_revision(2)
    jobs.claim_next("w", is_watching=True)
    before(jobs)
    assert jobs.cancel(jobs.put("a"))
    jobs.check()


def test_watchers_end_with_their_queue_and_with_their_place_in_it(monkeypatch) -> None:
    monkeypatch.setattr("txraft.parts.jobs.idle_list.MAX_IDLE", 2)
    jobs = of_revision(2)
    for worker in "abc":
        jobs.claim_next(worker, is_watching=True)
    assert [*jobs._Jobs__watchers] == ["b", "c"]
    spend(jobs, 60)
    assert (jobs._Jobs__watchers, jobs.wake_at()) == ({}, None)


# -- complete


@pytest.mark.parametrize("revision", [1, 2, 3])
def test_a_job_is_completed_once_and_only_by_its_worker(revision: int) -> None:
    jobs = Jobs()
    jobs._txraft_revision = revision
    jobs.put("a", key="k")
    jobs.claim("slow")
    spend(jobs, 30)
    jobs.claim("next")
    state = state_of(jobs)
    with pytest.raises(JobLost, match="the token 1 doesn't have job 1"):
        jobs.complete(1, 1)
    assert state_of(jobs) == state
    assert jobs.complete(1, 2) == "a"
    with pytest.raises(JobLost):
        jobs.complete(1, 2)
    jobs.check()
    assert (jobs.totals(), jobs.put("b", key="k")) == (Totals(put=1, finished=1, failed=0, queues=0), 2)


@pytest.mark.parametrize(
    "end",
    [
        lambda jobs: jobs.renew(1, 1) and jobs.finish(1, 1),
        lambda jobs: jobs.finish_and_claim(1, 1, "w") == (True, None),
        lambda jobs: not jobs.fail(1, 1, "after the command"),
        lambda jobs: not jobs.leave("w"),
        lambda jobs: not jobs.leave("w", error="unreadable"),
        lambda jobs: not jobs.claim("w"),
        lambda jobs: not spend(jobs, 30),
    ],
)
def test_nothing_that_the_worker_does_then_brings_a_completed_job_back(end: Callable[[Jobs], bool]) -> None:
    jobs = Jobs()
    jobs.put("a")
    jobs.claim("w")
    jobs.complete(1, 1)
    assert jobs.job_of("w") is None
    assert end(jobs)
    jobs.check()
    assert (jobs._runs, jobs.listing(), jobs.totals().finished, jobs.totals().failed) == ({}, [], 1, 0)


# -- cancel, drop and listing


@pytest.mark.parametrize("revision", [1, 2, 3])
def test_only_a_waiting_job_is_cancelled_by_its_id_or_its_key(revision: int) -> None:
    jobs = Jobs(max_jobs=30)
    jobs._txraft_revision = revision
    jobs.put("fails", attempts=1)
    run(jobs, "oops")
    for number in range(2, 32):
        jobs.put(number, key=str(number))
    jobs.claim("w")
    assert not any([jobs.cancel(1), jobs.cancel(2), jobs.cancel(key="2"), jobs.cancel(99)])
    assert [jobs.cancel(5), jobs.cancel(5), jobs.cancel(key="4", queue="q"), jobs.cancel(key="4")] == [1, 0, 0, 1]
    jobs.check()
    assert jobs.overview() == [QueueInfo("", waiting=27, ready=27, running=1, failed=1, due=timedelta())]
    assert bool(jobs._Jobs__cancelled) == (revision > 1), "revision 1 has no such attribute in its snapshots"
    assert [jobs.put("again", key="4"), jobs.put("fits")] == [32, 33]
    assert [run(jobs) for _ in range(3)] == [3, 6, 7]


def test_cancelled_jobs_leave_neither_a_timer_nor_a_growing_heap() -> None:
    jobs = Jobs()
    first, last = jobs.put("first", delay=seconds(1)), jobs.put("last", delay=seconds(5))
    for _ in range(100):
        jobs.cancel(jobs.put("deadline", delay=seconds(60)))
    assert len(jobs._queues[""].waiting) == 2
    jobs.cancel(first)
    assert jobs.wake_at() == seconds(5)
    jobs.cancel(last)
    assert (jobs.wake_at(), jobs.overview()) == (None, [])


def test_any_job_is_listed_and_dropped_with_force() -> None:
    jobs = Jobs()
    jobs.put("half \ud83d", attempts=1)
    run(jobs, "no \udc80")
    jobs.put(b"x" * 100_000, queue="q", key="k")
    jobs.claim("ann", queue="q")
    jobs.put({"n": 10**5000, "claimed": Claimed(1, 1, "y" * 9999, 1)}, delay=seconds(5))
    failed, running, waiting = jobs.listing()
    assert failed == JobInfo(1, "", "failed", "half \\ud83d", None, 1, 1, None, None, "no \\udc80", jobs.now)
    assert running == JobInfo(2, "q", "running", "b'" + "x" * 498 + "...", "k", 1, 10, None, "ann", None, None)
    assert (waiting.due, waiting.payload[:50]) == (seconds(5), "{'claimed': Claimed(id=1, token=1, payload='yyyyyy")
    assert encode_result(signature_of(Jobs.listing), jobs.listing()).startswith(b"=")
    assert [jobs.listing("q"), jobs.listing(state="failed"), jobs.listing(limit=1, after=2), jobs.listing("none")] == [
        *([running], [failed], [waiting], [])
    ]
    assert [jobs.drop(2), jobs.drop(3)] == [False, False]
    assert [jobs.drop(each, force=True) for each in (1, 2, 3, 3)] == [True, True, True, False]
    jobs.check()
    assert (jobs.finish(2, 2), jobs.overview(), jobs.wake_at()) == (False, [], None)


# -- idle workers


def test_the_queue_of_dead_workers_ends_and_one_live_worker_keeps_its_own() -> None:
    jobs = Jobs()
    for worker, queue in (("dead", "gone"), ("second", "kept"), ("first", "kept"), ("dead too", "kept")):
        jobs.claim(worker, queue=queue)
    spend(jobs, 49)
    assert (jobs.turn("first", "kept"), jobs.wake_at()) == (None, seconds(50))
    spend(jobs, 1)
    assert [jobs.turn(worker, "kept") for worker in ("first", "second")] == [1, 2]
    jobs.claim("first", queue="kept")
    assert jobs.turn("second", "kept") is None
    spend(jobs, 10)
    assert [each.name for each in jobs.overview()] == ["kept"]
    spend(jobs, 60)
    assert (jobs.overview(), jobs.wake_at(), jobs._Jobs__quiet) == ([], None, {})


def test_queues_that_revision_1_has_left_behind_end_too() -> None:
    jobs = Jobs()
    jobs._txraft_revision = 1
    jobs.claim("dead", queue="gone")
    spend(jobs, 1000)
    assert (len(jobs.overview()), jobs.wake_at()) == (1, None)
    jobs._txraft_revision = 2
    jobs.put("a")
    spend(jobs, 0)
    spend(jobs, 60)
    assert [each.name for each in jobs.overview()] == [""]


# -- rollback


class Shop(Machine):
    jobs: Jobs[int] = Jobs(max_failed=3)

    @on_failed("jobs")
    def use_the_part_and_maybe_raise(self, job: Failed[int]) -> None:
        self.jobs.put(0, queue="hook")
        self.jobs.drop(job.id + 1, force=True)
        if job.id % 3 == 0:
            raise ValueError("as planned")


def random_step(jobs: Jobs, rng: random.Random) -> None:
    queue, worker = rng.choice(["", "", "q", "hook", "rare"]), rng.choice(["ann", "bob", "cleo", "dan"])
    job_id, token = rng.choice([*((each, run.token) for each, run in jobs._runs.items()), (0, 0)])
    any_id, key, delay = rng.choice([0, *jobs._jobs]), rng.choice([None, *"abcdefgh"]), seconds(rng.randrange(3) ** 5)
    done = tuple((each, run.token) for each, run in jobs._runs.items() if rng.random() < 0.3)
    steps = [
        *[lambda: jobs.put(0, queue=queue.replace("rare", ""), key=key, delay=delay, attempts=rng.randint(1, 3))] * 7,
        *[lambda: jobs.claim(worker, seconds(2), queue)] * 3,
        *[lambda: jobs.claim_next(worker, seconds(2), queue, done, rng.choice([1, 3]), rng.random() < 0.8)] * 3,
        lambda: jobs._txraft_report(worker, done, rng.choice([None, job_id])),
        *[lambda: jobs.fail(job_id, token, "oops")] * 2,
        lambda: rng.choice([jobs.finish, jobs.renew, jobs.complete])(job_id, token),
        lambda: jobs.leave(worker, queue, rng.choice([None, "unreadable"])),
        lambda: jobs.cancel(any_id) if key is None else jobs.cancel(key=key, queue=queue),
        lambda: jobs.retry(any_id) if key is None else jobs.drop(any_id, force=key < "c"),
        lambda: rng.choice([jobs.retry_all, jobs.drop_all])(queue),
        lambda: jobs.set_limits(None, rng.randrange(6)),
        lambda: spend(jobs, rng.choice([1, 1, 2, 30, 55])),
    ]
    with contextlib.suppress(JobLost):
        rng.choice(steps)()
    jobs.check()


@pytest.mark.gate
@pytest.mark.parametrize(("seed", "revision"), [(1, 2), (2, 3), (3, 1)])
def test_a_rollback_restores_the_state_with_its_order(seed: int, revision: int, monkeypatch) -> None:
    def exact_state() -> str:
        state = {name: getattr(jobs, name) for name in attributes_of(Jobs)}
        return repr({name: sorted(value) if isinstance(value, set) else value for name, value in state.items()})

    monkeypatch.setattr(hooks, "_report", lambda *_: None)
    rng, shop, used = random.Random(seed), Shop(), set()
    jobs, undo = shop.jobs, Undo([shop, shop.jobs])
    jobs._txraft_revision = revision
    shop.elapsed = timedelta()
    marks = "prefetched", "singles", "cancelled", "quiet", "batches", "watchers"
    for _ in range(300):
        for _ in range(2):
            random_step(jobs, rng)
        watch(undo, Shop)
        before = exact_state()
        undo.begin()
        for _ in range(rng.choice([1, 2, 12])):
            random_step(jobs, rng)
            used |= {each for each in marks if vars(jobs)[f"_Jobs__{each}"]}
        undo.rollback()
        assert exact_state() == before
        jobs.check()
    assert used == {1: set(), 2: {*marks}, 3: {*marks} - {"watchers"}}[revision]


def test_a_rollback_in_a_long_queue_is_quick_and_keeps_each_order_that_counts() -> None:
    jobs = Jobs()
    undo = vars(jobs)["_txraft_undo"] = Undo([jobs])
    for number in range(2500):
        jobs.put(number, key=str(number), attempts=1)
    for _ in range(1200):
        jobs.fail(*astuple(jobs.claim("w"))[:2], "oops")
    before = state_of(jobs)
    undo.begin()
    jobs.cancel(1300), jobs.drop(7), jobs.retry(5), jobs.finish(*astuple(jobs.claim("w"))[:2]), jobs.retry_all()
    assert lines_of(undo.rollback) < 100 * 1200
    assert (state_of(jobs), [*jobs._queues[""].failed]) == (before, [*range(1, 1201)])
