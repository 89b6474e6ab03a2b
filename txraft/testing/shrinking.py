"""
Shorten a failing run: remove all actions from its schedule that the failure doesn't need (delta debugging).

Source: Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", 2002 (ddmin).
"""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Sequence
from typing import Any

from txraft.testing.faults.schedule import Action, parse_schedule
from txraft.testing.simulation import Options, Simulation

_NUMBERS = ("seed", "size", "spares", "timing", "limits")
_WORDS = ("profile", "ending", "machine")


def failure_of(options: Options, schedule: Sequence[Action]) -> str | None:
    """Run a schedule, and return the kind of its failure, or None if it succeeds. See `kind_of`."""
    try:
        Simulation(options, schedule).run()
    except Exception as error:
        return kind_of(f"{type(error).__name__}: {error}")
    return None


def kind_of(why: str) -> str:
    """
    Return the kind of a failure: the exception's type, and its message without the values.

    :param why: the type and the message, as `Type: what: values`.
    """
    name, _, text = why.partition(": ")
    return f"{name}: {text.split(':')[0].splitlines()[0] if text else ''}"


def shrink(options: Options, schedule: Sequence[Action]) -> list[Action]:
    """
    Return a shorter schedule that fails in the same way, and from which no single action can be removed.

    This takes a few hundred runs.

    :raises ValueError: the schedule doesn't fail.
    """
    failure = failure_of(options, schedule)
    if failure is None:
        raise ValueError("this schedule doesn't fail, so it can't be shortened")
    kept, parts = list(schedule), 2
    while kept:
        size = max(1, len(kept) // parts)
        for start in range(0, len(kept), size):
            candidate = kept[:start] + kept[start + size :]
            if failure_of(options, candidate) == failure:
                kept, parts = candidate, max(2, parts - 1)
                break
        else:
            if size == 1:
                return kept
            parts = min(len(kept), parts * 2)
    return kept


def script(options: Options, schedule: Sequence[Action], why: str) -> str:
    """Format a failing run as a replayable script: the error and the options as comments, then the schedule."""
    lines = [f"# {line}" for line in [*why.splitlines(), f"Found at commit {commit()}."]]
    facts = [f"{name}={getattr(options, name)}" for name in (*_NUMBERS, *_WORDS)]
    facts += [f"option:{key}={value}" for key, value in options.machine_options]
    return "\n".join([*lines, f"# options {shlex.join(facts)}", *map(str, schedule), ""])


def parse_script(text: str) -> tuple[Options, list[Action]]:
    """
    Read the options and the schedule from a script.

    :raises ValueError: the line with the options is missing, or a line isn't an action.
    """
    for line in text.splitlines():
        if line.startswith("# options "):
            facts = dict(word.split("=", 1) for word in shlex.split(line)[2:])
            values: dict[str, Any] = {name: int(facts[name]) for name in _NUMBERS}
            values |= {name: facts[name] for name in _WORDS}
            options = [(key[7:], value) for key, value in facts.items() if key.startswith("option:")]
            return Options(machine_options=tuple(options), **values), parse_schedule(text)
    raise ValueError("the script has no line that begins with '# options '")


def commit() -> str:
    """Return the commit of the working tree in the current directory, or `unknown` outside of one."""
    try:
        command = ["git", "describe", "--always", "--dirty"]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
