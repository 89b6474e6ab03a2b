"""
Measures the snapshot and the restore of a large typed state: python benchmarks/typed_state.py [ITEMS ...]

The state is a dict of dataclasses with five fields, one of them a list. For each job, this prints its CPU time, that of
its longest step, and by how much it raises the peak memory of the process. A server forks for the snapshot, so there
the longest step is how long the child is silent. The restore runs in the server, which stalls for each step.
The second restore also frees the state of the first.
"""

from __future__ import annotations

import enum
import gc
import multiprocessing
import pathlib
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime

from txraft import Machine, query
from txraft.typed.state_machine import TypedStateMachine


class Status(enum.Enum):
    WAITING = 1


@dataclass
class Job:
    name: str
    attempts: int
    status: Status
    made: datetime
    tags: list[str]


class Jobs(Machine):
    jobs: dict[int, Job]

    @query
    def count(self) -> int:
        return len(self.jobs)


def peak_mb() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def measure(name: str, steps: Iterator[object]) -> None:
    before_mb, times = peak_mb(), [time.process_time()]
    times += (time.process_time() for _ in steps)
    longest_ms = 1000 * max(map(float.__sub__, times[1:], times))
    print(
        f"  {name:8} {times[-1] - times[0]:5.2f} s, longest step {longest_ms:5.0f} ms, +{peak_mb() - before_mb:.0f} MB"
    )


def write(count: int, directory: pathlib.Path) -> None:
    replica = TypedStateMachine(Jobs)
    replica.apply(1, [replica.upgrade or b""], 0)
    jobs = {at: Job(f"job {at}", at % 3, Status.WAITING, datetime.now(UTC), ["mail"]) for at in range(count)}
    vars(replica.machine).update(jobs=jobs)
    print(f"{count:,} items in a process of {peak_mb():.0f} MB")
    gc.disable()  # As in the child of a server.
    measure("snapshot", ((directory / f"{at:09}").write_bytes(chunk) for at, chunk in enumerate(replica.chunks())))


def read(count: int, directory: pathlib.Path) -> None:
    def steps() -> Iterator[None]:
        restoring = replica.restoring()
        for path in sorted(directory.iterdir()):
            yield restoring.add(path.read_bytes())
        yield restoring.finish()

    replica = TypedStateMachine(Jobs)
    gc.disable()  # A server keeps its collections short. `pauses.py` measures them.
    measure("restore", steps())
    measure("again", steps())
    assert len(vars(replica.machine)["jobs"]) == count


def in_own_process(job: Callable[[int, pathlib.Path], None], count: int, directory: str) -> None:
    process = multiprocessing.get_context("spawn").Process(target=job, args=(count, pathlib.Path(directory)))
    process.start()
    process.join()


if __name__ == "__main__":
    for items in map(int, sys.argv[1:] or ("100000", "1000000")):
        with tempfile.TemporaryDirectory() as temporary:
            in_own_process(write, items, temporary)
            in_own_process(read, items, temporary)
