"""
Measures what it costs that each command is a transaction, as a ratio to an earlier checkout.

Each case applies calls to a replica in one process, and reports the time of one call.
"""

import functools
import heapq
import importlib
import inspect
import itertools
import pathlib
import random
import sys
import tempfile
import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from pydantic import BaseModel
from sortedcontainers import SortedDict

from benchmarks.support.in_process import Timer, compare
from txraft import Machine, command, query
from txraft.core.levels import CURRENT
from txraft.parts import Jobs, Locks
from txraft.typed.calls.methods import encode_call, has_failed
from txraft.typed.state_machine import TypedStateMachine


class Bank(Machine):
    cents: dict[str, int]

    @command
    def deposit(self, name: str, cents: int) -> int:
        if cents <= 0:
            raise ValueError("the amount must be positive")
        self.cents[name] = self.cents.get(name, 0) + cents
        return self.cents[name]

    @query
    def balance(self, name: str) -> int:
        return self.cents.get(name, 0)


@dataclass
class Product:
    price: int
    stock: int


@dataclass
class Customer:
    spent: int = 0
    orders: list[int] = field(default_factory=list)


@dataclass
class Order:
    customer: str
    lines: list[tuple[int, int]]
    total: int
    reminders: int = 0


class Shop(Machine):
    products: dict[int, Product]
    customers: dict[str, Customer]
    orders: dict[int, Order]
    deadlines: list[tuple[int, int]]
    last_id: int
    mails: Jobs[int]
    locks: Locks

    @command
    def fill(self, count: int) -> None:
        self.products = {number: Product(100 + number, 10**9) for number in range(100)}
        self.customers = {f"c{number}": Customer() for number in range(1000)}
        self.orders = {number: Order("c1", [], 100) for number in range(count)}
        self.deadlines, self.last_id = [(number, number) for number in range(count)], count

    @command
    def order(self, name: str, lines: list[tuple[int, int]], fails: bool = False) -> int:
        customer, total = self.customers[name], 0
        for number, count in lines:
            product = self.products[number]
            if product.stock < count:
                raise ValueError("sold out")
            product.stock -= count
            total += product.price * count
        self.last_id += 1
        self.orders[self.last_id] = Order(name, lines, total)
        customer.spent += total
        customer.orders.append(self.last_id)
        heapq.heappush(self.deadlines, (self.last_id + 600, self.last_id))
        self.mails.put(self.last_id)
        if fails:
            raise ValueError("declined")
        return self.last_id

    @command
    def lock(self, name: str) -> None:
        self.locks.acquire(name, "me", timedelta(seconds=10))
        self.locks.release(name, "me")

    @command
    def delete(self, number: int, fails: bool = False) -> None:
        del self.orders[number]
        if fails:
            raise ValueError("declined")

    @command
    def remind(self) -> None:
        for order in self.orders.values():
            order.reminders += 1

    @query
    def revenue(self) -> int:
        return sum(order.total for order in self.orders.values())

    @command
    def audit(self) -> int:
        return sum(order.total for order in self.orders.values())


class Tally(BaseModel):
    count: int = 0


class Containers(Machine):
    """Its attributes are untyped, because release 0.15 refuses the annotations."""

    values: Any

    @command
    def reprice(self, key: int) -> None:
        self.values[key] = self.values.pop(key) + 1

    @command
    def count(self, key: int) -> None:
        self.values[key].count += 1

    @command
    def use(self, key: int, fails: bool = False) -> None:
        self.values.move_to_end(key)
        if fails:
            raise ValueError("declined")

    @command
    def reset(self) -> None:
        self.values = defaultdict(int)

    @query
    def read(self, key: int) -> int:
        return self.values[key]


def replica_of(kind: type[Machine]) -> TypedStateMachine:
    replica = TypedStateMachine(kind)
    replica.apply(1, [replica.next_upgrade(CURRENT, True)], 0)
    return replica


def calls(method: Callable, arguments: Callable[[int], tuple], count: int, orders: int = 20_000) -> Timer:
    """Return a timer of `count` calls. `arguments` gets a number that increases with each call."""
    replica = replica_of(Bank if method.__name__ in vars(Bank) else Shop)
    if type(replica.machine) is Shop:
        replica.apply(2, [encode_call(Shop.fill, (orders,), {})], 0)
    return timer_of(replica, method, arguments, count)


def in_container(kind: type, method: Callable, count: int, *more: object, value: Callable = int) -> Timer:
    """Return a timer of `count` calls, each for a random one of 300,000 keys in a container of this kind."""
    replica, draw = replica_of(Containers), random.Random(0).randrange
    replica.machine.values = kind({key: value() for key in range(300_000)})
    return timer_of(replica, method, lambda _: (draw(300_000), *more), count)


def timer_of(replica: TypedStateMachine, method: Callable, arguments: Callable[[int], tuple], count: int) -> Timer:
    numbers = itertools.count()

    def timer() -> float:
        given = [arguments(next(numbers)) for _ in range(count)]
        encoded = [encode_call(method, each, {}) for each in given]
        began = time.process_time()
        outcomes = [*map(replica.query, encoded)] if method.txraft_kind == "query" else replica.apply(3, encoded, 0)
        seconds = time.process_time() - began
        assert {*map(has_failed, outcomes)} == {any(each is True for each in given[0])}, outcomes[0]
        return seconds / count

    return timer


def failing_deletion(key: int) -> Timer:
    """Return a timer of a command that deletes one of 300,000 keys, and fails. Release 0.15 gets the key back first."""
    replica, call = replica_of(Shop), encode_call(Shop.delete, (key, True), {})
    replica.apply(2, [encode_call(Shop.fill, (300_000,), {})], 0)

    def timer() -> float:
        replica.machine.orders.setdefault(key, Order("c1", [], 100))
        began = time.process_time()
        replica.apply(3, [call], 0)
        return time.process_time() - began

    return timer


def start() -> Timer:
    """Return a timer of the start of a replica whose commands reach 1,000 lines."""
    directory, numbers = tempfile.TemporaryDirectory(), itertools.count()
    sys.path.append(directory.name)
    body = inspect.getsource(Shop.order).replace("    @command\n", "")
    methods = [body.replace("def order", f"def order{number}") for number in range(1000 // body.count("\n"))]
    source = "\n".join(["import heapq", *map(inspect.getsource, (Product, Customer, Order, Shop)), *methods])
    head = "from dataclasses import *\nfrom txraft import Machine, command, query\nfrom txraft.parts import *\n"

    def timer() -> float:
        number = next(numbers)
        pathlib.Path(directory.name, f"large{number}.py").write_text(head + "\n" * number + source)
        importlib.invalidate_caches()
        began = time.process_time()
        replica_of(importlib.import_module(f"large{number}").Shop)
        return time.process_time() - began

    return timer


LINES = [(1, 2), (17, 1), (60, 3)]
CASES: dict[str, Callable[[], Timer]] = {
    "deposit": functools.partial(calls, Bank.deposit, lambda number: (f"a{number % 20_000}", 5), 5000),
    "order": functools.partial(calls, Shop.order, lambda number: (f"c{number % 1000}", LINES), 1000),
    "failing order": functools.partial(calls, Shop.order, lambda number: (f"c{number % 1000}", LINES, True), 500),
    "lock": functools.partial(calls, Shop.lock, lambda number: (f"l{number % 100}",), 1000),
    "query": functools.partial(calls, Bank.balance, lambda number: (f"a{number}",), 5000),
    "scan in a query": functools.partial(calls, Shop.revenue, lambda _: (), 10),
    "scan in a command": functools.partial(calls, Shop.audit, lambda _: (), 10),
    "deletion": functools.partial(calls, Shop.delete, lambda number: (number,), 2000, 300_000),
    "change all": functools.partial(calls, Shop.remind, lambda _: (), 1, 300_000),
    "undo the newest key": functools.partial(failing_deletion, 299_990),
    "undo a middle key": functools.partial(failing_deletion, 150_000),
    "undo the oldest key": functools.partial(failing_deletion, 0),
    "sorted dict": functools.partial(in_container, SortedDict, Containers.reprice, 1000),
    "model": functools.partial(in_container, dict, Containers.count, 2000, value=Tally),
    "move": functools.partial(in_container, OrderedDict, Containers.use, 2000),
    "undo a move": functools.partial(in_container, OrderedDict, Containers.use, 10, True),
    "query beside a defaultdict": functools.partial(in_container, dict, Containers.read, 5000),
    "start": start,
}

if __name__ == "__main__":
    compare(__file__, __doc__, CASES)
