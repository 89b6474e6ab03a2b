"""
Drives what a state machine does without a client: its timers, and the commands that it asks the leader to append.

A state machine learns the time only from log entries, so that it sees the same time on every server. If no client sends
a command when a timer expires, the leader appends a no-op entry. It also appends one every minute while an elapsed-time
timer is pending.
"""

from __future__ import annotations

from txraft.core.leader import Leader
from txraft.core.log import EntryKind
from txraft.core.raft import Raft
from txraft.node.machine.state import State

RETRY_MS = 1000
"""The delay until the next no-op if a timer is still expired after `advance`, which is a bug in the machine."""

MAX_SILENCE_MS = 60_000
"""
While a timer is pending, the leader appends a timestamped entry at least this often.

After all servers restart, the elapsed time resumes from the last entry. So such a restart loses at most this much of
the time that had passed before the stop.
"""


def check_timer(raft: Raft, state: State) -> None:
    """On the leader, append an entry if a timer has expired or the machine requests a command. Call this each tick."""
    leader = raft.role
    if not isinstance(leader, Leader) or raft.holds.time or not raft.elapsed_ms:
        return
    if state.proposing is not None and _may_append_command(raft, leader):
        command = state.run(state.proposing.next_command, raft.elapsed_ms)
        if command is not None:
            leader.append_unreserved(EntryKind.COMMAND, command)
    if _needs_entry(raft, state):
        leader.append_time()


def can_wait(raft: Raft, state: State, wait_ms: int) -> bool:
    """Return whether an idle server may skip `check_timer` for `wait_ms`, provided that no entry is applied."""
    if not isinstance(raft.role, Leader):
        return True
    is_asked = state.proposing is not None and state.extras.may_propose_soon()
    if is_asked or state.is_due_by_day(raft.time_ms + wait_ms):
        return False
    due_ms = state.next_timer_ms
    return due_ms is None or min(due_ms, raft.log.last_elapsed_ms + MAX_SILENCE_MS) > raft.elapsed_ms + wait_ms


def _may_append_command(raft: Raft, leader: Leader) -> bool:
    return raft.has_applied_own_term and leader.has_space and leader.may_append


def _needs_entry(raft: Raft, state: State) -> bool:
    log = raft.log
    last_ms = raft.log.last_elapsed_ms
    due_ms = state.next_timer_ms
    if state.is_due_by_day(log.last_time_ms):
        due_ms = last_ms
    elif state.is_due_by_day(raft.time_ms):
        # The machine only learns the wall-clock time from an entry with a later elapsed time.
        due_ms = last_ms + 1
    if due_ms is None:
        return False
    due_ms = min(due_ms, last_ms + MAX_SILENCE_MS)
    if due_ms > raft.elapsed_ms:
        return False
    if last_ms < due_ms:
        return True
    if raft.applied_index < log.last_index:
        # An entry that fires the timer may be in the log already.
        return False
    # The last command may have set a timer that expired immediately.
    is_new = log.last_index > log.base_index and log.kind(log.last_index) is not EntryKind.NOOP
    return raft.elapsed_ms >= last_ms + (1 if is_new else RETRY_MS)
