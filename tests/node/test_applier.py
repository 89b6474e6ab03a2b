"""How many entries a server applies in one turn. The time of the machine and that of the sessions both count."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.task import Clock

from txraft.core.log import EntryKind, EntryRun, Log
from txraft.errors import MachineError
from txraft.node.machine.applier import Applier
from txraft.node.machine.state import State
from txraft.node.requests.proposals import Proposals
from txraft.sessions.idempotency import PLUGIN, KeyedCommand, hash_of
from txraft.sessions.table import NewCommands, Opening, SessionCommand, SessionTable
from txraft.testing.workloads.recording import RecordingMachine

SLICE_S = 0.01
COUNT = 5000


class SlowMachine(RecordingMachine):
    def __init__(self, clock: Clock, seconds: float) -> None:
        super().__init__()
        self._clock = clock
        self._seconds = seconds

    def apply(self, first_index: int, commands: Sequence[bytes], time_ms: int) -> Sequence[int]:
        self._clock.advance(self._seconds * len(commands))
        return super().apply(first_index, commands, time_ms)


class SlowTable(SessionTable):
    def __init__(self, clock: Clock, seconds: float) -> None:
        super().__init__()
        self._clock = clock
        self._seconds = seconds

    def admit(self, entry: SessionCommand) -> object:
        self._clock.advance(self._seconds)
        return super().admit(entry)

    def admit_all(self, entries: Sequence[bytes]) -> NewCommands | None:
        new = super().admit_all(entries)
        if new is not None:
            self._clock.advance(self._seconds * len(entries))
        return new


def turns_of(kind: EntryKind, commands: list[bytes], machine_s: float, table_s: float) -> list[tuple[float, int]]:
    """How long each turn took, and how many entries it applied."""
    clock = Clock()
    log = Log()
    log.append(1, kind, 0, commands)
    raft: Any = SimpleNamespace(log=log, applied_index=0)
    raft.applied = lambda index: setattr(raft, "applied_index", index)
    table = SlowTable(clock, table_s)
    applier = Applier(State(SlowMachine(clock, machine_s), table), Proposals(), clock, SLICE_S)
    turns = []
    while raft.applied_index < log.last_index:
        began, index = clock.seconds(), raft.applied_index
        applier.apply_until(raft, log.last_index, began + SLICE_S)
        turns.append((clock.seconds() - began, raft.applied_index - index))
        clock.advance(0)
    return turns


def session_commands(repeated: bool) -> list[bytes]:
    commands = [
        SessionCommand((1, 1), 1 if repeated else number, 1 if repeated else number, b"x") for number in range(1, COUNT)
    ]
    return [Opening(1, 1, 10).encode(), *(each.encode() for each in commands)]


CASES = {
    "commands": (EntryKind.COMMAND, [b"x"] * COUNT, 1.0, 0.0),
    "commands in a session": (EntryKind.SESSION, session_commands(repeated=False), 1.0, 0.0),
    "the table of sessions": (EntryKind.SESSION, session_commands(repeated=False), 0.0, 1.0),
    "repetitions, which no machine sees": (EntryKind.SESSION, session_commands(repeated=True), 0.0, 1.0),
    "both": (EntryKind.SESSION, session_commands(repeated=False), 0.5, 0.5),
}


@pytest.mark.parametrize("case", CASES)
def test_a_turn_takes_no_longer_than_its_slice(case):
    kind, commands, of_machine, of_table = CASES[case]
    each_s = 0.0002
    turns = turns_of(kind, commands, each_s * of_machine, each_s * of_table)
    # A run that begins just before the end of the slice may take half a slice more.
    assert max(seconds for seconds, _ in turns) <= SLICE_S * 1.6
    assert len(turns) <= 2 * COUNT * each_s / SLICE_S, "slices are used well"


@pytest.mark.parametrize("case", CASES)
def test_fast_commands_are_applied_in_large_runs(case):
    kind, commands, _, _ = CASES[case]
    assert [count for _, count in turns_of(kind, commands, 0.0, 0.0)] == [COUNT]


@pytest.mark.parametrize("case", CASES)
def test_very_slow_commands_are_applied_one_at_a_time(case):
    kind, commands, of_machine, of_table = CASES[case]
    turns = turns_of(kind, commands[:200], of_machine, of_table)
    assert [count for _, count in turns[2:]] == [1] * len(turns[2:])


def test_a_run_of_slow_commands_with_keys_ends_with_its_slice():
    commands = [KeyedCommand(PLUGIN, hash_of(b"%d" % key), bytes(16), 1000, 10, b"x").encode() for key in range(5)]
    assert [count for _, count in turns_of(EntryKind.SESSION, commands, 1.0, 0.0)] == [1] * 5


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_whatever_a_machine_raises_stops_the_server(error):
    """argparse ends the process with SystemExit. The reactor would only log that, and the entry would be repeated."""

    def fail(*arguments: object) -> None:
        raise error("why")

    state = State(SimpleNamespace(apply=fail))
    with pytest.raises(MachineError, match=f"raised {error.__name__} at entry 7"):
        state.apply(EntryRun(7, 1, EntryKind.COMMAND, 0, [b"x"]))
