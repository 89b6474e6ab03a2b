"""A server says why it may die: near its memory limit, or at one entry of its log."""

from __future__ import annotations

import os
import resource
from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent
from zope.interface import implementer

from txraft.core.log import EntryKind, Log
from txraft.errors import MachineError
from txraft.interfaces import ISlicedMachine
from txraft.node.diagnosis.memory import check_memory
from txraft.node.diagnosis.replay_watch import ReplayWatch
from txraft.node.machine.applier import Applier
from txraft.node.machine.state import State
from txraft.node.requests.proposals import Proposals

COUNT = 3000


def raft_with(commands):
    log = Log()
    log.append(1, EntryKind.COMMAND, 0, commands)
    raft = SimpleNamespace(log=log, applied_index=0)
    raft.applied = lambda index: setattr(raft, "applied_index", index)
    return raft


def start(directory, deadly):
    """Replay a log with a machine that never returns from entry `deadly`. Return the lines of the log."""

    def apply(first_index, commands, time_ms):
        if first_index <= deadly < first_index + len(commands):
            raise SystemExit
        return commands

    applier = Applier(State(SimpleNamespace(apply=apply)), Proposals(), Clock(), 0.01)
    with capturedLogs() as events:
        applier.watch = watch = ReplayWatch(str(directory), COUNT)
    try:
        applier.apply_until(raft_with([b"x"] * COUNT), COUNT, 1)
    except MachineError:
        os.close(watch._descriptor)
    return " ".join(map(formatEvent, events))


def test_the_next_start_names_the_entry_and_the_way_out(tmp_path):
    assert start(tmp_path, 2990) == ""
    assert "the last start of this server ended while the state machine applied entry 2990" in start(tmp_path, 2990)
    line = start(tmp_path, 2990)
    assert "the last 2 starts" in line
    assert "raftctl recover --skip-failing" in line


def test_an_early_entry_is_named_one_start_later(tmp_path):
    start(tmp_path, 100)
    assert "entries 17 to 272" in start(tmp_path, 100)
    assert "applied entry 100:" in start(tmp_path, 100)


def test_single_calls_share_a_mark_but_an_exception_names_its_entry(tmp_path, monkeypatch):
    def apply(first_index, commands, time_ms):
        if first_index == 1500:
            raise KeyError
        return commands

    raft, writes, pwrite = raft_with([b"x"]), [], os.pwrite
    for time_ms in range(1, COUNT):
        raft.log.append(1, EntryKind.COMMAND, time_ms, [b"x"])
    monkeypatch.setattr(os, "pwrite", lambda *arguments: writes.append(pwrite(*arguments)))
    applier = Applier(State(SimpleNamespace(apply=apply)), Proposals(), Clock(), 0.01)
    applier.watch = ReplayWatch(str(tmp_path), COUNT)
    with pytest.raises(MachineError):
        applier.apply_until(raft, COUNT, 1)
    applier.watch.stop()
    assert len(writes) < 10
    assert "applied entry 1500:" in start(tmp_path, 0)


def test_an_error_outside_of_the_machine_blames_no_entry(tmp_path):
    raft = raft_with([b"x"])
    raft.log.append(1, EntryKind.COMMAND, 1, [b"x"] * COUNT)
    state = State(SimpleNamespace(apply=lambda first_index, commands, time_ms: commands))
    applier = Applier(state, Proposals(), Clock(), 0.01, on_applied=lambda raft, run: 1 / 0)
    applier.watch = ReplayWatch(str(tmp_path), COUNT)
    with pytest.raises(ZeroDivisionError):
        applier.apply_until(raft, COUNT, 1)
    applier.watch.stop()
    assert start(tmp_path, 0) == ""


def test_a_complete_replay_leaves_nothing(tmp_path):
    start(tmp_path, 2990)
    start(tmp_path, 0)
    assert list(tmp_path.iterdir()) == []
    assert start(tmp_path, 0) == ""


def test_a_directory_that_takes_no_file_does_not_stop_the_replay(tmp_path):
    assert start(tmp_path / "deleted", 0) == ""


@implementer(ISlicedMachine)
class Sliced:
    def __init__(self, clock):
        self.clock, self.applied = clock, []

    def apply_until(self, first_index, commands, time_ms, is_late):
        for count, command in enumerate(commands, 1):
            self.applied.append(first_index + count - 1)
            self.clock.advance(0.03 if command == b"slow" else 0)
            if is_late():
                break
        return commands[:count]


def test_slow_commands_after_quick_ones_get_a_turn_each():
    clock, raft = Clock(), raft_with([b"x"] * COUNT + [b"slow"] * 50)
    machine = Sliced(clock)
    applier, ends = Applier(State(machine), Proposals(), clock, 0.01), []
    while raft.applied_index < raft.log.last_index:
        for _flush in range(3):
            applier.apply_until(raft, raft.log.last_index, clock.seconds() + 0.01)
        ends.append(raft.applied_index)
        clock.advance(0)
    assert ends == list(range(COUNT + 1, COUNT + 51))
    assert machine.applied == list(range(1, COUNT + 51))


@pytest.mark.parametrize(
    ("group", "path"),
    [
        ("0::/a/b", "a/b/memory.max"),
        ("0::/a/b", "memory.max"),
        ("4:memory:/docker/x", "memory/memory.limit_in_bytes"),
    ],
)
def test_why_warns_from_80_percent_of_the_limit_of_a_container(tmp_path, group, path):
    pages = (80 << 20) // resource.getpagesize()
    limit = tmp_path / "sys/fs/cgroup" / path
    for directory in (limit.parent, tmp_path / "proc/self"):
        directory.mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(f"3:cpu:/other\n{group}\n")
    (tmp_path / "proc/self/statm").write_text(f"{pages} {pages} 0 0 0 {pages} 0\n")
    for text in ("max\n", f"{101 << 20}\n"):
        limit.write_text(text)
        assert check_memory(tmp_path) == []
    limit.write_text(f"{100 << 20}\n")
    [reason] = check_memory(tmp_path)
    assert "80 MiB of memory, 80 % of the 100 MiB that its container or cgroup allows" in reason.sentence
