"""
Functions over a queue's heap of waiting jobs, which is ordered by due time.

Nothing has to move when jobs become due, however many there are. Only the first job has a timer. It makes the leader
append an entry, so that the workers' watches see the new time.

A cancelled job stays in the heap until it reaches the top, or until the heap is rebuilt, because searching the heap for
it would take too long. `jobs` has the ids of the jobs that exist, and `cancelled` counts the others, by queue.

`part` provides the undo log and the clock. The clock is read only if necessary, because the result of a query that has
read it is considered to change with time.
"""

from __future__ import annotations

import heapq
from collections.abc import Container, Iterator
from operator import itemgetter

from txraft import Machine
from txraft.parts import changes
from txraft.parts.jobs.records import _Queue

CANCELLED_SHARE = 8
"""A queue's heap is rebuilt when more than 1 / `CANCELLED_SHARE` of its jobs are cancelled."""


def first_due(part: Machine, queue: _Queue | None) -> int | None:
    """Return the id of the job that has been due longest; None if no job is due, or if there is no queue."""
    return queue.waiting[0][1] if queue and queue.waiting and queue.waiting[0][0] <= part.elapsed else None


def due_ids(part: Machine, queue: _Queue | None, jobs: Container[int]) -> Iterator[int]:
    """Yield the ids of a queue's due jobs in order, without sorting its whole heap."""
    heap = queue.waiting if queue else []
    candidates = [(*each, 0) for each in heap[:1]]
    while candidates and candidates[0][0] <= part.elapsed:
        _, job_id, place = heapq.heappop(candidates)
        for child in range(2 * place + 1, min(2 * place + 3, len(heap))):
            heapq.heappush(candidates, (*heap[child], child))
        if job_id in jobs:
            yield job_id


def count_due(part: Machine, queue: _Queue, jobs: Container[int], has_cancelled: bool, most: int) -> int:
    """Count the due jobs, up to `most`. The cost is proportional to the result plus the cancelled jobs in the heap."""
    heap, time, count, places = queue.waiting, part.elapsed, 0, [0]
    # In a backlog, all of the heap's first jobs are due. That is much quicker to see than to walk the heap.
    if len(heap) >= most > 1 and not has_cancelled and max(map(itemgetter(0), heap[:most])) <= time:
        return most
    while places and count < most:
        place = places.pop()
        if place < len(heap) and heap[place][0] <= time:
            count += heap[place][1] in jobs
            places += 2 * place + 1, 2 * place + 2
    return count


def rebuild(part: Machine, queue: _Queue, jobs: Container[int], cancelled: dict[str, int], name: str) -> None:
    """Remove all cancelled jobs from the heap of the queue `name`."""
    part._txraft_undo.fields(queue, "waiting")
    queue.waiting = [each for each in queue.waiting if each[1] in jobs]
    heapq.heapify(queue.waiting)
    if name in cancelled:
        changes.delete(part, cancelled, name)


def skip_cancelled(
    part: Machine, queue: _Queue, jobs: Container[int], cancelled: dict[str, int], name: str, count: int
) -> None:
    """Pop cancelled jobs from the top of the heap of the queue `name`. The whole heap has `count` of them."""
    heap, undo = queue.waiting, part._txraft_undo
    while count and heap[0][1] not in jobs:
        changes.heappop(part, heap)
        count -= 1
    if count:
        undo.item(cancelled, name)
        cancelled[name] = count
    elif name in cancelled:
        changes.delete(part, cancelled, name)
