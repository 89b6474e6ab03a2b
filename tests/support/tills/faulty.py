"""Each sale makes random changes of many kinds, and may fail between any two. So may the timer."""

import heapq
from collections import deque
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from random import Random
from typing import Any, ClassVar

from txraft import Machine, command, query
from txraft.parts import Jobs, Locks

DAY = timedelta(days=1)
KINDS = 16


class Refused(Exception):
    pass


@dataclass
class Order:
    number: int
    lines: list[int] = field(default_factory=list)


class Drawer(Machine):
    coins: dict[int, int]

    @command
    def add(self, coin: int) -> None:
        self.coins[coin] = self.coins.pop(coin, 0) + 1


class Till(Machine):
    """
    :cvar HAS_BUGS: whether `wake` and the encoding of results fail, too. The simulator would report these as bugs.
    :ivar journal: the method, the arguments and the clocks of each call that hasn't been undone.
    """

    HAS_BUGS: ClassVar[bool] = False

    journal: list[tuple[str, tuple[int, ...], datetime, timedelta]]
    total: int
    receipts: dict[int, int]
    orders: dict[int, Order] = {number: Order(number) for number in range(40)}
    newest: Order | None
    heap: list[int] = [*range(40)]
    recent: list[int]
    tags: set[int]
    closes: timedelta | None
    drawer: Drawer
    mails: Jobs[int]
    locks: Locks

    @command
    def sell(self, number: int, amount: int) -> Any:
        self.journal.append(("sell", (number, amount), self.now, self.elapsed))
        rng = Random(f"{number} {amount} {len(self.journal)}")
        self.total += amount
        self.receipts[number] = self.total
        self.work(rng, True)
        # A function can't be encoded.
        return len if self.HAS_BUGS and rng.random() < 0.1 else self.receipts[number]

    @query
    def all_receipts(self) -> dict[int, int]:
        return self.receipts

    def wake_at(self) -> timedelta | None:
        return self.closes

    def wake(self) -> None:
        self.journal.append(("wake", (), self.now, self.elapsed))
        self.work(Random(str(self.elapsed)), self.HAS_BUGS)
        self.closes = None

    def work(self, rng: Random, may_fail: bool) -> None:
        for _ in range(rng.randint(1, 8)):
            self.change(rng.randrange(KINDS), rng.randrange(60))
            if may_fail and rng.random() < 0.12:
                raise Refused

    def change(self, kind: int, key: int) -> None:
        match kind:
            case 0:
                self.newest = self.orders.setdefault(key, Order(key))
            case 1:
                self.orders.pop(key, None)
            case 2:
                oldest = next(iter(self.orders))
                self.orders[oldest] = self.orders.pop(oldest)
            case 3 if self.newest is not None:
                self.newest.lines += [key]
            case 4:
                for order in self.orders.values():
                    order.number += order.number % 7 == key % 7
            case 5:
                heapq.heappush(self.heap, key)
            case 6:
                heapq.heapreplace(self.heap, key)
            case 7:
                self.recent[:] = deque([*self.recent, key], 20)
            case 8:
                self.recent.sort()
            case 9:
                self.tags ^= {key}
            case 10:
                self.drawer.add(key % 5)
            case 11:
                self.mails.put(key, key=str(key % 9))
            case 12:
                self.mails.cancel(key=str(key % 9))
            case 13:
                self.locks.acquire(str(key % 3), str(key % 2), DAY, wait=False)
            case 14:
                self.locks.release(str(key % 3), str(key % 2))
            case 15:
                self.closes = self.closes or self.elapsed + timedelta(milliseconds=10 * key)
