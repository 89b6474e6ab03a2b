"""
Confirms this server's state with the code that it has kept. `txraft.deploy.replay_job` has the child's job.

A child process begins at the newest snapshot, and applies the entries for which one code was active. It writes a
snapshot, which counts as confirmed, and the server restores that. If the log has entries of several codes, one child
runs after the other.

The kept code may crash or hang at an entry, such as the one that has stopped all servers. The next child then ends
before that entry, so all earlier results are confirmed. The rest needs an `OverrideReason`, because a child's timeout
or lack of memory doesn't prove that no server has applied the entry.

A child compares its replay with the last digest and the notes of outcomes. If it fails, and no voter can do better, the
next child may get a `Tolerance`.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txraft.core.log import EntryKind
from txraft.core.raft import Raft
from txraft.deploy import replay_job, texts
from txraft.deploy.checksums import Mismatch
from txraft.deploy.replay_job import FailedAtEntry, ISourceArchive, OtherExceptions, OtherResults
from txraft.deploy.replicas.confirmation import last_digest, unapplied
from txraft.deploy.rules import Replay, Unconfirmed
from txraft.deploy.tracked_state import TrackedState
from txraft.deploy.verifier import ReplayVerifier
from txraft.node.local_server import LocalServer
from txraft.node.snapshots.keeper import SnapshotKeeper
from txraft.seams import ISnapshotStore
from txraft.sessions.comparisons import Activate, differing_names

_log = Logger("txraft.node.deployments.replays")


class Tolerance(Enum):
    """What a child may overlook, since a stricter one has failed. Health then warns, with this cause."""

    NONE = ""
    RESULTS = texts.OTHER_REPLAY
    LIBRARIES = texts.OTHER_LIBRARIES
    OWN_CODE = texts.MISSING_LIBRARY
    """The kept code needs a library that is gone. This server's code replays instead, and all evidence must agree."""


class Replays:
    """
    Runs one server's child processes for replays, and manages the copies of the source that they need.

    :ivar kept: the copies; None if this server has none.
    :ivar problem: why the last child has failed; empty if it hasn't.
    :ivar fatal_index: the entry at which the last child has crashed or hung, if all earlier ones are confirmed; else 0.
    :ivar on_unsure: called with the cause when a child has replayed entries with a `Tolerance`.
    """

    def __init__(
        self,
        server: LocalServer,
        state: TrackedState,
        store: ISnapshotStore,
        snapshots: SnapshotKeeper,
        evidence: ReplayVerifier,
    ) -> None:
        self.kept: ISourceArchive | None = None
        self.problem = ""
        self.fatal_index = 0
        self.on_unsure: Callable[[str], None] = lambda cause: None
        self._evidence = evidence
        self._server, self._state, self._store, self._snapshots = server, state, store, snapshots
        self._child: Deferred[Any] | None = None
        self._concession = Tolerance.NONE
        """That of the next child."""
        self._stop_index = 0
        """A child that begins before this entry also ends before it."""
        self._probe: Deferred[Any] | None = None
        self._probed: tuple[Activate | None, str | None] = None, None
        """The code of the last probe, and why it has failed. None while it runs."""
        self._pruned: object = None

    @property
    def progress(self) -> Replay:
        """See `Replay`. A replay counts as running until its snapshot has become the state."""
        state = self._state
        if self._child is not None or state.is_confirmed_by(self._snapshots.newest_index):
            return Replay.RUNNING
        if state.unconfirmed < Unconfirmed.FILES or self.kept is None:
            return Replay.NO
        if self._concession is not Tolerance.NONE:
            return Replay.OTHER_RESULTS if self._concession is Tolerance.RESULTS else Replay.LACKS_LIBRARIES
        return Replay.NO if self.problem else Replay.POSSIBLE

    @property
    def why_no_copy(self) -> str | None:
        """Why a child can't import the active code. Empty if it can, and None until that is known."""
        active = self._state.sessions.comparisons.code
        return self._probed[1] if active is not None and active == self._probed[0] else None

    def lacks_libraries_of(self, code: Activate) -> bool:
        """Return whether this host is known to have another version of a library than that code had."""
        state = self._state
        pairs = (code.libraries or {}, state.libraries), (code.builds or {}, state.builds)
        return any(name in old and name in own for old, own in pairs for name in differing_names(old, own))

    def tick(self, raft: Raft, is_current: bool) -> None:
        """
        Test the copy of the active code, and delete unneeded copies. Call this after each tick.

        :param is_current: whether this server has caught up. During a replay, the state names an earlier active code.
        """
        state, active = self._state, self._state.sessions.comparisons.code
        if active is None or not is_current:
            return
        if state.has_inactive_code and active != self._probed[0]:
            self._begin_probe(active)
        if not state.unconfirmed and self.kept is not None:
            self._prune(raft, self.kept, active)

    def forget(self) -> None:
        """Cancel the child once the state is confirmed. Its snapshot would keep this server from taking its own."""
        if self._child is not None:
            self._child.cancel()
        self.problem, self._concession, self._stop_index = "", Tolerance.NONE, 0

    def stop(self) -> None:
        """End the children."""
        for child in (self._child, self._probe):
            if child is not None:
                child.cancel()

    def _begin_probe(self, code: Activate) -> None:
        def ended(failure: Failure | None) -> None:
            self._probe, self._probed = None, (code, failure.getErrorMessage() if failure else "")

        if self._probe is not None:
            self._probe.cancel()
        if self.kept is None or not self.kept.has(code):
            self._probed = code, _no_copy(code.fingerprint)
            return
        self._probed = code, None
        self._probe = self.kept.probe(code)
        self._probe.addBoth(ended)

    def _prune(self, raft: Raft, kept: ISourceArchive, active: Activate) -> None:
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
        first_index, concession = self._snapshots.newest_index + 1, self._concession
        self._concession, self.fatal_index = Tolerance.NONE, 0
        if first_index <= max(raft.log.base_index, state.origin):
            self.problem = "this server has lost its newest snapshot"
            return
        code, ends = _first_source(self._codes_from(self._first_change(raft, first_index)))
        if self.kept is None or not self.kept.has(code):
            self.problem = _no_copy(code.fingerprint)
            return
        last_index = min(ends, default=raft.applied_index)
        if first_index < self._stop_index:
            last_index = min(last_index, self._stop_index - 1)
        expected = last_digest(raft, first_index, last_index, state.sessions.comparisons.last)
        meta = self._snapshots.describe(last_index)
        order = self._concede(
            replay_job.Replay(code, snapshot, meta, expected, notes=self._evidence.notes(raft)), concession
        )
        _log.info(
            "no running server has a confirmed state, so the kept code {code} replays the entries {first} to {last}",
            code=order.code.fingerprint,
            first=first_index,
            last=last_index,
        )
        self._child = self.kept.replay(order, raft.log.runs(first_index, last_index + 1), self._store)
        self._child.addBoth(self._ended, order, concession)

    def _concede(self, order: replay_job.Replay, concession: Tolerance) -> replay_job.Replay:
        if concession is Tolerance.OWN_CODE:
            own = Activate(self._state.fingerprint, {}, 0, further=self._state.further)
            return attrs.evolve(order, code=own, is_substitute=True)
        return attrs.evolve(
            order,
            ignores_results=concession is not Tolerance.NONE,
            ignores_libraries=concession is Tolerance.LIBRARIES,
        )

    def _first_change(self, raft: Raft, first_index: int) -> int:
        """
        Return the first entry that may have changed the state. A code that has applied no such entry needs no copy.
        """
        state = self._state
        if self._codes_from(first_index)[0].has_source(state.fingerprint, state.further):
            # This code's timers have left no mark.
            return first_index
        unconfirmed_index = max(first_index, state.unconfirmed_index)
        runs = raft.log.runs(first_index, unconfirmed_index)
        calls = (run.first_index for run in runs if run.kind in (EntryKind.COMMAND, EntryKind.SESSION))
        return next(calls, unconfirmed_index)

    def _ended(self, outcome: object, order: replay_job.Replay, concession: Tolerance) -> None:
        self._child, before, self.problem = None, self.problem, ""
        if not isinstance(outcome, Failure):
            self._evidence.note_proof(min(order.proven_index, order.meta.last_index))
            if concession is not Tolerance.NONE:
                self.on_unsure(concession.value)
        elif not outcome.check(CancelledError):
            why, raised = outcome.getErrorMessage(), getattr(outcome.value, "raised", "")
            _log.warn("the kept code {code} can't replay the log: {why}", code=order.code.fingerprint, why=why)
            if order.is_substitute:
                # The operator needs to know which library is missing.
                self.problem = before or why
                return
            self.problem, self._concession = why, self._next_concession(order, raised)
            if raised in (OtherExceptions.__name__, OtherResults.__name__):
                entries = self._snapshots.newest_index + 1, order.proven_index
                self._evidence.note_child_mismatch(Mismatch(raised == OtherExceptions.__name__, *entries))
            if isinstance(outcome.value, FailedAtEntry):
                self._note_failing_entry(outcome.value.index, order)

    def _next_concession(self, failed: replay_job.Replay, raised: str) -> Tolerance:
        if raised == OtherResults.__name__:
            return Tolerance.RESULTS
        may_be_gone = not {*(failed.code.libraries or ())} <= {*self._state.libraries}
        if not failed.ignores_libraries and (may_be_gone or self.lacks_libraries_of(failed.code)):
            return Tolerance.LIBRARIES
        has_evidence = failed.proven_index > self._snapshots.newest_index
        is_gone = may_be_gone and raised == ModuleNotFoundError.__name__
        return Tolerance.OWN_CODE if is_gone and has_evidence else Tolerance.NONE

    def _note_failing_entry(self, index: int, order: replay_job.Replay) -> None:
        if index <= order.proven_index:
            # A server has applied the entry before. So the child differs, and its earlier results may differ, too.
            return
        if self._state.unconfirmed_index < index:
            self.problem, self._stop_index = "", index
        else:
            self.fatal_index = index


def _first_source(codes: list[Activate]) -> tuple[Activate, list[int]]:
    """
    Return the first of these codes, and the entry before each activation of other source.

    An activation may only let files begin or stop to count. The one that names more files chooses the copy.
    """
    code, *later = codes
    while later:
        if code.has_source(later[0].fingerprint, later[0].further or {}):
            code = later[0]
        elif not later[0].has_source(code.fingerprint, code.further or {}):
            break
        del later[0]
    return code, [each.first_index - 1 for each in later]


def _no_copy(fingerprint: str) -> str:
    return f"this server has no copy of the code {fingerprint}"
