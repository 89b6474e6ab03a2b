"""
Reports the failing timers of a typed class. Only the leader reports them.

Only the leader calls `wake_at` and the `@on_leader` methods continually, so only it notices immediately when they work
again. The servers stay ready, since they all have the same state and commands still work.
"""

from __future__ import annotations

from txraft import reason_codes
from txraft.core.leader import Leader
from txraft.machine_extras import extras_of
from txraft.node import RaftNode
from txraft.node.reason import Reason


def failing_timers(node: RaftNode) -> dict[str, str]:
    """
    Return an error message for each failing timer method, by a name such as `Cinema.wake_at`. Empty on a follower.
    """
    raft = node.live_raft()
    # A leader that has paused the timers may be running code other than the active code.
    if raft is None or not isinstance(raft.role, Leader) or raft.holds.time:
        return {}
    return extras_of(node.machine).failing_timers(raft.elapsed_ms)


def timer_reasons(node: RaftNode) -> list[Reason]:
    """Return a health `Reason` for each failing timer. This is one of `RaftNode.checks`."""
    return [Reason(reason_codes.TIMER_FAILED, sentence) for sentence in failing_timers(node).values()]
