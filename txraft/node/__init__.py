"""
One server of a cluster, to embed in a program.

`RaftNode` is the server. A `Session` makes it safe to repeat commands. The other public names are their arguments and
results.

Start at `node`, which has the public methods, and then read `loop`, which has the flush. `local_server` has a table of
what a server may do, such as when it answers a client. `leadership` says who should lead, with the measurements of
`backlog` and `slow_leader`. Each package below this one has one subject: `requests` of clients, the `machine` that
applies them, the cluster's `members`, `snapshots`, and `diagnosis`. What isn't Raft is added through `extension`, and
you can read this package without it.

A single request needs several flushes on each server, so a flush must be cheap. `tests/node/test_budgets.py` counts its
calls, messages and syncs.

- A component with nothing to do costs nothing in a flush: it says when it has work. Deadlines, compaction and free
  space are looked at once a tick, which also catches a missed case. Changes of the core are noted in every flush, since
  safety depends on them.
- A single request goes from its port to the node and back without a Deferred (`RaftNode.submit`).
- A follower acknowledges entries before it applies them. A server without other work waits up to 1 ms for its disk
  within the flush, if the last write was that quick. An embedded server never waits, since the loop isn't its own.
- The hot path counts batches, in plain integers (`meters`). `prometheus_client` sees these numbers only at a scrape.
- Work is sliced by time. The speed of the last call of `apply` gives the size of the next one, and an `ISlicedMachine`
  stops by itself.
- A pause of the process counts as three ticks at most. Between these ticks, the server reads the messages that have
  arrived, so it doesn't mistake its own pause for a silent leader.
- An idle server sleeps from one heartbeat to the next, and then counts the ticks in between (`ticker`).
"""

from typing import TYPE_CHECKING

from txraft.util.exports import export_on_demand

if TYPE_CHECKING:
    from txraft.core.change import Change
    from txraft.core.membership import Membership
    from txraft.deploy.raft_node import RaftNode
    from txraft.node.diagnosis.machine_status import ComparisonStatus, MachineStatus
    from txraft.node.diagnosis.status import CatchingUp, MemberStatus, NodeStatus
    from txraft.node.forking import IForker
    from txraft.node.local_server import Phase
    from txraft.node.members.dry_run import ChangePlan, Constitution
    from txraft.node.requests.session import Session
    from txraft.node.settings import NodeSettings
    from txraft.node.snapshots.keeper import SnapshotsStatus
    from txraft.node.snapshots.taking import TakingStatus
    from txraft.node.snapshots.transfer import TransferStatus
    from txraft.sessions.table import SessionCommand

__all__ = [
    "CatchingUp", "Change", "ChangePlan", "ComparisonStatus", "Constitution", "IForker", "MachineStatus",
    "MemberStatus", "Membership", "NodeSettings", "NodeStatus", "Phase", "RaftNode", "Session", "SessionCommand",
    "SnapshotsStatus", "TakingStatus", "TransferStatus",
]  # fmt: skip

# On demand, because `RaftNode` is defined above this package, and because others import small modules of this package,
# such as `settings`, without running a node.
export_on_demand(
    __name__,
    {
        "txraft.core.change": "Change",
        "txraft.core.membership": "Membership",
        "txraft.deploy.raft_node": "RaftNode",
        "txraft.node.diagnosis.machine_status": "ComparisonStatus MachineStatus",
        "txraft.node.diagnosis.status": "CatchingUp MemberStatus NodeStatus",
        "txraft.node.forking": "IForker",
        "txraft.node.local_server": "Phase",
        "txraft.node.members.dry_run": "ChangePlan Constitution",
        "txraft.node.requests.session": "Session",
        "txraft.node.settings": "NodeSettings",
        "txraft.node.snapshots.keeper": "SnapshotsStatus",
        "txraft.node.snapshots.taking": "TakingStatus",
        "txraft.node.snapshots.transfer": "TransferStatus",
        "txraft.sessions.table": "SessionCommand",
    },
)
