"""
The work of a child process that replays log entries with old code. This module does no I/O.

A restarted server may no longer have the code that its log needs. So a fresh interpreter imports that code from an
archive, applies the entries, and makes a snapshot. `txraft.deploy.replay.replays` decides when this happens, and
`txraft.deploy.source_archive` manages the files and the processes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from zope.interface import Interface

from txraft.core.log import EntryRun
from txraft.core.snapshot import SnapshotMeta
from txraft.deploy.replay.checksums import Checkpoints, ResultChecksums
from txraft.deploy.replicas.digests import Digester
from txraft.deploy.rules.facts import Unconfirmed
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import ChildFailed, WrongVersion
from txraft.interfaces import IStateMachine
from txraft.node.machine.state import Restoring
from txraft.seams import ISnapshotStore, Snapshot
from txraft.sessions.active_code import Activate
from txraft.sessions.comparisons import DigestReport, differing_parts
from txraft.user_code.fingerprint import code_of

CAUSES = "A command may depend on the environment, a file, a clock, or a module that the class doesn't import"


@attrs.frozen
class ReplayRequest:
    """
    A request to a child process to recompute the state, by applying log entries with the old code that first applied
    them.

    :ivar code: the log entry that identifies the old code.
    :ivar snapshot: the state before the first entry; None: the initial state.
    :ivar meta: the metadata of the new snapshot. Its `last_index` is the last entry to apply.
    :ivar expected: the last digest in the log among these entries, which the replay must match; or None.
    :ivar ignores_libraries: whether the installed library versions may differ from those that the old code had.
    :ivar checksums: checksums of the commands' original results, which the replay must match, too.
    :ivar ignores_results: whether return values may differ, as long as the same commands raise exceptions.
    :ivar is_substitute: whether `code` identifies the server's current code instead of the code that the log
        prescribes. Differences between the two are then ignored.
    :ivar is_control: whether to return the state's hashes instead of a snapshot. See `control_run`.
    :ivar harmless: the variables that may be initialized differently in the child than in the server. `run_control`
        finds them.
    :ivar has_fixed_seed: whether to fix `PYTHONHASHSEED`, so that sets have the same order in all such children.
    :ivar known_state: the `snapshot_hash` of the server's own state, or empty. If the replay ends with the same hash,
        no snapshot is written.
    """

    code: Activate
    snapshot: Snapshot | None
    meta: SnapshotMeta
    expected: DigestReport | None = None
    ignores_libraries: bool = False
    checksums: tuple[Checkpoints, ...] = ()
    ignores_results: bool = False
    is_substitute: bool = False
    is_control: bool = False
    harmless: tuple[str, ...] = ()
    has_fixed_seed: bool = False
    known_state: bytes = b""

    @property
    def evidence_index(self) -> int:
        """The last entry with a known digest or result checksum to verify this replay against; 0 if none."""
        return max([self.expected.index if self.expected else 0, *(each.index for each in self.checksums)])


class OtherExceptions(WrongVersion):
    """In a replay, a call has raised an exception that it didn't raise the first time, or the reverse."""


class OtherResults(WrongVersion):
    """In a replay, a call has returned a different result than the first time. The exceptions were the same."""


class FailedAtEntry(ChildFailed):
    """The archived code crashed, hung or raised a fatal exception while a child process was applying entry `index`."""

    def __init__(self, why: str, raised: str, index: int) -> None:
        super().__init__(why, raised)
        self.index = index


class FailedAtImport(ChildFailed):
    """The archived code raised an exception or crashed while a child process was importing it."""


class ISourceArchive(Interface):
    """
    Keeps the versions of the user's source that this server has run, and runs them in child processes.

    Each archive has the source of the user's class, and of the older classes that it migrates from. If several archives
    match the requested code (`Activate.has_source`), the most recently run is tried first.

    The Deferreds fail with `ChildFailed` or `StorageError`, whose message tells an operator why. Cancelling one kills
    its child, and leaves nothing behind.
    """

    def has(code: Activate) -> bool:
        """Return whether an archive contains this code. This is called in each tick, so it must not access the disk."""

    def source_lines(code: Activate) -> Collection[bytes]:
        """Return the stripped lines of the archived modules of `code`; empty if they are missing or unreadable."""

    def keep_only(codes: Collection[Activate]) -> None:
        """Delete, in the background, all source archives except those of `codes` and of the running code."""

    def probe(code: Activate) -> Deferred[None]:
        """
        Test that the archived `code` can run. Fires when a child process has imported it and built a state machine.
        """

    def replay(request: ReplayRequest, runs: Sequence[EntryRun], store: ISnapshotStore) -> Deferred[Any]:
        """
        Apply the entries in `runs` with archived code in a child process. Fires with a new snapshot in `store`, or with
        a `ControlResult`.
        """


def replay(state: TrackedState, request: ReplayRequest, runs: Iterable[EntryRun], alive: Callable[[], None]) -> None:
    """
    In a child process, apply the entries in `runs` to a state from `first_state`, and verify the result.

    :param alive: called after each batch of entries, to show that the child doesn't hang.
    :raises WrongVersion: the code, the libraries, the results or the state differ from the first execution.
    :raises FatalError: the machine has failed at an entry, or an entry can't be decoded.
    """
    for run in _cut(runs, state.checksums):
        state.apply(run)
        alive()
        if state.provenance.unconfirmed is Unconfirmed.LIBRARIES:
            raise WrongVersion(f"other libraries were installed at entry {state.provenance.unconfirmed_index}")
        if request.expected is not None and run.first_index <= request.expected.index <= run.last_index:
            _require_digest(state, request.expected, alive)
        if state.checksums.stops[:1] == [run.last_index]:
            _require_checksums(state, request)
    if not state.verification.is_confirmed:
        raise WrongVersion(f"it doesn't hold the code that was active at entry {state.provenance.unconfirmed_index}")


def first_state(
    machine: IStateMachine,
    request: ReplayRequest,
    sessions: Iterable[bytes],
    chunks: Iterable[bytes],
    alive: Callable[[], None],
) -> TrackedState:
    """
    Return the state at which a replay begins: a new machine, restored from the snapshot if there is one.

    :param sessions: the snapshot's client sessions, in pieces. They are read before `chunks`, the machine's data.
    :param alive: called after each piece, to show that the child doesn't hang.
    """
    state = TrackedState(machine, code=code_of(type(machine)))
    # Ignore differences in dependencies, since the server has already selected the archive by them.
    state.ignored = [Unconfirmed.FILES, *[Unconfirmed.LIBRARIES] * request.ignores_libraries]
    if request.is_substitute:
        state.ignored = [*Unconfirmed]
    state.checksums.expect(request.checksums)
    if request.snapshot is not None:
        restoring = Restoring(state, request.snapshot)
        for add, source in ((restoring.add_sessions, sessions), (restoring.add, chunks)):
            for chunk in source:
                add(chunk)
                alive()
        restoring.finish()
    return state


def _cut(runs: Iterable[EntryRun], checksums: ResultChecksums) -> Iterator[EntryRun]:
    """Split batches of entries after each index that has a stored checksum, so that it can be compared there."""
    for run in runs:
        while checksums.stops and (index := checksums.stops[0] + 1) <= run.last_index:
            yield run.before(index)
            run = run.having(index, run.commands[index - run.first_index :])
        yield run


def _require_checksums(state: TrackedState, request: ReplayRequest) -> None:
    found = state.checksums.compare()
    # Up to the entry of the expected digest, that hash takes precedence over the checksums.
    if found is None or (request.expected is not None and found.last_index <= request.expected.index):
        return
    if found.is_of_exceptions or not request.ignores_results:
        raise (OtherExceptions if found.is_of_exceptions else OtherResults)(f"{found}. {CAUSES}")


def report_on(state: TrackedState, alive: Callable[[], None], scans: bool = False) -> DigestReport:
    """Hash a state, to compare it with the hashes in the log. The report is empty if the machine can't be hashed."""
    digester = Digester(state, None)
    if digester.machine is None:
        return DigestReport(0, "", 0)
    digest = digester.compute(alive, scans=scans)
    if (sums := state.extras.txraft_sums) is not None:
        sums.learn(digest.scanned)
    return DigestReport(0, "", 0, method=digester.method, digests=digest.parts)


def _require_digest(state: TrackedState, expected: DigestReport, alive: Callable[[], None]) -> None:
    if parts := differing_parts(report_on(state, alive), [expected]):
        raise WrongVersion(f"it computes a different state than the first time, in {', '.join(parts)}. {CAUSES}")
