"""
Finds the entries at which the state machine fails, and takes them out of a log, for `raftctl recover --skip-failing`.

The log is applied in a process of its own, because a machine can do worse than to raise an exception: it may crash the
process, fill the memory, or never return.
"""

from __future__ import annotations

import multiprocessing
import signal
import sys
from collections.abc import Callable, Collection, Container, Sequence
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from txraft.admin.cli.offline import packed_calls
from txraft.admin.operations.entries import call_in, without_secrets
from txraft.core.log import EntryKind, EntryRun
from txraft.errors import MachineError, TxraftError
from txraft.interfaces import IStateMachine
from txraft.node.state import State, prepare
from txraft.seams import ISnapshotStore, Recovered

MAX_FAILING = 100
"""If a state machine fails at more entries than this, it is the wrong one or broken, and none is skipped."""

PATIENCE_S = 60.0
"""A state machine that needs longer than this for one entry has failed. In seconds."""

_MACHINE_FAILED, _CANNOT_TRY = 1, 2
_SHOWN_BYTES = 100


class CannotRecover(TxraftError):
    """Recovery isn't possible here, or not with these members. The message says why. Nothing was changed."""


def failing_entries(
    recovered: Recovered, snapshots: ISnapshotStore, build: Callable[[], IStateMachine]
) -> dict[int, str]:
    """
    Apply the log, and return why the state machine fails, by the index of the entry. Empty if it doesn't fail.

    After a failure, the machine may be in any state. So a new one starts again, without the entries found so far.

    :param snapshots: the store of `recovered`. Its writer must be inline.
    :param build: returns a new state machine.
    :raises CannotRecover: the state machine fails at more than `MAX_FAILING` entries, or can't be restored.
    """
    found: dict[int, str] = {}
    while (failure := _first_failure(recovered, snapshots, build, found)) is not None:
        if len(found) >= MAX_FAILING:
            raise CannotRecover(
                f"the state machine fails at more than {MAX_FAILING} entries, first at {min(found)}: "
                f"{found[min(found)]}. Correct the state machine, or go back to its previous version"
            )
        index, why = failure
        found[index] = f"{why}; the command is {_command_at(recovered.runs, index)}"
    return found


def _first_failure(*replay: Any) -> tuple[int, str] | None:
    """Run `_replay` in another process. Return the entry at which it failed, and why; None if it didn't fail."""
    context = multiprocessing.get_context("fork")
    current = context.Value("Q", 0, lock=False)
    reasons, reason = context.Pipe(duplex=False)
    child = context.Process(target=_replay, args=(*replay, current, reason), daemon=True)
    child.start()
    reason.close()
    while child.is_alive():
        index: int = current.value
        child.join(PATIENCE_S)
        # Restoring the snapshot, at index 0, may take long.
        if child.is_alive() and current.value == index != 0:
            child.kill()
            child.join()
            return index, f"it needs more than {PATIENCE_S:g} s"
    if child.exitcode == 0:
        return None
    try:
        why = reasons.recv_bytes().decode()
    except EOFError:
        why = f"the process ended with {_ending(child.exitcode or 0)}"
    if child.exitcode == _CANNOT_TRY or current.value == 0:
        raise CannotRecover(f"the log can't be applied to the state machine: {why}")
    return current.value, why


def _ending(exit_code: int) -> str:
    return f"exit status {exit_code}" if exit_code >= 0 else f"signal {signal.Signals(-exit_code).name}"


def _replay(
    recovered: Recovered,
    snapshots: ISnapshotStore,
    build: Callable[[], IStateMachine],
    skipped: Container[int],
    current: Any,
    reason: Any,
) -> None:
    """
    Apply the log entry by entry, and exit.

    :param current: a shared number, set to the index of the entry that is being applied.
    :param reason: a pipe for the reason of a failure.
    """
    try:
        _apply_all(recovered, snapshots, State(build()), skipped, current)
    except TxraftError as error:
        cause = error.__cause__
        why = str(error) if cause is None else f"{type(cause).__name__}: {cause}".splitlines()[0]
        why += "".join(f", {note}" for note in getattr(cause, "__notes__", ())[-1:])
        reason.send_bytes(why.encode(errors="replace"))
        sys.exit(_MACHINE_FAILED if isinstance(error, MachineError) else _CANNOT_TRY)


def _apply_all(
    recovered: Recovered, snapshots: ISnapshotStore, state: State, skipped: Container[int], current: Any
) -> None:
    first_index = 1
    if recovered.snapshot is not None:
        wait(prepare(snapshots, state, recovered.snapshot))()
        first_index = recovered.snapshot.meta.last_index + 1
    for run in recovered.runs:
        for index, data in enumerate(run.commands, run.first_index):
            if index >= first_index and index not in skipped:
                current.value = index
                state.apply(run.having(index, [data]))


def _command_at(runs: Sequence[EntryRun], index: int) -> str:
    run = next(run for run in runs if index <= run.last_index)
    data = run.commands[index - run.first_index]
    if calls := packed_calls(run.kind, data):
        listed = "".join(f"\n    {number}. {call}" for number, call in enumerate(calls, 1))
        return f"a pack. All of its {len(calls)} calls are dropped:{listed}"
    return call_in(run.kind, data) or repr(without_secrets(run.kind, data)[:_SHOWN_BYTES])


def without(runs: Sequence[EntryRun], skipped: Collection[int]) -> list[EntryRun]:
    """Return the runs from the first skipped entry on, with a no-op in the place of each skipped entry."""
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
    """Return the result of a Deferred that has fired, as those of a store with inline writers have."""
    results: list[Any] = []
    done.addBoth(results.append)
    if isinstance(results[0], Failure):
        results[0].raiseException()
    return results[0]
