"""What txraft's own state machines tell a node, beyond the interfaces that users implement. It isn't public."""

from __future__ import annotations

from collections.abc import Callable, Iterator, KeysView, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from txraft.core.levels import Level

if TYPE_CHECKING:
    # The node imports this module, and must load nothing of a higher layer.
    from txraft.user_code.fingerprint import Code

Front = Callable[[KeysView[str]], tuple[set[str], Sequence[str]]]
"""
Takes the names of clients that wait at one job queue or lock. Returns those whose turn it is, which may include others,
and the order of substitutes. While it is nobody's turn, the query of each client must have a constant answer.
"""


class MachineExtras:
    """
    The base class of the key-value store and of typed replicas. Its defaults describe a user's plugin.

    :ivar code: the user's code that applies the next entry, if a migration can change that; else None.
    :ivar running_class: the user's class that applies the next entry; None if there is none.
    :ivar class_versions: the versions of that class and of its parts, by path. They become active with its code.
    :ivar switching: None if there can be no migrations.
    :ivar newest_level: the highest level that changes what the machine does.
    :ivar txraft_additions: None if the machine has no versions with attributes.
    :ivar txraft_files: None if the whole state is in memory.
    """

    code: Code | None = None
    running_class: type | None = None
    class_versions: Mapping[str, int] = {}
    switching: Switching | None = None
    newest_level: int = Level.V0_3
    txraft_additions: NewAttributes | None = None
    txraft_files: StateFiles | None = None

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
    def txraft_sums(self) -> TableSums | None:
        """The running sums of the machine's SQL tables; None if each digest reads the whole state."""
        return None

    @property
    def has_counters(self) -> bool:
        """Whether the machine issues tokens or ids, which a restore must not repeat. See `floor_entry`."""
        return False

    @property
    def is_unobserved(self) -> bool:
        """Whether it is known that no client of this server waits for the machine to report changes."""
        return False

    def are_quick(self, commands: Sequence[bytes]) -> bool:
        """Return whether applying these commands soon is sure to take only a few ms. Cost: constant."""
        return False

    def answer_for(self, is_awaited: Callable[[int], bool]) -> None:
        """Learn how to ask whether a client of this server waits for the entry at an index. It is only for logging."""

    def place_of(self, request: bytes) -> tuple[Front, str] | None:
        """If a client watches this query to wait for its turn, return the front of its queue, and its name there."""
        return None

    def defer_table_check(self) -> None:
        """
        Accept a snapshot or a log whose SQL tables don't fit the class, since a script may follow that makes them fit.

        The caller must look at `table_refusal` before the class becomes active.
        """

    @property
    def table_refusal(self) -> str:
        """Why the class can't run with the SQL tables as they are now; empty if it can."""
        return ""

    @property
    def has_failed_script(self) -> bool:
        """Whether an entry that `changes_tables` has failed since the last restore."""
        return False

    def changes_tables(self, entry: bytes) -> bool:
        """Return whether an entry is a script that changes the SQL schema."""
        return False

    @property
    def table_differences(self) -> Sequence[str]:
        """A text for each SQL object that the class declares otherwise than the database has it."""
        return ()

    def versions_entry(self, level: int) -> bytes:
        """
        Return the entry that activates `class_versions`. Only a machine that has some is asked.

        :param level: what all members know. It limits the revision of txraft's parts that the entry activates.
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

    @property
    def last_none_index(self) -> int:
        """The last entry at which a call has returned None or a timer has fired. `outcomes` says little of those."""
        return 0

    def exact_digest(self, progress: Callable[[int], None]) -> bytes:
        """Return a hash of what a command can see, but `digest` ignores, such as the order of a dict. Empty: none."""
        return b""

    def may_propose_soon(self) -> bool:
        """Return whether the leader must ask an `IProposingMachine` for a command at each tick, even if it is idle."""
        return True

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


# -- what only a typed machine has


class ClassPlugin:
    """
    The base class of `txraft.typed.plugin.TypedPlugin`, by which a server knows one without importing `txraft.typed`.

    :ivar machine: the user's class.
    """

    machine: Any

    def class_codes(self) -> list[tuple[Any, Code]]:
        """Return the class, and each old class that it migrates from, with its code, if it has a source file."""
        raise NotImplementedError


class NewAttributes(Protocol):
    """What a node needs of `txraft.typed.versions.additions.Additions`, which explains these members."""

    fills_fields: bool
    lacked_fields: bool
    is_protected: bool
    collects_writes: bool
    keeps_writes: bool
    early_write: str

    def drop_writes(self) -> None: ...

    def protect(self, is_protected: bool) -> None: ...


class StateFiles(Protocol):
    """What a node needs of `txraft.typed.model.stores.Files`."""

    @property
    def used_bytes(self) -> float: ...

    def on_switch(self, before: Mapping[str, str], now: Mapping[str, str]) -> None: ...


class Scanned(NamedTuple):
    """What a scan has found out about one table's running sum, and how much processor time it took."""

    epoch: int
    base: bytes
    cost_s: float


class TableSums(Protocol):
    """
    What a node needs of `txraft.parts.database.sums.Sums`.

    :ivar corrected: the tables whose sums didn't fit their rows. Snapshots leave these sums out.
    """

    corrected: set[str]

    @property
    def unknown(self) -> list[str]:
        """The tables that the next digest must scan to learn their sums."""

    def reading(self, scans: bool, cpu_s: Callable[[], float]) -> AbstractContextManager[dict[str, Scanned]]:
        """In the block, let the machine's `digest` use the known sums, unless it `scans`. It fills the yielded dict."""

    def learn(self, scanned: Mapping[str, Scanned]) -> list[str]:
        """Take over what `reading` has found, even in a child. Return the tables whose sums were wrong."""


class Attempt(Protocol):
    """
    One server's run of a pending migration.

    :ivar digest: of the new state, once that is loaded; else empty.
    :ivar problem: why there is no new state; else empty.
    """

    digest: str
    problem: str

    def compute(self, alive: Callable[[], None]) -> bytes:
        """Migrate a copy of the state, and return the result for `load`. This is a job for a child."""

    def load(self, result: bytes) -> Iterator[None]:
        """Prepare the switch, in short steps."""

    def release(self) -> Iterator[None]:
        """After the migration's end, free the state that is no longer used, in short steps."""


class Switching(Protocol):
    """What a machine with migrations has as its attribute `switching`."""

    old_files: str
    """The modules with the old classes that this server has; empty if it has none."""

    @property
    def offer(self) -> str:
        """Names the code of the migration that this server can run now. Empty: there is none."""

    @property
    def title(self) -> str:
        """What messages call the migration that is pending or offered."""

    @property
    def is_old(self) -> bool:
        """Whether an old class runs the entries, or may yet: the log has still to say which version is active."""

    @property
    def may_begin(self) -> bool:
        """Whether the machine's formats allow a migration."""

    @property
    def pending_index(self) -> int:
        """The entry that has begun a migration which hasn't ended; else 0."""

    @property
    def switched_index(self) -> int:
        """The last entry that has switched the class; 0 if there is none."""

    @property
    def problem(self) -> str:
        """Why the offered migration was abandoned; empty if it may be tried."""

    def begin(self) -> bytes:
        """Return the command that begins the offered migration."""

    def end(self, index: int, digest: str = "", problem: str = "") -> bytes:
        """Return the command that ends a migration: with a switch, a problem or neither. Index 0 clears the problem."""

    def attempt(self) -> Attempt | None:
        """Return a new attempt at the pending migration; None if this server doesn't offer that one."""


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
