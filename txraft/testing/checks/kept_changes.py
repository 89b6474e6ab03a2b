"""Finds the commands of a typed class that change the state and then raise an exception."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable
from typing import Any

from txraft.formats.sentences import CHANGED_AND_RAISED
from txraft.source_check.source import KEEPS_CHANGES
from txraft.testing.checks.replicas import Chronicle, Entry, cut, describe
from txraft.typed.calls.methods import decode_outcome
from txraft.typed.state_machine import TypedStateMachine

MAX_FAILURES = 100
"""
At most this many commands per run that raise an exception are checked for state changes. Each costs two snapshots.
"""


def find_kept_changes(replica: TypedStateMachine, chronicle: Chronicle) -> dict[str, str]:
    """
    Find the commands that change the state and then raise an exception, by replaying the run on a new replica.

    Return a warning for each such method, by its name, because its caller may believe that nothing has happened.
    """
    found: dict[str, str] = {}
    failures = 0
    for (index, _), step in sorted(chronicle.entries.items()):
        if isinstance(step.what, int):
            replica.advance(index, step.time_ms, step.what)
            continue
        is_checked = step.result.startswith(("b'!", 'b"!')) and failures < MAX_FAILURES
        # Skip the first chunk, which contains the log index.
        before = replica.snapshot()[1:] if is_checked else None
        [outcome] = replica.apply(index, [step.what], step.time_ms)
        failures += is_checked
        if is_checked and replica.snapshot()[1:] != before:
            method = replica.method_of(step.what)
            if method.__qualname__ not in found and (message := _describe_change(method, outcome, index, step)):
                found[method.__qualname__] = message
    return found


def _describe_change(method: Callable[..., Any], outcome: bytes, index: int, step: Entry) -> str:
    """Return the warning for a method that changed the state and raised, or "" if it has the `KEEPS_CHANGES` marker."""
    with contextlib.suppress(OSError):
        if KEEPS_CHANGES in inspect.getsource(method):
            return ""
    try:
        decode_outcome(method, outcome)
    except Exception as error:
        raised = ", ".join([f"{type(error).__name__}: {cut(str(error))}", *getattr(error, "__notes__", ())])
        return (
            f"{method.__qualname__} {CHANGED_AND_RAISED}, at index {index}: {raised}\n"
            f"  {describe(index, step.what, step.time_ms)}\n"
            f"  The change isn't rolled back. Validate first, or write the comment `{KEEPS_CHANGES}` in the method"
        )
    return ""
