"""The state machine of `overload.py`. Its methods sleep, so that three busy servers fit on a host with two cores."""

import time

from txraft import Machine, command, query
from txraft.parts import Jobs, Locks

COMMAND_S = 0.020
QUERY_S = 0.005


class Mill(Machine):
    numbers: list[int]
    locks: Locks
    jobs: Jobs[str]

    @command
    def grind(self, number: int) -> None:
        time.sleep(COMMAND_S)
        self.numbers.append(number)

    @query
    def weigh(self, number: int) -> int:
        time.sleep(QUERY_S)
        return number

    @query
    def count(self) -> int:
        return len(self.numbers)

    @query
    def ground(self) -> list[int]:
        """Return the number of each command that has run."""
        return self.numbers
