"""The state machine of `spread.py`. Its slow query sleeps, so that five busy servers fit on a host with two cores."""

import time

from txraft import Machine, command, query

QUERY_S = 0.005


class Tally(Machine):
    total: int

    @command
    def add(self) -> int:
        self.total += 1
        return self.total

    @query
    def quick(self) -> int:
        return self.total

    @query
    def slow(self) -> int:
        time.sleep(QUERY_S)
        return self.total
