"""
Finds the entries at which the state machine fails, and removes them from a log, for `raftctl recover --skip-failing`.

The log is replayed in a separate process, because a machine can do worse than raise an exception: it may crash the
process, exhaust memory, or never return.

An entry that some server is known to have applied is never skipped, since its client may have received the result.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from txraft.admin.operations.entries import call_in, packed_calls, without_secrets
from txraft.core.log import EntryKind, EntryRun
from txraft.deploy.replay.checksums import Checkpoints
from txraft.deploy.tracked_state import TrackedState
from txraft.errors import MachineError, TxraftError
from txraft.interfaces import IStateMachine
from txraft.node.machine.state import prepare
from txraft.seams import ISnapshotStore, Recovered
from txraft.sessions.comparisons import DigestReport, decode
from txraft.sessions.table import Opening, SessionCommand, decode_entry
from txraft.util.orphans import die_with_parent

MAX_FAILING = 100
"""If more entries than this fail, the state machine is assumed to be wrong or broken, and no entry is skipped."""

PATIENCE_S = 60.0
"""An entry that runs longer than this counts as hanging. Applies only if the operator hasn't named any entries."""

NAMED_PATIENCE_S = 10.0
"""
The timeout for an entry that the operator has named as hanging, and for later entries that repeat its command.

If any entry is named, all other entries have no timeout.
"""

_POLL_S = 0.1

_MACHINE_FAILED, _CANNOT_TRY = 1, 2
_SHOWN_BYTES = 100


class CannotRecover(TxraftError):
    """Recovery isn't possible here, or not with these members. The message says why. Nothing was changed."""


class Fault(NamedTuple):
    """Why the state machine fails at an entry. If `has_timed_out`, the entry may be slow rather than hanging."""

    why: str
    has_timed_out: bool = False


def failing_entries(
    recovered: Recovered,
    snapshots: ISnapshotStore,
    build: Callable[[], IStateMachine],
    named: Sequence[range] = (),
    tell: Callable[[str], object] = lambda sentence: None,
    checkpoints: Sequence[Checkpoints] = (),
) -> dict[int, Fault]:
    """
    Replay the log, and return the failure reason for each entry at which the state machine fails, keyed by index.

    After a failure, the machine may be in any state, so the replay restarts with a new machine and skips the entries
    found so far.

    :param snapshots: the snapshot store of `recovered`. Its writer must run inline.
    :param build: returns a new state machine.
    :param named: the index ranges that the operator has named as hanging. They are still applied, with a shorter
        timeout.
    :param tell: called with a message about each other entry that is slow.
    :param checkpoints: the checkpoints found in the data directory. They may belong to a different log.
    :raises CannotRecover: the state machine fails at more than `MAX_FAILING` entries, fails even without a command, or
        can't be restored; a named entry isn't in the log; or a server has applied a named or failing entry.
    """
    applied_index, proof = max(_proofs(recovered, checkpoints), default=(0, ""))
    _require_unapplied(recovered, named, applied_index, proof)
    found: dict[int, Fault] = {}
    timeout = _EntryTimeout(recovered.runs, named, applied_index, tell)
    while (failure := _first_failure(timeout, recovered, snapshots, build, found)) is not None:
        index, (why, has_timed_out) = failure
        if index in found or _entry_at(recovered.runs, index)[0] not in (EntryKind.COMMAND, EntryKind.SESSION):
            raise CannotRecover(
                f"the state machine fails at entry {index} even without a command, so a timer must be failing: {why}. "
                "Skipping entries won't help; correct the state machine. Nothing was changed"
            )
        if index <= applied_index:
            raise CannotRecover(
                f"the state machine fails at entry {index}: {why}. But {proof} has applied that entry, and its client "
                "may have got an answer. Run the code and libraries that applied it, with enough memory, or correct "
                "the state machine. Nothing was changed"
            )
        if len(found) >= MAX_FAILING:
            raise CannotRecover(
                f"the state machine fails at more than {MAX_FAILING} entries, first at {min(found)}: "
                f"{found[min(found)].why}. Correct the state machine, or go back to its previous version"
            )
        found[index] = Fault(f"{why}; the command is {_command_at(recovered.runs, index)}", has_timed_out)
    return found


def _proofs(recovered: Recovered, checkpoints: Sequence[Checkpoints]) -> Iterator[tuple[int, str]]:
    """
    Yield the indexes up to which some server is known to have applied the log. Entries up to these can't be skipped.

    Each index is paired with the start of a sentence for the operator, such as "this server has a snapshot at entry 9,
    so it".

    A session's lowest sequence number proves nothing, since it also increases when a client gives up. Neither does
    `Recovered.served_index`, which is only an upper bound.
    """
    if recovered.snapshot is not None:
        index = recovered.snapshot.meta.last_index
        yield index, f"this server has a snapshot at entry {index}, so it"
    unused_sessions = set()
    for run in recovered.runs:
        for checkpoint in checkpoints:
            is_of_term = (checkpoint.cluster_id, checkpoint.term) == (recovered.identity.cluster_id, run.term)
            if is_of_term and checkpoint.index >= run.first_index:
                index = min(checkpoint.index, run.last_index)
                yield index, f"a server has recorded result checksums at entry {checkpoint.index}, so it"
        for index, data in enumerate(run.commands, run.first_index):
            if run.kind is EntryKind.CHECK and isinstance(report := decode(data), DigestReport) and report.digests:
                yield report.index, f"{report.server_id} has reported a digest at entry {report.index}, so it"
            elif run.kind is EntryKind.SESSION:
                with suppress(ValueError):
                    if isinstance(entry := decode_entry(data), Opening):
                        unused_sessions.add((index, entry.nonce))
                    elif isinstance(entry, SessionCommand) and entry.session in unused_sessions:
                        unused_sessions.remove(entry.session)
                        yield (
                            entry.session[0],
                            f"a client has used the session opened at entry {entry.session[0]}, so a server",
                        )


def _require_unapplied(recovered: Recovered, named: Sequence[range], applied_index: int, proof: str) -> None:
    last_index = max([applied_index, *(run.last_index for run in recovered.runs)])
    for entries in named:
        if entries[0] > last_index:
            raise CannotRecover(
                f"this server's log ends at entry {last_index}, before entry {entries[0]}; "
                "check the number, and recover the server with the newest log"
            )
        if entries[-1] <= applied_index:
            raise CannotRecover(
                f"entry {entries[-1]} doesn't hang: {proof} has applied that entry. Check the number; if the entry is "
                "only slow, start the servers and wait. Nothing was changed"
            )


class _EntryTimeout:
    """
    Decides when a replayed entry counts as hanging. Entries up to `applied_index` succeeded before, so they never time
    out.
    """

    def __init__(
        self, runs: Sequence[EntryRun], named: Sequence[range], applied_index: int, tell: Callable[[str], object]
    ) -> None:
        self._runs, self._named, self._applied_index, self._tell = runs, named, applied_index, tell
        self._hanging: dict[bytes, int] = {}
        self._told: set[int] = set()

    def is_over(self, index: int, seconds: float) -> str:
        """Return a failure reason if the entry has timed out after running for `seconds`, or "" to keep waiting."""
        if not self._named and seconds >= PATIENCE_S and index > self._applied_index:
            return f"it needs more than {PATIENCE_S:g} s"
        if seconds < NAMED_PATIENCE_S or index in self._told:
            return ""
        if index <= self._applied_index:
            self._told.add(index)
            self._tell(
                f"Entry {index} has run for {NAMED_PATIENCE_S:g} s; waiting until it ends, since a server has applied "
                "it before. If it never ends, press Ctrl-C and go back to the code that applied it."
            )
            return ""
        kind, command = _entry_at(self._runs, index)
        with suppress(ValueError):
            command = getattr(decode_entry(command), "command", command) if kind is EntryKind.SESSION else command
        # A repeat of a hanging command counts as hanging too, since a client that gets no response resends it.
        if any(index in entries for entries in self._named) or self._hanging.get(command, index) < index:
            self._hanging.setdefault(command, index)
            return f"it needs more than {NAMED_PATIENCE_S:g} s"
        self._told.add(index)
        limit = "until it ends" if self._named else f"for {PATIENCE_S:g} s"
        self._tell(
            f"Entry {index} has run for {NAMED_PATIENCE_S:g} s; waiting {limit}. If it never ends, press Ctrl-C and "
            f"add {index} after --skip-failing."
        )
        return ""


def _first_failure(timeout: _EntryTimeout, *replay: Any) -> tuple[int, Fault] | None:
    """Replay the log in a forked child. Return the index of the first entry that fails and the reason, or None."""
    context = multiprocessing.get_context("fork")
    current = context.Value("Q", 0, lock=False)
    reasons, reason = context.Pipe(duplex=False)
    child = context.Process(target=_replay, args=(os.getpid(), *replay, current, reason), daemon=True)
    child.start()
    reason.close()
    try:
        index, seconds = 0, 0.0
        while child.is_alive():
            began_s = time.monotonic()
            child.join(_POLL_S)
            # Ctrl-Z suspends both processes, and that time must not count.
            seconds += min(time.monotonic() - began_s, 5 * _POLL_S)
            if current.value != index:
                index, seconds = current.value, 0.0
            # Index 0 means that the snapshot is being restored, which has no timeout.
            elif index and child.is_alive() and (why := timeout.is_over(index, seconds)):
                return index, Fault(why, has_timed_out=True)
    finally:
        child.kill()
        child.join()
    if child.exitcode == 0:
        return None
    try:
        why = reasons.recv_bytes().decode()
    except EOFError:
        why = f"the process ended with {_ending(child.exitcode or 0)}"
    if child.exitcode == _CANNOT_TRY or current.value == 0:
        raise CannotRecover(f"the log can't be applied to the state machine: {why}")
    return current.value, Fault(why)


def _ending(exit_code: int) -> str:
    return f"exit status {exit_code}" if exit_code >= 0 else f"signal {signal.Signals(-exit_code).name}"


def _replay(
    parent: int,
    recovered: Recovered,
    snapshots: ISnapshotStore,
    build: Callable[[], IStateMachine],
    skipped: Container[int],
    current: Any,
    reason: Any,
) -> None:
    """
    The forked child's main function: apply the log one entry at a time, and exit with a status that reports any
    failure.

    :param parent: the process id of raftctl.
    :param current: a shared integer, set to the index of the entry that is being applied.
    :param reason: the pipe to which the reason for a failure is written.
    """
    # On Ctrl-C, the parent kills this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # A hanging child must not keep the data directory locked.
    die_with_parent(parent)
    try:
        _apply_all(recovered, snapshots, TrackedState(build()), skipped, current)
    except TxraftError as error:
        cause = error.__cause__
        why = str(error) if cause is None else f"{type(cause).__name__}: {cause}".splitlines()[0]
        why += "".join(f", {note}" for note in getattr(cause, "__notes__", ())[-1:])
        reason.send_bytes(why.encode(errors="replace"))
        sys.exit(_MACHINE_FAILED if isinstance(error, MachineError) else _CANNOT_TRY)


def _apply_all(
    recovered: Recovered, snapshots: ISnapshotStore, state: TrackedState, skipped: Container[int], current: Any
) -> None:
    first_index = 1
    if recovered.snapshot is not None:
        wait(prepare(snapshots, state, recovered.snapshot))()
        first_index = recovered.snapshot.meta.last_index + 1
    for run in recovered.runs:
        for index, data in enumerate(run.commands, run.first_index):
            if index >= first_index:
                current.value = index
                # A no-op still advances the time, and so fires timers.
                state.apply(run.having(index, [b""], EntryKind.NOOP) if index in skipped else run.having(index, [data]))


def _entry_at(runs: Sequence[EntryRun], index: int) -> tuple[EntryKind, bytes]:
    run = next(run for run in runs if index <= run.last_index)
    return run.kind, run.commands[index - run.first_index]


def _command_at(runs: Sequence[EntryRun], index: int) -> str:
    kind, data = _entry_at(runs, index)
    if calls := packed_calls(kind, data):
        listed = "".join(f"\n    {number}. {call}" for number, call in enumerate(calls, 1))
        return f"a pack. All of its {len(calls)} calls are dropped:{listed}"
    return call_in(kind, data) or repr(without_secrets(kind, data)[:_SHOWN_BYTES])


def without(runs: Sequence[EntryRun], skipped: Collection[int]) -> list[EntryRun]:
    """Return the log's entry runs from the first skipped entry onwards, with each skipped entry replaced by a no-op."""
    result = []
    for run in runs:
        rest = run.starting_at(min(skipped))
        for index in sorted(skipped):
            if rest.first_index <= index <= run.last_index:
                if index > rest.first_index:
                    result.append(rest.before(index))
                result.append(run.having(index, [b""], EntryKind.NOOP))
                rest = run.starting_at(index + 1)
        if rest.commands:
            result.append(rest)
    return result


def wait(done: Deferred[Any]) -> Any:
    """Return the result of a Deferred that has already fired, or raise its exception."""
    results: list[Any] = []
    done.addBoth(results.append)
    if isinstance(results[0], Failure):
        results[0].raiseException()
    return results[0]
