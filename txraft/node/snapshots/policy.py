"""
The snapshot policy: why a server takes a snapshot, and when it must not. Each `Cause` is one row of this table.

A caller decides that a snapshot is needed, and passes the cause to `SnapshotKeeper.take` or `begin`. The cause's rules
decide the rest. This file has the causes of plain Raft. `txraft.deploy.rules.snapshots` has those for standbys,
shutdowns and replica checks.

Whatever the cause, a server takes snapshots only after it has restored its state, and only until it closes its files.
"""

from __future__ import annotations

from enum import Enum, auto

import attrs


class Kind(Enum):
    """The purpose of a snapshot, which determines how long it is kept."""

    REGULAR = auto()
    """
    A snapshot that replaces the log, and is retained according to `snapshot_keep`.

    If the forked child that writes it dies, the server process writes it instead.
    """
    TIMED = auto()
    """
    A snapshot that only shortens the replay after a crash, and is replaced by the next snapshot.

    It is discarded if it is empty, as when the machine's `snapshot` is a stub.
    """


class OnFailure(Enum):
    """How a failed snapshot attempt is handled. An obstacle that it activates blocks every `Cause` that lists it."""

    REPORT = auto()
    """Log an error, show it in the server's health, and activate `FAILED_LATELY` and `FAILED_JUST_NOW`."""
    BACK_OFF = auto()
    """Activate `BACKING_OFF` for as long as a replay would take, so that a persistent failure causes few retries."""
    GIVE_UP = auto()
    """Activate `GIVEN_UP` until the server restarts, unless the failure was only an empty snapshot."""
    IGNORE = auto()
    """Do nothing. The caller limits its attempts."""


@attrs.frozen(eq=False)
class Obstacle:
    """A condition that prevents taking a snapshot. `SnapshotKeeper.conditions` tests whether it currently applies."""

    why: str


BUSY = Obstacle("it was busy with another snapshot")
"""A snapshot is being taken, or the newest one already has the current state. This delays every timed snapshot."""
WRITING = Obstacle("another snapshot is being written")
ABORTING = Obstacle("the file of an aborted snapshot is being deleted")
FAILED_LATELY = Obstacle("a snapshot has failed in the last 30 s, or just now if the log is at its limit")
FAILED_JUST_NOW = Obstacle("a snapshot has just failed")
BACKING_OFF = Obstacle("a timed snapshot has failed lately")
GIVEN_UP = Obstacle("a timed snapshot has failed since the start")
CANNOT_FORK = Obstacle("this server can't fork")
"""
Without a fork, writing the snapshot would block the server.

This doesn't apply to a small state, or to a machine that writes its image in time slices.
"""
HAS_CHILDREN = Obstacle("another child process may need the memory")
STARTING_OR_STOPPING = Obstacle("this server is replaying its log, or has reached the last steps of its stop")
NEEDS_REGULAR = Obstacle("a migration needs a regular snapshot first")


@attrs.frozen(eq=False)
class Cause:
    """
    A trigger for taking a snapshot, with its rules. The defaults give a regular snapshot that starts immediately.

    :ivar awaits_check: whether a timed snapshot stays a temporary file until a later replica check has confirmed the
        state, and no older snapshot is being sent. Until then, a regular snapshot aborts it. Only such a snapshot gets
        a marker on disk, which identifies it as timed after a restart; see `timed`.
    :ivar obstacles: conditions that prevent the snapshot from starting, and also abort it while it awaits a check.
        Messages name the first one that applies.
    :ivar delays: conditions that only prevent the snapshot from starting.
    """

    kind: Kind = Kind.REGULAR
    awaits_check: bool = False
    on_failure: OnFailure = OnFailure.REPORT
    obstacles: tuple[Obstacle, ...] = ()
    delays: tuple[Obstacle, ...] = ()

    def __attrs_post_init__(self) -> None:
        assert self.kind is Kind.TIMED or not self.awaits_check, "only a timed snapshot can await a check"

    @property
    def obstacles_to_begin(self) -> tuple[Obstacle, ...]:
        """All obstacles that keep the snapshot from beginning, in the order in which they are tested."""
        return self.obstacles + ((BUSY,) if self.kind is Kind.TIMED else ()) + self.delays


LOG_SIZE = Cause(delays=(WRITING, ABORTING, FAILED_LATELY))
"""The cause for a snapshot when the log has grown enough, or no longer reaches back to an intact snapshot."""

DISK_FULL = Cause(on_failure=OnFailure.IGNORE)
"""
The cause for a snapshot when the disk has just filled up.

The new snapshot frees space if the state has shrunk since the previous one. It does so by replacing the oldest snapshot
and its log, so it frees nothing while the server has fewer than `snapshot_keep` snapshots, as after a purge.
"""

REQUEST = Cause()
"""The cause for a snapshot that an operator or a program requests, directly or for a backup or a purge."""

LOST_FILE = Cause()
"""The cause for a snapshot when log files were deleted externally, or the snapshot that a peer needs is damaged."""

REPLAY_TIME = Cause(
    Kind.TIMED,
    awaits_check=True,
    on_failure=OnFailure.BACK_OFF,
    obstacles=(CANNOT_FORK, NEEDS_REGULAR),
    delays=(STARTING_OR_STOPPING, BACKING_OFF, HAS_CHILDREN),
)
"""The cause for a timed snapshot when the replay after a crash would take longer than `max_replay_time`."""
