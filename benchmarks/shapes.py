"""
Large typed states of several shapes, and a machine that places orders.

For a deployment, copy this file and edit the copy: `PRICE` changes each new order.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

from txraft import Machine, command, query

PRICE = Decimal("9.95")
OPENING = datetime(2025, 1, 1, tzinfo=UTC)


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"


@dataclass
class Line:
    article: str
    quantity: int
    price: Decimal


@dataclass
class Order:
    id: int
    customer: str
    status: Status
    total: Decimal
    placed: datetime
    lines: list[Line]


def order(number: int) -> Order:
    lines = [Line(f"article {(number + at) % 5000}", 1 + at, PRICE + number % 90) for at in range(1 + number % 3)]
    total = sum((line.quantity * line.price for line in lines), Decimal())
    status = Status.PAID if number % 4 else Status.OPEN
    return Order(number, f"customer {number % 20_000}", status, total, OPENING + timedelta(seconds=number / 7), lines)


class Orders(Machine):
    orders: dict[int, Order]

    @command
    def place(self, count: int) -> int:
        """Place `count` new orders, and return the number of all orders."""
        first = len(self.orders)
        self.orders.update({number: order(number) for number in range(first, first + count)})
        return first + count

    @query
    def count(self) -> int:
        return len(self.orders)


@dataclass
class Job:
    name: str
    tries: int
    cost: float


def document(number: int) -> dict[str, Any]:
    address = {"city": f"city {number % 500}", "zip": number % 99_999}
    return {"id": number, "name": f"user {number}", "tags": ["new", f"group {number % 50}"], "address": address}


@dataclass
class Folder:
    name: str
    parent: Folder | None
    children: list[Folder]


def folders(count: int) -> list[Folder]:
    """Return the root of a tree in which each folder also refers to its parent."""
    made = [Folder("", None, [])]
    for number in range(1, count):
        parent = made[number // 10]
        made.append(Folder(f"folder {number}", parent, []))
        parent.children.append(made[-1])
    return made[:1]


class Shapes(Machine):
    orders: dict[int, Order]
    records: dict[int, Job]
    documents: dict[int, dict[str, Any]]
    numbers: dict[str, int]
    folders: list[Folder]

    @query
    def count(self) -> int:
        return len(self.orders)


SHAPES: dict[str, Callable[[int], object]] = {
    "orders": lambda count: {number: order(number) for number in range(count)},
    "records": lambda count: {number: Job(f"job {number}", number, number / 7) for number in range(count)},
    "documents": lambda count: {number: document(number) for number in range(count)},
    "numbers": lambda count: {f"key {number}": number for number in range(count)},
    "folders": folders,
}
"""For each attribute of `Shapes`, a function that makes its value with so many items."""
