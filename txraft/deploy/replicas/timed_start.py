"""
Starts a server whose newest snapshot is a timed one.

A timed snapshot only shortens the replay, so it must never be worse than the log that it stands for. But it is often
the first snapshot of a new plugin, whose `snapshot` or `restore` may still be a stub. If the log reaches back far
enough, the server then starts from an older snapshot, or from entry 1.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.logger import Logger

from txraft.core.raft import Raft
from txraft.deploy.control_run import outline
from txraft.deploy.replicas.confirmation import checks_from
from txraft.deploy.replicas.digests import chunks_of
from txraft.deploy.replicas.timed_checks import is_timed_check
from txraft.deploy.rules.own_code import id_of
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import MachineError
from txraft.interfaces import IStateMachine
from txraft.node.local_server import LocalServer
from txraft.node.machine.state import Restoring, read_snapshot
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.seams import ISnapshotStore, Snapshot
from txraft.sessions.active_code import Activate

_log = Logger()


class TimedStart:
    """
    Restores the newest snapshot that is of use, and withdraws the newer ones.

    :ivar build: returns a new machine. Set it before the start. None: no snapshot is skipped.
    :ivar skipped_index: the last entry of the newest snapshot that was skipped; 0 if none was.
    """

    def __init__(self, server: LocalServer, state: TrackedState, store: ISnapshotStore, keeper: SnapshotKeeper) -> None:
        self.build: Callable[[], IStateMachine] | None = None
        self.skipped_index = 0
        self._server = server
        self._state = state
        self._store: Any = store
        self._keeper = keeper
        self._skipped: list[tuple[Snapshot, MachineError | None]] = []
        """The newest first, each with the error of `restore`, or with None if it is empty."""

    async def restore(self, raft: Raft, newest: Snapshot) -> None:
        """
        Make a snapshot the state, or leave the machine as it was built. The disk changes only once that has worked.

        :raises MachineError: `restore` has raised, and the log can't make up for that snapshot.
        """
        snapshot: Snapshot | None = newest
        while snapshot is not None and not await self._try(raft, snapshot):
            snapshot = await self._older(snapshot)
        if not self._skipped or not self._is_starting(raft):
            return
        if snapshot is None:
            raft.rewind(0)
        self.skipped_index = newest.meta.last_index
        first_index = raft.applied_index + 1
        for skipped, error in self._skipped:
            await self._withdraw(skipped, error, first_index)

    def _is_starting(self, raft: Raft) -> bool:
        """Return False if the server has stopped meanwhile, or has got a newer snapshot from the leader."""
        return self._server.live is not None and not raft.is_restored

    async def _try(self, raft: Raft, snapshot: Snapshot) -> bool:
        """Make this snapshot the state. Return False if it is to be skipped."""
        restoring = await read_snapshot(self._store, self._state, snapshot)
        index = snapshot.meta.last_index
        # Release 0.8 has kept these. An empty snapshot elsewhere in the log was asked for, and counts.
        if restoring.is_empty and is_timed_check(raft, index) and await self._can_skip(raft, snapshot):
            self._skipped.append((snapshot, None))
            return False
        if not self._is_starting(raft):
            return True
        untouched = _Untouched(self._state.machine)
        raft.rewind(index)
        try:
            self._keeper.become(restoring.finish)
        except MachineError as error:
            can_skip = await self._can_skip(raft, snapshot) and await self._has_own_code(raft, snapshot, restoring)
            if not self._is_starting(raft):
                return True
            if not (can_skip and self.build and self._state.run(untouched.bring_back, self.build, error.__cause__)):
                raise
            self._skipped.append((snapshot, error))
            return False
        return True

    async def _older(self, snapshot: Snapshot) -> Snapshot | None:
        """Return the newest intact snapshot before this one, or None."""
        for each in self._store.kept():
            if each.meta.last_index < snapshot.meta.last_index and await self._store.check(each):
                older: Snapshot = each
                return older
        return None

    async def _first_index(self, snapshot: Snapshot) -> int:
        """Return the first entry to replay if this snapshot is skipped."""
        older = await self._older(snapshot)
        return older.meta.last_index + 1 if older is not None else 1

    async def _can_skip(self, raft: Raft, snapshot: Snapshot) -> bool:
        return self.build is not None and await self._first_index(snapshot) >= raft.log.first_index

    async def _has_own_code(self, raft: Raft, snapshot: Snapshot, restoring: Restoring) -> bool:
        """
        Return False if other source has written this snapshot, or has applied an entry that would replace it.

        New code that can't read the old format must fail now, on one server. At the switch, it would fail on all.
        """
        entries = checks_from(raft, max(await self._first_index(snapshot), raft.log.first_index))
        named = [restoring.sessions.comparisons.code, *(each for at, each in entries if at <= snapshot.meta.last_index)]
        codes = (each for each in named if isinstance(each, Activate))
        return all(each.fingerprint == id_of(self._state.code, each).fingerprint for each in codes)

    async def _withdraw(self, snapshot: Snapshot, error: MachineError | None, first_index: int) -> None:
        index = snapshot.meta.last_index
        if error is None:
            await self._store.withdraw(snapshot)
            _log.info(
                "the timed snapshot at entry {index} is empty, so this server replays the log from entry {first}",
                index=index,
                first=first_index,
            )
            return
        self._keeper.cannot_restore = True
        _log.warn(
            "the state machine's `restore` has raised {why!r} for the snapshot at entry {index}. Nothing is "
            "lost: this server replays the log from entry {first}, and takes no timed snapshots until its restart. "
            "Correct `restore`, since a later start needs it. Then delete {path}, where the snapshot is now",
            why=error.__cause__,
            index=index,
            first=first_index,
            path=await self._store.withdraw(snapshot, f"before-replay-{index}"),
        )


class _Untouched:
    """
    Remembers a machine that has had no command yet, since a failing `restore` may leave it half changed.

    The node and the plugin's service hold that object, so it can't be replaced. It gets a new machine's attributes
    instead, except for those that the service has set up.
    """

    def __init__(self, machine: IStateMachine) -> None:
        self._machine = machine
        self._attributes = _attributes_of(machine)
        self._outlines = _outlines_of(machine)

    def bring_back(self, build: Callable[[], IStateMachine], raised: BaseException | None) -> bool:
        """
        Make the machine a newly built one again. Return False if its snapshot shows that this hasn't worked.

        :param raised: what `restore` has raised. After a stub, the machine usually keeps all its objects.
        """
        machine = self._machine
        try:
            new = build()
            built = _outlines_of(new)
            for name, value in self._attributes.items():
                if built.get(name) != self._outlines[name] or isinstance(value, str | bytes):
                    object.__setattr__(new, name, value)
            _set_attributes(machine, self._attributes)
            is_stub = isinstance(raised, NotImplementedError)
            if is_stub and _outlines_of(machine) == self._outlines and _bytes_of(machine) == _bytes_of(new):
                return True
            _set_attributes(machine, _attributes_of(new))
            if hasattr(new, "__dict__"):
                # An attribute may be a table of the new machine's methods.
                object.__setattr__(new, "__dict__", vars(machine))
            # With a time stamp, even the same machine's snapshots differ.
            before, own, after = map(_bytes_of, (new, machine, new))
            return _outlines_of(machine) == self._outlines and (own == before or before != after)
        except Exception:
            # `build` and `snapshot` may raise anything.
            return False


def _attributes_of(machine: object) -> dict[str, object]:
    """Return the attributes of an instance, including those in slots."""
    state: Any = object.__getstate__(machine)
    in_dict, in_slots = state if isinstance(state, tuple) else (state, None)
    return {**(in_dict or {}), **(in_slots or {})}


def _set_attributes(machine: object, attributes: dict[str, object]) -> None:
    for name in _attributes_of(machine).keys() - attributes.keys():
        object.__delattr__(machine, name)
    for name, value in attributes.items():
        object.__setattr__(machine, name, value)


def _outlines_of(machine: object) -> dict[str, str]:
    return {name: outline(value) for name, value in _attributes_of(machine).items()}


def _bytes_of(machine: IStateMachine) -> bytes:
    return b"".join(chunks_of(machine))
