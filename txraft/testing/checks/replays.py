"""
Checks that a state machine is deterministic, by replaying a run's commands on other instances of it.

The iteration order of a set of strings depends on PYTHONHASHSEED. All replicas in a simulation share one process, so
they can't reveal that a machine depends on this order. Two other processes with different hash seeds can, because at
least one of their seeds differs from this process's. They also have different time zones (TZ).
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import random
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import attrs
import msgspec

from txraft.interfaces import IPreparedRestore
from txraft.testing.checks.machine_truth import START, Position, digest_of
from txraft.testing.checks.replicas import (
    Chronicle,
    Chunks,
    MachineBroken,
    ask,
    cut,
    randomness_of,
    require_restored,
    show,
    take_snapshot,
)
from txraft.user_code.launching import child_command

ZONES = {"1": "UTC-13", "2": "UTC+11"}
"""The time zones of the other processes, by hash seed. Their dates always differ."""


@attrs.frozen
class Step:
    """
    One step to replay: a command or an elapsed time, with the expected result, snapshot digest and query answers.

    `digest` is empty if no snapshot was taken after the step. The step at `START` has no command, and represents the
    new machine.
    """

    position: Position
    time_ms: int
    what: bytes | int
    result: str
    digest: str
    questions: tuple[tuple[bytes, str], ...]


@attrs.frozen
class Difference:
    """The first difference: an unexpected result or answer in `found`, or an unexpected snapshot in `chunks`."""

    position: Position
    what: str
    found: str = ""
    chunks: Chunks = ()
    question: int = 0


def steps_of(chronicle: Chronicle) -> list[Step]:
    """Return everything in a chronicle as steps, in order, from `START`."""
    asked: dict[Position, list[tuple[bytes, str]]] = {}
    for question in chronicle.questions:
        asked.setdefault(question.position, []).append((question.request, question.answer))
    steps = [Step(START, 0, b"", "", "", tuple(asked.get(START, ())))]
    for at, entry in sorted(chronicle.entries.items()):
        digest = "" if entry.chunks is None else digest_of(entry.chunks).hex()
        steps.append(Step(at, entry.time_ms, entry.what, entry.result, digest, tuple(asked.get(at, ()))))
    return steps


def first_difference(machine: Any, steps: Sequence[Step]) -> Difference | None:
    """Replay the steps on `machine`, one at a time. Return the first difference from what is expected, or None."""
    for step in steps:
        try:
            difference = _carry_out(machine, step)
        except Exception as error:
            return Difference(step.position, "result", f"raised {type(error).__name__}: {error}")
        if difference is not None:
            return difference
    return None


def _carry_out(machine: Any, step: Step) -> Difference | None:
    index = step.position[0]
    if isinstance(step.what, int):
        machine.advance(index, step.time_ms, step.what)
    elif index:
        [result] = machine.apply(index, [step.what], step.time_ms)
        if show(result) != step.result:
            return Difference(step.position, "result", show(result))
    if step.digest:
        chunks = take_snapshot(machine)
        if digest_of(chunks).hex() != step.digest:
            return Difference(step.position, "state", chunks=chunks)
    for number, (request, expected) in enumerate(step.questions):
        answer = show(ask(machine, request))
        if answer != expected:
            return Difference(step.position, "answer", answer, question=number)
    return None


def require_none(difference: Difference | None, chronicle: Chronicle, replica: str) -> None:
    """Raise `StateDiverged` for a difference that was found on `replica`. Do nothing if `difference` is None."""
    if difference is None:
        return
    if difference.what == "state":
        chronicle.fail_state(difference.position, replica, difference.chunks)
    if difference.what == "answer":
        asked = [question for question in chronicle.questions if question.position == difference.position]
        chronicle.fail_answer(asked[difference.question], replica, difference.found)
    chronicle.fail_result(difference.position, replica, difference.found)


def check_restore(make: Callable[[], Any], chronicle: Chronicle, rng: random.Random) -> None:
    """
    Restore machines from a snapshot at a random index, and apply the rest of the commands to them.

    They must behave like the machine that produced the snapshot. One of them is new, and one had a newer state before.

    :raises MachineBroken: a restored machine differs.
    """
    steps, again = steps_of(chronicle), "a replica that applied the log again"
    at = rng.randrange(len(steps))
    position, index = steps[at].position, steps[at].position[0]
    questions = attrs.evolve(steps[at], position=START, what=b"", digest="")
    with randomness_of(f"restore {rng.random()}"):
        giver, new, prepared = make(), make(), make()
        require_none(first_difference(giver, steps[: at + 1]), chronicle, again)
        snapshot = giver.snapshot()
        expected = tuple(snapshot)
        require_none(first_difference(giver, steps[at + 1 :]), chronicle, again)
        for machine, name in (
            (new, f"a new replica, restored from the snapshot at index {index}"),
            (giver, f"a replica with a newer state, restored from the snapshot at index {index}"),
            (prepared, f"a new replica, restored from the snapshot at index {index} by restoring()"),
        ):
            if machine is prepared and not IPreparedRestore.providedBy(machine):
                continue
            _restore(machine, snapshot, expected, name, is_prepared=machine is prepared)
            difference = first_difference(machine, [questions])
            require_none(difference and attrs.evolve(difference, position=position), chronicle, name)
            require_none(first_difference(machine, steps[at + 1 :]), chronicle, name)
        _check_replaces(make(), giver, steps)


def _check_replaces(young: Any, used: Any, steps: Sequence[Step]) -> None:
    """
    Check that `restore` replaces a machine's state instead of merging, as the switch of a deployment requires.

    This restores the state after the first command onto the `used` machine. A snapshot from a random index seldom
    reveals merging, because by then the state usually has all of its keys.
    """
    first = next((at for at, step in enumerate(steps) if at and isinstance(step.what, bytes)), None)
    if first is None:
        return
    first_difference(young, steps[: first + 1])
    expected, name = take_snapshot(young), "a used replica (it must replace the state, and not merge)"
    try:
        used.restore([*expected])
        found = take_snapshot(used)
    except Exception as error:
        raise MachineBroken(f"restore() raised: {type(error).__name__}: {cut(str(error))}, on {name}") from error
    # Ignore the order of the bytes, because an equal set may be serialized in a different order.
    if Counter(b"".join(found)) != Counter(b"".join(expected)):
        require_restored("restore()", name, expected, found)


def _restore(machine: Any, snapshot: Sequence[bytes], expected: Chunks, name: str, is_prepared: bool) -> None:
    how = "restoring()" if is_prepared else "restore()"
    try:
        if is_prepared:
            restoring, before = machine.restoring(), take_snapshot(machine)
            for chunk in snapshot:
                restoring.add(chunk)
            if take_snapshot(machine) != before:
                raise MachineBroken("the state changed before finish()")
            restoring.finish()
        else:
            machine.restore(snapshot)
        found = take_snapshot(machine)
    except Exception as error:
        raise MachineBroken(f"{how} raised: {type(error).__name__}: {cut(str(error))}, on {name}") from error
    require_restored(how, name, expected, found)


def check_in_other_processes(machine: str, options: Mapping[str, str], chronicle: Chronicle) -> None:
    """
    Apply all commands in other processes with different hash seeds. The results must be the same.

    :param machine: as `state_machine=` in raft.conf.
    :param options: the machine's settings in raft.conf.
    :raises StateDiverged: a process got a different result.
    """
    steps = msgspec.to_builtins(steps_of(chronicle))
    order = json.dumps({"machine": machine, "options": dict(options), "path": sys.path, "steps": steps})
    processes = [_process(hash_seed) for hash_seed in ZONES]
    for process in processes:
        process.send(order)
    for hash_seed, difference in [(process.hash_seed, process.receive()) for process in processes]:
        require_none(difference, chronicle, f"a replica with PYTHONHASHSEED={hash_seed} TZ={ZONES[hash_seed]}")


class _Process:
    """A child process that replays commands. It reads one JSON object per line, until its input ends."""

    def __init__(self, hash_seed: str) -> None:
        self.hash_seed = hash_seed
        path = os.pathsep.join(filter(None, sys.path))
        self._process = subprocess.Popen(
            # Don't pass on this process's interpreter flags, because -E or -I would ignore the hash seed.
            child_command("from txraft.testing.checks.replays import obey; obey()", [], sys.path, [sys.executable]),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"PYTHONHASHSEED": hash_seed, "TZ": ZONES[hash_seed], "PYTHONPATH": path},
        )
        atexit.register(self._end)

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def send(self, order: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(order + "\n")
        self._process.stdin.flush()

    def receive(self) -> Difference | None:
        """
        Wait for the child's reply, and return the first difference that it found, or None.

        :raises RuntimeError: the child has exited. It wrote the reason to its standard error.
        """
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"the process with PYTHONHASHSEED={self.hash_seed} has ended, status {self._end()}")
        return msgspec.convert(json.loads(line), Difference | None)

    def _end(self) -> int:
        with contextlib.suppress(OSError):
            self._process.communicate()
        return self._process.wait()


_processes: dict[str, _Process] = {}


def _process(hash_seed: str) -> _Process:
    if hash_seed not in _processes or not _processes[hash_seed].is_running:
        _processes[hash_seed] = _Process(hash_seed)
    return _processes[hash_seed]


def obey() -> None:
    """The child process's main loop: replay each job from standard input, and print its first difference as JSON."""
    from txraft.config.plugins import find_state_machine
    from txraft.config_values import build_with

    # Ctrl-C also reaches this child process. Ignore it, and exit when the input ends.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # The machine may print something, so reply on a duplicate of standard output, and redirect the original to standard
    # error.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    for line in sys.stdin:
        order = json.loads(line)
        sys.path[:] = order["path"]
        machine = build_with(find_state_machine(order["machine"]), order["options"])
        difference = first_difference(machine, msgspec.convert(order["steps"], list[Step]))
        print(json.dumps(msgspec.to_builtins(difference)), file=answers, flush=True)
