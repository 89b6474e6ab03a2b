"""Measures the processor time of a digest, by which the comparison of replicas is paced."""

from __future__ import annotations

import time
from dataclasses import dataclass

from txraft import Machine, command
from txraft.kv.store.entries import pack_set
from txraft.kv.store.machine import KeyValueMachine
from txraft.typed.state_machine import TypedStateMachine


@dataclass
class Job:
    name: str
    tries: int
    cost: float


class Jobs(Machine):
    jobs: dict[int, Job]

    @command
    def clear(self) -> None:
        self.jobs.clear()


def store(count: int) -> KeyValueMachine:
    machine = KeyValueMachine()
    machine.apply(1, [machine.upgrade, *(pack_set(b"key%d" % number, bytes(100)) for number in range(count))], 0)
    return machine


def jobs(count: int) -> TypedStateMachine:
    replica = TypedStateMachine(Jobs)
    replica.apply(1, [replica.upgrade], 0)
    replica.machine.jobs = {number: Job(f"job {number}", number, number / 7) for number in range(count)}
    return replica


if __name__ == "__main__":
    for what, make in (("keys of 100 bytes", store), ("dataclasses of 3 fields", jobs)):
        for count in (1000, 100_000, 1_000_000):
            machine = make(count)
            began = time.process_time()
            machine.digest(lambda count: None)
            seconds = time.process_time() - began
            print(f"{count:>9,} {what}: {seconds * 1000:8.1f} ms, a check every {max(2, 50 * seconds):.0f} s")
