"""What the log says about a call of the state machine, judged by the stack while the call runs."""

from __future__ import annotations

import bdb
import functools
import sys
import traceback
from types import SimpleNamespace

from twisted.internet.task import Clock
from twisted.logger import Logger, formatEvent

import txraft
from tests.support.storage_cases import run
from txraft.core.log import EntryKind
from txraft.machine_extras import extras_of
from txraft.node.machine.state import State
from txraft.server.process import hangs
from txraft.server.process.hangs import RunningCall, call_in
from txraft.server.process.signals import YIELD_S
from txraft.sessions.table import Opening, SessionPack
from txraft.typed.calls.methods import encode_call
from txraft.typed.calls.packs import encode_pack
from txraft.typed.state_machine import TypedStateMachine

STACKS = []


def note_stack(replica=None):
    stack = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))][::-1]
    STACKS.append(call_in(stack, extras_of(replica).txraft_position))


class Tree(txraft.Machine):
    @txraft.command
    def walk(self, is_endless: bool) -> None:
        if is_endless:
            self._climb()

    def _climb(self) -> None:
        note_stack(STACKS.pop())


def seen_in(*runs):
    STACKS[:] = [replica := TypedStateMachine(Tree)]
    state = State(replica)
    for each in (run(1, [replica.upgrade]), *runs):
        state.apply(each)
    return STACKS.pop()


CALLS = [encode_call(Tree.walk, (is_endless,), {}) for is_endless in (False, True, False)]


def test_a_typed_command_is_found_in_its_batch():
    call = seen_in(run(2, CALLS))
    assert (call.title, call.entries, call.can_skip) == ("Tree.walk at entry 3", "3", True)
    climb, walk = Tree._climb.__code__.co_firstlineno + 1, Tree.walk.__code__.co_firstlineno + 3
    assert call.lines == f"test_hangs.py:{climb} in _climb, called from test_hangs.py:{walk} in walk"


def test_a_call_is_found_in_its_pack():
    entries = [Opening(7, 9, 9).encode(), SessionPack((2, 7), 1, 1, encode_pack(CALLS)).encode()]
    assert seen_in(run(2, entries, kind=EntryKind.SESSION)).title == "Tree.walk at entry 3 (call 2 of its pack)"


class Retrying:
    def __call__(self, method, tree):
        method(tree)
        note_stack()

    def wraps(self, method):
        return functools.wraps(method)(lambda tree: self(method, tree))


class Retried(txraft.Machine):
    @txraft.command
    @Retrying().wraps
    def walk(self) -> None:
        note_stack()


def test_a_decorated_command_is_named_also_between_two_attempts():
    replica = TypedStateMachine(Retried)
    state = State(replica)
    state.apply(run(1, [replica.upgrade]))
    state.apply(run(2, [encode_call(Retried.walk, (), {})]))
    inside, between = STACKS[-2:]
    assert inside.title == between.title == "Retried.walk at entry 2"
    assert inside.lines == f"test_hangs.py:{Retried.walk.__wrapped__.__code__.co_firstlineno + 3} in walk"


class Plugin:
    def apply(self, first_index, commands, time_ms):
        note_stack()
        return commands


def test_a_plugin_is_named_with_all_entries_of_the_batch():
    State(Plugin()).apply(run(4, [b"a", b"b", b"c"]))
    call = STACKS.pop()
    assert (call.title, call.entries, call.can_skip) == ("Plugin.apply at one of the entries 4 to 6", "4-6", True)


def test_the_line_after_a_slow_call_keeps_the_name_from_the_first_look(monkeypatch):
    frame, said = sys._getframe(), []
    calls = [
        RunningCall(frame, "Shop.update at entry 4", "", "4"),
        RunningCall(frame, "Store.commit at entry 4", "", "4"),
        None,
    ]
    monkeypatch.setattr(hangs, "call_in", lambda stack, position: calls.pop(0))
    monkeypatch.setattr(hangs, "_log", Logger(observer=lambda event: said.append(formatEvent(event))))
    watch = hangs.HangWatch(SimpleNamespace(raft=None, machine=Plugin()), Clock())
    for _ in range(3):
        watch.look(1.0)
    assert said == ["Shop.update at entry 4 took about 3 s; the server waited for it"]


def test_code_outside_of_the_state_machine_is_not_blamed():
    note_stack()
    assert STACKS.pop() is None


def test_a_command_that_waits_in_a_debugger_is_left_alone():
    class Debugger(bdb.Bdb):
        def user_line(self, frame):
            note_stack()

    def apply(first_index, commands, time_ms):
        debugger = Debugger()
        debugger.reset()
        debugger.trace_dispatch(sys._getframe(), "line", None)
        return commands

    STACKS.clear()
    State(SimpleNamespace(apply=apply)).apply(run(1, [b"a"]))
    assert STACKS == [None]


def test_a_late_look_counts_in_full_on_a_busy_host_but_not_after_a_suspension():
    assert hangs.running_time(4.0, cpu_s=YIELD_S) == 4.0
    assert hangs.running_time(60.0, cpu_s=hangs.LOOK_S) == 2 * hangs.LOOK_S
    assert hangs.running_time(hangs.LOOK_S, cpu_s=0.0) == hangs.LOOK_S
