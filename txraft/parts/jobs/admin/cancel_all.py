"""
`raftctl jobs cancel --all`: list the waiting jobs, ask the operator to confirm, and cancel the jobs by id.

Each request handles one page of jobs, so that the servers can serve their clients in between.
"""

from __future__ import annotations

import contextlib
import signal
import sys
import time

from txraft.admin.cli.screen import Screen
from txraft.admin.client.admin_client import AdminClient
from txraft.admin.client.asking import Answer
from txraft.errors import TxraftError
from txraft.parts.admin.choice import choose_parts

PAGE_JOBS = 1000
"""The most jobs that one request can list or cancel."""


async def cancel_all(client: AdminClient, screen: Screen, part: str | None, queue: str | None) -> int:
    """
    Cancel the jobs that are currently waiting. Return the exit status.

    If `part` or `queue` is None, all parts or all queues are included.
    """
    screen.if_interrupted = "Interrupted. No job was cancelled."
    paths = [path for path, kind in (await client.jobs(1))["parts"].items() if kind == "jobs"]
    of_queue = {} if queue is None else {"queue": queue}
    choices = [{"part": path, **of_queue} for path in choose_parts("Jobs", paths, part)]
    # Determine the last id of each part first, since clients may add jobs faster than we can list them.
    ends = [(choice, await _last_id(client, choice)) for choice in choices]
    ids = {choice["part"]: await _ids_up_to(client, screen, choice, last) for choice, last in ends if last}
    what = " and ".join(f"{_jobs(len(each))}{path and ' of --part '}{path}" for path, each in ids.items())
    where = "all queues" if queue is None else f"the queue {queue!r}"
    if ids and sys.stdin.isatty() and not _is_confirmed(screen, f"Cancel {what}, in {where}? [y/N]"):
        screen.say("No job was cancelled.")
        return 1
    screen.if_interrupted = "Interrupted. Some jobs may be cancelled; `raftctl jobs` shows how many still wait."
    answer = await _cancel(client, screen, ids)
    screen.answer(answer, [f"Cancelled: {_jobs(answer['count'])}."])
    if answer["skipped"]:
        screen.say(f"{len(answer['skipped']):,} more had started or ended in the meantime.")
    return 0


async def _page(client: AdminClient, choice: Answer, after: int) -> dict[int, float]:
    """Return the ids of the next waiting jobs, each with its due time on this process's clock."""
    answer = await client.list_jobs("waiting", **choice, after=after, count=PAGE_JOBS, payloads="false")
    now = time.monotonic()
    return {job["id"]: now + job["due_s"] for job in answer["jobs"]}


async def _last_id(client: AdminClient, choice: Answer) -> int:
    """Return the highest id of a waiting job, or 0. No request reports it, so find it by exponential search."""
    low, high = 0, None
    while high is None or low < high:
        after = 2 * low if high is None else (low + high) // 2
        page = await _page(client, choice, after)
        if 0 < len(page) < PAGE_JOBS:
            return max(page)
        low, high = (max(page), high) if page else (low, after)
    return high


async def _ids_up_to(client: AdminClient, screen: Screen, choice: Answer, last: int) -> list[int]:
    """
    Return the ids of the waiting jobs up to `last`, roughly in the order in which they are due.

    A server removes a queue's first job quickly. Cancelling in another order makes it rebuild the queue's heap, which
    can cause an election with a million jobs.
    """
    dues, after = dict[int, float](), 0
    while after < last and (page := await _page(client, choice, after)):
        dues |= {each: due for each, due in page.items() if each <= last}
        after = max(page)
        if screen.is_terminal:
            screen.progress.show_text(f"Found {_jobs(len(dues))}.")
    screen.progress.end()
    return sorted(dues, key=dues.__getitem__)


def _is_confirmed(screen: Screen, question: str) -> bool:
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as handlers:
        # Replace the reactor's signal handlers, which wouldn't interrupt the blocking read.
        for number in (signal.SIGINT, signal.SIGTERM):
            handlers.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        screen.say(question)
        return sys.stdin.readline().strip().lower() in ("y", "yes")
    return False


async def _cancel(client: AdminClient, screen: Screen, ids: dict[str, list[int]]) -> Answer:
    total = sum(map(len, ids.values()))
    done, skipped = 0, []
    try:
        for path, of_part in ids.items():
            for start in range(0, len(of_part), PAGE_JOBS):
                page = of_part[start : start + PAGE_JOBS]
                skipped += (await client.cancel_jobs({"part": path, "ids": page}))["skipped"]
                done += len(page)
                screen.progress.show_bar(done, total, "jobs")
    except TxraftError:
        screen.say(f"Cancelled {done - len(skipped):,} of {_jobs(total)}. Repeat the command for the rest.")
        screen.say("The last batch ended with this error:")
        raise
    return {"count": total - len(skipped), "skipped": skipped}


def _jobs(count: int) -> str:
    return f"{count:,} waiting job{'s' * (count != 1)}"
