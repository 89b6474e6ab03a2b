"""Measures the processor time of a digest, by which the comparison of replicas is paced."""

from __future__ import annotations

import gc
import time
from dataclasses import dataclass
from itertools import pairwise

from txraft import Machine, command
from txraft.deploy.replicas.digests import INLINE_VALUES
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
    machine.apply(
        1, [machine.upgrade, *(pack_set(b"key%d" % (number * 7919 % count), bytes(100)) for number in range(count))], 0
    )
    return machine


def jobs(count: int) -> TypedStateMachine:
    replica = TypedStateMachine(Jobs)
    replica.apply(1, [replica.upgrade], 0)
    replica.machine.jobs = {number: Job(f"job {number}", number, number / 7) for number in range(count)}
    return replica


@dataclass
class ArchiveFolder:
    name: str
    parent: ArchiveFolder | None
    children: list[ArchiveFolder]


def folders(count: int) -> TypedStateMachine:
    replica, made = jobs(0), [ArchiveFolder("", None, [])]
    for number in range(1, count):
        made.append(ArchiveFolder(f"folder {number}", parent := made[number // 10], []))
        parent.children.append(made[-1])
    replica.machine.jobs = {0: made[0]}
    return replica


def measure(machine: KeyValueMachine | TypedStateMachine) -> tuple[float, float]:
    """Return the processor time of a digest, and the longest part of it without progress."""
    times = [time.process_time()]
    left = INLINE_VALUES

    def progress(count: int) -> None:
        nonlocal left
        if (left := left - count) < 0:
            left = INLINE_VALUES
            times.append(time.process_time())

    machine.digest(progress)
    times.append(time.process_time())
    return times[-1] - times[0], max(after - before for before, after in pairwise(times))


if __name__ == "__main__":
    gc.disable()  # As in the child that digests a large state.
    for what, make in {"keys of 100 bytes": store, "dataclasses of 3 fields": jobs, "folders": folders}.items():
        for count in (1000, 1_000_000):
            seconds, silent_s = measure(make(count))
            print(
                f"{count:>9,} {what}: {seconds * 1000:8.1f} ms, at most {silent_s * 1000:.0f} ms without progress, "
                f"a check every {max(2, 50 * seconds):.0f} s"
            )
