"""
Why a server takes a snapshot, and when it mustn't: a table with a row for each `Cause`.

A caller decides that its snapshot is due, and names its cause to `SnapshotKeeper.take` or `begin`. The row decides the
rest. This file has the rows of plain Raft. `txraft.deploy.rules.snapshots` has those for standbys, stops and checks.

Whatever the cause, a server takes a snapshot only after it has restored its state, and until it closes its files.
"""

from __future__ import annotations

from enum import Enum, auto

import attrs


class Kind(Enum):
    """What a snapshot is for, and so how long it stays."""

    REGULAR = auto()
    """It replaces the log, and stays as long as `snapshot_keep` says. If its child dies, the server writes it."""
    TIMED = auto()
    """It only shortens a replay, and the next snapshot replaces it. An empty one is dropped, as from a stub."""


class OnFailure(Enum):
    """What a failed attempt does. An obstacle that it sets holds back all rows that list it."""

    REPORT = auto()
    """Log an error, and show it in the server's health. Sets `FAILED_LATELY` and `FAILED_JUST_NOW`."""
    BACK_OFF = auto()
    """Set `BACKING_OFF` for as long as a replay would take, so that a lasting failure costs few attempts."""
    GIVE_UP = auto()
    """Set `GIVEN_UP` until the restart, unless the snapshot was only empty."""
    IGNORE = auto()
    """Do nothing. The caller limits its attempts."""


@attrs.frozen(eq=False)
class Obstacle:
    """A reason to take no snapshot now. `SnapshotKeeper.conditions` finds out whether it applies."""

    why: str


BUSY = Obstacle("it was busy with another snapshot")
"""A snapshot is being taken, or the newest one has the present state. This delays each timed snapshot."""
WRITING = Obstacle("a snapshot is being written that gives way to no other")
ABORTING = Obstacle("the file of an aborted snapshot is being deleted")
FAILED_LATELY = Obstacle("a snapshot has failed in the last 30 s, or just now if the log is at its limit")
FAILED_JUST_NOW = Obstacle("a snapshot has just failed")
BACKING_OFF = Obstacle("a timed snapshot has failed lately")
GIVEN_UP = Obstacle("a timed snapshot has failed since the start")
CANNOT_FORK = Obstacle("this server can't fork")
"""Writing would block the server. A small state is exempt, and so is a machine that writes its image in slices."""
HAS_CHILDREN = Obstacle("another child process may need the memory")
STARTING_OR_STOPPING = Obstacle("this server is replaying its log, or has reached the last steps of its stop")
OWES_REGULAR = Obstacle("a migration needs a regular snapshot first")


@attrs.frozen(eq=False)
class Cause:
    """
    One reason to take a snapshot, with its rules. The defaults give a regular snapshot that is taken at once.

    :ivar awaits_check: whether a timed snapshot stays a temporary file until a later check has agreed on the state, and
        no older snapshot is being sent. Meanwhile, it gives way to a regular snapshot. Only such a snapshot gets a
        marker on disk, by which the next start knows its kind; see `timed`.
    :ivar obstacles: each forbids the snapshot, and aborts one that awaits a check. Messages name the first.
    :ivar delays: obstacles that only keep the snapshot from beginning.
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
"""The log has grown enough, or no longer reaches back to an intact snapshot."""

DISK_FULL = Cause(on_failure=OnFailure.IGNORE)
"""The log has just filled the disk. If the state has shrunk since the last snapshot, a new one frees space."""

REQUEST = Cause()
"""An operator or a program asks for a snapshot, a backup or a purge."""

LOST_FILE = Cause()
"""Somebody has deleted files of the log, or a peer needs a snapshot that is damaged."""

REPLAY_TIME = Cause(
    Kind.TIMED,
    awaits_check=True,
    on_failure=OnFailure.BACK_OFF,
    obstacles=(CANNOT_FORK, OWES_REGULAR),
    delays=(STARTING_OR_STOPPING, BACKING_OFF, HAS_CHILDREN),
)
"""The replay after a crash would take longer than `max_replay_time`."""
