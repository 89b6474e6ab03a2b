"""`raftctl jobs cancel --all` on simulated servers, with pages of three jobs."""

import json
import signal
from datetime import timedelta
from types import SimpleNamespace

import pytest

from tests.support.coordinated import Site
from txraft import Machine, command
from txraft.parts import Jobs
from txraft.parts.jobs.admin import cancel_all
from txraft.typed.calls.methods import encode_call

pytestmark = pytest.mark.gate


class Office(Machine):
    mails: Jobs[int]
    bills: Jobs[int]

    @command
    def fill(self, count: int) -> None:
        for number in range(count):
            self.mails.put(number)
            self.mails.put(number, queue="a")
        self.bills.put(0, queue="a")


@pytest.fixture
def site(monkeypatch):
    monkeypatch.setattr(cancel_all, "PAGE_JOBS", 3)
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: False))
    site = Site(Office)
    site.call(Office.fill, 7)
    return site


def left(site):
    return [len(site.call_query(part.listing)) for part in (Office.mails, Office.bills)]


@pytest.mark.parametrize(
    ("words", "counts"),
    [
        ((), [0, 0]),
        (("--queue", "a"), [7, 0]),
        (("--queue", ""), [7, 1]),
        (("--queue", "other"), [14, 1]),
        (("--part", "mails"), [0, 1]),
    ],
)
def test_only_the_chosen_jobs_are_cancelled(site, monkeypatch, words, counts):
    assert site.raftctl(monkeypatch, "cancel", "--all", *words) == (0, f"Cancelled: {15 - sum(counts)} waiting jobs.\n")
    assert left(site) == counts


def test_jobs_are_cancelled_in_the_order_in_which_they_are_due(site, monkeypatch):
    ids = {days: site.call(Office.bills.put, 0, queue="late", delay=timedelta(days)) for days in (3, 5, 1, 4, 2)}
    site.servers.lose_answer_of = "/v1/jobs/cancel"
    site.raftctl(monkeypatch, "cancel", "--all", "--queue", "late")
    assert [job.id for job in site.call_query(Office.bills.listing) if job.queue == "late"] == [ids[5], ids[4]]


def test_an_unknown_part_is_refused(site, monkeypatch):
    status, text = site.raftctl(monkeypatch, "cancel", "--all", "--part", "mail")
    assert status == 1 and "no Jobs part 'mail'" in text


def run_before(site, monkeypatch, step, method, *args):
    """Let a client call a command before each such step of raftctl."""
    original = getattr(cancel_all, step)

    async def delayed(*arguments):
        await site.node.propose(encode_call(method, args, {}))
        return await original(*arguments)

    monkeypatch.setattr(cancel_all, step, delayed)


def test_later_jobs_and_those_that_a_worker_claims_meanwhile_stay(site, monkeypatch):
    run_before(site, monkeypatch, "_ids_up_to", Office.fill, 1)
    run_before(site, monkeypatch, "_cancel", Office.mails.claim, "ann")
    status, text = site.raftctl(monkeypatch, "cancel", "--all", "--json")
    assert (status, json.JSONDecoder().raw_decode(text)[0]) == (0, {"count": 14, "skipped": [1]})
    assert left(site) == [5, 2]


def test_it_ends_although_a_client_puts_jobs_faster_than_they_are_listed(site, monkeypatch):
    run_before(site, monkeypatch, "_page", Office.fill, 2)
    assert site.raftctl(monkeypatch, "cancel", "--all", "--part", "mails")[0] == 0
    assert site.call_query(Office.mails.listing)[0].id > 14


@pytest.mark.parametrize("typed", ["y\n", "n\n", "\n", "", signal.SIGINT, signal.SIGTERM])
def test_on_a_terminal_only_yes_cancels(site, monkeypatch, typed):
    def readline():
        return typed if isinstance(typed, str) else signal.getsignal(typed)(typed, None)

    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True, readline=readline))
    status, text = site.raftctl(monkeypatch, "cancel", "--all")
    assert "14 waiting jobs of --part mails" in text and "1 waiting job of --part bills" in text
    assert (status, left(site)) == ((0, [0, 0]) if typed == "y\n" else (1, [14, 1]))


def test_a_lost_answer_tells_how_to_go_on(site, monkeypatch):
    site.servers.lose_answer_of = "/v1/jobs/cancel"
    status, text = site.raftctl(monkeypatch, "cancel", "--all")
    assert status == 1 and "Cancelled 0 of 15 waiting jobs. Repeat" in text and "unknown" in text
