"""
Feature levels: which entries, fields and formats a release of txraft understands.

A cluster is upgraded server by server. So whatever a release adds to the log, to snapshots or to messages begins only
when all members have its level. Each server states its level in the handshake. `txraft.node.upgrades` has the
rule. Code that depends on a level names the `Feature` that it needs, and not a release.
"""

from __future__ import annotations

from enum import IntEnum


class Level(IntEnum):
    """The releases that changed what servers exchange. The numbers are those of `Hello.level` in `raft.proto`."""

    V0_1 = 1
    V0_2 = 2
    V0_3 = 3
    V0_4 = 4
    V0_5 = 5
    V0_6 = 6
    V0_7 = 7
    V0_8 = 8
    V0_11 = 9
    V0_14 = 10

    @property
    def release(self) -> str:
        """The first release with this level, such as "0.3"."""
        return self.name[1:].replace("_", ".")


CURRENT = max(Level)
"""The level of this release."""


class Feature:
    """
    The level that introduced each capability. A level supports a feature if `level >= Feature.NAME`.

    The kinds of notices between servers have their levels in `txraft.node.report_kinds`.
    """

    ELAPSED_TIME = Level.V0_2
    """Entries carry the cluster's elapsed time, which never runs backwards."""
    USERS = Level.V0_2

    LOG_CHECKSUMS = Level.V0_3
    """Servers compare a running checksum of their logs. From this level on, the handshake keeps older releases out."""
    REPLICA_CHECKS = Level.V0_3
    CHECKED_SESSIONS = Level.V0_3
    """A session notices two different commands with the same sequence number."""
    SCRIPT_PERMISSION = Level.V0_3
    """A user has the field `may_run_scripts`."""
    EXACT_TYPED_STATE = Level.V0_3
    """A typed machine stores its state in the exact encoding, which parts and migrations need."""

    ACTIVE_CODE = Level.V0_4
    """`Activate` entries record the fingerprint of the user's code."""
    CALL_PACKS = Level.V0_4
    IDEMPOTENCY_KEYS = Level.V0_4
    TOKEN_FLOOR = Level.V0_4
    SNAPSHOT_FORMAT_4 = Level.V0_4

    VERSIONS_WITH_CODE = Level.V0_5
    """`Activate` entries record the versions of a typed class."""
    RECORDED_LIBRARIES = Level.V0_5
    VALUE_HASHES = Level.V0_5
    """A command with an idempotency key also has a hash of its decoded arguments."""

    RECORDED_FILES = Level.V0_6
    """`Activate` entries record the hashes of dependencies, and the builds of Python and the libraries."""
    COLLECTED_WRITES = Level.V0_6
    """During a rollout, new code buffers its writes to attributes that the old class doesn't have."""
    EXTRA_LOG_RECORDS = Level.V0_6
    """A command's `logging` calls below the enabled level are evaluated."""
    UNFIT_DEFAULTS = Level.V0_6
    """A command may carry a default that doesn't fit its parameter's type."""
    SQL_SCRIPTS = Level.V0_6
    PARTS_REVISION_4 = Level.V0_6

    PROTECTED_PLUGINS = Level.V0_7
    """Plugins without digests have active code, and a `NoActiveCode` entry records that a plugin has none."""
    SALTED_FILES = Level.V0_7
    """The hashes of dependencies are salted and cover more files. `Activate` entries state their level."""
    GUARDED_LOG_RECORDS = Level.V0_7
    """An error in one of the `EXTRA_LOG_RECORDS` can't fail a command."""
    SQL_FOREIGN_KEY_PRAGMAS = Level.V0_7

    READ_LEASE = Level.V0_8
    RECORDED_KEYS = Level.V0_8
    """`Activate` entries record the hashes of a plugin's configuration keys."""
    TIMED_CHECKS = Level.V0_8
    """Plugins without digests are compared by hashes of their snapshots."""

    PARTS_REVISION_9 = Level.V0_11

    RANDOM_SECRET = Level.V0_14
    """A typed machine's `random` is seeded with a secret, which an upgrade entry carries."""
    TIME_ENTRIES = Level.V0_14
    """An empty CHECK entry only advances a typed machine's clocks. See `txraft.node.machine.present`."""
    PARTS_REVISION_12 = Level.V0_14


def stated_level(number: int, knows_users: bool) -> Level:
    """Return a peer's feature level from its handshake, at most our own. Releases before 0.3 state no number."""
    if number:
        return Level(min(number, CURRENT))
    return Level.V0_2 if knows_users else Level.V0_1
