"""A machine with each of the three parts. Tests of deployments edit its source."""

from txraft import Machine, command, query
from txraft.parts import Jobs, Locks, Schedule


class Shop(Machine):
    orders: list[str]
    reported: int
    mails: Jobs[str]
    locks: Locks
    schedule: Schedule

    @command
    def order(self, item: str) -> int:
        """Return the order's number."""
        self.orders.append(item)
        self.mails.put(f"Thank you for ordering {item}")
        return len(self.orders)

    @query
    def unreported(self) -> list[str]:
        return self.orders[self.reported :]

    @command
    def note_report(self, count: int, token: int) -> None:
        """Note that `count` more orders are in a report. A caller that has lost the lock changes nothing."""
        self.locks.require("report", token)
        self.reported += count
