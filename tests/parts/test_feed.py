"""`Feed` in one replica and in `InMemory`. `served/test_following.py` has real clients."""

from __future__ import annotations

import asyncio
import enum
import random
from collections import OrderedDict
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from itertools import islice
from typing import Any, Literal

import pydantic
import pytest

from tests.support.feeds import Bare, Change, Converted, Dropped, Leases, Renamed, Returned
from tests.support.typed_log import Log
from txraft import Machine, command, migration, query
from txraft.core.levels import CURRENT, Level
from txraft.errors import EventsLost
from txraft.parts import Database, Feed
from txraft.parts.feed.events import EventType
from txraft.testing import InMemory
from txraft.typed.state_machine import TypedStateMachine

FLOOR = 1_000_000
"""The time of each entry of a `Log`, in microseconds."""


def filled(count: int, machine: Any = Leases) -> Log:
    log = Log.of_level(CURRENT, machine, Leases)
    log.call(Leases.add, names=[str(each) for each in range(1, count + 1)])
    return log


def outcome(read: Any, after: int) -> list[Any]:
    """Read to the end. Return the numbers, and then the facts of an error, if any."""
    found: list[Any] = []
    try:
        while page := read(after):
            found += [number for number, _ in page]
            after = page[-1][0]
    except EventsLost as lost:
        assert lost.after == after
        found.append((lost.reason, lost.resume_after))
    return found


def numbers(log: Log, after: int) -> list[Any]:
    return outcome(lambda after: log.ask(log.replica.running_class.changes.read, after), after)


def restarted(log: Log, machine: Any) -> Log:
    replica, log.replica = log.replica, TypedStateMachine(machine)
    log.replica.restore(replica.snapshot())
    return log


def feed_of(kind: Any, *events: object) -> Any:
    feed = Feed[kind]()
    for event in events:
        feed.append(event)
    return feed


# -- appending


@pytest.mark.parametrize("count", [0, 3, 5, 7])
def test_a_failed_command_leaves_no_event_and_no_gap_and_drops_nothing(count: int) -> None:
    log = filled(count)
    before = log.replica.exact_digest(lambda _: None)
    with pytest.raises(KeyError):
        log.call(Leases.add, names=[*"abcdefghijkl"], fails=True)
    with pytest.raises(KeyError):
        log.call(Leases.limit, 1, True)
    assert log.replica.exact_digest(lambda _: None) == before
    assert log.call(Leases.add, names=["a", "b"]) == [count + 1, count + 2]


@pytest.mark.gate
def test_before_commands_are_transactions_an_event_stays_exactly_if_the_other_changes_do() -> None:
    class Stored(Leases):
        db: Database = Database("CREATE TABLE t (a)")

    for machine, expected in (Leases, [3, 4, 5, 6, 7]), (Stored, [1, 2, 3, 4, 5]):
        log = Log.of_level(Level.V0_15, machine)
        log.call(machine.add, names=[*"abcde"])
        with pytest.raises(KeyError):
            log.call(machine.add, names=[*"fg"], fails=True)
        assert log.ask(machine.changes.read, expected[0] - 1)[0][1] == Change("abc"[expected[0] - 1])
        assert numbers(log, expected[0] - 1) == expected


def test_an_event_does_not_change_with_the_state_that_it_referred_to() -> None:
    log = filled(1)
    log.call(Leases.own, "ann")
    assert log.ask(Leases.changes.read, 0) == [(1, Change("1", []))]


def test_changing_an_event_that_read_has_returned_does_not_change_the_feed() -> None:
    for feed in feed_of(Change, Change("a")), feed_of(Any, ["a"]), Feed():
        feed.last_number() or feed.append(Change("a"))
        before = repr(feed.read(0))
        [(_, event)] = feed.read(0)
        getattr(event, "owners", event).append("ann")
        assert repr(feed.read(0)) == before


def test_a_feed_without_a_type_copies_its_events_too() -> None:
    feed, event = Feed(), ["a"]
    feed.append(event)
    event.clear()
    assert feed.read(0) == [(1, ["a"])]


@dataclass
class Wider(Change):
    extra: int = 1


@pytest.mark.parametrize(
    ("kind", "event"),
    [
        (Change, "a"),
        (Change, None),
        (Change, {"name": "a"}),
        (Change, Change(5)),
        (Change, Wider("a")),
        (Change, Renamed("a")),
        (int, "5"),
        (str, Decimal(5)),
        (str, "\ud83d"),
        (dict, {"price": Decimal(5)}),
        (dict, {"file": object()}),
    ],
)
def test_an_event_that_followers_would_not_get_as_it_is_is_refused(kind: Any, event: object) -> None:
    feed = feed_of(kind)
    with pytest.raises(TypeError, match="the event"):
        feed.append(event)
    assert (feed.last_number(), feed.read(0)) == (0, [])


@pytest.mark.gate
def test_an_event_that_is_too_large_for_a_reply_is_refused() -> None:
    with pytest.raises(ValueError, match="use at most"):
        feed_of(bytes, bytes(33 << 20))


class Colour(enum.Enum):
    RED = 1


class Sale(pydantic.BaseModel):
    price: Decimal
    at: datetime
    colours: set[Colour]


@dataclass
class Doubling:
    value: int

    def __post_init__(self) -> None:
        self.value *= 2


@pytest.mark.parametrize(
    "event", [Sale(price="1.50", at=datetime(2030, 1, 1, tzinfo=UTC), colours={Colour.RED}), Doubling(1), 2**70, None]
)
def test_a_follower_gets_the_event_that_was_appended(event: object) -> None:
    kind = EventType(type(event))
    assert [*map(kind.decode, feed_of(type(event), event)._txraft_page(0, kind.digest).events)] == [event]


def test_an_ordered_dict_keeps_its_own_order_and_not_that_of_its_history() -> None:
    event = OrderedDict(a=1, b=2)
    event.move_to_end("a")
    assert [*feed_of(dict[str, int], event).read(0)[0][1]] == ["b", "a"]


def test_neither_a_query_nor_a_client_can_append() -> None:
    class Careless(Machine):
        changes: Feed[int]

        @query
        def look(self) -> int:
            return self.changes.append(1)

    log = Log(Careless)
    with pytest.raises(TypeError, match="only a command"):
        log.ask(Careless.look)
    with pytest.raises(AttributeError, match="neither a @command nor a @query"):
        _ = Careless.changes.append
    assert log.ask(Careless.changes.last_number) == 0


@pytest.mark.parametrize("max_events", [0, -1, 10**8, None, 1.5, "5", True])
def test_a_feed_is_always_bounded(max_events: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="max_events is "):
        Feed(max_events)


def test_a_subclass_may_have_a_different_default() -> None:
    class Short(Feed[int]):
        max_events = 2

    assert (Short().max_events, Feed().max_events) == (2, 10_000)


# -- reading


def test_each_number_gives_what_a_plain_list_of_the_history_would() -> None:
    for seed in range(30):
        rng, feed, kept, last = random.Random(seed), feed_of(int, 1), [1], 1
        for _ in range(25):
            if (choice := rng.random()) < 0.15:
                feed.set_limits(rng.randint(1, 8))
            elif choice < 0.3:
                feed._raise_counters(last := last + 3)
            else:
                last += 1
                assert feed.append(last) == last
                kept.append(last)
            del kept[: -feed.max_events]
            feed.check()
            for after in range(last + 2):
                expected = [*consecutive(kept, after)]
                found = outcome(feed.read, after)
                assert found[: len(expected)] == expected
                assert [type(each) for each in found[len(expected) :]] == [tuple] * (after + len(expected) != last)
            assert all(number == event for after in kept for number, event in feed.read(after - 1))


def consecutive(kept: list[int], after: int) -> Any:
    while (after := after + 1) in kept:
        yield after


def test_the_error_says_why_the_events_are_missing_and_where_the_feed_continues() -> None:
    log = filled(7)
    assert [numbers(log, after) for after in (1, 2, 8)] == [[("dropped", 2)], [3, 4, 5, 6, 7], [("unknown", 7)]]


@pytest.mark.parametrize(("size", "count"), [(1, 1000), (10_000, 7), (1_000_000, 1)])
def test_a_page_is_bounded_in_count_and_bytes_but_never_empty(size: int, count: int) -> None:
    feed = feed_of(str, *["x" * size] * (count + 1))
    assert len(feed.read(0)) == len(feed._txraft_page(0, EventType(str).digest).events) == count


def test_a_page_ends_before_an_event_that_the_follower_would_misread() -> None:
    older = EventType(make_dataclass("Change", [("name", str)]))
    feed = feed_of(Change, Change("a"), Change("b", ["ann"]), Change("c"))
    pages = [feed._txraft_page(after, older.description).events for after in range(4)]
    assert [page and len(page) for page in pages] == [1, None, 1, []]
    assert feed._txraft_page(0, older.digest).events is None
    assert feed_of(Literal["a", "b"], "b")._txraft_page(0, EventType(Literal["a"]).description).events is None


# -- restores and migrations


def test_after_a_restore_the_surviving_events_are_delivered_and_no_earlier_number_reaches_the_later_ones() -> None:
    log = filled(2)
    log.append(log.replica.floor_entry("restored"))
    assert log.call(Leases.add, names=[*"abc"]) == [FLOOR + 1, FLOOR + 2, FLOOR + 3]
    lost = "restored", FLOOR
    assert [numbers(restarted(log, Leases), after) for after in (0, 2, 3)] == [[1, 2, lost], [lost], [lost]]
    assert numbers(log, FLOOR) == [FLOOR + 1, FLOOR + 2, FLOOR + 3]


def test_a_feed_that_is_added_after_a_restore_is_followed_from_0_but_not_from_a_lost_number() -> None:
    log = Log.of_level(CURRENT, Leases, Bare)
    log.append(log.replica.floor_entry("restored"))
    log.append(log.replica.upgrade)
    log.call(Leases.add, names=[*"ab"])
    assert [numbers(log, after) for after in (0, 1)] == [[FLOOR + 1, FLOOR + 2], [("restored", FLOOR)]]


@pytest.mark.gate
def test_a_migration_converts_the_events_and_keeps_their_numbers() -> None:
    log = filled(7, Converted)
    assert not log.migrate()
    assert log.ask(Converted.changes.read, 5) == [(6, Renamed("6")), (7, Renamed("7"))]
    assert (log.call(Converted.announce, "8"), numbers(log, 3)) == (8, [4, 5, 6, 7, 8])


@pytest.mark.gate
def test_a_feed_that_was_dropped_and_added_again_refuses_every_earlier_number() -> None:
    log = filled(2, Dropped)
    assert not log.migrate()
    log.append(restarted(log, Returned).replica.upgrade)
    assert log.call(Leases.add, names=[*"abc"]) == [4, 5, 6]
    assert [numbers(log, after) for after in range(4)] == [*[[("dropped", 3)]] * 3, [4, 5, 6]]


@pytest.mark.gate
def test_a_feed_that_a_migration_replaces_and_fills_does_not_repeat_numbers() -> None:
    class Replaced(Bare):
        version = 3
        changes: Feed[int] = Feed(max_events=5)

        @migration(drop=["changes", "owners"])
        def from_version_2(self, old: Leases) -> None:
            for event in range(3):
                self.changes.append(event)

    log = filled(2, Replaced)
    assert not log.migrate()
    assert [numbers(log, after) for after in (2, 3)] == [[("dropped", 3)], [4, 5, 6]]
    assert log.replayed(Replaced).snapshot() == log.replica.snapshot()


# -- InMemory


def test_a_follower_starts_at_the_present_and_continues_after_a_break() -> None:
    leases = InMemory(Leases).connect()
    leases.add(names=["before"])
    follower = leases.changes.follow()
    leases.add(names=[*"ab"])
    assert [next(iter(follower)), next(iter(follower))] == [(2, Change("a")), (3, Change("b"))]


def test_a_slow_follower_gets_its_page_and_then_an_error_each_time() -> None:
    leases = InMemory(Leases).connect()
    follower = leases.changes.follow(after=leases.everything()[1])
    leases.add(names=[*"ab"])
    next(follower)
    leases.add(names=[*"cdefgh"])
    assert next(follower) == (2, Change("b"))
    for _ in range(2):
        with pytest.raises(EventsLost) as caught:
            next(follower)
        assert (caught.value.after, caught.value.reason, caught.value.resume_after) == (2, "dropped", 3)


@pytest.mark.parametrize("after", [-1, "5", 1.0, True, 2**60])
def test_a_bad_number_is_refused_immediately(after: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="after is "):
        InMemory(Leases).connect().changes.follow(after)


def test_an_async_follower_starts_before_the_next_command_and_two_tasks_share_its_events() -> None:
    async def work() -> list[Any]:
        server = InMemory(Leases).serve()
        follower = server.part(Leases.changes).follow()
        await server.call(Leases.add, names=[*"ab"])
        async with asyncio.timeout(5):
            found = await asyncio.gather(anext(follower), anext(follower))
            await server.call(Leases.add, names=["c"])
            return [*found, await anext(follower)]

    assert [number for number, _ in asyncio.run(work())] == [1, 2, 3]


def test_an_event_that_fails_to_decode_comes_after_those_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    class Picky(Machine):
        changes: Feed[Doubling]

        @command
        def add(self, value: int) -> None:
            self.changes.append(Doubling(value))

    def refuse_4(event: Doubling) -> Doubling:
        return [event][event.value == 4]

    picky = InMemory(Picky).connect()
    follower = picky.changes.follow()
    for value in (1, 2, 3):
        picky.add(value)
    decode = follower._type.decode
    monkeypatch.setattr(follower._type, "decode", lambda data: refuse_4(decode(data)))
    assert [*islice(follower, 1)] == [(1, Doubling(1))]
    with pytest.raises(EventsLost) as caught:
        next(follower)
    assert (caught.value.reason, caught.value.resume_after, type(caught.value.__cause__)) == (
        "unreadable",
        2,
        IndexError,
    )
