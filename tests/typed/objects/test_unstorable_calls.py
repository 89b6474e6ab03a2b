"""`InMemory` and `raftctl dev` report a value that no snapshot can hold at the call that stores it."""

import heapq
from collections import deque
from datetime import timedelta
from typing import Any

import pytest
from sortedcontainers import SortedDict, SortedList
from twisted.logger import capturedLogs, formatEvent

from tests.support.typed_log import Log
from tests.typed.objects.stored import Bag, Line
from txraft import Machine, command
from txraft.core.levels import CURRENT
from txraft.testing import InMemory
from txraft.typed.snapshots.image import Image
from txraft.util import development

pytestmark = pytest.mark.gate


class Shop(Machine):
    last: Any
    bags: dict[int, Bag]
    items: list[Any]
    queue: deque[Any]
    seen: set[Any]
    ranks: SortedDict[int, Any]
    heap: list[Any]
    book: SortedList[Any]
    line: Line = Line()
    is_due: bool

    @command
    def fill(self, count: int) -> None:
        self.bags = {number: Bag(notes=[]) for number in range(count)}
        self.items, self.queue, self.seen = [*range(count)], deque(range(count)), {*range(count)}
        self.ranks = SortedDict(dict.fromkeys(range(count)))
        self.heap = [(number, 0, 0) for number in range(count)]
        self.book = SortedList(self.heap)

    @command
    def put(self, where: str, is_good: bool = False) -> None:
        value, middle = 1 if is_good else range(3), len(self.items) // 2
        match where:
            case "last":
                self.last = value
            case "new bag":
                self.bags[-1] = Bag(inner=Bag(notes=[value]))
            case "old key":
                self.bags[middle] = Bag(notes=[value])
            case "attribute":
                self.bags[middle].value = value
            case "nested list":
                self.bags[middle].notes.append(value)
            case "index":
                self.items[middle] = value
            case "insert":
                self.items.insert(middle, value)
            case "queue":
                self.queue.appendleft(value)
            case "set":
                self.seen.add(value)
            case "sorted":
                self.ranks[middle] = value
            case "heap":
                heapq.heappush(self.heap, (middle // 8, 1, value))
            case "book":
                self.book.add((middle, 1, value))
            case "model":
                self.line.link = value
            case "local":
                self.items.append(value)
                local = self.items.pop()
                self.bags[middle].notes.append(len(local))
            case "failing":
                self.last = value
                raise KeyError  # is undone
            case "timer":
                self.is_due = True

    def wake_at(self):
        return timedelta(seconds=1) if self.is_due else None

    def wake(self):
        self.last, self.is_due = range(3), False


PLACES = {
    "last": "last",
    **dict.fromkeys(["new bag", "old key", "attribute", "nested list"], "bags"),
    **dict.fromkeys(["index", "insert"], "items"),
    "queue": "queue",
    "set": "seen",
    "sorted": "ranks",
    "model": "line",
    "heap": "heap",
    "book": "book",
}


@pytest.fixture
def snapshots(monkeypatch):
    """The states of which snapshots have been written."""
    written, write = [], Image.write
    monkeypatch.setattr(Image, "write", lambda self, state: written.append(state) or write(self, state))
    return written


def filled(count):
    cluster = InMemory(Shop)
    shop = cluster.connect()
    shop.fill(count)
    # Spend the budget on the filled state, so that only the sample of a call can find its value.
    cluster._replica._watchdog._debt_bytes = 0
    shop.put("last", True)
    return cluster, shop


@pytest.mark.parametrize("where", PLACES)
def test_the_call_fails_however_large_the_state_is(where):
    _, shop = filled(300)
    with pytest.raises(RuntimeError, match=rf"Shop.{PLACES[where]} has the range range\(0, 3\), .*; assign a number"):
        shop.put(where)
    shop.put("queue", True)


def test_a_timer_is_reported_too():
    cluster, shop = filled(300)
    shop.put("timer")
    with pytest.raises(RuntimeError, match=r"Shop\.last has the range"):
        cluster.pass_time(timedelta(seconds=1))


def test_a_large_state_is_not_written_after_each_call(snapshots):
    _, shop = filled(1000)
    snapshots.clear()
    for where in [*PLACES] * 3:
        shop.put(where, True)
        shop.put("local")
        with pytest.raises(KeyError):
            shop.put("failing")
    assert len(snapshots) <= 2


@pytest.mark.parametrize("is_on", [False, True])
def test_only_a_development_server_logs_it_and_the_outcome_stays(is_on, monkeypatch):
    monkeypatch.setattr(development, "is_on", is_on)
    log = Log.of_level(CURRENT, Shop)
    with capturedLogs() as events:
        log.call(Shop.fill, 300)
        assert log.call(Shop.put, "attribute") is None
    start = "after the command put, the next snapshot will fail: Shop.bags has the range range(0, 3)"
    assert [formatEvent(each)[: len(start)] for each in events] == [start] * is_on
