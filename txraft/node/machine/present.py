"""
The time that a typed machine's queries see.

A machine learns the time only from log entries, and an idle cluster appends none. So a query sees the time of the last
entry that advanced the machine's clocks, plus the cluster's elapsed time since then. No system clock takes part.

The newest entry can't serve as that base. While `Holds.time` is set, as at each election, an entry gets the present
time of day, but repeats the elapsed time of its predecessor. The pause before it would then count twice.

The elapsed time doesn't include an outage of all servers, or a step of the leader's system clock. After such an event,
the leader appends a no-op, which gives all servers a new base.
"""

from __future__ import annotations

from txraft.core.raft import Raft
from txraft.machine_extras import MachineExtras

TOLERANCE_MS = 250
"""How far the queries' time of day may differ from the leader's clock before the leader appends a no-op."""


def present(raft: Raft | None, time_ms: int, elapsed_ms: int) -> tuple[int, int]:
    """
    Return a query's time of day and elapsed time, given those of the last entry that advanced the machine's clocks.

    The result depends only on the core as of its last input. So it doesn't change during a query, nor in a forked
    child, whose state stays as old as its fork.
    """
    if raft is None:
        return time_ms, elapsed_ms
    log, index = raft.log, raft.applied_index
    since_ms = max(0, raft.elapsed_ms - elapsed_ms)
    if index == log.last_index:
        return max(time_ms + since_ms, log.last_time_ms), elapsed_ms + since_ms
    # Stop at the next entry, or a token could look expired while its renewal is being committed. If that entry repeats
    # the elapsed time, only its time of day says when it was appended.
    next_ms = log.time_ms(index + 1)
    since_ms = min(since_ms, max(0, log.elapsed_ms(index + 1) - elapsed_ms or next_ms - time_ms))
    return max(min(time_ms + since_ms, next_ms), log.time_ms(index)), elapsed_ms + since_ms


def needs_new_base(raft: Raft, extras: MachineExtras) -> bool:
    """Return whether an idle leader must append a no-op, because `present` would give a wrong time of day."""
    log = raft.log
    # An entry can't set the time back, so a no-op is useless until a clock that was set back has caught up.
    is_idle = raft.elapsed_ms > log.last_elapsed_ms + TOLERANCE_MS and raft.time_ms > log.last_time_ms
    if not is_idle or raft.applied_index < log.last_index:
        return False
    return extras.clock_error_ms(raft.time_ms, raft.elapsed_ms) > TOLERANCE_MS
