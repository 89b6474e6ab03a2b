"""The typed class of `deployments.py`: the orders of `shapes.py`, and locks."""

from __future__ import annotations

from shapes import Orders

from txraft import command, query
from txraft.parts import Locks


class Shop(Orders):
    locks: Locks

    @command
    def buy(self) -> tuple[int, str]:
        """Place one order, and return its number and its total."""
        number = self.place(1) - 1
        return number, str(self.orders[number].total)

    @query
    def totals(self, first: int) -> dict[int, str]:
        """Return the total of each order from the number `first` on."""
        return {number: str(self.orders[number].total) for number in range(first, len(self.orders))}
