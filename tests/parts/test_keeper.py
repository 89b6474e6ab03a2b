"""The rules by which `Keeper` renews leases, with a clock and a cluster that the test plays."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.task import Clock

from tests.support.lone_parts import seconds
from txraft.client import Remote
from txraft.client.remote import part_for
from txraft.errors import Unavailable
from txraft.parts import Locks, leases
from txraft.typed.calls.methods import encode_result, signature_of


class Timer:
    def __init__(self, call: Any) -> None:
        self._call = call

    def cancel(self) -> None:
        if self._call.active():
            self._call.cancel()


class Client:
    """Stands for a client, its blocking clients and its thread. `calls` has the renewals without an answer, by lock."""

    keeper = None

    def __init__(self) -> None:
        self.clock = Clock()
        self.calls: dict[str, Any] = {}
        self.lost: list[tuple[str, float]] = []

    def twin(self) -> Client:
        return self

    background = twin

    def call_later(self, wait_s: float, function: Any) -> Timer:
        return Timer(self.clock.callLater(max(0, wait_s), function))

    def call(self, method: Any, args: Any, timeout_s: float | None, on_outcome: Any) -> None:
        self.calls[args[0]] = on_outcome

    def keep(self, name: str, lease_s: float = 100, is_lock: bool = True) -> leases.Lease:
        lease = leases.Lease(seconds(lease_s), self.clock.seconds())
        on_lost = (lambda: self.lost.append((name, self.clock.seconds()))) if is_lock else None
        leases.Keeper.of(Remote(self)).keep(lease, part_for(Locks, Locks, self).renew, name, 1, on_lost=on_lost)
        return lease

    def answer(self, name: str, result: bool | Exception) -> None:
        is_error = isinstance(result, Exception)
        self.calls.pop(name)(result if is_error else encode_result(signature_of(Locks.renew), result))

    def run_to(self, time: float) -> None:
        self.clock.pump([0.5] * round(2 * (time - self.clock.seconds())))


@pytest.fixture
def client(monkeypatch) -> Client:
    client = Client()
    monkeypatch.setattr(leases, "clock", client.clock.seconds)
    return client


def test_a_renewed_lease_counts_from_the_request(client: Client) -> None:
    """The servers may have renewed it at once. From a late answer, it would last until the next holder has the lock."""
    client.keep("a")
    client.run_to(31.5)
    assert not client.calls
    client.run_to(70)
    client.answer("a", True)
    client.run_to(200)
    assert client.lost == [("a", 32 + 90)]


def test_a_renewal_without_an_answer_harms_no_other_lease(client: Client) -> None:
    client.keep("slow")
    quick = client.keep("quick", lease_s=10)
    for time in range(1, 120):
        client.run_to(time)
        if "quick" in client.calls:
            client.answer("quick", True)
    assert (client.lost, quick.until(leases.TRUSTED_FRACTION) > 5) == ([("slow", 90)], True)


def test_a_late_answer_brings_no_lock_back(client: Client) -> None:
    lease = client.keep("a")
    client.run_to(40)
    # The process was paused, and the answer is handled before the timer.
    client.clock.rightNow = 95
    client.answer("a", True)
    client.run_to(200)
    assert (client.lost, lease.is_lost, lease.asked, client.calls) == ([("a", 95)], True, 0, {})


@pytest.mark.parametrize("is_lock", [True, False])
def test_a_refusal_ends_the_renewals_at_once(client: Client, is_lock: bool) -> None:
    lease = client.keep("a", is_lock=is_lock)
    client.run_to(35)
    client.answer("a", False)
    assert (lease.is_refused, client.lost) == (True, [("a", 35)] * is_lock)
    assert (client.clock.getDelayedCalls(), client.keeper.kept) == ([], {})


def test_a_job_is_renewed_after_an_outage_that_was_longer_than_its_lease(client: Client) -> None:
    lease = client.keep("a", is_lock=False)
    for time in range(40, 300, 10):
        client.run_to(time)
        client.answer("a", Unavailable("no leader"))
    assert (lease.until(leases.TRUSTED_FRACTION) < 0, str(lease.problem)) == (True, "no leader")
    client.run_to(300)
    client.answer("a", True)
    assert (lease.until(leases.TRUSTED_FRACTION) > 0, lease.problem) == (True, None)


@pytest.mark.parametrize("time", [10, 40])
def test_a_stopped_lease_leaves_nothing_behind(client: Client, time: float) -> None:
    lease = client.keep("a")
    client.run_to(time)
    lease.stop()
    if client.calls:
        client.answer("a", True)
    assert (client.clock.getDelayedCalls(), client.keeper.kept, client.lost) == ([], {}, [])
