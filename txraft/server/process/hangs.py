"""
Logs a state machine call that is slow or hangs, while that call is still running.

Such a call blocks the reactor, so a watchdog thread monitors it. The reactor records a heartbeat four times a second.
Only when the heartbeats stop does the thread read the reactor's stack, which shows the entry, the method and the line.
So the monitoring adds no cost to a quick command. The thread changes no state, and sends nothing to other servers.
"""

from __future__ import annotations

import gc
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Sequence
from itertools import dropwhile, pairwise
from types import FrameType
from typing import Any

import attrs
from twisted.logger import Logger

from txraft.machine_extras import extras_of
from txraft.node import RaftNode
from txraft.node.machine.state import State
from txraft.server.process import outlets
from txraft.server.process.signals import StopSignals
from txraft.user_code.ownership import is_stdlib_frame, module_of, package_of
from txraft.util.clock import Periodic
from txraft.util.decorators import undecorated
from txraft.util.real_time import monotonic

LOOK_S = 0.25
"""How often the reactor records that it is still responsive, and how often the watchdog thread checks that."""
SLOW_S = 1.0
"""An entry that takes longer than this is logged when it finishes."""
WARN_S = 5.0
"""A call that takes longer than this gets a warning while it is still running."""
REPEAT_S = 60.0
"""The interval between repeated warnings about the same call."""
STOP_S = 10.0
"""How long a shutdown waits for a hanging call. Many supervisors allow only 30 s for the whole shutdown."""

_WITHOUT_ENTRY = ("query", "next_timer_ms", "next_time_ms", "next_command")
"""The methods of a state machine that a node calls outside of any entry."""
_NODE_MODULES = ("txraft.node.", "txraft.deploy.", "txraft.sessions.")
_CALLERS = (*_NODE_MODULES, "txraft.typed.")
_VERSION_SWITCH_MODULES = (
    "txraft.typed.versions.migration_entries",
    "txraft.parts.database.extending",
    "txraft.parts.database.indexes",
)
"""The modules that switch to a new version. Their entries may take a long time, and must not be skipped."""
_LUA_MODULE = "txraft.kv.store.scripts"
_DEBUGGERS = ("bdb", "pydevd", "_pydevd_bundle")
_SHOWN_FRAMES = 3

_log = Logger()


@attrs.frozen
class RunningCall:
    """
    Describes a state machine call that is still running, for a warning that it is slow.

    :ivar frame: the stack frame that identifies the call. The calls of a batch share it.
    :ivar title: such as `Bank.walk at entry 17`.
    :ivar lines: such as `bank.py:12 in parent, called from bank.py:30 in walk`.
    :ivar entries: the entries in the format that `raftctl recover` accepts, such as `17` or `17-20`. Empty if the call
        doesn't belong to an entry.
    :ivar can_skip: whether skipping these entries would help. It wouldn't for a timer, which fires at the next entry.
    """

    frame: FrameType
    title: str
    lines: str
    entries: str = ""
    can_skip: bool = False


def call_in(stack: Sequence[FrameType], position: tuple[int, int | None] | None) -> RunningCall | None:
    """
    Describe the state machine call that is running in a stack, whose outermost frame comes first.

    Return None if there is no such call, or if a debugger has paused it.

    :param position: see `MachineExtras.txraft_position`.
    """
    for depth, (caller, frame) in enumerate(pairwise(stack), 1):
        is_entry = frame.f_code is State.apply.__code__
        if is_entry or (frame.f_code.co_name in _WITHOUT_ENTRY and module_of(caller).startswith(_NODE_MODULES)):
            inside = stack[depth:]
            if any(package_of(each) in _DEBUGGERS for each in inside):
                return None
            return _call_for_entry(inside, position) if is_entry else RunningCall(frame, *_method_and_lines(inside))
    return None


def _call_for_entry(stack: Sequence[FrameType], position: tuple[int, int | None] | None) -> RunningCall:
    run, (method, lines) = stack[0].f_locals["run"], _method_and_lines(stack)
    first, last, number = run.first_index, run.last_index, None
    of_machine = next((frame for frame in stack if not module_of(frame).startswith(_NODE_MODULES)), stack[0])
    is_timer = of_machine.f_code.co_name in ("advance", *_WITHOUT_ENTRY)
    if is_timer:
        last = first
    elif position is not None and first <= position[0] <= last:
        first, number = position
        last = first
    where = f"entry {first}" if first == last else f"one of the entries {first} to {last}"
    if number is not None:
        where += f" (call {number + 1} of its pack)"
    can_skip = not is_timer and not any(module_of(frame) in _VERSION_SWITCH_MODULES for frame in stack)
    return RunningCall(
        stack[0], f"{method} at {where}", lines, str(first) if first == last else f"{first}-{last}", can_skip
    )


def _method_and_lines(stack: Sequence[FrameType]) -> tuple[str, str]:
    """
    Return the name of the running state machine method, and the source lines where it is now, for a warning.

    The lines are those of the user's code, if the stack has any.
    """
    called = [
        frame for frame in stack if not module_of(frame).startswith(_CALLERS) and not is_stdlib_frame(frame)
    ] or stack
    # Get the method from the calling frame's locals. It isn't on the stack while a decorator is waiting between two
    # attempts.
    written = next((undecorated(frame.f_locals.get("method")) for frame in stack if _calls_methods(frame)), None)
    if written is not None:
        called = [*dropwhile(lambda frame: frame.f_code is not written.__code__, called)] or called
    own = [frame for frame in called if not module_of(frame).startswith("txraft.")] or called
    # Skip local functions, which are usually the wrappers of decorators.
    method = next((frame for frame in called if "<locals>" not in frame.f_code.co_qualname), called[0])
    lines = [
        f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno} in {frame.f_code.co_name}"
        for frame in reversed(own[-_SHOWN_FRAMES:])
    ]
    is_script = any(module_of(frame) == _LUA_MODULE for frame in called)
    name = written.__qualname__ if written else method.f_code.co_qualname
    return "a Lua script" if is_script else name, ", called from ".join(lines)


def _calls_methods(frame: FrameType) -> bool:
    return frame.f_code.co_qualname in ("TypedStateMachine._carry_out", "Scheduler._attempt")


def _stack_of(thread_id: int) -> list[FrameType]:
    # In early releases of Python 3.11, a garbage collection inside of `_current_frames` can deadlock.
    collects = gc.isenabled()
    gc.disable()
    try:
        innermost = sys._current_frames().get(thread_id)
    finally:
        if collects:
            gc.enable()
    return [frame for frame, _ in traceback.walk_stack(innermost)][::-1] if innermost else []


def running_time(passed_s: float, cpu_s: float) -> float:
    """
    Return how many of the `passed_s` seconds since the watchdog's last check count as a call's running time.

    A check is late if the process was suspended, or if a call has held the GIL. Only a delay due to the GIL counts as
    running time. That case is recognized by the CPU time `cpu_s`: even on a busy host, it exceeds what could be used
    between two checks that are on time.
    """
    return passed_s if cpu_s > 1.5 * LOOK_S else min(passed_s, 2 * LOOK_S)


class HangWatch:
    """
    A watchdog thread that logs a warning when a state machine call blocks the reactor for too long.

    :ivar signals: reports stop signals, so that the watchdog can exit the process if a call hangs. None in an embedded
        server, which never exits its program.
    """

    def __init__(self, node: RaftNode, clock: Any) -> None:
        self.signals: StopSignals | None = None
        self._node, self._clock = node, clock
        self._beats = Periodic(clock, LOOK_S, self._beat, now=True)
        self._thread: threading.Thread | None = None
        self._is_over = threading.Event()
        # When the reactor last ran, and in which thread.
        self._alive = 0.0, 0
        # The remaining attributes belong to the watchdog thread. The times are measured from the last change of
        # `_progress`.
        self._progress: object = None
        self._call: RunningCall | None = None
        self._running_s = self._stopping_s = self._warned_s = 0.0

    def start(self) -> None:
        """Start the watchdog thread, and the reactor's heartbeat that the thread checks."""
        self._beats.startService()
        self._thread = threading.Thread(target=self._watch, name="txraft-hang-watch", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            # Python 3.12 may refuse to start threads during shutdown. An embedded server then only loses these
            # warnings.
            self._beats.stopService()
            self._thread = None
            return
        if self.signals is not None:
            # Twisted installs its own handlers when the reactor starts.
            self._clock.callWhenRunning(self.signals.install)

    def stop(self) -> None:
        """
        Stop the watchdog thread. Call this after the node has stopped, since a stopping node still applies entries.
        """
        if self._thread is None:
            return
        self._beats.stopService()
        self._is_over.set()
        if self.signals is not None:
            self.signals.close()
        self._thread.join()
        self._thread = self._call = None

    def _beat(self) -> None:
        self._alive = monotonic(), threading.get_ident()

    def _watch(self) -> None:
        wait = self._is_over.wait if self.signals is None else self.signals.wait
        while not self._is_over.is_set():
            began_s, cpu_s = monotonic(), time.process_time()
            wait(LOOK_S)
            self.look(running_time(monotonic() - began_s, time.process_time() - cpu_s))

    def look(self, passed_s: float) -> None:
        """Check the reactor's progress, and log a slow call. `passed_s` is the time since the last check."""
        (alive_s, thread_id), raft = self._alive, self._node.raft
        position = extras_of(self._node.machine).txraft_position
        progress = alive_s, raft and raft.applied_index, position
        if progress != self._progress:
            self._progress = progress
            self._end_call(passed_s / 2)
            passed_s = min(passed_s, monotonic() - alive_s)
        self._running_s += passed_s
        if self._running_s < SLOW_S:
            return
        call = call_in(_stack_of(thread_id), position)
        if call is None or (self._call is not None and call.frame is not self._call.frame):
            self._end_call(0.0)
            return
        # Keep the title from the first check. A later check may only see the call's end, such as the commit of its SQL.
        self._call = self._call or call
        if self._running_s >= (self._warned_s + REPEAT_S if self._warned_s else WARN_S):
            self._warned_s = self._running_s
            self._warn(call)
        if self.signals is not None and self.signals.wants_stop:
            self._wait_or_exit(call, passed_s)

    def _end_call(self, more_s: float) -> None:
        call, seconds = self._call, self._running_s + more_s
        # Many quick queries in a row can look like one slow call. So log a query only if a warning has named it.
        if call is not None and (call.entries or self._warned_s):
            _log.info("{call} took about {seconds:.0f} s; the server waited for it", call=call.title, seconds=seconds)
        self._call, self._running_s, self._stopping_s, self._warned_s = None, 0.0, 0.0, 0.0

    def _warn(self, call: RunningCall) -> None:
        _log.warn(
            "{call} has run for {seconds:.0f} s, now at {lines}. This server is blocked until it ends. {advice}",
            call=call.title,
            seconds=math.floor(self._running_s),
            lines=call.lines,
            advice=self._advice(call),
        )

    def _advice(self, call: RunningCall) -> str:
        stop = "stop the servers" if self.signals is not None else "end the programs with `kill -9`"
        advice = f"If the call never ends, {stop} and correct the state machine"
        if not call.can_skip:
            return advice
        return f"{advice}, or leave the entry out with `raftctl recover --skip-failing {call.entries}`"

    def _wait_or_exit(self, call: RunningCall, passed_s: float) -> None:
        if not self._stopping_s:
            _log.warn("the shutdown is waiting up to {seconds:g} s for {call}", call=call.title, seconds=STOP_S)
        self._stopping_s += passed_s
        if self._stopping_s < STOP_S:
            return
        _log.critical(
            "this server is exiting without a snapshot, as in a crash, because {call} is still running, now at "
            "{lines}. No acknowledged write is lost. {advice}",
            call=call.title,
            lines=call.lines,
            advice=self._advice(call),
        )
        outlets.finish()
        # Exit, and don't raise. The command could catch an exception, and a snapshot would keep half of the command's
        # changes.
        os._exit(1)
