"""The interface through which the replica comparison reads the status of a deployment."""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

from txraft.core.raft import Raft


class DeploymentView(Protocol):
    """The read-only subset of `Deployments` that this package uses. The methods are documented on that class."""

    def verified_replicas(self, raft: Raft) -> Collection[str]: ...

    def is_rolling(self, raft: Raft) -> bool: ...

    def has_standby(self, raft: Raft) -> bool: ...

    def is_switch_near(self, raft: Raft) -> bool: ...

    def is_disputed(self, raft: Raft) -> bool: ...

    def is_copying(self) -> bool: ...
