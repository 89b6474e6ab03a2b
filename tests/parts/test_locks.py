"""`Locks` as a machine, without a cluster."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tests.support.lone_parts import seconds, spend, state_of
from txraft.parts import Holder, LockInfo, LockLost, Locks


def test_waiters_get_the_lock_in_their_order_with_rising_tokens() -> None:
    locks = Locks()
    assert [locks.acquire("a", claim) for claim in "xyz"] == [1, None, None]
    assert locks.acquire("a", "z") is locks.acquire("a", "y") is None
    assert locks.release("a", "x") is True
    assert locks.acquire("a", "x") is None, "a newcomer doesn't overtake"
    assert [locks.token("a", claim) for claim in "xyz"] == [None, 2, None]
    locks.release("a", "y")
    assert [locks.token("a", claim) for claim in "xyz"] == [None, None, 3]
    locks.check()


def test_a_repeated_command_changes_nothing() -> None:
    locks = Locks()
    for claim in "xy":
        answer, state = locks.acquire("a", claim), state_of(locks)
        assert (locks.acquire("a", claim), state_of(locks)) == (answer, state)
    assert [locks.release("a", "x"), locks.release("a", "x"), locks.token("a", "y")] == [True, False, 2]


def test_a_lease_ends_unless_it_is_renewed_and_is_never_shortened() -> None:
    locks = Locks()
    locks.acquire("a", "x", seconds(10))
    spend(locks, 9)
    assert locks.renew("a", 1, seconds(10))
    assert locks.renew("a", 1, seconds(1))
    assert not locks.renew("a", 2, seconds(100))
    spend(locks, 9.999)
    locks.require("a", 1)
    spend(locks, 0.001)
    assert not locks.renew("a", 1)
    with pytest.raises(LockLost, match="the token 1 doesn't hold the lock 'a'"):
        locks.require("a", 1)


@pytest.mark.parametrize("released_after", [0, 9])
def test_dead_waiters_block_the_line_for_ten_seconds_in_all(released_after: int) -> None:
    locks, day = Locks(), timedelta(days=1)
    for claim in ["holder", *(f"dead {number}" for number in range(20)), "live"]:
        locks.acquire("a", claim, day)
    spend(locks, released_after)
    locks.release("a", "holder")
    spend(locks, 9 - released_after)
    assert locks.acquire("a", "live", day) is None
    spend(locks, 1)
    assert locks.acquire("a", "live", day) == 3
    assert locks.wake_at() == seconds(10) + day


def test_a_waiter_that_gives_up_or_does_not_wait_is_not_in_the_line() -> None:
    locks = Locks()
    assert locks.acquire("a", "x", wait=False) == 1
    locks.acquire("a", "y")
    assert locks.release("a", "y") is False
    assert locks.acquire("a", "z", wait=False) is None
    locks.release("a", "x")
    assert locks.owner("a") is None


def test_a_semaphore_has_as_many_holders_as_its_count() -> None:
    locks = Locks()
    assert [locks.acquire("a", claim, owner=claim.upper(), count=2) for claim in "xyz"] == [1, 2, None]
    assert locks.overview() == [LockInfo("a", 2, [Holder("X", 1), Holder("Y", 2)], 2, 1)]
    with pytest.raises(ValueError, match="count is 1, but the lock 'a' is in use with count=2"):
        locks.acquire("a", "w")
    locks.release("a", "x")
    assert (locks.owner("a"), locks.holders("a")) == ("Y", [Holder("Y", 2), Holder("Z", 3)])
    spend(locks, 30)
    assert locks.acquire("a", "w") == 4, "a free lock has no count"


def test_free_locks_leave_nothing_but_the_last_token() -> None:
    locks = Locks()
    for number in range(100):
        locks.acquire(f"lock {number % 10}", str(number))
    locks.release("lock 0", "0")
    assert (locks.size(), len(locks.overview(3))) == (10, 3)
    spend(locks, 30)
    assert {name: value for name, value in state_of(locks).items() if value} == {"_last_token": 11}


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        ({"lease": timedelta()}, "lease is 0 seconds; use 0.1 seconds to 366 days"),
        ({"lease": timedelta.max}, "to 366 days"),
        ({"lease": 30}, "lease is 30; use a timedelta"),
        ({"lease": float("nan")}, "lease is nan; use a timedelta"),
        ({"count": 0}, "count is 0; use 1 to 1000"),
        ({"count": 1.0}, "count is 1.0; use a whole number"),
        ({"name": ""}, "name has 0 characters; use 1 to 256"),
        ({"name": 7}, "name is 7; use a text"),
        ({"claim": "x" * 257}, "claim has 257 characters"),
        ({"owner": "\udc80"}, "isn't valid Unicode"),
    ],
)
def test_a_wrong_argument_is_named_and_changes_nothing(wrong: dict, text: str) -> None:
    locks = Locks()
    with pytest.raises((ValueError, TypeError), match=text):
        locks.acquire(**{"name": "a", "claim": "x", **wrong})
    assert state_of(locks) == state_of(Locks())


def test_a_holder_has_the_time_at_which_it_got_the_lock() -> None:
    locks = Locks()
    start, locks._txraft_revision = locks.now, 1
    locks.acquire("a", "old", count=2)
    locks._txraft_revision = 2
    for claim in ("first", "second"):
        locks.now += seconds(1)
        locks.acquire("a", claim, count=2)
    locks.now += seconds(1)
    locks.renew("a", 2)
    assert [each.since for each in locks.overview()[0].holders] == [None, start + seconds(1)]
    locks.release("a", "first")
    assert [each.since for each in locks.holders("a")] == [None, start + seconds(3)]
    locks.check()
