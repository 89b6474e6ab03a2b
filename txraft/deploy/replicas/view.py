"""The interface through which the replica comparison reaches the deployment."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Protocol

from txraft.core.raft import Raft
from txraft.deploy.verification import Effect


class DeploymentView(Protocol):
    """The subset of `Deployments` that this package uses. The methods are documented on that class."""

    def execute(self, effects: Sequence[Effect]) -> None: ...

    def confirmed_peers(self, raft: Raft) -> Collection[str]: ...

    def is_rolling(self, raft: Raft) -> bool: ...

    def has_standby(self, raft: Raft) -> bool: ...

    def is_switch_near(self, raft: Raft) -> bool: ...

    def refuses_peer_state(self, raft: Raft) -> bool: ...

    def witnesses_at_risk(self, raft: Raft) -> Collection[str] | None: ...

    def is_copying(self) -> bool: ...
