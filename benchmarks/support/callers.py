"""
Child processes that make calls on request, to measure txraft, PySyncObj or Postgres.

Such a process reads a line with the number of calls, and how many to keep in flight. It prints its `Result` as JSON, or
`null` if it is a server that doesn't lead.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import pathlib
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence

import attrs

from benchmarks.support import servers
from benchmarks.support.load import Result


@attrs.frozen
class Callers:
    """:ivar others: the cluster's servers, if they aren't the callers themselves. Their CPU time counts, too."""

    processes: Sequence[subprocess.Popen[str]]
    others: Sequence[subprocess.Popen[bytes]] = ()

    def closed_loop(self, operations: int, in_flight: int) -> Result:
        """Make `operations` calls. Each result is followed by a new call."""
        deadline = time.monotonic() + servers.DEADLINE_S
        while time.monotonic() < deadline:
            for process in self.processes:
                everyone = [process, *(other for other in (*self.processes, *self.others) if other is not process)]
                with servers.cpu_times(everyone) as cpu_s:
                    answer = ask(process, f"{operations} {in_flight}")
                if facts := json.loads(answer):
                    return attrs.evolve(Result(**facts), cpu_s=cpu_s)
            time.sleep(0.05)
        raise TimeoutError("no caller has found a leader")


def ask(process: subprocess.Popen[str], line: str) -> str:
    """Send a line to a caller, and return its answer."""
    assert process.stdin and process.stdout
    print(line, file=process.stdin, flush=True)
    if not (answer := process.stdout.readline()):
        raise RuntimeError(f"a caller has ended with status {process.wait()}: {process.args!r}")
    return answer


async def closed_loop(
    call: Callable[[int, int], Awaitable[object]],
    operations: int,
    in_flight: int,
    gather: Callable[..., Awaitable[object]] = asyncio.gather,
) -> Result:
    """In a caller, make the calls. Each gets the number of its lane, which is below `in_flight`, and its own number."""
    latencies: list[float] = []
    numbers = iter(range(operations))

    async def one_by_one(lane: int) -> None:
        for number in numbers:
            began = time.perf_counter()
            await call(lane, number)
            latencies.append(time.perf_counter() - began)

    began = time.perf_counter()
    await gather(*map(one_by_one, range(in_flight)))
    return Result(operations, time.perf_counter() - began, sorted(latencies))


def answer(result: Result | None) -> None:
    """Print a caller's result."""
    print(json.dumps(result and attrs.asdict(result, recurse=False)), flush=True)


@contextlib.contextmanager
def running(
    script: str, arguments: Sequence[Sequence[str]], checkout: pathlib.Path = servers.ROOT
) -> Iterator[list[subprocess.Popen[str]]]:
    """Run `script` once for each list of arguments, in a new directory."""
    with servers.scratch_directory() as name, contextlib.ExitStack() as stack:
        processes = []
        for own in arguments:
            process = subprocess.Popen(
                [*servers.python_command(script), *own],
                cwd=name,
                env=servers.environment(checkout),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield processes
