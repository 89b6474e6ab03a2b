"""
One server of a cluster, to embed in a program.

`RaftNode` is the server. A `Session` makes it safe to repeat commands. The other names are their arguments
and results.
"""

from txraft.core.change import Change
from txraft.core.membership import Membership
from txraft.node.diagnosis.status import CatchingUp, MachineStatus, MemberStatus, NodeStatus
from txraft.node.dry_run import ChangePlan, Constitution
from txraft.node.local_server import Phase
from txraft.node.node import RaftNode
from txraft.node.replicas.status import ComparisonStatus
from txraft.node.requests.session import Session
from txraft.node.settings import NodeSettings
from txraft.node.snapshots.forking import IForker
from txraft.node.snapshots.keeper import SnapshotsStatus
from txraft.node.snapshots.taking import TakingStatus
from txraft.node.snapshots.transfer import TransferStatus
from txraft.sessions.table import SessionCommand

__all__ = [
    "CatchingUp", "Change", "ChangePlan", "ComparisonStatus", "Constitution", "IForker", "MachineStatus",
    "MemberStatus", "Membership", "NodeSettings", "NodeStatus", "Phase", "RaftNode", "Session", "SessionCommand",
    "SnapshotsStatus", "TakingStatus", "TransferStatus",
]  # fmt: skip
