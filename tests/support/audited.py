"""
A machine with all three parts, for the simulator. Its commands play clients that are slow, repeat themselves, and die.

It keeps a ledger of what the parts have answered, and asserts their promises from that alone.
"""

from __future__ import annotations

import random
from datetime import datetime, timedelta
from itertools import pairwise

from txraft import Machine, command, query
from txraft.parts import Claimed, Failed, JobLost, Jobs, LockLost, Locks, Schedule, on_failed
from txraft.typed.calls.methods import encode_call
from txraft.typed.plugin import TypedPlugin

LEASE = timedelta(seconds=0.5)
SECOND = timedelta(seconds=1)
COUNTS = {"mutex": 1, "semaphore": 2}
RECENT = 4
"""Clients still use so many of the last tokens."""


class Audited(Machine):
    locks: Locks
    jobs: Jobs[int]
    schedule: Schedule

    grants: dict[int, tuple[str, str, timedelta]]  # By token: lock, claim, and the promised end.
    claims: list[tuple[int, int]]  # Job and token.
    promised: dict[int, tuple[int, timedelta]]  # By job: its newest token, and the promised end.
    unfinished: set[int]
    finished: int
    given_up: int
    slots: dict[str, list[datetime]]

    @command
    def act(self, steps: int) -> None:
        """Let random clients take so many steps. One entry has several, since a run has few entries."""
        common = [self.lock, self.claim, self.end_job]
        rare = [self.renew_lock, self.unlock, self.put, self.retry, self.run_slots, self.cancel, self.report]
        for _ in range(steps):
            self.random.choice(2 * common + rare)(self.random.randrange(12))

    def lock(self, number: int) -> None:
        name, claim = [*COUNTS][number % 2], str(number % 3)
        token = self.locks.acquire(name, claim, LEASE, count=COUNTS[name])
        if token is not None:
            self.grants[token] = name, claim, self.elapsed + LEASE
            believed = [each for each, (lock, _, end) in self.grants.items() if lock == name and end > self.elapsed]
            assert len(believed) <= COUNTS[name], f"{name} has the holders {believed}"
            assert COUNTS[name] > 1 or all(token >= each for each, grant in self.grants.items() if grant[0] == name)

    def renew_lock(self, number: int) -> None:
        for token, (name, claim, end) in [*self.grants.items()][-1 - number % RECENT :][:1]:
            if self.locks.renew(name, token, LEASE):
                self.grants[token] = name, claim, self.elapsed + LEASE
            else:
                assert end <= self.elapsed, f"the token {token} was refused before its end"

    def unlock(self, number: int) -> None:
        name, claim = [*COUNTS][number % 2], str(number % 3)
        self.locks.release(name, claim)
        self.grants |= {
            each: (name, claim, timedelta()) for each, old in self.grants.items() if old[:2] == (name, claim)
        }

    def put(self, number: int) -> None:
        delay, key = number % 2 * LEASE, "key" if number % 3 == 0 else None
        self.unfinished.add(self.jobs.put(number, delay=delay, key=key, attempts=2 + number // 6, backoff=LEASE))

    def claim(self, number: int) -> None:
        # With a finish, even one that is refused, the job is prefetched. So is a batch.
        worker, done = str(number % 3), ((0, 0),) if number < 4 else ()
        self.jobs.claim_next(worker, LEASE, "", done, count=1 + number // 6 * 2, is_watching=number % 2 == 0)
        self._note_jobs_of(worker)

    def _note_jobs_of(self, worker: str) -> None:
        found: list[tuple[Claimed[int], int]] = self.jobs._txraft_jobs_of(worker, "", 3)[1]
        for job, _ in found:
            assert job.id in self.unfinished, f"job {job.id} runs after its finish"
            token, end = self.promised.get(job.id, (0, timedelta()))
            assert job.token == token or (job.token > token and end <= self.elapsed), f"job {job.id} has two workers"
            self.promised[job.id] = job.token, self.elapsed + LEASE
            self.claims = [*self.claims[1 - RECENT :], (job.id, job.token)]

    def report(self, number: int) -> None:
        """Finish a worker's first job, keep its second one, and give back the third."""
        held = [(job.id, job.token) for job, _ in self.jobs._txraft_jobs_of(str(number % 3), "", 3)[1]]
        if len(held) > 1:
            assert not self.jobs._txraft_report(str(number % 3), (held[0],), keep=held[1][0]), (
                f"job {held[0][0]} was refused"
            )
            self.unfinished.remove(held[0][0])
            self.finished += 1
            for job_id, _ in (held[0], *held[2:]):
                del self.promised[job_id]

    def end_job(self, number: int) -> None:
        for job_id, token in self.claims[-1 - number % RECENT :][:1]:
            is_done = number % 3 > 0
            if self._complete(job_id, token) if is_done else self.jobs.fail(job_id, token, "oops"):
                assert self.promised.pop(job_id)[0] == token, f"a late worker has ended job {job_id}"
                self.unfinished -= {job_id} if is_done else set()
                self.finished += is_done
            else:
                newest, end = self.promised.get(job_id, (0, timedelta()))
                assert newest != token or end <= self.elapsed, f"job {job_id} was taken away before its end"

    def _complete(self, job_id: int, token: int) -> bool:
        try:
            self.jobs.complete(job_id, token)
        except JobLost:
            return False
        if token % 2:
            assert self.jobs.finish(job_id, token), f"the worker of job {job_id} would complain"
        return True

    def cancel(self, number: int) -> None:
        for job_id in sorted(self.unfinished)[-1:] if number < 3 else ():
            if self.jobs.cancel(job_id):
                assert self.promised.pop(job_id, (0, timedelta()))[1] <= self.elapsed, f"job {job_id} was running"
                self.unfinished.remove(job_id)

    @on_failed("jobs")
    def give_up(self, job: Failed[int]) -> None:
        self.given_up += 1

    def retry(self, number: int) -> None:
        self.jobs.retry_all()

    def run_slots(self, number: int) -> None:
        self.schedule.add("interval", every=SECOND, missed="all")
        self.schedule.add("cron", cron="* * * * * *", zone="Europe/Berlin", missed="all")
        while job := self.schedule.jobs.claim("worker"):
            self.schedule.jobs.finish(job.id, job.token)
            times = self.slots[job.payload.name] = [*self.slots.get(job.payload.name, [])[-1:], job.payload.time]
            for one, other in pairwise(times):
                # The simulator sets clocks forward by a day. Only the latest slots are made up for.
                assert other - one == SECOND or other - one > timedelta(hours=23), f"{other} comes after {one}"

    @query
    def count(self) -> int:
        return self.finished

    def check(self) -> None:
        kept = sum(queue.waiting + queue.running + queue.failed for queue in self.jobs.overview())
        assert kept == len(self.unfinished), "a job is lost, or has come back"
        assert (self.jobs.totals().finished, self.jobs.totals().failed) == (self.finished, self.given_up)
        for name, count in COUNTS.items():
            assert sum(self._is_valid(name, token) for token in self.grants) <= count, f"{name} has too many tokens"

    def _is_valid(self, name: str, token: int) -> bool:
        try:
            self.locks.require(name, token)
        except LockLost:
            return False
        return True


class _Plugin(TypedPlugin):
    """Sends only the commands of `Audited` itself. Those of its parts would bypass the ledger."""

    def command(self, rng: random.Random) -> bytes:
        return encode_call(Audited.act, (rng.randrange(20),), {})


plugin = _Plugin(Audited)
