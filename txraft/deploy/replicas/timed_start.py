"""
Starts a server whose newest snapshot is a timed one.

A timed snapshot only shortens the replay, so starting from it must never be worse than replaying the log. But it is
often the first snapshot of a new plugin, whose `snapshot` or `restore` may still be a stub. In that case the server
starts from an older snapshot, or from entry 1, provided that the log reaches back far enough.

A start restores into the real state machine, since a trial on a second one would double every startup time. A failure
may leave that machine, its globals and its files half-restored, so the server sets the snapshot aside and exits, and a
new process replays the log. It continues only after a stub that has changed nothing.
"""

from __future__ import annotations

import dis
import inspect
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from twisted.logger import Logger

from txraft.core.raft import Raft
from txraft.deploy.replay.control_run import setup_of
from txraft.deploy.replicas.confirmation import checks_from
from txraft.deploy.replicas.timed_checks import is_timed_check
from txraft.deploy.rules.own_code import id_of
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import FatalError, MachineError
from txraft.interfaces import IPreparedRestore
from txraft.node.local_server import LocalServer
from txraft.node.machine.state import Restoring, chunks_of, prepare, read_snapshot
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.seams import ISnapshotStore, Snapshot
from txraft.sessions.active_code import Activate

_log = Logger()


class RestartNeeded(FatalError):
    """A timed snapshot couldn't be restored, and has been set aside. A new process will replay the log instead."""


class TimedStart:
    """
    Restores the state at startup, and falls back to an older snapshot or the log if a plugin's `snapshot` or `restore`
    doesn't work yet. Skipped snapshots are withdrawn from the snapshot store.

    :ivar cannot_restore: whether a snapshot was skipped because this code's `restore` failed.
    :ivar skipped_index: the last entry of the newest snapshot that was skipped; 0 if none was.
    """

    def __init__(self, server: LocalServer, state: TrackedState, store: ISnapshotStore, keeper: SnapshotKeeper) -> None:
        self._may_skip = False
        self.skipped_index = 0
        self.cannot_restore = False
        self._server = server
        self._state = state
        self._store: Any = store
        self._keeper = keeper
        self._skipped: list[tuple[Snapshot, MachineError | None]] = []
        """The skipped snapshots, newest first. Each comes with the error from `restore`, or None if it was empty."""

    def allow_skipping(self, names: Iterable[str] = ()) -> None:
        """
        Let the server skip timed snapshots. Call this before it starts.

        :param names: the contents of the snapshot directory, which show whether this code has caused a `RestartNeeded`.
        """
        self._may_skip = True
        for name in names:
            if found := re.fullmatch(rf"before-replay-(\d+){re.escape(self._code_suffix)}", name):
                self.cannot_restore = True
                self.skipped_index = max(self.skipped_index, int(found[1]))

    @property
    def _code_suffix(self) -> str:
        return f"-{self._state.code.fingerprint if self._state.code else 'code'}"

    async def restore(self, raft: Raft, newest: Snapshot) -> None:
        """
        Restore the newest usable snapshot, or keep the initial state for a replay from entry 1. Skipped snapshots are
        withdrawn from the store only after that has succeeded.

        :raises MachineError: `restore` has raised, and the snapshot can't be skipped in favour of replaying the log.
        :raises RestartNeeded: `restore` has raised, and only a new process can replay the log.
        """
        snapshot: Snapshot | None = newest
        try:
            while snapshot is not None and not await self._try(raft, snapshot):
                snapshot = await self._older(snapshot)
        except MachineError as failed:
            if not isinstance(failed.__cause__, _Ignored):
                raise
            await self._start_anyway(raft, newest)
            return
        if not self._skipped or not self._is_starting(raft):
            return
        if snapshot is None:
            raft.rewind(0)
        self.skipped_index = newest.meta.last_index
        first_index = raft.applied_index + 1
        for skipped, error in self._skipped:
            await self._withdraw(skipped, error, first_index)

    async def _start_anyway(self, raft: Raft, newest: Snapshot) -> None:
        """
        Start from the snapshot `newest` although the plugin's `restore` ignores it, because the log doesn't reach back
        far enough to replay instead. This only logs a warning, since the machine may load its state from elsewhere.
        """
        # `restore` has already been called for this snapshot. Call it again only if an older snapshot was tried since.
        restore = await prepare(self._store, self._state, newest, has_state=lambda chunks: not self._skipped)
        if not self._is_starting(raft):
            return
        raft.rewind(newest.meta.last_index)
        self._keeper.become(restore)
        _log.warn(
            "the state machine's `restore` has read no chunk of the snapshot at entry {index}, and the log can't "
            "replace that snapshot. So the state may be missing all commands up to that entry. To get them back, stop "
            "this server before the next command, and correct `restore`; see "
            "docs/plugin-snapshots.md#if-snapshot-or-restore-is-a-stub",
            index=newest.meta.last_index,
        )

    def warn_of_stub(self) -> None:
        """
        Warn that data may be missing if the plugin's `restore` ignores its argument. Call this before starting from a
        regular snapshot, for which the server doesn't fall back to replaying the log as it does for a timed one.
        """
        machine = self._state.machine
        index = self._keeper.newest_index
        if index and not IPreparedRestore.providedBy(machine) and _never_uses_argument(machine.restore):
            _log.warn(
                "the state machine's `restore` doesn't use its argument. Unless the state is kept elsewhere, it lacks "
                "all commands up to entry {index}. To get them back, stop this server before the next command, and "
                "correct `restore`; see docs/plugin-snapshots.md#if-snapshot-or-restore-is-a-stub",
                index=index,
            )

    def _is_starting(self, raft: Raft) -> bool:
        """
        Return whether the state still needs to be restored: the server hasn't stopped, nor installed the leader's
        snapshot.
        """
        return self._server.live is not None and not raft.is_restored

    async def _try(self, raft: Raft, snapshot: Snapshot) -> bool:
        """Try to restore this snapshot. Return False if the server should fall back on an older one, or on the log."""
        restoring = await read_snapshot(self._store, self._state, snapshot)
        index = snapshot.meta.last_index
        # txraft 0.8 stored empty timed snapshots, so skip those. Any other empty snapshot was requested, and is valid.
        if restoring.is_empty and is_timed_check(raft, index) and await self._can_skip(raft, snapshot):
            self._skipped.append((snapshot, None))
            return False
        if not self._is_starting(raft):
            return True
        modules = self._state.code.modules if self._state.code else ()
        setup = setup_of(self._state.machine, modules)
        restoring.restore = partial(_restore_watched, self._state)
        raft.rewind(index)
        try:
            self._keeper.become(restoring.finish)
        except MachineError as error:
            cause = error.__cause__
            is_stub = cause.is_untouched if isinstance(cause, _Ignored) else isinstance(cause, NotImplementedError)
            can_continue = is_stub and setup == setup_of(self._state.machine, modules)
            can_skip = await self._can_skip(raft, snapshot) and (
                isinstance(cause, _Ignored) or await self._has_own_code(raft, snapshot, restoring)
            )
            if not self._is_starting(raft):
                return True
            if not can_skip:
                raise
            if not can_continue:
                raise await self._prepare_restart(snapshot, error) from cause
            self._skipped.append((snapshot, error))
            return False
        return True

    async def _prepare_restart(self, snapshot: Snapshot, error: MachineError) -> RestartNeeded:
        """Set `snapshot` aside, so that the next start doesn't fail on it. Return the error that ends this start."""
        first_index = await self._first_index(snapshot)
        for skipped, earlier_error in self._skipped:
            await self._withdraw(skipped, earlier_error, first_index)
        index = snapshot.meta.last_index
        path = await self._store.withdraw(snapshot, f"before-replay-{index}{self._code_suffix}")
        return RestartNeeded(
            f"the state machine's `restore` has {_fault_in(error)} the snapshot at entry {index}. Nothing is lost: "
            f"start this server again, and it replays the log from entry {first_index}. Correct `restore`, since a "
            f"later start needs it. This code takes no timed snapshots until you delete {path}, where the snapshot is"
        )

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
        return self._may_skip and await self._first_index(snapshot) >= raft.log.first_index

    async def _has_own_code(self, raft: Raft, snapshot: Snapshot, restoring: Restoring) -> bool:
        """
        Return whether this server's code was the active code at this snapshot, and for all entries that would be
        replayed instead. Only then may the snapshot be skipped after `restore` has raised.

        New code that can't read the old format must fail now, on one server, rather than on all servers once it is
        active.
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
        self.cannot_restore = True
        _log.warn(
            "the state machine's `restore` has {fault} the snapshot at entry {index}. Nothing is "
            "lost: this server replays the log from entry {first}, and takes no timed snapshots until its restart. "
            "Correct `restore`, since a later start needs it. Then delete {path}, where the snapshot is now",
            fault=_fault_in(error),
            index=index,
            first=first_index,
            path=await self._store.withdraw(snapshot, f"before-replay-{index}"),
        )


class _Ignored(Exception):
    """
    The plugin's `restore` is a stub: it didn't read the snapshot, so the machine doesn't have the snapshot's state.
    """

    def __init__(self, is_untouched: bool) -> None:
        self.is_untouched = is_untouched


def _fault_in(error: MachineError) -> str:
    return "read no chunk of" if isinstance(error.__cause__, _Ignored) else f"raised {error.__cause__!r} for"


def _never_uses_argument(method: Callable[..., object]) -> bool:
    """
    Return whether this method's bytecode never mentions its argument, which shows that a `restore` is a stub.

    Passing `restore` a `list` subclass that records reads wouldn't work: C code bypasses it (msgpack) or rejects it.
    """
    function = getattr(method, "__func__", method)
    if not inspect.isfunction(function):
        return False
    names = inspect.signature(method, follow_wrapped=False).parameters.keys()
    # Since Python 3.13, one instruction may refer to two variables.
    used = (each.argrepr.split(", ") for each in dis.get_instructions(function))
    return all(map(names.isdisjoint, used))


def _restore_watched(state: TrackedState, chunks: Sequence[bytes]) -> None:
    """Call the machine's `restore`, and raise `_Ignored` if that turns out to be a stub such as `pass`."""
    if not _never_uses_argument(state.machine.restore) or not any(chunks):
        state.machine.restore(chunks)
        return
    before = state.run(_bytes_of, state.machine)
    state.machine.restore(chunks)
    # Ignoring the chunks is legitimate for a machine that is stateless, or that keeps its state in its own file.
    if (after := state.run(_bytes_of, state.machine)) != b"".join(chunks):
        raise _Ignored(is_untouched=after == before)


def _bytes_of(machine: object) -> bytes | None:
    # `snapshot` may raise anything for an empty state.
    with suppress(Exception):
        return b"".join(map(bytes, chunks_of(machine)))
    return None
