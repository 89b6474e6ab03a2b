"""
Measures the digest, the snapshot and the restore of large typed states, beside pickle. `shapes.py` has the states.

For each job, this prints its CPU time, that of its longest step, and the most memory that it adds to its host. Each job
runs in a forked child without garbage collection, so the memory includes the copy of each page that the child touches.
A server forks for a digest or a snapshot, so there the longest step is how long the child is silent. The restore runs
in the server, which stalls for each step. `standby.py` measures a restore on a real server.
"""

from __future__ import annotations

import argparse
import gc
import json
import multiprocessing
import pathlib
import pickle
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise

import psutil
from servers import ROOT, checkout_in, environment
from shapes import SHAPES, Shapes

from txraft.deploy.replicas.digests import INLINE_VALUES
from txraft.typed.state_machine import TypedStateMachine

Step = Callable[[], None]
Figures = dict[str, list[float]]
"""By job: its seconds, those of its longest step, and its MiB."""


def replica_with(shape: str, count: int) -> TypedStateMachine:
    replica = TypedStateMachine(Shapes)
    replica.apply(1, [replica.upgrade or b""], 0)
    vars(replica.machine)[shape] = SHAPES[shape](count)
    return replica


def in_child(job: Callable[[Step], object]) -> list[float]:
    """Return the figures of a job, which calls its argument after each step."""
    receiving, sending = multiprocessing.Pipe(duplex=False)

    def run() -> None:
        times = [time.process_time()]
        # Keep the result, since freeing it isn't part of the job.
        _result = job(lambda: times.append(time.process_time()))
        times.append(time.process_time())
        # The peak includes what the job has freed again. Subtract the pages that are still the parent's, too.
        memory = psutil.Process().memory_full_info()
        peak = 1024 * int(pathlib.Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
        added_mib = (peak - (memory.rss - memory.uss)) / 2**20
        sending.send([times[-1] - times[0], max(after - before for before, after in pairwise(times)), added_mib])

    child = multiprocessing.get_context("fork").Process(target=run)
    child.start()
    sending.close()
    child.join()
    return list(receiving.recv())


def write(shape: str, count: int, directory: pathlib.Path) -> Figures:
    replica = replica_with(shape, count)

    def digest(step: Step) -> None:
        left = INLINE_VALUES

        def progress(values: int) -> None:
            nonlocal left
            if (left := left - values) < 0:
                left = INLINE_VALUES
                step()

        replica.digest(progress)

    def snapshot(step: Step) -> None:
        with open(directory / "snapshot", "wb") as file:
            for chunk in replica.chunks():
                file.writelines([len(chunk).to_bytes(4), chunk])
                step()

    def dump(step: Step) -> None:
        with open(directory / "pickle", "wb") as file:
            pickle.dump(getattr(replica.machine, shape), file, pickle.HIGHEST_PROTOCOL)

    return {"digest": in_child(digest), "snapshot": in_child(snapshot), "pickle.dump": in_child(dump)}


def read(directory: pathlib.Path) -> Figures:
    replica = TypedStateMachine(Shapes)

    def restore(step: Step) -> None:
        restoring = replica.restoring()
        with open(directory / "snapshot", "rb") as file:
            while length := file.read(4):
                restoring.add(file.read(int.from_bytes(length)))
                step()
        restoring.finish()

    def load(step: Step) -> object:
        with open(directory / "pickle", "rb") as file:
            return pickle.load(file)

    return {"restore": in_child(restore), "pickle.load": in_child(load)}


def work() -> None:
    """Print the figures of writing a state or, if the arguments name none, of reading it."""
    gc.disable()
    directory, *state = sys.argv[1:]
    path = pathlib.Path(directory)
    print(json.dumps(write(state[0], int(state[1]), path) if state else read(path)))


def measure(shape: str, count: int, checkout: pathlib.Path, directory: str) -> Figures:
    """Write and read in separate processes, so that the reader can't use memory that the writer has freed."""
    figures: Figures = {}
    for state in ([shape, str(count)], []):
        command = [sys.executable, "-c", "import typed_state; typed_state.work()", directory, *state]
        figures |= json.loads(subprocess.check_output(command, cwd=directory, env=environment(checkout)))
    return figures


def compare(shape: str, count: int, checkouts: list[pathlib.Path], turns: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        runs = [[measure(shape, count, each, directory) for each in checkouts] for _ in range(turns)]
        sizes = [f"{path.name} {path.stat().st_size / 1e6:.1f} MB" for path in pathlib.Path(directory).iterdir()]
    print(f"{count:,} {shape}: {', '.join(sorted(sizes, reverse=True))}")
    for job in runs[0][0]:
        line = f"  {job:12}"
        for side in zip(*runs, strict=True):
            seconds, step_s, mib = map(statistics.median, zip(*(each[job] for each in side), strict=True))
            line += f"{seconds:8.3f} s, step {1000 * step_s:4.0f} ms, {mib:+4.0f} MiB"
        if len(checkouts) > 1:
            line += f"   {statistics.median(own[job][0] / other[job][0] for own, other in runs):.2f} times"
        print(line, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("items", type=int, nargs="*", default=[30_000, 300_000], help="default: 30000 300000")
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=[*SHAPES], help="default: all")
    parser.add_argument("--turns", type=int, default=1, help="print the medians of so many runs (default: 1)")
    parser.add_argument("--against", type=checkout_in, metavar="DIR", help="another checkout, shown on the right")
    options = parser.parse_args()
    for shape in options.shapes:
        for count in options.items:
            compare(shape, count, [ROOT, options.against] if options.against else [ROOT], options.turns)


if __name__ == "__main__":
    main()
