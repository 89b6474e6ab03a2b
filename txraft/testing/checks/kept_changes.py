"""Finds the failed commands of a typed class whose changes have escaped the rollback."""

from __future__ import annotations

from txraft.testing.checks.replicas import Chronicle, MachineBroken, cut, describe, take_snapshot, where_they_differ
from txraft.typed.calls.methods import error_in, error_parts
from txraft.typed.state_machine import TypedStateMachine


def check_rollbacks(replica: TypedStateMachine, chronicle: Chronicle) -> None:
    """
    Replay a run on a new replica, and compare its snapshots before and after each command that raises an exception.

    Unlike digests, snapshots include the order of dicts. A command that calls `keep_changes` isn't checked.

    :raises MachineBroken: such a command has changed the state.
    """
    for (index, _), step in sorted(chronicle.entries.items()):
        if isinstance(step.what, int):
            replica.advance(index, step.time_ms, step.what)
        elif replica.undo is None or not step.result.startswith(("b'!", 'b"!')):
            replica.apply(index, [step.what], step.time_ms)
        else:
            # Skip the first chunk, which contains the log index.
            keeps, before = replica.undo.keeps, take_snapshot(replica)[1:]
            [outcome] = replica.apply(index, [step.what], step.time_ms)
            if replica.undo.keeps == keeps and (after := take_snapshot(replica)[1:]) != before:
                raised = ", ".join([cut(error_in(outcome)), *error_parts(outcome)[2].get("__notes__", ())])
                place, old, new = where_they_differ(before, after)
                raise MachineBroken(
                    f"{replica.method_of(step.what).__qualname__} changed the state and then raised an exception: "
                    f"{raised}\n  {describe(index, step.what, step.time_ms)}\n"
                    f"  The snapshots first differ at {place}\n  {old} before\n  {new} after\n"
                    "  txraft can't undo what a library's decorator or long-lived object writes to the state; "
                    "make that change in your own code"
                )
