"""
The time that a typed machine's queries see.

A machine learns the time only from log entries, and an idle cluster appends none. So a query sees the time of the last
entry that advanced the machine's clocks, plus the cluster's elapsed time since then. No system clock takes part.

The newest entry can't serve as that base. While `Holds.time` is set, as at each election, an entry gets the present
time of day, but repeats the elapsed time of its predecessor. The pause before it would then count twice.

The elapsed time doesn't include an outage of all servers. After one, the leader therefore appends an empty entry, which
gives all servers a new base.

A step of the leader's system clock reaches queries with the next write. If that clock was set back, the entries' time
stands still until it has caught up, and each write resets the queries' time of day to that time.
"""

from __future__ import annotations

from txraft.core.leader import Leader
from txraft.core.levels import Feature
from txraft.core.log import EntryKind
from txraft.core.raft import Raft
from txraft.machine_extras import MachineExtras

TOLERANCE_MS = 250
"""How far the queries' time of day may differ from the leader's clock before the leader appends that entry."""

MAX_STOP_MS = 5000
"""
How long the queries' clocks wait for an uncommitted entry. They then run on, this far behind.

Reads can continue for hours without a commit, as with full disks, and tokens must still expire during that time.
"""


def advance_floor(raft: Raft, floor_ms: int) -> int:
    """
    Return the lowest elapsed time that queries may see (the *floor*), given its previous value. Call this each tick.

    The floor rises while an entry has been uncommitted for over `MAX_STOP_MS`. It stays when commits resume, or the
    clocks would jump back until those entries are applied. It drops only if the cluster's elapsed time does, as after a
    leader's restart. A floor of 0 doesn't change while all entries are committed, so the caller may then skip this.
    """
    log, limit_ms = raft.log, max(0, raft.elapsed_ms - MAX_STOP_MS)
    is_overdue = raft.commit_index < log.last_index and log.elapsed_ms(raft.commit_index + 1) < limit_ms
    return limit_ms if is_overdue else min(floor_ms, limit_ms)


def present(raft: Raft | None, time_ms: int, elapsed_ms: int, floor_ms: int = 0) -> tuple[int, int]:
    """
    Return a query's time of day and elapsed time, given those of the last entry that advanced the machine's clocks.

    The result depends only on the core as of its last input. So it doesn't change during a query, nor in a forked
    child, whose state stays as old as its fork.

    :param floor_ms: the elapsed time that the clocks reach even if an earlier entry isn't applied yet.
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
    stop_ms = min(since_ms, max(0, log.elapsed_ms(index + 1) - elapsed_ms or next_ms - time_ms))
    passed_ms = max(0, min(since_ms, floor_ms - elapsed_ms) - stop_ms)
    return max(min(time_ms + stop_ms, next_ms) + passed_ms, log.time_ms(index)), elapsed_ms + stop_ms + passed_ms


def correct_base(leader: Leader, extras: MachineExtras) -> bool:
    """
    Append an entry if `present` gives a wrong time of day. Return whether nothing is left to do.

    Call this at each tick after the time was held, until it returns true, but no longer. Otherwise, a system clock that
    is briefly ahead would get into an idle cluster's log, whose time never goes back.
    """
    raft = leader.raft
    log = raft.log
    if raft.applied_index < log.last_index:
        return False
    if (
        extras.txraft_level < Feature.TIME_ENTRIES
        or extras.clock_error_ms(raft.time_ms, raft.elapsed_ms) <= TOLERANCE_MS
    ):
        return True
    # An entry can't set the time back, so it is useless until a clock that is behind has caught up.
    if raft.elapsed_ms > log.last_elapsed_ms + TOLERANCE_MS and raft.time_ms > log.last_time_ms:
        # A no-op would count as a change of the state, which a deployment must verify, and a stop must save.
        leader.append_time(EntryKind.CHECK)
    return False
