"""A machine with a query that blocks its server."""

import os
import time

import txraft

MARK = "the blocking query runs"


class Blocker(txraft.Machine):
    total: int = 0

    @txraft.command
    def add(self) -> int:
        self.total += 1
        return self.total

    @txraft.query
    def block(self, seconds: float) -> int:
        """Each run writes `MARK` to the server's output."""
        os.write(2, f"{MARK}\n".encode())
        time.sleep(seconds)
        return self.total
