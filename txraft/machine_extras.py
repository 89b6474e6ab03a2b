"""What txraft's own state machines tell a node, beyond the interfaces that users implement. It isn't public."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from txraft.core.levels import Level
from txraft.user_code.fingerprint import Code


class MachineExtras:
    """
    The base class of the key-value store and of typed replicas. Its defaults describe a user's plugin.

    :ivar code: the user's code that applies the next entry, if a migration can change that; else None.
    :ivar running_class: the user's class that applies the next entry; None if there is none.
    :ivar class_versions: the versions of that class and of its parts, by path. They become active with its code.
    :ivar switching: see `txraft.node.deployments.migrations.Switching`; None if there can be no migrations.
    :ivar newest_level: the highest level that changes what the machine does.
    :ivar txraft_additions: see `txraft.typed.versions.additions`.
    :ivar txraft_files: see `txraft.typed.model.stores.Files`; None if the whole state is in memory.
    """

    code: Code | None = None
    running_class: Any = None
    class_versions: Mapping[str, int] = {}
    switching: Any = None
    newest_level: int = Level.V0_3
    txraft_additions: Any = None
    txraft_files: Any = None

    @property
    def txraft_extras(self) -> MachineExtras:
        """This object. A user's wrapper that passes attributes on has the extras, too."""
        return self

    @property
    def txraft_level(self) -> int:
        """The level that the machine's own state shows the cluster to use; 0 if it shows none."""
        return 0

    @property
    def txraft_position(self) -> tuple[int, int | None] | None:
        """The entry that runs or ran last, and the call in its pack, from 0. None: unknown. Any thread may ask."""
        return None

    @property
    def has_counters(self) -> bool:
        """Whether the machine issues tokens or ids, which a restore must not repeat. See `floor_entry`."""
        return False

    def versions_entry(self, with_revision: bool) -> bytes:
        """
        Return the entry that activates `class_versions`. Only a machine that has some is asked.

        :param with_revision: also activate this release's revision of txraft's parts, which earlier releases lack.
        """
        raise NotImplementedError

    def floor_entry(self, cluster_id: str) -> bytes | None:
        """Return the entry that raises the counters of a restored or recovered cluster. None: there is no need."""
        return None

    def outcomes(self) -> tuple[int, int] | None:
        """
        Return two sums over all calls that this object has executed: of what they raised, and of their results.

        Only the difference of two readings has a meaning, modulo 2**64. It depends on nothing but the outcomes of the
        entries between them. None: the machine keeps no sums.
        """
        return None

    def exact_digest(self, progress: Callable[[int], None]) -> bytes:
        """Return a hash of what a command can see, but `digest` ignores, such as the order of a dict. Empty: none."""
        return b""

    def failing_timers(self, elapsed_ms: int) -> dict[str, str]:
        """Return a sentence for each timer's method that fails, by its name. It runs none of the user's code."""
        return {}

    def versions(self) -> dict[str, int]:
        """Return the active versions, like `class_versions`. Empty if there are none yet."""
        return {}


_OF_PLUGIN = MachineExtras()


def extras_of(machine: object) -> MachineExtras:
    """Return the extras of any state machine."""
    return getattr(machine, "txraft_extras", _OF_PLUGIN)


# -- a query that takes too long for the server's only thread


class Finisher(Protocol):
    """A state machine whose queries can be `Unfinished`."""

    def finish_query(self, request: bytes, limit_s: float) -> bytes:
        """Return the answer to a query that may take this long. A server calls this in a forked child."""

    def query_ended(self, request: bytes, answer: bytes | Exception, seconds: float) -> bytes:
        """Count what has become of an unfinished query. Return the answer, or the one that stands for this error."""


class Unfinished(bytes):
    """
    The answer of a query that was interrupted, for a caller that can't wait. Mostly it is an error.

    :ivar statement: the SQL that was running, for messages.
    """

    machine: Finisher
    statement: str
