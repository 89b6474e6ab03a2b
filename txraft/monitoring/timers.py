"""
The timers of a typed machine that fail. Only the leader tells.

It alone asks `wake_at` and the `@on_leader` methods all the time, so it alone knows at once when they work again. The
servers stay ready: all of them have the same state, and commands still work.
"""

from __future__ import annotations

from txraft import reason_codes
from txraft.core.leader import Leader
from txraft.machine_extras import extras_of
from txraft.node import RaftNode
from txraft.node.reason import Reason


def failing_timers(node: RaftNode) -> dict[str, str]:
    """Return a sentence for each method that fails, by a name such as `Cinema.wake_at`."""
    raft = node.live_raft()
    # A leader that holds the time may have other code than the active one.
    if raft is None or not isinstance(raft.role, Leader) or raft.holds.time:
        return {}
    return extras_of(node.machine).failing_timers(raft.elapsed_ms)


def timer_reasons(node: RaftNode) -> list[Reason]:
    """See `RaftNode.checks`."""
    return [Reason(reason_codes.TIMER_FAILED, sentence) for sentence in failing_timers(node).values()]
