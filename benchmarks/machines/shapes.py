"""
The orders of the sizing table, and a typed class that places them.

A deployment benchmark copies this file and edits the copy: changing `PRICE` changes each new order.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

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
