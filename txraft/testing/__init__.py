"""Test your program with `InMemory`, and your state machine or txraft itself in simulated clusters."""

from txraft.testing.campaign import Totals
from txraft.testing.checks.replicas import MachineBroken, StateDiverged
from txraft.testing.memory import InMemory
from txraft.testing.running import replay, simulate
from txraft.testing.workloads.recording import RecordingMachine
from txraft.testing.world.cluster import Cluster
from txraft.testing.world.disk import FakeDisk
from txraft.testing.world.network import NetworkFaults
from txraft.typed.model.timers import pass_time

__all__ = [
    "Cluster",
    "FakeDisk",
    "InMemory",
    "MachineBroken",
    "NetworkFaults",
    "RecordingMachine",
    "StateDiverged",
    "Totals",
    "pass_time",
    "replay",
    "simulate",
]
