"""Test your own state machine, or txraft itself, in a cluster that runs in memory and on simulated time."""

from txraft.testing.campaign import Totals
from txraft.testing.checks.replicas import MachineBroken, StateDiverged
from txraft.testing.running import replay, simulate
from txraft.testing.workloads.recording import RecordingMachine
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import FakeDisk
from txraft.testing.world.network import NetworkFaults
from txraft.typed.timers import pass_time

__all__ = [
    "Cluster",
    "FakeDisk",
    "MachineBroken",
    "NetworkFaults",
    "RecordingMachine",
    "StateDiverged",
    "Totals",
    "pass_time",
    "replay",
    "simulate",
]
