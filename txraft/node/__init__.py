"""
One server of a cluster, for embedding in a program.

`RaftNode` is the server. A `Session` makes it safe to retry commands. The other public names are their arguments and
results.

Start with `node`, which has the public methods. Then read `loop`, which implements the *flush*: one pass that sends,
writes and applies whatever is pending. `local_server` has a table of what a server may do, such as when it may answer a
client. `leadership` decides which server should lead, using the measurements of `backlog` and `slow_leader`. Each
subpackage has one subject: client `requests`, the state `machine` that applies them, the cluster's `members`,
`snapshots`, and `diagnosis`. Features beyond Raft plug in through `extension`, and you can read this package without
them.

A single request needs several flushes on each server, so a flush must be cheap. `tests/node/test_budgets.py` counts a
request's function calls, messages and disk syncs.

- An idle component costs nothing in a flush, because it signals when it has work. Deadlines, compaction and free space
  are checked once per tick, which also catches a missed signal. Changes in the core are handled in every flush, since
  safety depends on them.
- A single request travels from its client port to the node and back without a Deferred (`RaftNode.submit`).
- A follower acknowledges entries before it applies them. A server without other work blocks for up to 1 ms within the
  flush for its disk write, if the last write was that fast. An embedded server never blocks, since it shares the event
  loop with its program.
- The hot path counts batches, in plain integers (`meters`). `prometheus_client` reads these numbers only during a
  scrape.
- Work is divided into time slices. The speed of the last `apply` call determines the size of the next one, and an
  `ISlicedMachine` stops by itself.
- A process pause counts as at most three ticks. Between these ticks, the server reads the messages that have arrived,
  so it doesn't mistake its own pause for a silent leader.
- An idle server sleeps from one heartbeat to the next, and then catches up on the skipped ticks (`ticker`).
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

# These names are imported lazily, because `RaftNode` is defined in a higher layer, and because other packages import
# small modules of this one, such as `settings`, without running a node.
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
