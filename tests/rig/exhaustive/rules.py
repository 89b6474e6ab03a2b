"""Checks the invariants for a single step of a search. The history that they need is given with the step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from txraft.core.leader import Leader
from txraft.core.log import EntryRun
from txraft.core.messages import HardState
from txraft.core.raft import Raft
from txraft.testing.checks.invariants import ClusterInvariants, _check_indexes, _check_role, _Seen, require


class StepInvariants(ClusterInvariants):
    """
    The invariants of simulated runs. Their history is loaded, and not collected during a run.

    :ivar leaders: the leader of each term so far.
    :ivar committed: the terms of all committed entries, by index.
    """

    def __init__(self, leaders: Sequence[tuple[int, str]] = (), committed: Sequence[int] = (0,)) -> None:
        super().__init__()
        self._leaders = dict(leaders)
        self._committed = list(committed)

    @property
    def leaders(self) -> tuple[tuple[int, str], ...]:
        return tuple(sorted(self._leaders.items()))

    @property
    def committed(self) -> tuple[int, ...]:
        return tuple(self._committed)

    def check_change(self, before: Raft, after: Raft, is_restarted: bool) -> None:
        """Check the invariants of a single server's step."""
        seen = self._seen[after.server_id] = _Seen()
        for raft in (before, after):
            if raft is after and not is_restarted:
                self._continue(seen, before, after)
            _check_indexes(raft)
            _check_role(raft)
            self._check_restart(seen, raft)
            self._check_votes(seen, raft)
            self._check_log(seen, raft)

    @staticmethod
    def _continue(seen: _Seen, before: Raft, after: Raft) -> None:
        """Treat `after` as the same process as before, although a search makes new objects for each step."""
        seen.raft = after
        is_same = isinstance(before.role, Leader) and isinstance(after.role, Leader) and before.term == after.term
        seen.role = after.role if is_same else None

    def check_step(self, rafts: Mapping[str, Raft], before: Raft | None = None) -> None:
        """
        Check the invariants of the whole cluster after one server's step, and update `leaders` and `committed`.

        `before` is that server before the step, unless it crashed. None checks only the present state.
        """
        for server_id, raft in rafts.items():
            seen = self._seen[server_id] = _Seen()
            if before is not None and before.server_id == server_id:
                self._continue(seen, before, raft)
                seen.commit_index = before.commit_index
            else:
                seen.raft, seen.role = raft, raft.role
        self._term = None
        self.check(rafts)

    def _check_elected(self, raft: Raft) -> None:
        """Skip this check. A step doesn't know the votes of earlier terms."""


def check_disk(raft: Raft, hard_state: HardState, runs: Sequence[EntryRun]) -> None:
    """Check that the entries that a server counts as durable are on its disk. Each run is one entry, from index 1."""
    require(raft.durable_state == hard_state, "takes a vote to be durable", raft.server_id, raft.durable_state)
    terms = [run.term for run in runs[: raft.log.durable_index]]
    believed = [raft.log.term(index) for index in range(1, raft.log.durable_index + 1)]
    require(terms == believed, "takes entries to be durable", raft.server_id, raft.log.durable_index, believed, terms)
