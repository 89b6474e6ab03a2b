"""
Functions over a queue's list of idle workers, most recent first.

All idle workers watch the query `Jobs.turn`, but after a put only one of them should claim, since each claim is a
write. So `turn` tells each worker how many are ahead of it in this list. The list needs no leases: a dead worker only
delays the next one a little, and moves down as the others become idle again. A queue without jobs periodically holds a
*roll call*: `turn` answers as if one job were due. If no worker claims then, the queue is deleted.

`part` provides the undo log and the clock.
"""

from __future__ import annotations

from datetime import timedelta

from txraft import Machine
from txraft.parts import changes
from txraft.parts.jobs.records import _Queue

Watchers = dict[str, tuple[str, timedelta, timedelta]]
"""The idle workers to which revision 2's `put` may assign a job. See `Jobs.__watchers`."""

MAX_IDLE = 1000
"""The maximum length of a queue's list of idle workers. Any further workers share the last position."""
QUIET = timedelta(seconds=50)
"""
How long an empty queue may go without a claim before a roll call checks that it still has a live worker.

Because of these roll calls, an empty queue with idle workers causes about two log entries per minute.
"""
ROLL_CALL = timedelta(seconds=10)
"""
How long the workers have to claim during a roll call, before their empty queue is deleted.

A roll call starts when a queue has had neither a job nor a claim for `QUIET`.
"""
FIRST_LEASE = timedelta(seconds=10)
"""In revision 2, the maximum lease of a job that `put` assigns directly to an idle worker."""


def put_first(part: Machine, queue: _Queue, watchers: Watchers, worker: str) -> None:
    """List a worker as the one that has most recently become idle."""
    if worker in queue.idle:
        remove(part, queue, watchers, worker)
    if watchers:
        forget_watchers(part, watchers, queue.idle[MAX_IDLE - 1 :])
    part._txraft_undo.fields(queue, "idle")
    queue.idle = [worker, *queue.idle[: MAX_IDLE - 1]]


def remove(part: Machine, queue: _Queue, watchers: Watchers, worker: str) -> None:
    """Remove a worker that is in the list."""
    part._txraft_undo.content(queue.idle)
    queue.idle.remove(worker)
    if worker in watchers:
        changes.delete(part, watchers, worker)


def add_watcher(part: Machine, watchers: Watchers, worker: str, name: str, lease: timedelta) -> None:
    """In revision 2, let `put` assign a job of the queue `name` to one of its idle workers."""
    # Valid until the next roll call ends. A worker that has been silent for longer is more likely to be dead.
    changes.put(part, watchers, worker, (name, part.elapsed + QUIET + ROLL_CALL, min(lease, FIRST_LEASE)))


def forget_watchers(part: Machine, watchers: Watchers, workers: list[str]) -> None:
    """Stop `put` from assigning jobs to these workers, because they are leaving the list."""
    for worker in workers:
        if worker in watchers:
            changes.delete(part, watchers, worker)


def roll_call(part: Machine, quiet: dict[str, timedelta], name: str) -> timedelta | None:
    """
    Advance the roll call of a queue without jobs, and return the time at which it next starts or ends.

    Return None if the roll call is over and no worker has claimed, so that the queue should be deleted.

    :param quiet: by queue, the time since which it has had neither a job nor a claim.
    """
    part._txraft_undo.item(quiet, name)
    begin = quiet.setdefault(name, part.elapsed) + QUIET
    if part.elapsed < begin + ROLL_CALL:
        return begin if part.elapsed < begin else begin + ROLL_CALL
    changes.delete(part, quiet, name)
    return None
