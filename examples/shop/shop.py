"""
A shop's replicated state: an order is paid, and is refunded unless it is shipped in time.

    charging ──▶ paid ──▶ shipped
      │    │       │ the deadline
      │    │       ▼
      │    └─▶ refunding ──▶ refunded
      ▼            │
    declined       └─▶ stuck

Each arrow is one entry of the log. It ends the job that has led there, and puts the job for the next step. So no crash
can leave an order without its job, or take a step twice.
"""

from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from txraft import Machine, command, query
from txraft.parts import Failed, Jobs, on_failed

State = Literal["charging", "declined", "paid", "shipped", "refunding", "refunded", "stuck"]


class NoSuchOrder(LookupError):
    """No order has this number."""


class CannotShip(ValueError):
    """The order isn't paid, or its deadline has passed."""


@dataclass(frozen=True)
class Order:
    number: int
    item: str
    cents: int


class Shop(Machine):
    states: dict[int, State]
    charges: Jobs[Order]
    deadlines: Jobs[Order]
    refunds: Jobs[Order]

    # -- customers and the warehouse

    @command
    def order(self, item: str, cents: int, ship_within_s: int = 86_400) -> int:
        """Place an order, and return its number."""
        if cents < 1 or not 1 <= ship_within_s <= 30 * 86_400:
            raise ValueError("an order costs at least 1 cent, and its deadline is between 1 second and 30 days")
        order = Order(len(self.states) + 1, item, cents)
        self.states[order.number] = "charging"
        self.charges.put(order, attempts=3)
        self.deadlines.put(order, delay=timedelta(seconds=ship_within_s), key=f"order {order.number}")
        return order.number

    @command
    def ship(self, number: int) -> None:
        """Note that a paid order leaves the warehouse."""
        if self.state(number) != "paid":
            raise CannotShip(f"order {number} is {self.state(number)}")
        self.states[number] = "shipped"
        self.deadlines.cancel(key=f"order {number}")

    @query
    def state(self, number: int) -> State:
        """Return how far an order has come."""
        if number not in self.states:
            raise NoSuchOrder(f"there is no order {number}")
        return self.states[number]

    # -- workers. `complete` refuses one that has lost its job, before anything changes.

    @command
    def charged(self, id: int, token: int, is_paid: bool) -> None:
        """Record the payment provider's answer to a charge."""
        order = self.charges.complete(id, token)
        # The deadline may have come first. Then the refund undoes this charge.
        if self.states.get(order.number) == "charging":
            self.states[order.number] = "paid" if is_paid else "declined"

    @command
    def expire(self, id: int, token: int) -> None:
        """Refund an order whose deadline has passed."""
        self._refund(self.deadlines.complete(id, token))

    @command
    def refunded(self, id: int, token: int) -> None:
        """Record that the payment provider has refunded an order."""
        order = self.refunds.complete(id, token)
        self.states[order.number] = "refunded"

    # -- jobs that have failed for good

    @on_failed("charges")
    @on_failed("deadlines")
    def give_up(self, job: Failed[Order]) -> None:
        """Refund an order whose job has failed permanently, because even a failed charge may have taken money."""
        self._refund(job.payload)

    @on_failed("refunds")
    def ask_for_help(self, job: Failed[Order]) -> None:
        """An operator finds the job with `raftctl jobs failed`, and retries it."""
        self.states[job.payload.number] = "stuck"

    def _refund(self, order: Order) -> None:
        if self.states.get(order.number) in ("charging", "paid"):
            self.states[order.number] = "refunding"
            self.refunds.put(order)
