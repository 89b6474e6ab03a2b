"""Checks that all state machines apply the same commands, and that snapshots match the log that they replace."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import attrs
from zope.interface import alsoProvides, implementer

from txraft.core.snapshot import SnapshotMeta
from txraft.deploy.rules.own_code import wants_protection
from txraft.deploy.switch.result_check import ResultCheck
from txraft.interfaces import (
    IComparedMachine,
    IPreparedRestore,
    IProposingMachine,
    IRestoring,
    ISnapshotImage,
    IStateMachine,
    ITimedStateMachine,
    ITimeOfDayMachine,
    IVersionedMachine,
    SnapshotWay,
)
from txraft.machine_extras import MachineExtras, extras_of
from txraft.node.machine.state import snapshot_of
from txraft.node.settings import NodeSettings
from txraft.seams import Snapshot
from txraft.testing.checks.invariants import broken, require

if TYPE_CHECKING:
    from txraft.testing.world.server import Server

SLICE_S = NodeSettings(server_id="").snapshot_slice_ms / 1000

Position = tuple[int, int]
"""
The position of a state machine's step in the log, as (index, phase).

(7, 0) means that the machine has advanced to the time of entry 7. (7, 1) means that it has applied the command of entry
7.
"""

START: Position = (0, 0)


class Histories:
    """
    The steps of all state machines, as a tree of digests whose root is the empty digest.

    It is used to check runs in which a disk is rolled back to an older copy. Raft can't tolerate such a loss: servers
    may then commit different entries at the same index, and acknowledged writes may be lost, so neither counts as a
    violation. But no server may mix two histories, and a running server must not discard what it has applied. These
    checks use the digests of `Witness`, not the log's own checksums.

    :ivar is_forked: whether a disk has lost stored data. From then on, checks that assume a single history are
        disabled.
    :ivar has_checksums: false if a disk was rolled back to before checksums were enabled, so a divergence may go
        undetected.
    """

    def __init__(self) -> None:
        self.is_forked = False
        self.has_checksums = True
        self._parents: dict[bytes, bytes] = {}
        self._before: dict[bytes, bytes] = {}
        """The digest before each command, by its index, time and content."""

    def check_step(self, server_id: str, step: bytes, is_command: bool, before: bytes, after: bytes) -> None:
        """
        Record a step that changed a server's history digest from `before` to `after`.

        :raises InvariantBroken: another server has applied the same command after a different history.
        """
        self._parents[after] = before
        # Two leaders may write the same time at the same index, but they never append the same command there.
        is_other = is_command and self._before.setdefault(step, before) != before
        if is_other and self.is_forked and self.has_checksums:
            broken("two histories passed for one", server_id, step)

    def check_restore(self, server_id: str, before: bytes, after: bytes) -> None:
        """
        Check a restore that changes a server's history digest from `before` to `after`.

        :raises InvariantBroken: the snapshot is from a different history than the steps that it replaces.
        """
        is_kept = not self.is_forked or self.are_compatible(before, after)
        require(is_kept, "a snapshot of another history replaced committed entries", server_id)

    def are_compatible(self, digest: bytes, other: bytes) -> bool:
        """
        Return whether one of two histories is a prefix of the other. If `has_checksums` is false, always return True.
        """
        return not self.has_checksums or self._leads_to(digest, other) or self._leads_to(other, digest)

    def _leads_to(self, earlier: bytes, later: bytes) -> bool:
        while later and later != earlier:
            later = self._parents[later]
        return later == earlier


class Record:
    """
    Records the commands and states of all state machines in one cluster, so that they can be compared.

    :ivar digests: the digest of all commands and times up to each position. It must be the same on all servers.
    :ivar compares: whether servers that start from now on compare their states.
    :ivar skews: by server id, bytes that alter the server's digest, to simulate a diverged state. Installing another
        server's snapshot removes them. None means that no test does this, so any alarm is false.
    :ivar new_warnings: the warnings of `results` that the cluster hasn't issued yet.
    :param new_machine: returns a new machine.
    :param judging: a context manager that ends the run if an invariant is broken in its block.
    """

    def __init__(self, new_machine: Callable[[], Any], judging: Callable[[], AbstractContextManager[None]]) -> None:
        self.digests: dict[Position, bytes] = {}
        self.compares = False
        self.skews: dict[str, bytes] | None = None
        self.histories = Histories()
        self.new_warnings: list[str] = []
        self.results = ResultCheck(self.new_warnings.append)
        self._new_machine = new_machine
        self.judging = judging
        self._replaying: Any = None
        self._replayed = START
        self._replays: dict[Position, bytes] = {}
        self._metas: dict[tuple[str, int], SnapshotMeta] = {}
        self.received: dict[tuple[str, Snapshot], int] = {}
        """Number of bytes that a server received of a snapshot, over all its restarts."""
        self.rows: set[str] = set()
        """The rows of tests/pitfalls.md whose situation was reached."""
        self._steps: dict[Position, tuple[int, bytes | int]] = {}
        """The time of day of each step, with the command or the elapsed time."""
        self._states: dict[Position, bytes] = {}
        self.tables: dict[int, bytes] = {}
        """Digests of the session table, by log index. See `require_table`."""

    @property
    def applied_index(self) -> int:
        """The highest index that any state machine has applied, or 0."""
        return max(self._steps, default=START)[0]

    def check_step(self, position: Position, time_ms: int, what: bytes | int, digest: bytes) -> bool:
        """Record a step. Return False if another server took different steps up to this position."""
        self._steps.setdefault(position, (time_ms, what))
        return self.digests.setdefault(position, digest) == digest

    def check_state(self, position: Position, chunks: Sequence[bytes]) -> bool:
        """Record a state. Return False if another server had a different state at this position."""
        digest = digest_of(chunks)
        return self._states.setdefault(position, digest) == digest

    def received_bytes(self, server_ids: Sequence[str]) -> int:
        """Return how many bytes of snapshots these servers have received. Repeated bytes count once."""
        return sum(count for (server_id, _), count in self.received.items() if server_id in server_ids)

    def require(self, holds: bool, what: str, *facts: object) -> None:
        """
        End the run if a check fails. These checks assume one history, so they are off after a rollback.

        :raises InvariantBroken: `holds` is false. The run ends even if a server catches this.
        """
        if not holds and not self.histories.is_forked:
            with self.judging():
                broken(what, *facts)

    def require_table(self, index: int, chunks: Iterable[bytes], server_id: str) -> None:
        """Record the session table at `index`, and raise `InvariantBroken` if a different table was seen there."""
        digest = hashlib.blake2b(b"".join(chunks), digest_size=16).digest()
        is_same = self.tables.setdefault(index, digest) == digest
        self.require(is_same, "two session tables differ at the same index", server_id, index)

    def check_snapshot(self, meta: SnapshotMeta) -> bool:
        """
        Record a snapshot's metadata. Return False if another server has different metadata at this index.

        The state machine's name is ignored, because some servers omit it.
        """
        meta = replace(meta, machine="")
        return self._metas.setdefault((meta.cluster_id, meta.last_index), meta) == meta

    def is_image(self, last_index: int, chunks: Sequence[bytes]) -> bool:
        """Return whether a snapshot is what a `Witness` writes after applying all commands up to `last_index`."""
        position, digest, *state = chunks
        expected = max((at for at in self._steps if at[0] <= last_index), default=START)
        is_same = decoded(position) == expected and self.digests.get(expected, b"") == digest
        return is_same and self.is_replayed(expected, state)

    def is_replayed(self, position: Position, chunks: Sequence[bytes]) -> bool:
        """Return whether a new machine has this state after all steps up to `position`."""
        if position not in self._replays:
            self._replays[position] = self._replay(position)
        return self._replays[position] == digest_of(chunks)

    def _replay(self, position: Position) -> bytes:
        """Replay the steps up to `position`, continuing the previous replay if possible. Return the state's digest."""
        if self._replaying is None or self._replayed > position:
            self._replaying, self._replayed = self._new_machine(), START
        is_timed = ITimedStateMachine.providedBy(self._replaying)
        for at in sorted(at for at in self._steps if self._replayed < at <= position):
            time_ms, what = self._steps[at]
            if isinstance(what, bytes):
                self._replaying.apply(at[0], [what], time_ms)
            elif is_timed:
                self._replaying.advance(at[0], time_ms, what)
        self._replayed = position
        return digest_of(self._replaying.snapshot())


def decoded(position: bytes) -> Position:
    """Parse a `Position` that was written into a snapshot as two numbers."""
    index, part = map(int, position.split())
    return index, part


def digest_of(chunks: Sequence[bytes]) -> bytes:
    """Return a digest of a snapshot. It also depends on how the bytes are divided into chunks."""
    return hashlib.blake2b(b"".join(b"%d %b" % (len(chunk), chunk) for chunk in chunks), digest_size=16).digest()


@implementer(IStateMachine, ISnapshotImage, ITimedStateMachine)
class Witness:
    """
    A proxy between the node and the state machine that checks all commands, times and states.

    Its snapshots also contain its position and digest, so that it continues from there after a restore. It provides
    `IPreparedRestore` if the machine does.

    :ivar snapshot_way: see `ISnapshotImage`.
    :ivar position: the position of the last step.
    :ivar history: a digest of all steps so far.
    """

    digest_method = "simulated"
    # These checks support only one version of the code, and the simulated disk holds no machine files.
    code = txraft_files = None

    def __init__(self, server: Server, record: Record, snapshot_way: SnapshotWay) -> None:
        self.snapshot_way = snapshot_way
        self._server = server
        self.position = START
        self._machine = server.machine
        self._is_timed = ITimedStateMachine.providedBy(server.machine)
        self._server_id = server.server_id
        self._record = record
        self.history = b""
        is_ours = isinstance(self._machine, MachineExtras) or type(self._machine).__module__.startswith("txraft.")
        self._is_relayed = not is_ours and wants_protection(None, self._machine) is not False
        if IPreparedRestore.providedBy(server.machine):
            alsoProvides(self, IPreparedRestore)

    def __conform__(self, interface: Any) -> object:
        """Pass read-only interfaces, such as `IVersionedMachine`, through to the wrapped machine."""
        if interface is IComparedMachine:
            return self if self._record.compares else None
        is_passed_on = interface in (IProposingMachine, ITimeOfDayMachine, IVersionedMachine)
        return interface(self._machine, None) if is_passed_on else None

    @property
    def txraft_extras(self) -> Witness:
        """See `MachineExtras`."""
        return self

    def __getattr__(self, name: str) -> Any:
        if name not in vars(MachineExtras):
            raise AttributeError(name)
        return getattr(extras_of(self._machine), name)

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[object]:
        for index, command in enumerate(commands, first_index):
            self._record_step((index, 1), time_ms, command)
        self._server.be_busy(self._server.apply_seconds)
        with self._record.judging():
            results: Sequence[object] = self._machine.apply(first_index, commands, time_ms)
        # The node reports an `apply` that returns anything else.
        if self._is_relayed and isinstance(results, list | tuple):
            self._record.results.commands(results)
        return results

    def _record_step(self, position: Position, time_ms: int, what: bytes | int) -> None:
        text = what if isinstance(what, bytes) else b"%d" % what
        step = b"%d %d %d %d " % (*position, time_ms, len(text)) + text
        before, self.history = self.history, hashlib.blake2b(self.history + step, digest_size=16).digest()
        with self._record.judging():
            self._record.histories.check_step(self._server_id, step, isinstance(what, bytes), before, self.history)
        is_same = self._record.check_step(position, time_ms, what, self.history)
        self._record.require(position > self.position, "applied twice", self._server_id, position, self.position)
        self._record.require(is_same, "State Machine Safety", self._server_id, position, what)
        self.position = position

    @property
    def next_timer_ms(self) -> int | None:
        return self._machine.next_timer_ms if self._is_timed else None

    def advance(self, index: int, time_ms: int, elapsed_ms: int) -> None:
        self._record_step((index, 0), time_ms, elapsed_ms)
        if self._is_timed:
            with self._record.judging():
                self._machine.advance(index, time_ms, elapsed_ms)

    def query(self, request: bytes) -> object:
        with self._record.judging():
            answer = self._machine.query(request)
        return self._record.results.query(answer) if self._is_relayed else answer

    def digest(self, progress: Callable[[int], None]) -> dict[str, bytes]:
        """See `IComparedMachine`. A machine without that interface is compared by its snapshot."""
        if self.snapshot_way is SnapshotWay.FORK:
            progress(1 << 30)
        own: Any = IComparedMachine(self._machine, None)
        parts = {**own.digest(progress)} if own is not None else {"snapshot": digest_of(snapshot_of(self._machine))}
        return parts | {"skew": (self._record.skews or {}).get(self._server_id, b"")}

    def snapshot(self) -> Sequence[bytes]:
        is_small = self.snapshot_way is SnapshotWay.INLINE
        self._record.require(is_small, "a machine made its whole snapshot in one step", self._server_id)
        return self._state()

    def _state(self) -> list[bytes]:
        with self._record.judging():
            chunks = snapshot_of(self._machine)
            self._check_state(chunks)
        return [b"%d %d" % self.position, self.history, *chunks]

    def image(self) -> Iterator[bytes]:
        """Take the snapshot now, so that later changes don't show. Each chunk takes simulated time when it is read."""
        chunks, slices = self._state(), Slices(self._server, self._record)

        def in_time() -> Iterator[bytes]:
            for chunk in chunks:
                slices.spend()
                yield chunk

        return in_time()

    def restore(self, chunks: Sequence[bytes]) -> None:
        position, digest, *state = chunks
        self.restored(position, digest, lambda: self._machine.restore(state))

    def restoring(self) -> _Restoring:
        """See `IPreparedRestore`. Only for machines that provide it."""
        return _Restoring(self, self._machine.restoring(), Slices(self._server, self._record))

    def restored(self, encoded: bytes, digest: bytes, restore: Callable[[], None]) -> None:
        """Check a snapshot, and call `restore` to load it into the machine."""
        position = decoded(encoded)
        with self._record.judging():
            node = self._server.node
            is_rebuilt = node is not None and (
                node.replicas.quarantine.rebuild_index > 0 or node.replicas.is_unconfirmed
            )
            if node is not None and self._record.skews:
                received = [each.meta.last_index for at, each in self._record.received if at == self._server_id]
                if node.snapshots.status().index in received:
                    self._record.skews.pop(self._server_id, None)
            is_newer = position >= self.position or is_rebuilt
            require(is_newer, "restored from an older snapshot", self._server_id, position, self.position)
            self._record.histories.check_restore(self._server_id, self.history, digest)
            self.position, self.history = position, digest
            is_same = self._record.digests.get(position, b"") == digest
            self._record.require(is_same, "State Machine Safety: a snapshot", self._server_id, position)
            restore()
            self._check_state(snapshot_of(self._machine))

    def _check_state(self, chunks: Sequence[bytes]) -> None:
        is_same = self._record.check_state(self.position, chunks)
        what = "a snapshot and the log after it differ from the whole log"
        self._record.require(is_same, what, self._server_id, self.position)

    def check(self) -> None:
        """Check that the machine has the same state as a new one that applied the whole log."""
        with self._record.judging():
            chunks = snapshot_of(self._machine)
            is_replayed = self._record.is_replayed(self.position, chunks)
            require(is_replayed, "the state differs from a replay of the log", self._server_id, self.position)


class Slices:
    """Checks that snapshot work doesn't block a server for longer than one slice plus one chunk. Pitfalls S12."""

    def __init__(self, server: Server, record: Record) -> None:
        assert server.clock is not None, server.server_id
        self._server = server
        self._clock = server.clock
        self._record = record
        self._turn: float | None = None
        self._busy_s = 0.0

    def spend(self) -> None:
        """Spend the simulated time for one snapshot chunk, and check that this reactor turn's slice isn't exceeded."""
        server, turn = self._server, self._clock.turn
        if turn != self._turn:
            if self._turn is not None and server.chunk_seconds:
                self._record.rows.add("S12")
            self._turn, self._busy_s = turn, 0.0
        is_bounded = self._busy_s <= SLICE_S + 1e-6
        self._record.require(is_bounded, "a snapshot blocked a server for too long", server.server_id, self._busy_s)
        server.be_busy(server.chunk_seconds)
        self._busy_s += server.chunk_seconds * self._clock.rate


@implementer(IRestoring)
@attrs.define
class _Restoring:
    """The `IRestoring` of a `Witness`. It keeps the first two chunks, and passes the rest to the wrapped machine."""

    _witness: Witness
    _restoring: Any
    _slices: Slices
    _head: list[bytes] = attrs.field(factory=list)

    def add(self, chunk: bytes) -> None:
        self._slices.spend()
        if len(self._head) < 2:
            self._head.append(chunk)
        else:
            self._restoring.add(chunk)

    def finish(self) -> None:
        position, digest = self._head
        self._witness.restored(position, digest, self._restoring.finish)
