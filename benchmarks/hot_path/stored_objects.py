"""
Measures snapshots and digests of models and plain objects, as ratios to those of dataclasses with the same fields.

Each class stores the same orders in one dict. The classes take turns, and the least CPU time of each counts.
"""

import argparse
import gc
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

from pydantic import BaseModel

from txraft import Machine, query
from txraft.core.levels import CURRENT
from txraft.typed.state_machine import TypedStateMachine


@dataclass
class Record:
    number: int
    customer: str
    price: Decimal
    count: int
    is_paid: bool
    placed: datetime
    note: str | None = None


class Model(BaseModel):
    number: int
    customer: str
    price: Decimal
    count: int
    is_paid: bool
    placed: datetime
    note: str | None = None


class Plain:
    def __init__(self, number, customer, price, count, is_paid, placed, note=None):
        self.number, self.customer, self.price, self.count = number, customer, price, count
        self.is_paid, self.placed, self.note = is_paid, placed, note


class Slotted:
    __slots__ = "count", "customer", "is_paid", "note", "number", "placed", "price"
    __init__ = Plain.__init__


KINDS = {"dataclass": Record, "model": Model, "plain": Plain, "slots": Slotted}


def machine_for(kind: Any) -> type[Machine]:
    class Shop(Machine):
        orders: dict[int, kind]

        @query
        def count(self) -> int:
            return len(self.orders)

    return Shop


def filled(machine: type[Machine], kind: Any, count: int) -> TypedStateMachine:
    replica, start = TypedStateMachine(machine), datetime(2030, 1, 1, tzinfo=UTC)
    replica.apply(1, [replica.next_upgrade(CURRENT, True)], 0)
    replica.machine.orders = {
        number: kind(
            number=number,
            customer=f"customer {number % 5000}",
            price=Decimal(number % 9999) / 100,
            count=number % 7,
            is_paid=number % 3 == 0,
            placed=start + timedelta(seconds=number),
            **({"note": "leave at the door"} if number % 10 == 0 else {}),
        )
        for number in range(count)
    }
    return replica


def timed(function: Callable[..., Any], *arguments: Any) -> tuple[float, Any]:
    began = time.process_time()
    result = function(*arguments)
    return time.process_time() - began, result


def measure(kind: Any, count: int) -> dict[str, float]:
    """Return the seconds of each operation on a new state."""
    gc.collect()
    replica = filled(machine := machine_for(kind), kind, count)
    seconds = {"digest": timed(replica.digest, int)[0]}
    seconds["write"], chunks = timed(replica.snapshot)
    replica = TypedStateMachine(machine)
    gc.collect()
    return seconds | {"read": timed(replica.restore, chunks)[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=300_000, help="how many orders to store")
    parser.add_argument("--turns", type=int, default=3, help="how often to measure each class")
    options = parser.parse_args()
    turns = [{name: measure(kind, options.count) for name, kind in KINDS.items()} for _ in range(options.turns)]
    for operation in "write", "read", "digest":
        least = {name: min(turn[name][operation] for turn in turns) for name in KINDS}
        ratios = "   ".join(f"{name} {least[name] / least['dataclass']:4.2f}" for name in [*KINDS][1:])
        print(f"{operation:8} dataclass {least['dataclass']:5.2f} s   {ratios}")


if __name__ == "__main__":
    main()
