"""
Confirms this server's state with the code that it has kept. `txraft.node.deployments.kept_code` has the child's job.

A child process begins at the newest snapshot, and applies the entries for which one code was active. It writes a
snapshot, which counts as confirmed, and the server restores that. If the log has entries of several codes, one child
runs after the other.

The kept code may crash or hang at an entry, such as the one that has stopped all servers. The next child then ends
before that entry, so all earlier results are confirmed. The rest needs an `Excuse`, because a child's timeout or lack
of memory doesn't prove that no server has applied the entry.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import UNSET
from twisted.internet.defer import CancelledError, Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.core.log import EntryKind
from txraft.core.raft import Raft
from txraft.node.deployments import kept_code
from txraft.node.deployments.kept_code import FailedAtEntry, IKeptCode
from txraft.node.deployments.rules import Replay
from txraft.node.local_server import LocalServer
from txraft.node.replicas.confirmation import last_own_digest, unapplied
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.node.state import State, Unconfirmed
from txraft.seams import ISnapshotStore
from txraft.sessions.comparisons import Activate

_log = Logger()


class Replays:
    """
    Runs one server's child processes for replays, and manages the copies of the source that they need.

    :ivar kept: the copies; None if this server has none.
    :ivar problem: why the last child has failed; empty if it hasn't.
    :ivar fatal_index: the entry at which the last child has crashed or hung, if all earlier ones are confirmed; else 0.
    :ivar on_other_libraries: called when a child has replayed entries with other libraries than they had.
    """

    def __init__(self, server: LocalServer, state: State, store: ISnapshotStore, snapshots: SnapshotKeeper) -> None:
        self.kept: IKeptCode | None = None
        self.problem = ""
        self.fatal_index = 0
        self.on_other_libraries: Callable[[], None] = lambda: None
        self._server, self._state, self._store, self._snapshots = server, state, store, snapshots
        self._child: Deferred[Any] | None = None
        self._lacks_libraries = False
        self._stop_index = 0
        """A child that begins before this entry also ends before it."""
        self._probe: Deferred[Any] | None = None
        self._probed: tuple[str, str | None] = "", None
        """The fingerprint of the last probe, and why it has failed. None while it runs."""
        self._pruned: object = None

    @property
    def progress(self) -> Replay:
        """See `Replay`. A replay counts as running until its snapshot has become the state."""
        state = self._state
        if self._child is not None or state.is_confirmed_by(self._snapshots.newest_index):
            return Replay.RUNNING
        if state.unconfirmed is not Unconfirmed.SOURCE or self.kept is None:
            return Replay.NO
        return Replay.LACKS_LIBRARIES if self._lacks_libraries else Replay.NO if self.problem else Replay.POSSIBLE

    @property
    def why_no_copy(self) -> str | None:
        """Why a child can't import the active code. Empty if it can, and None until that is known."""
        active = self._state.sessions.comparisons.code
        return self._probed[1] if active is not None and active.fingerprint == self._probed[0] else None

    def lacks_libraries_of(self, code: Activate) -> bool:
        """Return whether this host is known to have another version of a library than that code had."""
        own = self._state.libraries
        return code.libraries is not UNSET and any(own.get(name, each) != each for name, each in code.libraries.items())

    def tick(self, raft: Raft, is_current: bool) -> None:
        """
        Test the copy of the active code, and delete unneeded copies. Call this after each tick.

        :param is_current: whether this server has caught up. During a replay, the state names an earlier active code.
        """
        state, active = self._state, self._state.sessions.comparisons.code
        if active is None or not is_current:
            return
        if state.has_inactive_code and active.fingerprint != self._probed[0]:
            self._begin_probe(active)
        if not state.unconfirmed and self.kept is not None:
            self._prune(raft, self.kept, active)

    def forget(self) -> None:
        """Cancel the child once the state is confirmed. Its snapshot would keep this server from taking its own."""
        if self._child is not None:
            self._child.cancel()
        self.problem, self._lacks_libraries, self._stop_index = "", False, 0

    def stop(self) -> None:
        """End the children."""
        for child in (self._child, self._probe):
            if child is not None:
                child.cancel()

    def _begin_probe(self, code: Activate) -> None:
        fingerprint = code.fingerprint

        def ended(failure: Failure | None) -> None:
            self._probe, self._probed = None, (fingerprint, failure.getErrorMessage() if failure else "")

        if self._probe is not None:
            self._probe.cancel()
        if self.kept is None or not self.kept.has(code):
            self._probed = fingerprint, _no_copy(fingerprint)
            return
        self._probed = fingerprint, None
        self._probe = self.kept.probe(code)
        self._probe.addBoth(ended)

    def _prune(self, raft: Raft, kept: IKeptCode, active: Activate) -> None:
        """
        Delete the copies that no replay from the two newest snapshots needs. The older one is the fallback for damage.
        """
        first_index = min((each.meta.last_index for each in self._store.kept()[:2]), default=0) + 1
        if first_index <= self._state.origin or self._pruned == (first_index, active):
            return
        self._pruned = first_index, active
        later = [entry for _, entry in unapplied(raft) if isinstance(entry, Activate)]
        kept.keep_only([*self._codes_from(first_index), *later])

    def _codes_from(self, index: int) -> list[Activate]:
        """Return the code that was active at an entry after the state's origin, and each later one."""
        codes = self._state.activations
        return codes[max((at for at, each in enumerate(codes) if each.first_index <= index), default=0) :]

    def begin(self, raft: Raft) -> None:
        """Start a child for the first entries that no snapshot has. Do nothing while a snapshot is being taken."""
        if self._snapshots.taker.status().way:
            return
        state, snapshot = self._state, next(iter(self._store.kept()), None)
        first_index, ignores_libraries = self._snapshots.newest_index + 1, self._lacks_libraries
        self._lacks_libraries, self.fatal_index = False, 0
        if first_index <= max(raft.log.base_index, state.origin):
            self.problem = "this server has lost its newest snapshot"
            return
        code, *later = self._codes_from(self._first_change(raft, first_index))
        if self.kept is None or not self.kept.has(code):
            self.problem = _no_copy(code.fingerprint)
            return
        ends = [each.first_index - 1 for each in later if each.fingerprint != code.fingerprint]
        last_index = min(ends, default=raft.applied_index)
        if first_index < self._stop_index:
            last_index = min(last_index, self._stop_index - 1)
        expected = last_own_digest(raft, first_index, last_index)
        meta = self._snapshots.describe(last_index)
        order = kept_code.Replay(code, snapshot, meta, expected, ignores_libraries)
        _log.info(
            "no running server has a confirmed state, so the kept code {code} replays the entries {first} to {last}",
            code=code.fingerprint,
            first=first_index,
            last=last_index,
        )
        self._child = self.kept.replay(order, raft.log.runs(first_index, last_index + 1), self._store)
        self._child.addBoth(self._ended, code, order)

    def _first_change(self, raft: Raft, first_index: int) -> int:
        """
        Return the first entry that may have changed the state. A code that has applied no such entry needs no copy.
        """
        state = self._state
        if self._codes_from(first_index)[0].fingerprint == state.fingerprint:
            # This code's timers have left no mark.
            return first_index
        unconfirmed_index = max(first_index, state.unconfirmed_index)
        runs = raft.log.runs(first_index, unconfirmed_index)
        calls = (run.first_index for run in runs if run.kind in (EntryKind.COMMAND, EntryKind.SESSION))
        return next(calls, unconfirmed_index)

    def _ended(self, outcome: object, code: Activate, order: kept_code.Replay) -> None:
        self._child, self.problem = None, ""
        if not isinstance(outcome, Failure):
            if order.ignores_libraries:
                self.on_other_libraries()
        elif not outcome.check(CancelledError):
            self.problem = outcome.getErrorMessage()
            own = self._state.libraries.items()
            self._lacks_libraries = not order.ignores_libraries and not (code.libraries or {}).items() <= own
            _log.warn("the kept code {code} can't replay the log: {why}", code=code.fingerprint, why=self.problem)
            if isinstance(outcome.value, FailedAtEntry):
                self._note_failing_entry(outcome.value.index, order)

    def _note_failing_entry(self, index: int, order: kept_code.Replay) -> None:
        if order.expected is not None and index <= order.expected.index:
            # This server has applied the entry before. So the child differs, and its earlier results may differ, too.
            return
        if self._state.unconfirmed_index < index:
            self.problem, self._stop_index = "", index
        else:
            self.fatal_index = index


def _no_copy(fingerprint: str) -> str:
    return f"this server has no copy of the code {fingerprint}"
