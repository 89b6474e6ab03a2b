"""Registers with leases, for the simulation: each command takes or renews a lease on its key."""

from __future__ import annotations

import json
from collections.abc import Sequence

from zope.interface import implementer

from txraft.interfaces import ITimedStateMachine
from txraft.testing.checks.invariants import require
from txraft.testing.workloads.registers import RegisterClients, RegisterMachine

LEASE_MS = 700


@implementer(ITimedStateMachine)
class LeaseMachine(RegisterMachine):
    """
    Counts how many leases have ended. All replicas must count the same at each index.

    :ivar leases: when the lease on each key ends, in elapsed time; in the order of their ends.
    """

    def __init__(self, values_written: dict[int, bytes] | None = None) -> None:
        super().__init__(values_written)
        self.elapsed_ms = 0
        self.leases: dict[str, int] = {}
        self.ended = 0

    @property
    def next_timer_ms(self) -> int | None:
        return next(iter(self.leases.values()), None)

    def advance(self, index: int, time_ms: int, elapsed_ms: int) -> None:
        """End the leases that are due."""
        require(elapsed_ms > self.elapsed_ms, "elapsed time goes back", index, elapsed_ms, self.elapsed_ms)
        self.elapsed_ms = elapsed_ms
        while (due_ms := self.next_timer_ms) is not None and due_ms <= elapsed_ms:
            del self.leases[next(iter(self.leases))]
            self.ended += 1

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[tuple[bool, int]]:
        for command in commands:
            key = command.split(b" ")[1].decode()
            self.leases.pop(key, None)
            self.leases[key] = self.elapsed_ms + LEASE_MS
        return super().apply(first_index, commands, time_ms)

    def snapshot(self) -> Sequence[bytes]:
        return [json.dumps([self.elapsed_ms, self.leases, self.ended]).encode(), *super().snapshot()]

    def restore(self, chunks: Sequence[bytes]) -> None:
        self.elapsed_ms, self.leases, self.ended = json.loads(chunks[0])
        super().restore(chunks[1:])


class LeaseClients(RegisterClients):
    """Clients of `LeaseMachine`."""

    machine_type = LeaseMachine
