"""The interfaces through which a `Node` calls the layer above it. They aren't public."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Protocol

from twisted.internet.defer import Deferred, succeed

from txraft.core.change import Change
from txraft.core.log import EntryKind, EntryRun
from txraft.core.raft import Raft
from txraft.core.snapshot import SnapshotMeta
from txraft.errors import Quarantined, Refusal, Stopped
from txraft.node.diagnosis.machine_status import ComparisonStatus, MemberCode
from txraft.node.reason import Reason, ReasonSource
from txraft.node.requests.waiters import Waiter
from txraft.node.snapshots.policy import REPLAY_TIME, Obstacle
from txraft.seams import Snapshot


class Extension:
    """
    Hooks through which a higher layer adds state machine rules to a node. The defaults do nothing, giving plain Raft.

    Raft keeps the logs equal, and assumes that equal logs produce equal states. `txraft.deploy` overrides these hooks
    to verify that assumption. It restricts the node by setting the flags in `LocalServer`'s table, such as
    `refuses_clients`.

    :ivar preferred_leaders: functions that return the servers which should lead. See `Succession.preferred`.
    :ivar checks: functions that report problems to operators. See `Node.checks`.
    :ivar may_convert_state: whether `is_converting_state` can ever return True. If not, it isn't called.
    :ivar needs_after_slice: whether to call `after_slice`. `on_applied` may set this.
    :ivar unsavable: the obstacles that forbid saving the state in any kind of snapshot.
    :ivar replay_time: the snapshot policy (`Cause`) for the timed snapshots that `max_replay_time` triggers.
    """

    preferred_leaders: Sequence[Callable[[], Collection[str] | None]] = ()
    checks: Sequence[ReasonSource] = ()
    may_convert_state = False
    needs_after_slice = False
    unsavable: Sequence[Obstacle] = ()
    replay_time = REPLAY_TIME

    # -- events

    def start(self, raft: Raft, served_index: int | None) -> None:
        """Called when the log is recovered, before the state is restored. For `served_index`, see `Recovered`."""

    def tick(self, raft: Raft) -> None:
        """Called after each tick of the core, unless the server sleeps through it. See `is_idle`."""

    def receive(self, sender: str, payload: bytes) -> bool:
        """Handle a peer's `Report` if it is meant for the extension, and return whether it was."""
        return False

    def on_applied(self, raft: Raft, run: EntryRun) -> bool:
        """Called after each run of entries, before clients get its results. Return True to pause applying."""
        return False

    def after_slice(self, raft: Raft) -> None:
        """Called after each time slice of applying entries, before reads are answered, if `needs_after_slice`."""

    def on_role_change(self, raft: Raft) -> None:
        """Called when this server has become a follower, a candidate or the leader."""

    # -- what the node may do

    def is_idle(self) -> bool:
        """
        Return True if the extension is idle, so that its next `tick` may be delayed by `txraft.node.ticker.REST_MS`.
        """
        return True

    def holds_state(self) -> bool:
        """Return True while the state must stay unchanged. The node then applies no entries, and answers no reads."""
        return False

    def is_converting_state(self) -> bool:
        """Return True while the cluster converts the state to a new version. The leader then appends no commands."""
        return False

    def conversion_refusal(self) -> Quarantined | None:
        """Return the error for commands while `is_converting_state` lasts until an operator acts; else None."""
        return None

    def refusal(self, raft: Raft) -> Refusal:
        """Return the error for clients while `LocalServer.refuses_clients` is set."""
        return Quarantined(None)

    def excluded_leaders(self) -> Collection[str]:
        """Return the servers to which leadership must not be transferred."""
        return ()

    def why_not_preferred(self, raft: Raft, server_id: str) -> str:
        """
        Return why a server shouldn't lead until an operator intervenes, and what to do; empty if there is no reason.

        See `preferred_leaders`.
        """
        return ""

    def check_change(self, raft: Raft, change: Change) -> None:
        """Raise `ChangeRefused` to veto a membership change."""

    # -- snapshots

    def snapshot_conditions(self) -> dict[Obstacle, Callable[[Raft], object]]:
        """Return a predicate for each snapshot obstacle that the extension defines. See `SnapshotKeeper.conditions`."""
        return {}

    def request_check(self, raft: Raft, index: int) -> bool:
        """
        Request a check of the state at `index`, and return True once that state is known to be correct.

        The node calls this on each tick while a snapshot of that state is waiting for the check.
        """
        return True

    def before_taking(self, meta: SnapshotMeta) -> None:
        """Called just before a snapshot of the current state is taken."""

    def restore_timed(self, raft: Raft, snapshot: Snapshot) -> Deferred[None]:
        """
        At startup, restore the state from a timed snapshot: one that was taken to shorten the replay.

        The node calls this if `start` has called `TimedSnapshots.found_unmarked` for this snapshot.
        """
        return succeed(None)

    def uses_leaders_snapshots(self, raft: Raft) -> bool:
        """Return True if this server must not write snapshots for now, but can get one from the leader."""
        return False

    def ask_for_snapshot(self, raft: Raft, index: int) -> None:
        """Ask the leader for a snapshot that includes entry `index`. The request ends once such a snapshot is here."""

    def wants_snapshot(self, offer: Snapshot) -> bool:
        """Return True to accept the leader's snapshot although this server's log has all of its entries."""
        return False

    def before_receiving(self, raft: Raft, offer: Snapshot) -> Deferred[None]:
        """Called before the leader's snapshot is received. The transfer waits for the Deferred."""
        return succeed(None)

    def on_restored(self, raft: Raft) -> None:
        """Called when a snapshot has replaced the state."""

    # -- the status

    def comparison(self) -> ComparisonStatus:
        """Return the result of the last comparison of the members' states, for `NodeStatus`."""
        return ComparisonStatus()

    def differences(self, comparison: ComparisonStatus) -> Iterable[Reason]:
        """Return the problems of replicas whose states differ. The status lists them before all others."""
        return ()

    def codes(self, raft: Raft) -> Mapping[str, MemberCode]:
        """Return which code each member runs, by server id, for `MemberStatus`."""
        return {}

    # -- shutdown, in this order. A failing server calls only `end` and `close`.

    def before_leaving(self) -> Deferred[None]:
        """Return a Deferred that fires when a stopping server may transfer leadership. It never fails."""
        return succeed(None)

    def end(self, stopped: Stopped) -> None:
        """Fail pending requests with `stopped`, and end child processes."""

    def save_state(self) -> Deferred[None]:
        """Persist what the next start needs. Called once no client can get a result any more. Never fails."""
        return succeed(None)

    def close(self) -> None:
        """Called before the network and the disk are closed."""


class Diversion(Protocol):
    """
    Takes over client requests while this server must not answer them directly from its own state.

    A diversion is active while `LocalServer.diversion` is set to it. The node calls `receive`, `end` and `close` even
    while it is inactive, like the same hooks of `Extension`.
    """

    @property
    def is_busy(self) -> bool:
        """Whether diverted calls are still pending, which a stopping server must wait for."""

    @property
    def commands_began(self) -> float:
        """When the oldest diverted command that is still pending arrived; infinity if there is none."""

    def submit(self, kind: EntryKind | None, items: Sequence[bytes], is_many: bool, waiter: Waiter) -> None:
        """
        Accept a client's commands, or queries if `kind` is None. Either raise a `Refusal`, or call `waiter` later.
        """

    def on_applied(self) -> None:
        """Called after each run of entries that this server has applied."""

    def tick(self, raft: Raft) -> None: ...

    def receive(self, sender: str, payload: bytes) -> bool: ...

    def end(self, stopped: Stopped) -> None: ...

    def close(self) -> None: ...
